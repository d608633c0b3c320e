//! Runs `iptables` and `firewall-cmd`: without a shell, with a minimal environment and a timeout.

use std::fs::File;
use std::io::{self, Seek};
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};
use std::{env, thread};

use rustix::fs::{MemfdFlags, memfd_create};

use super::packet::Version;
use super::ruleset::Backend;

/// Why an external program failed.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum ProgramError {
    /// The program is in no directory of `PATH` and in no system directory.
    #[error("{0} is not installed")]
    Missing(String),
    #[error("cannot run `{command}`: {source}")]
    Run { command: String, source: io::Error },
    #[error("`{command}` failed ({status}): {message}")]
    Failed { command: String, status: ExitStatus, message: String },
}

impl ProgramError {
    pub(super) fn exit_code(&self) -> Option<i32> {
        if let Self::Failed { status, .. } = self { status.code() } else { None }
    }
}

/// An installed program.
#[derive(Debug)]
pub(super) struct Program(PathBuf);

impl Program {
    pub(super) fn find(name: &str) -> Result<Self, ProgramError> {
        let path = env::var_os("PATH").unwrap_or_default();
        let directories = env::split_paths(&path).chain(env::split_paths(SYSTEM_PATH));
        let mut files = directories.filter(|path| path.is_absolute()).map(|path| path.join(name));
        let file = files.find(|file| file.is_file());
        file.map(Self).ok_or_else(|| ProgramError::Missing(name.into()))
    }

    /// Finds the iptables program of a back end; `suffix` is empty or `-save`. Some distributions
    /// install only one back end, as plain `iptables`.
    pub(super) fn iptables(
        backend: Backend,
        version: Version,
        suffix: &str,
    ) -> Result<Self, ProgramError> {
        Self::find(&format!("{}{suffix}", backend.program(version))).or_else(|missing| {
            let plain_name = version.select("iptables", "ip6tables");
            let version_text =
                Self::find(plain_name).and_then(|program| program.run(&["--version"]));
            match version_text.map(|banner| banner.contains("nf_tables")) {
                Ok(is_nft) if is_nft == (backend == Backend::Nft) => {
                    Self::find(&format!("{plain_name}{suffix}"))
                }
                _ => Err(missing),
            }
        })
    }

    /// Runs the program until it exits, and returns its standard output.
    pub(super) fn run(&self, arguments: &[&str]) -> Result<String, ProgramError> {
        let command = self.command_line(arguments);
        match self.capture_output(arguments) {
            Ok((status, output, _)) if status.success() => Ok(output),
            Ok((status, _, message)) => {
                let message = message.split_whitespace().collect::<Vec<_>>().join(" ");
                Err(ProgramError::Failed { command, status, message })
            }
            Err(source) => Err(ProgramError::Run { command, source }),
        }
    }

    pub(super) fn command_line(&self, arguments: &[&str]) -> String {
        let name = self.0.file_name().unwrap_or_default().to_string_lossy();
        format!("{name} {}", arguments.join(" "))
    }

    fn capture_output(&self, arguments: &[&str]) -> io::Result<(ExitStatus, String, String)> {
        // Capture output in memfds: unlike a pipe, a file cannot fill up and block the program.
        let new_memfd = || memfd_create("heddle-firewall", MemfdFlags::CLOEXEC).map(File::from);
        let stdout = new_memfd()?;
        let stderr = new_memfd()?;
        let env_vars = ENV_VARS.iter().filter_map(|name| Some((name, env::var_os(name)?)));
        let mut command = Command::new(&self.0);
        command.args(arguments).env_clear().envs(env_vars).env("PATH", SYSTEM_PATH);
        command.stdin(Stdio::null()).stdout(stdout.try_clone()?).stderr(stderr.try_clone()?);
        let status = wait_or_kill(command.spawn()?, TIMEOUT)?;
        Ok((status, read_all(stdout)?, read_all(stderr)?))
    }
}

fn wait_or_kill(mut child: Child, timeout: Duration) -> io::Result<ExitStatus> {
    let start = Instant::now();
    loop {
        if let Some(status) = child.try_wait()? {
            return Ok(status);
        }
        if start.elapsed() > timeout {
            child.kill()?;
            child.wait()?;
            return Err(io::ErrorKind::TimedOut.into());
        }
        thread::sleep(Duration::from_millis(2) + start.elapsed() / 16);
    }
}

fn read_all(mut file: File) -> io::Result<String> {
    let mut bytes = Vec::new();
    file.rewind()?;
    io::copy(&mut file, &mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

const SYSTEM_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
/// The environment variables that these programs get from heddle's own environment.
const ENV_VARS: [&str; 3] = ["DBUS_SYSTEM_BUS_ADDRESS", "XTABLES_LIBDIR", "XTABLES_LOCKFILE"];
const TIMEOUT: Duration = Duration::from_secs(15);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_that_hangs_is_killed() {
        let child = Command::new("sleep").arg("60").spawn().unwrap();
        let error = wait_or_kill(child, Duration::from_millis(20)).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
    }

    #[test]
    fn long_output_and_failures_are_reported() {
        let output = Program::find("seq").unwrap().run(&["100000"]).unwrap();
        assert_eq!(output.lines().count(), 100_000);
        assert_eq!(Program::find("false").unwrap().run(&[]).unwrap_err().exit_code(), Some(1));
        std::assert_matches!(Program::find("heddle-absent"), Err(ProgramError::Missing(_)));
    }
}
