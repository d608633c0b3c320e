//! Several hosts with their containers on an overlay network.

use std::process::Command;

use dataplane::device::netlink::{self, Netlink};
use perf::lab::Cancel;
use perf::lab::host::{Container, Lab};
use perf::lab::overlay::{DEVICE, Family, Kind, Plan, Topology};
use perf::lab::traffic::multicast::GroupMember;
use perf::lab::traffic::ping::ping;
use perf::lab::traffic::tcp::{self, Amount, Bulk, Direction};
use serde_json::Value;

use crate::plan::{defaults_to_taps, offload_line, offload_setting};
use crate::{End, PATIENCE, Turn, eventually, heddle, next_heddle};

/// Several hosts with their containers on an overlay network, alive. Everything panics that does
/// not do what the test relies on; dropping it removes all.
#[derive(Debug)]
pub struct Sites {
    // In the order in which they must go.
    topology: Topology,
    lab: Lab,
    default_kind: Kind,
    _turn: Turn,
}

impl Sites {
    /// Builds all of it, and waits until every container's device lets packets through.
    ///
    /// In place of the plan's TAPs, containers get the device that a container engine would give them: a veth,
    /// unless the network is encrypted. With `HEDDLE_OFFLOAD` it is always a veth.
    pub fn start(plan: Plan) -> Self {
        let has_veths =
            (plan.encryption.is_none() || offload_setting().is_some()) && !defaults_to_taps();
        Self::with(plan, if has_veths { Kind::VethByPacketSockets } else { Kind::Tap })
    }

    /// The same with TAPs, so that workers forward every packet.
    pub fn start_with_taps(plan: Plan) -> Self {
        Self::with(plan, Kind::Tap)
    }

    fn with(plan: Plan, default_kind: Kind) -> Self {
        let plan = with_defaults(plan, default_kind);
        let turn = Turn::take();
        let lab = Lab::new(Cancel::new()).unwrap();
        let topology = Topology::start(&lab, &heddle(), plan).unwrap();
        Self { topology, lab, default_kind, _turn: turn }
    }

    /// The hosts and containers.
    pub fn topology(&self) -> &Topology {
        &self.topology
    }

    /// The flag that nobody sets.
    pub fn cancel(&self) -> &Cancel {
        self.lab.cancel()
    }

    /// A container.
    pub fn container(&self, member: usize) -> &Container {
        self.topology.container(member)
    }

    /// Makes a container that is on no network.
    pub fn lone_container(&self, name: &str) -> Container {
        self.lab.container(name).unwrap()
    }

    /// Has a container's rtnetlink change a device.
    pub fn change(
        &self,
        container: &Container,
        device: &str,
        work: impl FnOnce(&mut Netlink, u32) -> Result<(), netlink::Error> + Send,
    ) {
        let change = |netlink: &mut Netlink| {
            let index = netlink.link(device)?.expect("the device").index;
            work(netlink, index)
        };
        container.netlink(change).unwrap();
    }

    /// Ends a host's heddle.
    pub fn end(&mut self, host: usize, end: End) {
        let switch = self.topology.take(host).expect("heddle runs");
        match end {
            End::Killed => switch.kill().unwrap(),
            End::Stopped => switch.stop().unwrap(),
        }
    }

    /// Starts a host's heddle after [`Sites::end`].
    pub fn launch(&mut self, host: usize) {
        self.topology.launch(&self.lab, &heddle(), host).unwrap();
    }

    /// The same with other settings, which the running heddles do not get.
    pub fn launch_with(&mut self, host: usize, plan: Plan) {
        self.topology.set_plan(plan);
        self.launch(host);
    }

    /// The same with a heddle of the next version.
    pub fn upgrade(&mut self, host: usize) {
        self.topology.launch(&self.lab, &next_heddle(), host).unwrap();
    }

    /// Has a new heddle take over from the running one on a host. Answers what `heddle upgrade` says.
    pub fn hand_over(&mut self, host: usize) -> Value {
        let output = self.command(host, &["upgrade", "--json"]).output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        let report: Value = serde_json::from_slice(&output.stdout).unwrap();
        let pid = report["pid"].as_u64().and_then(|pid| pid.try_into().ok()).unwrap();
        self.topology.switch(host).expect("heddle runs").follow(&self.lab, pid).unwrap();
        report
    }

