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

/// An underlay that waits for its device, a network over it, and an endpoint.
pub(super) const FAR: &str = "[underlay]\ndevice = \"nowhere\"\naddress = \"192.0.2.1\"\n\
                   [[network]]\nname = \"far\"\ndriver = \"overlay\"\nvni = 5000\n\
                   subnets = [\"10.9.0.0/24\"]\n\
                   [[port]]\nnetwork = \"far\"\nname = \"own\"\nkind = \"memory\"\n\
                   address = \"10.9.0.9/24\"\n";

/// Hosts of a cluster, of which this heddle is the first.
fn view(world: &TestDaemon, hosts: &[u8]) -> ClusterEvent {
    let member = |&number: &u8| {
        let address = IpAddr::from([192, 0, 2, number]);
        let other = Fingerprint([number; 32]);
        let member = Member {
            name: format!("host-{number}"),
            role: Role::Worker,
            address: (address, CLUSTER_PORT).into(),
            underlay: vec![address],
            fingerprint: if number == 1 { world.daemon.fingerprint() } else { other },
            version: 1,
        };
        (HostId(number.into()), member)
    };
    ClusterEvent::Cluster(View { members: hosts.iter().map(member).collect(), ..View::default() })
}

/// The same, with networks that managers have made.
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

/// That a host has these endpoints, and no others.
fn said(host: u64, records: Vec<EndpointRecord>) -> ClusterEvent {
    ClusterEvent::Said(
        HostId(host),
        RemoteRecords { records: records.into_iter().collect(), ..RemoteRecords::default() },
    )
}

/// An endpoint of each name, at this address.
fn records(vni: u32, endpoints: &[(&str, u8)]) -> Vec<EndpointRecord> {
    let record = |&(name, at): &(&str, u8)| EndpointRecord {
        vni,
        name: name.to_owned(),
        aliases: vec![format!("also-{name}")],
        addresses: vec![format!("10.9.0.{at}/24").parse().unwrap()],
        mac: format!("02:42:0a:09:00:{at:02x}"),
    };
    endpoints.iter().map(record).collect()
}

/// Who is where: names, peers and addresses.
fn remotes(world: &TestDaemon) -> Vec<String> {
    let model = world.daemon.switch().inventory.model();
    let told = |remote: &model::Remote| format!("{} {}", remote.spec, remote.addresses[0]);
    let mut all: Vec<_> = model.remotes.values().map(|remote| told(remote)).collect();
    all.sort();
    all
}

fn peers(world: &TestDaemon) -> Vec<String> {
    world.daemon.switch().inventory.model().peers.keys().cloned().collect()
}

