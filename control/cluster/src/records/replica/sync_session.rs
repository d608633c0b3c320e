//! The client side of record sync: a loop that long-polls one other host and applies its responses
//! to the replica store.

use std::collections::BTreeMap;
use std::time::Duration;

use rand::Rng;
use tokio::sync::{oneshot, watch};
use tokio::task::yield_now;
use tokio::time::{Instant, sleep, timeout};

use super::{
    ANTI_ENTROPY_INTERVAL, MAX_ANTI_ENTROPY_INTERVAL, NetworkQuery, ReplicaStore, SyncRequest,
    SyncResponse,
};
use crate::HostId;
use crate::raft::types::Random;
use crate::records::RemoteRecords;
use crate::records::relays::{RecordScope, Subscriptions};
use crate::records::signed_set::{RecordSetError, SetDelta, SetVersion, Source};
use crate::rpc::client::RpcClient;
use crate::rpc::failover::{FAILOVER_DELAY, MANAGER_TIMEOUT};
use crate::rpc::paths::RECORDS_PATH;

/// The estimated time to parse one byte of a response.
const PARSE_TIME_PER_BYTE: Duration = Duration::from_nanos(10);
/// The shortest delay between a response and the next request.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The longest: the measured processing time includes any stall of this process.
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(5);

/// Carries sync requests to another host.
pub(crate) trait SyncTransport {
    /// What it answers, if it does.
    async fn question(&mut self, question: &SyncRequest) -> Option<Option<SyncResponse>>;
}

impl SyncTransport for RpcClient {
    async fn question(&mut self, question: &SyncRequest) -> Option<Option<SyncResponse>> {
        timeout(question.wait() + MANAGER_TIMEOUT, self.ask(RECORDS_PATH, question))
            .await
            .ok()?
            .ok()
    }
}

/// The progress of sync with one host.
#[derive(Debug, Default)]
pub(super) struct SyncSession {
    /// What it knows all about, if nothing was interrupted or left out since.
    pub(super) known: Option<SetVersion>,
    /// What did not fit to what was known, and editions that did not fit as a whole.
    pub(super) doubts: BTreeMap<Source, Option<SetVersion>>,
    /// How long it took to take up the last answer.
    spent: Duration,
}

impl SyncSession {
    /// What to ask another host for. What is in doubt is asked for as a whole, or not until there is something newer.
    pub(super) fn question(
        &self,
        library: &ReplicaStore,
        host: HostId,
        networks: &Subscriptions,
    ) -> SyncRequest {
        let ask = |(vni, whose): (&u32, &RecordScope)| {
            (*vni, NetworkQuery { whose: *whose, sheets: BTreeMap::new() })
        };
        let mut networks: BTreeMap<_, _> = networks.iter().map(ask).collect();
        if self.known.is_none() {
            let shelves = library.shelves.borrow();
            let there =
                shelves.sheets.iter().map(|(source, filed)| (source, Some(filed.sheet.edition)));
            for (source, edition) in
                there.chain(self.doubts.iter().map(|(source, edition)| (source, *edition)))
            {
                let Some(asked) = networks.get_mut(&source.vni) else { continue };
                match edition {
                    Some(edition) if asked.whose == RecordScope::All || source.host == host => {
                        asked.sheets.insert(source.host, edition);
                    }
                    _ => _ = asked.sheets.remove(&source.host),
                }
            }
        }
        SyncRequest { known: self.known, networks, wait: None }
    }

    /// Takes up what the other host has answered. Who says something else is told at once, since nobody may wait for the rest.
    pub(super) async fn take(
        &mut self,
        library: &ReplicaStore,
        answer: SyncResponse,
        mut tell: impl FnMut(HostId),
    ) {
        let mut last = None;
        let octets: usize = answer.sheets.iter().map(SetDelta::size).sum();
        let reading = PARSE_TIME_PER_BYTE * u32::try_from(octets).unwrap_or(u32::MAX);
        (self.known, self.spent) = (answer.edition, reading);
        for part in answer.sheets {
            let SetDelta { source, edition, is_whole, .. } = part;
            if last.replace(source) >= Some(source) {
                break;
            }
            let begun = Instant::now();
            self.doubts.remove(&source);
            match library.take(part) {
                Ok(true) => tell(source.host),
                Ok(false) => {}
                Err(error) => {
                    tracing::debug!(?source, %error, "record set update rejected");
                    self.known = None;
                    self.doubts.insert(source, is_whole.then_some(edition));
                    // Of any other, nobody knows whose it is.
                    if matches!(error, RecordSetError::Long) {
                        tell(source.host);
                    }
                }
            }
            self.spent += begun.elapsed();
            yield_now().await;
        }
    }
}

/// Asks a host for what is wanted of it, and tells what becomes known by that. It is asked for more when that counts here,
/// so that nobody has this host remember more and more.
pub(crate) async fn sync_from(
    host: HostId,
    mut way: impl SyncTransport,
    library: &ReplicaStore,
    mut wanted: watch::Receiver<Subscriptions>,
    mut tell: impl FnMut(HostId, RemoteRecords),
) {
    let (mut talk, mut compared) = (SyncSession::default(), Instant::now());
    let mut interval = anti_entropy_interval(library.peer_count());
    loop {
        // A set that was rejected is requested again by the next comparison.
        if !talk.doubts.is_empty() {
            interval = ANTI_ENTROPY_INTERVAL;
        }
        if compared.elapsed() >= interval {
            (talk, compared) = (SyncSession::default(), Instant::now());
            interval = anti_entropy_interval(library.peer_count());
        }
        if wanted.has_changed().unwrap_or_default() {
            talk.known = None;
        }
        let networks = wanted.borrow_and_update().clone();
        let wait = Some(interval.saturating_sub(compared.elapsed()));
        let question = SyncRequest { wait, ..talk.question(library, host, &networks) };
        let answer = tokio::select! {
            // So that a simulation repeats itself.
            biased;
            answer = way.question(&question) => answer,
            _ = wanted.changed() => {
                talk.known = None;
                continue;
            }
        };
        let Some(answer) = answer else {
            talk.known = None;
            sleep(FAILOVER_DELAY).await;
            continue;
        };
        let Some(answer) = answer else {
            sleep(MIN_POLL_INTERVAL).await;
            continue;
        };
        let mut holds = Vec::new();
        let tell = |host| {
            let (hold, counts) = oneshot::channel();
            tell(host, RemoteRecords { hold: Some(hold), ..library.said(host) });
            holds.push(counts);
        };
        talk.take(library, answer, tell).await;
        for counts in holds {
            // It is never sent anything.
            let _ = counts.await;
        }
        sleep(pause_after(talk.spent)).await;
    }
}

/// The time until the next full comparison with one of so many peers. A host makes about one in three
/// seconds, at random times.
fn anti_entropy_interval(peers: usize) -> Duration {
    let factor = u32::try_from(peers / 2).unwrap_or(u32::MAX).max(1);
    let longest = MAX_ANTI_ENTROPY_INTERVAL.min(ANTI_ENTROPY_INTERVAL * factor);
    Random.gen_range(ANTI_ENTROPY_INTERVAL..=longest)
}

/// The pause after processing a response, which limits the CPU time that one peer can consume.
fn pause_after(processing: Duration) -> Duration {
    (3 * processing).clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stall_does_not_suspend_record_sync() {
        let pauses = [2, 20_000].map(Duration::from_millis).map(pause_after);
        assert_eq!(pauses, [Duration::from_millis(6), MAX_POLL_INTERVAL]);
    }
}
