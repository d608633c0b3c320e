//! Tests of how the daemon applies cluster views and other hosts' records.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use cluster::ipam::allocator::{AllocRequest, NetworkDefinition};
use cluster::raft::view::View;
use cluster::records::{EndpointRecord, RemoteRecords};
use cluster::state::members::Member;
use cluster::{ClusterEvent, HostId, Liveness, NodeInfo, Role};
use config::{CLUSTER_PORT, Fingerprint};
use serde_json::json;

use crate::Kind;
use crate::testing::TestDaemon;

impl super::ClusterSync {
    pub(crate) fn set_view_for_test(&mut self, view: View) {
        self.shared.view = view;
    }
}

/// An underlay that waits for its device, a network over it, and an endpoint.
pub(super) const FAR: &str = "[underlay]\ndevice = \"nowhere\"\naddress = \"192.0.2.1\"\n\
                   [[network]]\nname = \"far\"\ndriver = \"overlay\"\nvni = 5000\n\
                   subnets = [\"10.9.0.0/24\"]\n\
                   [[port]]\nnetwork = \"far\"\nname = \"own\"\nkind = \"memory\"\n\
                   address = \"10.9.0.9/24\"\n";

/// The member `host-NUMBER` at 192.0.2.NUMBER, with protocol version 1.
pub(super) fn member(world: &TestDaemon, number: u8, is_local: bool) -> (HostId, Member) {
    let (name, ip) = (format!("host-{number}"), IpAddr::from([192, 0, 2, number]));
    let fingerprint = if is_local { world.daemon.fingerprint() } else { Fingerprint([number; 32]) };
    let (role, address, underlay) = (Role::Worker, (ip, CLUSTER_PORT).into(), vec![ip]);
    (HostId(number.into()), Member { name, role, address, underlay, fingerprint, version: 1 })
}

/// A view with these members. The local host is host 1.
fn view(world: &TestDaemon, hosts: &[u8]) -> ClusterEvent {
    let member = |&number: &u8| member(world, number, number == 1);
    ClusterEvent::Cluster(View { members: hosts.iter().map(member).collect(), ..View::default() })
}

/// Adds cluster networks to a view.
fn with_networks(view: ClusterEvent, networks: &[(&str, u32, &str)]) -> ClusterEvent {
    let ClusterEvent::Cluster(view) = view else { panic!("{view:?}") };
    let network = |&(name, vni, subnet): &(&str, u32, &str)| NetworkDefinition {
        name: name.to_owned(),
        vni,
        subnets: vec![subnet.parse().unwrap()],
        settings: json!({ "internal": true }).to_string(),
    };
    ClusterEvent::Cluster(View { networks: networks.iter().map(network).collect(), ..view })
}

/// An event that replaces a host's records by these endpoints.
fn records_event(host: u64, records: Vec<EndpointRecord>) -> ClusterEvent {
    ClusterEvent::Said(
        HostId(host),
        RemoteRecords { records: records.into_iter().collect(), ..RemoteRecords::default() },
    )
}

/// One endpoint record for each name and last address octet.
fn records(vni: u32, endpoints: &[(&str, u8)]) -> Vec<EndpointRecord> {
    let record = |&(name, last_octet): &(&str, u8)| EndpointRecord {
        vni,
        name: name.to_owned(),
        aliases: vec![format!("also-{name}")],
        addresses: vec![format!("10.9.0.{last_octet}/24").parse().unwrap()],
        mac: format!("02:42:0a:09:00:{last_octet:02x}"),
    };
    endpoints.iter().map(record).collect()
}

/// The name, peer and address of each remote.
fn remotes(world: &TestDaemon) -> Vec<String> {
    let model = world.daemon.switch().inventory.model();
    let describe = |remote: &model::Remote| format!("{} {}", remote.spec, remote.addresses[0]);
    let mut all: Vec<_> = model.remotes.values().map(|remote| describe(remote)).collect();
    all.sort();
    all
}

fn peers(world: &TestDaemon) -> Vec<String> {
    world.daemon.switch().inventory.model().peers.keys().cloned().collect()
}

