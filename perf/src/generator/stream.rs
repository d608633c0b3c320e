//! Generates the frames of a stream: an endless sequence that is deterministic for a given seed.

use std::net::IpAddr;

use dataplane::ids::MacAddr;
use dataplane::memory::{Packet, Pool};
use dataplane::offload::Offload;
use dataplane::wire::checksum::Sum;
use dataplane::wire::vlan::Tag;
use dataplane::wire::{icmpv6, tcp, udp};
use thiserror::Error;

use super::flows::{AddressRange, Flows, Order, Samples};
use super::frame::{Template, Transport, Tunnel, address_bytes, low_16_bits, write_outer_udp};
use super::sender::INGRESS_PORT;
use super::stamp::{Control, Instant, STAMP_LEN, Signature, Stamp};
use crate::headers::{ethertype_and_offset, header_at, length_field};
use crate::pipeline::traffic::Random;
#[doc(hidden)]
pub use crate::released::generator::stream::*;

/// Maximum number of segments in a UDP GSO packet (`UDP_MAX_SEGMENTS`, `linux/udp.h`).
const MAX_GSO_SEGMENTS: u32 = 64;

/// The most combinations of flow and size whose headers are precomputed: 170 KiB for UDP over IPv4.
const MAX_CACHED_HEADERS: usize = 4096;

/// The parameters of a generated packet stream.
#[derive(Clone, PartialEq, Debug)]
pub struct StreamSpec {
    /// The flows' addresses and order.
    pub flows: Flows,
    /// The transport protocol.
    pub transport: Transport,
    /// Frame lengths in bytes, without FCS and tunnel headers, each with its relative frequency.
    pub sizes: Vec<(u16, f64)>,
    /// VLAN tags of the frames, the outermost first.
    pub tags: Vec<Tag>,
    /// The outer headers, if the frames are tunnelled.
    pub tunnel: Option<Tunnel>,
    /// The seed of all random choices.
    pub seed: u64,
}

impl StreamSpec {
    /// A stream of `flows` untagged UDP flows to the discard port, in round-robin order, with
    /// frames of `size` bytes.
    pub(crate) fn udp(
        sources: AddressRange,
        destinations: AddressRange,
        flows: u32,
        size: u16,
    ) -> Self {
        let order = Order::RoundRobin;
        let flows = Flows { sources, destinations, port: 9, count: flows, order, connection: None };
        let sizes = vec![(size, 1.0)];
        Self { flows, transport: Transport::Udp, sizes, tags: Vec::new(), tunnel: None, seed: 1 }
    }

    /// 67 UDP flows of minimum-size frames between two ranges of `count` hosts.
    #[cfg(test)]
    pub(crate) fn example(count: u32, is_v6: bool) -> Self {
        let [sources, destinations] = [1, 101].map(|host| {
            let ipv6 = [0xfd00, 9, 0, 0, 0, 0, 0, u16::from(host)];
            let address = if is_v6 { ipv6.into() } else { [10, 0, 9, host].into() };
            AddressRange { count, ..AddressRange::one(MacAddr([2, 0, 0, 0, 0, host]), address) }
        });
        Self::udp(sources, destinations, 67, 60)
    }
}

/// Why a stream description is invalid.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum StreamSpecError {
    #[error(
        "frames of {size} bytes are too short: the headers and the generator's trailer need \
         {least}"
    )]
    TooShort { size: u16, least: usize },
    /// The frame with all its headers is longer than any IP packet.
    #[error("frames of {0} bytes are too long for their headers")]
    TooLong(u16),
    /// No frame size is given, or all their weights are zero.
    #[error("no frame size")]
    NoSize,
    /// There are no flows, or an address range is empty.
    #[error("no flows")]
    NoFlows,
    #[error("{0} and {1} are of different address families")]
    Families(IpAddr, IpAddr),
}

/// Generates the frames of a packet stream.
#[derive(Clone, Debug)]
pub struct Stream {
    spec: StreamSpec,
    run: u16,
    templates: Vec<Template>,
    sizes: Samples,
    order: Samples,
    /// The next frame's sequence number.
    sequence: u32,
    /// The number of frames of each flow so far; empty if no header depends on it.
    flow_frames: Vec<u32>,
    /// The headers of each flow for each size, one after another. Empty if they change from frame
    /// to frame, or if there are too many.
    headers: Vec<u8>,
    longest: usize,
}

