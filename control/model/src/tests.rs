//! Tests of planning: what a plan keeps, changes and rejects.

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;

use config::Configuration;
use dataplane::ids::{PortId, SegmentId};
use dataplane::wire::vlan::Vid;
use ipnet::IpNet;
use proptest::prelude::*;
use serde_json::json;

use super::*;
use crate::ipam::{self, Ipam, QUARANTINE};
use crate::objects::{Change, Model, Plan};
use crate::testing::{change_kinds, inventory_of, plan, plan_error, port, secs, try_plan};

const BASE: &str = r#"
[[network]]
name = "lan"
driver = "bridge"
subnets = ["10.0.9.0/24", "fd00:9::/64"]

[[port]]
network = "lan"
name = "a"
kind = "memory"

[[port]]
network = "lan"
name = "b"
kind = "memory"
address = "10.0.9.2/24"
"#;

fn addresses(inventory: &Inventory, endpoint: &str) -> Vec<String> {
    inventory.objects().endpoints[endpoint].addresses.iter().map(IpNet::to_string).collect()
}

#[test]
fn explicit_addresses_are_claimed_before_automatic_allocation() {
    let Plan { next, changes, records, retired, .. } = plan(&Inventory::default(), BASE);
    assert_eq!(addresses(&next, "b"), ["10.0.9.2/24", "fd00:9::3/64"]);
    assert_eq!(addresses(&next, "a"), ["10.0.9.3/24", "fd00:9::2/64"]);
    let endpoint_a = &next.objects().endpoints["a"];
    assert_eq!((endpoint_a.id, endpoint_a.segment), (PortId(1), SegmentId(1)));
    assert_eq!(endpoint_a.mac.to_string(), "02:42:0a:00:09:03");
    assert_eq!(next.objects().networks["lan"].gateway_mac.to_string(), "02:42:0a:00:09:01");
    assert_eq!((changes.len(), records.len()), (3, 4));
    assert_eq!(retired, Retired::default());
}

#[test]
fn replanning_the_same_state_changes_nothing() {
    let inventory = inventory_of(BASE);
    let replan = try_plan(&inventory, BASE, 5).unwrap();
    assert_eq!((replan.changes, replan.records), (vec![], vec![]));
}

#[test]
fn addresses_survive_a_restart() {
    let first_plan = plan(&Inventory::default(), BASE);
    let restored = Inventory::new(Ipam::restore(QUARANTINE, first_plan.records, secs(9)));
    let second_plan = try_plan(&restored, BASE, 9).unwrap();
    assert_eq!(second_plan.next.objects(), first_plan.next.objects());
    assert_eq!(second_plan.records, []);
}

#[test]
fn removed_endpoint_retires_its_port_id_and_quarantines_its_addresses() {
    let inventory = inventory_of(BASE);
    let (without_b, _) = BASE.rsplit_once("[[port]]").unwrap();
    let Plan { mut next, changes, retired, .. } = try_plan(&inventory, without_b, 10).unwrap();
    std::assert_matches!(&changes[..], [Change::EndpointRemoved(b)] if b.spec.name == "b");
    assert_eq!(retired.ports, [PortId(2)]);

    let with_c = BASE.replace("\"b\"", "\"c\"");
    let errors = try_plan(&next, &with_c, 69).unwrap_err();
    let [PlanError::Address { source, .. }] = &errors[..] else { panic!("{errors:?}") };
    std::assert_matches!(source, ipam::Error::Resting { .. });
    assert_eq!(try_plan(&next, &with_c, 70).unwrap().next.objects().endpoints["c"].id, PortId(3));
    next.release(&retired).unwrap();
    assert_eq!(try_plan(&next, &with_c, 70).unwrap().next.objects().endpoints["c"].id, PortId(2));
    assert!(next.release(&retired).is_err());
}

#[test]
fn changed_device_gets_a_new_port_id_but_changed_alias_does_not() {
    let inventory = inventory_of(BASE);
    let new_device =
        BASE.replace("name = \"b\"\nkind = \"memory\"", "name = \"b\"\nkind = \"pcap\"");
    let replan = plan(&inventory, &new_device);
    assert_eq!(replan.retired.ports, [PortId(2)]);
    assert_eq!(replan.next.objects().endpoints["b"].id, PortId(3));
    assert_eq!(addresses(&replan.next, "b"), addresses(&inventory, "b"));
    std::assert_matches!(
        &replan.changes[..],
        [Change::EndpointRemoved(_), Change::EndpointAdded(_)]
    );

    let new_alias = BASE.replace("name = \"b\"", "name = \"b\"\naliases = [\"db\"]");
    let changes = plan(&inventory, &new_alias).changes;
    std::assert_matches!(&changes[..], [Change::EndpointChanged { .. }]);
}

