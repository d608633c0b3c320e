//! Tests of how the daemon applies cluster views and other hosts' records.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use cluster::ipam::allocator::AllocRequest;
use cluster::raft::view::View;
use cluster::records::{Item, RemoteRecords};
use cluster::{ClusterEvent, HostId, Liveness, NodeInfo};
use serde_json::json;

use super::testing::{OVERLAY_TOML, endpoint};
use crate::Kind;
use crate::testing::TestDaemon;
use crate::tests::{assert_refused, endpoint_at, memory_endpoint};

impl super::ClusterSync {
    pub(crate) fn set_view_for_test(&mut self, view: View) {
        self.state.shared.view = view;
    }
}

/// One endpoint record for each name and last address octet.
fn records(vni: u32, endpoints: &[(&str, u8)]) -> Vec<Item> {
    endpoints.iter().map(|&(name, last_octet)| endpoint(vni, name, [0, last_octet], 24)).collect()
}

fn move_member(view: &mut View, host: u64, last_octet: u8) {
    view.members.get_mut(&HostId(host)).unwrap().underlay = vec![[192, 0, 2, last_octet].into()];
}

/// The name, peer and address of each remote.
fn remote_rows(node: &TestDaemon) -> Vec<String> {
    let remotes = node.model().remotes.values();
    let mut lines: Vec<_> =
        remotes.map(|remote| format!("{} {}", remote.spec, remote.addresses[0])).collect();
    lines.sort();
    lines
}

fn peer_names(node: &TestDaemon) -> Vec<String> {
    node.model().peers.keys().cloned().collect()
}

#[test]
fn cluster_members_become_peers_and_their_endpoints_are_imported() {
    let mut node = TestDaemon::new(OVERLAY_TOML);
    // Records may arrive before the view that has their host.
    node.set_records(2, records(5000, &[("web", 20), ("db", 21)]));
    assert!(remote_rows(&node).is_empty());
    node.set_view(node.view(&[1, 2, 3]));
    assert_eq!(peer_names(&node), ["host-2", "host-3"]);
    assert_refused(node.daemon.remove(Kind::Peer, "host-2"), "`heddle cluster rm`");
    node.set_records(3, records(5000, &[("web", 30), ("own", 9)]));
    let expected = [
        "`db` on `host-2` 10.9.0.21/24",
        "`web` on `host-2` 10.9.0.20/24",
        "`web` on `host-3` 10.9.0.30/24",
    ];
    assert_eq!(remote_rows(&node), expected, "a remote with a local address is rejected");
    node.set_records(2, records(5000, &[("web", 22)]));
    assert_eq!(remote_rows(&node), ["`web` on `host-2` 10.9.0.22/24", expected[2]]);

    let restarted = node.after_crash(OVERLAY_TOML).unwrap();
    assert_eq!((peer_names(&restarted), remote_rows(&restarted).len()), (peer_names(&node), 0));
    node.set_view(node.view(&[1, 3]));
    assert_eq!([peer_names(&node), remote_rows(&node)], [["host-3"], [expected[2]]]);
    node.set_view(View::default());
    assert!(peer_names(&node).is_empty() && remote_rows(&node).is_empty());
}

/// Starts a daemon in a cluster of these hosts, with the remote endpoint `web` on host 2.
fn with_remote_endpoint(hosts: &[u8]) -> TestDaemon {
    let mut node = TestDaemon::member_of(hosts, OVERLAY_TOML);
    node.set_records(2, records(5000, &[("web", 20)]));
    node
}

#[test]
fn member_with_new_address_keeps_its_peer_and_remotes() {
    // In the first case one member changes its address; in the second, two members swap theirs.
    for last_octets in [[67, 3], [3, 2]] {
        let mut node = with_remote_endpoint(&[1, 2, 3]);
        node.edit_view(|view| {
            (2..).zip(last_octets).for_each(|(host, octet)| move_member(view, host, octet))
        });
        let addresses = node.model().peers.values().map(|peer| peer.address);
        assert!(addresses.eq(last_octets.map(|octet| IpAddr::from([192, 0, 2, octet]))));
        assert_eq!(remote_rows(&node), ["`web` on `host-2` 10.9.0.20/24"]);
    }
}

