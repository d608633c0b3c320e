//! An isolated host with heddle and Docker at their default paths.

use std::env;
use std::path::{Path, PathBuf};
use std::process::Output;
use std::thread;
use std::time::{Duration, Instant};

use perf::lab::host::Container;
use perf::lab::machine;

use crate::engine::search_path;
use crate::{heddle, result_of, within};

/// The variables of `tests/environment` that name directories of programs outside the search path.
const TOOL_VARIABLES: [&str; 3] =
    ["HEDDLE_PODMAN", "HEDDLE_TESTCONTAINERS", "HEDDLE_KUBERNETES_PATH"];

/// Replaces the directories in which `heddle setup` installs files. `/usr/local/bin` is private
/// already.
const HIDE_USR_LOCAL: &str = "mount -t tmpfs -o mode=755 tmpfs /usr/local/lib && mount -t tmpfs -o mode=755 tmpfs /usr/local/share";

const MAX_RETRY_PAUSE: Duration = Duration::from_millis(300);

/// A simulated host: a network namespace with its own mount, UTS and PID namespaces. Dropping it
/// simulates a power failure.
#[derive(Debug)]
pub struct Machine(machine::Machine);

impl Machine {
    /// Boots the machine in a container's network namespace. `/etc`, `/var/lib` and `/var/log`
    /// persist in the directory `disk`.
    pub fn boot(container: &Container, disk: &Path) -> Self {
        let path = search_path("/usr/sbin:/usr/bin:/sbin:/bin");
        let tools = TOOL_VARIABLES.iter().filter_map(env::var_os).map(PathBuf::from);
        let tools: Vec<_> = tools.collect();
        let machine = machine::Machine::boot_sharing(container, disk, &heddle(), &path, &tools);
        let machine = Self(machine.unwrap());
        machine.run(HIDE_USR_LOCAL);
        machine
    }

    /// Translates a path of this machine into one that the test can open. It must not lead through
    /// an absolute symbolic link.
    pub fn path_via_proc(&self, path: &str) -> PathBuf {
        self.0.path_via_proc(path)
    }

    /// Runs a shell command line.
    pub fn try_run(&self, line: &str) -> Output {
        self.0.command(line).output().unwrap()
    }

    /// Runs a command line that must succeed. Returns its trimmed standard output.
    pub fn run(&self, line: &str) -> String {
        let output = self.try_run(line);
        assert!(output.status.success(), "{line}: {output:?}");
        String::from_utf8_lossy(&output.stdout).trim().to_owned()
    }

    /// Runs a command line that must fail. Returns its standard error.
    pub fn error_of(&self, line: &str) -> String {
        result_of(&mut self.0.command(line)).expect_err(line)
    }

    /// Repeats a command line until it succeeds. Returns its trimmed standard output.
    pub fn retry(&self, line: &str) -> String {
        within(line, machine::TIMEOUT, || {
            let started = Instant::now();
            let result = result_of(&mut self.0.command(line));
            if result.is_err() {
                // Docker's command line costs so much CPU time that it would delay what it waits for.
                thread::sleep(started.elapsed().min(MAX_RETRY_PAUSE));
            }
            Some(result.ok()?.trim().to_owned())
        })
    }

    /// Starts a program in the background. Its output goes to `/var/log/NAME`, and its PID to
    /// `/run/NAME.pid`.
    pub fn spawn(&self, name: &str, program: &str) {
        self.0.spawn(name, program).unwrap();
    }

    /// Sends a signal to a program from [`Machine::spawn`], and waits until it has exited.
    pub fn kill_and_wait(&self, name: &str, signal: &str) {
        let wait_script = "while kill -0 $pid 2> /dev/null; do sleep 0.05; done";
        self.run(&format!("pid=$(cat /run/{name}.pid) && kill -{signal} $pid && {wait_script}"));
    }

    /// Starts `heddle run`, and waits until its API responds.
    pub fn start_heddle(&self) {
        self.spawn("heddle", "heddle run");
        self.retry("heddle show ports");
    }

    /// Starts Docker Engine with its default firewall, and does not wait.
    pub fn spawn_docker(&self) {
        self.0.spawn_docker().unwrap();
    }

    /// Starts Docker Engine, waits for it, and imports the image `web`.
    pub fn start_docker(&self) {
        self.spawn_docker();
        self.retry("docker version");
        self.import_image();
    }

    /// Imports the image `web` into the running engine.
    pub fn import_image(&self) {
        self.0.import_image().unwrap();
    }

    /// Removes all Docker containers; otherwise their cgroups would outlive the simulated host.
    pub fn remove_containers(&self) {
        self.0.remove_containers();
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        if thread::panicking() {
            let logs = self.try_run("tail -n 40 /var/log/*").stdout;
            eprintln!("{}", String::from_utf8_lossy(&logs));
        }
    }
}
