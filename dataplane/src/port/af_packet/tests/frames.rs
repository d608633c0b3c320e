//! Which frames are received, and that they equal those on the wire.

use super::socket::{Frames, Membership};
use super::*;

/// A GSO packet of 30 segments, of which the last is shorter, behind these tags.
fn tagged_gso_packet(tags: &[(u16, u16)]) -> (Vec<u8>, Offload) {
    let (frame, offload) = gso_packet(30 * 1448 - 67, 1448);
    let csum_start = offload.csum_start + 4 * u16::try_from(tags.len()).unwrap();
    (with_tags(&frame, tags), Offload { csum_start, ..offload })
}

/// Tag stacks: none, 802.1Q, 802.1ad, priority only, and QinQ.
const TAGS: [&[(u16, u16)]; 5] = [
    &[],
    &[(0x8100, 0xa02a)],
    &[(0x88a8, 0x0fff)],
    &[(0x8100, 0x6000)],
    &[(0x88a8, 0x1064), (0x8100, 0xb00a)],
];

/// GSO packets stay unsegmented, and their checksum offsets count the tags.
#[test]
fn tagged_frames_cross_unchanged_in_both_directions() {
    let mut veth = Veth::new();
    for (mark, tags) in (1..).zip(TAGS) {
        let plain = (with_tags(&frame(UNICAST_MAC, mark), tags), Offload::PLAIN);
        for (frame, offload) in [plain, tagged_gso_packet(tags)] {
            let expected = [(frame.clone(), offload)];
            veth.send(&frame, offload);
            assert!(veth.drain() == expected, "received with {tags:x?}, {offload:?}");
            assert_eq!(veth.transmit(&frame, offload), Refused::default());
            assert!(
                veth.receiver.drain(&mut veth.far_queue) == expected,
                "sent with {tags:x?}, {offload:?}"
            );
        }
    }
}

#[test]
fn outgoing_frames_are_not_received() {
    for sockets in [1, 2] {
        let mut veth = Veth::with(Options { sockets, ..Options::default() });
        let host = open_queues(&veth.switch, veth.near, Options::default()).remove(0);
        send(&veth.queues[0], &frame(UNICAST_MAC, 1), Offload::PLAIN);
        send(&host, &frame(MacAddr::BROADCAST, 2), Offload::PLAIN);
        veth.send(&frame(UNICAST_MAC, 3), Offload::PLAIN);
        assert_eq!(veth.drain(), [(frame(UNICAST_MAC, 3), Offload::PLAIN)], "{sockets} sockets");
    }
}

#[test]
fn multicast_socket_receives_only_multicast_and_never_transmits() {
    let (frames, membership) = (Frames::Groups, Membership::AllMulticast);
    for sockets in [1, 2] {
        let mut veth = Veth::with(Options { sockets, frames, membership, ..Options::default() });
        let multicast = MacAddr([0x01, 0x00, 0x5e, 0, 0, 0xfb]);
        let sent = [(UNICAST_MAC, 1), (multicast, 2), (UNICAST_MAC, 3), (MacAddr::BROADCAST, 4)];
        sent.iter().for_each(|(to, mark)| veth.send(&frame(*to, *mark), Offload::PLAIN));
        let expected = [sent[1], sent[3]].map(|(to, mark)| (frame(to, mark), Offload::PLAIN));
        assert_eq!(veth.drain(), expected);
        let refused = veth.transmit(&frame(MacAddr::BROADCAST, 5), Offload::PLAIN);
        assert_eq!((refused.failed, refused.bytes), (1, 60));
    }
}