#[test]
fn members_become_peers_and_their_endpoints_remotes() {
    let mut world = TestDaemon::new(FAR);
    let all = view(&world, &[1, 2, 3]);
    // Records may arrive before the view that has their host.
    world.daemon.follow_cluster([records_event(2, records(5000, &[("web", 20), ("db", 21)]))]);
    assert!(remotes(&world).is_empty());
    world.daemon.follow_cluster([all]);
    assert_eq!(peers(&world), ["host-2", "host-3"]);
    let refused = world.daemon.remove(Kind::Peer, "host-2").unwrap_err().to_string();
    assert!(refused.contains("`heddle cluster rm`"), "{refused}");
    world.daemon.follow_cluster([records_event(3, records(5000, &[("web", 30), ("own", 9)]))]);
    let three = [
        "`db` on `host-2` 10.9.0.21/24",
        "`web` on `host-2` 10.9.0.20/24",
        "`web` on `host-3` 10.9.0.30/24",
    ];
    assert_eq!(remotes(&world), three, "a remote with a local address is rejected");
    world.daemon.follow_cluster([records_event(2, records(5000, &[("web", 22)]))]);
    assert_eq!(remotes(&world), ["`web` on `host-2` 10.9.0.22/24", three[2]]);

    let next = world.after_crash(FAR).unwrap();
    assert_eq!((peers(&next), remotes(&next).len()), (peers(&world), 0));
    let fewer = view(&world, &[1, 3]);
    world.daemon.follow_cluster([fewer]);
    assert_eq!(
        (peers(&world), remotes(&world)),
        (vec!["host-3".to_owned()], vec![three[2].to_owned()])
    );
    world.daemon.follow_cluster([ClusterEvent::Cluster(View::default())]);
    assert!(peers(&world).is_empty() && remotes(&world).is_empty());
}

#[test]
fn member_with_new_address_keeps_its_peer_and_remotes() {
    let mut world = TestDaemon::new(FAR);
    let all = view(&world, &[1, 2]);
    world.daemon.follow_cluster([all, records_event(2, records(5000, &[("web", 20)]))]);
    let ClusterEvent::Cluster(mut moved) = view(&world, &[1, 2]) else { panic!("no view") };
    let member = moved.members.get_mut(&HostId(2)).unwrap();
    member.underlay = vec![[192, 0, 2, 67].into()];
    world.daemon.follow_cluster([ClusterEvent::Cluster(moved)]);
    let model = world.daemon.switch().inventory.model();
    assert_eq!(model.peers["host-2"].spec.address, IpAddr::from([192, 0, 2, 67]));
    assert_eq!(remotes(&world), ["`web` on `host-2` 10.9.0.20/24"]);
}

#[test]
fn members_can_swap_underlay_addresses() {
    let mut world = TestDaemon::new(FAR);
    let all = view(&world, &[1, 2, 3]);
    world.daemon.follow_cluster([all, records_event(2, records(5000, &[("web", 20)]))]);
    let ClusterEvent::Cluster(mut moved) = view(&world, &[1, 2, 3]) else { panic!("no view") };
    for (host, last_octet) in [(2, 3), (3, 2)] {
        moved.members.get_mut(&HostId(host)).unwrap().underlay =
            vec![[192, 0, 2, last_octet].into()];
    }
    world.daemon.follow_cluster([ClusterEvent::Cluster(moved)]);
    let peers = world.daemon.switch().inventory.model().peers.values();
    assert!(peers.map(|peer| peer.spec.address.to_string()).eq(["192.0.2.3", "192.0.2.2"]));
    assert_eq!(remotes(&world), ["`web` on `host-2` 10.9.0.20/24"]);
}