/// One core's part of a stream's frames: the positions `start..end` out of `total`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Share {
    start: u64,
    end: u64,
    total: u64,
}

impl Share {
    pub(super) const ALL: Self = Self { start: 0, end: 1, total: 1 };

    pub(super) fn fraction(self) -> f64 {
        (self.end - self.start) as f64 / self.total as f64
    }

    /// The part of `frames`. The parts of all cores add up to it exactly.
    pub(super) fn of(self, frames: u64) -> u64 {
        let scaled = |position| u128::from(frames) * u128::from(position) / u128::from(self.total);
        u64::try_from(scaled(self.end) - scaled(self.start)).unwrap_or(frames)
    }
}

impl Stream {
    /// Creates a stream at its first frame. `run` distinguishes its frames from those of other
    /// streams.
    pub fn new(spec: StreamSpec, run: u16) -> Result<Self, StreamSpecError> {
        let Flows { sources, destinations, count, order, .. } = spec.flows;
        if count == 0 || sources.count == 0 || destinations.count == 0 {
            return Err(StreamSpecError::NoFlows);
        }
        if spec.sizes.iter().map(|(_, weight)| weight).sum::<f64>() <= 0.0 {
            return Err(StreamSpecError::NoSize);
        }
        let tunnel_addresses = spec.tunnel.iter().map(|tunnel| tunnel.addresses);
        for [source, destination] in
            tunnel_addresses.chain([[sources.address, destinations.address]])
        {
            if source.is_ipv4() != destination.is_ipv4() {
                return Err(StreamSpecError::Families(source, destination));
            }
        }
        let templates = spec.sizes.iter().map(|(size, _)| Template::new(&spec, *size));
        let templates: Vec<_> = templates.collect::<Result<_, _>>()?;
        // The generator's state must not be zero, whatever the seed is.
        let mut random = Random(0x8000_0000_0000_0001 ^ spec.seed << 1);
        let sizes = Samples::weighted(spec.sizes.iter().map(|(_, weight)| *weight), &mut random);
        let order = Samples::for_flows(count, order, &mut random);
        let counts_frames = spec.transport != Transport::Udp || spec.flows.connection.is_some();
        let flow_frames = vec![0; if counts_frames { count as usize } else { 0 }];
        let longest = templates.iter().map(|template| template.bytes.len()).max().unwrap_or(0);
        let headers = Vec::new();
        let stream =
            Self { spec, run, templates, sizes, order, sequence: 0, flow_frames, headers, longest };
        Ok(Self { headers: stream.constant_headers(), ..stream })
    }

    /// The run identifier that each frame carries in its trailer.
    pub fn run(&self) -> u16 {
        self.run
    }

    /// The number of flows.
    pub fn flows(&self) -> u32 {
        self.spec.flows.count
    }

    /// The destination MAC addresses.
    pub fn destinations(&self) -> Vec<MacAddr> {
        let hosts = &self.spec.flows.destinations;
        (0..hosts.count).map(|number| hosts.mac(number)).collect()
    }

    /// The mean length of a sent frame, in bytes.
    pub fn mean_len(&self) -> f64 {
        let lengths = self.sizes.values.iter().map(|size| self.template(*size).bytes.len() as f64);
        lengths.sum::<f64>() / self.sizes.values.len() as f64
    }

    /// The length of the longest sent frame, in bytes.
    pub fn longest(&self) -> usize {
        self.longest
    }

    /// Writes the next frame to `buffer`, which must fit the longest one, and returns its length.
    #[inline]
    pub fn write(&mut self, buffer: &mut [u8], due: Instant) -> usize {
        let (size, flow) = (self.sizes.next(), self.order.next());
        let sequence = self.take_sequence_numbers(1);
        let index_in_flow = self.take_index_in_flow(flow);
        let template = self.template(size);
        let stamp = self.stamp(template.bytes.len() - template.payload, flow, sequence, due);
        let start = (flow as usize * self.templates.len() + size as usize) * template.payload;
        let Some(headers) = self.headers.get(start..start + template.payload) else {
            return self.write_frame(template, buffer, stamp, (flow, index_in_flow));
        };
        let (head, payload) = buffer[..template.bytes.len()].split_at_mut(headers.len());
        head.copy_from_slice(headers);
        payload.copy_from_slice(&template.bytes[headers.len()..]);
        stamp.write(payload, Sum::ZERO);
        template.bytes.len()
    }

