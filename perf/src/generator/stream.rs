//! Generates the frames of a stream: an endless sequence that is deterministic for a given seed.

use std::net::IpAddr;

use dataplane::ids::MacAddr;
use dataplane::memory::{Frame, Packet, Pool};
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

/// Maximum number of segments in a UDP GSO packet (`UDP_MAX_SEGMENTS`, `linux/udp.h`).
const MAX_GSO_SEGMENTS: u32 = 64;

/// The most combinations of flow and size whose headers are precomputed: 170 KiB for UDP over IPv4.
const MAX_CACHED_HEADERS: usize = 4096;

/// The frame length from which reusing a buffer costs less than copying the payload.
const MIN_REUSED_LEN: usize = 256;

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
        "frames of {size} bytes are too short: the headers and the generator's stamp need \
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
    dscp: u8,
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
        let stream = Self {
            spec,
            run,
            templates,
            sizes,
            order,
            sequence: 0,
            flow_frames,
            headers,
            longest,
            dscp: 0,
        };
        Ok(Self { headers: stream.constant_headers(), ..stream })
    }

    /// Marks all frames with the lower six bits of `dscp`, also in a tunnel's header.
    #[must_use]
    pub fn with_dscp(mut self, dscp: u8) -> Self {
        self.dscp = dscp & 0x3f;
        self.templates = self.templates.into_iter().map(|it| it.with_dscp(self.dscp)).collect();
        Self { headers: self.constant_headers(), ..self }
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

    /// As [`Stream::mean_len`], if the frames are answered, so that TCP has handshakes.
    pub fn mean_answered_len(&self) -> f64 {
        match self.spec.transport {
            Transport::Tcp => super::client::Client::mean_len(self),
            Transport::Udp | Transport::Echo => self.mean_len(),
        }
    }

    /// The length of the longest sent frame, in bytes.
    pub fn longest(&self) -> usize {
        self.longest
    }

    /// Writes the next frame to `buffer`, which must fit the longest one, and returns its length.
    #[inline]
    pub fn write(&mut self, buffer: &mut [u8], due: Instant) -> usize {
        self.write_next::<true>(buffer, due)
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

    pub(super) fn dscp(&self) -> u8 {
        self.dscp
    }

    /// The template of the next frame's size.
    #[inline(always)]
    pub(super) fn next_template(&mut self) -> (&Template, &StreamSpec) {
        (&self.templates[self.sizes.next() as usize], &self.spec)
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

    /// Whether [`Stream::rewrite`] is possible and faster: all frames have one long payload.
    pub(super) fn has_reusable_payload(&self) -> bool {
        matches!(&self.templates[..], [template] if template.bytes.len() >= MIN_REUSED_LEN)
    }

    /// Builds the next frame in the buffer of an earlier one, whose payload is kept.
    #[inline(always)]
    pub(super) fn rewrite(&mut self, buffer: Frame, now: Instant) -> Packet {
        let mut packet = Packet::new(buffer, INGRESS_PORT);
        let length = self.write_next::<false>(packet.room(), now);
        let has_room = packet.set_len(length);
        debug_assert!(has_room, "the earlier frame was as long");
        packet
    }

    /// Builds the shortest frame with the headers of `flow`, and a control stamp.
    pub(super) fn control_frame(&self, control: Control, flow: u32, value: u32) -> Vec<u8> {
        let headers = self.template(0);
        let size = length_field(headers.payload - headers.l2 + STAMP_LEN).get();
        let template = Template::new(&self.spec, size);
        let template = template.unwrap_or_else(|_| unreachable!("the stream's frames are longer"));
        self.first_frame(&template.with_dscp(self.dscp), flow, control.stamp(self.run, [value, 0]))
    }

    /// Builds a probe of the first flow that is as long as the longest frame.
    pub(super) fn long_probe(&self) -> Option<Vec<u8>> {
        let template = self.templates.iter().max_by_key(|template| template.bytes.len())?;
        let payload = length_field(template.bytes.len() - template.payload);
        Some(self.first_frame(
            template,
            0,
            Stamp { payload, ..Control::Probe.stamp(self.run, [0, 0]) },
        ))
    }

    /// The value of [`Stream::headers`]. No checksum depends on the payload, whose sum is zero.
    fn constant_headers(&self) -> Vec<u8> {
        let count = self.flows() as usize * self.templates.len();
        if !self.flow_frames.is_empty() || count > MAX_CACHED_HEADERS {
            return Vec::new();
        }
        let mut headers = Vec::new();
        for flow in 0..self.flows() {
            for template in &self.templates {
                let stamp =
                    self.stamp(template.bytes.len() - template.payload, flow, 0, Instant(0));
                let frame = self.first_frame(template, flow, stamp);
                headers.extend_from_slice(&frame[..template.payload]);
            }
        }
        headers
    }

    /// A flow's first frame, with this stamp.
    fn first_frame(&self, template: &Template, flow: u32, stamp: Stamp) -> Vec<u8> {
        let mut frame = template.bytes.clone();
        stamp.write(&mut frame[template.payload..], Sum::ZERO);
        self.write_headers(template, &mut frame, flow, 0);
        frame
    }

    #[inline(always)]
    fn write_next<const WITH_PAYLOAD: bool>(&mut self, buffer: &mut [u8], due: Instant) -> usize {
        let (size, flow) = (self.sizes.next(), self.order.next());
        let sequence = self.take_sequence_numbers(1);
        let index_in_flow = self.take_index_in_flow(flow);
        let template = self.template(size);
        let frame = &mut buffer[..template.bytes.len()];
        let (head, payload) = frame.split_at_mut(template.payload);
        if WITH_PAYLOAD {
            payload.copy_from_slice(&template.bytes[head.len()..]);
        }
        self.stamp(payload.len(), flow, sequence, due).write(payload, Sum::ZERO);
        let start = (flow as usize * self.templates.len() + size as usize) * head.len();
        match self.headers.get(start..start + head.len()) {
            Some(headers) => head.copy_from_slice(headers),
            None => self.write_headers(template, frame, flow, index_in_flow),
        }
        frame.len()
    }

    #[inline(always)]
    fn write_headers(&self, template: &Template, frame: &mut [u8], flow: u32, index_in_flow: u32) {
        frame[..template.payload].copy_from_slice(&template.bytes[..template.payload]);
        let (connection, index) = self.connection_index(index_in_flow);
        let addresses = self.spec.flows.addresses_of(flow, connection);
        template.write_addresses(frame, &self.spec.flows, &addresses);
        self.write_transport(template, frame, addresses.source_port, index);
        if let Some(tunnel) = &self.spec.tunnel {
            write_outer_udp(tunnel, frame, template.l2, flow);
        }
    }

    /// Reserves `count` sequence numbers, and returns the first.
    #[inline(always)]
    pub(super) fn take_sequence_numbers(&mut self, count: u32) -> u32 {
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
        Stamp::new(self.run, payload_len, flow, sequence, time)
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
mod tests;
