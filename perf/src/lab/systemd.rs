//! Runs heddle under a real systemd, with the packaged unit: `systemd-nspawn` boots this machine's
//! `/usr` in a host's network namespace.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use netdev::netns::RUN_DIR;
use rustix::process::Signal;

use super::daemon::Daemon;
use super::host::{Container, Lab};
use super::{Error, Result, process, write_file};

const UNIT: &str = include_str!("../../../packaging/heddle.service");
/// The binary's path in the container, whose `/usr` is read-only.
const BINARY: &str = "/heddle";
/// Mounts the BPF file system, which flow offload needs and which systemd leaves out in a
/// container.
const INIT_SCRIPT: &str = "
    if [ ! -d /sys/fs/bpf ]; then
        mount -o remount,rw /sys
        mkdir /sys/fs/bpf
        mount -o remount,ro /sys
    fi
    mount -t bpf bpf /sys/fs/bpf
    exec /lib/systemd/systemd --unit=heddle.service";
const BOOT_TIMEOUT: Duration = Duration::from_secs(30);

/// A running systemd whose only service is heddle. Dropping it kills both.
#[derive(Debug)]
pub(crate) struct Systemd {
    nspawn: Daemon,
    init_pid: String,
}

impl Systemd {
    /// Fails with [`Error::Unavailable`] if a program is missing.
    pub(crate) fn require() -> Result<()> {
        ["systemd-nspawn", "systemctl", "nsenter"]
            .into_iter()
            .try_for_each(process::require_program)
    }

    /// Boots systemd, which starts heddle with this configuration. heddle appends to the host's log
    /// in the lab's directory.
    pub(crate) fn boot(
        lab: &Lab,
        host: &Container,
        heddle: &Path,
        configuration: &str,
    ) -> Result<Self> {
        let root = lab.directory().join(format!("{}.root", host.name()));
        create_root(&root).map_err(|error| Error::file_io("create", &root, error))?;
        let log = lab.directory().join(format!("{}.log", host.name()));
        let unit = format!(
            "{}[Unit]\nDefaultDependencies=no\n[Service]\nStandardError=append:{}\n",
            UNIT.replace("/usr/bin/heddle", BINARY),
            log.display()
        );
        write_file(&root.join("etc/systemd/system/heddle.service"), &unit)?;
        write_file(&root.join("etc/heddle/heddle.toml"), configuration)?;
        let mut nspawn = Daemon::spawn(lab, host.netns(), nspawn_command(lab, &root, heddle))?;
        let mut init_pid = None;
        lab.cancel().poll("systemd", Duration::from_millis(20), BOOT_TIMEOUT, &mut || {
            nspawn.check_running()?;
            init_pid = find_init(nspawn.pid());
            Ok(init_pid.is_some())
        })?;
        Ok(Self { nspawn, init_pid: init_pid.unwrap_or_default() })
    }

    /// Runs `systemctl`, whose arguments have no spaces, and returns its output.
    pub(crate) fn systemctl(&self, arguments: &str) -> Result<String> {
        let mut command = Command::new("nsenter");
        command.args(["--mount", "--pid", "--target", &self.init_pid, "systemctl"]);
        process::stdout_of(command.args(arguments.split(' ')))
    }
}

impl Drop for Systemd {
    fn drop(&mut self) {
        self.nspawn.stop(Signal::TERM);
    }
}

fn create_root(root: &Path) -> std::io::Result<()> {
    for directory in ["usr", "etc/heddle", "etc/systemd/system"] {
        fs::create_dir_all(root.join(directory))?;
    }
    for directory in ["bin", "lib", "lib64", "sbin"] {
        symlink(Path::new("usr").join(directory), root.join(directory))?;
    }
    fs::copy("/etc/os-release", root.join("etc/os-release")).map(drop)
}

/// The container shares the network namespace in which the command starts, and only the unit
/// restricts heddle.
fn nspawn_command(lab: &Lab, root: &Path, heddle: &Path) -> Command {
    let mut command = Command::new("systemd-nspawn");
    command.env("SYSTEMD_SECCOMP", "0").env("SYSTEMD_NSPAWN_API_VFS_WRITABLE", "network");
    command.args(["--quiet", "--register=no", "--console=pipe", "--kill-signal=KILL"]);
    // Without a systemd on this machine, nothing can create a scope for the container.
    command.args((!Path::new("/run/systemd/system").exists()).then_some("--keep-unit"));
    command.args(["--capability=all", "--bind-ro=/usr", "--bind=/dev/net/tun", "--bind", RUN_DIR]);
    command.arg("--bind").arg(lab.directory()).arg("--directory").arg(root);
    command.arg(format!("--bind-ro={}:{BINARY}", heddle.display()));
    command.args(["--", "/bin/sh", "-ec", INIT_SCRIPT]);
    command
}

/// The ID of the child of `systemd-nspawn` that has become systemd.
fn find_init(nspawn: u32) -> Option<String> {
    let children = fs::read_to_string(format!("/proc/{nspawn}/task/{nspawn}/children")).ok()?;
    let is_systemd =
        |pid: &&str| fs::read(format!("/proc/{pid}/comm")).is_ok_and(|name| name == b"systemd\n");
    children.split_whitespace().find(is_systemd).map(str::to_owned)
}
