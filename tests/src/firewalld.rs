//! firewalld in a test's network namespace, with its own mount namespace and its own D-Bus.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::{Child, Command, Output, Stdio};

use dataplane::device::netns::Netns;
use tempfile::TempDir;

use crate::{PATIENCE, eventually, heddle};

/// A running firewalld with its default configuration. Dropping it kills it and its bus.
#[derive(Debug)]
pub struct Firewalld {
    processes: Vec<Child>,
    directory: TempDir,
}

const POLICY: &str = "<policy context=\"default\"><allow own=\"*\"/>\
    <allow send_destination=\"*\"/><allow receive_sender=\"*\"/></policy>";
const START: &str = "for directory in /run/firewalld /var/log /etc/firewalld; do
    mount --mkdir -t tmpfs tmpfs $directory; done; exec firewalld --nofork --nopid";

impl Firewalld {
    /// Starts it, and waits until its rules are in force.
    ///
    /// # Panics
    /// If it does not start.
    pub fn start(netns: &Netns) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let (file, socket) = (directory.path().join("bus.conf"), directory.path().join("bus"));
        let mut firewalld = Self { processes: Vec::new(), directory };
        let (variable, address) = firewalld.bus();
        fs::write(&file, format!("<busconfig><listen>{address}</listen>{POLICY}</busconfig>"))
            .unwrap();
        let mut bus = Command::new("dbus-daemon");
        bus.arg("--nofork").arg("--config-file").arg(file).stderr(Stdio::null());
        firewalld.processes.push(netns.run(|| bus.spawn()).unwrap().unwrap());
        eventually("the bus listens", PATIENCE, || socket.exists().then_some(()));
        let mut daemon = Command::new("unshare");
        daemon.args(["--mount", "sh", "-ec", START]).env(variable, address);
        firewalld.processes.push(netns.run(|| daemon.spawn()).unwrap().unwrap());
        let is_running = || firewalld.output("--state").status.success().then_some(());
        eventually("firewalld runs", PATIENCE * 4, is_running);
        firewalld
    }

    /// A script that executes heddle with this firewalld's bus.
    ///
    /// # Panics
    /// If it cannot be written.
    pub fn heddle(&self) -> PathBuf {
        let ((variable, address), script) = (self.bus(), self.directory.path().join("heddle"));
        let text =
            format!("#!/bin/sh\n{variable}='{address}' exec '{}' \"$@\"\n", heddle().display());
        fs::write(&script, text).unwrap();
        fs::set_permissions(&script, Permissions::from_mode(0o755)).unwrap();
        script
    }

    /// Runs `firewall-cmd` with arguments that contain no spaces.
    ///
    /// # Panics
    /// If it fails.
    pub fn run(&self, arguments: &str) {
        let output = self.output(arguments);
        assert!(output.status.success(), "{arguments}: {output:?}");
    }

    /// The run-time zone of a device, if it has one.
    pub fn zone(&self, device: &str) -> Option<String> {
        let output = self.output(&format!("--get-zone-of-interface={device}"));
        output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
    }

    /// The environment variable that leads to its bus, and the value.
    fn bus(&self) -> (&'static str, String) {
        let socket = self.directory.path().join("bus");
        ("DBUS_SYSTEM_BUS_ADDRESS", format!("unix:path={}", socket.display()))
    }

    fn output(&self, arguments: &str) -> Output {
        let mut command = Command::new("firewall-cmd");
        command.args(arguments.split(' ')).envs([self.bus()]).output().unwrap()
    }
}

impl Drop for Firewalld {
    fn drop(&mut self) {
        for process in self.processes.iter_mut().rev() {
            _ = process.kill();
            _ = process.wait();
        }
    }
}
