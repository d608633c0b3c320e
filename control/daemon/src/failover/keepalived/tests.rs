use std::io::Write;

use tempfile::TempDir;

use super::*;

/// heddle's end of the FIFO, and keepalived's.
struct Host {
    reader: Keepalived,
    writer: Option<File>,
    now: Instant,
    directory: TempDir,
}

impl Host {
    /// A host on which the instance `web` is the master.
    fn master() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let reader = Keepalived::restore(directory.path()).unwrap();
        let mut host = Self { reader, writer: None, now: Instant::now(), directory };
        assert_eq!(host.role_after(0), Role::Other);
        host.open();
        assert_eq!(host.report("BACKUP 100\nINSTANCE \"web\" MASTER 100"), Role::Master);
        host
    }

    fn open(&mut self) {
        let fifo = File::options().read(true).write(true).open(self.reader.fifo_path());
        self.writer = Some(fifo.unwrap());
    }

    fn write(&mut self, text: &str) {
        writeln!(self.writer.as_ref().unwrap(), "{text}").unwrap();
    }

    fn report(&mut self, state: &str) -> Role {
        self.write(&format!("INSTANCE \"web\" {state}"));
        self.role_after(0)
    }

    /// Polls now, and again after that time.
    fn role_after(&mut self, millis: u64) -> Role {
        self.reader.poll(self.now);
        self.now += Duration::from_millis(millis);
        self.reader.poll(self.now);
        self.reader.role("web", self.now)
    }

    fn restart_heddle(&mut self) {
        self.reader = Keepalived::restore(self.directory.path()).unwrap();
    }

    fn cause(&self, instance: &str) -> Option<String> {
        self.reader.problem(instance, self.now).map(|problem| problem.cause)
    }
}

#[test]
fn master_lasts_until_another_state() {
    let mut host = Host::master();
    host.write("GROUP \"web\" FAULT 0\nINSTANCE \"db\" FAULT 90\nnonsense");
    for (state, role) in [
        ("BACKUP_PRIORITY 120", Role::Master),
        ("A_LATER_EVENT 1", Role::Master),
        ("FAULT 100", Role::Other),
        ("BACKUP_PRIORITY 120", Role::Other),
        ("MASTER_RX_LOWER_PRI 100", Role::Master),
        ("STOP 0", Role::Other),
    ] {
        assert_eq!(host.report(state), role, "{state}");
    }
}

#[test]
fn master_outlasts_a_reload_and_returns_after_a_slow_reload() {
    let mut host = Host::master();
    for (closed_millis, role) in
        [(0, Role::Unconfirmed), (900, Role::Unconfirmed), (9_000, Role::Other)]
    {
        host.writer = None;
        assert_eq!(host.role_after(closed_millis), role);
        assert_eq!(host.cause("web").is_some(), role == Role::Other);
        host.open();
        assert_eq!(host.role_after(4_000), Role::Unconfirmed);
        assert_eq!((host.role_after(1_000), host.cause("web")), (Role::Master, None));
    }
}

#[test]
fn master_ends_with_keepalived_and_a_later_keepalived_does_not_inherit_it() {
    let mut host = Host::master();
    host.writer = None;
    assert_eq!(host.role_after(1_000), Role::Other);
    assert!(host.reader.problem("web", host.now).unwrap().fix.contains("precedes `script_user`"));
    host.open();
    assert_eq!(host.report("BACKUP 100"), Role::Other);
    assert_eq!(host.report("MASTER 100"), Role::Master);
    host.writer = None;
    host.role_after(30_000);
    host.open();
    assert_eq!(host.role_after(10_000), Role::Other);
}

#[test]
fn last_messages_of_a_removed_fifo_are_read() {
    let mut host = Host::master();
    host.write("INSTANCE \"web\" STOP 0");
    fs::remove_file(host.reader.fifo_path()).unwrap();
    assert_eq!(host.role_after(0), Role::Other);
}

#[test]
fn next_process_has_the_stored_states_and_the_messages_in_between() {
    let mut host = Host::master();
    host.write("INSTANCE \"db\" MASTER 100");
    host.role_after(0);
    host.restart_heddle();
    host.write("INSTANCE \"db\" BACKUP 100");
    assert_eq!(host.role_after(0), Role::Master);
    assert_eq!(host.reader.role("db", host.now), Role::Other);
    host.writer = None;
    host.restart_heddle();
    assert_eq!(host.role_after(0), Role::Unconfirmed, "keepalived has ended meanwhile");
}

#[test]
fn instance_that_is_never_reported_is_named_unless_an_older_version_has_read_the_reports() {
    let mut host = Host::master();
    host.report("BACKUP 100");
    assert_eq!(host.cause("www"), None, "keepalived has just started");
    host.restart_heddle();
    host.role_after(5_000);
    assert_eq!(host.cause("web"), None);
    assert!(host.cause("www").unwrap().ends_with("the instance `www` (reported: `web`)"));
    fs::remove_file(host.directory.path().join(KEEPALIVED_INSTANCES.name)).unwrap();
    host.restart_heddle();
    host.role_after(5_000);
    assert_eq!(host.cause("web"), None);
}