#[test]
fn dead_host_stays_dead_across_hot_restart_until_it_is_alive() {
    let mut node = with_remote_endpoint(&[1, 2]);
    node.set_liveness(2, Liveness::Dead);
    let mut restarted = node.after_hot_restart(OVERLAY_TOML);
    restarted.resync();
    for (liveness, count) in [(Liveness::Suspect, 0), (Liveness::Alive, 1)] {
        restarted.set_liveness(2, liveness);
        assert_eq!(remote_rows(&restarted).len(), count);
    }
}

#[test]
fn node_info_has_listen_and_advertised_addresses() {
    let advertise_line = "advertise = \"198.51.100.7\"";
    for (listen, advertise, expected) in [
        (None, "", "192.0.2.1:7946 192.0.2.1:7946 [192.0.2.1]"),
        (None, advertise_line, "192.0.2.1:7946 198.51.100.7:7946 [198.51.100.7]"),
        (Some("192.0.2.1:7000"), advertise_line, "192.0.2.1:7000 198.51.100.7:7000 [198.51.100.7]"),
        (Some("203.0.113.5"), advertise_line, "203.0.113.5:7946 203.0.113.5:7946 [198.51.100.7]"),
    ] {
        let cluster_toml = listen.map(|listen| format!("[cluster]\nlisten = {listen:?}\n"));
        let toml_head = format!("{}[underlay]\n{advertise}", cluster_toml.unwrap_or_default());
        let node = TestDaemon::new(&OVERLAY_TOML.replace("[underlay]", &toml_head));
        let NodeInfo { listen, address, underlay, .. } = node.daemon.node_info().unwrap();
        assert_eq!(format!("{listen} {address} {underlay:?}"), expected);
    }
}

#[test]
fn moved_endpoint_is_applied_once_its_old_host_withdraws_it() {
    let mut node = with_remote_endpoint(&[1, 2, 3]);
    node.set_records(3, records(5000, &[("web", 20), ("db", 21)]));
    assert_eq!(remote_rows(&node)[1], "`web` on `host-2` 10.9.0.20/24");
    node.set_records(2, records(5000, &[]));
    assert_eq!(remote_rows(&node)[1], "`web` on `host-3` 10.9.0.20/24");
    node.add(Kind::Endpoint, endpoint_at("far", "here", "10.9.0.30/24"));
    node.set_records(2, records(5000, &[("here", 30)]));
    assert_eq!(remote_rows(&node).len(), 2);
    node.daemon.remove(Kind::Endpoint, "here").unwrap();
    node.daemon.maintain_cluster();
    assert_eq!(remote_rows(&node).len(), 3);
}

#[test]
fn removing_a_network_removes_its_remote_endpoints() {
    let mut node = TestDaemon::member_of(&[1, 2], OVERLAY_TOML);
    let network =
        json!({ "name": "db", "driver": "overlay", "vni": 6000, "subnets": ["10.9.0.0/24"] });
    node.add(Kind::Network, network);
    node.set_records(2, [records(5000, &[("web", 20)]), records(6000, &[("db", 21)])].concat());
    assert_eq!(remote_rows(&node).len(), 2);
    node.add(Kind::Endpoint, memory_endpoint("db", "on-it"));
    let error = node.daemon.remove(Kind::Network, "db").unwrap_err().to_string();
    assert!(error.contains("(endpoint `on-it`)") && remote_rows(&node).len() == 2, "{error}");
    node.daemon.remove(Kind::Endpoint, "on-it").unwrap();
    node.daemon.remove(Kind::Network, "db").unwrap();
    assert_eq!(remote_rows(&node), ["`web` on `host-2` 10.9.0.20/24"]);
    let (underlay, _) = OVERLAY_TOML.split_once("[[network]]").unwrap();
    node.configure(underlay);
    assert_eq!(node.daemon.reload().unwrap().left_out, [""; 0]);
    node.configure(OVERLAY_TOML);
    node.daemon.reload().unwrap();
    assert_eq!(remote_rows(&node), ["`web` on `host-2` 10.9.0.20/24"]);
}

