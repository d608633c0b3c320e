//! How the kernel coalesces consecutive segments (GRO) on a device with an XDP program.

use std::time::{Duration, Instant};

use etherparse::PacketBuilder;
use zerocopy::IntoBytes;

use super::*;
use crate::counters::PortCounters;
use crate::device::ethtool;
use crate::device::netlink::xdp::Mode;
use crate::device::xdp::Program;
use crate::ids::PortId;
use crate::memory::{Arena, Geometry};
use crate::offload::{Checksum, Gso, Offload};
use crate::port::Port;
use crate::port::af_packet::Queue;
use crate::port::af_packet::socket::{self, Options, Socket};
use crate::time::Nanos;
use crate::wire::checksum;
use crate::wire::vnet::Header;

const DEADLINE: Duration = Duration::from_secs(10);

const SEGMENT: usize = 1000;
const SEGMENTS: usize = 31;
/// Ethernet, IPv4, TCP.
const HEADERS: usize = 14 + 20 + 20;

/// GSO packets would be too long for AF_XDP. In skb mode the device still says that it merges
/// segments (`rx-gro`), but the kernel does not.
#[test]
fn segments_are_not_merged_in_front_of_a_program_in_skb_mode() {
    let fixture = Fixture::new();
    fixture.run(|| {
        ethtool::set_features("a0", &[("rx-gro", true)]).unwrap();
        // So that its kernel cuts what is sent there.
        ethtool::set_offloads("b0", false).unwrap();
        let peer = Netlink::open().unwrap().link("b0").unwrap().unwrap().index;
        let open = |index| socket::open(index, &Options::default()).unwrap().remove(0);
        let (near, far) = (open(fixture.index), open(peer));
        assert!(arrivals(&near, &far) < SEGMENTS, "merged without a program");
        let pins = fixture.pins();
        let mut program = Program::load_with_rules(&pins, fixture.index).unwrap();
        program.attach(Some(Mode::Skb)).unwrap();
        assert_eq!(arrivals(&near, &far), SEGMENTS);
        let features = ethtool::active("a0", &["rx-gro"]).unwrap();
        assert_eq!(features, ["rx-gro"], "it was never turned off");
        program.detach().unwrap();
        assert!(arrivals(&near, &far) < SEGMENTS, "merged again");
    });
}

/// Sends a GSO packet; returns in how many frames it comes.
fn arrivals(near: &Socket, far: &Socket) -> usize {
    let (frame, offload) = super_packet();
    let bytes = [Header::from_offload(offload, &frame).as_bytes(), &frame].concat();
    assert_eq!(rustix::io::write(far, &bytes), Ok(bytes.len()));
    let mut pool = Arena::create(Geometry { owners: 1, small: 257, runs: 67 }).unwrap().remove(0);
    let (mut queue, counters) = (Queue::new(PortId(3), near.clone()), PortCounters::default());
    let (mut batch, mut payload, mut frames) = (Vec::new(), 0, 0);
    let deadline = Instant::now() + DEADLINE;
    while payload < SEGMENTS * SEGMENT {
        assert!(Instant::now() < deadline, "{payload} bytes in {frames} frames");
        queue.receive(&mut pool, &mut batch, 67, Nanos(0), &counters);
        for packet in batch.drain(..) {
            // The device's own kernel speaks IPv6.
            if packet.data().get(12..14) == Some(&[0x08, 0x00]) {
                payload += packet.len() - HEADERS;
                frames += 1;
            }
            pool.give(packet.into_frame());
        }
    }
    frames
}

/// TCP over IPv4 from nobody to nobody.
fn super_packet() -> (Vec<u8>, Offload) {
    let builder = PacketBuilder::ethernet2([2, 0, 0, 0, 0, 1], [2, 0, 0, 0, 0, 2]);
    let builder = builder.ipv4([192, 0, 2, 1], [192, 0, 2, 2], 64).tcp(67, 257, 1, 1 << 14);
    let mut frame = Vec::new();
    builder.write(&mut frame, &[67; SEGMENTS * SEGMENT]).unwrap();
    let length = u16::try_from(frame.len() - 34).unwrap();
    let sum = checksum::pseudo_v4([192, 0, 2, 1], [192, 0, 2, 2], 6, length).fold();
    frame[50..52].copy_from_slice(sum.as_bytes());
    let offload = Offload {
        checksum: Checksum::Partial,
        gso: Gso::Tcp4,
        gso_size: SEGMENT.try_into().unwrap(),
        csum_start: 34,
        csum_offset: 16,
    };
    (frame, offload)
}
