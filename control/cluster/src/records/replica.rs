//! The replica store: this host's copy of all record sets in its networks, and the server side of
//! record sync (anti-entropy). It lives on the cluster thread.
//!
//! A sync request is a long poll that returns as soon as there is something new. Each response ends
//! at a version of this store and the next starts there, so nothing is sent twice. Every few
//! seconds, and after an interruption, the hosts compare the versions of all record sets instead,
//! which bounds how long a loss lasts. A host's records are valid until it replaces them or leaves
//! the network.

mod progress;
mod sync_session;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque, btree_map};
use std::rc::Rc;
use std::time::Duration;

use base::clock::since_epoch;
use serde::{Deserialize, Serialize};
use serde_json::value::to_raw_value;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

use super::relays::RecordScope;
use super::signed_set::{
    EncodedRecords, RecordSet, RecordSetId, RecordSigner, SetDelta, SetError, SetVersion,
};
use super::{LocalRecords, Records, RemoteRecords};
use crate::HostId;
use crate::pki::trust::ClusterTrust;
use crate::rpc::{MAX_BYTES_PER_HOST, SYNC_PAGE_BYTES};
use crate::state::network_members::{MembershipEpochs, NetworkPeers};

pub(crate) use sync_session::{SyncTransport, sync_from};

/// How many versions of a record set are remembered. A host that has none of them receives the
/// whole set.
const MAX_HISTORY_LEN: usize = 32;
/// How long to keep a record set whose host is not known to be in the network. The managers may not
/// have reported the host yet.
const INACTIVE_SET_TTL: Duration = Duration::from_secs(60);
/// The minimum and maximum interval between full comparisons of record set versions with a peer. It
/// grows with the network's size.
const ANTI_ENTROPY_INTERVAL: Duration = Duration::from_secs(10);
const MAX_ANTI_ENTROPY_INTERVAL: Duration = Duration::from_secs(600);
/// The TCP keepalive time of a sync connection, whose requests may wait for minutes.
pub(crate) const SYNC_KEEPALIVE: Duration = Duration::from_secs(15);

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct SyncRequest {
    /// The version of the responder's store that the requester has fully received. If `None`, the
    /// set versions in `networks` are compared.
    pub(crate) known: Option<SetVersion>,
    pub(crate) networks: BTreeMap<u32, NetworkQuery>,
    /// How long to wait for a change. Without it, the wait is
    /// [`ANTI_ENTROPY_INTERVAL`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    wait: Option<Duration>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct NetworkQuery {
    #[serde(rename = "whose")]
    scope: RecordScope,
    /// The requester's version of each host's record set.
    #[serde(rename = "sheets")]
    sets: BTreeMap<HostId, SetVersion>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct SyncResponse {
    /// The store version that the response covers; `None` if it is incomplete.
    #[serde(rename = "edition")]
    pub(crate) version: Option<SetVersion>,
    /// The updates of record sets, sorted by originating host and VNI.
    #[serde(rename = "sheets")]
    pub(crate) sets: Vec<SetDelta>,
}

/// All record sets on a host: its own, and those of other hosts in its networks.
pub(crate) struct ReplicaStore {
    trust: ClusterTrust,
    state: RefCell<StoreState>,
    decoded_cache: RefCell<BTreeMap<HostId, DecodedRecords>>,
    own_set_changed: Notify,
    any_set_changed: Notify,
}

struct StoreState {
    signer: RecordSigner,
    /// The version of the whole store, which increases with every change of any record set.
    version: SetVersion,
    sets: BTreeMap<RecordSetId, StoredSet>,
    /// The local records as of the last signing, against which new changes are computed.
    signed_records: Records,
    scope: SyncScope,
    oversized_sets: BTreeSet<RecordSetId>,
}

#[derive(Debug, Default)]
struct DecodedRecords {
    sets: BTreeMap<u32, RecordSet>,
    records: Records,
    /// Whether the host's record sets of some networks have not arrived yet.
    is_partial: bool,
}

/// The networks that this host is in, and the other hosts in them.
#[derive(Debug, Default)]
struct SyncScope {
    host: HostId,
    local_records: Rc<LocalRecords>,
    /// The other hosts in each network, once the managers have reported them.
    peers: Option<NetworkPeers>,
    epochs: MembershipEpochs,
    /// The dead hosts. Their record sets are not relayed, because a newly started receiver could
    /// not tell that they are stale.
    dead_hosts: BTreeSet<HostId>,
    /// For each other host, the last version of this store that it is known to have applied.
    applied_versions: BTreeMap<HostId, u64>,
}

#[derive(Debug)]
struct StoredSet {
    set: RecordSet,
    /// An upper bound of the record set's memory use, in bytes.
    size_bytes: usize,
    /// The [membership epoch](MembershipEpochs) in which the originating host signed the set.
    epoch: u64,
    /// The set's recent versions, newest first, each with the store version at which it arrived.
    history: VecDeque<(u64, SetVersion)>,
    /// Whether the originating host is in the network, and has not left it since signing the set.
    is_active: bool,
    /// When the set arrived, or last became active or inactive.
    updated_at: Instant,
}

impl ReplicaStore {
    pub(crate) fn new(
        host: HostId,
        trust: ClusterTrust,
        signer: RecordSigner,
        boot_epoch: u64,
    ) -> Self {
        let version = SetVersion { boot_epoch, number: 0 };
        let scope = SyncScope { host, ..SyncScope::default() };
        let (sets, signed_records, oversized_sets, decoded_cache, own_set_changed, any_set_changed) =
            Default::default();
        let state = StoreState { signer, version, sets, signed_records, scope, oversized_sets };
        Self { trust, state: RefCell::new(state), decoded_cache, own_set_changed, any_set_changed }
    }

    /// Publishes the local records. Returns the hosts whose record sets became valid or invalid
    /// because this host's networks changed.
    pub(crate) fn publish(&self, records: impl Into<Rc<LocalRecords>>) -> BTreeSet<HostId> {
        let mut state = self.state.borrow_mut();
        let previous = std::mem::replace(&mut state.scope.local_records, records.into());
        let mut changed_hosts = BTreeSet::new();
        if previous.networks != state.scope.local_records.networks {
            changed_hosts = state.update_active_sets();
            self.wake_long_polls();
        }
        drop(state);
        self.sign_local_sets();
        changed_hosts
    }

    pub(crate) fn set_signer(&self, signer: RecordSigner) {
        self.state.borrow_mut().signer = signer;
        self.sign_local_sets();
    }

    /// Sets the other hosts in this host's networks. Returns the hosts whose record sets became
    /// valid or invalid.
    pub(crate) fn set_peers(
        &self,
        peers: Option<NetworkPeers>,
        epochs: MembershipEpochs,
    ) -> BTreeSet<HostId> {
        let mut state = self.state.borrow_mut();
        if (&state.scope.peers, &state.scope.epochs) == (&peers, &epochs) {
            return BTreeSet::new();
        }
        // The long polls of the remaining hosts are woken below, and record their versions again.
        state.scope.applied_versions.clear();
        state.scope.peers = peers;
        state.scope.epochs = epochs;
        let mut changed_hosts = state.update_active_sets();
        drop(state);
        // Hosts with missing record sets are reported as changed too, because they may have left
        // the networks in question.
        for (host, _) in self.decoded_cache.borrow().iter().filter(|(_, set)| set.is_partial) {
            changed_hosts.insert(*host);
        }
        self.wake_long_polls();
        self.sign_local_sets();
        changed_hosts
    }

    pub(crate) fn set_dead(&self, host: HostId, is_dead: bool) {
        let StoreState { scope, sets, version, .. } = &mut *self.state.borrow_mut();
        if is_dead {
            scope.dead_hosts.insert(host);
        } else if scope.dead_hosts.remove(&host) {
            version.number += 1;
            // The host's sets were not relayed while it was dead. Resetting their history makes the
            // next responses carry them in full.
            for (_, stored) in sets.range_mut(set_ids_of(host)) {
                stored.history = [(version.number, stored.set.version)].into();
            }
            self.any_set_changed.notify_waiters();
        }
    }

    /// The records in a host's currently valid record sets. Only records that changed since the
    /// last call are decoded.
    pub(crate) fn records_of(&self, host: HostId) -> RemoteRecords {
        let state = self.state.borrow();
        let mut decoded = self.decoded_cache.borrow_mut();
        let DecodedRecords { sets: old_sets, mut records, .. } =
            decoded.remove(&host).unwrap_or_default();
        let sets = state.sets_of(host).filter(|(_, stored)| stored.is_active);
        let sets: BTreeMap<_, _> =
            sets.map(|(source, stored)| (source.vni, stored.set.clone())).collect();
        let empty_set = RecordSet::default();
        for &vni in old_sets.keys().chain(sets.keys()).collect::<BTreeSet<_>>() {
            let [old, new] = [&old_sets, &sets].map(|sets| sets.get(&vni).unwrap_or(&empty_set));
            new.visit_diff(old, |key, text| records.apply_encoded(key, vni, text));
        }
        let is_missing =
            |source| state.scope.shares_network(source) && !state.sets.contains_key(&source);
        let networks = state.scope.local_records.networks.iter().copied();
        let awaited: BTreeSet<_> =
            networks.filter(|&vni| is_missing(RecordSetId { host, vni })).collect();
        let is_partial = !awaited.is_empty();
        if is_partial || !sets.is_empty() {
            decoded.insert(host, DecodedRecords { sets, records: records.clone(), is_partial });
        }
        let is_cut = state.oversized_sets.range(set_ids_of(host)).next().is_some();
        RemoteRecords { records, awaited, is_cut, hold: None }
    }

    /// Answers a sync request as soon as this store has records that the requester lacks; `None` on
    /// timeout.
    pub(crate) async fn long_poll(
        &self,
        requester: HostId,
        request: &SyncRequest,
    ) -> Option<SyncResponse> {
        let is_relay = request.wants_relayed_sets();
        let notifier = if is_relay { &self.any_set_changed } else { &self.own_set_changed };
        let wait_for_response = async {
            loop {
                // The `Notified` future is created before the store is checked, so that no
                // notification is missed.
                let notified = notifier.notified();
                if let Some(response) = self.respond(requester, request) {
                    return response;
                }
                self.record_up_to_date(requester);
                notified.await;
            }
        };
        timeout(request.wait(), wait_for_response).await.ok()
    }

    /// The number of other hosts in this host's largest network.
    fn peer_count(&self) -> usize {
        let state = self.state.borrow();
        let networks = state.scope.peers.iter().flat_map(|peers| peers.values());
        networks.map(BTreeSet::len).max().unwrap_or_default()
    }

    /// The record set updates that a requester lacks, up to the size limit of one response; `None`
    /// if it is up to date.
    pub(crate) fn respond(&self, requester: HostId, request: &SyncRequest) -> Option<SyncResponse> {
        let state = self.state.borrow();
        let local_host = state.scope.host;
        let known = request.known.filter(|known| known.boot_epoch == state.version.boot_epoch);
        let may_receive = |vni: &u32| state.scope.may_receive(requester, *vni);
        let version = request.networks.keys().all(may_receive).then_some(state.version);
        let mut response = SyncResponse { version, sets: Vec::new() };
        let mut bytes = 0;
        let is_relay = request.wants_relayed_sets();
        let candidates = if is_relay { state.sets.range(..) } else { state.sets_of(local_host) };
        for (source, stored) in candidates {
            let Some(query) = request.networks.get(&source.vni) else { continue };
            let is_relayed = query.scope == RecordScope::All
                && source.host != requester
                && stored.is_active
                && !state.scope.dead_hosts.contains(&source.host);
            let is_requested = is_relayed || source.host == local_host;
            let known_version = match known {
                Some(known) => stored.version_at(known.number),
                None => query.sets.get(&source.host).copied(),
            };
            let is_newer = known_version < Some(stored.set.version);
            if !(is_requested && is_newer && may_receive(&source.vni)) {
                continue;
            }
            if bytes > SYNC_PAGE_BYTES {
                response.version = None;
                break;
            }
            let delta = stored.set.delta_since(*source, known_version);
            bytes += delta.wire_bytes();
            response.sets.push(delta);
        }
        (!response.sets.is_empty()).then_some(response)
    }

    /// Verifies and applies an update of a set. Returns whether the set has changed.
    pub(crate) fn apply_delta(&self, delta: SetDelta) -> Result<bool, SetError> {
        let mut state = self.state.borrow_mut();
        let source = delta.source;
        let empty_set = RecordSet::default();
        let old_set = state.sets.get(&source).map_or(&empty_set, |stored| &stored.set);
        let is_subscribed = state.scope.local_records.networks.contains(&source.vni);
        if source.host == state.scope.host || !is_subscribed || old_set.version >= delta.version {
            return Ok(false);
        }
        let set = old_set.apply_delta(delta, &self.trust, since_epoch())?;
        let is_active = state.scope.is_valid_set(source, set.epoch());
        if !is_active {
            state.sets.retain(|_, stored| stored.is_retained());
        }
        let other_set_bytes = |(key, stored): (&RecordSetId, &StoredSet)| {
            if *key == source { 0 } else { stored.size_bytes }
        };
        let other_bytes: usize = if is_active {
            state.sets_of(source.host).map(other_set_bytes).sum()
        } else {
            // All inactive sets, whose hosts are not known to be in their networks, together count
            // against one per-host size limit.
            state.sets.iter().filter(|(_, stored)| !stored.is_active).map(other_set_bytes).sum()
        };
        if other_bytes + set.size_bytes() > MAX_BYTES_PER_HOST {
            state.oversized_sets.extend(is_active.then_some(source));
            return Err(SetError::TooLarge);
        }
        state.oversized_sets.remove(&source);
        state.version.number += 1;
        state.insert_set(source, set);
        self.any_set_changed.notify_waiters();
        Ok(true)
    }

    fn sign_local_sets(&self) {
        match self.state.borrow_mut().sign_local_sets() {
            Ok(true) => self.wake_long_polls(),
            Ok(false) => {}
            Err(error) => {
                tracing::error!(%error, "cannot publish this host's records to the cluster")
            }
        }
    }

    fn wake_long_polls(&self) {
        self.own_set_changed.notify_waiters();
        self.any_set_changed.notify_waiters();
    }
}

impl SyncRequest {
    fn wait(&self) -> Duration {
        self.wait.unwrap_or_default().clamp(ANTI_ENTROPY_INTERVAL, MAX_ANTI_ENTROPY_INTERVAL)
    }

    fn wants_relayed_sets(&self) -> bool {
        self.networks.values().any(|query| query.scope == RecordScope::All)
    }
}

impl SyncScope {
    /// Whether a record set is valid: its host shares the network with this host, and has not left
    /// it since signing the set.
    fn is_valid_set(&self, source: RecordSetId, epoch: u64) -> bool {
        self.shares_network(source) && epoch >= self.epochs.of(source.host, source.vni)
    }

    /// Whether both this host and `host` are in the network `vni`. Until the managers report the
    /// peers, `host` is assumed to be in it.
    fn shares_network(&self, RecordSetId { host, vni }: RecordSetId) -> bool {
        let lists_host = |peers: &NetworkPeers| match peers.get(&vni) {
            Some(hosts) => hosts.contains(&host),
            // The managers have not listed this network yet, so any peer from another shared
            // network is assumed to be in it.
            None => peers.values().any(|hosts| hosts.contains(&host)),
        };
        let is_member = host == self.host || self.peers.as_ref().is_none_or(lists_host);
        self.local_records.networks.contains(&vni) && is_member
    }

    fn may_receive(&self, host: HostId, vni: u32) -> bool {
        let lists_host =
            |peers: &NetworkPeers| peers.get(&vni).is_some_and(|hosts| hosts.contains(&host));
        self.peers.as_ref().is_none_or(lists_host)
    }
}

fn set_ids_of(host: HostId) -> std::ops::RangeInclusive<RecordSetId> {
    RecordSetId { host, vni: 0 }..=RecordSetId { host, vni: u32::MAX }
}

impl StoreState {
    fn sets_of(&self, host: HostId) -> btree_map::Range<'_, RecordSetId, StoredSet> {
        self.sets.range(set_ids_of(host))
    }

    /// Recomputes which record sets are active (their host is in the network). Returns the remote
    /// hosts whose sets changed state.
    fn update_active_sets(&mut self) -> BTreeSet<HostId> {
        let next_number = self.version.number + 1;
        let mut changed_hosts = BTreeSet::new();
        self.sets.retain(|source, stored| {
            let is_active = self.scope.is_valid_set(*source, stored.epoch);
            if is_active != std::mem::replace(&mut stored.is_active, is_active) {
                changed_hosts.insert(source.host);
                stored.updated_at = Instant::now();
                // The set was not relayed while it was inactive, so its version history starts
                // again.
                stored.history = [(next_number, stored.set.version)].into();
            }
            stored.is_retained()
        });
        self.oversized_sets.retain(|source| self.scope.shares_network(*source));
        if !changed_hosts.is_empty() {
            self.version.number = next_number;
        }
        changed_hosts.remove(&self.scope.host);
        changed_hosts
    }

    /// Signs the changed record sets of this host's current and recently left networks. Returns
    /// whether any set has changed.
    fn sign_local_sets(&mut self) -> Result<bool, SetError> {
        let host = self.scope.host;
        let empty_set = RecordSet::default();
        let next_version = SetVersion { number: self.version.number + 1, ..self.version };
        let mut sets = Vec::new();
        for (vni, items) in self.pending_changes()? {
            let source = RecordSetId { host, vni };
            let set = self.sets.get(&source).map_or(&empty_set, |stored| &stored.set);
            let set =
                set.sign_changes(source, next_version, items, &self.signer, self.scope.epochs.own)?;
            sets.extend(set.map(|set| (source, set)));
        }
        self.signed_records = self.scope.local_records.records.clone();
        for (source, set) in sets {
            self.version = next_version;
            self.insert_set(source, set);
        }
        Ok(self.version == next_version)
    }

    /// The unsigned changes of this host's records, by VNI. Networks without changes have an empty
    /// entry.
    fn pending_changes(&self) -> Result<BTreeMap<u32, EncodedRecords>, SetError> {
        let LocalRecords { records, networks } = &*self.scope.local_records;
        let existing_vnis: BTreeSet<_> =
            self.sets_of(self.scope.host).map(|(source, _)| source.vni).collect();
        let mut by_vni: BTreeMap<_, _> =
            networks.union(&existing_vnis).map(|vni| (*vni, EncodedRecords::new())).collect();
        let changes = records.changes(&self.signed_records);
        // The record set of a newly joined network must also include the records that were
        // published before the join.
        let has_new_network = !networks.is_subset(&existing_vnis);
        let pre_join_records = records
            .iter()
            .take_while(|_| has_new_network)
            .filter(|item| !existing_vnis.contains(&item.vni()));
        for (item, exists) in changes.chain(pre_join_records.map(|item| (item, true))) {
            if let Some(items) = by_vni.get_mut(&item.vni()) {
                items.insert(item.key(), exists.then(|| to_raw_value(item)).transpose()?);
            }
        }
        Ok(by_vni)
    }

    fn insert_set(&mut self, source: RecordSetId, set: RecordSet) {
        let size_bytes = set.size_bytes();
        let epoch = set.epoch();
        let updated_at = Instant::now();
        let is_active = self.scope.is_valid_set(source, epoch);
        // An inactive set was not relayed, so its version history is dropped.
        let active_set = self.sets.remove(&source).filter(|stored| stored.is_active);
        let mut history = active_set.map(|stored| stored.history).unwrap_or_default();
        history.truncate(MAX_HISTORY_LEN - 1);
        history.push_front((self.version.number, set.version));
        self.sets
            .insert(source, StoredSet { set, size_bytes, epoch, history, is_active, updated_at });
    }
}

impl StoredSet {
    fn is_retained(&self) -> bool {
        self.is_active || self.updated_at.elapsed() < INACTIVE_SET_TTL
    }

    /// The version that this record set had when the store was at version `number`; `None` if the
    /// history is too short.
    fn version_at(&self, number: u64) -> Option<SetVersion> {
        self.history.iter().find(|(since, _)| *since <= number).map(|(_, version)| *version)
    }
}

#[cfg(test)]
mod tests;