#[test]
fn endpoints_are_readdressed_when_the_subnet_changes() {
    let inventory = inventory_of(BASE);
    let new_subnet = BASE.replace("10.0.9.", "10.1.0.");
    let Plan { next, changes, retired, .. } = plan(&inventory, &new_subnet);
    assert_eq!(addresses(&next, "b"), ["10.1.0.2/24", "fd00:9::3/64"]);
    assert_eq!(addresses(&next, "a"), ["10.1.0.3/24", "fd00:9::2/64"]);
    assert_eq!(retired, Retired::default());
    std::assert_matches!(changes[0], Change::NetworkChanged { .. });
    assert_eq!(changes.len(), 3);
    assert!(next.ipam().leases().all(|(_, address, _)| !address.to_string().starts_with("10.0.")));
}

#[test]
fn removed_network_releases_its_leases_and_ids() {
    let inventory = inventory_of(BASE);
    let Plan { next, changes, records, retired, .. } = plan(&inventory, "");
    assert_eq!(next.ipam().leases().count(), 0);
    std::assert_matches!(&changes[..], [.., Change::NetworkRemoved(_)]);
    assert_eq!((changes.len(), records.iter().filter(|r| r.lease.is_none()).count()), (3, 4));
    assert_eq!((retired.ports.len(), retired.segments), (3, vec![SegmentId(1)]));
}

#[test]
fn endpoint_cannot_use_the_gateway_mac_and_default_macs_avoid_explicit_ones() {
    let with_mac = |mac: &str| format!("{BASE}mac = \"{mac}\"");
    let error = plan_error(&Inventory::default(), &with_mac("02:42:0a:00:09:01"));
    std::assert_matches!(error, PlanError::GatewayMac { .. });
    // Endpoint `b` requests the default MAC address of endpoint `a`, which then gets a hashed one.
    let next = inventory_of(&with_mac("02:42:0a:00:09:03"));
    assert_eq!(next.objects().endpoints["a"].mac.0[0], 0x06);
}

#[test]
fn address_exhaustion_is_reported_per_endpoint() {
    let text = BASE.replace("10.0.9.0/24", "10.0.9.0/30").replace("10.0.9.2/24", "10.0.9.2/30");
    let error = plan_error(&Inventory::default(), &text).to_string();
    assert!(error.contains("no address is left in 10.0.9.0/30"), "{error}");
}

#[test]
fn configuration_file_objects_override_stored_objects_of_the_same_name() {
    let config = Configuration::parse(BASE, "test").unwrap();
    let port = |name: &str, address: &str| {
        let body = json!({ "network": "lan", "name": name, "kind": "memory", "address": address });
        Stored::Endpoint(body)
    };
    let network = Stored::Network(json!({ "name": "lan", "driver": "bridge" }));
    let stored = [port("a", "10.0.9.7"), port("c", "10.0.9.7"), port("d", "10.0.9.2"), network];
    let (desired, skipped) = Desired::of(&config, &stored);
    assert_eq!(skipped[0], Skipped::NetworkOwnedByFile("lan".into()));
    assert_eq!(skipped[1], Skipped::EndpointOwnedByFile("a".into()));
    std::assert_matches!(&skipped[2], Skipped::Clash { name, .. } if name == "d");
    let next = Inventory::default().plan_all(&desired, secs(0)).unwrap().next;
    let origin = |name: &str| next.objects().endpoints[name].origin;
    assert_eq!((origin("a"), origin("c")), (Origin::File, Origin::Api));
    assert!(!next.objects().endpoints.contains_key("d"));
}

/// A configuration with three networks on one parent: an untagged one, a VLAN, and a trunk that
/// carries both and a third VLAN.
const PARENT_CONFIG: &str = r#"
[[network]]
name = "house"
driver = "bridge"
parent = "eth1"
subnets = ["192.168.57.0/24"]
ip_range = "192.168.57.64/28"
reserved = { router = "192.168.57.64" }

