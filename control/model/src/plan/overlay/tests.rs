//! Tests of plans with an underlay, peers and remotes.

use std::collections::BTreeMap;
use std::time::Duration;

use config::Configuration;
use ipnet::IpNet;
use proptest::prelude::*;
use serde_json::json;

use super::*;
use crate::ipam::{Ipam, QUARANTINE};
use crate::objects::{Change, Model, Plan};
use crate::testing::{change_kinds, desired, inventory_of, link, plan, plan_error, port, try_plan};
use crate::{Inventory, Stored};

const BASE: &str = r#"
[underlay]
device = "eth0"

[[peer]]
name = "b"
address = "192.0.2.12"

[[peer]]
name = "c"
address = "192.0.2.13"

[[network]]
name = "web"
driver = "overlay"
subnets = ["10.0.9.0/28"]

[[port]]
network = "web"
name = "p"
kind = "memory"

[[remote]]
network = "web"
peer = "b"
address = "10.0.9.2"
"#;

fn without_remote() -> &'static str {
    BASE.split_once("[[remote]]").unwrap().0
}

fn plan_all_with_link(
    old: &Inventory,
    text: &str,
    link: &Link,
) -> Result<Inventory, Vec<PlanError>> {
    old.plan_all_with_link(&desired(text, &[]), link, Duration::ZERO).map(|plan| plan.next)
}

/// An underlay device with this MTU, or a missing device if `mtu` is 0.
fn link_with_mtu(mtu: u16) -> Link {
    Link { mtu: Mtu::new(mtu), ..link() }
}

fn web_mtu(inventory: &Inventory) -> u16 {
    inventory.objects().networks["web"].spec.mtu.bytes()
}

fn underlay(inventory: &Inventory) -> &Underlay {
    inventory.objects().underlay.as_ref().unwrap()
}

fn only_remote(model: &Model) -> Arc<Remote> {
    let mut remotes = model.remotes.values();
    let remote = remotes.next().unwrap();
    assert!(remotes.next().is_none());
    Arc::clone(remote)
}

#[test]
fn first_plan_adds_the_underlay_peers_vni_and_remote_endpoints() {
    let Plan { next, changes, vnis, .. } = plan(&Inventory::default(), BASE);
    let model = next.objects();
    let (underlay, web) = (model.underlay.as_ref().unwrap(), &model.networks["web"]);
    assert_eq!((underlay.address, underlay.mtu), (link().addresses[1], Mtu::ETHERNET));
    assert!(!underlay.udp_checksum);
    assert_eq!((web.vni, web.spec.mtu.bytes()), (Vni::new(4096), 1450));
    assert_eq!(vnis, [VniRecord { network: "web".to_owned(), vni: Vni::new(4096) }]);
    let remote = only_remote(model);
    assert_eq!((remote.segment, remote.peer), (web.id, model.peers["b"].id));
    assert_eq!(remote.mac.to_string(), "02:42:0a:00:09:02");
    assert_eq!(remote.addresses, ["10.0.9.2/28".parse().unwrap()]);
    let segments = |peer: &str| model.peers[peer].segments.iter().copied().collect::<Vec<_>>();
    assert_eq!((segments("b"), segments("c")), (vec![web.id], vec![]));
    // The endpoint does not get the remote's address.
    assert_eq!(model.endpoints["p"].addresses, ["10.0.9.3/28".parse().unwrap()]);
    let expected = "UnderlayAdded PeerAdded PeerAdded NetworkAdded EndpointAdded RemoteAdded";
    assert_eq!(change_kinds(&changes), expected);
    let ports: BTreeSet<PortId> = model.ports().map(|(id, _)| id).chain([web.host]).collect();
    assert_eq!(ports.len(), 5);
    assert_eq!(model.port("b"), Some(model.peers["b"].id));
    assert_eq!((model.port("eth0"), model.port("x")), (Some(underlay.id), None));
    let replan = plan(&next, BASE);
    assert_eq!((replan.changes, replan.vnis, replan.records), (vec![], vec![], vec![]));
}

