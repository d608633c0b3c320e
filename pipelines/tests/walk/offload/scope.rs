//! Checks that revalidating only the flows that a table change can affect revokes the same flows as
//! revalidating all of them.

use pipelines::tables::fdb::Key;
use pipelines::tables::host::Entry as HostEntry;
use proptest::collection::vec;
use proptest::sample::select;

use super::direct_segment;
use super::harness::Offloaded;
use super::sequences::reply;
use crate::prelude::*;
use crate::stateful::{HOST_PORT, add_host_port};

/// Two local endpoints, and one on each peer.
const ENDPOINTS: [u8; 4] = [0, 1, 70, 71];

/// A named change to one table row. The function's second argument selects an endpoint.
type Change = (&'static str, fn(&mut Tables, u8));

const TABLE_CHANGES: &[Change] = &[
    ("MTU", |tables, host| tables.set_mtu(port_of(host).0, 1300)),
    ("isolation", |tables, host| {
        tables.port_mut((host % 2).into()).isolation = Isolation::ISOLATED
    }),
    ("port removed", |tables, host| *tables.port_mut(port_of(host).0) = Port::default()),
    ("ACL", |tables, host| set_acl(tables, host % 2, &[ANY])),
    ("network ACL", |tables, _| {
        let rules = Rules::new(vec![Rule { allows: false, ports: Some(443..=443), ..ANY }, ANY]);
        *tables.rules.row_mut(SECURED.index()) = Some(Arc::new(rules));
    }),
    ("policy", |tables, host| tables.port_mut((host % 2).into()).policy = Some(Arc::default())),
    ("MAC removed", |tables, host| _ = tables.static_macs.remove(fdb_key(mac(host)))),
    ("MAC moved", |tables, host| tables.static_macs.insert(fdb_key(mac(host)), TUNNELS[1])),
    ("host port removed", |tables, _| _ = tables.static_macs.remove(fdb_key(GATEWAY))),
    ("address removed", |tables, host| _ = tables.neighbors.remove(neighbor(ip_of(host, false)))),
    ("address moved", |tables, host| tables.neighbors.insert(neighbor(ip_of(host, false)), mac(1))),
    ("address added", |tables, host| tables.neighbors.insert(neighbor(CLIENT.0), mac(host))),
    ("peer removed", |tables, host| {
        _ = tables.peers.remove(ip(PEERS[usize::from(host % 2)]).into())
    }),
    ("peer added", |tables, _| tables.peers.insert(CLIENT.0.into(), TUNNELS[0])),
    ("VNI removed", |tables, _| _ = tables.vnis.remove(Vni::new(VNI))),
    ("encryption", |tables, host| {
        let peer = port_of(70 + host % 2);
        if tables.port(peer).isolation == Isolation::PEER {
            change_tunnel(tables, peer, |tunnel| tunnel.networks[0].encrypted = true);
        }
    }),
    ("backend", |tables, host| set_service(tables, &[(host, 1)], false, true)),
    ("weights", |tables, _| set_service(tables, &[(1, 0), (70, 2)], false, true)),
    ("masquerade", |tables, _| set_service(tables, &[(1, 1), (70, 1)], true, true)),
    ("unpublished", |tables, _| set_service(tables, &[(1, 1), (70, 1)], false, false)),
    ("no services", |tables, _| tables.segment_mut(SECURED).services = None),
    ("gateway address", |tables, _| {
        let gateway = tables.segment_mut(SECURED).gateway.as_mut().unwrap();
        let IpAddr::V4(address) = CLIENT.0 else { unreachable!() };
        Arc::make_mut(gateway).v4.push(address);
    }),
    ("internal", |tables, _| {
        let routes = tables.segment_mut(SECURED).routes.as_mut().unwrap();
        Arc::make_mut(routes).has_egress = false;
    }),
    ("no host route", |tables, _| Arc::make_mut(&mut tables.host).routes = Arc::default()),
    ("no entry", |tables, _| Arc::make_mut(&mut tables.host).entries.clear()),
    ("no egress", |tables, _| tables.shared_link = None),
];

#[test]
fn partial_revalidation_revokes_the_same_flows_as_full_revalidation() {
    netdev::require_root!();
    let single_changes: Vec<_> =
        TABLE_CHANGES.iter().flat_map(|change| ENDPOINTS.map(|host| (change, host))).collect();
    let random_changes = samples(vec(select(single_changes.clone()), 2..4)).take(67);
    let mut offloaded = Offloaded::new(Bench::with(add_all_features));
    offloaded.set_conntrack(conntrack_tables(1 << 12));
    let (baseline, mut effective_changes) = (offloaded.bench.tables(), BTreeSet::new());
    let sequences = single_changes.iter().map(|single| vec![*single]).chain(random_changes);
    for (round, sequence) in (0..).zip(sequences) {
        let mut applied = Vec::new();
        for ((name, change), host) in sequence {
            applied.push((name, host));
            if check_revocation(&mut offloaded, round, |tables| change(tables, host), &applied) {
                effective_changes.insert(*name);
            }
        }
        applied.push((&"undone", 0));
        check_revocation(&mut offloaded, round, |tables| *tables = (*baseline).clone(), &applied);
        // Sweep twice, to free the slots of revoked flows and to expire the other connections.
        (0..2).for_each(|_| offloaded.sweep_after(Duration::from_secs(20_000)));
    }
    // Every kind of change must have revoked a flow at least once, except a change of weights,
    // which revokes none.
    let mut change_names =
        TABLE_CHANGES.iter().map(|(name, _)| *name).filter(|name| *name != "weights");
    assert_eq!(change_names.find(|name| !effective_changes.contains(name)), None);
}

/// A flow that has been idle for a second is revoked by any table change that can affect it.
#[test]
fn table_change_keeps_the_offloaded_flows_of_unaffected_endpoints() {
    netdev::require_root!();
    let mut offloaded = Offloaded::new(with_backends(&[(2, 1)]));
    offloaded.change(|tables| set_acl(tables, 0, &[ANY]));
    (0..3).for_each(|_| _ = offloaded.send(0, &direct_segment(0, 40_000, ACK)));
    (0..2).for_each(|_| offloaded.sweep_after(Duration::from_secs(2)));
    let changes: [fn(&mut Tables); 4] = [
        |tables| set_acl(tables, 2, &[ANY]),
        |tables| set_services(tables, [service(VIPS[2], TCP, &[(2, 1), (70, 1)])]),
        |tables| tables.static_macs.insert(fdb_key(mac(70)), TUNNELS[0]),
        |tables| tables.neighbors.insert(neighbor(ip_of(70, false)), mac(70)),
    ];
    changes.into_iter().for_each(|change| offloaded.change(change));
    assert_eq!(offloaded.flows(), 1);
    offloaded.change(|tables| set_acl(tables, 1, &[ANY]));
    assert_eq!(offloaded.flows(), 0);
}

/// Opens connections, changes the tables, and checks that partial revalidation misses no flow.
/// Returns whether a flow was revoked.
fn check_revocation(
    offloaded: &mut Offloaded,
    round: u16,
    change: impl FnOnce(&mut Tables),
    history: &[(&&str, u8)],
) -> bool {
    open_connections(&mut offloaded.bench, 40_000 + round);
    offloaded.revalidate();
    let old_flow_count = offloaded.flows();
    offloaded.change(change);
    let mut kept_flows = offloaded.live_flows();
    let has_revoked = kept_flows.len() < old_flow_count;
    offloaded.revalidate();
    let valid_flows = offloaded.live_flows();
    kept_flows.retain(|decision| !valid_flows.contains(decision));
    assert!(kept_flows.is_empty(), "after {history:?}, these are outdated: {kept_flows:?}");
    has_revoked
}

/// Opens connections between endpoints, to a VIP, to and from the host, and to a published port.
fn open_connections(bench: &mut Bench, client_port: u16) {
    let mut requests = vec![
        (0, [mac(0), GATEWAY], [v4_sock(0, client_port), VIP]),
        (0, [mac(0), GATEWAY], [v4_sock(0, client_port), (CLIENT.0, 443)]),
        (1, [mac(1), GATEWAY], [v4_sock(1, client_port), (V4_GATEWAY.into(), 443)]),
        (HOST_PORT, [GATEWAY, GATEWAY], [(CLIENT.0, client_port), VIP]),
        (HOST_PORT, [GATEWAY, mac(1)], [(CLIENT.0, client_port), v4_sock(1, 443)]),
        (HOST_PORT, [GATEWAY, mac(0)], [v4_sock(71, client_port), v4_sock(0, 444)]),
    ];
    // Open a connection with a return path only in every other round, since it revokes the
    // port-wildcard flows of endpoint 0.
    if client_port % 2 == 1 {
        requests.push((HOST_PORT, [GATEWAY, mac(1)], [v4_sock(0, client_port), v4_sock(1, 444)]));
    }
    for (from, to) in [(0, 1), (1, 0), (0, 70), (71, 1)] {
        for (dst_mac, port) in [(mac(to), 443), (mac(to), 8080), (GATEWAY, 445)] {
            let tuple = [v4_sock(from, client_port + 1000), v4_sock(to, port)];
            requests.push((from, [mac(from), dst_mac], tuple));
        }
    }
    for (from, macs, ends) in requests {
        for flags in [SYN, ACK] {
            let request = segment(macs, ends, Some(flags), 0);
            let outcome = match from {
                70.. => bench.receive(&vxlan_from(PEERS[usize::from(from - 70)], &request)),
                _ => bench.send(from.into(), &request),
            };
            if let [(port @ 0..=2, frame, _)] = &outcome.sent[..]
                && frame[23] == TCP
            {
                bench.send(*port, &reply(frame, flags));
            }
        }
    }
}

/// An overlay with a host port, egress and a published service.
fn add_all_features(tables: &mut Tables) {
    add_routing(tables);
    overlay_over_v4(tables);
    tables.port_mut(1).policy = Some(Arc::default());
    add_host_port(tables);
    let (segment, port, addresses) = (LEARNING, PortId(4), vec![ip("169.254.0.2")]);
    let egress =
        KernelEgress { segment, port, next_hop: mac(4), mac: GATEWAY, addresses, host: vec![] };
    tables.shared_link = Some(Arc::new(egress));
    let (link, local) = (Arc::make_mut(&mut tables.host), ip(VTEP).into());
    let subnet = Subnet::new((ip("10.0.9.0"), 24), Some(V4_GATEWAY.into())).on_link();
    link.routes = Arc::new(vec![(subnet, SECURED)]);
    link.entries = vec![HostEntry { target: Frontend::target(0, true, local), address: local }];
    let (underlay, entrances) = (UNDERLAY, vec![(FRONTEND, SECURED)]);
    let published = Published { underlay, mac: mac(8), addresses: vec![local], entrances };
    tables.published = Some(Arc::new(published));
    let gateway = Identity::new(GATEWAY, [V4_GATEWAY.into(), ip(VIPS[0])]);
    tables.segment_mut(SECURED).gateway = Some(Arc::new(gateway));
    set_service(tables, &[(1, 1), (70, 1)], false, true);
}

const FRONTEND: Frontend = Frontend { protocol: TCP, is_v4: true, slot: 0, port: 8000 };

fn set_service(tables: &mut Tables, backends: &[(u8, u16)], masquerade: bool, is_published: bool) {
    let (listener, at_vip) = service(VIPS[0], TCP, backends);
    let published = with_settings(&at_vip, Settings { masquerade, ..at_vip.settings() });
    let services = Services::new([(listener, at_vip)], [(FRONTEND, published)])
        .with_frontends(is_published.then_some((listener, FRONTEND)));
    tables.segment_mut(SECURED).services = Some(Arc::new(services));
}

fn port_of(endpoint: u8) -> PortId {
    endpoint.checked_sub(70).map_or(PortId(endpoint.into()), |peer| TUNNELS[usize::from(peer)])
}

fn fdb_key(mac: MacAddr) -> Key {
    Key::new(SECURED, mac).unwrap()
}