    /// The maximum number of frames in a GSO packet; zero if the stream cannot use GSO.
    pub fn train(&self) -> u32 {
        let [template] = &self.templates[..] else { return 0 };
        let is_plain = self.spec.transport == Transport::Udp && self.spec.tunnel.is_none();
        let max_payload = usize::from(u16::MAX) - template.payload;
        let max_segments = max_payload / (template.bytes.len() - template.payload);
        if is_plain { u32::try_from(max_segments).unwrap_or(0).min(MAX_GSO_SEGMENTS) } else { 0 }
    }

    /// Writes the next `count` frames of one flow as a GSO packet. Returns its length, and the
    /// segmentation and checksum request for the kernel. `count` is at most [`Stream::train`].
    #[inline]
    pub fn write_train(&mut self, buffer: &mut [u8], due: Instant, count: u32) -> (usize, Offload) {
        let (size, flow) = (self.sizes.next(), self.order.next());
        let first_sequence = self.take_sequence_numbers(count);
        let template = self.template(size);
        let (headers, payload) = template.bytes.split_at(template.payload);
        let length = headers.len() + payload.len() * count as usize;
        let frame = &mut buffer[..length];
        frame[..headers.len()].copy_from_slice(headers);
        let segments = frame[headers.len()..].chunks_exact_mut(payload.len());
        for (segment, index) in segments.zip(0..) {
            segment.copy_from_slice(payload);
            let sequence = first_sequence.wrapping_add(index);
            self.stamp(payload.len(), flow, sequence, due).write(segment, Sum::ZERO);
        }
        let addresses = self.spec.flows.addresses_of(flow, 0);
        let offload = template.make_gso(frame, payload.len());
        template.write_addresses(frame, &self.spec.flows, &addresses);
        template.write_partial_checksum(frame, addresses.source_port);
        (length, offload)
    }

    /// The parameters of the stream.
    pub fn spec(&self) -> &StreamSpec {
        &self.spec
    }

    pub(super) fn signature(&self) -> Signature {
        let template = self.template(0);
        let headers_len = template.payload - ethertype_and_offset(&template.bytes).1;
        Signature { run: self.run, headers_len: length_field(headers_len).get() }
    }

    pub(super) fn next_sequence(&self) -> u32 {
        self.sequence
    }

    /// The length of the longest frame behind its Ethernet header and VLAN tags.
    pub(super) fn longest_packet(&self) -> usize {
        self.longest() - ethertype_and_offset(&self.template(0).bytes).1
    }

    /// Divides the flows among `cores` cores. `None` if a core would have none.
    pub(super) fn split(self, cores: u32) -> Option<Vec<(Self, Share)>> {
        if cores == 1 {
            return Some(vec![(self, Share::ALL)]);
        }
        let mut share = Share { start: 0, end: 0, total: self.order.values.len() as u64 };
        let part = |core| {
            let order = self.order.with_remainder(core, cores);
            share = Share { start: share.end, end: share.end + order.values.len() as u64, ..share };
            (share.start < share.end).then(|| (Self { order, ..self.clone() }, share))
        };
        (0..cores).map(part).collect()
    }

    /// Builds the next frame, or a GSO packet of `count` frames. `None` if no buffer is free.
    #[inline(always)]
    pub(super) fn next_packet(
        &mut self,
        pool: &mut Pool,
        now: Instant,
        count: u64,
    ) -> Option<Packet> {
        let count = u32::try_from(count).ok()?;
        let (longest, headers) = (self.longest(), self.template(0).payload);
        let capacity = headers + (longest - headers) * count as usize;
        let mut packet = Packet::with_room(pool, INGRESS_PORT, capacity).ok()?;
        let length = if count == 1 {
            self.write(packet.room(), now)
        } else {
            let (length, offload) = self.write_train(packet.room(), now, count);
            packet.offload = offload;
            length
        };
        let has_room = packet.set_len(length);
        debug_assert!(has_room, "there is room for the longest");
        Some(packet)
    }

