//! Tests of the replica store and of sync, directly and through a relay.

use dataplane::alloc::allocations;
use proptest::prelude::*;
use tokio::sync::mpsc::unbounded_channel;
use tokio::sync::watch;
use tokio::time::advance;

use super::sync_session::SyncSession;
use super::*;
use crate::fuzz::signer_for;
use crate::records::relays::Subscriptions;
use crate::records::{EndpointRecord, Item};
use crate::state::network_members::NetworkMembers;
use crate::testing::{AUTHORITY, record};

const FIRST: HostId = HostId(1);
const RELAY: HostId = HostId(2);
const LAST: HostId = HostId(3);
const VNI: u32 = 5000;

/// The store of a host in networks 0, 2 and `VNI`.
fn new_store(host: HostId) -> ReplicaStore {
    let (authority, signer) = signer_for(&AUTHORITY, host).unwrap();
    let store = ReplicaStore::new(host, authority, signer, 1);
    store.publish(local_records([]));
    store
}

fn local_records(records: impl IntoIterator<Item = EndpointRecord>) -> LocalRecords {
    let networks = [0, 2, VNI].into();
    LocalRecords { records: records.into_iter().collect(), networks }
}

/// The first host's endpoints in a store, sorted by network and name.
fn endpoints_of_first(replica: &ReplicaStore) -> Vec<EndpointRecord> {
    let mut endpoints: Vec<_> = replica.records_of(FIRST).records.endpoints().cloned().collect();
    endpoints.sort_by_key(|record| record.vni);
    endpoints
}

fn present(hosts: &[HostId]) -> Option<NetworkPeers> {
    Some([0, 2, VNI].map(|vni| (vni, hosts.iter().copied().collect())).into())
}

/// Passes one request and its response through JSON.
fn round_trip(
    requester: &ReplicaStore,
    responder: &ReplicaStore,
    scope: RecordScope,
    session: &SyncSession,
) -> Option<SyncResponse> {
    let [from, to] = [requester, responder].map(|replica| replica.state.borrow().scope.own);
    let request = session.sync_request(requester, to, &[0, 2, VNI].map(|vni| (vni, scope)).into());
    let request = serde_json::to_string(&request).unwrap();
    let response = responder.respond(from, &serde_json::from_str(&request).unwrap())?;
    Some(serde_json::from_str(&serde_json::to_string(&response).unwrap()).unwrap())
}

struct LocalTransport {
    host: HostId,
    to: Rc<ReplicaStore>,
}

impl SyncTransport for LocalTransport {
    async fn sync_request(&mut self, request: &SyncRequest) -> Option<Option<SyncResponse>> {
        Some(self.to.long_poll(self.host, request).await)
    }
}

/// Syncs until the other host has nothing more to send.
async fn sync(
    requester: &ReplicaStore,
    responder: &ReplicaStore,
    scope: RecordScope,
    session: &mut SyncSession,
) {
    for round in 0.. {
        let Some(response) = round_trip(requester, responder, scope, session) else { return };
        assert!(round < 5, "{response:?} once more");
        session.apply(requester, response, drop).await;
    }
}

/// Syncs in a new session.
async fn sync_once(requester: &ReplicaStore, responder: &ReplicaStore, scope: RecordScope) {
    sync(requester, responder, scope, &mut SyncSession::default()).await;
}

fn publish(store: &ReplicaStore, records: impl IntoIterator<Item = EndpointRecord>) {
    store.publish(local_records(records));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    /// It holds through a relay too, and after interrupted sessions.
    #[test]
    fn incremental_sync_converges_on_the_published_records(
        steps in prop::collection::vec(((0..3_u32, 0..9_u8), any::<Option<u8>>(), 0..6_u8), 1..60),
    ) {
        crate::testing::run_paused(async {
            let [first, relay, last] = [FIRST, RELAY, LAST].map(new_store);
            let mut published = BTreeMap::new();
            let (mut relay_session, mut last_session) = (SyncSession::default(), SyncSession::default());
            for ((vni, name), last_octet, sync_choice) in steps {
                match last_octet {
                    Some(last_octet) => _ = published.insert((vni, name), record(vni, name, last_octet.into())),
                    None => _ = published.remove(&(vni, name)),
                }
                first.publish(local_records(published.values().cloned()));
                if sync_choice > 2 {
                    continue;
                }
                let mut expected: Vec<_> = published.values().cloned().collect();
                expected.retain(|record| record.vni != 1);
                for (requester, other, scope, session) in [
                    (&relay, &first, RecordScope::Own, &mut relay_session),
                    (&last, &relay, RecordScope::All, &mut last_session),
                ] {
                    if sync_choice == 1 {
                        session.known = None;
                    }
                    sync(requester, other, scope, session).await;
                    prop_assert!(session.rejected.is_empty());
                    prop_assert_eq!(&endpoints_of_first(requester), &expected);
                }
            }
            Ok(())
        })?;
    }
}

