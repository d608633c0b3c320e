//! firewalld in a test's network namespace, with its own mount namespace and its own D-Bus.

use std::fs;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use netdev::netns::Netns;
use tempfile::TempDir;

use crate::{
    KillOnDrop, Namespace, TIMEOUT, heddle, result_of, wait_until, wait_within, write_script,
};

/// A running firewalld with its default configuration. Dropping it kills it and its bus.
#[derive(Debug)]
pub struct Firewalld {
    // Fields are dropped in this order.
    _daemon: KillOnDrop,
    _bus: KillOnDrop,
    bus_address: String,
    directory: TempDir,
}

const DBUS_ENV_VAR: &str = "DBUS_SYSTEM_BUS_ADDRESS";
const DBUS_POLICY: &str = "<policy context=\"default\"><allow own=\"*\"/>\
    <allow send_destination=\"*\"/><allow receive_sender=\"*\"/></policy>";
const START_SCRIPT: &str = "for directory in /run/firewalld /var/log /etc/firewalld; do
    mount --mkdir -t tmpfs tmpfs $directory; done; exec firewalld --nofork --nopid";

impl Firewalld {
    /// Starts firewalld, and waits until its rules are loaded.
    pub fn start(netns: &Netns) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let (file, socket) = (directory.path().join("bus.conf"), directory.path().join("bus"));
        let bus_address = format!("unix:path={}", socket.display());
        let config = format!("<busconfig><listen>{bus_address}</listen>{DBUS_POLICY}</busconfig>");
        fs::write(&file, config).unwrap();
        let mut bus = Command::new("dbus-daemon");
        bus.arg("--nofork").arg("--config-file").arg(file).stderr(Stdio::null());
        let _bus = KillOnDrop(netns.spawn(&mut bus));
        wait_until("the bus listens", || socket.exists());
        let mut daemon = Command::new("unshare");
        daemon.args(["--mount", "sh", "-ec", START_SCRIPT]).env(DBUS_ENV_VAR, &bus_address);
        let _daemon = KillOnDrop(netns.spawn(&mut daemon));
        let firewalld = Self { _daemon, _bus, bus_address, directory };
        wait_within("firewalld runs", TIMEOUT * 4, || firewalld.try_run("--state").is_ok());
        firewalld
    }

    /// Writes a wrapper script that executes heddle with the address of this firewalld's D-Bus.
    pub fn heddle_wrapper(&self) -> PathBuf {
        let (address, script) = (&self.bus_address, self.directory.path().join("heddle"));
        let commands = format!("{DBUS_ENV_VAR}='{address}' exec '{}' \"$@\"", heddle().display());
        write_script(&script, &commands)
    }

    /// Runs `firewall-cmd` with arguments that contain no spaces.
    pub fn run(&self, arguments: &str) {
        self.try_run(arguments).expect(arguments);
    }

    /// The run-time zone of a device, if it has one.
    pub fn zone_of(&self, device: &str) -> Option<String> {
        Some(self.try_run(&format!("--get-zone-of-interface={device}")).ok()?.trim().to_owned())
    }

    /// Like [`Self::run`], but returns the output or the error.
    pub fn try_run(&self, arguments: &str) -> Result<String, String> {
        let mut command = Command::new("firewall-cmd");
        result_of(command.args(arguments.split(' ')).env(DBUS_ENV_VAR, &self.bus_address))
    }
}
