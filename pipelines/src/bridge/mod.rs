//! The bridge stage: MAC learning, FDB lookup, flooding and port isolation, and in submodules the
//! other layer 2 steps.

pub mod address_conflicts;
pub mod anti_spoof;
pub mod guest;
pub(crate) mod host_port;
pub(crate) mod hub;
mod isolated_host;
pub mod lan;
pub mod mss;
pub mod multicast;
pub mod neighbor;
pub(crate) mod reserved;
pub mod vlan;

use std::ops::ControlFlow::{Break, Continue};

use dataplane::ids::{PortId, SegmentId};
use dataplane::memory::Packet;
use dataplane::pipeline::{Egress, List, Step, Trace, Verdict};
use dataplane::time::Tick;

use crate::context::origin::Origin;
use crate::context::state::{Learning, WorkerState};
use crate::drops;
use crate::tables::SegmentFlags;

use crate::observe::trace::TraceEvent;
use crate::packet::parse::MacAddresses;
use crate::tables::conntrack::probe;
use crate::tables::duplicates::{DuplicateEvent, Outcome};
use crate::tables::fdb::{Entry, Key, Learned, View};
use crate::tables::{Features, Port, Role, Tables};

/// Handles the control frames of [guests](guest) and [cards](lan), and drops what a blocked port
/// receives.
#[inline(always)]
pub(crate) fn intercept(
    state: &WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    addresses: MacAddresses,
    packet: &mut Packet,
) -> Step {
    const LAN: Features = Features::CARD.or(Features::BLOCKED);
    if !from.port.features.has(LAN.or(guest::SENDERS)) {
        Continue(())
    } else if from.port.features.has(LAN) {
        lan::receive(state, tables, from, addresses, packet)
    } else {
        guest::receive(state, tables, from, addresses, packet)
    }
}

/// Whether MAC addresses that are not configured can be behind `port`, in the network of `from`.
pub(crate) fn learns_on(tables: &Tables, from: &Origin<'_>, port: &Port) -> bool {
    let is_enabled = || {
        port.features.has(Features::LEARNING_PEER)
            || tables.segment_has(from.segment, SegmentFlags::LEARNS_FROM_PEERS)
    };
    match port.role {
        Role::Tunnel(_) => !from.guarded && is_enabled(),
        _ => port.learns,
    }
}

/// Learns the source MAC address (IEEE 802.1Q-2018, 8.7) on ports that learn. Drops a frame whose
/// source belongs to another port.
#[inline(always)]
pub fn learn<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    addresses: MacAddresses,
) -> Step {
    if !from.port.learns {
        return Continue(());
    }
    let Some(key) = Key::of_word(from.segment, addresses.source) else { return Continue(()) };
    learn_source::<T>(state, tables, from, key)
}

/// Learns a MAC address on the ingress port.
#[inline(always)]
pub(crate) fn learn_source<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    key: Key,
) -> Step {
    let entry = Entry { port: from.id, generation: from.port.generation };
    if !state.fdb.is_fresh(key, entry, state.tick) {
        return learn_slow::<T>(state, tables, from, key, entry);
    }
    state.trace::<T>(|| TraceEvent::Learned(Learned::Known));
    Continue(())
}

/// Learns a source MAC address whose FDB entry is missing, is on another port, or was not yet
/// refreshed in this second.
#[cold]
#[inline(never)]
fn learn_slow<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    key: Key,
    entry: Entry,
) -> Step {
    if let Some((_, owner)) = owner(tables, from, key.mac().to_u64()) {
        state.record_duplicate(misplaced(key, from, Some(owner)));
        return Break(Verdict::Drop(drops::MISPLACED));
    }
    if probe::is_probing() {
        return Continue(());
    }
    let generation = state.fdb.generation();
    let learn_result = state.fdb.learn(key, entry, state.tick, from.port.mac_limit);
    count_learning(&state.learning, learn_result);
    if matches!(
        learn_result,
        Learned::Moved { .. } | Learned::Damped { .. } | Learned::Evicted { .. }
    ) {
        state.clear_cache();
    }
    state.trace::<T>(|| TraceEvent::Learned(learn_result));
    let duplicate_event =
        |previous, outcome| DuplicateEvent { key, seen_at: from.id, belongs: previous, outcome };
    match learn_result {
        Learned::Moved { from } => {
            state.moved_macs.insert(key);
            state.record_duplicate(duplicate_event(Some(from), Outcome::Moved))
        }
        Learned::Damped { at: held_port, until } => {
            // The start of a hold returns the address to its first port.
            if state.fdb.generation() != generation {
                state.moved_macs.insert(key);
            }
            state.record_duplicate(duplicate_event(Some(held_port), Outcome::Damped(until)));
            return Break(Verdict::Drop(drops::DAMPED));
        }
        _ => {}
    }
    Continue(())
}

