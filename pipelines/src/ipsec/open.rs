//! ESP receive path: authenticates and decrypts in place.

use std::net::{IpAddr, Ipv6Addr};
use std::ops::ControlFlow::{Break, Continue};
use std::ops::Range;

use dataplane::drops::Reason;
use dataplane::ids::{PortId, Spi};
use dataplane::memory::Packet;
use dataplane::offload::{Checksum, Offload};
use dataplane::pipeline::{Step, Trace, Verdict};
use dataplane::wire::{esp, ethernet, ipv4, ipv6, protocol, udp};
use zerocopy::FromBytes;

use super::carrier::{self, OuterHeaders, V4, V6};
use crate::context::state::WorkerState;
use crate::drops;
use crate::packet::parse::parse;
use crate::tables::sa::{Aad, Inbound};
use crate::tables::{Features, Role, Tables};

/// The offload state of a decrypted packet. Its UDP checksum is skipped: NAT may have invalidated
/// it (RFC 3948, 3.1.2), and the ICV has already verified the data.
pub(super) const DECRYPTED_OFFLOAD: Offload =
    Offload { checksum: Checksum::Verified, ..Offload::PLAIN };

/// Decrypts an ESP packet from the underlay in place, and sets its ingress port to the SA's peer,
/// which marks it as authenticated. Packets that are not ESP for this host are left unchanged.
///
/// Breaks with a drop for an invalid packet, and with a handoff if another worker owns the SA.
#[inline(always)]
pub fn open<T: Trace>(state: &mut WorkerState, tables: &Tables, packet: &mut Packet) -> Step {
    let Some(offsets) = locate_received_esp(tables, packet) else { return Continue(()) };
    if T::ON {
        packet.layers = parse(packet.data());
        let esp_bytes = packet.data().get(offsets.esp.clone()).unwrap_or_default();
        let ingress_port = find_sa(tables, esp_bytes).map_or(packet.in_port, |sa| sa.peer);
        state.notify_observers::<T>(|observers, now| observers.enter(packet, ingress_port, now));
    }
    match decrypt_packet(state, tables, &offsets, packet) {
        Ok(peer) => {
            state.notify_observers::<T>(|observers, _| observers.opened(peer));
            Continue(())
        }
        Err(verdict) => {
            state.notify_observers::<T>(|observers, _| observers.decided(verdict));
            Break(verdict)
        }
    }
}

/// Finds ESP in a packet that the underlay has received for this host.
#[inline(always)]
pub(super) fn locate_received_esp(tables: &Tables, packet: &Packet) -> Option<EspOffsets> {
    let port = tables.port(packet.in_port);
    let Role::Underlay(underlay) = &port.role else { return None };
    match locate_esp(underlay.address, packet) {
        None if port.features.has(Features::ANY_ADDRESS) => locate_at_any_address(packet),
        offsets => offsets,
    }
}

#[inline(never)]
fn locate_at_any_address(packet: &Packet) -> Option<EspOffsets> {
    let (ethernet, rest) = ethernet::Header::ref_from_prefix(packet.data()).ok()?;
    let destination = match ethernet.ethertype.get() {
        ethernet::IPV4 => ipv4::Header::ref_from_prefix(rest).ok()?.0.destination().into(),
        _ => ipv6::Header::ref_from_prefix(rest).ok()?.0.destination().into(),
    };
    locate_esp(destination, packet)
}

pub(crate) fn is_esp(address: IpAddr, packet: &Packet) -> bool {
    locate_esp(address, packet).is_some()
}

#[inline(always)]
fn locate_esp(address: IpAddr, packet: &Packet) -> Option<EspOffsets> {
    match address {
        IpAddr::V4(local) => parse_offsets::<V4>(packet.data(), &local.octets()),
        IpAddr::V6(local) => parse_offsets::<V6>(packet.data(), &local.octets()),
    }
}

/// The offsets of ESP in a frame, computed from the IP header. They may exceed a truncated frame.
pub(super) struct EspOffsets {
    outer_len: u16,
    /// The range from the ESP header to the end of the ICV.
    esp: Range<usize>,
}

#[inline(always)]
fn parse_offsets<C: OuterHeaders>(frame: &[u8], local: &C::Address) -> Option<EspOffsets> {
    let (headers, rest) = C::ref_from_prefix(frame).ok()?;
    let (protocol, payload_len) = headers.protocol_and_len(local)?;
    let start = usize::from(C::LEN);
    let udp_len = match protocol {
        protocol::ESP => 0,
        protocol::UDP if is_esp_in_udp(rest) => udp::HEADER_LEN,
        _ => return None,
    };
    Some(EspOffsets { outer_len: C::LEN, esp: start + udp_len..start + payload_len.max(udp_len) })
}

/// Whether a UDP datagram carries ESP. IKE has zeros in place of the SPI (RFC 3948, 2.2).
#[inline(always)]
fn is_esp_in_udp(datagram: &[u8]) -> bool {
    udp::Header::ref_from_prefix(datagram).is_ok_and(|(udp, rest)| {
        udp.destination_port == esp::UDP_PORT
            && rest.first_chunk().is_some_and(|spi| *spi != [0; 4])
    })
}

