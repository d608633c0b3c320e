//! A testbed with one host. Its methods take the name of a port, which is also that of its
//! container.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::Path;

use netdev::ethtool;
use netdev::netlink::{Link, Netlink};
use netdev::netns::Netns;
use perf::lab::host::Container;
use perf::lab::switch::Switch;
use perf::lab::traffic::{Pair, RoundTrips};
use serde_json::Value;

use super::{Exit, Testbed, TopologyPlan, track_upgrade};
use crate::layout::Layout;
use crate::raw::MacAndIp;
use crate::{
    Client, DEVICE, DeviceCounters, Family, NIC, NIC_PEER, Namespace, Plan, TIMEOUT, add_addresses,
    add_port_veth, eventually, heddle, host_veth_name, wait_until,
};

/// One host with heddle, and a container for each port of a [`Plan`].
#[derive(Debug, derive_more::Deref)]
pub struct SingleHost {
    // Fields are dropped in this order.
    switch: Option<Switch>,
    containers: BTreeMap<String, Container>,
    host: Container,
    plan: Plan,
    has_started: bool,
    #[deref]
    client: Client,
}

impl TopologyPlan for Plan {
    type Topology = SingleHost;

    fn build(self, empty: Testbed<()>) -> Testbed {
        let mut testbed = Testbed::with_plan(empty, self);
        testbed.launch_and_wait();
        testbed
    }
}

impl Testbed {
    /// Creates the host and the containers, but does not start heddle.
    pub fn prepare(plan: Plan) -> Self {
        Self::with_plan(Testbed::empty(), plan)
    }

    /// Like [`Testbed::prepare`], for an additional host in the same test. It does not take the
    /// test lock again.
    pub fn prepare_another(&self, plan: Plan) -> Self {
        Self::with_plan(Testbed::with_lock(None), plan)
    }

    fn with_plan(empty: Testbed<()>, plan: Plan) -> Self {
        let (host, containers) = (empty.add_namespace("host"), BTreeMap::new());
        let client = empty.client();
        let mut testbed = empty.with_topology(SingleHost {
            switch: None,
            containers,
            host,
            plan,
            has_started: false,
            client,
        });
        testbed.create_containers();
        testbed
    }

    /// The description of the host's current configuration.
    pub fn plan(&self) -> &Plan {
        &self.topology.plan
    }

    /// The namespace that heddle runs in.
    pub fn host(&self) -> &Container {
        &self.topology.host
    }

    /// A port's container.
    pub fn container(&self, port: &str) -> &Container {
        self.topology.containers.get(port).expect(port)
    }

    /// The namespace of a port's container.
    pub fn netns(&self, port: &str) -> &Netns {
        self.container(port).netns()
    }

    /// A port's address.
    pub fn address(&self, port: &str, family: Family) -> IpAddr {
        self.plan().address(port, family)
    }

    /// A port's MAC address and IP address.
    pub fn mac_and_ip(&self, port: &str, family: Family) -> MacAndIp {
        (self.link(port).expect(port).mac, self.address(port, family))
    }

    /// The running heddle process.
    pub fn switch(&mut self) -> &mut Switch {
        self.topology.switch.as_mut().expect("heddle is running")
    }

    /// heddle's whole log, across restarts.
    pub fn log(&self) -> String {
        self.log_of(self.host())
    }

    /// Waits until heddle's log contains a text. Returns the last line that does.
    #[track_caller]
    pub fn wait_for_log(&self, text: &str) -> String {
        let find_line = || self.log().lines().rfind(|line| line.contains(text)).map(str::to_owned);
        eventually(&format!("the log has `{text}`"), find_line)
    }

