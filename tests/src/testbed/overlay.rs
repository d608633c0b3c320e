//! A testbed with several hosts. Its methods take the indices of hosts and containers.

use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use perf::lab::overlay::{Encryption, HostKind, Kind, Plan};
use perf::lab::switch::Switch;
use perf::lab::underlay::Underlay;
use serde_json::{Value, json};

use super::{Exit, Testbed, TopologyPlan, track_upgrade};
use crate::layout::Layout;
use crate::plan::{defaults_to_taps, offload_line};
use crate::{
    Client, Family, Namespace, Paced, eventually, heddle, service_toml, stdout_of,
    transfer_both_ways,
};

pub use perf::lab::overlay::Topology as Overlay;

/// Plans an overlay with one heddle host per element of `containers`, which is that host's number
/// of containers.
pub fn overlay_hosts(containers: &[usize]) -> Plan {
    let empty_plan = Plan::new("", Underlay::default());
    containers.iter().fold(empty_plan, |plan, count| plan.host(HostKind::Heddle, *count))
}

/// Plans an overlay of two heddle hosts with one container each. The underlay has the IP version
/// `family` and the I/O mode `io`.
pub fn overlay_pair(family: Family, io: &str) -> Plan {
    overlay_hosts(&[1, 1]).with_family(family).with_underlay(&format!("io = \"{io}\"\n"))
}

/// All combinations of the underlay's I/O mode and IP version.
pub fn underlay_modes() -> impl Iterator<Item = (&'static str, Family)> {
    ["udp", "af_xdp"].into_iter().flat_map(|io| Family::BOTH.map(|family| (io, family)))
}

/// Builder methods for the plan of an overlay. Settings are whole lines of the configuration file.
pub trait OverlayPlan: Sized {
    /// Applies a closure that modifies the plan.
    fn with(self, change: impl FnOnce(&mut Plan)) -> Self;

    /// Adds a host with kernel VXLAN. Without containers, it is an external client.
    fn with_kernel_host(self, containers: usize) -> Self {
        self.with(|plan| *plan = plan.clone().host(HostKind::Kernel, containers))
    }

    /// Sets the underlay's IP version.
    fn with_family(self, family: Family) -> Self {
        self.with(|plan| plan.underlay.family = family)
    }

    /// Puts routers between the hosts.
    fn routed(self) -> Self {
        self.with(|plan| plan.underlay.routed = true)
    }

    /// Encrypts the network, with keys that the hosts negotiate.
    fn encrypted(self) -> Self {
        self.with(|plan| plan.encryption = Some(Encryption::Agreed))
    }

    /// Adds settings to `[host]`.
    fn with_host(self, settings: &str) -> Self {
        self.with(|plan| plan.settings.host += settings)
    }

    /// Adds settings to `[underlay]`.
    fn with_underlay(self, settings: &str) -> Self {
        self.with(|plan| {
            plan.settings.underlay += settings;
            // Reduces the packet memory, because AF_XDP pins all of it, which takes a second of CPU
            // time at the default size.
            let may_use_xdp = settings.contains("af_xdp") || settings.contains("direct_return");
            if may_use_xdp && !plan.settings.host.contains("memory") {
                plan.settings.host += "memory = \"128MiB\"\n";
            }
        })
    }

    /// Adds settings to the network.
    fn with_network(self, settings: &str) -> Self {
        self.with(|plan| plan.settings.network += settings)
    }

    /// Appends TOML tables to each host's configuration file.
    fn with_toml(self, tables: &str) -> Self {
        self.with(|plan| plan.settings.more += tables)
    }
}

impl OverlayPlan for Plan {
    fn with(mut self, change: impl FnOnce(&mut Plan)) -> Self {
        change(&mut self);
        self
    }
}

/// The TOML of a service named `front`, which publishes the port `target` of one backend at the
/// host port `published`.
pub fn published_service(backend: IpAddr, target: u16, published: u16) -> String {
    let ports = [json!({ "target": target, "published": published })];
    let backends = [json!({ "address": backend })];
    service_toml("front", json!({ "vip": crate::VIP, "ports": ports, "backends": backends }))
}