#[test]
fn dead_host_stays_dead_across_hot_restart_until_it_is_alive() {
    let mut world = TestDaemon::new(FAR);
    let all = view(&world, &[1, 2]);
    world.daemon.follow_cluster([all, records_event(2, records(5000, &[("web", 20)]))]);
    world.daemon.follow_cluster([ClusterEvent::Liveness(HostId(2), Liveness::Dead)]);
    let mut next = world.after_hot_restart(FAR);
    next.daemon.cluster.resync(&mut next.daemon.local);
    for (liveness, count) in [(Liveness::Suspect, 0), (Liveness::Alive, 1)] {
        next.daemon.follow_cluster([ClusterEvent::Liveness(HostId(2), liveness)]);
        assert_eq!(remotes(&next).len(), count);
    }
}

#[test]
fn node_info_has_listen_and_advertised_addresses() {
    let node_addresses = |cluster: &str, advertise: &str| {
        let underlay = format!("[underlay]\n{advertise}");
        let world =
            TestDaemon::new(&format!("{cluster}\n{}", FAR.replace("[underlay]", &underlay)));
        let NodeInfo { listen, address, underlay, .. } = world.daemon.introduction().unwrap();
        assert_eq!(underlay.len(), 1);
        [listen.to_string(), address.to_string(), underlay[0].to_string()]
    };
    let (own, nat) = ("192.0.2.1", "198.51.100.7");
    let with_default_port = |ip: &str| format!("{ip}:7946");
    assert_eq!(
        node_addresses("", ""),
        [with_default_port(own), with_default_port(own), own.to_owned()]
    );
    let advertise = format!("advertise = \"{nat}\"");
    assert_eq!(
        node_addresses("", &advertise),
        [with_default_port(own), with_default_port(nat), nat.to_owned()]
    );
    let port = "[cluster]\nlisten = \"192.0.2.1:7000\"";
    let with_port = [format!("{own}:7000"), format!("{nat}:7000"), nat.to_owned()];
    assert_eq!(node_addresses(port, &advertise), with_port);
    let separate_listen = "[cluster]\nlisten = \"203.0.113.5\"";
    let with_separate_listen =
        [with_default_port("203.0.113.5"), with_default_port("203.0.113.5"), nat.to_owned()];
    assert_eq!(node_addresses(separate_listen, &advertise), with_separate_listen);
}

#[test]
fn moved_endpoint_is_applied_once_its_old_host_withdraws_it() {
    let mut world = TestDaemon::new(FAR);
    let all = view(&world, &[1, 2, 3]);
    world.daemon.follow_cluster([all]);
    let advertise = |world: &mut TestDaemon, host, endpoints: &[(&str, u8)]| {
        world.daemon.follow_cluster([records_event(host, records(5000, endpoints))]);
    };
    advertise(&mut world, 2, &[("web", 20)]);
    advertise(&mut world, 3, &[("web", 20), ("db", 21)]);
    assert_eq!(remotes(&world)[1], "`web` on `host-2` 10.9.0.20/24");
    advertise(&mut world, 2, &[]);
    assert_eq!(remotes(&world)[1], "`web` on `host-3` 10.9.0.20/24");
    let here = json!({
        "network": "far", "name": "here", "kind": "memory", "address": "10.9.0.30/24",
    });
    world.daemon.create(Kind::Endpoint, here).unwrap();
    advertise(&mut world, 2, &[("here", 30)]);
    assert_eq!(remotes(&world).len(), 2);
    world.daemon.remove(Kind::Endpoint, "here").unwrap();
    world.daemon.fit_in();
    assert_eq!(remotes(&world).len(), 3);
}

