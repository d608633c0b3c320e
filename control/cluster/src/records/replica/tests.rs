//! Tests of the replica store and of sync, directly and through a relay.

use std::sync::LazyLock;

use dataplane::alloc::allocations;
use proptest::prelude::*;
use tokio::sync::mpsc::unbounded_channel;
use tokio::sync::watch;
use tokio::time::advance;

use super::sync_session::SyncSession;
use super::*;
use crate::fuzz::signer_for;
use crate::pki::certificate::Authority;
use crate::records::relays::Subscriptions;
use crate::records::{EndpointRecord, Item};
use crate::state::network_members::NetworkMembers;

const FIRST: HostId = HostId(1);
const RELAY: HostId = HostId(2);
const LAST: HostId = HostId(3);
const VNI: u32 = 5000;

static AUTHORITY: LazyLock<Authority> = LazyLock::new(|| Authority::new().unwrap());

/// Of a host that is in networks 0 and 2, and in that of most tests.
fn library(host: HostId) -> ReplicaStore {
    let (authority, pen) = signer_for(&AUTHORITY, host).unwrap();
    let library = ReplicaStore::new(host, authority, pen, 1);
    library.publish(own([]));
    library
}

fn record(vni: u32, name: impl ToString, at: u8) -> EndpointRecord {
    let addresses = vec![format!("10.0.0.{at}/24").parse().unwrap()];
    let (name, aliases) = (name.to_string(), Vec::new());
    EndpointRecord { vni, name, aliases, addresses, mac: format!("02:42:0a:00:00:{at:02x}") }
}

fn own(records: impl IntoIterator<Item = EndpointRecord>) -> LocalRecords {
    let networks = [0, 2, VNI].into();
    LocalRecords { records: records.into_iter().collect(), networks }
}

/// The first host's endpoints as a library has them, by network and name.
fn heard(library: &ReplicaStore) -> Vec<EndpointRecord> {
    let mut all: Vec<_> = library.said(FIRST).records.endpoints().cloned().collect();
    all.sort_by_key(|record| record.vni);
    all
}

/// These hosts are in each of the networks.
fn present(hosts: &[HostId]) -> Option<NetworkPeers> {
    Some([0, 2, VNI].map(|vni| (vni, hosts.iter().copied().collect())).into())
}

/// In virtual time.
fn run<T>(test: impl Future<Output = T>) -> T {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    runtime.enable_time().start_paused(true).build().unwrap().block_on(test)
}

/// What a host asks another one by now, and is answered.
fn answered(
    asker: &ReplicaStore,
    other: &ReplicaStore,
    whose: RecordScope,
    talk: &SyncSession,
) -> Option<SyncResponse> {
    let [asking, asked] = [asker, other].map(|library| library.shelves.borrow().around.own);
    let question = talk.question(asker, asked, &[0, 2, VNI].map(|vni| (vni, whose)).into());
    let question = serde_json::to_string(&question).unwrap();
    let answer = other.find(asking, &serde_json::from_str(&question).unwrap())?;
    Some(serde_json::from_str(&serde_json::to_string(&answer).unwrap()).unwrap())
}

/// The way to a library in the same place.
struct Near {
    own: HostId,
    to: Rc<ReplicaStore>,
}

impl SyncTransport for Near {
    async fn question(&mut self, question: &SyncRequest) -> Option<Option<SyncResponse>> {
        Some(self.to.answer(self.own, question).await)
    }
}