/// Builds the overlay with veths instead of the plan's default TAPs, because container engines give
/// containers veths.
impl TopologyPlan for Plan {
    type Topology = Overlay;

    fn build(self, testbed: Testbed<()>) -> Testbed<Overlay> {
        let kind = if defaults_to_taps() { Kind::Tap } else { Kind::VethByPacketSockets };
        let overlay = Overlay::start(&testbed.lab, &heddle(), with_defaults(self, kind)).unwrap();
        if overlay.plan().hosts[0] == HostKind::Heddle {
            Layout::selected().populate(
                &testbed.lab,
                overlay.host(0),
                &Client::new(overlay.api(0)),
            );
        }
        testbed.with_topology(overlay)
    }
}

impl Testbed<Overlay> {
    /// Like [`Testbed::start`], with any build of heddle and with exactly the plan's devices.
    pub fn start_binary(binary: &Path, plan: Plan) -> Self {
        let testbed = Testbed::empty();
        let overlay = Overlay::start(&testbed.lab, binary, plan).unwrap();
        testbed.with_topology(overlay)
    }

    /// A client of a host's heddle.
    pub fn on(&self, host: usize) -> Client {
        Client::new(self.api(host))
    }

    /// Ends a host's heddle.
    pub fn stop(&mut self, host: usize, exit: Exit) {
        exit.terminate(self.topology.take(host));
    }

    /// Starts a host's heddle after [`Self::stop`].
    pub fn launch(&mut self, host: usize) {
        self.launch_program(host, &heddle());
    }

    /// Like [`Self::launch`], with `edit` applied to the plan's configuration.
    pub fn launch_edited(&mut self, host: usize, edit: fn(&str) -> String) {
        let toml = edit(&self.configuration(host));
        self.topology.launch_with_config(&self.lab, &heddle(), host, &toml).unwrap();
    }

    /// Starts one host's heddle with a new plan. The other hosts keep their current configuration.
    pub fn launch_with(&mut self, host: usize, plan: Plan) {
        self.set_plan(plan);
        self.launch(host);
    }

    /// Replaces the plan for the daemons that start later.
    pub fn set_plan(&mut self, plan: Plan) {
        self.topology.set_plan(plan);
    }

    /// Starts another build of heddle on a host.
    pub fn launch_program(&mut self, host: usize, program: &Path) {
        self.topology.launch(&self.lab, program, host).unwrap();
    }

    /// Ends a host's heddle and starts it again.
    pub fn restart(&mut self, host: usize, exit: Exit) {
        self.stop(host, exit);
        self.launch(host);
    }

    /// Runs `heddle upgrade` on a host. Returns its report.
    pub fn upgrade(&mut self, host: usize) -> Value {
        let report = self.on(host).run("upgrade --json");
        track_upgrade(&self.lab, self.topology.switch(host), &report)
    }

    /// As [`Testbed::upgrade`], but returns as soon as the API has responded.
    pub fn upgrade_by_api(&mut self, host: usize) {
        let report = self.on(host).request("POST", "/v1/upgrade", "{}").unwrap();
        track_upgrade(&self.lab, self.topology.switch(host), &report.to_string());
    }

    /// Upgrades a host that runs another build to the binary under test, using the other build's
    /// `heddle upgrade` command.
    pub fn upgrade_from(&mut self, host: usize, binary: &Path) {
        let mut upgrade = self.on(host).command_with(binary, "upgrade --json --binary");
        track_upgrade(&self.lab, self.topology.switch(host), &stdout_of(upgrade.arg(heddle())));
    }

    /// Reloads every heddle with another plan.
    pub fn reload(&mut self, plan: Plan) {
        self.topology.set_plan(with_defaults(plan, self.plan().kind));
        for host in 0..self.plan().hosts.len() {
            if self.topology.switch(host).is_some() {
                self.reconfigure(host, |text| text);
            }
        }
    }

    /// Removes a container, and creates it again on another host.
    pub fn move_container(&mut self, container: usize, host: usize) {
        self.topology.relocate(&self.lab, container, host).unwrap();
    }

