//! UDP sockets against a real kernel, in namespaces of their own. Needs root.

mod batches;
mod opening;
mod receiving;
mod sending;
mod veth;

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use etherparse::{IpHeaders, Ipv4Header, Ipv6Header, PacketBuilder, SlicedPacket, TransportSlice};
use netdev::testing::{TIMEOUT, TempNetns, addresses};
use proptest::prelude::*;

use super::Queue;
use super::socket::{self, Options, Sockets};
use crate::counters::PortCounters;
use crate::ids::PortId;
use crate::memory::{Arena, Geometry, Packet, Pool};
use crate::port::{Port, ReceiveStatus, Refused};
use crate::time::Nanos;

const PORT: u16 = 4789;
const LOOPBACK: [IpAddr; 2] = [IpAddr::V4(Ipv4Addr::LOCALHOST), IpAddr::V6(Ipv6Addr::LOCALHOST)];
const GEOMETRY: Geometry = Geometry { owners: 1, small: 2048, runs: 400 };

const BUDGET: usize = 67;

/// One queue with its pool and counters, driven by the test instead of a worker.
struct Host {
    queue: Option<Box<Queue>>,
    local: SocketAddr,
    pool: Pool,
    counters: PortCounters,
}

impl Host {
    fn new(sockets: Sockets, geometry: Geometry) -> Self {
        let local = sockets.local;
        let pool = Arena::create(geometry).unwrap().remove(0);
        let queue = Some(Box::new(Queue::new(PortId(3), sockets)));
        Self { queue, local, pool, counters: PortCounters::default() }
    }

    fn on_loopback(address: IpAddr) -> Self {
        Self::in_namespace(&TempNetns::create(), &Options::on(address, PORT))
    }

    /// Like [`Host::on_loopback`], but the loopback device has an MTU of 1,500.
    fn with_ethernet_mtu(address: IpAddr) -> Self {
        let namespace = TempNetns::create();
        namespace.netlink().set_mtu(1, 1500).unwrap();
        Self::in_namespace(&namespace, &Options::on(address, PORT))
    }

    fn in_namespace(namespace: &TempNetns, options: &Options) -> Self {
        Self::new(open(namespace, options).unwrap().remove(0), GEOMETRY)
    }

    fn queue(&mut self) -> &mut Queue {
        self.queue.as_mut().unwrap()
    }

    fn transmit(&mut self, frames: &[Vec<u8>]) -> Refused {
        let packets = frames.iter().map(|frame| Packet::holding(&mut self.pool, PortId(3), frame));
        let mut packets: Vec<Packet> = packets.map(Result::unwrap).collect();
        let refused = self.queue.as_mut().unwrap().transmit(&mut self.pool, &mut packets);
        assert!(packets.is_empty());
        refused
    }

    /// Transmits payloads as one flow.
    fn send(&mut self, to: SocketAddr, payloads: &[Vec<u8>]) -> Refused {
        self.transmit(&Vec::from_iter(payloads.iter().map(|payload| frame(to, 50_000, 0, payload))))
    }

    /// Receives until the socket is empty, without freeing any packet meanwhile.
    fn receive_all(&mut self, budget: usize) -> Vec<Packet> {
        let (queue, mut batch) = (self.queue.as_mut().unwrap(), Vec::new());
        let Self { pool, counters, .. } = self;
        while queue.receive(pool, &mut batch, budget, Nanos(0), counters) != ReceiveStatus::Empty {}
        batch
    }

    fn drain(&mut self) -> Vec<Vec<u8>> {
        let (mut batch, mut frames) = (Vec::new(), Vec::new());
        loop {
            let queue = self.queue.as_mut().unwrap();
            let pool = &mut self.pool;
            let status = queue.receive(pool, &mut batch, BUDGET, Nanos(0), &self.counters);
            assert!(batch.len() <= BUDGET);
            for packet in batch.drain(..) {
                assert!(packet.headroom() + 62 >= crate::memory::HEADROOM);
                frames.push(packet.data().to_vec());
                pool.give(packet.into_frame());
            }
            if status == ReceiveStatus::Empty {
                return frames;
            }
        }
    }

    fn receive_payloads(&mut self) -> Vec<Vec<u8>> {
        let frames = self.drain();
        let headers_len = if self.local.is_ipv4() { 42 } else { 62 };
        frames.iter().map(|frame| frame[headers_len..].to_vec()).collect()
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        let mut frames = Vec::new();
        self.queue.take().unwrap().close(&mut frames);
        frames.into_iter().for_each(|frame| self.pool.give(frame));
        let Geometry { small, runs, .. } = self.pool.arena().geometry();
        if !std::thread::panicking() {
            assert_eq!(self.pool.free(), (small, runs), "slots are lost");
        }
    }
}

fn open(namespace: &TempNetns, options: &Options) -> Result<Vec<Sockets>, socket::Error> {
    namespace.run(|| socket::open(options))
}

/// Builds a frame as the pipeline emits it, without a UDP checksum. Source and destination address
/// are both `to`'s, and `flow` is the source port.
fn frame(to: SocketAddr, flow: u16, class: u8, payload: &[u8]) -> Vec<u8> {
    let ip = match to.ip() {
        IpAddr::V4(ip) => {
            let mut ip = Ipv4Header::new(0, 64, 17.into(), ip.octets(), ip.octets()).unwrap();
            (ip.dscp, ip.ecn) = ((class >> 2).try_into().unwrap(), (class & 3).try_into().unwrap());
            IpHeaders::Ipv4(ip, Default::default())
        }
        IpAddr::V6(ip) => {
            let (source, destination) = (ip.octets(), ip.octets());
            let header = Ipv6Header { source, destination, hop_limit: 64, ..Default::default() };
            IpHeaders::Ipv6(Ipv6Header { traffic_class: class, ..header }, Default::default())
        }
    };
    let mut frame = Vec::new();
    let packet = PacketBuilder::ethernet2([0; 6], [0; 6]).ip(ip).udp(flow, to.port());
    packet.write(&mut frame, payload).unwrap();
    let checksum_offset = frame.len() - payload.len() - 2;
    frame[checksum_offset..][..2].fill(0);
    frame
}

fn source_port(frame: &[u8]) -> u16 {
    let transport = SlicedPacket::from_ethernet(frame).unwrap().transport;
    let Some(TransportSlice::Udp(udp)) = transport else { panic!("not UDP") };
    udp.source_port()
}

/// Builds `count` payloads of `size` bytes, except for the last one, which has `last_len` bytes.
fn payloads(count: usize, size: usize, last_len: usize) -> Vec<Vec<u8>> {
    (1..=count).map(|n| payload(1, n, if n == count { last_len } else { size })).collect()
}

/// Builds a payload whose contents are unique to a flow and a sequence number.
fn payload(flow: u8, number: usize, len: usize) -> Vec<u8> {
    let pattern = (1..).map(|index| u8::try_from((index * 7 + number * 31) % 251).unwrap());
    std::iter::once(flow).chain(pattern).take(len).collect()
}
