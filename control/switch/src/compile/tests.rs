//! Tests that incremental and full compilation agree, and of the rows they produce.

mod encrypted;
mod moves;
mod rerouted;
mod services;
mod steps;

use std::collections::BTreeSet;
use std::time::Duration;

use config::Configuration;
use dataplane::time::Nanos;
use model::ipam::Ipam;
use model::objects::Plan;
use model::{Desired, Inventory};
use pipelines::tables::tunnels::Tunnel;
use proptest::prelude::*;
use serde_json::{Value, json};

use super::*;
use crate::compile::testing::{SEED, format_tables};

/// How a test network is attached to a parent device. The `bool` selects `eth1` instead of `eth0`.
#[derive(Debug, Clone)]
enum Attachment {
    Nothing,
    Untagged(bool),
    Vlan(bool, u16),
    Trunk(bool, BTreeSet<u16>, Option<u16>),
}

/// Network options: whether it is isolated, whether anti-spoofing is on, its MTU and its MAC ageing
/// time.
type Options = (bool, bool, u16, u8);

/// A random configuration: five optional networks, the network index of each of nine endpoints, and
/// an optional offset that rotates fixed MAC addresses among the endpoints. Objects that conflict
/// with earlier ones are skipped.
type Scenario = ([Option<(Attachment, Options)>; 5], [Option<usize>; 9], Option<usize>);

fn attachment() -> impl Strategy<Value = Attachment> {
    let vid = 1u16..5;
    let vids = prop::collection::btree_set(vid.clone(), 1..4);
    prop_oneof![
        Just(Attachment::Nothing),
        any::<bool>().prop_map(Attachment::Untagged),
        (any::<bool>(), vid.clone()).prop_map(|(parent, vid)| Attachment::Vlan(parent, vid)),
        (any::<bool>(), vids, prop::option::of(vid)).prop_map(|(parent, mut vids, native)| {
            let native = native.filter(|native| vids.len() > 1 || !vids.contains(native));
            vids.retain(|vid| Some(*vid) != native);
            Attachment::Trunk(parent, vids, native)
        }),
    ]
}

fn scenario() -> impl Strategy<Value = Scenario> {
    let options = (any::<bool>(), any::<bool>(), 1400u16..1403, 1u8..4);
    let network = prop::option::weighted(0.8, (attachment(), options));
    let endpoint = prop::option::weighted(0.7, 0usize..5);
    let mac_rotation = prop::option::of(0usize..9);
    (prop::array::uniform5(network), prop::array::uniform9(endpoint), mac_rotation)
}

fn network_body(number: usize, attachment: &Attachment, options: Options) -> Value {
    let (isolated, anti_spoof, mtu, ageing) = options;
    let mut body = json!({
        "name": format!("n{number}"), "driver": "vlan", "mtu": mtu,
        "isolated": isolated, "ageing": format!("{ageing}00s"),
    });
    let parent = |is_second: bool| if is_second { "eth1" } else { "eth0" };
    match attachment {
        Attachment::Nothing => body["driver"] = "bridge".into(),
        Attachment::Untagged(is_second) => {
            body["driver"] = "bridge".into();
            body["parent"] = parent(*is_second).into();
        }
        Attachment::Vlan(is_second, vid) => {
            (body["parent"], body["vlan"]) = (parent(*is_second).into(), (*vid).into());
        }
        Attachment::Trunk(is_second, vids, native) => {
            body["parent"] = parent(*is_second).into();
            body["trunk"] = vids.iter().copied().collect();
            if let Some(native) = native {
                body["native"] = (*native).into();
            }
            return body;
        }
    }
    if isolated {
        body["acl"] = json!([format!("deny any from p{number} to p3"), "allow any"]);
    }
    body["anti_spoof"] = anti_spoof.into();
    body["subnets"] = format!("10.0.{number}.0/24").into();
    // Leave some networks without a gateway address; the random ageing time decides which.
    if ageing > 1 {
        body["gateway"] = format!("10.0.{number}.1").into();
    }
    body
}