/// Decrypts the packet, and returns the peer that sent it.
#[inline(always)]
fn decrypt_packet(
    state: &WorkerState,
    tables: &Tables,
    offsets: &EspOffsets,
    packet: &mut Packet,
) -> Result<PortId, Verdict> {
    let malformed = Verdict::Drop(drops::MALFORMED_ESP);
    let esp_bytes = packet.data_mut().get_mut(offsets.esp.clone()).ok_or(malformed)?;
    let sa = find_sa(tables, esp_bytes).map_err(Verdict::Drop)?;
    sa.claim_owner(state.worker).map_err(Verdict::Handoff)?;
    let udp_range = decrypt_as_owner(sa, esp_bytes).map_err(Verdict::Drop)?;
    if sa.tracks_source() {
        let (headers, esp_bytes) = packet.data().split_at(offsets.esp.start);
        record_source(state, sa, headers, esp_bytes);
    }
    strip_esp(packet, offsets, udp_range).ok_or(malformed)?;
    packet.in_port = sa.peer;
    packet.offload = DECRYPTED_OFFLOAD;
    Ok(sa.peer)
}

#[inline(always)]
pub(super) fn find_sa<'t>(tables: &'t Tables, esp_bytes: &[u8]) -> Result<&'t Inbound, Reason> {
    let (header, _) = esp::Header::ref_from_prefix(esp_bytes).map_err(|_| drops::MALFORMED_ESP)?;
    let sa = Spi::new(header.spi.get()).and_then(|spi| tables.inbound.find(spi));
    // Ignores an SA whose peer has been removed: its port number may be unused or reassigned.
    let has_peer = |sa: &&Inbound| matches!(tables.port(sa.peer).role, Role::Tunnel(_));
    sa.map(|sa| &**sa).filter(has_peer).ok_or(drops::UNKNOWN_SPI)
}

/// Decrypts with an SA that this worker owns. If the SA's first packet fails, ownership is
/// released, so that a forged packet cannot pin the SA to a worker.
#[inline(always)]
pub(super) fn decrypt_as_owner(sa: &Inbound, esp_bytes: &mut [u8]) -> Result<Range<usize>, Reason> {
    decrypt(sa, esp_bytes).inspect_err(|reason| sa.reject(*reason))
}

/// Records where a packet that was just decrypted came from. `headers` precede its ESP header.
#[inline(never)]
pub(super) fn record_source(state: &WorkerState, sa: &Inbound, headers: &[u8], esp_bytes: &[u8]) {
    let source = udp_source::<V4>(headers).or_else(|| udp_source::<V6>(headers));
    if let (Some((address, port)), Ok((esp, _))) = (source, esp::Header::ref_from_prefix(esp_bytes))
    {
        sa.record_source(esp.sequence_number.get(), address, port, state.now);
    }
}

/// The source address and port, if `headers` are exactly those of `C` and UDP.
fn udp_source<C: OuterHeaders>(headers: &[u8]) -> Option<(Ipv6Addr, u16)> {
    let (outer, udp) = C::ref_from_prefix(headers).ok()?;
    Some((outer.source(), udp::Header::ref_from_bytes(udp).ok()?.source_port.get()))
}

/// Authenticates and decrypts an ESP packet. Returns the range of its UDP datagram after the ESP
/// header. In tunnel mode, the inner IP header is skipped and ignored.
///
/// The sequence number is untrusted until the ICV is verified, so the window is checked before and
/// after (RFC 4303, 3.4.3).
#[inline(always)]
fn decrypt(sa: &Inbound, esp_bytes: &mut [u8]) -> Result<Range<usize>, Reason> {
    let malformed = drops::MALFORMED_ESP;
    let (header, rest) = esp::Header::mut_from_prefix(esp_bytes).map_err(|_| malformed)?;
    let (text, icv) = rest.split_last_chunk_mut::<{ esp::ICV_LEN }>().ok_or(malformed)?;
    let sequence = sa.check_sequence(header.sequence_number.get())?;
    let aad = Aad::new(sa.spi, sequence, sa.extended);
    let iv = header.initialization_vector.to_bytes();
    let auth_result = sa.key().open(iv, aad.bytes(), text, icv);
    auth_result.map_err(|_| sa.icv_failure_reason(sequence))?;
    sa.accept(sequence, text.len())?;
    let [payload @ .., pad_length, next_header] = text else { return Err(malformed) };
    let payload_len = payload.len().checked_sub((*pad_length).into()).ok_or(malformed)?;
    let udp_range = match *next_header {
        protocol::UDP => Some(0..payload_len),
        protocol::IPV4 => carrier::udp_range_v4(&payload[..payload_len]),
        protocol::IPV6 => carrier::udp_range_v6(&payload[..payload_len]),
        _ => None,
    };
    udp_range.ok_or(malformed)
}

/// Strips ESP, which leaves the Ethernet and IP headers followed by the datagram.
#[inline(always)]
fn strip_esp(packet: &mut Packet, offsets: &EspOffsets, datagram: Range<usize>) -> Option<()> {
    let start = offsets.esp.start + esp::HEADER_LEN + datagram.start;
    if !packet.set_len(start + datagram.len()) {
        return None;
    }
    match offsets.outer_len {
        V4::LEN => move_headers::<V4>(packet, start, datagram.len()),
        _ => move_headers::<V6>(packet, start, datagram.len()),
    }
}

/// Moves the Ethernet and IP headers up to the payload at `start`.
#[inline(always)]
fn move_headers<C: OuterHeaders>(packet: &mut Packet, start: usize, payload: usize) -> Option<()> {
    let new_start = start.checked_sub(C::LEN.into())?;
    let frame = packet.data_mut();
    let (&(mut headers), _) = C::ref_from_prefix(frame).ok()?;
    headers.set_payload(protocol::UDP, payload)?;
    *C::mut_from_prefix(frame.get_mut(new_start..)?).ok()?.0 = headers;
    packet.pull_front(u16::try_from(new_start).ok()?)
}