    /// Builds the shortest frame with the headers of `flow`, and a control stamp.
    pub(super) fn control_frame(&self, control: Control, flow: u32, value: u32) -> Vec<u8> {
        let headers = self.template(0);
        let size = length_field(headers.payload - headers.l2 + STAMP_LEN).get();
        let template = Template::new(&self.spec, size);
        let template = template.unwrap_or_else(|_| unreachable!("the stream's frames are longer"));
        let mut frame = vec![0; template.bytes.len()];
        self.write_frame(&template, &mut frame, control.stamp(self.run, [value, 0]), (flow, 0));
        frame
    }

    /// The value of [`Stream::headers`]. No checksum depends on the payload, whose sum is zero.
    fn constant_headers(&self) -> Vec<u8> {
        let count = self.flows() as usize * self.templates.len();
        if !self.flow_frames.is_empty() || count > MAX_CACHED_HEADERS {
            return Vec::new();
        }
        let (mut headers, mut frame) = (Vec::new(), vec![0; self.longest]);
        for flow in 0..self.flows() {
            for template in &self.templates {
                let stamp =
                    self.stamp(template.bytes.len() - template.payload, flow, 0, Instant(0));
                self.write_frame(template, &mut frame, stamp, (flow, 0));
                headers.extend_from_slice(&frame[..template.payload]);
            }
        }
        headers
    }

    #[inline(always)]
    fn write_frame(
        &self,
        template: &Template,
        buffer: &mut [u8],
        stamp: Stamp,
        (flow, index_in_flow): (u32, u32),
    ) -> usize {
        let frame = &mut buffer[..template.bytes.len()];
        frame.copy_from_slice(&template.bytes);
        stamp.write(&mut frame[template.payload..], Sum::ZERO);
        let (connection, index) = self.connection_index(index_in_flow);
        let addresses = self.spec.flows.addresses_of(flow, connection);
        template.write_addresses(frame, &self.spec.flows, &addresses);
        self.write_transport(template, frame, addresses.source_port, index);
        if let Some(tunnel) = &self.spec.tunnel {
            write_outer_udp(tunnel, frame, template.l2, flow);
        }
        frame.len()
    }

    /// Reserves `count` sequence numbers, and returns the first.
    #[inline(always)]
    fn take_sequence_numbers(&mut self, count: u32) -> u32 {
        let next = self.sequence.wrapping_add(count);
        std::mem::replace(&mut self.sequence, next)
    }

    #[inline(always)]
    fn take_index_in_flow(&mut self, flow: u32) -> u32 {
        let Some(count) = self.flow_frames.get_mut(flow as usize) else { return 0 };
        std::mem::replace(count, count.wrapping_add(1))
    }

    #[inline(always)]
    fn stamp(&self, payload_len: usize, flow: u32, sequence: u32, time: Instant) -> Stamp {
        Stamp {
            run: self.run.into(),
            check: 0.into(),
            payload: length_field(payload_len),
            flow: flow.into(),
            sequence: sequence.into(),
            time: time.to_stamp(),
        }
    }

    fn template(&self, size: u32) -> &Template {
        &self.templates[size as usize]
    }

    /// Splits a frame's index in its flow into the index of its TCP connection and its index
    /// within that connection. A flow with one endless connection skips the SYN.
    #[inline(always)]
    fn connection_index(&self, sequence: u32) -> (u32, u32) {
        match self.spec.flows.connection {
            Some(length) => (sequence / length.max(1), sequence % length.max(1)),
            None => (0, sequence.saturating_add(1)),
        }
    }

    #[inline(always)]
    fn write_transport(&self, template: &Template, frame: &mut [u8], source_port: u16, index: u32) {
        let Template { l3, l4, payload, pseudo_header_sum, .. } = *template;
        let addresses = address_bytes(&frame[l3..l4]);
        let sum = pseudo_header_sum.combine(Sum::of(addresses));
        let payload_len = u32::try_from(frame.len() - payload).unwrap_or(0);
        match self.spec.transport {
            Transport::Udp => {
                header_at::<udp::Header>(frame, l4).source_port = source_port.into();
                let sum = sum.combine(Sum::of(&frame[l4..payload]));
                header_at::<udp::Header>(frame, l4).checksum = sum.udp_checksum();
            }
            Transport::Tcp => {
                let header: &mut tcp::Header = header_at(frame, l4);
                header.source_port = source_port.into();
                header.sequence_number = index.wrapping_mul(payload_len).into();
                header.flags = self.tcp_flags(index);
                let sum = sum.combine(Sum::of(&frame[l4..payload]));
                header_at::<tcp::Header>(frame, l4).checksum = sum.checksum();
            }
            Transport::Echo => {
                let header: &mut icmpv6::Echo = header_at(frame, l4 + icmpv6::HEADER_LEN);
                header.identifier = source_port.into();
                header.sequence_number = low_16_bits(index).into();
                // Only ICMPv6 has a pseudo-header.
                let is_v4 = self.spec.flows.sources.address.is_ipv4();
                let sum = Sum::of(&frame[l4..payload]).combine(if is_v4 { Sum::ZERO } else { sum });
                header_at::<icmpv6::Header>(frame, l4).checksum = sum.checksum();
            }
        }
    }

