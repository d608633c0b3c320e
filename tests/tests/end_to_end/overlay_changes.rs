//! Overlay networks of several hosts that change: containers move from host to host, hosts get other
//! addresses, and several workers carry it.

use std::net::IpAddr;
use std::time::Duration;

use perf::lab::overlay::{Family, HostKind, Plan};
use perf::lab::traffic::Pair;
use perf::lab::traffic::ping::{ping, until_answered};
use perf::lab::traffic::tcp::{self, Amount, Bulk, Direction};
use perf::lab::underlay::{self, Underlay};
use tests::{PATIENCE, Paced, Sites, eventually};

/// One container moves to and fro between two hosts while others, beside it and elsewhere, talk to
/// it: they find it, nothing else is lost, and no host says that it is elsewhere.
#[test]
fn a_container_moves_from_host_to_host() {
    for outer in Family::BOTH {
        let underlay = Underlay { family: outer, ..Underlay::default() };
        let plan = (0..3).fold(Plan::new("", underlay), |plan, _| plan.host(HostKind::Heddle, 2));
        let mut sites = Sites::start(plan);
        let mover = 2;
        for host in [2, 0] {
            let others = [[0, 4], [4, 3], [3, 1]];
            let flows = others.map(|pair| paced(&sites, pair, outer));
            sites.relocate(mover, host);
            for from in [1, 3, 5] {
                await_answers(&sites, [from, mover]);
            }
            for from in [0, 4] {
                assert_eq!(lost(&sites, [from, mover]), 0, "from {from}");
            }
            for (flow, pair) in flows.into_iter().zip(others) {
                assert_eq!(flow.stop().lost(), [0u64; 0], "{pair:?}");
            }
            transfer(&sites, [0, mover]);
            transfer(&sites, [mover, 4]);
            for other in 0..3 {
                assert_eq!(place_of(&sites, other, mover), (other != host).then_some(host));
            }
        }
    }
}

/// A host has another address, to which its peers send from when they are told.
#[test]
fn a_host_gets_another_address() {
    let hosts: [(_, IpAddr); 2] = [
        (Family::V4, "192.0.2.67".parse().unwrap()),
        (Family::V6, "2001:db8::67".parse().unwrap()),
    ];
    for (io, (outer, address)) in
        ["udp", "af_xdp"].into_iter().flat_map(|io| hosts.map(|h| (io, h)))
    {
        let underlay = Underlay { family: outer, ..Underlay::default() };
        let mut plan =
            (0..3).fold(Plan::new("", underlay), |plan, _| plan.host(HostKind::Heddle, 1));
        plan.settings.underlay = format!("io = \"{io}\"\n");
        let mut sites = Sites::start(plan.clone());
        let prefix = (address, if address.is_ipv4() { 24 } else { 64 });
        let host = sites.topology().host(1);
        sites.change(host, underlay::DEVICE, |netlink, index| netlink.add_address(index, prefix));
        // A kernel asks for a neighbour once a second.
        for asker in [0, 2].map(|host| sites.topology().host(host).netns()) {
            eventually("the host has it", PATIENCE, || {
                (ping(asker, address, 1, 0, sites.cancel()).unwrap().received == 1).then_some(())
            });
        }
        let beside = paced(&sites, [0, 2], Family::V4);
        plan.renumbered.insert(1, address);
        sites.replan(plan);
        let pairs = [[0, 1], [2, 1], [1, 0]];
        pairs.iter().for_each(|&pair| await_answers(&sites, pair));
        for pair in pairs {
            transfer(&sites, pair);
        }
        assert_eq!(beside.stop().lost(), [0u64; 0], "{io} over {outer:?}");
        for host in [0, 2] {
            let peers = sites.show(host, "peers");
            let peer = peers["peers"].as_array().unwrap().iter().find(|p| p["name"] == "host-2");
            assert_eq!(peer.expect("host-2")["address"], address.to_string());
        }
    }
}

/// Each worker has queues of its own on some ports and on the underlay.
#[test]
fn several_workers_carry_an_overlay() {
    for io in ["udp", "af_xdp"] {
        for outer in Family::BOTH {
            let underlay = Underlay { family: outer, ..Underlay::default() };
            let mut plan =
                Plan::new("", underlay).host(HostKind::Heddle, 3).host(HostKind::Heddle, 2);
            plan = plan.host(HostKind::Kernel, 1);
            plan.settings.underlay = format!("io = \"{io}\"\n");
            plan.settings.host = "workers = [0, 1]\n".to_owned();
            let sites = Sites::start(plan);
            for pair in [[0, 3], [4, 1], [2, 5], [5, 3], [0, 2]] {
                assert_eq!(lost(&sites, pair), 0, "{pair:?}, {io} over {outer:?}");
                transfer(&sites, pair);
            }
        }
    }
}

/// A datagram each millisecond.
fn paced(sites: &Sites, [from, to]: [usize; 2], family: Family) -> Paced {
    Paced::start(&sites.topology().pair(from, to, family), Duration::from_millis(1))
}

/// Waits until one container reaches another.
fn await_answers(sites: &Sites, pair: [usize; 2]) {
    for family in Family::BOTH {
        let Pair { client, address, .. } = sites.topology().pair(pair[0], pair[1], family);
        let answered = until_answered(client, address, PATIENCE, sites.cancel()).unwrap();
        assert!(answered.is_some(), "{pair:?}, {family:?}");
    }
}

/// Echoes that get no answer, of one for each family.
fn lost(sites: &Sites, pair: [usize; 2]) -> usize {
    Family::BOTH.into_iter().filter(|&family| !echo(sites, pair, family)).count()
}

/// Whether an echo is answered, within half a second.
fn echo(sites: &Sites, [from, to]: [usize; 2], family: Family) -> bool {
    let pair = sites.topology().pair(from, to, family);
    ping(pair.client, pair.address, 1, 56, sites.cancel()).unwrap().received == 1
}

/// The other host that a container is on, as a host says; nothing if it is there itself.
fn place_of(sites: &Sites, host: usize, member: usize) -> Option<usize> {
    let address = sites.topology().plan().addresses(member)[0].to_string();
    let neighbors = sites.show(host, "neighbors");
    let rows = neighbors["neighbors"].as_array().unwrap();
    let found: Vec<_> = rows.iter().filter(|row| row["address"] == address).collect();
    assert_eq!(found.len(), 1, "one place for each: {neighbors:#}");
    let peer = found[0]["port"].as_str().unwrap();
    (found[0]["remote"] == true).then(|| {
        let number = peer.strip_prefix("host-").expect("the name of a host");
        number.parse::<usize>().unwrap() - 1
    })
}

/// Three streams each way, every byte checked.
fn transfer(sites: &Sites, [client, server]: [usize; 2]) {
    for family in Family::BOTH {
        let pair = sites.topology().pair(client, server, family);
        for direction in [Direction::ClientSends, Direction::ServerSends] {
            let amount = Amount::BytesPerStream((1 << 19) + 257);
            let plan = Bulk { streams: 3, amount, direction, verify: Some(67) };
            let done = tcp::bulk(&pair, &plan, sites.cancel()).unwrap();
            assert_eq!(
                done.checksum_errors(),
                0,
                "{client} to {server}, {family:?}, {direction:?}"
            );
        }
    }
}