#[test]
fn cluster_network_is_created_locally_for_its_first_endpoint() {
    let mut node = TestDaemon::member_of(&[1, 2], OVERLAY_TOML);
    let networks = [("db", 7000, "10.8.0.0/24")];
    node.set_networks(&networks);
    let inspected = node.daemon.inspect(Kind::Network, "db").unwrap();
    assert_eq!((&inspected["origin"], &inspected["vni"]), (&json!("cluster"), &json!(7000)));
    let needed_grant = |body| node.daemon.required_allocation(Kind::Endpoint, &body);
    let lease = AllocRequest::Lease { network: "db".to_owned(), v6: false };
    assert_eq!(needed_grant(memory_endpoint("db", "x")), Some(lease));
    let address = IpAddr::from([10, 8, 0, 9]);
    let claim = AllocRequest::Claim { network: "db".to_owned(), address };
    assert_eq!(needed_grant(endpoint_at("db", "x", address)), Some(claim));
    assert_eq!(needed_grant(memory_endpoint("nowhere", "x")), None);

    node.add(Kind::Endpoint, memory_endpoint("db", "x"));
    let db_settings = |node: &TestDaemon| {
        let network = node.model().networks.get("db")?;
        Some((network.vni.unwrap().to_u32(), network.spec.internal))
    };
    assert_eq!(db_settings(&node), Some((7000, true)));
    node.set_records(2, records(7000, &[("web", 20)]));
    assert_eq!(remote_rows(&node), ["`web` on `host-2` 10.9.0.20/24"; 0], "it is in no subnet");
    node.set_networks(&[]);
    assert!(db_settings(&node).is_some(), "an endpoint is on it");
    node.set_networks(&networks);
    node.daemon.remove(Kind::Endpoint, "x").unwrap();
    node.set_networks(&[]);
    assert_eq!(db_settings(&node), None);
}

#[test]
fn configured_network_without_vni_takes_the_cluster_assigned_vni() {
    let config = OVERLAY_TOML.replace("vni = 5000\n", "");
    let mut node = TestDaemon::member_of(&[1, 2], &config);
    let vni_of_far = |node: &TestDaemon| node.model().networks["far"].vni;
    assert_eq!(vni_of_far(&node).unwrap().to_u32(), 4096);
    node.set_networks(&[("far", 7000, "10.9.0.0/24")]);
    assert_eq!(vni_of_far(&node).unwrap().to_u32(), 7000);
    node.set_records(2, records(7000, &[("web", 20)]));
    assert_eq!(remote_rows(&node), ["`web` on `host-2` 10.9.0.20/24"]);
    node.configure(OVERLAY_TOML);
    node.daemon.reload().unwrap();
    assert_eq!(vni_of_far(&node).unwrap().to_u32(), 5000, "the file's VNI wins");
}

#[test]
fn endpoints_of_a_dead_host_are_removed_until_it_returns() {
    let mut node = with_remote_endpoint(&[1, 2, 3]);
    node.set_records(3, records(5000, &[("db", 21), ("web", 20)]));
    let all_remotes = ["`db` on `host-3` 10.9.0.21/24", "`web` on `host-2` 10.9.0.20/24"];
    let mut set_liveness = |liveness| {
        node.set_liveness(2, liveness);
        assert_eq!(peer_names(&node), ["host-2", "host-3"]);
        remote_rows(&node)
    };
    assert_eq!(set_liveness(Liveness::Suspect), all_remotes);
    assert_eq!(set_liveness(Liveness::Dead), [all_remotes[0], "`web` on `host-3` 10.9.0.20/24"]);
    // The moved endpoint stays on its new host until that host withdraws it.
    assert_eq!(set_liveness(Liveness::Alive).len(), 2);
    node.set_liveness(3, Liveness::Dead);
    assert_eq!(remote_rows(&node), [all_remotes[1]]);
    node.set_liveness(3, Liveness::Alive);
    assert_eq!(remote_rows(&node), all_remotes);
}

