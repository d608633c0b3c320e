//! Published ports through the host's kernel, which DNATs them to a target address behind the
//! egress port.
//!
//! The target of a port with a [slot](Frontend::slot) is used as it is: its backends are on this
//! host. The default target is the same on every host, so a remote backend could not reply to it.
//! This host's [entry address](Entry::address) replaces it:
//!
//! | | behind the port | from there on |
//! |---|---|---|
//! | request | client → target | client → entry |
//! | reply | target → client | entry → client |

use std::ops::ControlFlow::{Break, Continue};

use dataplane::memory::Packet;
use dataplane::pipeline::{Egress, Step, Trace, Verdict};

use super::published::{self, address};
use crate::context::origin::Origin;
use crate::context::state::WorkerState;
use crate::drops;
use crate::packet::address::{Address, Socket};
use crate::packet::fragment::Fragment;
use crate::packet::icmp_error::IcmpError;
use crate::packet::rewrite::{Ends, Headers, rewrite};
use crate::tables::Tables;
use crate::tables::host::Entry;
use crate::tables::published::Frontend;
use crate::tables::snat::KernelEgress;

/// Sends a packet for a DNAT target to its backend. Everything else goes on.
#[inline(never)]
pub fn enter<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    packet: &mut Packet,
) -> Step {
    let Some(subject) = Subject::of(packet) else { return Continue(()) };
    let target = subject.ends().destination.address;
    let (Some(slot), Some(exit)) = (Frontend::slot_of(target), &tables.exit) else {
        return Continue(());
    };
    let Some((published, entry)) = tables.published.as_deref().zip(tables.host.entry(target))
    else {
        return Break(Verdict::Drop(drops::NO_BACKEND));
    };
    if slot == 0 && entry.address != target {
        subject.set_destination(entry.address, packet);
    }
    match published::lead::<T>(state, (tables, published), from, packet) {
        Continue(()) => Break(Verdict::Drop(drops::NO_BACKEND)),
        Break(Verdict::Reply(_)) => Break(leave(tables, exit, packet)),
        decided => decided,
    }
}

/// Hands a reply from a published port to the kernel, which undoes its DNAT.
pub(crate) fn leave(tables: &Tables, exit: &KernelEgress, packet: &mut Packet) -> Verdict {
    if let Some(subject) = Subject::of(packet) {
        let service = subject.service();
        let default = tables.host.entry(service).map(|Entry { target, .. }| target);
        let target = default.filter(|_| Frontend::slot_of(service).is_none());
        subject.set_source(target.unwrap_or(service), packet);
    }
    address(packet, [exit.station, exit.next_hop]);
    Verdict::Forward(Egress { port: exit.port, segment: exit.segment })
}

/// A packet with ports or a fragment of one, or an ICMP error about one.
enum Subject {
    Packet(Headers, Ends),
    Error(IcmpError),
}

impl Subject {
    fn of(packet: &Packet) -> Option<Self> {
        let headers = Headers::of(packet).or_else(|| Some(Fragment::of(packet)?.headers));
        match headers {
            Some(headers) => Some(Self::Packet(headers, Ends::read(packet.data(), &headers)?)),
            None => IcmpError::of(packet).map(Self::Error),
        }
    }

    fn ends(&self) -> Ends {
        match self {
            Self::Packet(_, ends) | Self::Error(IcmpError { ends, .. }) => *ends,
        }
    }

    /// The address that a reply's request was for.
    fn service(&self) -> Address {
        match self {
            Self::Packet(_, ends) => ends.source.address,
            Self::Error(error) => error.quoted.destination.address,
        }
    }

    fn set_destination(self, address: Address, packet: &mut Packet) {
        let change =
            |ends: Ends| Ends { destination: Socket { address, ..ends.destination }, ..ends };
        self.change(change, packet);
    }

    fn set_source(self, address: Address, packet: &mut Packet) {
        self.change(|ends| Ends { source: Socket { address, ..ends.source }, ..ends }, packet);
    }

    /// An error's quoted packet went the other way, so it gets the mirrored change.
    fn change(self, change: impl Fn(Ends) -> Ends, packet: &mut Packet) {
        match self {
            Self::Packet(_, ends) if change(ends) == ends => {}
            Self::Packet(headers, ends) => rewrite(packet, &headers, &ends, &change(ends)),
            Self::Error(error) => {
                let quoted = change(error.quoted.reversed()).reversed();
                error.rewrite(packet, &change(error.ends), &quoted);
            }
        }
    }
}