#[test]
fn removing_a_network_removes_its_cluster_remotes() {
    let mut world = TestDaemon::new(FAR);
    let all = view(&world, &[1, 2]);
    world.daemon.follow_cluster([all]);
    let network = json!({
        "name": "db", "driver": "overlay", "vni": 6000, "subnets": ["10.9.0.0/24"],
    });
    world.daemon.create(Kind::Network, network).unwrap();
    let both = [records(5000, &[("web", 20)]), records(6000, &[("db", 21)])].concat();
    world.daemon.follow_cluster([records_event(2, both)]);
    assert_eq!(remotes(&world).len(), 2);
    let endpoint = json!({ "network": "db", "name": "on-it", "kind": "memory" });
    world.daemon.create(Kind::Endpoint, endpoint).unwrap();
    let in_use = world.daemon.remove(Kind::Network, "db").unwrap_err().to_string();
    assert!(in_use.contains("(on-it)") && remotes(&world).len() == 2, "{in_use}");
    world.daemon.remove(Kind::Endpoint, "on-it").unwrap();
    world.daemon.remove(Kind::Network, "db").unwrap();
    assert_eq!(remotes(&world), ["`web` on `host-2` 10.9.0.20/24"]);
    let (underlay, _) = FAR.split_once("[[network]]").unwrap();
    world.configure(underlay);
    assert_eq!(world.daemon.reload().unwrap().left_out, [""; 0]);
    world.configure(FAR);
    world.daemon.reload().unwrap();
    assert_eq!(remotes(&world), ["`web` on `host-2` 10.9.0.20/24"]);
}

#[test]
fn cluster_network_is_created_locally_for_its_first_endpoint() {
    let mut world = TestDaemon::new(FAR);
    let networks = [("db", 7000, "10.8.0.0/24")];
    let all = with_networks(view(&world, &[1, 2]), &networks);
    world.daemon.follow_cluster([all]);
    let inspected = world.daemon.inspect(Kind::Network, "db").unwrap();
    assert_eq!((&inspected["origin"], &inspected["vni"]), (&json!("cluster"), &json!(7000)));
    let endpoint = json!({ "network": "db", "name": "x", "kind": "memory" });
    let v4 = AllocRequest::Lease { network: "db".to_owned(), v6: false };
    assert_eq!(world.daemon.needs(Kind::Endpoint, &endpoint), Some(v4));
    let fixed = json!({ "network": "db", "name": "x", "kind": "memory", "address": "10.8.0.9" });
    let address = IpAddr::from([10, 8, 0, 9]);
    let claim = AllocRequest::Claim { network: "db".to_owned(), address };
    assert_eq!(world.daemon.needs(Kind::Endpoint, &fixed), Some(claim));
    let elsewhere = json!({ "network": "nowhere", "name": "x", "kind": "memory" });
    assert_eq!(world.daemon.needs(Kind::Endpoint, &elsewhere), None);

    world.daemon.create(Kind::Endpoint, endpoint).unwrap();
    let network = |world: &TestDaemon| {
        let model = world.daemon.switch().inventory.model();
        model
            .networks
            .get("db")
            .map(|network| (network.vni.unwrap().to_u32(), network.spec.internal))
    };
    assert_eq!(network(&world), Some((7000, true)));
    world.daemon.follow_cluster([records_event(2, records(7000, &[("web", 20)]))]);
    assert_eq!(remotes(&world), ["`web` on `host-2` 10.9.0.20/24"; 0], "it is in no subnet");
    let none = view(&world, &[1, 2]);
    world.daemon.follow_cluster([none]);
    assert!(network(&world).is_some(), "an endpoint is on it");
    let all = with_networks(view(&world, &[1, 2]), &networks);
    world.daemon.follow_cluster([all]);
    world.daemon.remove(Kind::Endpoint, "x").unwrap();
    let none = view(&world, &[1, 2]);
    world.daemon.follow_cluster([none]);
    assert_eq!(network(&world), None);
}

#[test]
fn file_network_without_vni_takes_the_cluster_assigned_vni() {
    let open = FAR.replace("vni = 5000\n", "");
    let mut world = TestDaemon::new(&open);
    let vni = |world: &TestDaemon| world.daemon.switch().inventory.model().networks["far"].vni;
    assert_eq!(vni(&world).unwrap().to_u32(), 4096);
    let all = with_networks(view(&world, &[1, 2]), &[("far", 7000, "10.9.0.0/24")]);
    world.daemon.follow_cluster([all]);
    assert_eq!(vni(&world).unwrap().to_u32(), 7000);
    world.daemon.follow_cluster([records_event(2, records(7000, &[("web", 20)]))]);
    assert_eq!(remotes(&world), ["`web` on `host-2` 10.9.0.20/24"]);
    world.configure(FAR);
    world.daemon.reload().unwrap();
    assert_eq!(vni(&world).unwrap().to_u32(), 5000, "the file's VNI wins");
}