    /// Has every heddle take another plan up.
    pub fn replan(&mut self, plan: Plan) {
        self.topology.replan(with_defaults(plan, self.default_kind)).unwrap();
    }

    /// Has a container be made anew on another host.
    pub fn relocate(&mut self, member: usize, host: usize) {
        self.topology.relocate(&self.lab, member, host).unwrap();
    }

    /// The process of a host's heddle.
    pub fn pid(&mut self, host: usize) -> u32 {
        self.topology.switch(host).expect("heddle runs").pid()
    }

    /// Runs a command, whose words have no spaces, on a host.
    pub fn run(&self, host: usize, command: &str) {
        let mut words = command.split(' ');
        let mut process = Command::new(words.next().unwrap_or_default());
        let run = || process.args(words).output();
        let output = self.topology.host(host).netns().run(run).unwrap().unwrap();
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{command}: {said}");
    }

    /// Changes a host's configuration under its running heddle.
    pub fn reconfigure(&mut self, host: usize, edit: impl FnOnce(String) -> String) {
        self.configure(host, edit);
        self.topology.switch(host).expect("heddle runs").reload().unwrap();
    }

    /// The same, without telling it.
    pub fn configure(&mut self, host: usize, edit: impl FnOnce(String) -> String) {
        let text = edit(self.topology.configuration(host));
        self.topology.switch(host).expect("heddle runs").configure(&text).unwrap();
    }

    /// Waits until the first two hosts have agreed on keys.
    pub fn wait_for_keys(&self) {
        for host in [0, 1] {
            eventually("hosts have agreed on keys", PATIENCE, || {
                self.show(host, "keys")["peers"][0]["age"].as_u64()
            });
        }
    }

    /// Echoes that one container does not get back of another: of three, with so many bytes.
    pub fn lost(&self, [from, to]: [usize; 2], family: Family, payload: usize) -> u64 {
        let pair = self.topology.pair(from, to, family);
        ping(pair.client, pair.address, 3, payload, self.cancel()).unwrap().lost()
    }

    /// Has the first two containers send each other eight streams each way, every byte checked.
    pub fn transfer(&self, family: Family) {
        let amount = Amount::BytesPerStream((1 << 20) + 257);
        for direction in [Direction::ClientSends, Direction::ServerSends] {
            let plan = Bulk { streams: 8, amount, direction, verify: Some(67) };
            let pair = self.topology.pair(0, 1, family);
            let done = tcp::bulk(&pair, &plan, self.cancel()).unwrap();
            assert_eq!(done.checksum_errors(), 0, "{family:?}, {direction:?}");
        }
    }

    /// A container as a member of multicast groups.
    pub fn station(&self, member: usize, family: Family) -> GroupMember<'_> {
        let container = self.container(member);
        let link = container.netlink(|netlink| netlink.link(DEVICE)).unwrap();
        let address = self.topology.plan().addresses(member)[usize::from(family == Family::V6)];
        GroupMember { netns: container.netns(), device: link.expect("the device").index, address }
    }

    /// A command for a host's heddle.
    pub fn command(&self, host: usize, arguments: &[&str]) -> Command {
        let mut command = Command::new(heddle());
        command.arg("--api").arg(self.topology.api(host)).args(arguments);
        command
    }

    /// What `heddle show` says on a host.
    pub fn show(&self, host: usize, topic: &str) -> Value {
        let output = self.command(host, &["show", topic, "--json"]).output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        serde_json::from_slice(&output.stdout).unwrap()
    }

    /// Frames that ended on a host for this reason, by its symbol.
    pub fn drops(&self, host: usize, reason: &str) -> u64 {
        let drops = self.show(host, "drops");
        let found = drops["drops"].as_array().unwrap().iter().find(|d| d["reason"] == reason);
        found.and_then(|drop| drop["count"].as_u64()).unwrap_or_else(|| panic!("{drops:#}"))
    }
}

/// Replaces the plan's default device, and applies `HEDDLE_OFFLOAD` as [`crate::Plan`] does.
fn with_defaults(mut plan: Plan, default_kind: Kind) -> Plan {
    if plan.kind == Kind::Tap {
        plan.kind = default_kind;
        plan.settings.host += &offload_line(&plan.settings.host);
    }
    plan
}