    #[inline(always)]
    fn tcp_flags(&self, index: u32) -> u8 {
        match index {
            0 => tcp::SYN,
            last if self.spec.flows.connection == Some(last + 1) => tcp::FIN | tcp::ACK,
            _ => tcp::ACK,
        }
    }
}

#[cfg(test)]
mod tests {
    use dataplane::ids::Vni;
    use dataplane::wire::checksum;
    use dataplane::wire::gso::{Finish, Segmentation};
    use dataplane::wire::layers::Layers;
    use dataplane::wire::vlan::{Marking, Vid};
    use etherparse::{NetHeaders, PacketHeaders, TransportHeader};

    use super::*;

    fn spec(v6: bool, transport: Transport) -> StreamSpec {
        let sizes = vec![(101, 1.0), (257, 2.0), (1514, 1.0)];
        StreamSpec { transport, sizes, seed: 67, ..StreamSpec::example(3, v6) }
    }

    fn tags() -> Vec<Tag> {
        [10, 20].map(|vid| Tag::new(Vid::new(vid).unwrap(), Marking::NONE)).to_vec()
    }

    fn tunnel(v6: bool) -> Tunnel {
        let addresses =
            if v6 { ["2001:db8::1", "2001:db8::2"] } else { ["192.0.2.1", "192.0.2.2"] };
        Tunnel {
            vni: Vni::new(4097).unwrap(),
            macs: [MacAddr([2, 1, 0, 0, 0, 1]), MacAddr([2, 1, 0, 0, 0, 2])],
            addresses: addresses.map(|address| address.parse().unwrap()),
            port: 4789,
            tags: tags(),
        }
    }

    fn frames(spec: StreamSpec, count: usize) -> Vec<Vec<u8>> {
        let mut stream = Stream::new(spec, 7).unwrap();
        let mut buffer = vec![0; stream.longest()];
        let next_frame = |_| {
            let length = stream.write(&mut buffer, Instant::now());
            buffer[..length].to_vec()
        };
        (0..count).map(next_frame).collect()
    }

    /// Asserts that heddle's parser, `etherparse` and the stamp all accept the frame.
    fn assert_valid(frame: &[u8]) {
        let layers = Layers::of(frame).unwrap();
        assert!(layers.end == frame.len() && checksum::verify(frame, &layers), "{layers:?}");
        let headers = PacketHeaders::from_ethernet_slice(frame).unwrap();
        match headers.net.as_ref().unwrap() {
            NetHeaders::Ipv4(header, _) => {
                assert_eq!(header.header_checksum, header.calc_header_checksum());
            }
            NetHeaders::Ipv6(..) => {}
            NetHeaders::Arp(_) => panic!("IP was asked for"),
        }
        let stamp = Stamp::read(frame).unwrap();
        assert!(stamp.run.get() == 7 && stamp.is_intact(frame) && stamp.verifies());
    }

    #[test]
    fn frames_are_valid_for_every_protocol_and_encapsulation() {
        for v6 in [false, true] {
            for transport in [Transport::Udp, Transport::Tcp, Transport::Echo] {
                let plain = spec(v6, transport);
                let tagged = StreamSpec { tags: tags(), ..plain.clone() };
                for spec in [&plain, &tagged] {
                    frames(spec.clone(), 257).iter().for_each(|frame| assert_valid(frame));
                }
                for is_outer_v6 in [false, true] {
                    let tunnel = Some(tunnel(is_outer_v6));
                    for frame in frames(StreamSpec { tunnel, ..tagged.clone() }, 67) {
                        assert_valid(&frame);
                        let overhead = if is_outer_v6 { 78 } else { 58 };
                        assert_valid(&frame[overhead..]);
                    }
                }
            }
        }
    }