fn desired_state((networks, endpoints, shift): &Scenario) -> Desired {
    let mut desired = Desired::default();
    for (number, network) in networks.iter().enumerate() {
        let Some((attachment, options)) = network else { continue };
        let network = config::NetworkConfig::from_json(network_body(number, attachment, *options));
        let _ = desired.add_network(model::Origin::Api, network.unwrap());
    }
    for (number, network) in endpoints.iter().enumerate() {
        let Some(network) = network else { continue };
        let mut body = json!({
            "name": format!("p{number}"), "network": format!("n{network}"),
            "kind": "memory", "limits": { "storm": format!("{}pps", 100 + number) },
        });
        if number % 3 == 0 {
            let (next_port, other_network) = ((number + 1) % 9, (number + 2) % 5);
            body["acl"] = json!([
                format!("allow any to p{next_port}"),
                format!("deny any from n{other_network}")
            ]);
        }
        if let Some(shift) = shift {
            body["mac"] = format!("02:00:00:00:00:0{}", (number + shift) % 9).into();
        }
        let _ = desired
            .add_port(model::Origin::Api, config::PortConfig::from_json(body).unwrap().into());
    }
    desired
}

proptest! {
    /// Incremental compilation, with removals before additions as in the switch, gives the same
    /// rows as a full compilation.
    #[test]
    fn incremental_compilation_agrees_with_full_compilation(scenarios in prop::collection::vec(scenario(), 1..7)) {
        let mut switch = TestSwitch::new(60);
        for (step, scenario) in (0..).zip(&scenarios) {
            switch.apply_desired(&desired_state(scenario), step * 100);
        }
    }
}

pub(crate) const WEB: &str =
    "[[network]]\nname = \"web\"\ndriver = \"bridge\"\nsubnets = [\"10.0.9.0/24\"]\n";

pub(super) fn parse_desired(text: &str) -> Desired {
    let (desired, skipped) = Desired::of(&Configuration::parse(text, "test").unwrap(), &[]);
    assert!(skipped.is_empty(), "{skipped:?}");
    desired
}

pub(crate) fn inventory_of(text: &str) -> Inventory {
    Inventory::default().plan_all(&parse_desired(text), Duration::ZERO).unwrap().next
}

pub(super) fn tables_of(model: &Model) -> Tables {
    compile_all(model, &PeerPaths::default(), SEED)
}

fn tunnel(tables: &Tables, peer: PortId) -> &Tunnel {
    let Role::Tunnel(tunnel) = &tables.port(peer).role else { panic!("a peer's row") };
    tunnel
}

/// An inventory and its tables, which are compiled incrementally as the switch does.
pub(super) struct TestSwitch {
    pub inventory: Inventory,
    pub tables: Tables,
}

impl TestSwitch {
    /// An empty model, whose released addresses are reusable after `quarantine_secs`.
    pub(super) fn new(quarantine_secs: u64) -> Self {
        let inventory = Inventory::new(Ipam::new(Duration::from_secs(quarantine_secs)));
        Self { tables: tables_of(inventory.objects()), inventory }
    }

    pub(super) fn apply_desired(&mut self, desired: &Desired, now_secs: u64) {
        self.apply(self.inventory.plan_all(desired, Duration::from_secs(now_secs)).unwrap());
    }

    /// Compiles a plan, and checks the rows against a full compilation.
    fn apply(&mut self, plan: Plan) {
        let (model, paths) = (plan.next.objects(), PeerPaths::default());
        let (removals, additions): (Vec<_>, _) =
            plan.changes.into_iter().partition(Change::is_removal);
        for changes in [removals, additions] {
            self.tables = apply_changes(&self.tables, &changes, model, &paths);
        }
        assert_eq!(format_tables(&self.tables), format_tables(&tables_of(model)));
        check_flood_lists(&self.tables);
        self.inventory = plan.next;
        self.inventory.release(&plan.retired).unwrap();
    }
}

/// Asserts that each segment's flood list contains exactly the ports whose role includes that
/// segment.
fn check_flood_lists(tables: &Tables) {
    for (number, row) in (0u16..).zip(tables.segments.iter()) {
        let ports = (0u16..).map(PortId).zip(tables.ports.iter());
        let member_ports = ports.filter(|(_, port)| {
            port.role.carries(SegmentId(number)) && !matches!(port.role, Role::Host(_))
        });
        let member_ports: Vec<PortId> = member_ports.map(|(id, _)| id).collect();
        assert_eq!(member_ports, *row.members, "segment {number}");
    }
}

