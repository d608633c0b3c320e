//! UDP sockets against a real kernel, in namespaces of their own. Needs root.

mod batches;
mod opening;
mod receiving;
mod sending;
mod veth;

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use etherparse::{PacketBuilder, SlicedPacket};
use netdev::netlink::Netlink;
use proptest::prelude::*;

use super::Queue;
use super::socket::{self, Options, Sockets};
use crate::counters::PortCounters;
use crate::ids::PortId;
use crate::memory::{Arena, Geometry, Packet, Pool};
use crate::port::{Port, ReceiveStatus, Refused};
use crate::test_netns::Guard;
use crate::time::Nanos;

const PORT: u16 = 4789;
const LOOPBACK: [IpAddr; 2] = [IpAddr::V4(Ipv4Addr::LOCALHOST), IpAddr::V6(Ipv6Addr::LOCALHOST)];
const GEOMETRY: Geometry = Geometry { owners: 1, small: 2048, runs: 400 };

const BUDGET: usize = 67;

const TIMEOUT: Duration = Duration::from_secs(20);

/// One queue with its pool and counters, driven by the test instead of a worker.
struct Host {
    queue: Option<Box<Queue>>,
    local: SocketAddr,
    pool: Pool,
    counters: PortCounters,
    geometry: Geometry,
}

impl Host {
    fn new(sockets: Sockets, geometry: Geometry) -> Self {
        let local = sockets.local;
        let pool = Arena::create(geometry).unwrap().remove(0);
        let queue = Some(Box::new(Queue::new(PortId(3), sockets)));
        Self { queue, local, pool, counters: PortCounters::default(), geometry }
    }

    /// A host on an address of a namespace's loopback device.
    fn on_loopback(guard: &Guard, address: IpAddr) -> Self {
        Self::with(guard, &Options::on(address, PORT))
    }

    fn with(guard: &Guard, options: &Options) -> Self {
        Self::new(open(guard, options).unwrap().remove(0), GEOMETRY)
    }

    fn queue(&mut self) -> &mut Queue {
        self.queue.as_mut().unwrap()
    }

    fn transmit(&mut self, frames: &[Vec<u8>]) -> Refused {
        let to_packet =
            |frame: &Vec<u8>| Packet::holding(&mut self.pool, PortId(3), frame).unwrap();
        let mut packets: Vec<Packet> = frames.iter().map(to_packet).collect();
        let refused = self.queue.as_mut().unwrap().transmit(&mut self.pool, &mut packets);
        assert!(packets.is_empty());
        refused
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

    /// Receives all queued frames, and returns their payloads.
    fn payloads(&mut self) -> Vec<Vec<u8>> {
        let frames = self.drain();
        let headers = if self.local.is_ipv4() { 42 } else { 62 };
        frames.iter().map(|frame| frame[headers..].to_vec()).collect()
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        let mut frames = Vec::new();
        self.queue.take().unwrap().close(&mut frames);
        frames.into_iter().for_each(|frame| self.pool.give(frame));
        let Geometry { small, runs, .. } = self.geometry;
        if !std::thread::panicking() {
            assert_eq!(self.pool.free(), (small, runs), "slots are lost");
        }
    }
}

fn open(guard: &Guard, options: &Options) -> Result<Vec<Sockets>, socket::Error> {
    guard.netns.run(|| socket::open(options)).unwrap()
}

/// A frame as the pipeline emits it; the source port identifies its flow.
fn frame(to: SocketAddr, source_port: u16, traffic_class: u8, payload: &[u8]) -> Vec<u8> {
    frame_from(to, to, source_port, traffic_class, payload)
}

/// A frame with a given source address, and without a UDP checksum.
fn frame_from(from: SocketAddr, to: SocketAddr, flow: u16, class: u8, payload: &[u8]) -> Vec<u8> {
    let ethernet = PacketBuilder::ethernet2([0; 6], [0; 6]);
    let ip = match (from.ip(), to.ip()) {
        (IpAddr::V4(from), IpAddr::V4(to)) => {
            let mut ip =
                etherparse::Ipv4Header::new(0, 64, 17.into(), from.octets(), to.octets()).unwrap();
            (ip.dscp, ip.ecn) = ((class >> 2).try_into().unwrap(), (class & 3).try_into().unwrap());
            ethernet.ip(etherparse::IpHeaders::Ipv4(ip, Default::default()))
        }
        (IpAddr::V6(from), IpAddr::V6(to)) => {
            let ip = etherparse::Ipv6Header {
                traffic_class: class,
                hop_limit: 64,
                source: from.octets(),
                destination: to.octets(),
                ..Default::default()
            };
            ethernet.ip(etherparse::IpHeaders::Ipv6(ip, Default::default()))
        }
        _ => panic!("two families"),
    };
    let mut frame = Vec::new();
    ip.udp(flow, to.port()).write(&mut frame, payload).unwrap();
    let checksum = frame.len() - payload.len() - 2;
    frame[checksum..][..2].fill(0);
    frame
}

/// A distinctive payload for a flow and a sequence number.
fn payload(flow: u8, number: usize, len: usize) -> Vec<u8> {
    let bytes = (0..len).map(|index| u8::try_from((index * 7 + number * 31) % 251).unwrap());
    let mut payload: Vec<u8> = bytes.collect();
    if let Some(first) = payload.first_mut() {
        *first = flow;
    }
    payload
}
