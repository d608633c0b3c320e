//! Two hosts on a veth pair without segmentation or checksum offload, like a physical link.

use std::time::Instant;

use netdev::ethtool;

use super::*;

/// Datagrams that are segmented (GSO) and coalesced (GRO) on the way arrive intact and in order.
#[test]
fn gso_batches_cross_a_link_without_offloads() {
    netdev::require_root!();
    let namespaces = [TempNetns::create(), TempNetns::create()];
    let indices = namespaces[0].add_veth("eth0", &namespaces[1]);
    for (host, (end, index)) in (1..).zip(namespaces.iter().zip(indices)) {
        end.run(|| ethtool::set_offloads("eth0", false)).unwrap();
        end.run(|| ethtool::switch("eth0", &["rx-gro"], true)).unwrap();
        end.bring_up(index, host);
    }
    namespaces.iter().zip(indices).for_each(|(end, index)| end.wait_until_running(index));
    let deadline = Instant::now() + TIMEOUT;
    for (near_address, far_address) in addresses(1).into_iter().zip(addresses(2)) {
        let mut sender = Host::in_namespace(&namespaces[0], &Options::on(near_address, PORT));
        let mut receiver = Host::in_namespace(&namespaces[1], &Options::on(far_address, PORT));
        // Repeat until GRO has coalesced some datagrams, which happens only when the receiver falls
        // behind.
        for round in 0.. {
            let sent: Vec<_> = (0..67).map(|n| payload(1, n + round, 1400)).collect();
            let frames: Vec<_> = sent.iter().map(|p| frame(receiver.local, 50_000, 3, p)).collect();
            assert_eq!(sender.transmit(&frames), Refused::default());
            let mut received = Vec::new();
            while received.len() < sent.len() {
                received.extend(receiver.receive_payloads());
                assert!(Instant::now() < deadline, "{} in round {round}", received.len());
            }
            assert!(received == sent, "round {round} to {far_address}");
            if receiver.queue().buffers.predicted_size() == 1400 && round > 2 {
                break;
            }
        }
    }
}
