//! ESP transmit path: encapsulates and encrypts in place.

use std::net::IpAddr;

use dataplane::drops::{BAD_OFFLOAD, Reason};
use dataplane::memory::Packet;
use dataplane::wire::checksum::Sum;
use dataplane::wire::{esp, protocol, udp};
use zerocopy::{FromBytes, IntoBytes};

use super::carrier::{self, OuterHeaders};
use crate::drops;
use crate::tables::sa::{Outbound, UdpEncap};
use crate::tables::tunnels::Underlay;

/// Makes an ESP packet of a packet that leaves by the underlay, but for its encryption. Between the
/// outer IP header and what is behind there have to be as many bytes free as [`Outbound::gap`] says; trailer
/// and ICV take tailroom.
///
/// # Errors
///
/// The reason for which the packet is to be dropped, which may be half written then.
#[inline(always)]
pub fn wrap(
    association: &Outbound,
    underlay: &Underlay,
    packet: &mut Packet,
) -> Result<(), Reason> {
    match underlay.address {
        IpAddr::V4(_) => wrap_in::<carrier::V4>(association, packet),
        IpAddr::V6(_) => wrap_in::<carrier::V6>(association, packet),
    }
}

/// Encrypts a packet that [`wrap`] has made with this association. It may take its time in between:
/// a cipher reads more bytes at once than headers are written in, and would wait for those.
#[inline(always)]
pub fn encrypt(association: &Outbound, underlay: &Underlay, packet: &mut Packet) {
    let done = match underlay.address {
        IpAddr::V4(_) => encrypt_in::<carrier::V4>(association, packet, underlay.checksum),
        IpAddr::V6(_) => encrypt_in::<carrier::V6>(association, packet, underlay.checksum),
    };
    if done.is_none() {
        debug_assert!(false, "it was not wrapped");
        // Rather nothing than in clear.
        packet.data_mut().fill(0);
    }
}

/// Bytes of an Ethernet header.
const ETHERNET: u16 = 14;
/// Bytes between IP header and encrypted part, without and with UDP.
const FRONT: [u16; 2] = [16, 24];
const _: () = assert!(FRONT[0] as usize == esp::HEADER_LEN);
const _: () = assert!(FRONT[1] as usize == udp::HEADER_LEN + esp::HEADER_LEN);

impl Outbound {
    /// Bytes that [`wrap`] needs between the outer IP header and what is behind.
    #[inline(always)]
    pub fn gap(&self, underlay: &Underlay) -> u16 {
        let ip = match underlay.address {
            IpAddr::V4(_) => carrier::V4::LEN - ETHERNET,
            IpAddr::V6(_) => carrier::V6::LEN - ETHERNET,
        };
        self.front() + if self.tunnel { ip } else { 0 }
    }

    #[inline(always)]
    fn front(&self) -> u16 {
        FRONT[usize::from(self.in_udp.is_some())]
    }
}

#[inline(always)]
fn wrap_in<C: OuterHeaders>(association: &Outbound, packet: &mut Packet) -> Result<(), Reason> {
    let start = usize::from(C::LEN + association.front());
    let payload = packet.len().checked_sub(start).ok_or(BAD_OFFLOAD)?;
    let text = payload + esp::padding(payload) + esp::TRAILER_LEN;
    // There is room: what can be wrong is the length.
    packet.set_len(start + text + esp::ICV_LEN).then_some(()).ok_or(BAD_OFFLOAD)?;
    let frame = packet.data_mut();
    if association.tunnel {
        repeat_ip::<C>(frame, start).ok_or(BAD_OFFLOAD)?;
    }
    let (number, iv) = association.take_number(text).ok_or(drops::SEQUENCE_EXHAUSTED)?;
    let header = esp::Header {
        spi: association.spi.to_u32().into(),
        #[expect(
            clippy::cast_possible_truncation,
            reason = "of an extended number the lower half"
        )]
        sequence_number: (number as u32).into(),
        initialization_vector: iv.into(),
    };
    let next_header = if association.tunnel { C::IP } else { protocol::UDP };
    surround(frame, start, header, (payload, next_header))
        .and_then(|()| carry::<C>(association.in_udp, frame))
        .ok_or(BAD_OFFLOAD)
}

/// Copies the IP header to `start`, as a tunnel's inner one.
#[cold]
fn repeat_ip<C: OuterHeaders>(frame: &mut [u8], start: usize) -> Option<()> {
    let (outer, rest) = frame.split_at_mut_checked(start)?;
    let ip = outer.get(ETHERNET.into()..C::LEN.into())?;
    rest.get_mut(..ip.len())?.copy_from_slice(ip);
    Some(())
}

/// Writes header, padding and trailer around the payload, which begins at `start`.
#[inline(always)]
fn surround(
    frame: &mut [u8],
    start: usize,
    header: esp::Header,
    (payload, next_header): (usize, u8),
) -> Option<()> {
    let (front, sealed) = frame.split_at_mut_checked(start)?;
    *esp::Header::mut_from_suffix(front).ok()?.1 = header;
    let (text, _) = sealed.split_last_chunk_mut::<{ esp::ICV_LEN }>()?;
    let [padding @ .., pad_length, last] = text.get_mut(payload..)? else { return None };
    (*pad_length, *last) = (0, next_header);
    for (byte, number) in padding.iter_mut().zip(1..) {
        (*byte, *pad_length) = (number, number);
    }
    Some(())
}

/// Has the IP header say what is behind it now, and writes a UDP header if there is to be one.
#[inline(always)]
fn carry<C: OuterHeaders>(in_udp: Option<UdpEncap>, frame: &mut [u8]) -> Option<()> {
    let (headers, rest) = C::mut_from_prefix(frame).ok()?;
    let Some(ports) = in_udp else { return headers.carry(protocol::ESP, rest.len()) };
    headers.carry(protocol::UDP, rest.len())?;
    let length = u16::try_from(rest.len()).ok()?;
    *udp::Header::mut_from_prefix(rest).ok()?.0 = udp::Header {
        source_port: ports.source_port.into(),
        destination_port: ports.destination_port.into(),
        length: length.into(),
        checksum: 0.into(),
    };
    Some(())
}

#[inline(always)]
fn encrypt_in<C: OuterHeaders>(
    association: &Outbound,
    packet: &mut Packet,
    checksum: bool,
) -> Option<()> {
    let in_udp = association.in_udp.is_some();
    let (headers, rest) = C::mut_from_prefix(packet.data_mut()).ok()?;
    let udp = if in_udp { udp::HEADER_LEN } else { 0 };
    let (header, sealed) = esp::Header::mut_from_prefix(rest.get_mut(udp..)?).ok()?;
    let (text, icv) = sealed.split_last_chunk_mut()?;
    if header.spi != association.spi.to_u32() {
        return None;
    }
    let iv = header.initialization_vector;
    let covered = association.covered(iv.get());
    *icv = association.key().seal(iv.to_bytes(), covered.bytes(), text);
    if in_udp && checksum {
        let (udp, sealed) = udp::Header::mut_from_prefix(rest).ok()?;
        let sum = headers.pseudo(udp.length.get()).combine(Sum::of(udp.as_bytes()));
        udp.checksum = sum.combine(Sum::of(sealed)).udp_checksum();
    }
    Some(())
}