/// Host 2 has `web` and `db`, and was just declared dead. Its kernel may still forward.
fn with_silent_host() -> TestDaemon {
    let mut node = TestDaemon::member_of(&[1, 2, 3], OVERLAY_TOML);
    node.set_records(2, records(5000, &[("db", 21), ("web", 20)]));
    node.daemon.apply_cluster_events([ClusterEvent::Liveness(HostId(2), Liveness::Dead)]);
    assert_eq!(remote_rows(&node).len(), 2);
    node
}

#[test]
fn a_dead_host_loses_its_names_at_once_and_its_endpoints_if_its_data_path_does_not_answer() {
    let mut node = with_silent_host();
    let names = Vec::from_iter(protocols::dns::list(node.model()).map(|(_, name, _)| name));
    assert_eq!(names, ["own"]);
    let remote_counts = [(); 4].map(|()| {
        node.daemon.maintain_cluster();
        remote_rows(&node).len()
    });
    assert_eq!(remote_counts, [2, 2, 2, 0]);
}

#[test]
fn a_live_host_takes_over_an_address_or_a_name_of_a_silent_host_at_once() {
    for (moved, row) in [
        (("other", 20), "`other` on `host-3` 10.9.0.20/24"),
        (("web", 30), "`web` on `host-3` 10.9.0.30/24"),
    ] {
        let mut node = with_silent_host();
        node.set_records(3, records(5000, &[moved]));
        assert_eq!(remote_rows(&node), ["`db` on `host-2` 10.9.0.21/24", row]);
        node.set_records(3, []);
        node.daemon.reload().unwrap();
        assert_eq!(remote_rows(&node).len(), 1, "a replaced endpoint returns only with its host");
        node.set_liveness(2, Liveness::Alive);
        assert_eq!(remote_rows(&node).len(), 2);
    }
}

#[test]
fn a_local_endpoint_takes_over_an_address_of_a_silent_host() {
    let mut node = with_silent_host();
    let body = json!({ "name": "new", "network": "far", "kind": "memory", "address": "10.9.0.20" });
    node.daemon.create(Kind::Endpoint, body).unwrap();
    assert_eq!(remote_rows(&node), ["`db` on `host-2` 10.9.0.21/24"]);
}

#[test]
fn probe_timeout_is_not_counted_for_a_removed_endpoint_or_dead_host() {
    let mut node = TestDaemon::member_of(&[1, 2, 3, 4], OVERLAY_TOML);
    for host in 2..=4 {
        node.set_records(host.into(), records(5000, &[("web", 10 * host), ("db", 10 * host + 1)]));
    }
    node.set_records(2, []);
    node.set_liveness(3, Liveness::Dead);
    let started_at = Instant::now();
    let attempts = std::iter::from_fn(|| {
        node.daemon
            .next_reachability_probe()
            .inspect(|due| node.daemon.run_reachability_probes(*due))
    });
    let attempts: Vec<_> =
        attempts.take(100).map(|due| due.saturating_duration_since(started_at)).collect();
    assert!(attempts.len() < 40, "{attempts:?}");
    assert!(attempts[attempts.len() - 1] < Duration::from_secs(13), "{attempts:?}");
    assert_eq!(node.daemon.unreachable_endpoint_count(), 1);
    assert_eq!(node.daemon.convergence_times().count(), 0);
    node.set_liveness(3, Liveness::Alive);
    assert_eq!(
        node.daemon.next_reachability_probe(),
        None,
        "a returning host's endpoints are not probed"
    );
}