#[test]
fn dead_host_remotes_are_removed_until_it_returns() {
    let mut world = TestDaemon::new(FAR);
    let all = view(&world, &[1, 2, 3]);
    world.daemon.follow_cluster([all]);
    world.daemon.follow_cluster([records_event(2, records(5000, &[("web", 20)]))]);
    world.daemon.follow_cluster([records_event(3, records(5000, &[("db", 21), ("web", 20)]))]);
    let before = ["`db` on `host-3` 10.9.0.21/24", "`web` on `host-2` 10.9.0.20/24"];
    let mut set_liveness = |liveness| {
        world.daemon.follow_cluster([ClusterEvent::Liveness(HostId(2), liveness)]);
        assert_eq!(peers(&world), ["host-2", "host-3"]);
        remotes(&world)
    };
    assert_eq!(set_liveness(Liveness::Suspect), before);
    assert_eq!(set_liveness(Liveness::Dead), [before[0], "`web` on `host-3` 10.9.0.20/24"]);
    // The moved endpoint stays on its new host until that host withdraws it.
    assert_eq!(set_liveness(Liveness::Alive).len(), 2);
    world.daemon.follow_cluster([ClusterEvent::Liveness(HostId(3), Liveness::Dead)]);
    assert_eq!(remotes(&world), [before[1]]);
    world.daemon.follow_cluster([ClusterEvent::Liveness(HostId(3), Liveness::Alive)]);
    assert_eq!(remotes(&world), before);
}

#[test]
fn probe_counts_as_unanswered_only_for_existing_endpoint_on_live_host() {
    let mut world = TestDaemon::new(FAR);
    let all = view(&world, &[1, 2, 3, 4]);
    let of = |host: u8| {
        records_event(host.into(), records(5000, &[("web", 10 * host), ("db", 10 * host + 1)]))
    };
    world.daemon.follow_cluster([all, of(2), of(3), of(4)]);
    world.daemon.follow_cluster([
        records_event(2, Vec::new()),
        ClusterEvent::Liveness(HostId(3), Liveness::Dead),
    ]);
    let started = Instant::now();
    let attempts =
        std::iter::from_fn(|| world.daemon.next_greeting().inspect(|due| world.daemon.greet(*due)));
    let attempts: Vec<_> =
        attempts.take(100).map(|due| due.saturating_duration_since(started)).collect();
    assert!(
        attempts.len() < 40 && attempts[attempts.len() - 1] < Duration::from_secs(13),
        "{attempts:?}"
    );
    assert_eq!(
        (world.daemon.unreached_in_cluster(), world.daemon.delays_of_cluster().count()),
        (1, 0)
    );
    world.daemon.follow_cluster([ClusterEvent::Liveness(HostId(3), Liveness::Alive)]);
    assert_eq!(world.daemon.next_greeting(), None, "a returning host's endpoints are not probed");
}

/// After an upgrade, a host's networks are synchronised one after the other.
#[test]
fn records_of_an_awaited_network_stay_until_it_is_synchronised() {
    let mut world = TestDaemon::new(FAR);
    let all = view(&world, &[1, 2]);
    world.daemon.follow_cluster([all, records_event(2, records(5000, &[("web", 20)]))]);
    for (awaited, left) in [([5000].into(), 1), ([6000].into(), 0)] {
        world.daemon.follow_cluster([ClusterEvent::Said(
            HostId(2),
            RemoteRecords { awaited, ..RemoteRecords::default() },
        )]);
        assert_eq!(remotes(&world).len(), left);
    }
    assert!(world.daemon.cluster.remote_records.is_empty());
}