#[test]
fn remote_endpoint_moving_to_another_peer_is_a_single_change() {
    let inventory = inventory_of(BASE);
    let Plan { next, changes, retired, .. } =
        plan(&inventory, &BASE.replace("peer = \"b\"", "peer = \"c\""));
    let peers = &next.objects().peers;
    let (b, c) = (peers["b"].id, peers["c"].id);
    std::assert_matches!(
        &changes[..],
        [Change::PeerChanged { .. }, Change::PeerChanged { .. }, Change::RemoteChanged { old, new }]
            if old.peer == b && new.peer == c);
    assert!(peers["b"].segments.is_empty() && peers["c"].segments.len() == 1);
    assert_eq!(retired, Default::default());
}

#[test]
fn endpoint_migrating_to_this_host_is_added_before_its_remote_entry_is_removed() {
    let inventory = inventory_of(BASE);
    let migrated_config = without_remote().to_owned() + &port("web", "q", "address = \"10.0.9.2\"");
    let Plan { next, changes, .. } = plan(&inventory, &migrated_config);
    let [changed, added, removed] = &changes[..] else { panic!("{changes:?}") };
    std::assert_matches!(changed, Change::PeerChanged { .. });
    let Change::EndpointAdded(endpoint) = added else { panic!("{added:?}") };
    let Change::RemoteRemoved(remote) = removed else { panic!("{removed:?}") };
    assert_eq!((endpoint.segment, endpoint.mac), remote.mac_key());
    assert!(!changes.iter().any(Change::is_removal));

    // The endpoint can migrate back to the peer, although its address is then quarantined on this
    // host.
    assert_eq!(change_kinds(&plan(&next, BASE).changes), "EndpointRemoved PeerChanged RemoteAdded");
}

#[test]
fn peer_keeps_its_port_id_when_its_address_changes() {
    let inventory = inventory_of(BASE);
    let Plan { changes, retired, .. } = plan(&inventory, &BASE.replace(".0.2.12", ".0.2.14"));
    let [Change::PeerChanged { old, new }] = &changes[..] else { panic!("{changes:?}") };
    assert_eq!((old.id, old.generation), (new.id, new.generation));
    assert_eq!(retired.ports, []);

    let without_peer_b =
        without_remote().replace("[[peer]]\nname = \"b\"\naddress = \"192.0.2.12\"\n", "");
    let Plan { mut next, changes, retired, .. } = plan(&inventory, &without_peer_b);
    let [Change::PeerRemoved(removed), Change::RemoteRemoved(remote)] = &changes[..] else {
        panic!("{changes:?}")
    };
    assert_eq!((&retired.ports[..], remote.peer), (&[removed.id][..], removed.id));
    // The port ID is not reused until it is released.
    assert_ne!(plan(&next, BASE).next.objects().peers["b"].id, removed.id);
    next.release(&retired).unwrap();
    let readded = plan(&next, BASE).next;
    let readded = &readded.objects().peers["b"];
    assert_eq!((readded.id, readded.generation), (removed.id, removed.generation.next()));
}

#[test]
fn changing_the_underlay_device_replaces_its_port() {
    let inventory = inventory_of(BASE);
    let new_vxlan_port = BASE.replace("\"eth0\"", "\"eth0\"\nvxlan_port = 8472");
    let changes = plan(&inventory, &new_vxlan_port).changes;
    std::assert_matches!(&changes[..], [Change::UnderlayChanged { old, new }] if old.id == new.id);
    let Plan { changes, retired, .. } = plan(&inventory, &BASE.replace("eth0", "eth1"));
    let [Change::UnderlayRemoved(old), Change::UnderlayAdded(new)] = &changes[..] else {
        panic!("{changes:?}")
    };
    assert_eq!(retired.ports, [old.id]);
    assert_ne!(old.id, new.id);
    let Plan { next, changes, retired, .. } = plan(&inventory, "");
    assert_eq!(next.objects(), inventory_of("").objects());
    assert_eq!((changes.len(), retired.ports.len(), retired.segments.len()), (6, 5, 1));
}

