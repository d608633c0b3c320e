//! The client side of record sync: a loop that long-polls one other host and applies its responses
//! to the replica store.

use std::collections::BTreeMap;
use std::time::Duration;

use rand::RngExt;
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
use crate::records::signed_set::{RecordSetId, SetDelta, SetError, SetVersion};
use crate::rpc::paths::RECORDS_PATH;
use crate::rpc::{FAILOVER_DELAY, MANAGER_TIMEOUT, RpcClient};

const PARSE_TIME_PER_BYTE: Duration = Duration::from_nanos(10);
/// The shortest delay between a response and the next request.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The longest delay before the next request. It is capped, because the measured processing time
/// includes any stall of this process.
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(5);

pub(crate) trait SyncTransport {
    /// Sends a long-poll sync request to the peer. Returns `None` if the request fails, and
    /// `Some(None)` if the poll times out.
    async fn sync_request(&mut self, request: &SyncRequest) -> Option<Option<SyncResponse>>;
}

impl SyncTransport for RpcClient {
    async fn sync_request(&mut self, request: &SyncRequest) -> Option<Option<SyncResponse>> {
        timeout(request.wait() + MANAGER_TIMEOUT, self.call(RECORDS_PATH, request)).await.ok()?.ok()
    }
}

#[derive(Debug, Default)]
pub(super) struct SyncSession {
    /// The version of the peer's store up to which this host is fully synced; `None` after an
    /// interruption or a partial response.
    pub(super) synced_version: Option<SetVersion>,
    /// The record sets whose update was rejected, each with the rejected version if the update was
    /// a complete set.
    pub(super) rejected_sets: BTreeMap<RecordSetId, Option<SetVersion>>,
    processing_time: Duration,
}

impl SyncSession {
    /// Builds the next sync request. After a rejected delta it asks for the whole set, and after a
    /// rejected whole set for a newer version.
    pub(super) fn sync_request(
        &self,
        replica: &ReplicaStore,
        host: HostId,
        networks: &Subscriptions,
    ) -> SyncRequest {
        let empty_query = |(vni, scope): (&u32, &RecordScope)| {
            (*vni, NetworkQuery { scope: *scope, sets: BTreeMap::new() })
        };
        let mut networks: BTreeMap<_, _> = networks.iter().map(empty_query).collect();
        if self.synced_version.is_none() {
            let state = replica.state.borrow();
            let versions = state.sets.iter().map(|(source, s)| (*source, Some(s.set.version)));
            for (source, version) in versions.chain(self.rejected_sets.clone()) {
                let Some(query) = networks.get_mut(&source.vni) else { continue };
                match version {
                    Some(version) if query.scope == RecordScope::All || source.host == host => {
                        query.sets.insert(source.host, version);
                    }
                    _ => _ = query.sets.remove(&source.host),
                }
            }
        }
        SyncRequest { known: self.synced_version, networks, wait: None }
    }

    /// Applies a response, and calls `on_change` at once for each host whose records have changed.
    pub(super) async fn apply(
        &mut self,
        replica: &ReplicaStore,
        response: SyncResponse,
        mut on_change: impl FnMut(HostId),
    ) {
        let mut last_source = None;
        let response_bytes: usize = response.sets.iter().map(SetDelta::wire_bytes).sum();
        let parse_time = PARSE_TIME_PER_BYTE * u32::try_from(response_bytes).unwrap_or(u32::MAX);
        self.synced_version = response.version;
        self.processing_time = parse_time;
        for delta in response.sets {
            let SetDelta { source, version, is_whole, .. } = delta;
            if last_source.replace(source) >= Some(source) {
                break;
            }
            let started = Instant::now();
            self.rejected_sets.remove(&source);
            match replica.apply_delta(delta) {
                Ok(true) => on_change(source.host),
                Ok(false) => {}
                Err(error) => {
                    tracing::debug!(?source, %error, "record set update rejected");
                    self.synced_version = None;
                    self.rejected_sets.insert(source, is_whole.then_some(version));
                    // Only `TooLarge` is reported for the originating host, because after any other
                    // error the set's origin is unverified.
                    if matches!(error, SetError::TooLarge) {
                        on_change(source.host);
                    }
                }
            }
            self.processing_time += started.elapsed();
            yield_now().await;
        }
    }
}

/// Long-polls a host for the subscribed records, and passes changes to `on_records`. The next
/// request waits until they are applied, so that a peer cannot make memory grow.
pub(crate) async fn sync_from(
    host: HostId,
    mut transport: impl SyncTransport,
    replica: &ReplicaStore,
    mut subscriptions: watch::Receiver<Subscriptions>,
    mut on_records: impl FnMut(HostId, RemoteRecords),
) {
    let mut session = SyncSession::default();
    let mut last_comparison = Instant::now();
    let mut interval = anti_entropy_interval(replica.peer_count());
    loop {
        // A rejected record set is retried only at the next full version comparison, so that
        // comparison is brought forward.
        if !session.rejected_sets.is_empty() {
            interval = ANTI_ENTROPY_INTERVAL;
        }
        if last_comparison.elapsed() >= interval {
            session = SyncSession::default();
            last_comparison = Instant::now();
            interval = anti_entropy_interval(replica.peer_count());
        }
        if subscriptions.has_changed().unwrap_or_default() {
            session.synced_version = None;
        }
        let networks = subscriptions.borrow_and_update().clone();
        let wait = Some(interval.saturating_sub(last_comparison.elapsed()));
        let request = SyncRequest { wait, ..session.sync_request(replica, host, &networks) };
        let response = tokio::select! {
            // `biased` polls the branches in a fixed order, which keeps simulations reproducible.
            biased;
            response = transport.sync_request(&request) => response,
            _ = subscriptions.changed() => {
                session.synced_version = None;
                continue;
            }
        };
        let Some(response) = response else {
            session.synced_version = None;
            sleep(FAILOVER_DELAY).await;
            continue;
        };
        let Some(response) = response else {
            sleep(MIN_POLL_INTERVAL).await;
            continue;
        };
        let mut pending_acks = Vec::new();
        let on_change = |host| {
            let (hold, applied) = oneshot::channel();
            on_records(host, RemoteRecords { hold: Some(hold), ..replica.records_of(host) });
            pending_acks.push(applied);
        };
        session.apply(replica, response, on_change).await;
        for applied in pending_acks {
            // Nothing is sent on this channel: the consumer drops the sender once it has applied
            // the records.
            let _ = applied.await;
        }
        sleep(poll_delay(session.processing_time)).await;
    }
}

/// A random interval until the next full version comparison with a peer. It grows with the number
/// of `peers`, so that a host makes about one comparison every three seconds over all its peers.
fn anti_entropy_interval(peers: usize) -> Duration {
    let peer_scale = u32::try_from(peers / 2).unwrap_or(u32::MAX).max(1);
    let max_interval = MAX_ANTI_ENTROPY_INTERVAL.min(ANTI_ENTROPY_INTERVAL * peer_scale);
    Random.random_range(ANTI_ENTROPY_INTERVAL..=max_interval)
}

/// The pause after processing a response, which limits the CPU time that one peer can consume.
fn poll_delay(processing: Duration) -> Duration {
    (3 * processing).clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delay_between_sync_requests_grows_with_processing_time_up_to_a_cap() {
        let pauses = [2, 20_000].map(Duration::from_millis).map(poll_delay);
        assert_eq!(pauses, [Duration::from_millis(6), MAX_POLL_INTERVAL]);
    }
}
