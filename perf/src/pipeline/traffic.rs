//! Generates the frames of a workload: an endless, deterministic sequence.

use std::net::Ipv4Addr;

use dataplane::ids::{MacAddr, PortId};
use dataplane::offload::{Checksum, Gso, Offload};
use dataplane::wire::checksum;
use dataplane::wire::{arp, ethernet, icmp, ipv4, ipv6, protocol, tcp, udp};
use zerocopy::IntoBytes;

use super::workload::{self, Frames, GATEWAY, GATEWAY_MAC, Network, Variant, Workload};
use super::{clients, overlay};
use crate::headers::{ethernet_frame, header_at, ipv4_packet, ipv6_packet, udp_datagram};

/// Bytes of a frame, FCS not included.
pub const FRAME_LEN: usize = 64;

/// The frame length of the `Frames::Long` workloads, in bytes.
const LONG_FRAME_LEN: usize = 1_434;

/// The number of segments in a GSO packet, and the payload bytes of each.
pub const SEGMENTS: usize = 45;
const GSO_SIZE: u16 = 1448;

const L3_OFFSET: usize = ethernet::HEADER_LEN;
const L4_OFFSET: usize = L3_OFFSET + ipv4::HEADER_LEN;
/// The offset of the transport header, [`L4_OFFSET`], as the `u16` that [`Offload::csum_start`]
/// needs.
const CSUM_START: u16 = 34;
const _: () = assert!(CSUM_START as usize == L4_OFFSET);

/// The frame generator of a workload.
#[derive(Debug)]
pub struct Traffic {
    network: Network,
    frame_kind: Frames,
    variant: Variant,
    gateway_mac: MacAddr,
    /// A frame that is complete except for its addresses.
    template: Vec<u8>,
    random: Random,
    frame_count: u32,
}

impl Traffic {
    /// Creates the generator. `seed` determines the sequence of sources and destinations.
    pub fn new(workload: &Workload, seed: u64) -> Self {
        let (mut template, variant) = (frame_template(workload.frames), workload.variant());
        if variant == Variant::Veths && workload.frames == Frames::Tcp {
            // Remove the padding, because a veth does not pad frames to the Ethernet minimum.
            template.truncate(L4_OFFSET + tcp::HEADER_LEN);
        }
        Self {
            network: workload.network,
            frame_kind: workload.frames,
            variant,
            gateway_mac: GATEWAY_MAC,
            template,
            random: Random(0x8000_0000_0000_0001 ^ seed << 1),
            frame_count: 0,
        }
    }

    pub(super) fn with_gateway(self, gateway_mac: MacAddr) -> Self {
        Self { gateway_mac, ..self }
    }

    /// The length of each frame in bytes.
    pub fn frame_len(&self) -> usize {
        self.template.len()
    }

    /// The segmentation and checksum offload request of each frame.
    pub fn offload(&self) -> Offload {
        match self.frame_kind {
            Frames::Super => Offload {
                checksum: Checksum::Partial,
                gso: Gso::Tcp4,
                gso_size: GSO_SIZE,
                csum_start: CSUM_START,
                csum_offset: tcp::CHECKSUM_OFFSET,
            },
            _ => Offload::PLAIN,
        }
    }

    /// Chooses the ingress port of the next batch.
    pub fn next_port(&mut self) -> PortId {
        if self.network.is_from_peer() && self.frame_kind != Frames::Syn {
            return overlay::UNDERLAY;
        }
        if self.network.remote().is_some() || self.frame_kind == Frames::Syn {
            return PortId(0);
        }
        let port = self.random.below(self.network.ports().into());
        PortId(u16::try_from(port).unwrap_or_default())
    }