#[test]
fn overlay_mtu_is_derived_from_the_underlay_mtu() {
    let (inventory, jumbo) = (inventory_of(BASE), link_with_mtu(9000));
    assert_eq!(web_mtu(&plan_all_with_link(&inventory, BASE, &jumbo).unwrap()), 8950);

    let explicit_mtu = BASE.replace("subnets", "mtu = 1451\nsubnets");
    let message = plan_error(&inventory, &explicit_mtu).to_string();
    assert!(["1451", "1450", "1500"].iter().all(|figure| message.contains(figure)), "{message}");
    assert!(plan_all_with_link(&inventory, &explicit_mtu, &jumbo).is_ok());

    let over_ipv6 = inventory_of(&BASE.replace("192.0.2.", "2001:db8::"));
    assert_eq!((web_mtu(&over_ipv6), underlay(&over_ipv6).udp_checksum), (1430, true));

    // Enabling encryption lowers the MTU of an existing network.
    let cleartext = inventory_of(without_remote());
    let encrypted = without_remote().replace("subnets", "encrypted = true\nsubnets");
    assert!(web_mtu(&plan(&cleartext, &encrypted).next) < web_mtu(&cleartext));

    // An overlay with an IPv6 subnet needs an MTU of at least 1280.
    let ipv6_subnet = BASE.replace("10.0.9.0/28\"", "10.0.9.0/28\", \"fd00:9::/64\"");
    let plan_with_mtu =
        |mtu| plan_all_with_link(&Inventory::default(), &ipv6_subnet, &link_with_mtu(mtu));
    assert!(plan_with_mtu(1330).is_ok());
    std::assert_matches!(
        &plan_with_mtu(1329).unwrap_err()[..],
        [PlanError::Mtu { most: 1279, .. }]
    );
    std::assert_matches!(&plan_with_mtu(68).unwrap_err()[..], [PlanError::Mtu { most: 0, .. }]);
}

/// A derived MTU grows with the device's MTU, but never shrinks with it.
#[test]
fn overlay_mtu_does_not_shrink_with_the_device_mtu() {
    let plan_with =
        |old: &Inventory, text: &str, mtu| plan_all_with_link(old, text, &link_with_mtu(mtu));
    let (empty, mut inventory) = (Inventory::default(), Inventory::default());
    for (mtu, expected) in [
        (0, (1500, 1450)),
        (1500, (1500, 1450)),
        (1400, (1400, 1450)),
        (0, (1400, 1450)),
        (9000, (9000, 8950)),
        (1500, (1500, 8950)),
    ] {
        inventory = plan_with(&inventory, BASE, mtu).unwrap();
        assert_eq!((underlay(&inventory).mtu.bytes(), web_mtu(&inventory)), expected, "{mtu}");
    }
    // An explicit MTU is kept too, but a configured underlay MTU always applies.
    let explicit_mtu = BASE.replace("subnets", "mtu = 8000\nsubnets");
    assert!(plan_with(&empty, &explicit_mtu, 1500).is_err());
    assert_eq!(web_mtu(&plan_with(&empty, &explicit_mtu, 0).unwrap()), 8000, "no device yet");
    let jumbo_inventory = plan_with(&empty, &explicit_mtu, 9000).unwrap();
    assert_eq!(web_mtu(&plan_with(&jumbo_inventory, &explicit_mtu, 1500).unwrap()), 8000);
    let underlay_1400 = BASE.replace("device = \"eth0\"", "device = \"eth0\"\nmtu = 1400");
    assert_ne!(underlay_1400, BASE);
    assert_eq!(web_mtu(&plan_with(&inventory, &underlay_1400, 1500).unwrap()), 1350);
}

