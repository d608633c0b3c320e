//! Runs Open vSwitch with its userspace datapath and a private database in a namespace, as a
//! baseline.

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};
use std::{io, thread};

use dataplane::device::netlink::Netlink;
use dataplane::device::netns::Netns;

use super::Error;
use super::host::{Container, Lab};
use super::network::DEVICE;
use super::process::Identity;

/// What the Debian package `openvswitch-switch` brings.
pub const SCHEMA: &str = "/usr/share/openvswitch/vswitch.ovsschema";

/// Time allowed for its daemons to start.
const START_TIMEOUT: Duration = Duration::from_secs(10);

/// A bridge of Open vSwitch's, in its userspace datapath. It takes super-packets whole. It ends with
/// this value.
#[derive(Debug)]
pub struct Ovs {
    directory: PathBuf,
    daemons: Vec<Child>,
}

impl Ovs {
    /// Starts it in the namespace of a container, after which its files are called. `columns` are set in the table
    /// `Open_vSwitch` before the switch starts, such as `other_config:pmd-cpu-mask=0x2`.
    ///
    /// # Errors
    /// [`Error::Command`] if a program of its package is not there or refuses, [`Error::File`],
    /// [`Error::NotReady`].
    pub fn start(lab: &Lab, container: &Container, columns: &[&str]) -> Result<Self, Error> {
        let directory = lab.directory().join(format!("{}.ovs", container.name()));
        std::fs::create_dir(&directory).map_err(|e| Error::file("create", &directory, e))?;
        let mut this = Self { directory, daemons: Vec::new() };
        this.run("ovsdb-tool", &["create", &this.file("conf.db"), SCHEMA])?;
        let (remote, control) = (format!("--remote=p{}", this.database()), this.control("db"));
        let database = this.file("conf.db");
        let arguments = [&*database, &remote, &control];
        this.spawn(lab, container.netns(), "ovsdb-server", &arguments)?;
        wait_for(&this.directory.join("db.sock"))?;
        this.configure(&["--no-wait", "init"])?;
        let whole = "other_config:userspace-tso-enable=true";
        this.configure(&[&["--no-wait", "set", "Open_vSwitch", ".", whole], columns].concat())?;
        let (database, control) = (this.database(), this.control("switch"));
        let arguments = [&*database, &control, "--disable-system"];
        this.spawn(lab, container.netns(), "ovs-vswitchd", &arguments)?;
        this.configure(&["add-br", "br0", "--", "set", "bridge", "br0", "datapath_type=netdev"])?;
        Ok(this)
    }

    /// The process id of the switch.
    pub fn pid(&self) -> u32 {
        self.daemons.last().map_or(0, Child::id)
    }

    /// Makes a device of the namespace a port, with these columns of the port's (`tag=10`).
    ///
    /// # Errors
    /// [`Error::Command`] if Open vSwitch refuses.
    pub fn plug(&self, device: &str, columns: &[&str]) -> Result<(), Error> {
        let add = ["add-port", "br0", device].into_iter();
        self.configure(&add.chain(columns.iter().copied()).collect::<Vec<_>>())
    }

    /// A container behind a port of this name, with these columns; its device is [`DEVICE`]. The
    /// switch is in `container`.
    ///
    /// # Errors
    /// [`Error::Netns`], [`Error::Netlink`], [`Error::Command`].
    pub fn station(
        &self,
        lab: &Lab,
        container: &Container,
        name: &str,
        columns: &[&str],
    ) -> Result<Container, Error> {
        let station = lab.container(name)?;
        self.connect(container, &station, name, columns)?;
        Ok(station)
    }

    /// Connects a container that is there, as [`Ovs::station`] does it.
    ///
    /// # Errors
    /// [`Error::Netns`], [`Error::Netlink`], [`Error::Command`].
    pub fn connect(
        &self,
        container: &Container,
        station: &Container,
        port: &str,
        columns: &[&str],
    ) -> Result<(), Error> {
        container.netlink(|netlink| netlink.add_veth(port, DEVICE, 1, Some(station.netns())))?;
        for (container, device) in [(container, port), (station, DEVICE)] {
            container.netlink(|netlink: &mut Netlink| {
                // If it is gone, zero is refused with the reason.
                let index = netlink.link(device)?.map_or(0, |link| link.index);
                netlink.set_up(index)
            })?;
        }
        self.plug(port, columns)
    }

    fn configure(&self, arguments: &[&str]) -> Result<(), Error> {
        let database = format!("--db={}", self.database());
        self.run("ovs-vsctl", &[&["--timeout=10", &database], arguments].concat())
    }

    fn run(&self, program: &str, arguments: &[&str]) -> Result<(), Error> {
        super::process::run(&mut self.command(program, arguments))
    }

    fn spawn(
        &mut self,
        lab: &Lab,
        netns: &Netns,
        program: &str,
        arguments: &[&str],
    ) -> Result<(), Error> {
        let mut command = self.command(program, arguments);
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        let child = netns.run(|| command.spawn())?;
        let child = child.map_err(|e| Error::file("start", program.as_ref(), e))?;
        if let Some(identity) = Identity::of(child.id()) {
            lab.record(identity)?;
        }
        self.daemons.push(child);
        Ok(())
    }

    /// A program with everything of its own in the directory.
    fn command(&self, program: &str, arguments: &[&str]) -> Command {
        let mut command = Command::new(program);
        for variable in ["OVS_RUNDIR", "OVS_LOGDIR", "OVS_DBDIR"] {
            command.env(variable, &self.directory);
        }
        command.args(arguments);
        command
    }

    fn database(&self) -> String {
        format!("unix:{}", self.file("db.sock"))
    }

    fn control(&self, of: &str) -> String {
        format!("--unixctl={}", self.file(&format!("{of}.ctl")))
    }

    fn file(&self, name: &str) -> String {
        self.directory.join(name).display().to_string()
    }
}

fn wait_for(path: &Path) -> Result<(), Error> {
    let started = Instant::now();
    while !path.exists() {
        if started.elapsed() > START_TIMEOUT {
            return Err(Error::file("wait for", path, io::ErrorKind::TimedOut.into()));
        }
        thread::sleep(Duration::from_millis(5));
    }
    Ok(())
}

impl Drop for Ovs {
    fn drop(&mut self) {
        for mut daemon in self.daemons.drain(..).rev() {
            // One that has ended already can't be ended.
            let _ = daemon.kill();
            let _ = daemon.wait();
        }
    }
}
