//! ESP receive path: authenticates and decrypts in place.

use std::net::IpAddr;
use std::ops::ControlFlow::{Break, Continue};
use std::ops::Range;

use dataplane::drops::Reason;
use dataplane::ids::{PortId, Spi, WorkerId};
use dataplane::memory::Packet;
use dataplane::offload::{Checksum, Offload};
use dataplane::pipeline::{Step, Trace, Verdict};
use dataplane::wire::{esp, protocol, udp};
use zerocopy::FromBytes;

use super::carrier::{self, OuterHeaders, V4, V6};
use crate::context::state::WorkerState;
use crate::drops;
use crate::packet::parse::parse;
use crate::tables::sa::{Aad, Inbound};
use crate::tables::{Role, Tables};

/// Makes of an ESP packet that came in by the underlay the packet that it carries, as if that had come
/// by the port of the peer whose it is: from then on this says that it came sealed. What is not ESP for
/// this host is left as it is.
///
/// Ends the way of what is to be dropped, and of what is another worker's to open.
#[inline(always)]
pub fn open<T: Trace>(state: &mut WorkerState, tables: &Tables, packet: &mut Packet) -> Step {
    let Role::Underlay(underlay) = &tables.port(packet.in_port).role else { return Continue(()) };
    let Some(place) = locate(underlay.address, packet) else { return Continue(()) };
    if T::ON {
        packet.layers = parse(packet.data());
        let sealed = packet.data().get(place.sealed.clone()).unwrap_or_default();
        let from = association(tables, sealed).map_or(packet.in_port, |found| found.peer);
        state.watched::<T>(|watch, now| watch.enter(packet, from, now));
    }
    match open_at(tables, state.worker, &place, packet) {
        Ok(peer) => {
            state.watched::<T>(|watch, _| watch.opened(peer));
            Continue(())
        }
        Err(verdict) => {
            state.watched::<T>(|watch, _| watch.decided(verdict));
            Break(verdict)
        }
    }
}

/// Whether it is an ESP packet for this address.
#[cold]
pub(crate) fn is_esp(address: IpAddr, packet: &Packet) -> bool {
    locate(address, packet).is_some()
}

#[inline(always)]
fn locate(address: IpAddr, packet: &Packet) -> Option<Offsets> {
    match address {
        IpAddr::V4(own) => find::<V4>(packet.data(), &own.octets()),
        IpAddr::V6(own) => find::<V6>(packet.data(), &own.octets()),
    }
}

/// Where an ESP packet lies in its frame, which may end before.
struct Offsets {
    /// Bytes of Ethernet and IP headers.
    carrier: u16,
    /// From the ESP header to the ICV.
    sealed: Range<usize>,
}

/// The ESP packet that `frame` has for this host, if it has one.
#[inline(always)]
fn find<C: OuterHeaders>(frame: &[u8], own: &C::Address) -> Option<Offsets> {
    let (headers, rest) = C::ref_from_prefix(frame).ok()?;
    let (protocol, bytes) = headers.carried(own)?;
    let start = usize::from(C::LEN);
    let udp = match protocol {
        protocol::ESP => 0,
        protocol::UDP if is_in_udp(rest) => udp::HEADER_LEN,
        _ => return None,
    };
    Some(Offsets { carrier: C::LEN, sealed: start + udp..start + bytes.max(udp) })
}

/// Whether a datagram has ESP in it: where that has its SPI, others have zeros (RFC 3948, 2.2).
#[inline(always)]
fn is_in_udp(datagram: &[u8]) -> bool {
    udp::Header::ref_from_prefix(datagram).is_ok_and(|(udp, rest)| {
        udp.destination_port == esp::UDP_PORT
            && rest.first_chunk().is_some_and(|spi| *spi != [0; 4])
    })
}

