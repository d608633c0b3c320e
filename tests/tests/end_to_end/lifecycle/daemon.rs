//! The heddle of one host, under a stand-in for systemd.

use tests::prelude::*;

use crate::released::retry;

pub(super) struct Daemon {
    /// `None` while it is down.
    switch: Option<Switch>,
    supervisor: Supervisor,
    binary: PathBuf,
    pub(super) client: Client,
}

impl Daemon {
    /// A daemon that is not started yet. Its API socket is `NAME.api` in `directory`.
    pub(super) fn new(directory: &Path, name: &str, binary: &Path) -> Self {
        Self {
            switch: None,
            supervisor: Supervisor::start(directory, name),
            binary: binary.to_owned(),
            client: Client::new(directory.join(name).with_extension("api")),
        }
    }

    /// Starts the daemon with the stored descriptors, and waits until it reports that it is ready.
    pub(super) fn start(&mut self, testbed: &Testbed<()>, host: &Container, configuration: &str) {
        let program = self.supervisor.program(&self.binary);
        let switch = Switch::start(testbed.lab(), host, &program, configuration);
        self.switch = Some(switch.unwrap_or_else(|error| panic!("{}: {error}", host.name())));
    }

    pub(super) fn switch(&mut self) -> &mut Switch {
        self.switch.as_mut().expect("heddle is running")
    }

    /// Ends the process. The stored descriptors stay open, as after a crash or in
    /// `systemctl restart`.
    pub(super) fn end(&mut self, exit: Exit) {
        let switch = self.switch.take().expect("heddle is running");
        match exit {
            Exit::Killed => switch.kill().unwrap(),
            Exit::Stopped => switch.stop().unwrap(),
        }
    }

    /// Ends the process and closes the stored descriptors, as `systemctl stop` does.
    pub(super) fn stop(&mut self) {
        self.end(Exit::Stopped);
        self.supervisor.empty();
    }

    /// The running version's command for an upgrade to the binary under test.
    pub(super) fn upgrade_command(&self) -> Command {
        let mut command = self.client.command_with(&self.binary, "upgrade --json --binary");
        command.arg(heddle());
        command
    }

    /// Follows the daemon to its new process. `report` is the output of
    /// [`Daemon::upgrade_command`].
    pub(super) fn follow_upgrade(&mut self, testbed: &Testbed<()>, report: &str) {
        let report: Value = serde_json::from_str(report).unwrap();
        let pid = report["pid"].as_u64().unwrap().try_into().unwrap();
        self.switch().follow(testbed.lab(), pid).unwrap();
        self.set_current();
        // The command returns before the new process has finished its start, whereas the API
        // responds only then.
        self.client.show("ports");
    }

    /// Selects the binary under test for later starts and commands.
    pub(super) fn set_current(&mut self) {
        self.binary = heddle();
    }

    /// Repeats a command until it succeeds, which may need a leader or a change from the other
    /// host.
    pub(super) fn run(&self, arguments: &(impl Args + ?Sized)) -> String {
        let mut command = self.client.command_with(&self.binary, arguments);
        retry(&arguments.to_args().join(" "), || result_of(&mut command))
    }
}
