//! Child processes of a test.

use std::fs;
use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};

use rustix::process::{Pid, Signal, kill_process};

/// A child process that is killed and reaped when it is dropped.
#[derive(Debug)]
pub struct KillOnDrop(pub Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        _ = self.0.kill();
        _ = self.0.wait();
    }
}

/// Writes an executable shell script, and returns its path.
pub fn write_script(path: &Path, commands: &str) -> PathBuf {
    fs::write(path, format!("#!/bin/sh\n{commands}\n")).unwrap();
    fs::set_permissions(path, PermissionsExt::from_mode(0o755)).unwrap();
    path.to_owned()
}

/// The directory in the environment variable `variable`, which a step of `tests/run` fills.
///
/// # Panics
/// If the directory is missing. `tests/run --repeat` reads the step's name from the message.
pub fn tool_directory(variable: &str, step: &str) -> String {
    let directory = std::env::var(variable).unwrap_or_default();
    assert!(
        Path::new(&directory).is_dir(),
        "{variable} names no directory: run `tests/run {step}`"
    );
    directory
}

/// Runs a command that must succeed. Returns its standard output.
#[track_caller]
pub fn stdout_of(command: &mut Command) -> String {
    let output = command.output().unwrap_or_else(|error| panic!("{command:?}: {error}"));
    checked_stdout(command, output)
}

/// Runs a command. Returns its standard output, or its standard error if it fails.
pub fn result_of(command: &mut Command) -> Result<String, String> {
    let Output { status, stdout, stderr } = command.output().unwrap();
    let to_text = |bytes| String::from_utf8_lossy(bytes).into_owned();
    if status.success() { Ok(to_text(&stdout)) } else { Err(to_text(&stderr)) }
}

/// Runs a command with this standard input, and captures its standard output.
pub fn output_with_input(command: &mut Command, input: &[u8]) -> Output {
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    // The program may exit without reading its input.
    _ = child.stdin.take().unwrap().write_all(input);
    child.wait_with_output().unwrap()
}

/// Sends a signal to a process.
pub fn send_signal(pid: u32, signal: Signal) {
    kill_process(Pid::from_raw(pid.try_into().unwrap()).unwrap(), signal).unwrap();
}

/// Runs `work` while a process is stopped, so that it sees all of the changes at once.
pub fn while_stopped<T>(pid: u32, work: impl FnOnce() -> T) -> T {
    send_signal(pid, Signal::STOP);
    crate::wait_until("the process has stopped", || {
        let is_running = |thread: fs::DirEntry| {
            let status = fs::read_to_string(thread.path().join("status"));
            status.is_ok_and(|status| !status.contains("State:\tT"))
        };
        !fs::read_dir(format!("/proc/{pid}/task")).unwrap().flatten().any(is_running)
    });
    let result = work();
    send_signal(pid, Signal::CONT);
    result
}

/// Sends a signal to a child process, if there is one, and reaps it.
pub(crate) fn terminate(process: Option<Child>, signal: Signal) {
    let Some(mut process) = process else { return };
    _ = kill_process(Pid::from_child(&process), signal);
    _ = process.wait();
}

#[track_caller]
pub(crate) fn checked_stdout(command: &Command, output: Output) -> String {
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}
