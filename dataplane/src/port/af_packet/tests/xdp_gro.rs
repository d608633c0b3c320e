//! GRO on a device with an XDP program, as a packet socket sees it.

use etherparse::PacketBuilder;
use netdev::ethtool;
use netdev::xdp::{Mode, Pins, Program};
use rustix::mount::{UnmountFlags, unmount};
use zerocopy::IntoBytes;

use super::*;
use crate::offload::{Checksum, Gso};
use crate::wire::checksum;

const SEGMENT_LEN: usize = 1000;
const SEGMENTS: usize = 31;
/// Ethernet, IPv4, TCP.
const HEADERS_LEN: usize = 14 + 20 + 20;

/// GSO packets would be too long for AF_XDP. In skb mode the device still reports `rx-gro`, but
/// the kernel does not coalesce.
#[test]
fn xdp_program_in_skb_mode_disables_gro() {
    let (veth, bpffs) = (Veth::quiet(), tempfile::tempdir().unwrap());
    // Without offloads, the sender's kernel segments in software.
    veth.container.netns.run(|| ethtool::set_offloads("far", false)).unwrap().unwrap();
    let (mut queue, sender) = (veth.near(Options::default()).remove(0), veth.sender());
    let test = || {
        ethtool::set_features("near", &[("rx-gro", true)]).unwrap();
        assert!(frames_received(&mut queue, &sender) < SEGMENTS, "coalesced without a program");

        let pins = Pins::open(&bpffs, "67").unwrap();
        let mut program = Program::load_with_rules(&pins, veth.near).unwrap();
        program.attach(Some(Mode::Skb)).unwrap();
        assert_eq!(frames_received(&mut queue, &sender), SEGMENTS);
        assert_eq!(ethtool::active("near", &["rx-gro"]).unwrap(), ["rx-gro"]);

        program.detach().unwrap();
        assert!(frames_received(&mut queue, &sender) < SEGMENTS, "coalesced again");
    };
    veth.switch.netns.run(test).unwrap();
    unmount(bpffs.path(), UnmountFlags::DETACH).unwrap();
}

/// Sends a GSO packet, and returns the number of frames in which it arrives.
fn frames_received(queue: &mut Queue, sender: &Socket) -> usize {
    let (frame, offload) = gso_packet();
    send(sender, &frame, offload);
    let (mut receiver, mut payloads) = (Receiver::new(), Vec::new());
    until(|| {
        payloads.extend(receiver.drain(queue).iter().map(|(frame, _)| frame.len() - HEADERS_LEN));
        payloads.iter().sum::<usize>() >= SEGMENTS * SEGMENT_LEN
    });
    payloads.len()
}

/// A TCP GSO packet over IPv4, between addresses that no host has.
fn gso_packet() -> (Vec<u8>, Offload) {
    let builder = PacketBuilder::ethernet2([2, 0, 0, 0, 0, 1], [2, 0, 0, 0, 0, 2]);
    let builder = builder.ipv4([192, 0, 2, 1], [192, 0, 2, 2], 64).tcp(67, 257, 1, 1 << 14);
    let mut frame = Vec::new();
    builder.write(&mut frame, &[67; SEGMENTS * SEGMENT_LEN]).unwrap();
    let length = u16::try_from(frame.len() - 34).unwrap();
    let sum = checksum::pseudo_v4([192, 0, 2, 1], [192, 0, 2, 2], 6, length).fold();
    frame[50..52].copy_from_slice(sum.as_bytes());
    let offload = Offload {
        checksum: Checksum::Partial,
        gso: Gso::Tcp4,
        gso_size: SEGMENT_LEN.try_into().unwrap(),
        csum_start: 34,
        csum_offset: 16,
    };
    (frame, offload)
}