/// After an upgrade, a host's networks are synchronised one after the other.
#[test]
fn old_remote_endpoints_are_kept_until_their_network_has_synchronised() {
    let mut node = with_remote_endpoint(&[1, 2]);
    for (awaited, count) in [([5000].into(), 1), ([6000].into(), 0)] {
        let update = RemoteRecords { awaited, ..RemoteRecords::default() };
        node.daemon.apply_cluster_events([ClusterEvent::Said(HostId(2), update)]);
        assert_eq!(remote_rows(&node).len(), count);
    }
    assert!(node.daemon.cluster.state.hosts.records.is_empty());
}

#[test]
fn endpoints_of_a_conflicting_peer_are_applied_once_the_conflict_ends() {
    let mut node = TestDaemon::member_of(&[1, 2, 3], OVERLAY_TOML);
    node.edit_view(|view| move_member(view, 2, 3));
    node.set_records(2, records(5000, &[("web", 20)]));
    assert!(remote_rows(&node).is_empty());
    node.set_view(node.view(&[1, 2, 3]));
    assert_eq!(remote_rows(&node), ["`web` on `host-2` 10.9.0.20/24"]);
}

#[test]
fn endpoint_that_loses_an_address_conflict_gets_a_stable_new_address() {
    let mut node = TestDaemon::new(OVERLAY_TOML);
    node.add(Kind::Endpoint, memory_endpoint("far", "x"));
    let address_of = |node: &TestDaemon, name| node.model().endpoints[name].addresses[0].addr();
    let (old_address, static_address) = (address_of(&node, "x"), address_of(&node, "own"));
    node.daemon.switch_mut().inventory.yield_address("far", old_address);
    node.daemon.local.replan(&mut node.daemon.cluster.state).unwrap();
    let new_address = address_of(&node, "x");
    assert_ne!(new_address, old_address);
    assert_eq!(address_of(&node, "own"), static_address);
    node.daemon.local.replan(&mut node.daemon.cluster.state).unwrap();
    assert_eq!(address_of(&node, "x"), new_address);
}

#[test]
fn local_network_named_like_a_cluster_network_stays_local() {
    let mut node = TestDaemon::member_of(&[1, 2], OVERLAY_TOML);
    let bridge = json!({ "name": "db", "driver": "bridge", "subnets": ["10.8.0.0/24"] });
    node.add(Kind::Network, bridge);
    let app_network = ("app", 7002, "10.6.0.0/24");
    node.set_networks(&[("db", 7000, "10.8.0.0/24"), ("far", 7001, "10.7.0.0/24"), app_network]);
    for network in ["db", "far"] {
        assert_eq!(
            node.daemon.required_allocation(Kind::Endpoint, &memory_endpoint(network, "x")),
            None
        );
        assert_eq!(node.daemon.leave_cluster_network(network).unwrap(), None);
    }
    node.set_networks(&[]);
    assert!(node.model().networks.contains_key("db"));
    node.set_networks(&[app_network]);
    let result = node.daemon.create(Kind::Network, json!({ "name": "app", "driver": "bridge" }));
    assert_refused(result, "network `app` already exists in the cluster");
}

