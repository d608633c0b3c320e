//! Published ports for clients on this host, which connect to heddle's address on the egress port.
//!
//! That address is the same on every host, so a remote backend could not reply to it. This host's
//! underlay address therefore replaces both addresses:
//!
//! | | behind the port | from there on |
//! |---|---|---|
//! | request | host → heddle, published port | this host → this host, published port |
//! | reply | heddle, published port → host | this host, published port → this host |

use std::ops::ControlFlow::{Break, Continue};

use dataplane::memory::{Layers, Packet};
use dataplane::pipeline::{Egress, Step, Trace, Verdict};

use super::published::{self, address};
use super::translate;
use crate::context::origin::Origin;
use crate::context::state::WorkerState;
use crate::packet::address::{Address, Socket};
use crate::packet::fragment::Fragment;
use crate::packet::icmp_error::IcmpError;
use crate::packet::parse::MacAddresses;
use crate::packet::rewrite::{Ends, Headers};
use crate::tables::Tables;
use crate::tables::snat::KernelEgress;

/// Sends what a program of this host has for a published port to its backend. Everything else goes on.
#[inline(never)]
pub fn enter<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    packet: &mut Packet,
) -> Step {
    let (exit, published) = (tables.exit.as_deref(), tables.published.as_deref());
    let Some((exit, published)) = exit.zip(published) else { return Continue(()) };
    let kind = packet.layers.kind;
    let Some((ends, own)) = exit.ends(kind).zip(published.own(kind)) else { return Continue(()) };
    // The host complains of what endpoints have sent outside as well.
    let is_of_other = |error: IcmpError| error.quoted.destination.address != ends[0];
    if addresses(packet) != Some(ends) || IcmpError::of(packet).is_some_and(is_of_other) {
        return Continue(());
    }
    rename(state, [own; 2], packet);
    let underlay = from.at(published.underlay, tables.port(published.underlay));
    let step = published::enter::<T>(state, tables, &underlay, packet);
    match step {
        // It is for no published port after all.
        Continue(()) => rename(state, ends, packet),
        Break(Verdict::Reply(_)) => return leave(state, exit, packet).map_continue(drop),
        Break(_) => {}
    }
    step
}

/// Sends an answer to the program that has asked.
pub(crate) fn leave(
    state: &mut WorkerState,
    exit: &KernelEgress,
    packet: &mut Packet,
) -> Step<MacAddresses> {
    if let Some([host, heddle]) = exit.ends(packet.layers.kind) {
        rename(state, [heddle, host], packet);
    }
    address(packet, [exit.station, exit.next_hop]);
    Break(Verdict::Forward(Egress { port: exit.port, segment: exit.segment }))
}

/// Who sends a packet, and whom it is for.
fn addresses(packet: &Packet) -> Option<[Address; 2]> {
    let Layers { kind, l3, protocol, .. } = packet.layers;
    let headers = Headers { kind, l3: l3.into(), l4: None, protocol };
    let Ends { source, destination } = Ends::read(packet.data(), &headers)?;
    Some([source.address, destination.address])
}

/// Gives a packet other addresses, if it is one that can have them.
fn rename(state: &mut WorkerState, to: [Address; 2], packet: &mut Packet) {
    if let Some(subject) = Subject::of(packet) {
        subject.rename(state, to, packet);
    }
}

/// What has addresses: a packet with ports or a piece of one, or an error about one.
enum Subject {
    Packet(Headers, Ends),
    Error(IcmpError),
}

impl Subject {
    fn of(packet: &Packet) -> Option<Self> {
        if let Some(error) = IcmpError::of(packet) {
            return Some(Self::Error(error));
        }
        let piece = Fragment::of(packet).map(|piece| piece.headers);
        let headers = piece.or_else(|| Headers::of(packet))?;
        Some(Self::Packet(headers, Ends::read(packet.data(), &headers)?))
    }

    /// Gives it other addresses, and has an error quote the same the other way round.
    fn rename(self, state: &mut WorkerState, to: [Address; 2], packet: &mut Packet) {
        let named = |ends: &Ends, [source, destination]: [Address; 2]| Ends {
            source: Socket { address: source, ..ends.source },
            destination: Socket { address: destination, ..ends.destination },
        };
        match self {
            Self::Packet(headers, ends) => {
                translate::change(state, &headers, (ends, named(&ends, to)), packet);
            }
            Self::Error(error) => {
                let [source, destination] = to;
                let quoted = named(&error.quoted, [destination, source]);
                error.rewrite(packet, &named(&error.ends, to), &quoted);
            }
        }
    }
}