/// If a failed plan recorded the device's new state, the next plan would not notice that it has
/// changed.
#[test]
fn underlay_device_state_is_recorded_only_if_planning_succeeds() {
    let inventory = inventory_of(BASE);
    assert_eq!(inventory.link(), &link());
    let smaller_mtu = link_with_mtu(1400);
    let plan_with = |text: &str| plan_all_with_link(&inventory, text, &smaller_mtu);
    assert!(plan_with(&BASE.replace("subnets", "mtu = 1451\nsubnets")).is_err());
    assert_eq!(inventory.link(), &link());
    assert_eq!(plan_with(BASE).unwrap().link(), &smaller_mtu);
}

/// The underlay waits for a first address, and keeps a removed address until the device gets
/// another.
#[test]
fn underlay_address_changes_only_when_a_replacement_is_assigned() {
    let mut inventory = Inventory::default();
    for (assigned, expected) in [
        (&[][..], "0.0.0.0"),
        (&["192.0.2.11"], "192.0.2.11"),
        (&["2001:db8::11"], "192.0.2.11"),
        // The current tunnel address is kept, because peers send to it.
        (&["192.0.2.14", "192.0.2.11"], "192.0.2.11"),
        (&["192.0.2.14"], "192.0.2.14"),
    ] {
        let addresses =
            assigned.iter().chain(&["0.0.0.0", "::"]).map(|a| a.parse().unwrap()).collect();
        inventory = plan_all_with_link(&inventory, BASE, &Link { addresses, ..link() }).unwrap();
        assert_eq!(underlay(&inventory).address.to_string(), expected, "{assigned:?}");
    }
}

#[test]
fn underlay_needs_an_ip_address_that_differs_from_those_of_the_peers() {
    let empty = Inventory::default();
    let result = plan_all_with_link(&empty, BASE, &Link::default());
    std::assert_matches!(&result.unwrap_err()[..], [PlanError::NoUnderlayAddress { .. }]);
    let error = plan_error(&empty, &BASE.replace("192.0.2.12", "192.0.2.11"));
    std::assert_matches!(error, PlanError::PeerIsSelf { peer, .. } if peer == "b");
    let address_without_peers = |addresses: Vec<IpAddr>| {
        let link = Link { addresses, ..Link::default() };
        underlay(&plan_all_with_link(&empty, "[underlay]\ndevice = \"eth0\"", &link).unwrap())
            .address
    };
    assert_eq!(address_without_peers(link().addresses), link().addresses[1]);
    assert_eq!(address_without_peers(link().addresses[..1].to_vec()), link().addresses[0]);
}

/// A configuration of overlay networks, each with an optional explicit VNI.
fn overlay_config(networks: &[(&str, Option<u32>)]) -> String {
    let vni_key = |vni: Option<u32>| vni.map_or(String::new(), |vni| format!("vni = {vni}\n"));
    let network_toml = |(name, vni): &(&str, _)| {
        format!("[[network]]\nname = \"{name}\"\ndriver = \"overlay\"\n{}", vni_key(*vni))
    };
    let networks: String = networks.iter().map(network_toml).collect();
    format!("[underlay]\ndevice = \"eth0\"\n{networks}")
}

