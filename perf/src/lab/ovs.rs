//! Runs Open vSwitch with its userspace datapath and a private database in a namespace, as a
//! baseline.

use std::path::PathBuf;
use std::process::Command;

use netdev::netlink::Netlink;

use super::daemon::Daemon;
use super::host::{Container, Lab};
use super::network::DEVICE;
use super::{Error, Result};

/// The database schema that the Debian package `openvswitch-switch` installs.
pub const SCHEMA: &str = "/usr/share/openvswitch/vswitch.ovsschema";

/// An Open vSwitch bridge with the userspace datapath and TSO. Its daemons are killed on drop.
#[derive(Debug)]
pub struct Ovs {
    directory: PathBuf,
    daemons: Vec<Daemon>,
}

impl Ovs {
    /// Starts Open vSwitch in a container's namespace, with a directory named after the container.
    /// `columns` are set in the table `Open_vSwitch` first, such as
    /// `other_config:pmd-cpu-mask=0x2`.
    ///
    /// # Errors
    /// [`Error::Command`] if one of its programs is missing or fails, [`Error::File`],
    /// [`Error::NotReady`].
    pub fn start(lab: &Lab, container: &Container, columns: &[&str]) -> Result<Self> {
        Self::start_program(lab, container, "ovs-vswitchd", columns)
    }

    /// Like [`Ovs::start`], with another build of `ovs-vswitchd`.
    pub(crate) fn start_program(
        lab: &Lab,
        container: &Container,
        program: &str,
        columns: &[&str],
    ) -> Result<Self> {
        let directory = lab.directory().join(format!("{}.ovs", container.name()));
        std::fs::create_dir(&directory).map_err(|e| Error::file_io("create", &directory, e))?;
        let mut ovs = Self { directory, daemons: Vec::new() };
        ovs.run("ovsdb-tool", &["create", &ovs.file_path("conf.db"), SCHEMA])?;
        let (remote, file) = (format!("--remote=p{}", ovs.db_address()), ovs.file_path("conf.db"));
        let spawn = |command| Daemon::spawn(lab, container.netns(), command);
        let server =
            spawn(ovs.command("ovsdb-server", &[&file, &remote, &ovs.unixctl_option("db")]))?;
        ovs.daemons.push_mut(server).wait_for_file(&ovs.directory.join("db.sock"))?;
        ovs.vsctl(&["--no-wait", "init"])?;
        let enable_tso = "other_config:userspace-tso-enable=true";
        ovs.vsctl(&[&["--no-wait", "set", "Open_vSwitch", ".", enable_tso], columns].concat())?;
        let (database, unixctl) = (ovs.db_address(), ovs.unixctl_option("switch"));
        let arguments = [&*database, &unixctl, "--disable-system"];
        ovs.daemons.push(spawn(ovs.command(program, &arguments))?);
        ovs.vsctl(&["add-br", "br0", "--", "set", "bridge", "br0", "datapath_type=netdev"])?;
        Ok(ovs)
    }

    /// The process id of the switch.
    pub fn pid(&self) -> u32 {
        self.daemons.last().map_or(0, Daemon::pid)
    }

    /// Adds a device to the bridge as a port. `columns` are settings of the OVSDB table `Port`,
    /// such as `tag=10`.
    pub fn plug(&self, device: &str, columns: &[&str]) -> Result<()> {
        self.vsctl(&[&["add-port", "br0", device], columns].concat())
    }

    /// Creates a container whose [`DEVICE`] is attached to a new port `name` with these columns.
    /// `container` is the switch's namespace.
    pub fn station(
        &self,
        lab: &Lab,
        container: &Container,
        name: &str,
        columns: &[&str],
    ) -> Result<Container> {
        let endpoint = lab.container(name)?;
        self.connect(container, &endpoint, name, columns)?;
        Ok(endpoint)
    }

    /// Attaches the existing container `endpoint` to the bridge by a veth named `port`. `container`
    /// is the switch's namespace.
    pub fn connect(
        &self,
        container: &Container,
        endpoint: &Container,
        port: &str,
        columns: &[&str],
    ) -> Result<()> {
        container.add_veth(port, endpoint)?;
        endpoint.with_device(DEVICE, Netlink::set_up)?;
        self.plug(port, columns)
    }

    /// Sends a command, whose words are separated by spaces, to the running switch.
    pub(crate) fn appctl(&self, command: &str) -> Result<()> {
        let mut appctl = self.command("ovs-appctl", &["--target", &self.file_path("switch.ctl")]);
        super::process::run(appctl.args(command.split(' ')))
    }

    /// Replaces the bridge's OpenFlow rules.
    pub(crate) fn replace_flows(&self, flows: &[String]) -> Result<()> {
        self.run("ovs-ofctl", &["del-flows", "br0"])?;
        flows.iter().try_for_each(|flow| self.run("ovs-ofctl", &["add-flow", "br0", flow]))
    }

    pub(crate) fn vsctl(&self, arguments: &[&str]) -> Result<()> {
        let db_option = format!("--db={}", self.db_address());
        self.run("ovs-vsctl", &[&["--timeout=10", &db_option], arguments].concat())
    }

    fn run(&self, program: &str, arguments: &[&str]) -> Result<()> {
        super::process::run(&mut self.command(program, arguments))
    }

    /// Builds the command for an Open vSwitch program that keeps all its files in the private
    /// directory.
    fn command(&self, program: &str, arguments: &[&str]) -> Command {
        let mut command = Command::new(program);
        let variables = ["OVS_RUNDIR", "OVS_LOGDIR", "OVS_DBDIR"];
        command.envs(variables.map(|variable| (variable, &self.directory))).args(arguments);
        command
    }

    fn db_address(&self) -> String {
        format!("unix:{}", self.file_path("db.sock"))
    }

    fn unixctl_option(&self, daemon: &str) -> String {
        format!("--unixctl={}", self.file_path(&format!("{daemon}.ctl")))
    }

    pub(crate) fn file_path(&self, name: &str) -> String {
        self.directory.join(name).display().to_string()
    }
}
