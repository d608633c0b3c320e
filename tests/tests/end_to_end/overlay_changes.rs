//! Changes to an overlay: containers move between hosts, hosts change their addresses, and several
//! workers forward.

use tests::prelude::*;

/// One container moves between hosts. Local and remote containers reach it, other flows lose
/// nothing, and every host reports its new location.
#[test]
fn a_container_stays_reachable_when_it_moves_between_hosts() {
    for outer in Family::BOTH {
        let mut testbed = Testbed::start(overlay_hosts(&[2, 2, 2]).with_family(outer));
        let moved_container = 2;
        for host in [2, 0] {
            let other_pairs = [[0, 4], [4, 3], [3, 1]];
            let flows = other_pairs.map(|pair| start_flow(&testbed, pair, outer));
            testbed.move_container(moved_container, host);
            for from in [1, 3, 5] {
                wait_for_replies(&testbed, [from, moved_container]);
            }
            for from in [0, 4] {
                assert_eq!(lost_pings(&testbed, [from, moved_container]), 0, "from {from}");
            }
            for (flow, pair) in flows.into_iter().zip(other_pairs) {
                assert_eq!(flow.stop().lost(), [0u64; 0], "{pair:?}");
            }
            check_tcp(&testbed, [0, moved_container]);
            check_tcp(&testbed, [moved_container, 4]);
            for observer in 0..3 {
                let expected = (observer != host).then_some(host);
                assert_eq!(remote_host_of(&testbed, observer, moved_container), expected);
            }
        }
    }
}

#[test]
fn traffic_follows_a_change_of_a_peers_underlay_address() {
    for (io, outer) in underlay_modes() {
        let address = ip(if outer == V4 { "192.0.2.67" } else { "2001:db8::67" });
        let mut plan = overlay_pair(outer, io).host(HostKind::Heddle, 1);
        let mut testbed = Testbed::start(plan.clone());
        add_addresses(testbed.host(1), underlay::DEVICE, &[address]);
        // Waits for the new address to be resolved, because the kernel repeats a neighbour
        // solicitation only once a second.
        [0, 2].into_iter().for_each(|neighbour| testbed.host(neighbour).wait_for_ping(address));
        let other_flow = start_flow(&testbed, [0, 2], V4);
        plan.renumbered.insert(1, address);
        testbed.reload(plan);
        let pairs = [[0, 1], [2, 1], [1, 0]];
        pairs.iter().for_each(|&pair| wait_for_replies(&testbed, pair));
        pairs.iter().for_each(|&pair| check_tcp(&testbed, pair));
        assert_eq!(other_flow.stop().lost(), [0u64; 0], "{io} over {outer:?}");
        for host in [0, 2] {
            let peer = testbed.on(host).row("peers", "name", "host-2").unwrap();
            assert_eq!(peer["address"], address.to_string());
        }
    }
}

/// Each worker has queues of its own on some ports and on the underlay.
#[test]
fn overlay_traffic_is_forwarded_with_several_worker_threads() {
    for (io, outer) in underlay_modes() {
        let plan = overlay_hosts(&[3, 2]).with_kernel_host(1).with_host("workers = [0, 1]\n");
        let testbed =
            Testbed::start(plan.with_family(outer).with_underlay(&format!("io = \"{io}\"\n")));
        for pair in [[0, 3], [4, 1], [2, 5], [5, 3], [0, 2]] {
            assert_eq!(lost_pings(&testbed, pair), 0, "{pair:?}, {io} over {outer:?}");
            check_tcp(&testbed, pair);
        }
    }
}

fn start_flow(testbed: &Testbed<Overlay>, [from, to]: [usize; 2], family: Family) -> Paced {
    Paced::start(&testbed.pair(from, to, family), Duration::from_millis(1))
}

/// Waits until one container can ping another over both IP versions.
fn wait_for_replies(testbed: &Testbed<Overlay>, pair: [usize; 2]) {
    wait_until(&format!("{pair:?} reach each other"), || lost_pings(testbed, pair) == 0);
}

/// Sends one echo request per IP version, and returns how many get no reply.
fn lost_pings(testbed: &Testbed<Overlay>, pair: [usize; 2]) -> usize {
    let pairs = Family::BOTH.map(|family| testbed.pair(pair[0], pair[1], family));
    pairs.iter().filter(|pair| !pair.client.can_ping(pair.address)).count()
}

/// The index of the host that has a container according to the neighbour table of `host`, or `None`
/// if the container is local.
fn remote_host_of(testbed: &Testbed<Overlay>, host: usize, member: usize) -> Option<usize> {
    let address = testbed.plan().addresses(member)[0].to_string();
    let rows = testbed.on(host).rows("neighbors");
    let entries: Vec<_> = rows.iter().filter(|row| row["address"] == address).collect();
    assert_eq!(entries.len(), 1, "one entry per address: {rows:#?}");
    let peer = entries[0]["port"].as_str().unwrap();
    let host_number = || peer.strip_prefix("host-").expect(peer).parse::<usize>().unwrap();
    (entries[0]["remote"] == true).then(|| host_number() - 1)
}

/// Sends three verified TCP streams each way, over both IP versions.
fn check_tcp(testbed: &Testbed<Overlay>, [client, server]: [usize; 2]) {
    for family in Family::BOTH {
        transfer_both_ways(&testbed.pair(client, server, family), 3, (1 << 19) + 257);
    }
}