/// This includes the pruning of tombstones.
#[test]
fn cost_of_a_change_is_independent_of_the_number_of_records() {
    let cost = |count: usize| {
        crate::testing::run_paused(async {
            let [first, receiver] = [FIRST, LAST].map(new_store);
            let mut local_records = local_records((0..count).map(|number| record(VNI, number, 1)));
            let mut session = SyncSession::default();
            let mut change = async |item: Item, exists| {
                let baseline = allocations();
                if exists {
                    local_records.records.put(item)
                } else {
                    local_records.records.remove(&item)
                }
                first.publish(local_records.clone());
                sync(&receiver, &first, RecordScope::Own, &mut session).await;
                let remote = receiver.records_of(FIRST);
                let cost = allocations() - baseline;
                assert!(session.rejected.is_empty() && remote.records == local_records.records);
                cost
            };
            let mut costs = Vec::new();
            for number in 0..=200 {
                let item = Item::Endpoint(record(VNI, format!("{number}-new"), 2));
                costs.extend([change(item.clone(), true).await, change(item, false).await]);
            }
            // The first change transfers the whole set.
            costs.iter().skip(1).sum::<u64>() / 400
        })
    };
    let [small_cost, large_cost] = [100, 5_000].map(cost);
    println!(
        "figure: one of 100 records goes to another host by {small_cost} allocations, of 5,000 by {large_cost}"
    );
    assert!(small_cost > 0 && large_cost < 2 * small_cost, "{large_cost} and {small_cost}");
}

fn tamper(delta: &mut SetDelta, before: &str, after: &str) {
    let text = serde_json::to_string(delta).unwrap();
    assert!(text.contains(before), "{text}");
    *delta = serde_json::from_str(&text.replace(before, after)).unwrap();
}

