//! The packet pipeline, in order. Every line is a step or a decision; the steps are in the modules
//! that they name.
//!
//! The decision is made once per packet, GSO packets whole; emitting happens once per copy and per
//! segment. Steps only return verdicts: the worker's engine frees, copies and sends.

use std::ops::ControlFlow::{Break, Continue};

use dataplane::memory::Packet;
use dataplane::pipeline::{Egress, Step, Trace, Untraced, Verdict};

use crate::bridge::{anti_spoof, neighbor, vlan};
use crate::context::origin::Origin;
use crate::context::state::WorkerState;
use crate::icmp::too_big;
use crate::nat::{published, snat};
use crate::packet::parse::MacAddresses;
use crate::tables::policy::Policy;
use crate::tables::trunk::Trunk;
use crate::tables::{Role, Tables};
use crate::{acl, bridge, cache, drops, egress, gateway, nat, overlay};

/// Decides, once per packet. Only if `RULED` may its port have a [`Policy`].
#[inline(always)]
pub fn walk<T: Trace, const RULED: bool>(
    state: &mut WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    addresses: MacAddresses,
    packet: &mut Packet,
) -> Step<Verdict> {
    identify::<T>(state, tables, from, addresses, packet)?;
    decide::<T, RULED>(state, tables, from, addresses, packet)
}

/// The same, with the decision from the [`cache`] if that has one.
#[inline(always)]
pub(crate) fn walk_cached(
    state: &mut WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    addresses: MacAddresses,
    packet: &mut Packet,
) -> Step<Verdict> {
    identify::<Untraced>(state, tables, from, addresses, packet)?;
    match cache::forward(state, tables, from, packet) {
        Some(egress) => Continue(Verdict::Forward(egress)),
        None => cache::record(state, tables, (from, addresses), packet, |state, packet| {
            decide::<Untraced, true>(state, tables, from, addresses, packet)
        }),
    }
}

#[inline(always)]
fn identify<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    addresses: MacAddresses,
    packet: &mut Packet,
) -> Step {
    // 1. Where does the frame come from, and which network does it belong to? From here on it has
    //    no tag and no outer headers that say so.
    match from.port.role {
        Role::Endpoint(_) => vlan::accept::<T>(state, from, packet),
        Role::Trunk(_) => vlan::enter::<T>(state, from, packet),
        _ => enter::<T>(state, tables, from, addresses, packet),
    }
}

#[inline(always)]
fn decide<T: Trace, const RULED: bool>(
    state: &mut WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    addresses: MacAddresses,
    packet: &mut Packet,
) -> Step<Verdict> {
    // 2. May its sender send it, and where is that?
    anti_spoof::admit::<T>(state, tables, from, addresses, packet)?;
    bridge::learn::<T>(state, tables, from, addresses)?;
    if RULED && let Some(policy) = &from.port.policy {
        acl::send::<T>(state, tables, (from, policy), packet)?;
    }

    // 3. Inside the network: a packet for a service goes to a backend; one for the gateway is
    //    answered or routed; ARP and neighbour discovery are answered; the rest is bridged.
    let addresses = nat::translate::<T>(state, tables, from, addresses, packet)?;
    gateway::answer::<T>(state, tables, from, addresses, packet)?;
    neighbor::answer::<T>(state, tables, from, addresses, packet)?;
    let (egress, to) = bridge::forward::<T>(state, tables, from, addresses, packet)?;

    // 4. Does it fit there?
    too_big::answer::<T>(state, from, (egress, to), packet)?;
    Continue(Verdict::Forward(egress))
}

/// The same for what is not from an endpoint. On its own, so that the roles that are asked for first
/// are not looked up in a table of jumps with the others.
#[inline(never)]
fn enter<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    addresses: MacAddresses,
    packet: &mut Packet,
) -> Step {
    match from.port.role {
        Role::Tunnel(_) => overlay::enter::<T>(state, tables, from, addresses, packet),
        Role::Underlay(_) => arrive::<T>(state, tables, from, addresses, packet),
        Role::Host(_) => Continue(()),
        _ => Break(Verdict::Drop(drops::NO_NETWORK)),
    }
}

/// What comes to the host's own address and is of no peer, so that nothing of this weighs on peers' frames.
#[inline(never)]
fn arrive<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    addresses: MacAddresses,
    packet: &mut Packet,
) -> Step {
    published::enter::<T>(state, tables, from, packet)?;
    snat::enter::<T>(state, tables, from, packet)?;
    overlay::enter::<T>(state, tables, from, addresses, packet)
}

/// Gives a trunk with a policy what it may get. On its own, so that others have nothing to keep over the first call.
#[cold]
#[inline(never)]
fn leave_ruled<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    (trunk, policy, way): (&Trunk, &Policy, Egress),
    packet: &mut Packet,
) -> Step {
    acl::deliver::<T>(state, tables, (policy, way), packet)?;
    vlan::leave::<T>(state, trunk, way, packet)
}

/// Prepares one copy or one segment for its way out.
#[inline(always)]
pub fn emit<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    way: Egress,
    packet: &mut Packet,
) -> Step {
    let port = tables.port(way.port);
    egress::fit(port, way, packet)?;
    match &port.role {
        Role::Endpoint(segment) | Role::Host(segment) => {
            egress::confine(*segment, way)?;
            match &port.policy {
                None => Continue(()),
                Some(policy) if T::ON => acl::deliver::<T>(state, tables, (policy, way), packet),
                Some(policy) => cache::deliver(state, tables, (policy, way), packet),
            }
        }
        Role::Trunk(trunk) => match &port.policy {
            None => vlan::leave::<T>(state, trunk, way, packet),
            Some(policy) => leave_ruled::<T>(state, tables, (trunk, policy, way), packet),
        },
        other => overlay::leave::<T>(state, other, way, packet),
    }
}
