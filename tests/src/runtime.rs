//! A container runtime, as far as it runs CNI's plug-ins.

use std::io::Write;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::{Command, Stdio};

use perf::lab::host::Container;
use serde_json::Value;
use tempfile::TempDir;

use crate::{DEVICE, heddle};

/// Finds heddle by a link in a directory of plug-ins, beside those that Debian has.
#[derive(Debug)]
pub struct Runtime {
    plugins: TempDir,
}

/// Debian's plug-ins.
pub(crate) const OTHERS: &str = "/usr/lib/cni";

impl Runtime {
    /// One whose heddle is the binary under test.
    ///
    /// # Panics
    /// If there is no room for a link.
    pub fn new() -> Self {
        let plugins = tempfile::tempdir().unwrap();
        symlink(heddle(), plugins.path().join("heddle")).unwrap();
        Self { plugins }
    }

    /// Runs the plug-in that `config` names for a container's `eth0`, and gives what it says, or else its refusal.
    ///
    /// # Errors
    /// What it says when it fails.
    ///
    /// # Panics
    /// If it is not there, or does not speak JSON.
    pub fn run(&self, command: &str, on: &Container, config: &Value) -> Result<Value, Value> {
        self.run_at(command, on.netns_name(), on.netns().path(), config)
    }

    /// The same for a container by its identifier, wherever its namespace is.
    ///
    /// # Errors
    /// As [`Runtime::run`].
    ///
    /// # Panics
    /// As [`Runtime::run`].
    pub fn run_at(
        &self,
        command: &str,
        container: &str,
        netns: &Path,
        config: &Value,
    ) -> Result<Value, Value> {
        let variables = [
            ("CNI_COMMAND", command),
            ("CNI_CONTAINERID", container),
            ("CNI_NETNS", netns.to_str().unwrap()),
            ("CNI_IFNAME", DEVICE),
        ];
        self.call(&variables, config)
    }

    /// The same with these variables, and `CNI_PATH`.
    ///
    /// # Errors
    /// As [`Runtime::run`].
    ///
    /// # Panics
    /// As [`Runtime::run`].
    pub fn call(&self, variables: &[(&str, &str)], config: &Value) -> Result<Value, Value> {
        let own = self.plugins.path();
        let plugin = config["type"].as_str().expect("a plug-in");
        let places = [own, Path::new(OTHERS)].map(|place| place.join(plugin));
        let plugin = places.iter().find(|place| place.exists()).expect("the plug-in");
        let mut process = Command::new(plugin);
        process.envs(variables.iter().copied());
        process.env("CNI_PATH", format!("{}:{OTHERS}", own.display()));
        talk(&mut process, config)
    }

    /// Runs heddle as netavark does, whose plug-ins have arguments.
    ///
    /// # Errors
    /// What heddle says when it fails.
    ///
    /// # Panics
    /// If it does not speak JSON.
    pub fn run_with(&self, arguments: &[&str], input: &Value) -> Result<Value, Value> {
        let mut process = Command::new(self.plugins.path().join("heddle"));
        talk(process.args(arguments), input)
    }

    /// As [`Runtime::run_with`], but returns the result and the text of standard error.
    ///
    /// # Panics
    /// If heddle fails.
    pub fn run_with_warnings(&self, arguments: &[&str], input: &Value) -> (Value, String) {
        let log = tempfile::NamedTempFile::new().unwrap();
        let mut process = Command::new(self.plugins.path().join("heddle"));
        let result = talk(process.args(arguments).stderr(log.reopen().unwrap()), input).unwrap();
        (result, std::fs::read_to_string(log).unwrap())
    }
}

/// What a program says to `input`, or else its refusal.
fn talk(program: &mut Command, input: &Value) -> Result<Value, Value> {
    let mut process = program.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    // It may need none, and have ended by now.
    _ = process.stdin.take().unwrap().write_all(input.to_string().as_bytes());
    let output = process.wait_with_output().unwrap();
    let said = match &*output.stdout {
        [] => Value::Null,
        said => serde_json::from_slice(said).unwrap(),
    };
    if output.status.success() { Ok(said) } else { Err(said) }
}

impl Default for Runtime {
    fn default() -> Self {
        Self::new()
    }
}