#[test]
fn bridge_with_two_endpoints_compiles_to_expected_rows() {
    let text = "[[network]]\nname = \"web\"\ndriver = \"bridge\"\n\
                subnets = [\"10.0.9.0/24\", \"fd00:9::/64\"]\n\
                [[port]]\nnetwork = \"web\"\nname = \"a\"\nkind = \"memory\"\n\
                [[port]]\nnetwork = \"web\"\nname = \"b\"\nkind = \"memory\"\n";
    assert_eq!(format_tables(&tables_of(inventory_of(text).objects())), BRIDGE_ROWS);
}

#[test]
fn parent_device_with_three_networks_compiles_to_expected_rows() {
    let text = "[[network]]\nname = \"lan\"\ndriver = \"bridge\"\nparent = \"eth1\"\n\
                [[network]]\nname = \"lan10\"\ndriver = \"vlan\"\nparent = \"eth1\"\nvlan = 10\n\
                subnets = [\"10.0.9.0/24\"]\nmtu = 9000\nageing = \"60s\"\n\
                [[network]]\nname = \"all\"\ndriver = \"vlan\"\nparent = \"eth1\"\n\
                trunk = [10, 20]\nnative = 1\nmac_limit = 7\n\
                [[port]]\nnetwork = \"lan10\"\nname = \"a\"\nkind = \"memory\"\n\
                [[port]]\nnetwork = \"all\"\nname = \"vm\"\nkind = \"memory\"\n";
    assert_eq!(format_tables(&tables_of(inventory_of(text).objects())), PARENT_ROWS);
}

/// The default limit exists because each flooded frame is copied to every peer.
#[test]
fn overlay_endpoints_have_a_default_storm_limit() {
    let text = "[underlay]\ndevice = \"eth0\"\naddress = \"192.0.2.11\"\n\
                [[network]]\nname = \"far\"\ndriver = \"overlay\"\n\
                [[network]]\nname = \"near\"\ndriver = \"bridge\"\n\
                [[port]]\nnetwork = \"far\"\nname = \"a\"\nkind = \"memory\"\n\
                [[port]]\nnetwork = \"far\"\nname = \"b\"\nkind = \"memory\"\n\
                limits = { storm = \"670pps\" }\n\
                [[port]]\nnetwork = \"near\"\nname = \"c\"\nkind = \"memory\"\n";
    let inventory = inventory_of(text);
    let model = inventory.objects();
    let tables = tables_of(model);
    let burst_of = |name: &str| {
        let storm = tables.port(model.endpoints[name].id).storm.as_ref()?;
        Some((0..10_000).filter(|_| storm.admits(Nanos::SECOND)).count())
    };
    assert_eq!(["a", "b", "c"].map(burst_of), [Some(5_000), Some(67), None]);
}

/// The expected table rows. A trunk endpoint that carries all of its parent's VLANs has the same
/// port role as the parent.
const PARENT_ROWS: &str = "\
segment 1: ageing 300, members [PortId(0), PortId(5)]
  gateway None, host stack Some(PortId(1))
segment 2: ageing 60, members [PortId(0), PortId(4), PortId(5)]
  gateway None, host stack Some(PortId(2))
segment 3: ageing 300, members [PortId(0), PortId(5)]
  gateway None, host stack None
port 0: Port { role: Trunk(Trunk { native: SegmentId(1), by_vlan: [(Vid(1), SegmentId(1)), (Vid(10), SegmentId(2)), \
    (Vid(20), SegmentId(3))], by_segment: [(SegmentId(1), Native(Some(Vid(1)))), (SegmentId(2), Tagged(Vid(10))), \
    (SegmentId(3), Tagged(Vid(20)))] }), generation: PortGeneration(1), mtu: Mtu(9000), vlan: None, identity: None, \
    learns: true, isolation: Isolation(0), features: Features(131136), mac_limit: 4294967295, storm: None, messages: \
    Some(RateLimiter { interval_ns: 250000, tolerance_ns: 99750000, due_ns: 0, load: LoadMeter { busy_until_ns: 0, \
    query_due_ns: 0 } }), policy: None }
port 1: Port { role: Host(SegmentId(1)), generation: PortGeneration(1), mtu: Mtu(1500), vlan: None, identity: None, \
    learns: false, isolation: Isolation(0), features: Features(0), mac_limit: 0, storm: None, messages: None, policy: \
    None }
port 2: Port { role: Host(SegmentId(2)), generation: PortGeneration(1), mtu: Mtu(9000), vlan: None, identity: None, \
    learns: false, isolation: Isolation(0), features: Features(0), mac_limit: 0, storm: None, messages: None, policy: \
    None }
