//! Sends and receives Ethernet frames, including VLAN tags and GSO packets.

use std::net::IpAddr;
use std::thread;
use std::time::{Duration, Instant};

use dataplane::counters::PortCounters;
use dataplane::ids::{MacAddr, PortId};
use dataplane::memory::{Arena, Geometry, Packet, Pool};
use dataplane::offload::Offload;
use dataplane::port::af_packet::Queue;
use dataplane::port::af_packet::socket::{self, Options, Socket};
use dataplane::port::{Port, ReceiveStatus};
use dataplane::time::Nanos;
pub use dataplane::wire::testing::{build, partial_offload};
use dataplane::wire::vnet::Header;
use etherparse::{
    ArpHardwareId, ArpOperation, ArpPacket, EtherType, IpHeaders, PacketBuilder, PacketBuilderStep,
};
use zerocopy::IntoBytes;

use crate::{Namespace, TIMEOUT};

/// The local experimental ethertype (IEEE 802-2014, 9.2.4).
const EXPERIMENTAL_ETHERTYPE: u16 = 0x88b5;

const PAYLOAD_LEN: usize = 67;

/// The TPID of an 802.1Q (customer) VLAN tag.
pub const C_TAG: u16 = 0x8100;
/// The TPID of an 802.1ad (service) VLAN tag.
pub const S_TAG: u16 = 0x88a8;

/// A VLAN tag: its TPID, and its TCI with priority, drop eligibility and VLAN ID.
pub type Tag = (u16, u16);

/// A packet socket on a device. Received frames have their VLAN tags inline, as on the wire.
#[derive(Debug)]
pub struct Raw {
    socket: Socket,
    queue: Queue,
    pool: Pool,
    batch: Vec<Packet>,
    counters: PortCounters,
}

/// The addresses of the sender or the receiver of a frame.
pub type MacAndIp = (MacAddr, IpAddr);

/// A frame and its offload metadata.
pub type Frame = (Vec<u8>, Offload);

impl Raw {
    /// Opens a socket on a device of a namespace.
    pub fn open(netns: &impl Namespace, device: &str) -> Self {
        let index = netns.link(device).expect(device).index;
        let socket = netns.inside(|| socket::open(index, &Options::default())).remove(0);
        let geometry = Geometry { owners: 1, small: 256, runs: 67 };
        Self {
            queue: Queue::new(PortId(1), socket.clone()),
            socket,
            pool: Arena::create(geometry).unwrap().remove(0),
            batch: Vec::new(),
            counters: PortCounters::default(),
        }
    }

    /// Transmits a frame on the device.
    pub fn send(&self, frame: &[u8], offload: Offload) {
        self.try_send(frame, offload).unwrap();
    }

    /// Like [`Self::send`], but returns the error of a full queue or a link that is down.
    pub(crate) fn try_send(&self, frame: &[u8], offload: Offload) -> rustix::io::Result<()> {
        let header = Header::from_offload(offload, frame);
        let bytes = [header.as_bytes(), frame].concat();
        assert_eq!(rustix::io::write(&self.socket, &bytes)?, bytes.len());
        Ok(())
    }

    /// Collects frames whose source MAC starts with `from`, until `is_complete` accepts them or the
    /// timeout expires.
    pub fn receive_until(
        &mut self,
        from: &[u8],
        is_complete: impl Fn(&[Frame]) -> bool,
    ) -> Vec<Frame> {
        let (mut frames, deadline) = (Vec::new(), Instant::now() + TIMEOUT);
        while !is_complete(&frames) && Instant::now() < deadline {
            frames.extend(self.take_queued(from));
            thread::sleep(Duration::from_micros(200));
        }
        frames
    }

