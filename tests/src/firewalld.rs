//! firewalld in a test's network namespace, with its own mount namespace and its own D-Bus.

use std::fs;
use std::path::PathBuf;
use std::process::{Command, Output, Stdio};

use netdev::netns::Netns;
use tempfile::TempDir;

use crate::{KillOnDrop, Namespace, TIMEOUT, heddle, wait_until, within, write_script};

/// A running firewalld with its default configuration. Dropping it kills it and its bus.
#[derive(Debug)]
pub struct Firewalld {
    /// firewalld, and then its bus.
    processes: Vec<KillOnDrop>,
    directory: TempDir,
}

const BUS_POLICY: &str = "<policy context=\"default\"><allow own=\"*\"/>\
    <allow send_destination=\"*\"/><allow receive_sender=\"*\"/></policy>";
const START_SCRIPT: &str = "for directory in /run/firewalld /var/log /etc/firewalld; do
    mount --mkdir -t tmpfs tmpfs $directory; done; exec firewalld --nofork --nopid";

impl Firewalld {
    /// Starts firewalld, and waits until its rules are loaded.
    pub fn start(netns: &Netns) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let (file, socket) = (directory.path().join("bus.conf"), directory.path().join("bus"));
        let mut firewalld = Self { processes: Vec::new(), directory };
        let (variable, address) = firewalld.bus();
        let config = format!("<busconfig><listen>{address}</listen>{BUS_POLICY}</busconfig>");
        fs::write(&file, config).unwrap();
        let mut bus = Command::new("dbus-daemon");
        bus.arg("--nofork").arg("--config-file").arg(file).stderr(Stdio::null());
        firewalld.processes.insert(0, KillOnDrop(netns.spawn(&mut bus)));
        wait_until("the bus listens", || socket.exists());
        let mut daemon = Command::new("unshare");
        daemon.args(["--mount", "sh", "-ec", START_SCRIPT]).env(variable, address);
        firewalld.processes.insert(0, KillOnDrop(netns.spawn(&mut daemon)));
        within("firewalld runs", TIMEOUT * 4, || {
            firewalld.output("--state").status.success().then_some(())
        });
        firewalld
    }

    /// A script that executes heddle with this firewalld's bus.
    pub fn heddle(&self) -> PathBuf {
        let ((variable, address), script) = (self.bus(), self.directory.path().join("heddle"));
        let commands = format!("{variable}='{address}' exec '{}' \"$@\"", heddle().display());
        write_script(&script, &commands)
    }

    /// Runs `firewall-cmd` with arguments that contain no spaces.
    pub fn run(&self, arguments: &str) {
        let output = self.output(arguments);
        assert!(output.status.success(), "{arguments}: {output:?}");
    }

    /// The run-time zone of a device, if it has one.
    pub fn zone(&self, device: &str) -> Option<String> {
        let output = self.output(&format!("--get-zone-of-interface={device}"));
        output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
    }

    /// The name and value of the environment variable that selects the private bus.
    fn bus(&self) -> (&'static str, String) {
        let socket = self.directory.path().join("bus");
        ("DBUS_SYSTEM_BUS_ADDRESS", format!("unix:path={}", socket.display()))
    }

    fn output(&self, arguments: &str) -> Output {
        let mut command = Command::new("firewall-cmd");
        command.args(arguments.split(' ')).envs([self.bus()]).output().unwrap()
    }
}
