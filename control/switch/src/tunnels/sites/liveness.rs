//! Which of the peers that list one subnet gets its packets.

use std::collections::BTreeMap;

use dataplane::ids::PortId;
use model::{LinkPeer, RoutedLink};

/// The rounds for which a peer that has returned is still avoided. A hub that has restarted needs
/// that long to get keys from its other offices too.
const RECOVERY_ROUNDS: u32 = 10;

/// The peers that are or were down, each with the rounds for which it is still avoided.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Liveness(BTreeMap<PortId, u32>);

impl Liveness {
    /// Records the peers that are `down`, after this many further rounds.
    pub(super) fn update(&mut self, rounds: u32, down: impl Iterator<Item = PortId>) {
        self.0.retain(|_, left| {
            *left = left.saturating_sub(rounds);
            *left > 0
        });
        self.0.extend(down.map(|peer| (peer, RECOVERY_ROUNDS)));
    }

    /// A link's peers: first those that are alive, and last those that are down.
    pub(super) fn by_preference<'l>(&self, link: &'l RoutedLink) -> Vec<&'l LinkPeer> {
        let mut peers = Vec::from_iter(&link.peers);
        peers.sort_by_key(|it| self.0.get(&it.peer.id));
        peers
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peer_that_returns_ranks_between_those_that_are_alive_and_down() {
        let [returning, dead] = [PortId(1), PortId(2)];
        let mut liveness = Liveness::default();
        liveness.update(1, [returning, dead].into_iter());
        for _ in 1..RECOVERY_ROUNDS {
            liveness.update(1, [dead].into_iter());
            liveness.update(0, [dead].into_iter());
            assert!(liveness.0[&returning] < liveness.0[&dead]);
        }
        liveness.update(1, [dead].into_iter());
        assert!(liveness.0.keys().eq(&[dead]));
    }
}
