//! ESP transmit path: encapsulates and encrypts in place.

use std::net::IpAddr;

use dataplane::drops::{BAD_OFFLOAD, Reason};
use dataplane::memory::Packet;
use dataplane::wire::checksum::Sum;
use dataplane::wire::{esp, protocol, udp};
use zerocopy::{FromBytes, IntoBytes};

use super::carrier::{self, OuterHeaders};
use crate::drops;
use crate::tables::sa::{IvPrefix, Outbound, UdpEncap};
use crate::tables::tunnels::Underlay;

/// Adds the ESP header and trailer to an outer packet, without encrypting it. The packet needs a
/// gap of [`Outbound::gap`] bytes after its IP header, and tailroom for the trailer and the ICV.
///
/// # Errors
///
/// The drop reason. The packet may then be partly rewritten.
#[inline(always)]
pub fn wrap(
    sa: &Outbound,
    prefix: IvPrefix,
    underlay: &Underlay,
    packet: &mut Packet,
) -> Result<(), Reason> {
    match underlay.address {
        IpAddr::V4(_) => add_esp_framing::<carrier::V4>(sa, prefix, packet),
        IpAddr::V6(_) => add_esp_framing::<carrier::V6>(sa, prefix, packet),
    }
}

/// Encrypts a packet that [`wrap`] has prepared with this SA. Doing other work between the two
/// calls is faster: the cipher's wide loads would stall on the narrow stores of the headers.
#[inline(always)]
pub fn encrypt(sa: &Outbound, underlay: &Underlay, packet: &mut Packet) {
    let result = match underlay.address {
        IpAddr::V4(_) => encrypt_in::<carrier::V4>(sa, packet, underlay.checksum),
        IpAddr::V6(_) => encrypt_in::<carrier::V6>(sa, packet, underlay.checksum),
    };
    if result.is_none() {
        debug_assert!(false, "it was not wrapped");
        // Encryption failed, so the packet is zeroed to keep cleartext off the wire.
        packet.data_mut().fill(0);
    }
}

const ETHERNET_LEN: u16 = 14;
/// The bytes between the IP header and the ciphertext, without and with UDP encapsulation.
const ESP_HEADER_LENS: [u16; 2] = [16, 24];
const _: () = assert!(ESP_HEADER_LENS[0] as usize == esp::HEADER_LEN);
const _: () = assert!(ESP_HEADER_LENS[1] as usize == udp::HEADER_LEN + esp::HEADER_LEN);

impl Outbound {
    /// The number of free bytes that [`wrap`] needs after the outer IP header.
    #[inline(always)]
    pub fn gap(&self, underlay: &Underlay) -> u16 {
        let ip_len = match underlay.address {
            IpAddr::V4(_) => carrier::V4::LEN - ETHERNET_LEN,
            IpAddr::V6(_) => carrier::V6::LEN - ETHERNET_LEN,
        };
        self.header_len() + if self.tunnel { ip_len } else { 0 }
    }

    #[inline(always)]
    fn header_len(&self) -> u16 {
        ESP_HEADER_LENS[usize::from(self.in_udp.is_some())]
    }
}

#[inline(always)]
fn add_esp_framing<C: OuterHeaders>(
    sa: &Outbound,
    prefix: IvPrefix,
    packet: &mut Packet,
) -> Result<(), Reason> {
    let payload_at = usize::from(C::LEN + sa.header_len());
    let payload_len = packet.len().checked_sub(payload_at).ok_or(BAD_OFFLOAD)?;
    // There is always tailroom, so only an invalid length can make this fail.
    packet.set_len(payload_at + encrypted_len(payload_len)).then_some(()).ok_or(BAD_OFFLOAD)?;
    let frame = packet.data_mut();
    if sa.tunnel {
        copy_ip_header::<C>(frame, payload_at).ok_or(BAD_OFFLOAD)?;
    }
    let next_header = if sa.tunnel { C::TUNNEL_PROTOCOL } else { protocol::UDP };
    wrap_payload(sa, prefix, frame, payload_at, payload_len, next_header)?;
    set_outer_headers::<C>(sa.udp_ports(), frame).ok_or(BAD_OFFLOAD)
}

/// The length of a payload with its padding, the trailer and the ICV.
#[inline(always)]
pub(super) fn encrypted_len(payload_len: usize) -> usize {
    payload_len + esp::padding(payload_len) + esp::TRAILER_LEN + esp::ICV_LEN
}