/// The port that owns a source MAC address (a configured endpoint's, the gateway's or a reserved
/// one), if that is not the ingress port. Trunks may use the gateway's address, since it may be
/// another host's gateway.
#[cold]
pub fn owner(tables: &Tables, from: &Origin<'_>, source: u64) -> Option<(Key, PortId)> {
    let key = Key::of_word(from.segment, source)?;
    let is_heddles = source == from.gateway_mac
        || reserved::contains(key.mac()) && !from.port.isolation.is_host_port();
    let gateway_port = || match (&from.port.role, from.host) {
        (Role::Endpoint(_), Some(host)) if is_heddles => Some(host.port),
        _ => None,
    };
    let static_port = || tables.static_macs.find(key).filter(|_| source != from.gateway_mac);
    let owner = gateway_port().or_else(static_port)?;
    (owner != from.id).then_some((key, owner))
}

/// Builds the log event for a source MAC address that is configured on a port other than the
/// ingress port, or on no port.
pub fn misplaced(key: Key, from: &Origin<'_>, owner: Option<PortId>) -> DuplicateEvent {
    DuplicateEvent { key, seen_at: from.id, belongs: owner, outcome: Outcome::Misplaced }
}

/// Looks up the destination MAC address, and returns the egress port with its port table entry.
/// Floods multicast, broadcast and unknown unicast. Never returns the ingress port.
#[inline(always)]
pub fn forward<'t, T: Trace>(
    state: &mut WorkerState,
    tables: &'t Tables,
    from: &Origin<'_>,
    addresses: MacAddresses,
    packet: &mut Packet,
) -> Step<(Egress, &'t Port)> {
    let flood_verdict = Break(Verdict::Flood(from.segment, List::ALL));
    if addresses.is_to_group() {
        isolated_host::check(tables, from, addresses, packet)?;
        return multicast::forward::<_, T>(state, tables, from, addresses, packet);
    }
    let Some(key) = Key::of_word(from.segment, addresses.destination) else { return flood_verdict };
    let egress_port = Location::lookup(tables, state.fdb.view(), state.tick, from.ageing, key)
        .and_then(|location| {
            let (port, row) = location.port(tables, from.segment)?;
            state.trace::<T>(|| {
                if location.is_learned() {
                    TraceEvent::Heard(port)
                } else {
                    TraceEvent::StaticMac(port)
                }
            });
            Some((port, row))
        });
    match egress_port {
        Some((port, _)) if port == from.id => Break(Verdict::Drop(drops::HAIRPIN)),
        Some((port, to)) => {
            if from.port.isolation.any(to.isolation) {
                pass_or_relay::<T>(state, tables, from, to, packet)?;
            }
            Continue((Egress { port, segment: from.segment }, to))
        }
        None => {
            state.trace::<T>(|| TraceEvent::Unknown(key.mac()));
            isolated_host::check(tables, from, addresses, packet)?;
            anti_spoof::storm_control(state, from.port)?;
            flood_verdict
        }
    }
}

