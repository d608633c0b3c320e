//! Finds the peers whose negotiated SAs have stopped working, as after either host was restored
//! from a memory snapshot. The restored host repeats sequence numbers, or has keys that its peer
//! has replaced since.

use std::collections::BTreeMap;

use dataplane::ids::PortId;
use keys::PeerId;

use crate::adjacency::PeerPaths;

/// A peer gets new keys after this many rounds of sending without receiving. Its traffic may just
/// be one-way, so the number doubles each time.
const SILENT_ROUNDS: u64 = 8;

#[derive(Debug, Default)]
pub(super) struct StaleKeys(BTreeMap<PortId, Silence>);

#[derive(Debug, Default, Clone, Copy)]
struct Silence {
    /// The packets sent and received by the last round.
    counts: [u64; 2],
    /// The rounds in which packets were sent, since the last one was received.
    rounds: u64,
}

impl StaleKeys {
    /// Runs one round, and returns the peers that need new keys.
    pub(super) fn find(&mut self, paths: &PeerPaths) -> Vec<PeerId> {
        self.0.retain(|port, _| paths.negotiated_sas(*port).is_some());
        let stale_sas = paths.all_negotiated_sas().filter(|sas| {
            let port = sas.peer().port;
            // Keepalives tell a broken tunnel from one-way traffic.
            let has_keepalives = paths.negotiated_path(port).is_some();
            let is_silent =
                !has_keepalives && self.0.entry(port).or_default().tick(sas.packet_counts());
            is_silent || sas.rejects_sequence_numbers()
        });
        stale_sas.map(|sas| sas.peer()).collect()
    }
}

impl Silence {
    /// Returns whether new keys are due. The counts fall when SAs are removed.
    fn tick(&mut self, counts @ [sent, received]: [u64; 2]) -> bool {
        let [old_sent, old_received] = std::mem::replace(&mut self.counts, counts);
        if received > old_received {
            self.rounds = 0;
        } else if sent > old_sent {
            self.rounds += 1;
            return self.rounds >= SILENT_ROUNDS && self.rounds.is_power_of_two();
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rekey_rounds(counts_at: fn(u64) -> [u64; 2]) -> Vec<u64> {
        let mut silence = Silence::default();
        (1..=67).filter(|round| silence.tick(counts_at(*round))).collect()
    }

    #[test]
    fn only_sending_without_receiving_renews_keys_and_ever_more_rarely() {
        assert_eq!(rekey_rounds(|round| [round, 0]), [8, 16, 32, 64]);
        assert_eq!(rekey_rounds(|round| [round, round.min(40)]), [48, 56]);
        assert!(rekey_rounds(|round| [round, round / 7]).is_empty());
        assert!(rekey_rounds(|round| [round.min(7), 0]).is_empty());
    }
}