    #[test]
    fn segmenting_a_generated_gso_packet_gives_valid_frames() {
        for v6 in [false, true] {
            let udp_spec =
                StreamSpec { sizes: vec![(101, 1.0)], tags: tags(), ..spec(v6, Transport::Udp) };
            let mut stream = Stream::new(udp_spec.clone(), 7).unwrap();
            assert_eq!(stream.train(), 64);
            let mut buffer = vec![0; usize::from(u16::MAX)];
            let (length, offload) = stream.write_train(&mut buffer, Instant::now(), 7);
            let segmentation = Segmentation::plan(&buffer[..length], offload).unwrap();
            assert_eq!(segmentation.count(), 7);
            for sequence in 0..7 {
                let mut frame = vec![0; segmentation.segment_len()];
                segmentation
                    .write(sequence, &buffer[..length], &mut frame, Finish::Complete)
                    .unwrap();
                assert_valid(&frame);
                assert_eq!(Stamp::read(&frame).unwrap().sequence.get() as usize, sequence);
            }
        }
        let tcp = Stream::new(spec(false, Transport::Tcp), 7).unwrap();
        assert_eq!(tcp.train(), 0);
    }

    #[test]
    fn precomputed_headers_give_the_same_frames() {
        for tunnel in [None, Some(tunnel(true))] {
            let mut cached =
                Stream::new(StreamSpec { tunnel, ..spec(false, Transport::Udp) }, 7).unwrap();
            let mut uncached = Stream { headers: Vec::new(), ..cached.clone() };
            assert!(!cached.headers.is_empty());
            for time in 0..257 {
                let [left, right] = [&mut cached, &mut uncached].map(|stream| {
                    let mut frame = vec![0; stream.longest()];
                    stream.write(&mut frame, Instant(time << 20));
                    frame
                });
                assert_eq!(left, right);
            }
        }
    }

    #[test]
    fn cores_divide_the_flows_and_the_frames_exactly() {
        let stream = || Stream::new(spec(false, Transport::Udp), 7).unwrap();
        let parts = stream().split(3).unwrap();
        assert_eq!(Vec::from_iter(parts.iter().map(|(_, share)| share.of(67))), [23, 22, 22]);
        assert_eq!(parts.iter().map(|(_, share)| share.of(257)).sum::<u64>(), 257);
        assert_eq!(parts[2].0.order.values[..2], [2, 5]);
        assert!(stream().split(68).is_none());
    }

    #[test]
    fn tcp_connections_start_with_syn_and_end_with_fin() {
        let mut spec = spec(false, Transport::Tcp);
        (spec.flows.count, spec.flows.connection) = (1, Some(3));
        let port_and_flags = |frame: &Vec<u8>| {
            let headers = PacketHeaders::from_ethernet_slice(frame).unwrap();
            let Some(TransportHeader::Tcp(tcp)) = headers.transport else { panic!("TCP") };
            (tcp.source_port, tcp.syn, tcp.fin)
        };
        let segments: Vec<_> = frames(spec, 6).iter().map(port_and_flags).collect();
        let expected = [(1024, true, false), (1024, false, false), (1024, false, true)];
        let second_connection = expected.map(|(port, syn, fin)| (port + 1, syn, fin));
        assert_eq!(segments, [expected, second_connection].concat());
    }

    #[test]
    fn minimum_size_frame_has_room_for_the_generators_trailer() {
        let spec_with_size =
            |size| StreamSpec { sizes: vec![(size, 1.0)], ..spec(false, Transport::Udp) };
        assert_eq!(frames(spec_with_size(60), 1)[0].len(), 60);
        let error = Stream::new(spec_with_size(59), 7).unwrap_err();
        assert_eq!(error, StreamSpecError::TooShort { size: 59, least: 60 });
        let mixed_stream = Stream::new(spec(false, Transport::Udp), 7).unwrap();
        assert!((500.0..565.0).contains(&mixed_stream.mean_len()), "{}", mixed_stream.mean_len());
        let empty_spec = StreamSpec { sizes: vec![], ..spec_with_size(60) };
        assert_eq!(Stream::new(empty_spec, 7).unwrap_err(), StreamSpecError::NoSize);
    }
}
