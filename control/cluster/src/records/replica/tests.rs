//! Tests of the replica store and of sync, directly and through a relay.

use dataplane::alloc::allocations;
use proptest::prelude::*;
use tokio::sync::mpsc::unbounded_channel;
use tokio::sync::watch;
use tokio::time::advance;

use super::sync_session::SyncSession;
use super::*;
use crate::fuzz::new_replica;
use crate::records::relays::RecordScope::{All, Own};
use crate::records::relays::Subscriptions;
use crate::records::{EndpointRecord, Item};
use crate::state::network_members::NetworkMembers;
use crate::testing::{AUTHORITY, record};

const ORIGIN: HostId = HostId(1);
const RELAY: HostId = HostId(2);
const RECEIVER: HostId = HostId(3);
const VNI: u32 = 5000;

/// The store of a host in networks 0, 2 and `VNI`.
fn new_store(host: HostId) -> ReplicaStore {
    let store = new_replica(&AUTHORITY, host, 1);
    store.publish(local_records([]));
    store
}

fn local_records(records: impl IntoIterator<Item = EndpointRecord>) -> LocalRecords {
    let networks = [0, 2, VNI].into();
    LocalRecords { records: records.into_iter().collect(), networks }
}

/// The endpoints that `replica` has received from the originating host, sorted by network and name.
fn origin_endpoints(replica: &ReplicaStore) -> Vec<EndpointRecord> {
    let mut endpoints: Vec<_> = replica.records_of(ORIGIN).records.endpoints().cloned().collect();
    endpoints.sort_by_key(|record| record.vni);
    endpoints
}

/// Tells a store that these hosts are in all its networks. Returns the hosts whose records changed.
fn set_peers(store: &ReplicaStore, hosts: &[HostId]) -> BTreeSet<HostId> {
    let peers = [0, 2, VNI].map(|vni| (vni, hosts.iter().copied().collect()));
    store.set_peers(Some(peers.into()), MembershipEpochs::default())
}

struct Link<'a> {
    requester: &'a ReplicaStore,
    responder: &'a ReplicaStore,
    scope: RecordScope,
    session: SyncSession,
}

impl<'a> Link<'a> {
    fn new(requester: &'a ReplicaStore, responder: &'a ReplicaStore, scope: RecordScope) -> Self {
        Self { requester, responder, scope, session: SyncSession::default() }
    }

    /// Performs one sync request and response, both serialized to JSON and parsed again.
    fn round_trip(&self) -> Option<SyncResponse> {
        let [from, to] = [self.requester, self.responder].map(|end| end.state.borrow().scope.host);
        let subscriptions = [0, 2, VNI].map(|vni| (vni, self.scope)).into();
        let request = self.session.sync_request(self.requester, to, &subscriptions);
        let request = serde_json::to_string(&request).unwrap();
        let response = self.responder.respond(from, &serde_json::from_str(&request).unwrap())?;
        Some(serde_json::from_str(&serde_json::to_string(&response).unwrap()).unwrap())
    }

    /// Syncs until the responder has nothing more to send. Returns whether no set is rejected.
    async fn sync(&mut self) -> bool {
        for round in 0.. {
            let Some(response) = self.round_trip() else { break };
            assert!(round < 5, "{response:?} once more");
            self.session.apply(self.requester, response, drop).await;
        }
        self.session.rejected_sets.is_empty()
    }
}

/// Answers sync requests as if they came from `RECEIVER`.
impl SyncTransport for Rc<ReplicaStore> {
    async fn sync_request(&mut self, request: &SyncRequest) -> Option<Option<SyncResponse>> {
        Some(self.long_poll(RECEIVER, request).await)
    }
}

fn publish(store: &ReplicaStore, records: impl IntoIterator<Item = EndpointRecord>) {
    store.publish(local_records(records));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    /// The records must converge both directly and through a relay, even if sync sessions are
    /// interrupted.
    #[test]
    fn incremental_sync_converges_on_the_published_records(
        steps in prop::collection::vec(((0..3_u32, 0..9_u8), any::<Option<u8>>(), 0..6_u8), 1..60),
    ) {
        crate::testing::run_paused(async {
            let [first, relay, last] = [ORIGIN, RELAY, RECEIVER].map(new_store);
            let mut published = BTreeMap::new();
            let mut links = [Link::new(&relay, &first, Own), Link::new(&last, &relay, All)];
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
                for link in &mut links {
                    link.session.synced_version.take_if(|_| sync_choice == 1);
                    prop_assert!(link.sync().await);
                    prop_assert_eq!(&origin_endpoints(link.requester), &expected);
                }
            }
            Ok(())
        })?;
    }
}

