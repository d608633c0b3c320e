//! Generates a TCP reset by rewriting a segment that has no connection (RFC 9293, 3.10.7.1).

use dataplane::memory::{Kind, Packet};
use dataplane::wire::checksum::{self, Sum};
use dataplane::wire::{ipv4, ipv6, protocol, tcp};
use zerocopy::{FromBytes, IntoBytes};

use crate::icmp::error::finish_reply;
use crate::packet::headers::{HOP_LIMIT, header_mut};
use crate::packet::rewrite::Headers;

/// Rewrites a TCP segment into a RST for its sender. Returns `None`, and changes nothing, if it is
/// itself a RST or is malformed.
pub fn answer(packet: &mut Packet, headers: &Headers) -> Option<()> {
    let reset = reset_header(packet.data(), headers)?;
    let (length, pseudo) = reverse_ip(packet, protocol::TCP, TCP_HEADER_LEN)?;
    let l4 = usize::from(packet.layers.l3) + length;
    let header: &mut tcp::Header = header_mut(packet, u8::try_from(l4).ok()?)?;
    *header = reset;
    let sum = pseudo.combine(Sum::of(packet.data().get(l4..)?)).checksum();
    header_mut::<tcp::Header>(packet, u8::try_from(l4).ok()?)?.checksum = sum;
    finish_reply(packet, length, protocol::TCP)
}

/// Turns a packet's IP header into that of a reply with `l4_len` bytes of `protocol`, and resizes
/// the packet. Returns the header length and the pseudo-header sum; `None`, without a change, if
/// the reply does not fit.
pub(crate) fn reverse_ip(packet: &mut Packet, protocol: u8, l4_len: u16) -> Option<(usize, Sum)> {
    let l3 = packet.layers.l3;
    let is_ipv4 = packet.layers.kind == Kind::Ipv4;
    let header_len = if is_ipv4 { ipv4::HEADER_LEN } else { ipv6::HEADER_LEN };
    if !packet.set_len(usize::from(l3) + header_len + usize::from(l4_len)) {
        return None;
    }
    let pseudo_sum = if is_ipv4 {
        reverse_ipv4(header_mut(packet, l3)?, protocol, l4_len)
    } else {
        reverse_ipv6(header_mut(packet, l3)?, protocol, l4_len)
    };
    Some((header_len, pseudo_sum))
}

/// The RST's header, without its checksum. Its sequence number is the segment's acknowledgment
/// number. If the segment has none, the RST acknowledges the whole segment.
fn reset_header(frame: &[u8], headers: &Headers) -> Option<tcp::Header> {
    let l4 = headers.l4?;
    let (segment, _) = tcp::Header::ref_from_prefix(frame.get(l4..)?).ok()?;
    if segment.has(tcp::RST) {
        return None;
    }
    let payload_len = ip_packet_end(frame, headers)?.checked_sub(l4 + segment.length()?)?;
    let syn_fin_lens = [tcp::SYN, tcp::FIN].map(|flag| u32::from(segment.has(flag)));
    let sequence_len = u32::try_from(payload_len).ok()? + syn_fin_lens.iter().sum::<u32>();
    let (sequence_number, acknowledgment_number, flags) = if segment.has(tcp::ACK) {
        (segment.acknowledgment_number, 0.into(), tcp::RST)
    } else {
        let next_sequence = segment.sequence_number.get().wrapping_add(sequence_len);
        (0.into(), next_sequence.into(), tcp::RST | tcp::ACK)
    };
    Some(tcp::Header {
        source_port: segment.destination_port,
        destination_port: segment.source_port,
        sequence_number,
        acknowledgment_number,
        data_offset: 5 << 4,
        flags,
        window: 0.into(),
        checksum: 0.into(),
        urgent_pointer: 0.into(),
    })
}

/// The end of the IP packet in the frame, which may be padded after it.
fn ip_packet_end(frame: &[u8], headers: &Headers) -> Option<usize> {
    let packet = frame.get(headers.l3..)?;
    let length = match headers.kind {
        Kind::Ipv4 => ipv4::Header::ref_from_prefix(packet).ok()?.0.total_length.get().into(),
        _ => {
            let (ip, _) = ipv6::Header::ref_from_prefix(packet).ok()?;
            ipv6::HEADER_LEN + usize::from(ip.payload_length.get())
        }
    };
    Some(headers.l3 + length)
}

fn reverse_ipv4(ip: &mut ipv4::Header, protocol: u8, l4_len: u16) -> Sum {
    let source = ip.destination_address;
    let destination = ip.source_address;
    *ip = ipv4::Header {
        version_ihl: 0x45,
        type_of_service: 0,
        total_length: (IPV4_HEADER_LEN + l4_len).into(),
        identification: 0.into(),
        flags_fragment_offset: ipv4::DONT_FRAGMENT.into(),
        time_to_live: HOP_LIMIT,
        protocol,
        header_checksum: 0.into(),
        source_address: source,
        destination_address: destination,
    };
    ipv4::fill_checksum(ip.as_mut_bytes());
    checksum::pseudo_v4(source, destination, protocol, l4_len)
}

fn reverse_ipv6(ip: &mut ipv6::Header, protocol: u8, l4_len: u16) -> Sum {
    let source = ip.destination_address;
    let destination = ip.source_address;
    *ip = ipv6::Header {
        version_class_flow: (6 << 28).into(),
        payload_length: l4_len.into(),
        next_header: protocol,
        hop_limit: HOP_LIMIT,
        source_address: source,
        destination_address: destination,
    };
    checksum::pseudo_v6(&source, &destination, protocol, l4_len.into())
}

const IPV4_HEADER_LEN: u16 = 20;
/// The length of a segment without options and data, in bytes.
const TCP_HEADER_LEN: u16 = 20;
const _: () = assert!(
    tcp::HEADER_LEN == TCP_HEADER_LEN as usize && ipv4::HEADER_LEN == IPV4_HEADER_LEN as usize
);