/// Takes the next sequence number for the payload at `start`, and writes the ESP header and trailer
/// around it. `frame` ends with the room for the ICV.
#[inline(always)]
pub(super) fn wrap_payload(
    sa: &Outbound,
    prefix: IvPrefix,
    frame: &mut [u8],
    start: usize,
    payload_len: usize,
    next_header: u8,
) -> Result<(), Reason> {
    let plaintext_len = encrypted_len(payload_len) - esp::ICV_LEN;
    let (number, iv) = sa.next_sequence(prefix, plaintext_len).ok_or(drops::SEQUENCE_EXHAUSTED)?;
    let header = esp::Header {
        spi: sa.spi.to_u32().into(),
        #[expect(
            clippy::cast_possible_truncation,
            reason = "of an extended number the lower half"
        )]
        sequence_number: (number as u32).into(),
        initialization_vector: iv.into(),
    };
    write_header_and_trailer(frame, start, header, payload_len, next_header).ok_or(BAD_OFFLOAD)
}

/// Copies the outer IP header to `start`, as the inner header of tunnel mode.
#[cold]
fn copy_ip_header<C: OuterHeaders>(frame: &mut [u8], start: usize) -> Option<()> {
    let (outer, rest) = frame.split_at_mut_checked(start)?;
    let ip = outer.get(ETHERNET_LEN.into()..C::LEN.into())?;
    rest.get_mut(..ip.len())?.copy_from_slice(ip);
    Some(())
}

/// Writes header, padding and trailer around the payload, which begins at `start`.
#[inline(always)]
fn write_header_and_trailer(
    frame: &mut [u8],
    start: usize,
    header: esp::Header,
    payload_len: usize,
    next_header: u8,
) -> Option<()> {
    let (headers, esp_payload) = frame.split_at_mut_checked(start)?;
    *esp::Header::mut_from_suffix(headers).ok()?.1 = header;
    let (text, _) = esp_payload.split_last_chunk_mut::<{ esp::ICV_LEN }>()?;
    let [padding @ .., pad_length, last] = text.get_mut(payload_len..)? else { return None };
    *pad_length = 0;
    *last = next_header;
    for (byte, number) in padding.iter_mut().zip(1..) {
        *byte = number;
        *pad_length = number;
    }
    Some(())
}

/// Sets the IP header's protocol and length, and writes the UDP header if ESP is encapsulated.
#[inline(always)]
pub(super) fn set_outer_headers<C: OuterHeaders>(
    in_udp: Option<UdpEncap>,
    frame: &mut [u8],
) -> Option<()> {
    let (headers, rest) = C::mut_from_prefix(frame).ok()?;
    let Some(ports) = in_udp else { return headers.set_payload(protocol::ESP, rest.len()) };
    headers.set_payload(protocol::UDP, rest.len())?;
    let udp_len = u16::try_from(rest.len()).ok()?;
    *udp::Header::mut_from_prefix(rest).ok()?.0 = udp::Header {
        source_port: ports.source_port.into(),
        destination_port: ports.destination_port.into(),
        length: udp_len.into(),
        checksum: 0.into(),
    };
    Some(())
}

#[inline(always)]
fn encrypt_in<C: OuterHeaders>(sa: &Outbound, packet: &mut Packet, checksum: bool) -> Option<()> {
    let in_udp = sa.in_udp.is_some();
    let (headers, rest) = C::mut_from_prefix(packet.data_mut()).ok()?;
    let udp_header_len = if in_udp { udp::HEADER_LEN } else { 0 };
    encrypt_payload(sa, rest.get_mut(udp_header_len..)?)?;
    if in_udp && checksum {
        let (udp, esp_payload) = udp::Header::mut_from_prefix(rest).ok()?;
        let sum = headers.pseudo_sum(udp.length.get()).combine(Sum::of(udp.as_bytes()));
        udp.checksum = sum.combine(Sum::of(esp_payload)).udp_checksum();
    }
    Some(())
}

/// Encrypts in place; all ESP encryption goes through here. `esp_bytes` spans the ESP header, which
/// has the nonce, to the end of the ICV.
#[inline(always)]
pub(super) fn encrypt_payload(sa: &Outbound, esp_bytes: &mut [u8]) -> Option<()> {
    let (header, esp_payload) = esp::Header::mut_from_prefix(esp_bytes).ok()?;
    let (text, icv) = esp_payload.split_last_chunk_mut()?;
    if header.spi != sa.spi.to_u32() {
        return None;
    }
    let iv = header.initialization_vector;
    let aad = sa.aad(header.sequence_number.get());
    *icv = sa.key().seal(iv.to_bytes(), aad.bytes(), text);
    Some(())
}