#[test]
fn thousands_of_remote_endpoints_are_added_and_removed_at_once() {
    const ENDPOINTS: u16 = 3_000;
    let config =
        OVERLAY_TOML.replace("10.9.0.0/24", "10.9.0.0/16").replace("10.9.0.9/24", "10.9.0.9");
    let mut node = TestDaemon::member_of(&[1, 2, 3], &config);
    let make_record = |host: u16, number: u16| {
        endpoint(5000, &format!("web-{number}"), (0x1000 * (host - 2) + number).to_be_bytes(), 16)
    };
    // The lowest addresses belong to the network, the gateway and a local endpoint.
    let records_event = |host: u16, end| {
        let records = (2..end).map(|number| make_record(host, number)).collect();
        ClusterEvent::Said(HostId(host.into()), RemoteRecords { records, ..Default::default() })
    };
    let started_at = Instant::now();
    node.daemon.apply_cluster_events([records_event(2, ENDPOINTS), records_event(3, ENDPOINTS)]);
    println!("figure: {} endpoints of other hosts in {:.2?}", 2 * ENDPOINTS, started_at.elapsed());
    let remote_count = |node: &TestDaemon| node.model().remotes.len();
    let per_host = usize::from(ENDPOINTS) - 2;
    assert_eq!(remote_count(&node), 2 * per_host - 1, "this host has the address of one");
    let assert_one_rejected = |node: &TestDaemon| {
        let rejected = node.daemon.cluster.topology.rejected_endpoints.keys();
        assert!(rejected.eq([&(HostId(2), "web-9".to_owned())]));
    };
    assert_one_rejected(&node);
    node.set_liveness(3, Liveness::Dead);
    assert_eq!(remote_count(&node), per_host - 1);
    node.daemon.apply_cluster_events([
        ClusterEvent::Liveness(HostId(3), Liveness::Alive),
        records_event(2, 9),
    ]);
    assert_eq!(remote_count(&node), per_host + 7);
    let time_event = |node: &mut TestDaemon, change: ClusterEvent| {
        let started_at = Instant::now();
        node.daemon.apply_cluster_events([change]);
        started_at.elapsed()
    };
    let bulk_time = time_event(&mut node, records_event(2, 200));
    assert_eq!(remote_count(&node), per_host + 198 - 1);
    // Take the fastest of several runs, since preemption on a busy machine can slow any single run.
    let time_removal = |_| {
        node.daemon.apply_cluster_events([records_event(2, 200)]);
        time_event(&mut node, records_event(2, 199))
    };
    let single_time = (0..5).map(time_removal).min().unwrap();
    assert_eq!(remote_count(&node), per_host + 197 - 1);
    println!("figure: many changes take {bulk_time:.2?}, and one alone {single_time:.2?}");
    assert!(single_time < bulk_time / 4, "a single change must not need a full plan");
    // The conflict with the local endpoint is not caught by validation, only by planning.
    assert_one_rejected(&node);
}

#[test]
fn existing_remote_endpoints_keep_their_addresses_in_a_bulk_update() {
    let mut node = TestDaemon::member_of(&[1, 2, 3], OVERLAY_TOML);
    let endpoints =
        |count| (0..count).map(|n| endpoint(5000, &format!("web-{n}"), [0, 20 + n], 24));
    let remote_counts = |node: &TestDaemon| {
        ["host-2", "host-3"]
            .map(|host| remote_rows(node).iter().filter(|r| r.contains(host)).count())
    };
    node.set_records(2, endpoints(20));
    node.set_liveness(2, Liveness::Dead);
    node.set_records(3, endpoints(20));
    node.set_liveness(2, Liveness::Alive);
    assert_eq!(remote_counts(&node), [0, 20]);
    node.set_records(3, endpoints(21));
    assert_eq!(remote_counts(&node), [0, 21]);
}

#[test]
fn rejected_peer_is_not_retried_until_the_model_changes() {
    let config = format!("{OVERLAY_TOML}[[peer]]\nname = \"old\"\naddress = \"192.0.2.2\"\n");
    let mut node = TestDaemon::member_of(&[1, 2, 3], &config);
    node.set_records(2, records(5000, &[("web-1", 20)]));
    let topology = &node.daemon.cluster.topology;
    assert_eq!((topology.rejected_peers.len(), topology.rejected_endpoints.len()), (1, 0));
    assert!(remote_rows(&node).is_empty());
    node.daemon.maintain_cluster();
    assert!(!node.daemon.cluster.state.should_retry_rejected, "a retry without a change");
}
