//! Two hosts on a veth pair without segmentation or checksum offload, like a physical link.

use std::time::Instant;

use netdev::ethtool;

use super::*;

const ADDRESSES: [[IpAddr; 2]; 2] = [
    [IpAddr::V4(Ipv4Addr::new(10, 0, 9, 1)), IpAddr::V4(Ipv4Addr::new(10, 0, 9, 2))],
    [
        IpAddr::V6(Ipv6Addr::new(0xfd00, 9, 0, 0, 0, 0, 0, 1)),
        IpAddr::V6(Ipv6Addr::new(0xfd00, 9, 0, 0, 0, 0, 0, 2)),
    ],
];

fn set_up(device: &str, number: usize) {
    ethtool::set_offloads(device, false).unwrap();
    ethtool::switch(device, &["rx-gro"], true).unwrap();
    let mut netlink = Netlink::open().unwrap();
    let index = netlink.link(device).unwrap().unwrap().index;
    for (addresses, length) in ADDRESSES.iter().zip([24, 64]) {
        netlink.add_address(index, (addresses[number], length)).unwrap();
    }
    netlink.set_up(index).unwrap();
}

fn is_running(device: &str) -> bool {
    Netlink::open().unwrap().link(device).unwrap().unwrap().running
}

/// Datagrams that are segmented (GSO) and coalesced (GRO) on the way arrive intact and in order.
#[test]
fn gso_batches_cross_a_link_without_offloads() {
    let ends = [Guard::new(), Guard::new()];
    let add_veth = || Netlink::open().unwrap().add_veth("wire0", "wire1", 1, Some(&ends[1].netns));
    ends[0].netns.run(add_veth).unwrap().unwrap();
    let deadline = Instant::now() + TIMEOUT;
    for (number, device) in ["wire0", "wire1"].into_iter().enumerate() {
        ends[number].netns.run(|| set_up(device, number)).unwrap();
    }
    for (guard, device) in ends.iter().zip(["wire0", "wire1"]) {
        while !guard.netns.run(|| is_running(device)).unwrap() {
            assert!(Instant::now() < deadline, "no carrier");
        }
    }
    for addresses in ADDRESSES {
        let host = |number: usize| Host::on_loopback(&ends[number], addresses[number]);
        let (mut near, mut far) = (host(0), host(1));
        // Repeats until GRO has coalesced some, which happens when the receiver is behind.
        for round in 0.. {
            let sent: Vec<_> = (0..67).map(|n| payload(1, n + round, 1400)).collect();
            let frames: Vec<_> = sent.iter().map(|p| frame(far.local, 50_000, 3, p)).collect();
            assert_eq!(near.transmit(&frames), Refused::default());
            let mut received = Vec::new();
            while received.len() < sent.len() {
                received.extend(far.payloads());
                assert!(Instant::now() < deadline, "{} in round {round}", received.len());
            }
            assert!(received == sent, "round {round} to {}", addresses[1]);
            if far.queue().buffers.expected_size() == 1400 && round > 2 {
                break;
            }
        }
    }
}