[[network]]
name = "lan10"
driver = "vlan"
parent = "eth1"
vlan = 10
io = "af_packet"
mtu = 9000

[[network]]
name = "all"
driver = "vlan"
parent = "eth1"
trunk = [10, 20]
native = 1

[[port]]
network = "house"
name = "a"
kind = "memory"

[[port]]
network = "lan10"
name = "b"
kind = "memory"

[[port]]
network = "all"
name = "vm"
kind = "memory"
"#;

#[test]
fn networks_on_one_parent_device_share_a_segment_per_vlan() {
    let next = inventory_of(PARENT_CONFIG);
    let model = next.objects();
    let (uplink, trunk_network) = (&model.uplinks["eth1"], &model.networks["all"]);
    let (untagged, lan10) = (&model.networks["house"], &model.networks["lan10"]);
    assert_eq!((uplink.io, uplink.mtu.bytes()), (config::Io::AfPacket, 9000));
    assert_eq!(uplink.trunk.segment(0), untagged.id);
    assert_eq!(uplink.trunk.segment(1), untagged.id);
    assert_eq!(uplink.trunk.segment(10), lan10.id);
    assert_ne!(uplink.trunk.segment(20), SegmentId::NONE);
    assert_eq!(trunk_network.trunk.as_deref(), Some(&*uplink.trunk));
    assert_eq!((untagged.vlan, lan10.vlan), (Vid::new(1), Vid::new(10)));
    assert_eq!([trunk_network.id, model.endpoints["vm"].segment], [SegmentId::NONE; 2]);
    assert_eq!(model.endpoints["b"].segment, lan10.id);
    // `a` gets the first address of the range that is not reserved for the router. Endpoints of a
    // trunk get no address.
    assert_eq!(addresses(&next, "a"), ["192.168.57.65/24"]);
    assert_eq!(addresses(&next, "vm"), [""; 0]);
    let ports: Vec<&str> = model.ports().map(|(_, name)| name).collect();
    assert_eq!(ports, ["a", "b", "vm", "eth1"]);
    assert_eq!((model.port("eth1"), model.port("eth2")), (Some(uplink.id), None));
    let names = model.segments();
    let mut names: Vec<&str> = names.values().map(String::as_str).collect();
    names.sort_unstable();
    assert_eq!(names, ["eth1 vlan 20", "house", "lan10"]);
}

#[test]
fn explicit_io_backend_overrides_the_prefer_offload_setting() {
    let prefer_offload = "prefer_offload = true";
    for (first_key, second_key, expected) in [
        ("", "", config::Io::Auto),
        (prefer_offload, "", config::Io::AfPacket),
        (prefer_offload, "io = \"af_xdp\"", config::Io::AfXdp),
        ("io = \"af_xdp\"", prefer_offload, config::Io::AfXdp),
    ] {
        let tomls = [(1, first_key), (2, second_key)].map(|(vlan, key)| {
            format!(
                "[[network]]\nname = \"n{vlan}\"\ndriver = \"vlan\"\nparent = \"eth1\"\n\
                 vlan = {vlan}\n{key}\n"
            )
        });
        let next = inventory_of(&tomls.concat());
        assert_eq!(next.objects().uplinks["eth1"].io, expected, "{tomls:?}");
    }
}