#[test]
fn allocated_vni_is_stable_while_the_network_exists() {
    let vni_of = |inventory: &Inventory, network: &str| {
        inventory.objects().networks[network].vni.unwrap().to_u32()
    };
    let inventory = inventory_of(&overlay_config(&[("x", None), ("y", Some(4097)), ("z", None)]));
    assert_eq!(["x", "y", "z"].map(|n| vni_of(&inventory, n)), [4096, 4097, 4098]);
    // VNIs survive a restart, even if the networks' order changes.
    let vnis = inventory.vnis.clone();
    let restored = Inventory::new(Ipam::new(QUARANTINE)).with_vnis(vnis);
    let Plan { next, vnis, .. } =
        plan(&restored, &overlay_config(&[("w", None), ("z", None), ("y", None)]));
    assert_eq!(["w", "y", "z"].map(|n| vni_of(&next, n)), [4096, 4097, 4098]);
    let vni_record = |network: &str, vni| VniRecord { network: network.to_owned(), vni };
    assert_eq!(vnis, [vni_record("x", None), vni_record("w", Vni::new(4096))]);
    // An allocated VNI is replaced if another network requests it explicitly.
    let Plan { next, changes, .. } =
        plan(&next, &overlay_config(&[("w", None), ("z", None), ("v", Some(4098))]));
    assert_eq!(["w", "z", "v"].map(|n| vni_of(&next, n)), [4096, 4097, 4098]);
    std::assert_matches!(
        &changes[..],
        [Change::NetworkRemoved(_), Change::NetworkAdded(_), Change::NetworkChanged { old, new }]
            if old.id == new.id);
}

#[test]
fn remote_endpoint_cannot_use_a_locally_leased_address() {
    assert_eq!(
        plan_error(&inventory_of(without_remote()), BASE).to_string(),
        "remote 10.0.9.2 on `b`: 10.0.9.2 in the network `web` is already used by `p` on this host"
    );
}

#[test]
fn addresses_of_remote_endpoints_are_not_allocated_locally() {
    let remote_toml = |host| {
        format!("[[remote]]\nnetwork = \"web\"\npeer = \"c\"\naddress = \"10.0.9.{host}\"\n")
    };
    let with_remotes =
        |hosts: std::ops::Range<u8>| BASE.to_owned() + &hosts.map(remote_toml).collect::<String>();
    let next = inventory_of(&with_remotes(3..14));
    assert_eq!(next.objects().endpoints["p"].addresses, ["10.0.9.14/28".parse().unwrap()]);
    let error = plan_error(&Inventory::default(), &with_remotes(3..15)).to_string();
    assert!(error.contains("no address is left"), "{error}");
    // A local endpoint gets a hashed MAC address if a remote endpoint already uses its default one.
    let mac_in_use = BASE.to_owned()
        + "[[remote]]\nnetwork = \"web\"\npeer = \"c\"\nmac = \"02:42:0a:00:09:03\"";
    assert_eq!(inventory_of(&mac_in_use).objects().endpoints["p"].mac.0[0], 0x06);
}

#[test]
fn overlays_peers_and_remotes_can_be_added_at_run_time() {
    let network = Stored::Network(json!({
        "name": "late", "driver": "overlay", "vni": 77, "subnets": ["10.0.30.0/24"],
    }));
    let desired_state = desired(BASE, std::slice::from_ref(&network));
    let plan =
        Inventory::default().plan_all_with_link(&desired_state, &link(), Duration::ZERO).unwrap();
    let late = &plan.next.objects().networks["late"];
    assert_eq!((late.vni, late.spec.mtu.bytes(), late.origin), (Vni::new(77), 1450, Origin::Api));
    let (_, skipped) = Desired::of(&Configuration::default(), &[network]);
    assert_eq!(skipped.len(), 1);
    // Remote endpoints and peers from the API are validated like those from the file.
    let mut desired_state = desired(BASE, &[]);
    let remote = json!({ "name": "r", "network": "web", "peer": "c", "address": "10.0.9.7" });
    let remote = Arc::new(config::Remote::from_json(remote).unwrap());
    desired_state.add_remote(Origin::Api, Arc::clone(&remote)).unwrap();
    assert!(desired_state.add_remote(Origin::Api, remote).is_err());
    let peer_at = |address| {
        config::PeerConfig::from_json(json!({ "name": "d", "address": address })).unwrap()
    };
    assert!(desired_state.add_peer(Origin::Api, peer_at("192.0.2.13")).is_err());
    desired_state.add_peer(Origin::Api, peer_at("192.0.2.14")).unwrap();
    let plan =
        Inventory::default().plan_all_with_link(&desired_state, &link(), Duration::ZERO).unwrap();
    assert_eq!((plan.next.objects().remotes.len(), plan.next.objects().peers.len()), (2, 3));
}