    /// Writes the next frame for ingress `port` to `buffer`, and returns the index of its source
    /// endpoint.
    pub fn write(&mut self, port: PortId, buffer: &mut [u8]) -> u32 {
        self.frame_count = self.frame_count.wrapping_add(1);
        let source = self.choose_source(port);
        let destination = self.choose_destination(port);
        let frame = &mut buffer[..self.template.len()];
        frame.copy_from_slice(&self.template);
        let l2: &mut ethernet::Header = header_at(frame, 0);
        l2.source = workload::mac(source);
        l2.destination = match self.frame_kind {
            Frames::Udp4 | Frames::Long | Frames::Udp6 | Frames::Super => {
                workload::mac(destination)
            }
            Frames::Tcp if port == PortId(1) => workload::mac(destination),
            Frames::Echo | Frames::Tcp | Frames::Syn => self.gateway_mac,
            Frames::Arp | Frames::Broadcast => MacAddr::BROADCAST,
        };
        match self.frame_kind {
            Frames::Udp6 => {
                let l3: &mut ipv6::Header = header_at(frame, L3_OFFSET);
                l3.source_address = workload::ipv6(source).octets();
                l3.destination_address = workload::ipv6(destination).octets();
            }
            Frames::Arp => {
                let request =
                    arp::Packet::request(workload::mac(source), workload::ipv4(source), GATEWAY);
                *header_at(frame, L3_OFFSET) = request;
            }
            Frames::Udp4 | Frames::Long | Frames::Super => {
                set_addresses(frame, workload::ipv4(source), workload::ipv4(destination));
            }
            Frames::Tcp | Frames::Syn => self.write_connection(port, frame),
            Frames::Echo => set_addresses(frame, workload::ipv4(source), GATEWAY),
            Frames::Broadcast => set_addresses(frame, workload::ipv4(source), Ipv4Addr::BROADCAST),
        }
        if self.variant == Variant::Mixed && self.frame_count % 16 == 7 {
            header_at::<udp::Header>(frame, L4_OFFSET).destination_port =
                clients::IDLE_SERVICE_PORTS[0].into();
        }
        source
    }

    /// Writes the addresses and ports of a connection, in the client's or the backend's direction.
    fn write_connection(&mut self, port: PortId, frame: &mut [u8]) {
        let Network::Clients(count) = self.network else { return };
        let is_new = self.frame_kind == Frames::Syn;
        let connection = if is_new { self.frame_count } else { self.random.below(count) };
        let client = clients::client_socket(connection);
        let (from, to) = match port {
            PortId(0) => (client, clients::VIP),
            _ => ((workload::ipv4(1), clients::BACKEND_PORT), client),
        };
        set_addresses(frame, from.0, to.0);
        let header: &mut tcp::Header = header_at(frame, L4_OFFSET);
        (header.source_port, header.destination_port) = (from.1.into(), to.1.into());
    }

    fn choose_source(&mut self, port: PortId) -> u32 {
        match self.network {
            Network::Endpoints(_) | Network::Ruled(_) | Network::Clients(_) => u32::from(port.0),
            Network::Learned(count) | Network::Trunks(count) => {
                2 * self.random.below(count / 2) + u32::from(port.0)
            }
            Network::Encap(_) | Network::Seal(_) => 0,
            Network::Decap(remote) => 1 + self.random.below(remote),
            Network::Open(peers) => 1 + self.random.below(peers.into()),
        }
    }

    fn choose_destination(&mut self, port: PortId) -> u32 {
        match self.network {
            Network::Endpoints(count) => {
                let index = self.random.below(u32::from(count) - 1);
                index + u32::from(index >= u32::from(port.0))
            }
            Network::Learned(count) | Network::Trunks(count) => {
                2 * self.random.below(count / 2) + 1 - u32::from(port.0)
            }
            Network::Ruled(_) => 1 - u32::from(port.0),
            Network::Encap(remote) => 1 + self.random.below(remote),
            Network::Seal(peers) => 1 + self.random.below(peers.into()),
            Network::Decap(_) | Network::Open(_) | Network::Clients(_) => 0,
        }
    }
}

/// Sets the addresses of an IPv4 packet, and its header's checksum.
fn set_addresses(frame: &mut [u8], source: Ipv4Addr, destination: Ipv4Addr) {
    let l3: &mut ipv4::Header = header_at(frame, L3_OFFSET);
    l3.source_address = source.octets();
    l3.destination_address = destination.octets();
    ipv4::fill_checksum(&mut frame[L3_OFFSET..L4_OFFSET]);
}

fn frame_template(frames: Frames) -> Vec<u8> {
    let wrap_ipv4 = |protocol, payload: &[u8]| (ethernet::IPV4, ipv4_packet(protocol, payload));
    let (ethertype, body) = match frames {
        Frames::Udp4 | Frames::Broadcast => wrap_ipv4(protocol::UDP, &udp_segment(30)),
        Frames::Long => wrap_ipv4(protocol::UDP, &udp_segment(LONG_FRAME_LEN - L4_OFFSET)),
        Frames::Udp6 => (ethernet::IPV6, ipv6_packet(protocol::UDP, &udp_segment(10))),
        Frames::Arp => (ethernet::ARP, vec![0; size_of::<arp::Packet>()]),
        Frames::Echo => wrap_ipv4(protocol::ICMP, &echo_request()),
        Frames::Tcp => wrap_ipv4(protocol::TCP, tcp_header(tcp::ACK, 0).as_bytes()),
        Frames::Syn => wrap_ipv4(protocol::TCP, tcp_header(tcp::SYN, 0).as_bytes()),
        Frames::Super => wrap_ipv4(protocol::TCP, &gso_segment()),
    };
    let mut frame = ethernet_frame([MacAddr::default(); 2], &[], ethertype, &body);
    frame.resize(frame.len().max(FRAME_LEN), 0);
    frame
}