/// Drops a frame between ports that share an isolation group. The TCP MSS is also clamped here,
/// because all tunnel ports are in an isolation group, so all tunnel traffic passes this function.
#[inline(never)]
pub fn pass<T: Trace>(
    state: &mut WorkerState,
    from: &Port,
    to: &Port,
    packet: &mut Packet,
) -> Step {
    if let Some(reason) = from.isolation.between(to.isolation) {
        return Break(Verdict::Drop(reason));
    }
    mss::clamp::<T>(state, from, to, packet);
    Continue(())
}

/// Like [`pass`], but a hub passes frames between its peers.
#[inline(never)]
fn pass_or_relay<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    to: &Port,
    packet: &mut Packet,
) -> Step {
    match from.port.isolation.between(to.isolation) {
        Some(drops::SPLIT_HORIZON) if hub::relays(tables, from.segment, [from.port, to]) => {}
        Some(reason) => return Break(Verdict::Drop(reason)),
        None => {}
    }
    mss::clamp::<T>(state, from.port, to, packet);
    Continue(())
}

/// Whether a flood sends a copy of the packet to `port`. A hub also sends a peer's packet to the
/// other peers.
#[inline(always)]
pub(crate) fn reaches(tables: &Tables, segment: SegmentId, port: PortId, packet: &Packet) -> bool {
    let [to, from] = [port, packet.in_port].map(|port| tables.port(port));
    let is_unrestricted = !to.isolation.any(from.isolation)
        && !to.features.has(lan::NO_FLOODS)
        && !from.features.has(Features::CARD);
    port != packet.in_port
        && (is_unrestricted || passes_restrictions(tables, segment, port, packet))
}

#[inline(never)]
fn passes_restrictions(tables: &Tables, segment: SegmentId, port: PortId, packet: &Packet) -> bool {
    let [to, from] = [port, packet.in_port].map(|port| tables.port(port));
    let passes = to.isolation.between(from.isolation).is_none()
        && lan::passes_flood_copy(from.features, to.features, packet)
        && (!to.isolation.is_host_port() && !from.isolation.is_host_port()
            || host_port::passes_flood_copy(tables, port, packet));
    passes || hub::floods_to(tables, segment, port, packet) && !to.features.has(lan::NO_FLOODS)
}

/// The packed result of an FDB lookup: the port in the upper 16 bits, and in the lower 16 the
/// port's generation for a learned address or zero for a static one.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Location(u32);

impl Location {
    pub(crate) const NONE: Self = Self(u32::MAX);

    /// Looks up a MAC address among the configured ones, then among those learned in the last
    /// `ageing` seconds.
    #[inline(always)]
    pub(crate) fn lookup(
        tables: &Tables,
        fdb: View<'_>,
        now: Tick,
        ageing: u32,
        key: Key,
    ) -> Option<Self> {
        if let Some(port) = tables.static_macs.find(key) {
            return Some(Self(u32::from(port.0) << 16));
        }
        let Entry { port, generation } = fdb.lookup(key, now, ageing)?;
        Some(Self(u32::from(port.0) << 16 | u32::from(generation.number())))
    }

    /// The port and its port table entry; `None` if the port number has been reused since the MAC
    /// address was learned.
    #[inline(always)]
    pub(crate) fn port(self, tables: &Tables, segment: SegmentId) -> Option<(PortId, &Port)> {
        let port = PortId((self.0 >> 16) as u16);
        let port_row = tables.port(port);
        let is_current = || {
            u32::from(port_row.generation.number()) == self.0 & 0xffff
                && port_row.role.carries(segment)
        };
        (!self.is_learned() || is_current()).then_some((port, port_row))
    }

    #[inline(always)]
    fn is_learned(self) -> bool {
        self.0 & 0xffff != 0
    }
}

fn count_learning(learning: &Learning, learned: Learned) {
    match learned {
        Learned::New => learning.learned.add(1),
        Learned::Moved { .. } => learning.moved.add(1),
        Learned::Evicted { .. } => learning.evicted.add(1),
        Learned::Refused => learning.refused.add(1),
        Learned::Full => learning.full.add(1),
        // Frames that MAC move damping rejects are counted as drops instead.
        Learned::Known | Learned::Refreshed | Learned::Busy | Learned::Damped { .. } => {}
    }
}