port 4: Port { role: Endpoint(SegmentId(2)), generation: PortGeneration(1), mtu: Mtu(9000), vlan: Some(Vid(10)), \
    identity: Some(Identity { mac: 02:42:0a:00:09:01, v4: [10.0.9.1], v6: [fe80::42:aff:fe00:901] }), learns: false, \
    isolation: Isolation(0), features: Features(0), mac_limit: 1024, storm: None, messages: Some(RateLimiter { \
    interval_ns: 2000000, tolerance_ns: 98000000, due_ns: 0, load: LoadMeter { busy_until_ns: 0, query_due_ns: 0 } }), \
    policy: None }
port 5: Port { role: Trunk(Trunk { native: SegmentId(1), by_vlan: [(Vid(1), SegmentId(1)), (Vid(10), SegmentId(2)), \
    (Vid(20), SegmentId(3))], by_segment: [(SegmentId(1), Native(Some(Vid(1)))), (SegmentId(2), Tagged(Vid(10))), \
    (SegmentId(3), Tagged(Vid(20)))] }), generation: PortGeneration(1), mtu: Mtu(1500), vlan: None, identity: None, \
    learns: true, isolation: Isolation(0), features: Features(0), mac_limit: 7, storm: None, messages: Some(RateLimiter \
    { interval_ns: 2000000, tolerance_ns: 98000000, due_ns: 0, load: LoadMeter { busy_until_ns: 0, query_due_ns: 0 } }), \
    policy: None }
mac 02:42:0a:00:09:01 in 2: PortId(4)
neighbor 10.0.9.1 in 2: 02:42:0a:00:09:01
neighbor fe80::42:aff:fe00:901 in 2: 02:42:0a:00:09:01
";

const BRIDGE_ROWS: &str = "\
segment 1: ageing 300, members [PortId(1), PortId(2)]
  gateway Some(Identity { mac: 02:42:0a:00:09:01, v4: [10.0.9.1], v6: [fd00:9::1, fe80::42:aff:fe00:901] }), host stack \
    Some(PortId(0))
  Snooping { host: PortId(0), open: [PortId(1), PortId(2)] }
port 0: Port { role: Host(SegmentId(1)), generation: PortGeneration(1), mtu: Mtu(1500), vlan: None, identity: None, \
    learns: false, isolation: Isolation(0), features: Features(0), mac_limit: 0, storm: None, messages: None, policy: \
    None }
port 1: Port { role: Endpoint(SegmentId(1)), generation: PortGeneration(1), mtu: Mtu(1500), vlan: None, identity: \
    Some(Identity { mac: 02:42:0a:00:09:02, v4: [10.0.9.2], v6: [fd00:9::2, fe80::42:aff:fe00:902] }), learns: false, \
    isolation: Isolation(0), features: Features(0), mac_limit: 1024, storm: None, messages: Some(RateLimiter { \
    interval_ns: 2000000, tolerance_ns: 98000000, due_ns: 0, load: LoadMeter { busy_until_ns: 0, query_due_ns: 0 } }), \
    policy: None }
port 2: Port { role: Endpoint(SegmentId(1)), generation: PortGeneration(1), mtu: Mtu(1500), vlan: None, identity: \
    Some(Identity { mac: 02:42:0a:00:09:03, v4: [10.0.9.3], v6: [fd00:9::3, fe80::42:aff:fe00:903] }), learns: false, \
    isolation: Isolation(0), features: Features(0), mac_limit: 1024, storm: None, messages: Some(RateLimiter { \
    interval_ns: 2000000, tolerance_ns: 98000000, due_ns: 0, load: LoadMeter { busy_until_ns: 0, query_due_ns: 0 } }), \
    policy: None }
mac 02:42:0a:00:09:02 in 1: PortId(1)
mac 02:42:0a:00:09:03 in 1: PortId(2)
neighbor 10.0.9.2 in 1: 02:42:0a:00:09:02
neighbor 10.0.9.3 in 1: 02:42:0a:00:09:03
neighbor fd00:9::2 in 1: 02:42:0a:00:09:02
neighbor fd00:9::3 in 1: 02:42:0a:00:09:03
neighbor fe80::42:aff:fe00:902 in 1: 02:42:0a:00:09:02
neighbor fe80::42:aff:fe00:903 in 1: 02:42:0a:00:09:03
";
