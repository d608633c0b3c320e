//! Tests of which frames a packet socket receives, and that they arrive exactly as they were on the
//! wire.

use super::socket::{Frames, Membership};
use super::*;

/// Builds a GSO packet with these VLAN tags and 30 segments, the last of which is shorter.
fn tagged_gso_packet(tags: &[(u16, u16)]) -> (Vec<u8>, Offload) {
    let (frame, offload) = gso_packet(30 * 1448 - 67, 1448);
    let csum_start = offload.csum_start + 4 * u16::try_from(tags.len()).unwrap();
    (with_tags(&frame, tags), Offload { csum_start, ..offload })
}

/// Tag stacks: none, 802.1Q, 802.1ad, priority only, and QinQ.
const VLAN_TAG_STACKS: [&[(u16, u16)]; 5] = [
    &[],
    &[(0x8100, 0xa02a)],
    &[(0x88a8, 0x0fff)],
    &[(0x8100, 0x6000)],
    &[(0x88a8, 0x1064), (0x8100, 0xb00a)],
];

/// Also checks that GSO packets stay unsegmented, and that their checksum offsets include the VLAN
/// tags.
#[test]
fn vlan_tagged_frames_are_sent_and_received_unchanged() {
    netdev::require_root!();
    let mut veth = Veth::new();
    for (mark, tags) in (1..).zip(VLAN_TAG_STACKS) {
        let plain_frame = (with_tags(&frame(UNICAST_MAC, mark), tags), Offload::PLAIN);
        for (frame, offload) in [plain_frame, tagged_gso_packet(tags)] {
            let expected = [(frame.clone(), offload)];
            veth.send(&frame, offload);
            assert!(veth.drain() == expected, "received with {tags:x?}, {offload:?}");
            assert_eq!(veth.transmit(&frame, offload), Refused::default());
            let sent = veth.receiver.drain(&mut veth.far_queue);
            assert!(sent == expected, "sent with {tags:x?}, {offload:?}");
        }
    }
}

#[test]
fn outgoing_frames_are_not_received() {
    netdev::require_root!();
    for sockets in [1, 2] {
        let mut veth = Veth::with_options(Options { sockets, ..Options::default() });
        let host_queue = open_queues(&veth.switch, veth.near_ifindex, Options::default()).remove(0);
        send(&veth.queues[0], &frame(UNICAST_MAC, 1), Offload::PLAIN);
        send(&host_queue, &frame(MacAddr::BROADCAST, 2), Offload::PLAIN);
        veth.send(&frame(UNICAST_MAC, 3), Offload::PLAIN);
        assert_eq!(veth.drain(), [(frame(UNICAST_MAC, 3), Offload::PLAIN)], "{sockets} sockets");
    }
}

#[test]
fn multicast_socket_receives_only_multicast_and_never_transmits() {
    netdev::require_root!();
    let (frames, membership) = (Frames::Groups, Membership::AllMulticast);
    for sockets in [1, 2] {
        let options = Options { sockets, frames, membership, ..Options::default() };
        let mut veth = Veth::with_options(options);
        let multicast = MacAddr([0x01, 0x00, 0x5e, 0, 0, 0xfb]);
        let sent = [(UNICAST_MAC, 1), (multicast, 2), (UNICAST_MAC, 3), (MacAddr::BROADCAST, 4)];
        sent.iter().for_each(|(to, mark)| veth.send(&frame(*to, *mark), Offload::PLAIN));
        let expected = [sent[1], sent[3]].map(|(to, mark)| (frame(to, mark), Offload::PLAIN));
        assert_eq!(veth.drain(), expected);
        let refused = veth.transmit(&frame(MacAddr::BROADCAST, 5), Offload::PLAIN);
        assert_eq!((refused.failed, refused.bytes), (1, 60));
    }
}