#[test]
fn uplink_is_updated_and_removed_with_its_networks() {
    let inventory = inventory_of(PARENT_CONFIG);
    let uplink = Arc::clone(&inventory.objects().uplinks["eth1"]);
    let fewer_vlans = PARENT_CONFIG.replace("trunk = [10, 20]", "trunk = [10]");
    let Plan { next, changes, retired, .. } = plan(&inventory, &fewer_vlans);
    std::assert_matches!(
        &changes[..],
        [Change::UplinkChanged { old, new }, Change::NetworkChanged { .. }]
            if old.id == new.id && new.trunk.segment(20) == SegmentId::NONE);
    assert_eq!(retired.segments, [uplink.trunk.segment(20)]);
    assert_eq!(next.objects().endpoints["vm"].id, inventory.objects().endpoints["vm"].id);

    // Renaming a VLAN network keeps its segment.
    let renamed = PARENT_CONFIG.replace("\"lan10\"", "\"ten\"");
    let Plan { next, changes, retired, .. } = plan(&inventory, &renamed);
    assert_eq!(next.objects().networks["ten"].id, inventory.objects().networks["lan10"].id);
    assert_eq!((retired.segments, retired.ports.len()), (vec![], 1));
    assert_eq!(change_kinds(&changes), "NetworkRemoved NetworkAdded EndpointChanged");

    let other_vlan = PARENT_CONFIG.replace("vlan = 10", "vlan = 11");
    let Plan { changes, retired, .. } = plan(&inventory, &other_vlan);
    let expected = "EndpointRemoved NetworkRemoved UplinkChanged NetworkAdded EndpointAdded";
    assert_eq!(change_kinds(&changes), expected);
    // The trunk still carries VLAN 10, so its segment stays. Only the gateway's and the endpoint's
    // port IDs are retired.
    assert_eq!((retired.segments, retired.ports.len()), (vec![], 2));

    let Plan { next, changes, retired, .. } = plan(&inventory, BASE);
    assert!(next.objects().uplinks.is_empty());
    let removal_count = changes.iter().filter(|change| change.is_removal()).count();
    assert_eq!((removal_count, retired.segments.len(), retired.ports.len()), (5 + 2, 3, 7));
    assert!(retired.ports.contains(&uplink.id));
}

#[test]
fn merging_native_and_untagged_vlans_keeps_the_untagged_segment() {
    let split_config = PARENT_CONFIG.replace("native = 1", "").replace("vlan = 10", "vlan = 1");
    let inventory = inventory_of(&split_config);
    let untagged = inventory.objects().networks["house"].id;
    let vlan1 = inventory.objects().networks["lan10"].id;
    assert_ne!(untagged, vlan1);
    let merged_config = PARENT_CONFIG.replace("vlan = 10", "vlan = 11");
    let merge_plan = plan(&inventory, &merged_config);
    assert_eq!(merge_plan.next.objects().networks["house"].id, untagged);
    assert_eq!(merge_plan.next.objects().uplinks["eth1"].trunk.segment(1), untagged);
    assert_eq!(merge_plan.retired.segments, [vlan1]);
    // Separating VLAN 1 from the untagged network again gives it a new segment.
    let after_split = plan(&merge_plan.next, &split_config).next;
    assert_eq!(after_split.objects().networks["house"].id, untagged);
    assert_ne!(after_split.objects().networks["lan10"].id, untagged);
}

/// A configuration with up to three networks, with or without a parent, and up to nine endpoints.
fn any_config() -> impl Strategy<Value = String> {
    let ports = prop::collection::vec((0_u8..9, 0_u8..3, prop::option::of(2_u8..14)), 0..9);
    let networks = prop::collection::btree_map(0_u8..3, any::<bool>(), 0..4);
    (ports, networks).prop_map(|(ports, networks)| {
        let network_toml = |(n, has_parent): (&u8, &bool)| {
            let driver_keys = match (n, has_parent) {
                (_, false) => "\"bridge\"".to_owned(),
                (0, true) => "\"bridge\"\nparent = \"eth1\"".to_owned(),
                (vid, true) => format!("\"vlan\"\nparent = \"eth1\"\nvlan = {vid}"),
            };
            format!(
                "[[network]]\nname = \"n{n}\"\ndriver = {driver_keys}\n\
                     subnets = [\"10.0.{n}.0/28\", \"fd00:{n}::/64\"]\n"
            )
        };
        let (mut names, mut used_addresses) = (BTreeSet::new(), BTreeSet::new());
        let ports = ports.into_iter().filter(|(name, network, host)| {
            networks.contains_key(network)
                && names.insert(*name)
                && host.is_none_or(|host| used_addresses.insert((*network, host)))
        });
        let port_toml = |(name, network, host): (u8, u8, Option<u8>)| {
            let address = host.map(|host| format!("address = \"10.0.{network}.{host}\""));
            port(&format!("n{network}"), &format!("p{name}"), &address.unwrap_or_default())
        };
        let ports: String = ports.map(port_toml).collect();
        networks.iter().map(network_toml).chain([ports]).collect()
    })
}

fn port_ids(model: &Model) -> HashSet<PortId> {
    let gateway_ports = model.networks.values().map(|network| network.host);
    model.ports().map(|(id, _)| id).chain(gateway_ports).collect()
}