    /// The client's and the server's namespace, and the server's address, for traffic between two
    /// ports.
    pub fn pair(&self, client: &str, server: &str, family: Family) -> Pair<'_> {
        let address = self.address(server, family);
        Pair { client: self.netns(client), server: self.netns(server), address }
    }

    /// Sends three echo requests from one port to another.
    pub fn ping(&self, from: &str, to: &str, family: Family) -> RoundTrips {
        self.netns(from).ping(self.address(to, family), 3, 56)
    }

    /// Asserts that three echo requests per IP version from one port to another get replies.
    #[track_caller]
    pub fn assert_pings(&self, from: &str, to: &str) {
        for family in Family::BOTH {
            self.netns(from).assert_pings(self.address(to, family), 56);
        }
    }

    /// Waits until one port can ping another over each IP version.
    #[track_caller]
    pub fn wait_for_pings(&self, from: &str, to: &str) {
        for family in Family::BOTH {
            self.netns(from).wait_for_ping(self.address(to, family));
        }
    }

    /// Whether a single echo request from one port to another gets a reply.
    pub fn can_ping(&self, from: &str, to: &str, family: Family) -> bool {
        self.netns(from).can_ping(self.address(to, family))
    }

    /// Starts heddle.
    pub fn launch(&mut self) {
        self.launch_program(&heddle());
    }

    /// Starts heddle, and waits until the device of every container is up.
    pub fn launch_and_wait(&mut self) {
        self.launch();
        self.wait_until_running();
    }

    /// Like [`Testbed::launch_and_wait`], and also waits until heddle has opened the parent.
    pub fn launch_with_parent(&mut self) {
        self.launch();
        self.wait_for_parent();
        self.wait_until_running();
    }

    /// Starts heddle with the configuration that `plan` describes.
    pub fn launch_with(&mut self, plan: Plan) {
        self.set_plan(plan);
        self.launch();
    }

    /// Replaces the plan for the next start, and creates its missing containers.
    pub fn set_plan(&mut self, plan: Plan) {
        self.topology.plan = plan;
        self.create_containers();
    }

    /// Starts another build of heddle, or a script that executes heddle.
    pub fn launch_program(&mut self, program: &Path) {
        let switch = Switch::start(&self.lab, self.host(), program, &self.configuration());
        self.topology.switch = Some(switch.unwrap());
        if !std::mem::replace(&mut self.topology.has_started, true) {
            Layout::selected().populate(&self.lab, self.host(), &self.topology.client);
        }
    }

    /// Ends heddle.
    pub fn stop(&mut self, exit: Exit) {
        exit.terminate(self.topology.switch.take());
    }

    /// Ends heddle and starts it again.
    pub fn restart(&mut self, exit: Exit) {
        self.stop(exit);
        self.launch();
    }

    /// Runs `heddle upgrade`. Returns its report, or its error message if the old process
    /// continues.
    pub fn upgrade(&mut self, arguments: &[&str]) -> Result<Value, String> {
        let report = self.try_run(&[&["upgrade", "--json"], arguments].concat())?;
        Ok(track_upgrade(&self.lab, self.topology.switch.as_mut(), &report))
    }

    /// Reloads heddle with another plan. Waits until the devices of new ports are up, and those of
    /// removed ports are gone.
    pub fn reload(&mut self, plan: Plan) {
        let old_plan = std::mem::replace(&mut self.topology.plan, plan);
        self.create_containers();
        let toml = self.configuration();
        self.switch().configure(&toml).unwrap();
        self.switch().reload_and_wait().unwrap();
        self.wait_until_running();
        for port in old_plan.ports().filter(|old| !self.plan().ports().any(|port| port == *old)) {
            wait_until(&format!("the device of {port} is removed"), || self.link(port).is_none());
        }
    }

    /// Waits until the device of every container is up and has a carrier.
    pub fn wait_until_running(&self) {
        for port in self.plan().ports() {
            let result = self.container(port).wait_until_running(DEVICE, TIMEOUT, self.cancel());
            result.unwrap_or_else(|error| panic!("{port}: {error}\n{}", self.log()));
        }
    }

    /// Waits until heddle has opened the parent. Returns its I/O mode.
    pub fn wait_for_parent(&self) -> String {
        eventually("the parent is open", || self.port_of_kind("uplink")?.io)
    }

    /// Creates a namespace and, through the API, an endpoint in it with the extra settings in
    /// `keys`. Waits until its device is up.
    pub fn add_endpoint(&self, network: &str, name: &str, mut keys: Value) -> Container {
        let container = self.add_namespace(name);
        (keys["network"], keys["name"]) = (network.into(), name.into());
        (keys["netns"], keys["device"]) = (container.netns_name().into(), DEVICE.into());
        self.create("endpoints", &keys).unwrap();
        container.wait_until_running(DEVICE, TIMEOUT, self.cancel()).unwrap();
        container
    }

    /// Deletes a port's container.
    pub fn remove_container(&mut self, port: &str) {
        let container = self.topology.containers.remove(port).expect(port);
        Netns::remove(container.netns_name()).unwrap();
    }

    /// Creates the missing containers, and the devices that heddle does not create itself.
    pub fn create_containers(&mut self) {
        let SingleHost { plan, containers, host, .. } = &mut self.topology;
        for port in plan.ports() {
            if !containers.contains_key(port) {
                let container = self.lab.container(port).unwrap();
                if plan.kind(port).is_precreated() {
                    let addresses = Family::BOTH.map(|family| plan.address(port, family));
                    add_port_veth(host, port, &container, &addresses);
                }
                containers.insert(port.to_owned(), container);
            }
        }
    }

    /// Connects the host's [`NIC`] by a veth to `device` in another namespace, and waits until it
    /// is up.
    pub fn connect_nic(&self, other: &Container, device: &str, mtu: u32) {
        let queues = self.lab.card_queues();
        let add_veth =
            |netlink: &mut Netlink| netlink.add_veth(NIC, device, queues, Some(other.netns()));
        self.host().netlink(add_veth).unwrap();
        self.host().set_up_with_mtu(NIC, mtu);
        other.set_up_with_mtu(device, mtu);
        other.wait_until_running(device, TIMEOUT, self.cancel()).unwrap();
    }

    /// Creates a namespace whose device [`NIC_PEER`] has these addresses, and is connected to
    /// [`NIC`].
    pub fn add_lan(&self, mtu: u32, addresses: &[IpAddr]) -> Container {
        let lan = self.add_namespace("outside");
        self.connect_nic(&lan, NIC_PEER, mtu);
        add_addresses(&lan, NIC_PEER, addresses);
        lan
    }

    /// Sets the MTU at both ends of the veth of a port with `kind = "device"`.
    pub fn set_mtu(&self, port: &str, mtu: u32) {
        self.host()
            .change_link(&host_veth_name(port), |netlink, index| netlink.set_mtu(index, mtu));
        self.netns(port).change_link(DEVICE, |netlink, index| netlink.set_mtu(index, mtu));
    }

    /// The device in a port's container.
    pub fn link(&self, port: &str) -> Option<Link> {
        self.container(port).link(DEVICE)
    }

    /// Enables or disables checksum and segmentation offload in a port's container.
    pub fn set_offloads(&self, port: &str, on: bool) {
        self.netns(port).inside(|| ethtool::set_offloads(DEVICE, on));
        for name in ["tx-checksum-ip-generic", "tx-tcp-segmentation", "tx-udp-segmentation"] {
            assert_eq!(self.netns(port).has_feature(DEVICE, name), on, "{name} of {port}");
        }
    }

    /// The kernel's counters of the device in a port's container.
    pub fn device_counters(&self, port: &str) -> DeviceCounters {
        DeviceCounters::of(self.netns(port), DEVICE)
    }

    /// The text of the plan's configuration file.
    pub fn configuration(&self) -> String {
        // A port's container may not exist yet, so its namespace name is derived from the prefix in
        // the name of the lab's directory.
        let netns_prefix = self.directory().file_name().unwrap().display();
        let private_netns = self.host().own_netns();
        self.plan()
            .to_toml(self.directory(), &private_netns, |port| format!("{netns_prefix}-{port}"))
    }
}
