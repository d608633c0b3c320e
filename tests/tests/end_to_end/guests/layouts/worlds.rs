//! A layout on Linux bridges, with one bridge for each segment, and on heddle.

use super::file::{self, CARDS};
use super::layout::{FLAT, Layout, Node, Role, SEGMENTS};
use super::*;

pub(super) trait World {
    /// The namespace and the device of the node with this index.
    fn device(&self, index: usize) -> (&Container, &str);

    /// Changes to a layout with the same nodes.
    fn apply(&self, layout: &Layout);
}

pub(super) struct Bridges {
    switch: Container,
    machines: Vec<Container>,
}

pub(super) struct Heddle<'a> {
    hosts: Hosts<'a>,
    machines: Vec<Machine>,
    _taggers: Vec<Tagger>,
    host_table: String,
    /// The indexes of the guests' TAPs and the host's, which must not change.
    tap_indexes: Vec<(String, u32)>,
}

enum Machine {
    Namespace(Container),
    Guest(StandIn),
    /// With the name of its device.
    Host(&'static str),
}

impl Bridges {
    pub(super) fn build(testbed: &Testbed<()>, layout: &Layout) -> Self {
        let switch = testbed.add_namespace("switch");
        for segment in SEGMENTS {
            switch.exec(&format!("ip link add br{} up type bridge", segment.0));
        }
        let mut machines = Vec::<Container>::new();
        for node in &layout.nodes {
            let machine = testbed.add_namespace(&format!("k{}", node.number));
            if node.role == Role::Nested {
                add_macvlan(&machines[machines.len() - 1], &machine);
            } else {
                add_cable((&switch, &node.name()), &machine);
            }
            machines.push(machine);
        }
        let world = Self { switch, machines };
        world.apply(layout);
        for (node, machine) in layout.nodes.iter().zip(&world.machines) {
            add_static_address(*node, machine, "eth0");
        }
        world
    }
}

impl World for Bridges {
    fn device(&self, index: usize) -> (&Container, &str) {
        (&self.machines[index], "eth0")
    }

    fn apply(&self, layout: &Layout) {
        let nodes = layout.nodes.iter().filter(|node| node.role != Role::Nested);
        let commands =
            nodes.map(|node| format!("link set {} master br{}", node.name(), node.segment.0));
        self.switch.sh(&format!("ip -batch - <<END\n{}\nEND", Vec::from_iter(commands).join("\n")));
    }
}

impl<'a> Heddle<'a> {
    pub(super) fn build(testbed: &'a Testbed<()>, layout: &Layout) -> Self {
        let hosts = Hosts::start(testbed, Fabric::Lan, 1);
        hosts.hosts[0].exec("ip link delete eth0");
        // Otherwise the host answers on every parent, as it would on a Linux bridge's own device.
        hosts.hosts[0].set_sysctl("ipv4/conf/all/arp_ignore", "1");
        let create = |node: &Node| match node.role {
            Role::HostPort => Machine::Host("mgmt"),
            Role::HostOnCard => Machine::Host(CARDS[usize::from(node.segment == FLAT)]),
            _ if node.is_guest() => Machine::Guest(
                StandIn::create(testbed.lab(), &node.name(), mac(node.number)).unwrap(),
            ),
            _ => Machine::Namespace(testbed.add_namespace(&node.name())),
        };
        let mut world = Self {
            machines: layout.nodes.iter().map(create).collect(),
            host_table: fs::read_to_string(testbed.directory().join("host-1.toml")).unwrap(),
            hosts,
            _taggers: Vec::new(),
            tap_indexes: Vec::new(),
        };
        let card = world.connect_vlans(layout, Role::Lan, CARDS[0]);
        world.apply(layout);
        let firewall = world.connect_vlans(layout, Role::Firewall, "hdv-firewall");
        world._taggers.extend(card.into_iter().chain(firewall));
        for (index, node) in layout.nodes.iter().enumerate() {
            world.connect(index, *node);
        }
        let links = world.hosts.hosts[0].with_netlink(Netlink::links).into_iter();
        let taps = links.filter(|link| link.name.starts_with("hdv-") || link.name == "mgmt");
        world.tap_indexes = taps.map(|link| (link.name, link.index)).collect();
        world
    }

    /// Whether the kernel has forwarded a packet of one of the present flows.
    pub(super) fn has_offloaded(&self) -> bool {
        self.hosts.on(0).column_sum("flows", "packets") > 0
    }

    /// Connects the nodes of one role to their VLANs on a TAP of the host.
    fn connect_vlans(&self, layout: &Layout, role: Role, tap: &str) -> Option<Tagger> {
        let nodes = layout.nodes.iter().enumerate();
        let vlans = nodes.filter(|(_, node)| node.role == role && node.segment != FLAT);
        let vlans = Vec::from_iter(vlans.map(|(index, node)| {
            (layout.tag(node.segment), (self.device(index).0.netns(), "eth0"))
        }));
        (!vlans.is_empty()).then(|| Tagger::start((self.hosts.hosts[0].netns(), tap), &vlans))
    }

    fn connect(&mut self, index: usize, node: Node) {
        let host = &self.hosts.hosts[0];
        if let Machine::Guest(guest) = &mut self.machines[index] {
            guest.attach(host, 1).unwrap();
        }
        let (machine, device) = self.device(index);
        match node.role {
            // heddle configures their addresses.
            Role::Container | Role::HostPort => return,
            Role::Lan if node.segment == FLAT => add_cable((host, CARDS[1]), machine),
            Role::Nested => add_macvlan(self.device(index - 1).0, machine),
            _ => {}
        }
        add_static_address(node, machine, device);
    }
}

impl World for Heddle<'_> {
    fn device(&self, index: usize) -> (&Container, &str) {
        match &self.machines[index] {
            Machine::Namespace(namespace) => (namespace, "eth0"),
            Machine::Guest(guest) => (guest, "eth0"),
            Machine::Host(device) => (&self.hosts.hosts[0], device),
        }
    }

    fn apply(&self, layout: &Layout) {
        let namespaces = Vec::from_iter((0..layout.nodes.len()).map(|index| self.device(index).0));
        let toml = self.host_table.clone() + &file::tables(layout, &namespaces);
        fs::write(self.hosts.testbed.directory().join("host-1.toml"), &toml).unwrap();
        self.hosts.on(0).try_run("reload").unwrap_or_else(|error| panic!("{error}\n{toml}"));
        for (name, index) in &self.tap_indexes {
            let link = self.hosts.hosts[0].link(name);
            assert_eq!(link.map(|link| link.index), Some(*index), "{name} has lost its device");
        }
    }
}

fn add_cable((switch, device): (&Container, &str), machine: &Container) {
    let netns = machine.netns_name();
    switch.exec(&format!("ip link add {device} up type veth peer name eth0 netns {netns}"));
    machine.change_link("eth0", |netlink, index| netlink.set_up(index));
}

fn add_static_address(node: Node, machine: &Container, device: &str) {
    if !node.uses_dhcp {
        add_addresses(machine, device, &[address(node.number)]);
    }
}
