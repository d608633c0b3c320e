//! Controls the heddle in a guest through its command line.

use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::shell::Shell;
use super::{Guest, eventually};

pub(super) const PRINT_STATE_SCRIPT: &str = "cd /tmp/heddle; cat heddle.toml; tail -n 60 log
    for view in ports services drops counters; do timeout 10 heddle show $view --all; done";

pub(crate) struct Heddle<'a>(Shell<'a>);

/// A row of `heddle show ports`.
#[derive(Debug, Deserialize)]
struct Port {
    name: String,
    kind: String,
    state: String,
    io: Option<String>,
    reason: Option<String>,
}

/// A row of `heddle show workers`.
#[derive(Debug, Deserialize)]
pub(crate) struct Worker {
    pub(crate) worker: usize,
    pub(crate) core: Option<usize>,
    packets: u64,
}

impl<'a> Heddle<'a> {
    #[track_caller]
    pub(crate) fn start(guest: &'a Guest, configuration: &str) -> Self {
        Self::start_with_wrapper(guest, configuration, "")
    }

    /// Starts heddle as the argument of a command such as `taskset`, which must `exec` it.
    #[track_caller]
    pub(crate) fn start_with_wrapper(guest: &'a Guest, configuration: &str, command: &str) -> Self {
        let heddle = Self(guest.host());
        heddle.0.run(&format!(
            "mkdir -p /tmp/heddle; cd /tmp/heddle; cat >heddle.toml <<'END'\n{configuration}\nEND
             : >log
             {command} heddle run --config /tmp/heddle/heddle.toml >>log 2>&1 &
             echo $! >pid
             until grep -q 'run: ready' log; do kill -0 $!; sleep 0.3; done"
        ));
        heddle
    }

    #[track_caller]
    pub(crate) fn reload_with(&self, tables: &str) {
        self.0.run(&format!("cat >>/tmp/heddle/heddle.toml <<'END'\n{tables}\nEND\nheddle reload"));
    }

    /// Replaces the running process by a new one of the same binary.
    #[track_caller]
    pub(crate) fn upgrade(&self) {
        self.0.run("heddle upgrade");
        self.wait_for_exit();
        self.0.run("pidof heddle >/tmp/heddle/pid");
    }

    #[track_caller]
    pub(crate) fn kill(self, signal: &str) {
        self.0.run(&format!("cat /tmp/heddle/log; kill -{signal} $(cat /tmp/heddle/pid)"));
        self.wait_for_exit();
    }

    /// Stops heddle and checks that it has detached its XDP programs.
    #[track_caller]
    pub(crate) fn stop(self) {
        self.0.run("heddle stop --detach");
        self.wait_for_exit();
        let log = self.0.run("cat /tmp/heddle/log");
        assert!(!log.contains("panicked"), "{log}");
        let links = self.0.run("ip link");
        assert!(!links.contains("xdp"), "an XDP program is still attached:\n{links}");
    }

    /// The I/O mode of the underlay or the parent in `heddle show ports`. All ports must be
    /// serving.
    pub(crate) fn io_mode(&self) -> Result<String, String> {
        let ports: Vec<Port> = self.show("ports");
        if ports.iter().any(|port| port.state != "serving") {
            return Err(format!("a port is not serving: {ports:?}"));
        }
        let port = ports.into_iter().find(|port| matches!(&*port.kind, "underlay" | "uplink"));
        let port = port.ok_or("there is neither an underlay nor a parent")?;
        Ok([port.io, port.reason].into_iter().flatten().collect::<Vec<_>>().join(", but "))
    }

    /// Waits until the I/O mode of the port `name` satisfies `is_expected`.
    #[track_caller]
    pub(crate) fn expect_io(&self, name: &str, is_expected: impl Fn(&str) -> bool) {
        eventually(|| {
            let ports: Vec<Port> = self.show("ports");
            let io =
                ports.iter().find(|port| port.name == name).and_then(|port| port.io.as_deref());
            if io.is_some_and(&is_expected) { Ok(()) } else { Err(format!("{name}: {ports:?}")) }
        });
    }

    #[track_caller]
    pub(crate) fn expect_zero_copy(&self, name: &str) {
        self.expect_io(name, is_zero_copy);
    }

    pub(crate) fn workers(&self) -> Vec<Worker> {
        self.show("workers")
    }

    /// Repeats `traffic` until workers handle fewer than `limit` of its packets.
    #[track_caller]
    pub(crate) fn wait_for_offload(&self, limit: u64, traffic: impl Fn()) {
        let packets = || self.workers().iter().map(|worker| worker.packets).sum::<u64>();
        eventually(|| {
            let old_packets = packets();
            traffic();
            let offload_misses = packets() - old_packets;
            if offload_misses < limit { Ok(()) } else { Err(format!("{offload_misses} misses")) }
        });
    }

    /// The kernel's list of the CPUs on which the thread of that name may run.
    pub(crate) fn cpu_affinity(&self, thread: &str) -> String {
        self.0.run(&format!(
            "comm=$(grep -lx {thread} /proc/$(cat /tmp/heddle/pid)/task/*/comm)
             awk '/^Cpus_allowed_list/ {{ print $2 }}' ${{comm%comm}}status"
        ))
    }

    fn show<T: DeserializeOwned>(&self, view: &str) -> Vec<T> {
        let json = self.0.run(&format!("heddle show {view} --json"));
        let mut json: serde_json::Value = serde_json::from_str(&json).unwrap();
        serde_json::from_value(json[view].take()).unwrap()
    }

    #[track_caller]
    fn wait_for_exit(&self) {
        self.0.wait_for("! kill -0 $(cat /tmp/heddle/pid)");
    }
}

/// Whether the I/O mode is zero-copy. The explanation that follows the mode in parentheses is
/// ignored.
pub(super) fn is_zero_copy(mode: &str) -> bool {
    mode.starts_with("af_xdp") && mode.split(" (").next().unwrap().contains("zero-copy")
}
