//! Finds the hubs among a network's peers, so that no frame circles between hubs.
//!
//! A hub tells each peer its role, and relays for that peer only once the answer says that it is no
//! hub. So of the hubs in a cycle, the one that has started last relays for no other. A peer that
//! sends traffic and no answer is no heddle, and so no hub either.

use std::collections::{BTreeMap, BTreeSet};

use dataplane::ids::{PortId, SegmentId};
use model::objects::{Model, Network};
use protocols::guest::notice::Notice;

use crate::SwitchError;
use crate::adjacency::Rerouted;
use crate::part::Context;

/// The rounds with packets from a peer, and without its answer, after which it counts as no hub.
const MAX_UNANSWERED: u32 = 3;
/// The rounds between the notices to a second hub, which may have ceased to be one.
const CONFLICT_INTERVAL: u32 = 3;

#[derive(Debug, Default)]
pub(super) struct Hubs {
    /// The peers of the networks whose hub this host is.
    queries: BTreeMap<(SegmentId, PortId), Query>,
    /// The peers that have said that they are hubs.
    pub(super) others: BTreeSet<(SegmentId, PortId)>,
    round: u32,
}

#[derive(Debug, Default)]
struct Query {
    is_settled: bool,
    is_answered: bool,
    repetitions: u32,
}

impl Hubs {
    /// Follows a change of the model, and asks the new peers of this host's hub networks.
    pub(super) fn follow(&mut self, context: &mut Context<'_>) -> Result<(), SwitchError> {
        let model = context.model();
        let hub_networks = || model.networks.values().filter(|network| network.spec.hub);
        let is_shared = |&(segment, port): &(SegmentId, PortId)| {
            context.plane.tables().port(port).role.carries(segment)
        };
        self.others.retain(is_shared);
        self.queries.retain(|key, _| is_shared(key) && hub_networks().any(|it| it.id == key.0));
        // A hot restart must not interrupt relaying.
        let is_settled = context.plane.is_taking_over();
        for network in hub_networks() {
            for peer in model.peers.values().filter(|peer| peer.segments.contains(&network.id)) {
                self.queries.entry((network.id, peer.id)).or_insert_with(|| {
                    send_role((network.id, peer.id), false, context);
                    Query { is_settled, ..Query::default() }
                });
            }
        }
        self.publish(context)
    }

    /// Asks a peer again that has new keys, and so may have restarted.
    pub(super) fn ask_again(&mut self, peer: PortId, context: &mut Context<'_>) {
        for (&(segment, _), query) in self.queries.iter_mut().filter(|(key, _)| key.1 == peer) {
            *query = Query { is_settled: query.is_settled, ..Query::default() };
            send_role((segment, peer), false, context);
        }
    }

    /// Runs one round. Call it once a second.
    pub(super) fn maintain(&mut self, context: &mut Context<'_>) -> Result<(), SwitchError> {
        self.round = self.round.wrapping_add(1);
        let mut due = BTreeSet::new();
        for (&key, query) in &mut self.queries {
            let has_received = context.paths.liveness(key.1).silent_rounds() == 0;
            due.extend(query.tick(has_received).then_some(key));
        }
        if self.round.is_multiple_of(CONFLICT_INTERVAL) {
            due.extend(self.conflicts(context.model()));
        }
        due.into_iter().for_each(|key| send_role(key, false, context));
        self.publish(context)
    }

    pub(super) fn receive(
        &mut self,
        key: (SegmentId, PortId),
        [is_hub, is_reply]: [bool; 2],
        context: &mut Context<'_>,
    ) -> Result<(), SwitchError> {
        let mut has_changed =
            if is_hub { self.others.insert(key) } else { self.others.remove(&key) };
        if let Some(query) = self.queries.get_mut(&key) {
            has_changed |= !query.is_settled;
            (query.is_settled, query.is_answered) = (true, true);
        }
        if has_changed {
            self.publish(context)?;
        }
        if !is_reply {
            send_role(key, true, context);
        }
        Ok(())
    }

    /// The peers that are hubs of a bridged network that has several.
    pub(super) fn conflicts<'a>(
        &'a self,
        model: &'a Model,
    ) -> impl Iterator<Item = (SegmentId, PortId)> {
        let is_bridged = |(segment, _): &(SegmentId, _)| {
            model.routed_links().iter().all(|link| link.segment() != *segment)
        };
        self.others.iter().copied().filter(is_bridged).filter(|(segment, _)| {
            network_of(model, *segment).is_some_and(|network| network.spec.hub)
                || self.others.iter().filter(|other| other.0 == *segment).count() > 1
        })
    }

    fn publish(&self, context: &mut Context<'_>) -> Result<(), SwitchError> {
        let mut spokes = BTreeSet::from_iter(self.queries.keys().map(|(_, peer)| *peer));
        for (key, query) in &self.queries {
            if !query.is_settled || self.others.contains(key) {
                spokes.remove(&key.1);
            }
        }
        let changed = &spokes ^ &context.paths.spokes;
        if changed.is_empty() {
            return Ok(());
        }
        context.paths.spokes = spokes;
        context.reroute(&Rerouted::Peers(changed))
    }
}

impl Query {
    /// Begins a round. Returns whether a notice is due: in the first, and after the peer's packets.
    fn tick(&mut self, has_received: bool) -> bool {
        let is_due = !self.is_answered
            && self.repetitions <= 1 + MAX_UNANSWERED
            && (has_received || self.repetitions == 0);
        self.repetitions += u32::from(is_due);
        self.is_settled |= self.repetitions > 1 + MAX_UNANSWERED;
        is_due
    }
}

pub(super) fn network_of(model: &Model, segment: SegmentId) -> Option<&Network> {
    model.networks.values().map(|network| &**network).find(|network| network.id == segment)
}

pub(super) fn send_role(key: (SegmentId, PortId), is_reply: bool, context: &mut Context<'_>) {
    if let Some(network) = network_of(context.model(), key.0) {
        context.send_to_peer(key, &Notice::Role { is_hub: network.spec.hub, is_reply });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peer_without_an_answer_counts_as_no_hub_only_after_its_traffic() {
        let mut query = Query::default();
        let mut rounds = |has_received, count| {
            (Vec::from_iter((0..count).map(|_| query.tick(has_received))), query.is_settled)
        };
        assert_eq!(rounds(false, 6), (vec![true, false, false, false, false, false], false));
        assert_eq!(rounds(true, 3), (vec![true; 3], false));
        assert_eq!(rounds(true, 2), (vec![true, false], true));
    }
}
