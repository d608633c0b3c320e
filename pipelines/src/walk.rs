//! The slow path: the steps that one packet takes through the pipeline, in order. Each step is
//! implemented in its own module.
//!
//! Forwarding is decided once per packet, even for a GSO packet; the egress steps run once per
//! flood copy and per segment. Steps only return verdicts: the worker's engine frees, copies and
//! sends. ESP is not a step: [`crate::ipsec`] decrypts a whole batch before the walk, and encrypts
//! one after [`emit`].
//!
//! The `fast_path` must give the same result for frames that are only bridged. A new step that can
//! change or drop such a frame, or that reads ports or connection state, has to be declared in
//! `stateful`.

pub(crate) mod cached;

use std::ops::ControlFlow::{Break, Continue};
use std::slice;

use dataplane::memory::Packet;
use dataplane::pipeline::{Egress, Step, Trace, Verdict};

use crate::bridge::{anti_spoof, hub, neighbor, vlan};
use crate::context::origin::Origin;
use crate::context::state::WorkerState;
use crate::gateway::host_port;
use crate::icmp::too_big;
use crate::mtu_probe;
use crate::nat::{lan_neighbors, published, return_path};
use crate::packet::parse::MacAddresses;
use crate::tables::{Role, Tables};
use crate::{acl, bridge, cache, drops, egress, gateway, nat, overlay};

/// Runs the full pipeline for one packet and returns its verdict.
#[inline(always)]
pub fn process<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    addresses: MacAddresses,
    packet: &mut Packet,
) -> Step<Verdict> {
    find_network::<T>(state, tables, from, addresses, packet)?;
    decide::<T>(state, tables, from, addresses, packet)
}

/// The pipeline's first step: finds a frame's network. If the packet continues, no conntrack entry
/// was read, as the flow cache requires.
#[inline(always)]
pub(crate) fn find_network<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    addresses: MacAddresses,
    packet: &mut Packet,
) -> Step {
    // 1. Find the frame's origin and network, and remove the VLAN tag or outer headers that
    //    identify them.
    match from.port.role {
        Role::Endpoint(_) => vlan::accept::<T>(state, from, packet),
        Role::Trunk(_) => vlan::enter::<T>(state, from, packet),
        Role::Tunnel(_) => overlay::enter::<T>(state, tables, from, addresses, packet),
        Role::Underlay(_) => {
            published::enter::<T>(state, tables, from, packet)?;
            overlay::enter::<T>(state, tables, from, addresses, packet)
        }
        Role::Host(_) => Continue(()),
        Role::Vacant => Break(Verdict::Drop(drops::NO_NETWORK)),
    }
}

/// The pipeline's steps after the frame's network is known: admission, NAT, routing, bridging and
/// the MTU check.
#[inline(always)]
pub(crate) fn decide<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    addresses: MacAddresses,
    packet: &mut Packet,
) -> Step<Verdict> {
    // 2. Check that the sender may send the frame, and learn its MAC address. Control frames of
    //    guests and cards, and frames from a host's kernel, have their own steps.
    bridge::intercept(state, tables, from, addresses, packet)?;
    anti_spoof::admit::<T>(state, tables, from, addresses, packet)?;
    host_port::handle_kernel_frame::<T>(state, tables, from, addresses, packet)?;
    bridge::learn::<T>(state, tables, from, addresses)?;
    // A peer's policy has only its routed addresses, which decapsulation has checked.
    if let Some(policy) = &from.port.policy
        && from.outer == 0
    {
        acl::send::<T>(state, tables, (from, policy), packet)?;
    }

    // 3. Inside the network: a packet for a service goes to a backend, and a reply to the kernel
    //    that has translated its request; one for the gateway is answered or routed; ARP and
    //    neighbour discovery are answered; the rest is bridged.
    let addresses = nat::translate::<T>(state, tables, from, addresses, packet)?;
    return_path::divert_reply::<T>(state, tables, from, addresses, packet)?;
    gateway::answer::<T>(state, tables, from, addresses, packet)?;
    neighbor::answer::<T>(state, tables, from, addresses, packet)?;
    let (egress, to) = bridge::forward::<T>(state, tables, from, addresses, packet)?;

    // 4. Check the egress port's MTU.
    too_big::answer_unless_fragmented::<T>(state, tables, from, (egress, to), packet)?;
    Continue(Verdict::Forward(egress))
}

/// Runs the egress steps for one outgoing frame: a unicast packet, a flood copy or a GSO segment.
#[inline(always)]
pub fn emit<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    egress: Egress,
    packet: &mut Packet,
) -> Step {
    let port = tables.port(egress.port);
    egress::fit_or_fragment(tables, port, egress, packet)?;
    match &port.role {
        Role::Endpoint(segment) | Role::Host(segment) => {
            egress::confine(*segment, egress)?;
            if lan_neighbors::is_bridge_port(port) {
                lan_neighbors::leave_to_bridge(tables, egress, packet);
            }
            match &port.policy {
                None => Continue(()),
                Some(policy) if T::ON => {
                    acl::deliver_or_reject::<T>(state, tables, (policy, egress), packet)
                }
                Some(policy) => {
                    cache::check_egress(state, tables, policy, egress, slice::from_mut(packet))
                        .refused
                        .map_or(Continue(()), Break)
                }
            }
        }
        Role::Trunk(trunk) => {
            if let Some(policy) = &port.policy {
                acl::deliver::<T>(state, tables, (policy, egress), packet)?;
            }
            vlan::leave::<T>(state, trunk, egress, packet)
        }
        _ => emit_to_overlay::<T>(state, tables, egress, packet),
    }
}

#[inline(never)]
fn emit_to_overlay<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    egress: Egress,
    packet: &mut Packet,
) -> Step {
    let port = tables.port(egress.port);
    if hub::needs_check(tables, (egress, port), packet) {
        acl::relay::<T>(state, tables, egress, packet)?;
    }
    let is_probe = mtu_probe::is_probe(tables, packet);
    overlay::leave::<T>(state, &port.role, egress, packet)?;
    if is_probe {
        mtu_probe::forbid_fragmentation(packet);
    }
    Continue(())
}