/// The 200 additions and removals are enough to include the cost of pruning tombstones.
#[test]
fn heap_allocations_to_sync_one_change_do_not_grow_with_the_record_count() {
    let allocations_for = |count: usize| {
        crate::testing::run_paused(async {
            let [first, receiver] = [ORIGIN, RECEIVER].map(new_store);
            let mut local_records = local_records((0..count).map(|number| record(VNI, number, 1)));
            let mut link = Link::new(&receiver, &first, Own);
            let mut count_allocs = async |item: Item, exists| {
                let allocs_before = allocations();
                if exists {
                    local_records.records.put(item)
                } else {
                    local_records.records.remove(&item)
                }
                first.publish(local_records.clone());
                assert!(link.sync().await);
                let remote = receiver.records_of(ORIGIN);
                let alloc_count = allocations() - allocs_before;
                assert_eq!(remote.records, local_records.records);
                alloc_count
            };
            let mut alloc_counts = Vec::new();
            for number in 0..=200 {
                let item = Item::Endpoint(record(VNI, format!("{number}-new"), 2));
                alloc_counts.extend([
                    count_allocs(item.clone(), true).await,
                    count_allocs(item, false).await,
                ]);
            }
            // The first measurement is skipped, because that change transfers the whole record set.
            alloc_counts.iter().skip(1).sum::<u64>() / 400
        })
    };
    let [small_cost, large_cost] = [100, 5_000].map(allocations_for);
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
    let [first, relay, last] = [ORIGIN, RELAY, RECEIVER].map(new_store);
    publish(&first, [record(VNI, "a", 1), record(VNI, "b", 2)]);
    Link::new(&relay, &first, Own).sync().await;
    let response = Link::new(&last, &relay, All).round_trip().unwrap();
    let is_target = |delta: &&SetDelta| delta.source == RecordSetId { host: ORIGIN, vni: VNI };
    let delta = response.sets.iter().find(is_target).unwrap();
    let tamperings: [fn(&mut SetDelta); 5] = [
        |delta| delta.version.number = 1_000,
        |delta| tamper(delta, r#""endpoint/a":"#, r#""endpoint/c":"#),
        |delta| tamper(delta, "02:42:0a:00:00:01", "02:42:0a:00:00:03"),
        |delta| delta.source.vni = 2,
        |delta| delta.source.host = HostId(4),
    ];
    for change in tamperings {
        let mut delta = delta.clone();
        change(&mut delta);
        last.apply_delta(delta).unwrap_err();
        assert_eq!(origin_endpoints(&last), []);
    }
    assert!(last.apply_delta(delta.clone()).unwrap());
    assert_eq!(origin_endpoints(&last).len(), 2);
    publish(&first, []);
    Link::new(&relay, &first, Own).sync().await;
    Link::new(&last, &relay, All).sync().await;
    assert!(!last.apply_delta(delta.clone()).unwrap(), "a superseded version is ignored");
    assert_eq!(origin_endpoints(&last), []);
}

#[tokio::test(start_paused = true)]
async fn corrupted_record_set_is_rejected_and_fetched_again() {
    let [first, relay, last] = [ORIGIN, RELAY, RECEIVER].map(new_store);
    publish(&first, [record(0, "a", 1), record(VNI, "b", 2)]);
    Link::new(&relay, &first, Own).sync().await;
    let mut link = Link::new(&last, &relay, All);
    for _ in 0..3 {
        let Some(mut response) = link.round_trip() else { break };
        let is_target =
            |delta: &&mut SetDelta| delta.source == RecordSetId { host: ORIGIN, vni: 0 };
        if let Some(delta) = response.sets.iter_mut().find(is_target) {
            delta.version.number += 1;
        }
        link.session.apply(&last, response, drop).await;
    }
    assert_eq!(origin_endpoints(&last), [record(VNI, "b", 2)]);
    Link::new(&last, &relay, All).sync().await;
    assert_eq!(origin_endpoints(&last).len(), 2);
}

/// A record set that arrives before the managers list its host in the network is held back until
/// they do.
#[tokio::test(start_paused = true)]
async fn records_are_valid_only_while_their_host_is_in_the_network() {
    let [first, peer] = [ORIGIN, RECEIVER].map(new_store);
    publish(&first, [record(VNI, "a", 1)]);
    set_peers(&peer, &[]);
    Link::new(&peer, &first, Own).sync().await;
    assert_eq!(origin_endpoints(&peer), []);
    assert_eq!(set_peers(&peer, &[ORIGIN]), [ORIGIN].into());
    assert_eq!(origin_endpoints(&peer).len(), 1);
    assert_eq!(set_peers(&peer, &[RELAY]), [ORIGIN].into());
    assert_eq!(origin_endpoints(&peer), []);
}

/// The relay has not learned that the host left the network, and still has its old records.
#[tokio::test(start_paused = true)]
async fn old_records_do_not_return_when_a_host_rejoins_a_network() {
    let [first, relay, last] = [ORIGIN, RELAY, RECEIVER].map(new_store);
    let mut members = NetworkMembers::default();
    let apply_membership = |members: &NetworkMembers, host, replica: &ReplicaStore| {
        replica.set_peers(Some(members.around(host)), members.stays(host));
    };
    let sync_through_relay = async || {
        Link::new(&relay, &first, Own).sync().await;
        Link::new(&last, &relay, All).sync().await;
    };
    for host in [ORIGIN, RELAY, RECEIVER] {
        members.attend(host, local_records([]).networks);
    }
    publish(&first, [record(0, "stays", 1), record(VNI, "a", 2)]);
    sync_through_relay().await;
    publish(&first, [record(0, "stays", 1), record(VNI, "a", 2), record(VNI, "b", 3)]);
    Link::new(&relay, &first, Own).sync().await;
    for networks in [[0, 2].into(), local_records([]).networks] {
        members.attend(ORIGIN, networks);
        apply_membership(&members, RECEIVER, &last);
        Link::new(&last, &relay, All).sync().await;
        assert_eq!(origin_endpoints(&last), [record(0, "stays", 1)]);
    }
    let current_records = [record(0, "stays", 1), record(VNI, "c", 4)];
    first.publish(local_records(current_records.clone()));
    apply_membership(&members, ORIGIN, &first);
    sync_through_relay().await;
    assert_eq!(origin_endpoints(&last), current_records);
}

#[tokio::test(start_paused = true)]
async fn peer_records_are_reported_as_missing_until_they_arrive_or_the_peer_leaves_the_network() {
    let [first, receiver] = [ORIGIN, RECEIVER].map(new_store);
    set_peers(&receiver, &[ORIGIN]);
    let mut link = Link::new(&receiver, &first, Own);
    let (mut response, mut awaited) = (link.round_trip().unwrap(), Vec::new());
    response.sets.pop();
    let on_change = |host| awaited.push(receiver.records_of(host).awaited);
    link.session.apply(&receiver, response, on_change).await;
    assert_eq!(awaited, [[2, VNI].into(), [VNI].into()]);
    let peers = [(0, [ORIGIN].into()), (2, [ORIGIN].into()), (VNI, [].into())].into();
    assert_eq!(receiver.set_peers(Some(peers), MembershipEpochs::default()), [ORIGIN].into());
    assert_eq!(receiver.records_of(ORIGIN).awaited, [].into());
}

#[tokio::test(start_paused = true)]
async fn records_of_a_dead_host_are_not_relayed_until_it_is_alive_again() {
    let [first, relay, last] = [ORIGIN, RELAY, RECEIVER].map(new_store);
    publish(&first, [record(VNI, "a", 1)]);
    Link::new(&relay, &first, Own).sync().await;
    let mut link = Link::new(&last, &relay, All);
    for (is_dead, count) in [(true, 0), (false, 1)] {
        relay.set_dead(ORIGIN, is_dead);
        link.sync().await;
        assert_eq!(origin_endpoints(&last).len(), count);
    }
}

#[tokio::test(start_paused = true)]
async fn records_are_sent_only_to_hosts_in_the_network() {
    let [first, receiver] = [ORIGIN, RECEIVER].map(new_store);
    publish(&first, [record(VNI, "a", 1)]);
    let mut link = Link::new(&receiver, &first, Own);
    for (hosts, count) in [(&[RELAY][..], 0), (&[RECEIVER, RELAY], 1)] {
        set_peers(&first, hosts);
        link.sync().await;
        assert_eq!(origin_endpoints(&receiver).len(), count);
    }
}

#[tokio::test(start_paused = true)]
async fn records_reach_old_and_new_peers_after_a_long_idle_period() {
    let [first, early_peer, late_peer] = [ORIGIN, RELAY, RECEIVER].map(new_store);
    publish(&first, [record(VNI, "a", 1), record(VNI, "b", 2)]);
    Link::new(&early_peer, &first, Own).sync().await;
    advance(2 * INACTIVE_SET_TTL).await;
    set_peers(&first, &[RELAY, RECEIVER]);
    Link::new(&late_peer, &first, Own).sync().await;
    assert_eq!(origin_endpoints(&late_peer).len(), 2);
    publish(&first, [record(VNI, "b", 2)]);
    assert!(Link::new(&early_peer, &first, Own).sync().await);
    assert_eq!(origin_endpoints(&early_peer), [record(VNI, "b", 2)]);
}

#[tokio::test(start_paused = true)]
async fn records_sync_after_a_host_rejoins_a_network() {
    let [first, receiver] = [ORIGIN, RECEIVER].map(new_store);
    publish(&first, [record(VNI, "a", 1)]);
    publish(&first, []);
    Link::new(&receiver, &first, Own).sync().await;
    first.publish(LocalRecords { networks: [2].into(), ..LocalRecords::default() });
    advance(2 * INACTIVE_SET_TTL).await;
    first.publish(LocalRecords::default());
    let old_source = RecordSetId { host: ORIGIN, vni: VNI };
    assert!(!first.state.borrow().sets.contains_key(&old_source));
    publish(&first, [record(VNI, "b", 2)]);
    assert!(Link::new(&receiver, &first, Own).sync().await);
    assert_eq!(origin_endpoints(&receiver), [record(VNI, "b", 2)]);
}

/// The subscription changes while a response is being applied.
#[tokio::test(start_paused = true)]
async fn records_of_a_newly_subscribed_network_are_requested_immediately() {
    let [first, replica] = [ORIGIN, RECEIVER].map(|host| Rc::new(new_store(host)));
    publish(&first, [record(0, "a", 1), record(VNI, "b", 2)]);
    let (subscribe, subscriptions) = watch::channel(Subscriptions::from([(0, Own)]));
    let (events, mut received) = unbounded_channel();
    let on_records = |_, remote| _ = events.send(remote);
    let sync_task = sync_from(ORIGIN, first, &replica, subscriptions, on_records);
    let receiver = async {
        let first_batch: RemoteRecords = received.recv().await.unwrap();
        // The consumer has not finished applying the first response yet.
        subscribe.send_replace([(0, Own), (VNI, Own)].into());
        drop(first_batch);
        received.recv().await.unwrap().records.iter().count()
    };
    let record_count = tokio::select! {
        () = sync_task => unreachable!("sync never ends"),
        received = tokio::time::timeout(ANTI_ENTROPY_INTERVAL / 2, receiver) => received,
    };
    assert_eq!(record_count, Ok(2));
}

/// The limit applies to a host's total over all networks. Commas inflate the names cheaply: each is
/// counted as one JSON value.
#[tokio::test(start_paused = true)]
async fn record_sets_beyond_the_per_host_size_limit_are_rejected() {
    let [first, receiver] = [ORIGIN, RECEIVER].map(new_store);
    let long_name = |name: &str| format!("{name}{}", ",".repeat(MAX_BYTES_PER_HOST / 180));
    for (names, expected) in [
        (&[(2, "a")][..], (1, false)),
        (&[(2, "a"), (VNI, "b")], (2, false)),
        (&[(0, "c"), (2, "a"), (VNI, "b")], (2, true)),
        (&[(0, "c"), (VNI, "b")], (2, false)),
    ] {
        publish(&first, names.iter().map(|(vni, name)| record(*vni, long_name(name), 1)));
        // The sync runs twice, because a set that exceeded the limit is only retried at the next
        // full comparison.
        for _ in 0..2 {
            Link::new(&receiver, &first, Own).sync().await;
        }
        let remote = receiver.records_of(ORIGIN);
        assert_eq!((remote.records.iter().count(), remote.is_cut), expected, "{names:?}");
    }
}