/// A UDP datagram of `bytes`. It has no checksum, since a bridge does not verify one.
fn udp_segment(bytes: usize) -> Vec<u8> {
    udp_datagram(4097, 53, &vec![0; bytes - udp::HEADER_LEN])
}

fn echo_request() -> Vec<u8> {
    let header = icmp::Header { kind: icmp::ECHO, code: 0, checksum: 0.into() };
    let mut message = header.as_bytes().to_vec();
    message.resize(FRAME_LEN - L4_OFFSET, 0);
    let sum = checksum::Sum::of(&message).checksum();
    header_at::<icmp::Header>(&mut message, 0).checksum = sum;
    message
}

/// A TCP header with a partial checksum for the first two endpoints.
fn tcp_header(flags: u8, payload: usize) -> tcp::Header {
    let tcp_len = u16::try_from(tcp::HEADER_LEN + payload).unwrap_or(u16::MAX);
    let (source, destination) = (workload::ipv4(0).octets(), workload::ipv4(1).octets());
    tcp::Header {
        source_port: 40_000.into(),
        destination_port: 5201.into(),
        sequence_number: 1.into(),
        acknowledgment_number: 1.into(),
        data_offset: 5 << 4,
        flags,
        window: 512.into(),
        checksum: checksum::pseudo_v4(source, destination, protocol::TCP, tcp_len).fold(),
        urgent_pointer: 0.into(),
    }
}

/// The TCP header and payload of a GSO packet.
fn gso_segment() -> Vec<u8> {
    let payload_len = SEGMENTS * usize::from(GSO_SIZE);
    let mut segment = tcp_header(tcp::ACK, payload_len).as_bytes().to_vec();
    let mut random = Random(1);
    segment.resize_with(tcp::HEADER_LEN + payload_len, || random.below(256).to_le_bytes()[0]);
    segment
}

/// Marsaglia's xorshift with 64 bits ("Xorshift RNGs", 2003): the state is never zero.
#[derive(Clone, Debug)]
pub struct Random(pub u64);

impl Random {
    /// Returns a pseudo-random number below `limit`, which must not be zero.
    #[inline]
    pub fn below(&mut self, limit: u32) -> u32 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        let scaled_value = (self.0 >> 32) * u64::from(limit);
        u32::try_from(scaled_value >> 32).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generated_frames_have_the_right_length_and_a_source_mac_of_their_ingress_port() {
        for workload in &workload::ALL {
            let mut traffic = Traffic::new(workload, 0);
            let mut buffer = vec![0; traffic.frame_len()];
            let expected = match workload.frames {
                Frames::Super => 65_214,
                Frames::Long => LONG_FRAME_LEN,
                _ => FRAME_LEN,
            };
            assert_eq!(traffic.frame_len(), expected, "{}", workload.name);
            for _ in 0..67 {
                let port = traffic.next_port();
                traffic.write(port, &mut buffer);
                let l2: &ethernet::Header = header_at(&mut buffer, 0);
                let sender = (0..workload.network.stations())
                    .find(|&endpoint| workload::mac(endpoint) == l2.source);
                let is_behind_port = |endpoint: u32| match workload.network {
                    Network::Endpoints(_) | Network::Ruled(_) | Network::Clients(_) => {
                        endpoint == u32::from(port.0)
                    }
                    Network::Learned(_) | Network::Trunks(_) => endpoint % 2 == u32::from(port.0),
                    Network::Encap(_) | Network::Seal(_) => endpoint == 0 && port == PortId(0),
                    Network::Decap(_) | Network::Open(_) => {
                        endpoint != 0 && port == overlay::UNDERLAY
                    }
                };
                assert!(is_behind_port(sender.unwrap()), "{}", workload.name);
            }
        }
    }

    #[test]
    fn the_same_seed_gives_the_same_frames() {
        let generate = |seed| {
            let mut traffic = Traffic::new(Workload::named("bridge-learned-64").unwrap(), seed);
            let mut frames = [[0; FRAME_LEN]; 257];
            frames.iter_mut().for_each(|frame| _ = traffic.write(PortId(0), frame));
            frames
        };
        assert_eq!(generate(1), generate(1));
        assert_ne!(generate(1), generate(2));
    }
}