/// Generates an overlay configuration. Each address from 10.0.9.2 upwards is unused, local, or on
/// one of up to two peers. Some additional local endpoints have automatic addresses.
fn any_config() -> impl Strategy<Value = String> {
    let placements = prop::collection::vec(0_u8..4, 1..12);
    (placements, 0_u8..4, any::<[bool; 2]>(), 0_u8..8).prop_map(|(locations, automatic, peers, device)| {
        let peer_name = |peer: usize| peers[peer].then_some(["b", "c"][peer]);
        let peer_toml = |name| format!("[[peer]]\nname = \"{name}\"\naddress = \"192.0.2.1{name}\"\n");
        let peers: String = (0..2).filter_map(peer_name).map(peer_toml).collect();
        let peers = peers.replace("1b", "12").replace("1c", "13");
        let endpoint_toml = |(host, location): (usize, &u8)| {
            let address = format!("network = \"web\"\naddress = \"10.0.9.{}\"\n", host + 2);
            match location {
                0 => Some(String::new()),
                1 => Some(format!("[[port]]\n{address}name = \"p{host}\"\nkind = \"memory\"\n")),
                _ => {
                    let peer = peer_name(usize::from(location - 2))?;
                    Some(format!("[[remote]]\n{address}peer = \"{peer}\"\n"))
                }
            }
        };
        let endpoints_toml: String = locations.iter().enumerate().filter_map(endpoint_toml).collect();
        let auto_ports: String = (0..automatic).map(|n| port("web", &format!("a{n}"), "")).collect();
        format!(
            "[underlay]\ndevice = \"eth{}\"\n{peers}[[network]]\nname = \"web\"\ndriver = \"overlay\"\n\
             subnets = [\"10.0.9.0/27\"]\nip_range = \"10.0.9.8/29\"\n{endpoints_toml}{auto_ports}",
            device / 7
        )
    })
}

/// Applies a change of the underlay, a peer or a remote to `model`.
fn apply_change(model: &mut Model, change: &Change) {
    match change {
        Change::UnderlayAdded(new) | Change::UnderlayChanged { new, .. } => {
            model.underlay = Some(Arc::clone(new));
        }
        Change::UnderlayRemoved(_) => model.underlay = None,
        Change::PeerAdded(new) | Change::PeerChanged { new, .. } => {
            model.peers.insert(new.spec.name.clone(), Arc::clone(new));
        }
        Change::PeerRemoved(old) => _ = model.peers.remove(&old.spec.name),
        Change::RemoteAdded(new) | Change::RemoteChanged { new, .. } => {
            model.remotes.insert(new.mac_key(), Arc::clone(new));
        }
        Change::RemoteRemoved(old) => _ = model.remotes.remove(&old.mac_key()),
        _ => {}
    }
}

