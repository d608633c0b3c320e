//! `busy-peers`: the fingerprints of the peers that this host last sent the most packets to, one
//! per line and busiest first. Handshakes are paced, so a start negotiates these peers' keys first.
//! The file is a hint: it is not synced, and may be deleted.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use config::Fingerprint;
use keys::Peer;
use switch::Switch;
use switch::plane::sum;

const FILE_NAME: &str = "busy-peers";
const SAMPLE_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(crate) struct BusyPeers {
    path: PathBuf,
    /// Each peer's position in the file that the previous process left.
    ranks: HashMap<Fingerprint, usize>,
    /// The packets sent to each peer until the last sample.
    totals: HashMap<Fingerprint, u64>,
    sampled_at: Instant,
}

impl BusyPeers {
    pub(super) fn load(state_dir: &Path) -> Self {
        let path = state_dir.join(FILE_NAME);
        let text = fs::read_to_string(&path).unwrap_or_default();
        let ranks = text.lines().filter_map(|line| line.parse().ok()).zip(0..).collect();
        Self { path, ranks, totals: HashMap::new(), sampled_at: Instant::now() }
    }

    /// Whether a peer was busy before this start.
    pub(super) fn contains(&self, peer: Fingerprint) -> bool {
        self.ranks.contains_key(&peer)
    }

    /// Puts the peers that were busy before this start first.
    pub(super) fn move_to_front(&self, peers: &mut [Peer]) {
        peers.sort_by_key(|peer| self.ranks.get(&peer.fingerprint).copied().unwrap_or(usize::MAX));
    }

    /// Rewrites the file from the tunnels' counters, unless that was done recently.
    pub(crate) fn sample(&mut self, switch: &Switch, now: Instant) {
        if now < self.sampled_at + SAMPLE_INTERVAL || switch.peer_paths().usage().next().is_none() {
            return;
        }
        self.sampled_at = now;
        let totals = switch.inventory.objects().peers.values().filter_map(|peer| {
            let counters = switch.plane.tunnel_counters(peer.id)?;
            Some((peer.spec.fingerprint?, sum(counters, |worker| worker.tx_packets.read())))
        });
        self.store(totals.collect());
    }

    fn store(&mut self, totals: HashMap<Fingerprint, u64>) {
        let recent_packets = |(peer, total): (&Fingerprint, &u64)| {
            let packets = total.saturating_sub(self.totals.get(peer).copied().unwrap_or(0));
            (packets > 0).then_some((*peer, packets))
        };
        let mut busy_peers: Vec<_> = totals.iter().filter_map(recent_packets).collect();
        busy_peers.sort_by_key(|(_, packets)| Reverse(*packets));
        let lines: Vec<_> = busy_peers.iter().map(|(peer, _)| peer.to_string()).collect();
        self.totals = totals;
        if let Err(error) = fs::write(&self.path, lines.join("\n")) {
            tracing::debug!(%error, "cannot write {FILE_NAME}");
        }
    }
}

#[cfg(test)]
mod tests {
    use dataplane::ids::PortId;
    use keys::PeerId;
    use pipelines::tables::fdb::PortGeneration;

    use super::*;

    #[test]
    fn the_next_start_puts_the_peers_with_recent_traffic_first() {
        let directory = tempfile::tempdir().unwrap();
        let mut peers = [0, 1, 2, 3].map(|number: u8| Peer {
            id: PeerId { port: PortId(number.into()), generation: PortGeneration::FIRST },
            address: [192, 0, 2, number].into(),
            fingerprint: Fingerprint([number; 32]),
        });
        let mut previous = BusyPeers::load(directory.path());
        for totals in [[0, 9000, 0, 0], [0, 9000, 67, 257]] {
            previous.store(peers.iter().map(|peer| peer.fingerprint).zip(totals).collect());
        }
        BusyPeers::load(directory.path()).move_to_front(&mut peers);
        assert_eq!(peers.map(|peer| peer.id.port.0), [3, 2, 0, 1]);
    }
}