    /// Waits for `count` [`test_frame`]s whose source MAC starts with `from`, and ignores other
    /// frames. The result is sorted, because several workers may have forwarded them.
    pub fn receive(&mut self, from: &[u8], count: usize) -> Vec<Vec<u8>> {
        let is_test_frame = |(frame, _): &&Frame| has_test_ethertype(frame);
        let received = self
            .receive_until(from, |received| received.iter().filter(is_test_frame).count() >= count);
        let frames = received.into_iter().map(|(frame, _)| frame);
        let mut frames: Vec<_> = frames.filter(|frame| has_test_ethertype(frame)).collect();
        frames.sort();
        frames
    }

    /// Returns the queued frames whose source MAC starts with `from`, without waiting.
    pub fn take_queued(&mut self, from: &[u8]) -> Vec<Frame> {
        let Self { queue, pool, batch, counters, .. } = self;
        let mut frames = Vec::new();
        loop {
            let status = queue.receive(pool, batch, 67, Nanos(0), counters);
            for packet in batch.drain(..) {
                if packet.data().get(6..6 + from.len()) == Some(from) {
                    frames.push((packet.data().to_vec(), packet.offload));
                }
                pool.give(packet.into_frame());
            }
            if status != ReceiveStatus::More {
                return frames;
            }
        }
    }
}

/// Builds an odd-length frame with the given destination and source MACs and VLAN tags. Every
/// payload byte is the test case number `case`.
pub fn test_frame(addresses: [[u8; 6]; 2], case: usize, tags: &[Tag]) -> Vec<u8> {
    let payload = [case.to_le_bytes()[0]; PAYLOAD_LEN];
    let after_tags = [EXPERIMENTAL_ETHERTYPE.to_be_bytes().as_slice(), &payload].concat();
    tagged(addresses.as_flattened(), tags, &after_tags)
}

fn has_test_ethertype(frame: &[u8]) -> bool {
    let ethertype = frame.len().checked_sub(PAYLOAD_LEN).and_then(|end| frame[..end].last_chunk());
    ethertype == Some(&EXPERIMENTAL_ETHERTYPE.to_be_bytes())
}

/// Joins MAC addresses, VLAN tags (the outermost first) and the rest of a frame.
pub fn tagged(addresses: &[u8], tags: &[Tag], rest: &[u8]) -> Vec<u8> {
    let tags = tags.iter().flat_map(|(kind, control)| [kind.to_be_bytes(), control.to_be_bytes()]);
    [addresses, &tags.flatten().collect::<Vec<_>>(), rest].concat()
}

/// A frame with a UDP datagram. Both IP addresses must be of the same version.
pub fn udp_frame(from: MacAndIp, to: MacAndIp, ports: [u16; 2], payload: &[u8]) -> Vec<u8> {
    build(|frame| ip_builder(from, to).udp(ports[0], ports[1]).write(frame, payload))
}

/// A broadcast ARP packet from a sender's MAC and IPv4 addresses.
pub fn arp_frame(operation: ArpOperation, sender: ([u8; 6], [u8; 4]), target: [u8; 4]) -> Vec<u8> {
    let (hardware, protocol, (mac, ip)) = (ArpHardwareId::ETHERNET, EtherType::IPV4, sender);
    let arp = ArpPacket::new(hardware, protocol, operation, &mac, &ip, &[0; 6], &target).unwrap();
    build(|frame| PacketBuilder::ethernet2(mac, [0xff; 6]).arp(arp).write(frame))
}

/// A packet builder with the Ethernet and IP headers.
pub fn ip_builder(from: MacAndIp, to: MacAndIp) -> PacketBuilderStep<IpHeaders> {
    let ethernet = PacketBuilder::ethernet2(from.0.0, to.0.0);
    match (from.1, to.1) {
        (IpAddr::V4(from), IpAddr::V4(to)) => ethernet.ipv4(from.octets(), to.octets(), 64),
        (IpAddr::V6(from), IpAddr::V6(to)) => ethernet.ipv6(from.octets(), to.octets(), 64),
        mixed => panic!("{mixed:?}"),
    }
}