proptest! {
    /// After any sequence of migrations, addresses and IDs are unique, and applying a plan's
    /// changes to a model gives the next model.
    #[test]
    fn endpoint_migrations_keep_addresses_and_port_ids_unique(configs in prop::collection::vec(any_config(), 1..17)) {
        let (mut inventory, mut replayed) = (Inventory::default(), Model::default());
        let mut stored_vnis = BTreeMap::new();
        for (text, now) in configs.iter().zip(0..) {
            // The plan fails if a remote takes an endpoint's automatic address.
            let Ok(plan) = try_plan(&inventory, text, now * 100) else { continue };
            let model = plan.next.objects();
            let local = model.endpoints.values().flat_map(|endpoint| &endpoint.addresses);
            let remote = model.remotes.values().flat_map(|remote| &remote.addresses);
            let addresses: Vec<&IpNet> = local.chain(remote).collect();
            let unique_addresses: HashSet<&IpNet> = addresses.iter().copied().collect();
            prop_assert_eq!(addresses.len(), unique_addresses.len());
            for endpoint in model.endpoints.values() {
                prop_assert!(!model.remotes.contains_key(&(endpoint.segment, endpoint.mac)));
            }
            for peer in model.peers.values() {
                let remotes = model.remotes.values().filter(|remote| remote.peer == peer.id);
                let segments: BTreeSet<SegmentId> = remotes.map(|remote| remote.segment).collect();
                prop_assert_eq!(&peer.segments, &segments);
            }
            let ports: HashSet<PortId> = model.ports().map(|(id, _)| id).collect();
            prop_assert_eq!(ports.len(), model.endpoints.len() + model.peers.len() + 1);
            prop_assert!(plan.retired.ports.iter().all(|id| !ports.contains(id)));
            plan.changes.iter().for_each(|change| apply_change(&mut replayed, change));
            prop_assert_eq!(&replayed.peers, &model.peers);
            prop_assert_eq!(&replayed.remotes, &model.remotes);
            prop_assert_eq!(&replayed.underlay, &model.underlay);
            stored_vnis.extend(plan.vnis.into_iter().map(|record| (record.network, record.vni)));
            let vni = model.networks["web"].vni;
            prop_assert_eq!(stored_vnis.get("web"), Some(&vni));
            inventory = plan.next;
            inventory.release(&plan.retired).unwrap();
        }
    }
}

#[test]
fn a_host_name_gives_a_peer_an_unused_address_of_the_underlays_version() {
    let text = "[underlay]\ndevice = \"eth0\"\naddress = \"192.0.2.11\"\n\
                [[peer]]\nname = \"b\"\naddress = \"b.example\"\n\
                [[peer]]\nname = \"c\"\naddress = \"192.0.2.13\"\n";
    let mut inventory = Inventory::default();
    for (resolved, expected) in [
        (&[][..], "0.0.0.0"),
        (&["2001:db8::12", "192.0.2.11", "192.0.2.13"], "0.0.0.0"),
        (&["2001:db8::12", "192.0.2.13", "192.0.2.22"], "192.0.2.22"),
        (&["192.0.2.12", "192.0.2.22"], "192.0.2.22"),
        (&["192.0.2.12"], "192.0.2.12"),
    ] {
        let (mut desired, _) = Desired::of(&Configuration::parse(text, "test").unwrap(), &[]);
        let addresses = resolved.iter().map(|address| address.parse().unwrap()).collect();
        desired.set_resolved_names([("b.example".to_owned(), addresses)].into());
        inventory = inventory.plan_all(&desired, std::time::Duration::ZERO).unwrap().next;
        let peer = &inventory.objects().peers["b"];
        assert_eq!(peer.address.to_string(), expected, "{resolved:?}");
        assert_eq!(peer.spec.to_json()["address"], "b.example");
    }
}

#[test]
fn a_network_has_an_mtu_of_1500_only_while_it_fragments() {
    let mut inventory = Inventory::default();
    for (keys, expected) in [
        ("", Some(1450)),
        ("fragment = true", Some(1500)),
        ("", Some(1450)),
        ("fragment = true\nmtu = 9000", Some(9000)),
        ("mtu = 9000", None),
        ("fragment = true\nmtu = 65535", None),
    ] {
        let text = format!(
            "[underlay]\ndevice = \"eth0\"\naddress = \"192.0.2.11\"\n\
             [[network]]\nname = \"n\"\ndriver = \"overlay\"\n{keys}"
        );
        let (desired, _) = Desired::of(&Configuration::parse(&text, "test").unwrap(), &[]);
        let next =
            inventory.plan_all(&desired, std::time::Duration::ZERO).ok().map(|plan| plan.next);
        let mtu = next.as_ref().map(|next| next.objects().networks["n"].spec.mtu.bytes());
        assert_eq!(mtu, expected, "{keys}");
        inventory = next.unwrap_or(inventory);
    }
}