#[tokio::test(start_paused = true)]
async fn relay_cannot_tamper_with_or_replay_a_record_set() {
    let [first, relay, last] = [FIRST, RELAY, LAST].map(new_store);
    publish(&first, [record(VNI, "a", 1), record(VNI, "b", 2)]);
    sync_once(&relay, &first, RecordScope::Own).await;
    let response = round_trip(&last, &relay, RecordScope::All, &SyncSession::default()).unwrap();
    let is_target = |delta: &&SetDelta| delta.source == Source { host: FIRST, vni: VNI };
    let delta = response.sets.iter().find(is_target).unwrap();
    let changes: [fn(&mut SetDelta); 5] = [
        |delta| delta.version.number = 1_000,
        |delta| tamper(delta, r#""endpoint/a":"#, r#""endpoint/c":"#),
        |delta| tamper(delta, "02:42:0a:00:00:01", "02:42:0a:00:00:03"),
        |delta| delta.source.vni = 2,
        |delta| delta.source.host = HostId(4),
    ];
    for change in changes {
        let mut delta = delta.clone();
        change(&mut delta);
        last.apply_delta(delta).unwrap_err();
        assert_eq!(endpoints_of_first(&last), []);
    }
    assert!(last.apply_delta(delta.clone()).unwrap());
    assert_eq!(endpoints_of_first(&last).len(), 2);
    publish(&first, []);
    sync_once(&relay, &first, RecordScope::Own).await;
    sync_once(&last, &relay, RecordScope::All).await;
    assert!(!last.apply_delta(delta.clone()).unwrap(), "a superseded version is ignored");
    assert_eq!(endpoints_of_first(&last), []);
}

#[tokio::test(start_paused = true)]
async fn corrupted_set_is_rejected_and_fetched_again() {
    let [first, relay, last] = [FIRST, RELAY, LAST].map(new_store);
    publish(&first, [record(0, "a", 1), record(VNI, "b", 2)]);
    sync_once(&relay, &first, RecordScope::Own).await;
    let mut session = SyncSession::default();
    for _ in 0..3 {
        let Some(mut response) = round_trip(&last, &relay, RecordScope::All, &session) else {
            break;
        };
        let is_target = |delta: &&mut SetDelta| delta.source == Source { host: FIRST, vni: 0 };
        if let Some(delta) = response.sets.iter_mut().find(is_target) {
            delta.version.number += 1;
        }
        session.apply(&last, response, drop).await;
    }
    assert_eq!(endpoints_of_first(&last), [record(VNI, "b", 2)]);
    sync_once(&last, &relay, RecordScope::All).await;
    assert_eq!(endpoints_of_first(&last).len(), 2);
}

/// A set that arrives before the managers list its host becomes active once they do.
#[tokio::test(start_paused = true)]
async fn records_are_active_only_while_their_host_is_in_the_network() {
    let [first, peer] = [FIRST, LAST].map(new_store);
    publish(&first, [record(VNI, "a", 1)]);
    peer.set_peers(present(&[]), MembershipEpochs::default());
    sync_once(&peer, &first, RecordScope::Own).await;
    assert_eq!(endpoints_of_first(&peer), []);
    assert_eq!(peer.set_peers(present(&[FIRST]), MembershipEpochs::default()), [FIRST].into());
    assert_eq!(endpoints_of_first(&peer).len(), 1);
    assert_eq!(peer.set_peers(present(&[RELAY]), MembershipEpochs::default()), [FIRST].into());
    assert_eq!(endpoints_of_first(&peer), []);
}

/// The relay has missed that the host left.
#[tokio::test(start_paused = true)]
async fn old_records_do_not_return_when_a_host_rejoins_a_network() {
    let [first, relay, last] = [FIRST, RELAY, LAST].map(new_store);
    let mut presence = NetworkMembers::default();
    let apply_membership = |presence: &NetworkMembers, host, replica: &ReplicaStore| {
        replica.set_peers(Some(presence.around(host)), presence.stays(host));
    };
    let sync_through_relay = async || {
        sync_once(&relay, &first, RecordScope::Own).await;
        sync_once(&last, &relay, RecordScope::All).await;
    };
    [FIRST, RELAY, LAST]
        .into_iter()
        .for_each(|host| presence.attend(host, local_records([]).networks));
    publish(&first, [record(0, "stays", 1), record(VNI, "a", 2)]);
    sync_through_relay().await;
    publish(&first, [record(0, "stays", 1), record(VNI, "a", 2), record(VNI, "b", 3)]);
    sync_once(&relay, &first, RecordScope::Own).await;
    for networks in [[0, 2].into(), local_records([]).networks] {
        presence.attend(FIRST, networks);
        apply_membership(&presence, LAST, &last);
        sync_once(&last, &relay, RecordScope::All).await;
        assert_eq!(endpoints_of_first(&last), [record(0, "stays", 1)]);
    }
    let current_records = [record(0, "stays", 1), record(VNI, "c", 4)];
    first.publish(local_records(current_records.clone()));
    apply_membership(&presence, FIRST, &first);
    sync_through_relay().await;
    assert_eq!(endpoints_of_first(&last), current_records);
}

#[tokio::test(start_paused = true)]
async fn network_is_awaited_until_its_set_arrives_or_the_host_leaves() {
    let [first, receiver] = [FIRST, LAST].map(new_store);
    receiver.set_peers(present(&[FIRST]), MembershipEpochs::default());
    let mut response =
        round_trip(&receiver, &first, RecordScope::Own, &SyncSession::default()).unwrap();
    response.sets.pop();
    let mut awaited = Vec::new();
    SyncSession::default()
        .apply(&receiver, response, |host| awaited.push(receiver.records_of(host).awaited))
        .await;
    assert_eq!(awaited, [[2, VNI].into(), [VNI].into()]);
    let mut peers = present(&[FIRST]).unwrap();
    peers.insert(VNI, [].into());
    assert_eq!(receiver.set_peers(Some(peers), MembershipEpochs::default()), [FIRST].into());
    assert_eq!(receiver.records_of(FIRST).awaited, [].into());
}

#[tokio::test(start_paused = true)]
async fn dead_hosts_records_are_not_relayed_until_it_returns() {
    let [first, relay, last] = [FIRST, RELAY, LAST].map(new_store);
    publish(&first, [record(VNI, "a", 1)]);
    sync_once(&relay, &first, RecordScope::Own).await;
    let mut session = SyncSession::default();
    for (is_dead, count) in [(true, 0), (false, 1)] {
        relay.set_dead(FIRST, is_dead);
        sync(&last, &relay, RecordScope::All, &mut session).await;
        assert_eq!(endpoints_of_first(&last).len(), count);
    }
}

#[tokio::test(start_paused = true)]
async fn records_are_sent_only_to_hosts_in_the_network() {
    let [first, receiver] = [FIRST, LAST].map(new_store);
    publish(&first, [record(VNI, "a", 1)]);
    let mut session = SyncSession::default();
    for (hosts, count) in [(&[RELAY][..], 0), (&[LAST, RELAY], 1)] {
        first.set_peers(present(hosts), MembershipEpochs::default());
        sync(&receiver, &first, RecordScope::Own, &mut session).await;
        assert_eq!(endpoints_of_first(&receiver).len(), count);
    }
}

#[tokio::test(start_paused = true)]
async fn unchanged_records_still_sync_after_a_long_idle_period() {
    let [first, early_peer, late_peer] = [FIRST, RELAY, LAST].map(new_store);
    publish(&first, [record(VNI, "a", 1), record(VNI, "b", 2)]);
    sync_once(&early_peer, &first, RecordScope::Own).await;
    advance(2 * INACTIVE_SET_TTL).await;
    first.set_peers(present(&[RELAY, LAST]), MembershipEpochs::default());
    sync_once(&late_peer, &first, RecordScope::Own).await;
    assert_eq!(endpoints_of_first(&late_peer).len(), 2);
    publish(&first, [record(VNI, "b", 2)]);
    let mut session = SyncSession::default();
    sync(&early_peer, &first, RecordScope::Own, &mut session).await;
    assert_eq!(endpoints_of_first(&early_peer), [record(VNI, "b", 2)]);
    assert!(session.rejected.is_empty());
}

#[tokio::test(start_paused = true)]
async fn records_sync_after_a_host_rejoins_a_network() {
    let [first, receiver] = [FIRST, LAST].map(new_store);
    publish(&first, [record(VNI, "a", 1)]);
    publish(&first, []);
    sync_once(&receiver, &first, RecordScope::Own).await;
    first.publish(LocalRecords { networks: [2].into(), ..LocalRecords::default() });
    advance(2 * INACTIVE_SET_TTL).await;
    first.publish(LocalRecords::default());
    let old_source = Source { host: FIRST, vni: VNI };
    assert!(!first.state.borrow().sets.contains_key(&old_source));
    publish(&first, [record(VNI, "b", 2)]);
    let mut session = SyncSession::default();
    sync(&receiver, &first, RecordScope::Own, &mut session).await;
    assert_eq!(endpoints_of_first(&receiver), [record(VNI, "b", 2)]);
    assert!(session.rejected.is_empty());
}

/// The subscription changes while a response is being applied.
#[tokio::test(start_paused = true)]
async fn new_subscription_takes_effect_immediately() {
    let [first, replica] = [FIRST, LAST].map(|host| Rc::new(new_store(host)));
    publish(&first, [record(0, "a", 1), record(VNI, "b", 2)]);
    let (subscribe, subscriptions) = watch::channel(Subscriptions::from([(0, RecordScope::Own)]));
    let (events, mut received) = unbounded_channel();
    let transport = LocalTransport { host: LAST, to: first };
    let on_records = |_, remote| _ = events.send(remote);
    let syncing = sync_from(FIRST, transport, &replica, subscriptions, on_records);
    let receiver = async {
        let first: RemoteRecords = received.recv().await.unwrap();
        // The first response has not been released yet.
        subscribe.send_replace([(0, RecordScope::Own), (VNI, RecordScope::Own)].into());
        drop(first);
        received.recv().await.unwrap().records.iter().count()
    };
    let received = tokio::select! {
        () = syncing => unreachable!("sync never ends"),
        received = tokio::time::timeout(ANTI_ENTROPY_INTERVAL / 2, receiver) => received,
    };
    assert_eq!(received, Ok(2));
}

/// The limit is per host, over all its networks. Each comma counts as a JSON value.
#[tokio::test(start_paused = true)]
async fn records_per_host_are_limited_in_size() {
    let [first, receiver] = [FIRST, LAST].map(new_store);
    let long_name = |name: &str| format!("{name}{}", ",".repeat(MAX_BYTES_PER_HOST / 180));
    for (names, expected) in [
        (&[(2, "a")][..], (1, false)),
        (&[(2, "a"), (VNI, "b")], (2, false)),
        (&[(0, "c"), (2, "a"), (VNI, "b")], (2, true)),
        (&[(0, "c"), (VNI, "b")], (2, false)),
    ] {
        publish(&first, names.iter().map(|(vni, name)| record(*vni, long_name(name), 1)));
        // A set that exceeded the limit is requested again by the next full comparison.
        for _ in 0..2 {
            sync_once(&receiver, &first, RecordScope::Own).await;
        }
        let remote = receiver.records_of(FIRST);
        assert_eq!((remote.records.iter().count(), remote.is_cut), expected, "{names:?}");
    }
}
