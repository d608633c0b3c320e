//! Answers a DNS query at the gateway in place, if the DNS thread has
//! [already answered](crate::tables::dns_responses) the same one.

use dataplane::memory::Packet;
use dataplane::offload::Checksum;
use dataplane::wire::checksum::{self, Sum};
use dataplane::wire::layers::Layers;
use dataplane::wire::{protocol, udp};
use zerocopy::{FromBytes, IntoBytes};

use crate::context::origin::Origin;
use crate::context::state::WorkerState;
use crate::icmp::error::finish_reply;
use crate::icmp::reset::reverse_ip;
use crate::packet::headers::layer4;
use crate::packet::rewrite::{Ends, Headers};
use crate::tables::conntrack::probe;
use crate::tables::dns_responses::ID_LEN;

/// Whether a packet is UDP for the DNS port (RFC 1035, 4.2.1).
pub(super) fn is_query(packet: &Packet) -> bool {
    packet.layers.protocol == protocol::UDP
        && layer4::<udp::Header>(packet).is_some_and(|(udp, _)| udp.destination_port == 53)
}

/// Rewrites a [query](is_query) into its response. Returns `None`, and changes nothing, if the host
/// stack has to take it.
#[inline(never)]
pub(super) fn repeat_response(
    state: &mut WorkerState,
    from: &Origin<'_>,
    packet: &mut Packet,
) -> Option<()> {
    if probe::is_probing() || packet.offload.is_super() {
        return None;
    }
    let ends = Ends::read(packet.data(), &Headers::of(packet)?)?;
    let query = intact_payload(packet).filter(|_| ends.source.port != 0)?;
    let responses = &state.dns_responses;
    let key = responses.key(from.segment, [ends.source.address, ends.destination.address], query);
    let entry = responses.find(key, state.now)?;
    write_response(packet, &ends, *query.first_chunk()?, entry.after_id()?)?;
    responses.count_repeat(&entry);
    state.is_unrepeatable = true;
    Some(())
}

/// The payload of a UDP datagram, unless its length or its checksum is wrong.
fn intact_payload(packet: &Packet) -> Option<&[u8]> {
    let frame = packet.data();
    let layers = Layers::of(frame)?;
    if packet.offload.checksum == Checksum::Unverified && !checksum::verify(frame, &layers) {
        return None;
    }
    let datagram = frame.get(layers.l4..layers.end)?;
    let (header, _) = udp::Header::ref_from_prefix(datagram).ok()?;
    datagram.get(udp::HEADER_LEN..header.length.get().into())
}

fn write_response(packet: &mut Packet, query: &Ends, id: [u8; ID_LEN], rest: &[u8]) -> Option<()> {
    let length = u16::try_from(udp::HEADER_LEN + ID_LEN + rest.len()).ok()?;
    let (ip_header_len, pseudo_sum) = reverse_ip(packet, protocol::UDP, length)?;
    let mut header = udp::Header {
        source_port: query.destination.port.into(),
        destination_port: query.source.port.into(),
        length: length.into(),
        checksum: 0.into(),
    };
    let parts = [header.as_bytes(), &id, rest];
    header.checksum = parts.map(Sum::of).into_iter().fold(pseudo_sum, Sum::combine).udp_checksum();
    let l4 = usize::from(packet.layers.l3) + ip_header_len;
    let mut room = packet.data_mut().get_mut(l4..)?;
    for part in [header.as_bytes(), &id, rest] {
        room.split_off_mut(..part.len())?.copy_from_slice(part);
    }
    finish_reply(packet, ip_header_len, protocol::UDP)
}
