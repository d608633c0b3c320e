//! The part of a container runtime that executes CNI and netavark plugins.

use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;

use perf::lab::host::Container;
use serde_json::Value;
use tempfile::TempDir;

use crate::{DEVICE, Namespace, heddle, output_with_input};

/// A minimal container runtime. It looks for plugins in a temporary directory with a symlink to
/// heddle, and then in Debian's CNI directory.
#[derive(Debug)]
pub struct Runtime {
    plugin_dir: TempDir,
}

pub(crate) const DEBIAN_PLUGINS: &str = "/usr/lib/cni";

impl Runtime {
    /// Creates the plugin directory. Its symlink points to `heddle-cni` if that was built, and
    /// otherwise to the heddle binary under test.
    pub fn create() -> Self {
        let plugin_dir = tempfile::tempdir().unwrap();
        let plugin = Some(heddle().with_file_name("heddle-cni")).filter(|path| path.exists());
        symlink(plugin.unwrap_or_else(heddle), plugin_dir.path().join("heddle")).unwrap();
        Self { plugin_dir }
    }

    /// Runs the plugin that `config` names, for a container's `eth0`. Returns its JSON result or
    /// its JSON error.
    pub fn run(&self, command: &str, target: &Container, config: &Value) -> Result<Value, Value> {
        self.call(&Self::cni_variables(command, target.netns_name(), target.path(), DEVICE), config)
    }

    /// The `CNI_*` environment variables of one plugin call.
    pub fn cni_variables<'a>(
        command: &'a str,
        container: &'a str,
        netns: &'a str,
        device: &'a str,
    ) -> Vec<(&'a str, &'a str)> {
        let env_names = ["CNI_COMMAND", "CNI_CONTAINERID", "CNI_NETNS", "CNI_IFNAME"];
        env_names.into_iter().zip([command, container, netns, device]).collect()
    }

    /// Like [`Runtime::run`], with only these environment variables and `CNI_PATH`.
    pub fn call(&self, variables: &[(&str, &str)], config: &Value) -> Result<Value, Value> {
        let plugin_dir = self.plugin_dir.path();
        let plugin = config["type"].as_str().expect("a plugin");
        let paths = [plugin_dir, Path::new(DEBIAN_PLUGINS)].map(|path| path.join(plugin));
        let plugin = paths.iter().find(|path| path.exists()).expect("the plugin");
        let mut process = Command::new(plugin);
        process.envs(variables.iter().copied());
        process.env("CNI_PATH", format!("{}:{DEBIAN_PLUGINS}", plugin_dir.display()));
        run_plugin(&mut process, config)
    }

    /// Runs heddle as a netavark plugin, which takes arguments in place of environment variables.
    pub fn run_netavark(&self, arguments: &[&str], input: &Value) -> Result<Value, Value> {
        run_plugin(Command::new(heddle()).args(arguments), input)
    }

    /// As [`Runtime::run_netavark`], but returns the result and the text of standard error.
    pub fn run_with_warnings(&self, arguments: &[&str], input: &Value) -> (Value, String) {
        let log = tempfile::NamedTempFile::new().unwrap();
        let mut process = Command::new(heddle());
        process.args(arguments).stderr(log.reopen().unwrap());
        (run_plugin(&mut process, input).unwrap(), std::fs::read_to_string(log).unwrap())
    }
}

/// Writes `input` to a plugin and parses its output, which is an error if the exit status is not
/// zero.
fn run_plugin(program: &mut Command, input: &Value) -> Result<Value, Value> {
    let output = output_with_input(program, input.to_string().as_bytes());
    let reply = match &*output.stdout {
        [] => Value::Null,
        reply => serde_json::from_slice(reply).unwrap(),
    };
    if output.status.success() { Ok(reply) } else { Err(reply) }
}