#[test]
fn records_of_a_rejected_peer_apply_once_it_is_accepted() {
    let mut world = TestDaemon::new(FAR);
    let all = view(&world, &[1, 2, 3]);
    world.daemon.follow_cluster([all]);
    let ClusterEvent::Cluster(mut moved) = view(&world, &[1, 2, 3]) else { panic!("no view") };
    moved.members.get_mut(&HostId(2)).unwrap().underlay = vec![[192, 0, 2, 3].into()];
    world.daemon.follow_cluster([
        ClusterEvent::Cluster(moved),
        records_event(2, records(5000, &[("web", 20)])),
    ]);
    assert!(remotes(&world).is_empty());
    let back = view(&world, &[1, 2, 3]);
    world.daemon.follow_cluster([back]);
    assert_eq!(remotes(&world), ["`web` on `host-2` 10.9.0.20/24"]);
}

#[test]
fn yielded_address_is_replaced_by_a_stable_new_one() {
    let mut world = TestDaemon::new(FAR);
    let chosen = json!({ "network": "far", "name": "x", "kind": "memory" });
    world.daemon.create(Kind::Endpoint, chosen).unwrap();
    let address = |world: &TestDaemon, name| {
        let model = world.daemon.switch().inventory.model();
        model.endpoints[name].addresses[0].addr()
    };
    let (x, own) = (address(&world, "x"), address(&world, "own"));
    world.daemon.switch_mut().inventory.yield_address("far", x);
    world.daemon.local.replan(&mut world.daemon.cluster).unwrap();
    let next = address(&world, "x");
    assert_ne!(next, x);
    assert_eq!(address(&world, "own"), own);
    world.daemon.local.replan(&mut world.daemon.cluster).unwrap();
    assert_eq!(address(&world, "x"), next);
}

#[test]
fn local_network_with_a_cluster_network_name_stays_local() {
    let mut world = TestDaemon::new(FAR);
    let bridge = json!({ "name": "db", "driver": "bridge", "subnets": ["10.8.0.0/24"] });
    world.daemon.create(Kind::Network, bridge).unwrap();
    let all = with_networks(
        view(&world, &[1, 2]),
        &[("db", 7000, "10.8.0.0/24"), ("far", 7001, "10.7.0.0/24"), ("app", 7002, "10.6.0.0/24")],
    );
    world.daemon.follow_cluster([all]);
    for network in ["db", "far"] {
        let endpoint = json!({ "network": network, "name": "x", "kind": "memory" });
        assert_eq!(world.daemon.needs(Kind::Endpoint, &endpoint), None);
        assert_eq!(world.daemon.give_up(network).unwrap(), None);
    }
    let none = view(&world, &[1, 2]);
    world.daemon.follow_cluster([none]);
    assert!(world.daemon.switch().inventory.model().networks.contains_key("db"));
    let all = with_networks(view(&world, &[1, 2]), &[("app", 7002, "10.6.0.0/24")]);
    world.daemon.follow_cluster([all]);
    let again = json!({ "name": "app", "driver": "bridge" });
    let refused = world.daemon.create(Kind::Network, again).unwrap_err().to_string();
    assert!(refused.contains("network `app` is already defined by the cluster"), "{refused}");
}