    /// A host's running heddle process.
    pub fn switch(&mut self, host: usize) -> &mut Switch {
        self.topology.switch(host).expect("heddle is running")
    }

    /// Rewrites a host's configuration file with `edit` applied to the plan's configuration. It
    /// does not reload heddle.
    pub fn edit_config(&mut self, host: usize, edit: impl FnOnce(String) -> String) {
        let toml = edit(self.configuration(host));
        self.switch(host).configure(&toml).unwrap();
    }

    /// Like [`Self::edit_config`], followed by a reload.
    pub fn reconfigure(&mut self, host: usize, edit: impl FnOnce(String) -> String) {
        self.edit_config(host, edit);
        self.switch(host).reload_and_wait().unwrap();
    }

    /// Like [`Self::reconfigure`], for each host with heddle.
    pub fn reconfigure_all(&mut self, edit: impl Fn(&str) -> String) {
        (0..self.heddle_host_count()).for_each(|host| self.reconfigure(host, |text| edit(&text)));
    }

    /// The number of hosts that run heddle. In a plan, they precede the hosts with kernel VXLAN.
    pub fn heddle_host_count(&self) -> usize {
        self.plan().hosts.iter().take_while(|kind| **kind == HostKind::Heddle).count()
    }

    /// Waits until the first two hosts have negotiated keys, and installed the SAs of both
    /// directions.
    pub fn wait_for_keys(&self) {
        for client in [0, 1].map(|host| self.on(host)) {
            let key_age = || client.show("keys")["peers"][0]["age"].as_u64();
            eventually("the hosts have negotiated keys", key_age);
            for direction in ["in", "out"] {
                eventually("the SAs are installed", || client.row("sas", "direction", direction));
            }
        }
    }

    /// Like [`Self::wait_for_keys`], and then asserts that the first two containers can ping each
    /// other.
    #[track_caller]
    pub fn wait_for_encryption(&self) {
        self.wait_for_keys();
        self.assert_pings_both_ways();
    }

    /// How many of three echo requests from one container to another get no reply.
    pub fn pings_lost(&self, [from, to]: [usize; 2], family: Family, payload: usize) -> u64 {
        let pair = self.pair(from, to, family);
        pair.client.ping(pair.address, 3, payload).lost()
    }

    /// Waits until three IPv4 echo requests from one container to another all get replies.
    #[track_caller]
    pub fn wait_for_ping(&self, [from, to]: [usize; 2]) {
        let pair = self.pair(from, to, Family::V4);
        pair.client.wait_for_pings(pair.address);
    }

    /// Asserts that the first two containers can ping each other over IPv4.
    #[track_caller]
    pub fn assert_pings_both_ways(&self) {
        assert_eq!([[0, 1], [1, 0]].map(|ends| self.pings_lost(ends, Family::V4, 56)), [0, 0]);
    }

    /// Starts an IPv4 flow in each direction between the first two containers.
    pub fn paced_both_ways(&self, interval: Duration) -> [Paced; 2] {
        [[0, 1], [1, 0]].map(|[from, to]| Paced::start(&self.pair(from, to, Family::V4), interval))
    }

    /// A host's address on the underlay.
    pub fn host_address(&self, host: usize) -> IpAddr {
        self.plan().host_address(host)
    }

    /// Sends eight verified TCP streams each way between the first two containers.
    pub fn check_tcp(&self, family: Family) {
        transfer_both_ways(&self.pair(0, 1, family), 8, (1 << 20) + 257);
    }
}

/// Replaces the plan's default TAPs by `default_kind`, and applies the environment variables
/// `HEDDLE_LAYOUT` and `HEDDLE_OFFLOAD`.
fn with_defaults(mut plan: Plan, default_kind: Kind) -> Plan {
    // Static keys are per worker, so such a plan sets its own workers.
    if plan.encryption != Some(Encryption::Given) {
        plan.settings.host += Layout::selected().workers_line(&plan.settings.host);
    }
    if plan.kind == Kind::Tap {
        plan.kind = default_kind;
        plan.settings.host += &offload_line(&plan.settings.host);
    }
    plan
}