/// Has a host ask another one until that has nothing more to say.
async fn ask(
    asker: &ReplicaStore,
    other: &ReplicaStore,
    whose: RecordScope,
    talk: &mut SyncSession,
) {
    for times in 0.. {
        let Some(answer) = answered(asker, other, whose, talk) else { return };
        assert!(times < 5, "{answer:?} once more");
        talk.take(asker, answer, drop).await;
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    /// Whenever somebody has asked, he knows all that there is; also from somebody between them, and whatever he has
    /// forgotten.
    #[test]
    fn answers_add_up(
        steps in prop::collection::vec(((0..3_u32, 0..9_u8), any::<Option<u8>>(), 0..6_u8), 1..60),
    ) {
        run(async {
            let [first, relay, last] = [FIRST, RELAY, LAST].map(library);
            let mut there = BTreeMap::new();
            let (mut near, mut far) = (SyncSession::default(), SyncSession::default());
            for ((vni, name), at, asks) in steps {
                match at {
                    Some(at) => _ = there.insert((vni, name), record(vni, name, at)),
                    None => _ = there.remove(&(vni, name)),
                }
                first.publish(own(there.values().cloned()));
                if asks > 2 {
                    continue;
                }
                let mut wanted: Vec<_> = there.values().cloned().collect();
                wanted.retain(|record| record.vni != 1);
                for (asker, other, whose, talk) in [
                    (&relay, &first, RecordScope::Own, &mut near),
                    (&last, &relay, RecordScope::All, &mut far),
                ] {
                    if asks == 1 {
                        talk.known = None;
                    }
                    ask(asker, other, whose, talk).await;
                    prop_assert!(talk.doubts.is_empty());
                    prop_assert_eq!(&heard(asker), &wanted);
                }
            }
            Ok(())
        })?;
    }
}

/// Also while those that are gone are forgotten.
#[test]
fn a_change_costs_the_same_however_much_a_host_says() {
    let cost = |count: usize| {
        run(async {
            let [first, other] = [FIRST, LAST].map(library);
            let mut own = own((0..count).map(|number| record(VNI, number, 1)));
            let mut talk = SyncSession::default();
            let mut change = async |item: Item, is_there| {
                let before = allocations();
                if is_there {
                    own.records.put(item)
                } else {
                    own.records.remove(&item)
                }
                first.publish(own.clone());
                ask(&other, &first, RecordScope::Own, &mut talk).await;
                let said = other.said(FIRST);
                let cost = allocations() - before;
                assert!(talk.doubts.is_empty() && said.records == own.records);
                cost
            };
            let mut costs = Vec::new();
            for number in 0..=200 {
                let item = Item::Endpoint(record(VNI, format!("{number}-new"), 2));
                costs.extend([change(item.clone(), true).await, change(item, false).await]);
            }
            // The first one brings all.
            costs.iter().skip(1).sum::<u64>() / 400
        })
    };
    let [few, many] = [100, 5_000].map(cost);
    println!(
        "figure: one of 100 records goes to another host by {few} allocations, of 5,000 by {many}"
    );
    assert!(few > 0 && many < 2 * few, "{many} and {few}");
}

fn reword(part: &mut SetDelta, before: &str, after: &str) {
    let text = serde_json::to_string(part).unwrap();
    assert!(text.contains(before), "{text}");
    *part = serde_json::from_str(&text.replace(before, after)).unwrap();
}

#[test]
fn nobody_changes_what_another_one_says() {
    run(async {
        let [first, relay, last] = [FIRST, RELAY, LAST].map(library);
        first.publish(own([record(VNI, "a", 1), record(VNI, "b", 2)]));
        ask(&relay, &first, RecordScope::Own, &mut SyncSession::default()).await;
        let answer = answered(&last, &relay, RecordScope::All, &SyncSession::default()).unwrap();
        let is_it = |part: &&SetDelta| part.source == Source { host: FIRST, vni: VNI };
        let part = answer.sheets.iter().find(is_it).unwrap();
        let changes: [fn(&mut SetDelta); 5] = [
            |part| part.edition.number = 1_000,
            |part| reword(part, r#""endpoint/a":"#, r#""endpoint/c":"#),
            |part| reword(part, "02:42:0a:00:00:01", "02:42:0a:00:00:03"),
            |part| part.source.vni = 2,
            |part| part.source.host = HostId(4),
        ];
        for change in changes {
            let mut part = part.clone();
            change(&mut part);
            last.take(part).unwrap_err();
            assert_eq!(heard(&last), []);
        }
        assert!(last.take(part.clone()).unwrap());
        assert_eq!(heard(&last).len(), 2);
        first.publish(own([]));
        ask(&relay, &first, RecordScope::Own, &mut SyncSession::default()).await;
        ask(&last, &relay, RecordScope::All, &mut SyncSession::default()).await;
        assert!(!last.take(part.clone()).unwrap(), "what is old does not come back");
        assert_eq!(heard(&last), []);
    });
}

/// Somebody who passes on what does not fit has no part in what others are heard of.
#[test]
fn what_does_not_fit_is_left_alone() {
    run(async {
        let [first, relay, last] = [FIRST, RELAY, LAST].map(library);
        first.publish(own([record(0, "a", 1), record(VNI, "b", 2)]));
        ask(&relay, &first, RecordScope::Own, &mut SyncSession::default()).await;
        let mut talk = SyncSession::default();
        for _ in 0..3 {
            let Some(mut answer) = answered(&last, &relay, RecordScope::All, &talk) else { break };
            let is_it = |part: &&mut SetDelta| part.source == Source { host: FIRST, vni: 0 };
            answer
                .sheets
                .iter_mut()
                .find(is_it)
                .into_iter()
                .for_each(|part| part.edition.number += 1);
            talk.take(&last, answer, drop).await;
        }
        assert_eq!(heard(&last), [record(VNI, "b", 2)]);
        ask(&last, &relay, RecordScope::All, &mut SyncSession::default()).await;
        assert_eq!(heard(&last).len(), 2);
    });
}

/// What comes before managers have said that its host is there counts as soon as they do.
#[test]
fn only_those_count_who_are_in_a_network() {
    run(async {
        let [first, other] = [FIRST, LAST].map(library);
        first.publish(own([record(VNI, "a", 1)]));
        other.follow(present(&[]), MembershipEpochs::default());
        ask(&other, &first, RecordScope::Own, &mut SyncSession::default()).await;
        assert_eq!(heard(&other), []);
        assert_eq!(other.follow(present(&[FIRST]), MembershipEpochs::default()), [FIRST].into());
        assert_eq!(heard(&other).len(), 1);
        assert_eq!(other.follow(present(&[RELAY]), MembershipEpochs::default()), [FIRST].into());
        assert_eq!(heard(&other), []);
    });
}

/// Also where a relay has missed that it was away.
#[test]
fn what_a_host_had_before_it_left_does_not_come_back_with_it() {
    run(async {
        let [first, relay, last] = [FIRST, RELAY, LAST].map(library);
        let mut presence = NetworkMembers::default();
        let follow = |presence: &NetworkMembers, host, library: &ReplicaStore| {
            library.follow(Some(presence.around(host)), presence.stays(host));
        };
        let pass_on = async || {
            ask(&relay, &first, RecordScope::Own, &mut SyncSession::default()).await;
            ask(&last, &relay, RecordScope::All, &mut SyncSession::default()).await;
        };
        [FIRST, RELAY, LAST].into_iter().for_each(|host| presence.attend(host, own([]).networks));
        first.publish(own([record(0, "stays", 1), record(VNI, "a", 2)]));
        pass_on().await;
        first.publish(own([record(0, "stays", 1), record(VNI, "a", 2), record(VNI, "b", 3)]));
        ask(&relay, &first, RecordScope::Own, &mut SyncSession::default()).await;
        for networks in [[0, 2].into(), own([]).networks] {
            presence.attend(FIRST, networks);
            follow(&presence, LAST, &last);
            ask(&last, &relay, RecordScope::All, &mut SyncSession::default()).await;
            assert_eq!(heard(&last), [record(0, "stays", 1)]);
        }
        let now = [record(0, "stays", 1), record(VNI, "c", 4)];
        first.publish(own(now.clone()));
        follow(&presence, FIRST, &first);
        pass_on().await;
        assert_eq!(heard(&last), now);
    });
}

#[test]
fn a_host_is_awaited_in_its_networks_until_it_is_heard_there_or_leaves() {
    run(async {
        let [first, other] = [FIRST, LAST].map(library);
        other.follow(present(&[FIRST]), MembershipEpochs::default());
        let mut answer =
            answered(&other, &first, RecordScope::Own, &SyncSession::default()).unwrap();
        answer.sheets.pop();
        let mut awaited = Vec::new();
        SyncSession::default()
            .take(&other, answer, |host| awaited.push(other.said(host).awaited))
            .await;
        assert_eq!(awaited, [[2, VNI].into(), [VNI].into()]);
        let mut fewer = present(&[FIRST]).unwrap();
        fewer.insert(VNI, [].into());
        assert_eq!(other.follow(Some(fewer), MembershipEpochs::default()), [FIRST].into());
        assert_eq!(other.said(FIRST).awaited, [].into());
    });
}

#[test]
fn what_a_dead_host_has_said_is_not_passed_on_until_it_is_back() {
    run(async {
        let [first, relay, last] = [FIRST, RELAY, LAST].map(library);
        first.publish(own([record(VNI, "a", 1)]));
        ask(&relay, &first, RecordScope::Own, &mut SyncSession::default()).await;
        let mut talk = SyncSession::default();
        for (is_dead, count) in [(true, 0), (false, 1)] {
            relay.mourn(FIRST, is_dead);
            ask(&last, &relay, RecordScope::All, &mut talk).await;
            assert_eq!(heard(&last).len(), count);
        }
    });
}

#[test]
fn only_those_hear_who_are_in_a_network() {
    run(async {
        let [first, other] = [FIRST, LAST].map(library);
        first.publish(own([record(VNI, "a", 1)]));
        let mut talk = SyncSession::default();
        for (hosts, count) in [(&[RELAY][..], 0), (&[LAST, RELAY], 1)] {
            first.follow(present(hosts), MembershipEpochs::default());
            ask(&other, &first, RecordScope::Own, &mut talk).await;
            assert_eq!(heard(&other).len(), count);
        }
    });
}

#[test]
fn who_has_said_nothing_else_for_long_is_heard() {
    run(async {
        let [first, before, after] = [FIRST, RELAY, LAST].map(library);
        first.publish(own([record(VNI, "a", 1), record(VNI, "b", 2)]));
        ask(&before, &first, RecordScope::Own, &mut SyncSession::default()).await;
        advance(2 * INACTIVE_SET_TTL).await;
        first.follow(present(&[RELAY, LAST]), MembershipEpochs::default());
        ask(&after, &first, RecordScope::Own, &mut SyncSession::default()).await;
        assert_eq!(heard(&after).len(), 2);
        first.publish(own([record(VNI, "b", 2)]));
        let mut talk = SyncSession::default();
        ask(&before, &first, RecordScope::Own, &mut talk).await;
        assert_eq!(heard(&before), [record(VNI, "b", 2)]);
        assert!(talk.doubts.is_empty());
    });
}

#[test]
fn who_comes_back_to_a_network_is_heard() {
    run(async {
        let [first, other] = [FIRST, LAST].map(library);
        first.publish(own([record(VNI, "a", 1)]));
        first.publish(own([]));
        ask(&other, &first, RecordScope::Own, &mut SyncSession::default()).await;
        let elsewhere = || LocalRecords { networks: [2].into(), ..LocalRecords::default() };
        first.publish(elsewhere());
        advance(2 * INACTIVE_SET_TTL).await;
        first.publish(LocalRecords::default());
        let before = Source { host: FIRST, vni: VNI };
        assert!(!first.shelves.borrow().sheets.contains_key(&before));
        first.publish(own([record(VNI, "b", 2)]));
        let mut talk = SyncSession::default();
        ask(&other, &first, RecordScope::Own, &mut talk).await;
        assert_eq!(heard(&other), [record(VNI, "b", 2)]);
        assert!(talk.doubts.is_empty());
    });
}

/// Whatever else is done meanwhile.
#[test]
fn who_wants_to_hear_of_another_network_does_at_once() {
    let heard = run(async {
        let [first, other] = [FIRST, LAST].map(|host| Rc::new(library(host)));
        first.publish(own([record(0, "a", 1), record(VNI, "b", 2)]));
        let (wants, wanted) = watch::channel(Subscriptions::from([(0, RecordScope::Own)]));
        let (told, mut heard) = unbounded_channel();
        let way = Near { own: LAST, to: first };
        let tell = |_, said| _ = told.send(said);
        let listening = sync_from(FIRST, way, &other, wanted, tell);
        let hearing = async {
            let first: RemoteRecords = heard.recv().await.unwrap();
            // While the news are taken up.
            wants.send_replace([(0, RecordScope::Own), (VNI, RecordScope::Own)].into());
            drop(first);
            heard.recv().await.unwrap().records.iter().count()
        };
        tokio::select! {
            () = listening => unreachable!("it listens on and on"),
            heard = tokio::time::timeout(ANTI_ENTROPY_INTERVAL / 2, hearing) => heard,
        }
    });
    assert_eq!(heard, Ok(2));
}

/// What one host says is bounded, however it is divided. Commas count for what may lie between them.
#[test]
fn nobody_is_listened_to_without_end() {
    run(async {
        let [first, other] = [FIRST, LAST].map(library);
        let long = |name: &str| format!("{name}{}", ",".repeat(MAX_BYTES_PER_HOST / 180));
        for (names, heard) in [
            (&[(2, "a")][..], (1, false)),
            (&[(2, "a"), (VNI, "b")], (2, false)),
            (&[(0, "c"), (2, "a"), (VNI, "b")], (2, true)),
            (&[(0, "c"), (VNI, "b")], (2, false)),
        ] {
            first.publish(own(names.iter().map(|(vni, name)| record(*vni, long(name), 1))));
            // What had no room is asked for with the next review at the latest.
            for _ in 0..2 {
                ask(&other, &first, RecordScope::Own, &mut SyncSession::default()).await;
            }
            let said = other.said(FIRST);
            assert_eq!((said.records.iter().count(), said.is_cut), heard, "{names:?}");
        }
    });
}
