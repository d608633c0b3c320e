//! Counts the frames that `isolated` keeps from the host on a parent. The parent's tc filters pass
//! none of them to the host, so they would vanish on the LAN.
//!
//! Only frames that are flooded come here: address resolution, and unicast to an unknown address.
//! No fast path takes those.

use std::ops::ControlFlow::Continue;

use dataplane::memory::Packet;
use dataplane::pipeline::Step;

use super::neighbor::target_address;
use crate::context::origin::Origin;
use crate::drops::{self, drop};
use crate::packet::parse::MacAddresses;
use crate::tables::{Features, IsolatedHost, Isolation, Tables};

/// Drops an isolated endpoint's frame for the host, or its request for the host's address.
#[inline(always)]
pub(super) fn check(
    tables: &Tables,
    from: &Origin<'_>,
    addresses: MacAddresses,
    packet: &Packet,
) -> Step {
    if tables.isolated_hosts.is_empty() {
        Continue(())
    } else {
        search(tables, from, addresses, packet)
    }
}

#[cold]
#[inline(never)]
fn search(tables: &Tables, from: &Origin<'_>, addresses: MacAddresses, packet: &Packet) -> Step {
    if from.port.isolation.between(Isolation::ISOLATED) != Some(drops::ISOLATED) {
        return Continue(());
    }
    let target = addresses.is_to_group().then(|| target_address(packet)).flatten();
    let is_receiver = |host: &IsolatedHost| {
        host.neighbor.segment == from.segment
            && (!host.is_parent || from.port.features.has(Features::GUEST))
            && (host.mac.to_u64() == addresses.destination || Some(host.neighbor.address) == target)
    };
    if tables.isolated_hosts.iter().any(is_receiver) { drop(drops::ISOLATED) } else { Continue(()) }
}