fn segments(model: &Model) -> HashSet<SegmentId> {
    model.networks.values().map(|network| network.id).collect()
}

proptest! {
    /// For any sequence of configurations: IDs and addresses are unique, none is reused too early,
    /// and the records suffice to restore the leases.
    #[test]
    fn any_plan_sequence_keeps_ids_and_addresses_unique_and_leases_restorable(configs in prop::collection::vec((any_config(), 0_u64..40), 1..17)) {
        let (mut inventory, mut now) = (Inventory::default(), 0);
        let mut stored_leases = std::collections::BTreeMap::new();
        let mut retired_ports: HashSet<PortId> = HashSet::new();
        let mut retired_segments: HashSet<SegmentId> = HashSet::new();
        for (config_text, pause) in configs {
            now += pause;
            // An explicit address that is in use or quarantined fails the whole plan.
            let Ok(plan) = try_plan(&inventory, &config_text, now) else { continue };
            let model = plan.next.objects();
            let live_ports = port_ids(model);
            let owner_count = model.endpoints.len() + model.networks.len() + model.uplinks.len();
            prop_assert_eq!(live_ports.len(), owner_count);
            prop_assert_eq!(segments(model).len(), model.networks.len());
            prop_assert!(segments(model).is_disjoint(&retired_segments));
            prop_assert!(live_ports.is_disjoint(&retired_ports));
            let mut seen_addresses = HashSet::new();
            for endpoint in model.endpoints.values() {
                prop_assert_eq!(endpoint.segment, model.networks[&endpoint.spec.network].id);
                prop_assert_eq!(endpoint.addresses.len(), 2);
                let is_unique = seen_addresses.insert((endpoint.segment, endpoint.mac.to_string()));
                prop_assert!(is_unique);
                for net in &endpoint.addresses {
                    let is_unique = seen_addresses.insert((endpoint.segment, net.to_string()));
                    prop_assert!(is_unique);
                    let lease = plan.next.ipam().lease(&endpoint.spec.network, net.addr());
                    prop_assert_eq!(&lease.unwrap().owner, &endpoint.spec.name);
                }
            }
            let removed_ids = &port_ids(inventory.objects()) - &live_ports;
            prop_assert_eq!(&removed_ids, &plan.retired.ports.iter().copied().collect());
            let removed_ids = &segments(inventory.objects()) - &segments(model);
            prop_assert_eq!(&removed_ids, &plan.retired.segments.iter().copied().collect());
            for record in plan.records {
                stored_leases.insert((record.network.clone(), record.address), record);
            }
            let restored = Ipam::restore(QUARANTINE, stored_leases.values().cloned(), secs(now));
            prop_assert!(restored.leases().eq(plan.next.ipam().leases()));
            inventory = plan.next;
            retired_ports.extend(&plan.retired.ports);
            retired_segments.extend(&plan.retired.segments);
            if now % 3 == 0 {
                inventory.release(&plan.retired).unwrap();
                retired_ports.retain(|id| !plan.retired.ports.contains(id));
                retired_segments.retain(|id| !plan.retired.segments.contains(id));
            }
        }
    }
}

#[test]
fn explicit_address_moves_to_another_endpoint_without_quarantine() {
    let inventory = inventory_of(BASE);
    let renamed = BASE.replace("name = \"b\"", "name = \"c\"");
    let next = plan(&inventory, &renamed).next;
    assert_eq!(addresses(&next, "c")[0], "10.0.9.2/24");
    assert!(next.objects().endpoints.get("b").is_none());
}

#[test]
fn new_endpoint_cannot_request_the_default_mac_of_an_existing_one() {
    let inventory = inventory_of(BASE);
    let [mac, free_mac] = ["02:42:0a:00:09:03", "02:42:0a:00:09:07"];
    let with_new_port = |mac| BASE.to_owned() + &port("lan", "c", &format!("mac = \"{mac}\""));
    let error = plan_error(&inventory, &with_new_port(mac));
    std::assert_matches!(error, PlanError::TakenMac { owner, .. } if owner == "a");
    let with_added_port = plan(&inventory, &with_new_port(free_mac)).next;
    // Existing endpoints keep their MAC addresses.
    let next = plan(&with_added_port, &with_new_port(free_mac)).next;
    assert_eq!(next.objects(), with_added_port.objects());
}
