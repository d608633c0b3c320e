//! Runs Open vSwitch with its userspace datapath and a private database in a namespace, as a
//! baseline.

use std::path::PathBuf;
use std::process::Command;

use dataplane::device::netlink::Netlink;

use super::Error;
use super::daemon::Daemon;
use super::host::{Container, Lab};
use super::network::DEVICE;

/// What the Debian package `openvswitch-switch` brings.
pub const SCHEMA: &str = "/usr/share/openvswitch/vswitch.ovsschema";

/// A bridge of Open vSwitch's, in its userspace datapath. It takes super-packets whole. It ends with
/// this value.
#[derive(Debug)]
pub struct Ovs {
    directory: PathBuf,
    daemons: Vec<Daemon>,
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
        let server =
            Daemon::spawn(lab, container.netns(), this.command("ovsdb-server", &arguments))?;
        this.daemons.push_mut(server).wait_for(&this.directory.join("db.sock"))?;
        this.configure(&["--no-wait", "init"])?;
        let whole = "other_config:userspace-tso-enable=true";
        this.configure(&[&["--no-wait", "set", "Open_vSwitch", ".", whole], columns].concat())?;
        let (database, control) = (this.database(), this.control("switch"));
        let arguments = [&*database, &control, "--disable-system"];
        this.daemons.push(Daemon::spawn(
            lab,
            container.netns(),
            this.command("ovs-vswitchd", &arguments),
        )?);
        this.configure(&["add-br", "br0", "--", "set", "bridge", "br0", "datapath_type=netdev"])?;
        Ok(this)
    }

    /// The process id of the switch.
    pub fn pid(&self) -> u32 {
        self.daemons.last().map_or(0, Daemon::pid)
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
