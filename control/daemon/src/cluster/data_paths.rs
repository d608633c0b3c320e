//! Finds out whether a host without a daemon still forwards its offloaded flows. Such a host is
//! *silent*: it is dead for gossip and gets no new connections, but its endpoints stay in the model
//! for the connections that exist.
//!
//! The host's kernel answers a probe if it has flows with this host (`dataplane/xdp/neighbors.h`).
//! Any packet from its tunnel counts as an answer. Time is counted in rounds of probes, so that a
//! stalled control thread gives up no host.

use std::collections::{BTreeMap, BTreeSet};

use cluster::HostId;
use cluster::raft::view::View;
use dataplane::pipeline::Egress;
use dataplane::wire::greeting::Greeting;
use model::objects::{Network, Peer};
use pipelines::bridge::multicast::SNOOPING_MAC;
use protocols::snooping::Outgoing;
use switch::Switch;

use crate::path_probes::check_tunnel;

/// A host that has never answered is given up after this many rounds.
const FIRST_ROUNDS: u32 = 3;
/// A host that has answered is given up after this many rounds without an answer: as long as a dead
/// host's backends are kept.
const LATER_ROUNDS: u32 = 15;

/// The unreachable hosts whose data paths answer, or may still do so.
#[derive(Debug, Default)]
pub(super) struct DataPaths(BTreeMap<HostId, DataPath>);

#[derive(Debug, Default)]
struct DataPath {
    /// The rounds in which the host was probed.
    rounds: u32,
    /// The host's endpoints whose address or name another endpoint has taken.
    replaced_endpoints: BTreeSet<String>,
}

impl DataPaths {
    /// Starts probing a host.
    pub(super) fn watch(&mut self, host: HostId) {
        self.0.entry(host).or_default();
    }

    pub(super) fn forget(&mut self, host: HostId) {
        self.0.remove(&host);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn contains(&self, host: HostId) -> bool {
        self.0.contains_key(&host)
    }

    pub(super) fn mark_replaced(&mut self, host: HostId, endpoint: &str) {
        if let Some(path) = self.0.get_mut(&host) {
            path.replaced_endpoints.insert(endpoint.to_owned());
        }
    }

    pub(super) fn is_replaced(&self, host: HostId, endpoint: &str) -> bool {
        self.0.get(&host).is_some_and(|path| path.replaced_endpoints.contains(endpoint))
    }

    /// Ends a round of probes, and returns the hosts that are given up. Call it once a second.
    pub(super) fn end_round(&mut self, switch: &Switch, view: &View) -> Vec<HostId> {
        let is_given_up = |host: &HostId, path: &mut DataPath| {
            let Some(peer) = peer_of(switch, view, *host) else { return true };
            !path.continues(switch.peer_paths().liveness(peer.id).silent_rounds())
        };
        self.0.extract_if(.., is_given_up).map(|(host, _)| host).collect()
    }

    /// The probes of the next round.
    pub(super) fn probes(&self, switch: &Switch, view: &View) -> Vec<Outgoing> {
        self.0.keys().filter_map(|host| probe(switch, peer_of(switch, view, *host)?)).collect()
    }
}

impl DataPath {
    /// Ends a round in which the host has been silent for `silent_rounds`. Returns whether there is
    /// another one.
    fn continues(&mut self, silent_rounds: u32) -> bool {
        let has_answered = silent_rounds < self.rounds;
        self.rounds = self.rounds.saturating_add(1);
        if has_answered { silent_rounds < LATER_ROUNDS } else { self.rounds <= FIRST_ROUNDS }
    }
}

fn peer_of<'s>(switch: &'s Switch, view: &View, host: HostId) -> Option<&'s Peer> {
    Some(switch.inventory.objects().peers.get(&view.members.get(&host)?.name)?)
}

/// A probe in one of the peer's cleartext networks. It is addressed to its own source, so a daemon
/// ignores it.
fn probe(switch: &Switch, peer: &Peer) -> Option<Outgoing> {
    let probe_in = |network: &Network| {
        if !peer.segments.contains(&network.id) || network.spec.is_encrypted() {
            return None;
        }
        let egress = check_tunnel(switch, Egress { port: peer.id, segment: network.id }).ok()?;
        let frame = Greeting::Hello { to: SNOOPING_MAC }.frame(SNOOPING_MAC);
        Some(Outgoing { host: network.host, to: Some(egress), frame: frame.into() })
    };
    switch.inventory.objects().networks.values().find_map(|network| probe_in(network))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates one round per character, of which `+` is answered. Returns the number of rounds
    /// that were probed.
    fn probed_rounds(answers: &str) -> usize {
        let mut path = DataPath::default();
        let mut silent_rounds = 0;
        let is_probed = |answer: &char| {
            let continues = path.continues(silent_rounds);
            silent_rounds = if *answer == '+' { 0 } else { silent_rounds + 1 };
            continues
        };
        answers.chars().chain(std::iter::repeat('-')).take_while(is_probed).count()
    }

    #[test]
    fn a_host_that_never_answers_is_given_up_after_three_rounds() {
        assert_eq!(probed_rounds("---+"), 3);
    }

    #[test]
    fn a_host_that_has_answered_is_given_up_after_fifteen_lost_rounds() {
        assert_eq!(probed_rounds("--+"), 3 + 15);
        assert_eq!(probed_rounds(&"+--------------".repeat(67)), 67 * 15 + 1);
    }
}