/// Answers whose packet it was.
#[inline(always)]
fn open_at(
    tables: &Tables,
    worker: WorkerId,
    place: &Offsets,
    packet: &mut Packet,
) -> Result<PortId, Verdict> {
    let malformed = Verdict::Drop(drops::MALFORMED_ESP);
    let sealed = packet.data_mut().get_mut(place.sealed.clone()).ok_or(malformed)?;
    let association = association(tables, sealed).map_err(Verdict::Drop)?;
    association.claim(worker).map_err(Verdict::Handoff)?;
    let datagram = decrypt(association, sealed).map_err(|reason| {
        association.disappoint();
        Verdict::Drop(reason)
    })?;
    unwrap(packet, place, datagram).ok_or(malformed)?;
    packet.in_port = association.peer;
    // An inner UDP checksum is one over addresses that may have been translated since (RFC 3948,
    // 3.1.2), and says less than the ICV.
    packet.offload = Offload { checksum: Checksum::Verified, ..Offload::PLAIN };
    Ok(association.peer)
}

/// The association that a packet says it belongs to.
#[inline(always)]
fn association<'t>(tables: &'t Tables, sealed: &[u8]) -> Result<&'t Inbound, Reason> {
    let (header, _) = esp::Header::ref_from_prefix(sealed).map_err(|_| drops::MALFORMED_ESP)?;
    let association = Spi::new(header.spi.get()).and_then(|spi| tables.inbound.find(spi));
    // A peer that is gone has left its port to nobody, or to somebody else.
    let of_peer = |found: &&Inbound| matches!(tables.port(found.peer).role, Role::Tunnel(_));
    association.map(|found| &**found).filter(of_peer).ok_or(drops::UNKNOWN_SPI)
}

/// Decrypts an ESP packet that is new and authentic. Answers where its UDP datagram lies behind the
/// header: at once, or behind the IP header of a tunnel, which has nothing to say.
///
/// Nothing is believed before the ICV holds, so the window is asked twice (RFC 4303, 3.4.3).
#[inline(always)]
fn decrypt(association: &Inbound, sealed: &mut [u8]) -> Result<Range<usize>, Reason> {
    let malformed = drops::MALFORMED_ESP;
    let (header, rest) = esp::Header::mut_from_prefix(sealed).map_err(|_| malformed)?;
    let (text, icv) = rest.split_last_chunk_mut::<{ esp::ICV_LEN }>().ok_or(malformed)?;
    let number = association.number(header.sequence_number.get())?;
    let covered = Aad::new(association.spi, number, association.extended);
    let iv = header.initialization_vector.to_bytes();
    let opened = association.key().open(iv, covered.bytes(), text, icv);
    opened.map_err(|_| association.suspicion(number))?;
    association.accept(number, text.len())?;
    let [payload @ .., pad_length, next_header] = text else { return Err(malformed) };
    let bytes = payload.len().checked_sub((*pad_length).into()).ok_or(malformed)?;
    let datagram = match *next_header {
        protocol::UDP => Some(0..bytes),
        protocol::IPV4 => carrier::datagram_v4(&payload[..bytes]),
        protocol::IPV6 => carrier::datagram_v6(&payload[..bytes]),
        _ => None,
    };
    datagram.ok_or(malformed)
}

/// Leaves Ethernet and IP headers with the datagram behind them, and nothing else.
#[inline(always)]
fn unwrap(packet: &mut Packet, place: &Offsets, datagram: Range<usize>) -> Option<()> {
    let start = place.sealed.start + esp::HEADER_LEN + datagram.start;
    packet.set_len(start + datagram.len()).then_some(())?;
    match place.carrier {
        V4::LEN => advance::<V4>(packet, start, datagram.len()),
        _ => advance::<V6>(packet, start, datagram.len()),
    }
}

/// Moves Ethernet and IP headers on to the payload at `start`.
#[inline(always)]
fn advance<C: OuterHeaders>(packet: &mut Packet, start: usize, payload: usize) -> Option<()> {
    let front = start.checked_sub(C::LEN.into())?;
    let frame = packet.data_mut();
    let (&(mut headers), _) = C::ref_from_prefix(frame).ok()?;
    headers.carry(protocol::UDP, payload)?;
    *C::mut_from_prefix(frame.get_mut(front..)?).ok()?.0 = headers;
    packet.pull_front(u16::try_from(front).ok()?)
}