#[test]
fn thousands_of_remote_endpoints_are_added_and_removed_at_once() {
    const ENDPOINTS: u16 = 3_000;
    let wide = FAR.replace("10.9.0.0/24", "10.9.0.0/16").replace("10.9.0.9/24", "10.9.0.9");
    let mut world = TestDaemon::new(&wide);
    let all = view(&world, &[1, 2, 3]);
    let endpoint = |host: u64, number: u16| {
        let [high, low] = number.to_be_bytes();
        let address = format!("10.9.{}.{low}/16", 16 * (host - 2) + u64::from(high));
        EndpointRecord {
            vni: 5000,
            name: format!("web-{number}"),
            aliases: Vec::new(),
            addresses: vec![address.parse().unwrap()],
            mac: format!("02:42:0a:{host:02x}:{high:02x}:{low:02x}"),
        }
    };
    // The lowest addresses belong to the network, the gateway and a local endpoint.
    let records =
        |host, many: u16| records_event(host, (2..many).map(|n| endpoint(host, n)).collect());
    let started = Instant::now();
    world.daemon.follow_cluster([all, records(2, ENDPOINTS), records(3, ENDPOINTS)]);
    println!("figure: {} endpoints of other hosts in {:.2?}", 2 * ENDPOINTS, started.elapsed());
    let count = |world: &TestDaemon| world.daemon.switch().inventory.model().remotes.len();
    let each = usize::from(ENDPOINTS) - 2;
    assert_eq!(count(&world), 2 * each - 1, "this host has the address of one");
    let is_rejected = |world: &TestDaemon, name: &str| {
        world.daemon.cluster.rejected_endpoints.contains_key(&(HostId(2), name.to_owned()))
    };
    assert!(is_rejected(&world, "web-9") && world.daemon.cluster.rejected_endpoints.len() == 1);
    world.daemon.follow_cluster([ClusterEvent::Liveness(HostId(3), Liveness::Dead)]);
    assert_eq!(count(&world), each - 1);
    world
        .daemon
        .follow_cluster([ClusterEvent::Liveness(HostId(3), Liveness::Alive), records(2, 9)]);
    assert_eq!(count(&world), each + 7);
    let time = |world: &mut TestDaemon, event: ClusterEvent| {
        let started = Instant::now();
        world.daemon.follow_cluster([event]);
        started.elapsed()
    };
    let bulk_time = time(&mut world, records(2, 200));
    assert_eq!(count(&world), each + 198 - 1);
    // The fastest of several: on a busy machine, preemption can lengthen any of them.
    let removal = |_| {
        world.daemon.follow_cluster([records(2, 200)]);
        time(&mut world, records(2, 199))
    };
    let single_time = (0..5).map(removal).min().unwrap();
    assert_eq!(count(&world), each + 197 - 1);
    println!("figure: many changes take {bulk_time:.2?}, and one alone {single_time:.2?}");
    assert!(single_time < bulk_time / 4, "a single change must not need a full plan");
    // Only planning detects the conflict with the local endpoint.
    assert!(is_rejected(&world, "web-9") && world.daemon.cluster.rejected_endpoints.len() == 1);
}

#[test]
fn applied_remotes_keep_their_addresses_in_a_bulk_update() {
    let mut world = TestDaemon::new(FAR);
    let all = view(&world, &[1, 2, 3]);
    let names: Vec<String> = (0..30).map(|number| format!("web-{number}")).collect();
    let many = |count| -> Vec<(&str, u8)> {
        names.iter().zip(20..).take(count).map(|(name, last_octet)| (&**name, last_octet)).collect()
    };
    let on = |world: &TestDaemon, host: &str| {
        remotes(world).iter().filter(|remote| remote.contains(host)).count()
    };
    world.daemon.follow_cluster([all, records_event(2, records(5000, &many(20)))]);
    world.daemon.follow_cluster([ClusterEvent::Liveness(HostId(2), Liveness::Dead)]);
    world.daemon.follow_cluster([records_event(3, records(5000, &many(20)))]);
    world.daemon.follow_cluster([ClusterEvent::Liveness(HostId(2), Liveness::Alive)]);
    assert_eq!((on(&world, "host-2"), on(&world, "host-3")), (0, 20));
    world.daemon.follow_cluster([records_event(3, records(5000, &many(21)))]);
    assert_eq!((on(&world, "host-2"), on(&world, "host-3")), (0, 21));
}

#[test]
fn rejected_peer_is_not_retried_without_a_change() {
    let mut world =
        TestDaemon::new(&format!("{FAR}[[peer]]\nname = \"old\"\naddress = \"192.0.2.2\"\n"));
    let all = view(&world, &[1, 2, 3]);
    world.daemon.follow_cluster([all, records_event(2, records(5000, &[("web-1", 20)]))]);
    assert_eq!(world.daemon.cluster.rejected_peers.len(), 1);
    assert!(remotes(&world).is_empty() && world.daemon.cluster.rejected_endpoints.is_empty());
    world.daemon.fit_in();
    assert!(!world.daemon.cluster.should_retry, "nothing is tried again before something changes");
}