#[test]
fn hosts_are_peers_and_their_endpoints_remotes() {
    let mut world = TestDaemon::new(FAR);
    let all = view(&world, &[1, 2, 3]);
    // They may be heard before it is known who they are.
    world.daemon.follow_cluster([said(2, records(5000, &[("web", 20), ("db", 21)]))]);
    assert!(remotes(&world).is_empty());
    world.daemon.follow_cluster([all]);
    assert_eq!(peers(&world), ["host-2", "host-3"]);
    let refused = world.daemon.remove(Kind::Peer, "host-2").unwrap_err().to_string();
    assert!(refused.contains("`heddle cluster rm`"), "{refused}");
    world.daemon.follow_cluster([said(3, records(5000, &[("web", 30), ("own", 9)]))]);
    let three = [
        "`db` on `host-2` 10.9.0.21/24",
        "`web` on `host-2` 10.9.0.20/24",
        "`web` on `host-3` 10.9.0.30/24",
    ];
    assert_eq!(remotes(&world), three, "but for one whose address this host has");
    world.daemon.follow_cluster([said(2, records(5000, &[("web", 22)]))]);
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
fn a_host_that_has_moved_is_the_same_peer() {
    let mut world = TestDaemon::new(FAR);
    let all = view(&world, &[1, 2]);
    world.daemon.follow_cluster([all, said(2, records(5000, &[("web", 20)]))]);
    let ClusterEvent::Cluster(mut moved) = view(&world, &[1, 2]) else { panic!("no view") };
    let member = moved.members.get_mut(&HostId(2)).unwrap();
    member.underlay = vec![[192, 0, 2, 67].into()];
    world.daemon.follow_cluster([ClusterEvent::Cluster(moved)]);
    let model = world.daemon.switch().inventory.model();
    assert_eq!(model.peers["host-2"].spec.address, IpAddr::from([192, 0, 2, 67]));
    assert_eq!(remotes(&world), ["`web` on `host-2` 10.9.0.20/24"]);
}

#[test]
fn hosts_may_have_swapped_their_addresses() {
    let mut world = TestDaemon::new(FAR);
    let all = view(&world, &[1, 2, 3]);
    world.daemon.follow_cluster([all, said(2, records(5000, &[("web", 20)]))]);
    let ClusterEvent::Cluster(mut moved) = view(&world, &[1, 2, 3]) else { panic!("no view") };
    for (host, at) in [(2, 3), (3, 2)] {
        moved.members.get_mut(&HostId(host)).unwrap().underlay = vec![[192, 0, 2, at].into()];
    }
    world.daemon.follow_cluster([ClusterEvent::Cluster(moved)]);
    let peers = world.daemon.switch().inventory.model().peers.values();
    assert!(peers.map(|peer| peer.spec.address.to_string()).eq(["192.0.2.3", "192.0.2.2"]));
    assert_eq!(remotes(&world), ["`web` on `host-2` 10.9.0.20/24"]);
}

#[test]
fn a_dead_host_stays_so_for_the_next_heddle_until_it_answers() {
    let mut world = TestDaemon::new(FAR);
    let all = view(&world, &[1, 2]);
    world.daemon.follow_cluster([all, said(2, records(5000, &[("web", 20)]))]);
    world.daemon.follow_cluster([ClusterEvent::Liveness(HostId(2), Liveness::Dead)]);
    let mut next = world.successor(FAR);
    next.daemon.follow_again();
    for (liveness, count) in [(Liveness::Suspect, 0), (Liveness::Alive, 1)] {
        next.daemon.follow_cluster([ClusterEvent::Liveness(HostId(2), liveness)]);
        assert_eq!(remotes(&next).len(), count);
    }
}

#[test]
fn others_are_told_where_this_host_listens() {
    let introduced = |cluster: &str, advertise: &str| {
        let underlay = format!("[underlay]\n{advertise}");
        let world =
            TestDaemon::new(&format!("{cluster}\n{}", FAR.replace("[underlay]", &underlay)));
        let NodeInfo { listen, address, underlay, .. } = world.daemon.introduction().unwrap();
        assert_eq!(underlay.len(), 1);
        [listen.to_string(), address.to_string(), underlay[0].to_string()]
    };
    let (own, nat) = ("192.0.2.1", "198.51.100.7");
    let standard = |ip: &str| format!("{ip}:7946");
    assert_eq!(introduced("", ""), [standard(own), standard(own), own.to_owned()]);
    let advertise = format!("advertise = \"{nat}\"");
    assert_eq!(introduced("", &advertise), [standard(own), standard(nat), nat.to_owned()]);
    let port = "[cluster]\nlisten = \"192.0.2.1:7000\"";
    let with_port = [format!("{own}:7000"), format!("{nat}:7000"), nat.to_owned()];
    assert_eq!(introduced(port, &advertise), with_port);
    let apart = "[cluster]\nlisten = \"203.0.113.5\"";
    let apart_from_it = [standard("203.0.113.5"), standard("203.0.113.5"), nat.to_owned()];
    assert_eq!(introduced(apart, &advertise), apart_from_it);
}

#[test]
fn an_endpoint_that_moves_is_where_it_came_to() {
    let mut world = TestDaemon::new(FAR);
    let all = view(&world, &[1, 2, 3]);
    world.daemon.follow_cluster([all]);
    let say = |world: &mut TestDaemon, host, endpoints: &[(&str, u8)]| {
        world.daemon.follow_cluster([said(host, records(5000, endpoints))]);
    };
    say(&mut world, 2, &[("web", 20)]);
    say(&mut world, 3, &[("web", 20), ("db", 21)]);
    assert_eq!(remotes(&world)[1], "`web` on `host-2` 10.9.0.20/24");
    say(&mut world, 2, &[]);
    assert_eq!(remotes(&world)[1], "`web` on `host-3` 10.9.0.20/24");
    let here = json!({
        "network": "far", "name": "here", "kind": "memory", "address": "10.9.0.30/24",
    });
    world.daemon.create(Kind::Endpoint, here).unwrap();
    say(&mut world, 2, &[("here", 30)]);
    assert_eq!(remotes(&world).len(), 2);
    world.daemon.remove(Kind::Endpoint, "here").unwrap();
    world.daemon.fit_in();
    assert_eq!(remotes(&world).len(), 3);
}

#[test]
fn a_network_goes_with_what_the_cluster_has_in_it() {
    let mut world = TestDaemon::new(FAR);
    let all = view(&world, &[1, 2]);
    world.daemon.follow_cluster([all]);
    let network = json!({
        "name": "db", "driver": "overlay", "vni": 6000, "subnets": ["10.9.0.0/24"],
    });
    world.daemon.create(Kind::Network, network).unwrap();
    let both = [records(5000, &[("web", 20)]), records(6000, &[("db", 21)])].concat();
    world.daemon.follow_cluster([said(2, both)]);
    assert_eq!(remotes(&world).len(), 2);
    let on_it = json!({ "network": "db", "name": "on-it", "kind": "memory" });
    world.daemon.create(Kind::Endpoint, on_it).unwrap();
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
fn a_network_of_the_cluster_is_there_for_the_first_endpoint_on_it() {
    let mut world = TestDaemon::new(FAR);
    let networks = [("db", 7000, "10.8.0.0/24")];
    let all = with_networks(view(&world, &[1, 2]), &networks);
    world.daemon.follow_cluster([all]);
    let shown = world.daemon.inspect(Kind::Network, "db").unwrap();
    assert_eq!((&shown["origin"], &shown["vni"]), (&json!("cluster"), &json!(7000)));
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
    world.daemon.follow_cluster([said(2, records(7000, &[("web", 20)]))]);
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
fn a_network_of_the_file_takes_the_number_that_the_cluster_gives_it() {
    let open = FAR.replace("vni = 5000\n", "");
    let mut world = TestDaemon::new(&open);
    let number = |world: &TestDaemon| world.daemon.switch().inventory.model().networks["far"].vni;
    assert_eq!(number(&world).unwrap().to_u32(), 4096);
    let all = with_networks(view(&world, &[1, 2]), &[("far", 7000, "10.9.0.0/24")]);
    world.daemon.follow_cluster([all]);
    assert_eq!(number(&world).unwrap().to_u32(), 7000);
    world.daemon.follow_cluster([said(2, records(7000, &[("web", 20)]))]);
    assert_eq!(remotes(&world), ["`web` on `host-2` 10.9.0.20/24"]);
    world.configure(FAR);
    world.daemon.reload().unwrap();
    assert_eq!(number(&world).unwrap().to_u32(), 5000, "the file says so");
}

#[test]
fn nothing_is_sent_to_a_dead_host_until_it_is_back() {
    let mut world = TestDaemon::new(FAR);
    let all = view(&world, &[1, 2, 3]);
    world.daemon.follow_cluster([all]);
    world.daemon.follow_cluster([said(2, records(5000, &[("web", 20)]))]);
    world.daemon.follow_cluster([said(3, records(5000, &[("db", 21), ("web", 20)]))]);
    let before = ["`db` on `host-3` 10.9.0.21/24", "`web` on `host-2` 10.9.0.20/24"];
    let mut turn = |liveness| {
        world.daemon.follow_cluster([ClusterEvent::Liveness(HostId(2), liveness)]);
        assert_eq!(peers(&world), ["host-2", "host-3"]);
        remotes(&world)
    };
    assert_eq!(turn(Liveness::Suspect), before);
    assert_eq!(turn(Liveness::Dead), [before[0], "`web` on `host-3` 10.9.0.20/24"]);
    // Its endpoint runs elsewhere by now, until that host says something else.
    assert_eq!(turn(Liveness::Alive).len(), 2);
    world.daemon.follow_cluster([ClusterEvent::Liveness(HostId(3), Liveness::Dead)]);
    assert_eq!(remotes(&world), [before[1]]);
    world.daemon.follow_cluster([ClusterEvent::Liveness(HostId(3), Liveness::Alive)]);
    assert_eq!(remotes(&world), before);
}

#[test]
fn an_endpoint_is_unreached_only_if_it_is_still_there_and_its_host_alive() {
    let mut world = TestDaemon::new(FAR);
    let all = view(&world, &[1, 2, 3, 4]);
    let of =
        |host: u8| said(host.into(), records(5000, &[("web", 10 * host), ("db", 10 * host + 1)]));
    world.daemon.follow_cluster([all, of(2), of(3), of(4)]);
    world
        .daemon
        .follow_cluster([said(2, Vec::new()), ClusterEvent::Liveness(HostId(3), Liveness::Dead)]);
    let begun = Instant::now();
    let tries =
        std::iter::from_fn(|| world.daemon.next_greeting().inspect(|due| world.daemon.greet(*due)));
    let tries: Vec<_> = tries.take(100).map(|due| due.saturating_duration_since(begun)).collect();
    assert!(tries.len() < 40 && tries[tries.len() - 1] < Duration::from_secs(13), "{tries:?}");
    assert_eq!(
        (world.daemon.unreached_in_cluster(), world.daemon.delays_of_cluster().count()),
        (1, 0)
    );
    world.daemon.follow_cluster([ClusterEvent::Liveness(HostId(3), Liveness::Alive)]);
    assert_eq!(world.daemon.next_greeting(), None, "what comes back is not new");
}

/// As after an upgrade, when a host's networks are heard of one after the other.
#[test]
fn what_is_known_of_a_network_counts_until_it_is_heard_again() {
    let mut world = TestDaemon::new(FAR);
    let all = view(&world, &[1, 2]);
    world.daemon.follow_cluster([all, said(2, records(5000, &[("web", 20)]))]);
    for (awaited, left) in [([5000].into(), 1), ([6000].into(), 0)] {
        world.daemon.follow_cluster([ClusterEvent::Said(
            HostId(2),
            RemoteRecords { awaited, ..RemoteRecords::default() },
        )]);
        assert_eq!(remotes(&world).len(), left);
    }
    assert!(world.daemon.cluster.said.is_empty());
}

#[test]
fn what_a_host_says_while_it_is_no_peer_counts_when_it_is_again() {
    let mut world = TestDaemon::new(FAR);
    let all = view(&world, &[1, 2, 3]);
    world.daemon.follow_cluster([all]);
    let ClusterEvent::Cluster(mut moved) = view(&world, &[1, 2, 3]) else { panic!("no view") };
    moved.members.get_mut(&HostId(2)).unwrap().underlay = vec![[192, 0, 2, 3].into()];
    world
        .daemon
        .follow_cluster([ClusterEvent::Cluster(moved), said(2, records(5000, &[("web", 20)]))]);
    assert!(remotes(&world).is_empty());
    let back = view(&world, &[1, 2, 3]);
    world.daemon.follow_cluster([back]);
    assert_eq!(remotes(&world), ["`web` on `host-2` 10.9.0.20/24"]);
}

#[test]
fn an_address_that_another_host_has_is_given_up() {
    let mut world = TestDaemon::new(FAR);
    let chosen = json!({ "network": "far", "name": "x", "kind": "memory" });
    world.daemon.create(Kind::Endpoint, chosen).unwrap();
    let address = |world: &TestDaemon, name| {
        let model = world.daemon.switch().inventory.model();
        model.endpoints[name].addresses[0].addr()
    };
    let (x, own) = (address(&world, "x"), address(&world, "own"));
    world.daemon.switch.inventory.yield_address("far", x);
    world.daemon.plan_again().unwrap();
    let next = address(&world, "x");
    assert_ne!(next, x);
    assert_eq!(address(&world, "own"), own);
    world.daemon.plan_again().unwrap();
    assert_eq!(address(&world, "x"), next);
}

#[test]
fn a_network_of_this_host_is_not_the_clusters_because_of_its_name() {
    let mut world = TestDaemon::new(FAR);
    let bridge = json!({ "name": "db", "driver": "bridge", "subnets": ["10.8.0.0/24"] });
    world.daemon.create(Kind::Network, bridge).unwrap();
    let all = with_networks(
        view(&world, &[1, 2]),
        &[("db", 7000, "10.8.0.0/24"), ("far", 7001, "10.7.0.0/24"), ("app", 7002, "10.6.0.0/24")],
    );
    world.daemon.follow_cluster([all]);
    for network in ["db", "far"] {
        let on_it = json!({ "network": network, "name": "x", "kind": "memory" });
        assert_eq!(world.daemon.needs(Kind::Endpoint, &on_it), None);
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
fn many_endpoints_come_and_go_at_once() {
    const MANY: u16 = 3_000;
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
    // The first numbers are those of the network, the gateway, and an endpoint of this host.
    let records = |host, many: u16| said(host, (2..many).map(|n| endpoint(host, n)).collect());
    let begun = Instant::now();
    world.daemon.follow_cluster([all, records(2, MANY), records(3, MANY)]);
    println!("figure: {} endpoints of other hosts in {:.2?}", 2 * MANY, begun.elapsed());
    let count = |world: &TestDaemon| world.daemon.switch().inventory.model().remotes.len();
    let each = usize::from(MANY) - 2;
    assert_eq!(count(&world), 2 * each - 1, "this host has the address of one");
    let has = |world: &TestDaemon, name: &str| {
        world.daemon.cluster.unfit.contains_key(&(HostId(2), name.to_owned()))
    };
    assert!(has(&world, "web-9") && world.daemon.cluster.unfit.len() == 1);
    world.daemon.follow_cluster([ClusterEvent::Liveness(HostId(3), Liveness::Dead)]);
    assert_eq!(count(&world), each - 1);
    world
        .daemon
        .follow_cluster([ClusterEvent::Liveness(HostId(3), Liveness::Alive), records(2, 9)]);
    assert_eq!(count(&world), each + 7);
    let time = |world: &mut TestDaemon, news: ClusterEvent| {
        let begun = Instant::now();
        world.daemon.follow_cluster([news]);
        begun.elapsed()
    };
    let whole = time(&mut world, records(2, 200));
    assert_eq!(count(&world), each + 198 - 1);
    // The fastest of several: on a busy machine, preemption can lengthen any of them.
    let removal = |_| {
        world.daemon.follow_cluster([records(2, 200)]);
        time(&mut world, records(2, 199))
    };
    let one = (0..5).map(removal).min().unwrap();
    assert_eq!(count(&world), each + 197 - 1);
    println!("figure: many changes take {whole:.2?}, and one alone {one:.2?}");
    assert!(one < whole / 4, "one alone is no matter of the whole");
    // It does not fit beside this host's own, which only a plan finds out.
    assert!(has(&world, "web-9") && world.daemon.cluster.unfit.len() == 1);
}

#[test]
fn who_has_an_address_keeps_it_when_many_come() {
    let mut world = TestDaemon::new(FAR);
    let all = view(&world, &[1, 2, 3]);
    let names: Vec<String> = (0..30).map(|number| format!("web-{number}")).collect();
    let many = |count| -> Vec<(&str, u8)> {
        names.iter().zip(20..).take(count).map(|(name, at)| (&**name, at)).collect()
    };
    let on = |world: &TestDaemon, host: &str| {
        remotes(world).iter().filter(|remote| remote.contains(host)).count()
    };
    world.daemon.follow_cluster([all, said(2, records(5000, &many(20)))]);
    world.daemon.follow_cluster([ClusterEvent::Liveness(HostId(2), Liveness::Dead)]);
    world.daemon.follow_cluster([said(3, records(5000, &many(20)))]);
    world.daemon.follow_cluster([ClusterEvent::Liveness(HostId(2), Liveness::Alive)]);
    assert_eq!((on(&world, "host-2"), on(&world, "host-3")), (0, 20));
    world.daemon.follow_cluster([said(3, records(5000, &many(21)))]);
    assert_eq!((on(&world, "host-2"), on(&world, "host-3")), (0, 21));
}

#[test]
fn a_host_that_is_no_peer_costs_nothing() {
    let mut world =
        TestDaemon::new(&format!("{FAR}[[peer]]\nname = \"old\"\naddress = \"192.0.2.2\"\n"));
    let all = view(&world, &[1, 2, 3]);
    world.daemon.follow_cluster([all, said(2, records(5000, &[("web-1", 20)]))]);
    assert_eq!(world.daemon.cluster.missing.len(), 1);
    assert!(remotes(&world).is_empty() && world.daemon.cluster.unfit.is_empty());
    world.daemon.fit_in();
    assert!(!world.daemon.cluster.is_stale, "nothing is tried again before something changes");
}
