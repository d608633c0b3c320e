//! Finds bridging loops through this host, and blocks one port of each.
//!
//! Once a second, a probe leaves by each card that shares a network with another, and by each port
//! on which a MAC address flaps. A probe that returns by another port shows a loop. A blocked port
//! still passes probes, so it opens again when the loop is gone.
//!
//! A loop can pass several heddle hosts. Each passes on only the probes of hosts with a higher
//! random number, so exactly one blocks a port.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, RandomState};

use dataplane::ids::{PortId, SegmentId};
use dataplane::pipeline::Egress;
use model::objects::Model;
use pipelines::tables::duplicates::Outcome;
use pipelines::tables::{Features, Role, Tables};
use protocols::guest::notice::Notice;
use protocols::snooping::Outgoing;

use super::duplicates::Duplicates;
use crate::plane::{Plane, PortOwner, Ports};

/// A port opens again after this many rounds of probes of which none returned.
const MAX_MISSED_ROUNDS: u8 = 3;
const MAX_HOPS: u8 = 4;
/// How long a port is probed after a MAC address has flapped on it, in seconds.
const FLAPPING_SECS: u32 = 3;

/// The ports that are blocked because of a loop.
#[derive(Debug, Default)]
pub struct Loops {
    /// The key of the numbers in probes, which nothing outside the loop can guess.
    secret: RandomState,
    probed: BTreeSet<PortId>,
    /// By the name of the blocked port.
    blocked: BTreeMap<String, Blocked>,
}

#[derive(Debug)]
struct Blocked {
    other_port: String,
    missed_rounds: u8,
}

impl Loops {
    /// The name of each blocked port, and that of the port with which it forms a loop.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        self.blocked.iter().map(|(port, blocked)| (&**port, &*blocked.other_port))
    }

    pub(crate) fn is_blocked(&self, port: &str) -> bool {
        self.blocked.contains_key(port)
    }

    /// Opens the ports whose loop is gone, and sends a round of probes.
    pub(crate) fn probe(
        &mut self,
        plane: &Plane,
        ports: &Ports,
        model: &Model,
        duplicates: &Duplicates,
    ) {
        self.blocked.retain(|port, blocked| {
            blocked.missed_rounds += 1;
            if blocked.missed_rounds > MAX_MISSED_ROUNDS {
                tracing::info!(port, "its loop is gone, so it forwards again");
                model
                    .port(&blocked.other_port)
                    .inspect(|other| plane.mac_table.schedule_flush(*other));
            }
            blocked.missed_rounds <= MAX_MISSED_ROUNDS
        });
        let tables = plane.tables();
        let flapping = duplicates.rows().filter(|row| {
            matches!(row.outcome, Outcome::Damped(_))
                && row.last.age(plane.now().tick()) <= FLAPPING_SECS
        });
        let flapping = flapping.flat_map(|row| row.belongs.iter().chain([&row.seen_at]));
        let suspects = flapping.map(|port| port.name()).chain(self.iter().flat_map(<[_; 2]>::from));
        let suspects: BTreeSet<_> = suspects.filter_map(|name| model.port(name)).collect();
        let is_probed =
            |id: &PortId| tables.port(*id).features.has(Features::CARD) || suspects.contains(id);
        self.probed = ports.iter().map(|(id, _)| *id).filter(is_probed).collect();
        let probes = self.probed.iter().filter_map(|port| {
            let segment =
                self.probed.iter().find_map(|other| shared_segment(&tables, *port, *other))?;
            let probe =
                Notice::LoopProbe { host: self.host(), token: self.token(*port), hops: MAX_HOPS };
            Some(self.outgoing(&probe, Egress { port: *port, segment }))
        });
        plane.send_from_host_stack(probes.collect());
    }

    /// Handles a probe that has arrived on the port `from`. Returns whether a port is newly
    /// blocked.
    pub(crate) fn receive(
        &mut self,
        plane: &Plane,
        ports: &Ports,
        from: PortId,
        probe: &Notice,
    ) -> bool {
        let Notice::LoopProbe { host, token, hops } = *probe else { return false };
        if host > self.host() && (1..=MAX_HOPS).contains(&hops) {
            self.relay(plane, from, &Notice::LoopProbe { host, token, hops: hops - 1 });
        }
        let origin = self.probed.iter().find(|port| **port != from && self.token(**port) == token);
        origin.copied().and_then(|origin| self.block_one(plane, ports, [origin, from]))
            == Some(true)
    }

    /// Blocks an endpoint before a card, and never a parent or the host's port.
    fn block_one(&mut self, plane: &Plane, ports: &Ports, mut ends: [PortId; 2]) -> Option<bool> {
        let tables = plane.tables();
        let can_block = |id| {
            let owner = ports.port(id).map(|port| port.owner());
            matches!(owner, Some(PortOwner::Endpoint(endpoint)) if !endpoint.is_host_port())
        };
        ends.sort_by_key(|id| {
            (can_block(*id), !tables.port(*id).features.has(Features::CARD), *id)
        });
        let other_port = ports.port(ends[0])?.name();
        let port = ports.port(ends[1]).filter(|_| can_block(ends[1]))?.name();
        let blocked = Blocked { other_port: other_port.to_owned(), missed_rounds: 0 };
        let is_new = self.blocked.insert(port.to_owned(), blocked).is_none();
        if is_new {
            tracing::warn!(port, other_port, "blocked: the two ports form a loop");
            for id in ends {
                plane.mac_table.schedule_flush(id);
            }
        }
        Some(is_new)
    }

    fn relay(&self, plane: &Plane, from: PortId, probe: &Notice) {
        let tables = plane.tables();
        let is_open_card = |port: PortId| {
            let features = tables.port(port).features;
            features.has(Features::CARD) && !features.has(Features::BLOCKED)
        };
        let cards =
            self.probed.iter().copied().filter(|port| is_open_card(from) && is_open_card(*port));
        let egresses = cards.filter_map(|port| {
            Some(Egress { port, segment: shared_segment(&tables, port, from)? })
        });
        plane.send_from_host_stack(egresses.map(|egress| self.outgoing(probe, egress)).collect());
    }

    fn outgoing(&self, probe: &Notice, egress: Egress) -> Outgoing {
        let sender = self.secret.hash_one(("sender", egress.port));
        Outgoing { host: egress.port, to: Some(egress), frame: probe.frame(sender).into() }
    }

    fn host(&self) -> u64 {
        self.secret.hash_one("host")
    }

    fn token(&self, port: PortId) -> u64 {
        self.secret.hash_one(port)
    }
}

/// The first segment that two different ports both carry.
fn shared_segment(tables: &Tables, port: PortId, other: PortId) -> Option<SegmentId> {
    let is_shared = |segment: &SegmentId| tables.port(other).role.carries(*segment);
    match &tables.port(port).role {
        _ if port == other => None,
        Role::Trunk(trunk) => trunk.segments().map(|(segment, _)| segment).find(is_shared),
        role => Some(role.segment()).filter(is_shared),
    }
}
