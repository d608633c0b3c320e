//! A manager's Raft state machine: it applies log entries, builds and installs Raft snapshots, and
//! derives the cluster view that hosts long-poll for.

use std::cell::{Ref, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;

use openraft::storage::RaftStateMachine;
use openraft::{
    BasicNode, EntryPayload, RaftSnapshotBuilder, SnapshotMeta, StorageIOError, StoredMembership,
};
use serde_json::value::{RawValue, to_raw_value};
use tokio::sync::watch;

use super::log_store::{Error, LogStore, Snapshot};
use super::types::{Entry, LogId, RaftTypes, StorageError};
use super::view::{Revision, Update, View};
use crate::HostId;
use crate::state::network_members::MembershipEpochs;
use crate::state::{Reply, State};

type Membership = StoredMembership<HostId, BasicNode>;

/// How many views are kept as bases for incremental updates.
const RECENT_VIEWS: usize = 8;

/// The applied state and the store from which it is rebuilt. After a restart, openraft applies the
/// committed entries to the last snapshot. Clones share it.
#[derive(Debug, Clone)]
pub struct StateMachine {
    applied: Rc<RefCell<Applied>>,
    journal: LogStore,
    news: Rc<watch::Sender<ViewCounters>>,
    /// The last views, the latest first: who has one of them is told what has changed since.
    recent: Rc<RefCell<VecDeque<View>>>,
}

/// The positions of the latest changes that hosts are notified of.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ViewCounters {
    /// The place in the log of the last one for every host.
    general: u64,
    /// Counts those of who is in which network.
    presence: u64,
}

#[derive(Debug, Default)]
struct Applied {
    state: State,
    last: Option<LogId>,
    membership: Membership,
}

impl StateMachine {
    /// Begins with the journal's snapshot.
    ///
    /// # Errors
    ///
    /// [`enum@Error`].
    pub fn new(journal: LogStore) -> Result<Self, Error> {
        let applied = journal.snapshot().map(|snapshot| Applied::new(&snapshot)).transpose()?;
        let applied = Rc::new(RefCell::new(applied.unwrap_or_default()));
        let machine = Self { applied, journal, news: Rc::default(), recent: Rc::default() };
        machine.tell();
        Ok(machine)
    }

    /// Whether a new start begins with what there is now, and not with nothing until the managers have agreed on
    /// something.
    pub fn is_kept(&self) -> bool {
        self.journal.snapshot().is_some()
    }

    /// The log that it applies.
    pub(crate) fn log(&self) -> &LogStore {
        &self.journal
    }

    /// What every host knows, as far as this manager does.
    pub fn view(&self) -> View {
        let Applied { state, membership, last } = &*self.applied.borrow();
        View {
            revision: self.news.borrow().general,
            leader: last.map(|last| last.leader_id.node_id),
            members: state.roster.members().clone(),
            deciding: membership.voter_ids().collect(),
            keeping: membership.nodes().map(|(host, _)| *host).collect(),
            networks: state.definitions(),
            publishing: state.allocations.publishing(),
            ring: state.ring().clone(),
            present: None,
            presence: 0,
            stays: MembershipEpochs::default(),
            is_whole: false,
            #[cfg(feature = "next")]
            more: vec![67],
        }
    }

    /// What a host does not know that knows this, as soon as there is anything.
    pub async fn next(&self, host: HostId, known: Revision) -> Update {
        let mut news = self.news.subscribe();
        loop {
            let general = news.borrow_and_update().general;
            let neighbours = self.state().presence.revision(host);
            // One that was just taken out has no neighbours, and is to hear it at once.
            let is_gone = self.state().roster.was_dismissed(host);
            if is_gone || (Revision { general, neighbours, is_whole: true }).is_after(known) {
                let (present, presence) = (self.state().presence.around(host), neighbours);
                let stays = self.state().presence.stays(host);
                if !is_gone && general == known.general {
                    return Update::Neighbours { present, presence, stays };
                }
                let view = View { present: Some(present), presence, stays, ..self.view() };
                let recent = self.recent.borrow();
                return match recent
                    .iter()
                    .find(|one| known.is_whole && one.revision == known.general)
                {
                    Some(before) => view.since(before),
                    None => Update::View(Box::new(view)),
                };
            }
            // The machine is there for as long as somebody asks it.
            let _ = news.changed().await;
        }
    }

    /// The state, as far as this manager knows.
    pub fn state(&self) -> Ref<'_, State> {
        Ref::map(self.applied.borrow(), |applied| &applied.state)
    }

    /// Has hosts hear what is new: all of them, or those whose neighbours are others.
    fn tell(&self) {
        let (general, presence) = (self.state().told, self.state().presence.count());
        self.news.send_if_modified(|news| {
            let next = ViewCounters { general, presence };
            std::mem::replace(news, next) != next
        });
        let mut recent = self.recent.borrow_mut();
        if recent.front().is_none_or(|last| last.revision != general) {
            recent.truncate(RECENT_VIEWS - 1);
            recent.push_front(self.view());
        }
    }

    fn snapshot(&self) -> Result<Rc<Snapshot>, Error> {
        let Applied { state, last, membership } = &*self.applied.borrow();
        let snapshot_id = last.map_or_else(String::new, |last| last.to_string());
        let meta =
            SnapshotMeta { last_log_id: *last, last_membership: membership.clone(), snapshot_id };
        let snapshot = Rc::new(Snapshot { meta, state: to_raw_value(state)? });
        self.journal.keep(Rc::clone(&snapshot))?;
        Ok(snapshot)
    }

    fn install(&self, meta: SnapshotMeta<HostId, BasicNode>, state: Vec<u8>) -> Result<(), Error> {
        let snapshot = Snapshot { meta, state: raw(state)? };
        let applied = Applied::new(&snapshot)?;
        self.journal.keep(Rc::new(snapshot))?;
        self.applied.replace(applied);
        self.tell();
        Ok(())
    }
}

impl Applied {
    /// What is another one whenever every host is told of a change.
    fn told(&self) -> (u64, Option<LogId>, Option<HostId>) {
        let leader = self.last.map(|last| last.leader_id.node_id);
        (self.state.revision(), *self.membership.log_id(), leader)
    }

    pub(super) fn new(Snapshot { meta, state }: &Snapshot) -> Result<Self, Error> {
        let state = serde_json::from_str(state.get())?;
        Ok(Self { state, last: meta.last_log_id, membership: meta.last_membership.clone() })
    }
}

impl RaftSnapshotBuilder<RaftTypes> for StateMachine {
    async fn build_snapshot(&mut self) -> Result<openraft::Snapshot<RaftTypes>, StorageError> {
        let made = self.snapshot().map_err(|error| StorageIOError::write_snapshot(None, &error))?;
        Ok(as_sent(&made))
    }
}

impl RaftStateMachine<RaftTypes> for StateMachine {
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, Membership), StorageError> {
        let applied = self.applied.borrow();
        Ok((applied.last, applied.membership.clone()))
    }

    async fn apply<I: IntoIterator<Item = Entry>>(
        &mut self,
        entries: I,
    ) -> Result<Vec<Reply>, StorageError> {
        let mut applied = self.applied.borrow_mut();
        let replies = entries.into_iter().map(|Entry { log_id, payload }| {
            let before = applied.told();
            applied.last = Some(log_id);
            let reply = match payload {
                EntryPayload::Blank => Reply::Nothing,
                EntryPayload::Normal(command) => applied.state.apply(command),
                EntryPayload::Membership(membership) => {
                    applied.membership = Membership::new(Some(log_id), membership);
                    Reply::Nothing
                }
            };
            // All managers come to the same, however many entries they apply at once.
            if applied.told() != before {
                applied.state.told = log_id.index;
            }
            reply
        });
        let replies = replies.collect();
        drop(applied);
        self.tell();
        Ok(replies)
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn begin_receiving_snapshot(&mut self) -> Result<Box<Vec<u8>>, StorageError> {
        Ok(Box::default())
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta<HostId, BasicNode>,
        state: Box<Vec<u8>>,
    ) -> Result<(), StorageError> {
        let installed = self.install(meta.clone(), *state);
        let signature = Some(meta.signature());
        Ok(installed.map_err(|error| StorageIOError::write_snapshot(signature, &error))?)
    }

    async fn get_current_snapshot(
        &mut self,
    ) -> Result<Option<openraft::Snapshot<RaftTypes>>, StorageError> {
        Ok(self.journal.snapshot().map(|snapshot| as_sent(&snapshot)))
    }
}

fn as_sent(Snapshot { meta, state }: &Snapshot) -> openraft::Snapshot<RaftTypes> {
    let state = state.get().as_bytes().to_vec();
    openraft::Snapshot { meta: meta.clone(), snapshot: Box::new(state) }
}

fn raw(state: Vec<u8>) -> Result<Box<RawValue>, serde_json::Error> {
    let text = String::from_utf8(state)
        .map_err(|_| serde::de::Error::custom("the Raft snapshot is not UTF-8"))?;
    RawValue::from_string(text)
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::net::IpAddr;
    use std::time::Duration;

    use config::CLUSTER_PORT;
    use config::Fingerprint;
    use openraft::CommittedLeaderId;
    use rand::Rng;
    use redb::backends::InMemoryBackend;
    use tokio::task::{LocalSet, spawn_local};
    use tokio::time::sleep;

    use super::*;
    use crate::Role;
    use crate::ipam::allocator::AllocRequest;
    use crate::raft::types::{self, Random};
    use crate::state::members::{Change, Member};
    use crate::state::network_members::NetworkPeers;
    use crate::state::{Command, RaftOperation, Request, Session};

    const HOSTS: u16 = 300;

    fn member(number: u16) -> Member {
        let [high, low] = number.to_be_bytes();
        let address = IpAddr::from([198, 18, high, low]);
        let mut fingerprint = Fingerprint([0; 32]);
        fingerprint.0[..2].copy_from_slice(&[high, low]);
        Member {
            name: format!("host-{number}"),
            role: Role::Worker,
            address: (address, CLUSTER_PORT).into(),
            underlay: vec![address],
            fingerprint,
            version: 1,
        }
    }

    fn attend(host: HostId) -> RaftOperation {
        let session = Session { generation: 1, start: 0 };
        let asks = vec![AllocRequest::Attend { networks: [5000].into() }];
        RaftOperation::Serve(Request { host, session, serial: 1, asks })
    }

    async fn obey(machine: &StateMachine, index: u64, wish: RaftOperation) {
        let log_id = LogId::new(CommittedLeaderId::new(1, HostId(1)), index);
        let payload = EntryPayload::Normal(Command { time: Duration::from_secs(index), wish });
        machine.clone().apply([Entry { log_id, payload }]).await.unwrap();
    }

    #[test]
    fn who_is_up_to_date_hears_what_has_changed_however_many_there_are() {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        runtime.block_on(async {
            let machine =
                StateMachine::new(LogStore::open_on(InMemoryBackend::new()).unwrap()).unwrap();
            let ask = |serial, ask| {
                let session = Session { generation: 1, start: 0 };
                RaftOperation::Serve(Request { host: HostId(1), session, serial, asks: vec![ask] })
            };
            let create = |name: &str| AllocRequest::CreateNetwork {
                name: name.to_owned(),
                subnets: None,
                vni: None,
                settings: String::new(),
            };
            let remove = || AllocRequest::RemoveNetwork { name: "b".to_owned() };
            let admissions = (1..=HOSTS)
                .map(|number| vec![RaftOperation::Change(Change::Admit(member(number)))]);
            let others = [
                vec![ask(1, create("b")), ask(2, create("c")), ask(3, create("a"))],
                vec![ask(4, remove()), ask(5, create("b"))],
                vec![ask(6, remove()), RaftOperation::Change(Change::Dismiss(HostId(2)))],
            ];
            let (mut view, mut index) = (View::default(), 0);
            for wishes in admissions.chain(others) {
                for wish in wishes {
                    index += 1;
                    obey(&machine, index, wish).await;
                }
                let update = machine.next(HostId(1), view.edition()).await;
                assert!(serde_json::to_vec(&update).unwrap().len() < 1_000, "{update:?}");
                view.take(update);
                assert_eq!(
                    view,
                    View { present: Some(NetworkPeers::new()), is_whole: true, ..machine.view() }
                );
            }
            assert_eq!((view.members.len(), view.networks.len()), (usize::from(HOSTS) - 1, 2));
        });
    }

    /// The first published port brings all hosts into one network.
    #[test]
    fn who_comes_to_a_network_with_many_others_is_not_told_of_each() {
        types::seed(67);
        let runtime =
            tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
        runtime.unwrap().block_on(LocalSet::new().run_until(async {
            let machine = StateMachine::new(LogStore::open_on(InMemoryBackend::new()).unwrap()).unwrap();
            for number in 1..=HOSTS {
                obey(&machine, number.into(), RaftOperation::Change(Change::Admit(member(number)))).await;
            }
            let (octets, updates) = (Rc::new(Cell::new(0)), Rc::new(Cell::new(0)));
            let listen = |host| {
                let (machine, octets, updates) = (machine.clone(), Rc::clone(&octets), Rc::clone(&updates));
                spawn_local(async move {
                    let mut view = View::default();
                    while view.present.iter().flat_map(NetworkPeers::values).all(|near| near.len() < usize::from(HOSTS) - 1) {
                        let update = machine.next(host, view.edition()).await;
                        octets.set(octets.get() + serde_json::to_vec(&update).unwrap().len());
                        updates.set(updates.get() + 1);
                        sleep(view.take(update)).await;
                    }
                })
            };
            let listeners: Vec<_> = (1..=HOSTS).map(|number| listen(HostId(number.into()))).collect();
            for number in 1..=HOSTS {
                sleep(Duration::from_millis(Random.gen_range(0..10))).await;
                obey(&machine, u64::from(HOSTS + number), attend(HostId(number.into()))).await;
            }
            for listener in listeners {
                listener.await.unwrap();
            }
            let whole = serde_json::to_vec(&machine.view()).unwrap().len();
            let (octets, updates) = (octets.get() / usize::from(HOSTS), updates.get() / usize::from(HOSTS));
            println!("figure: {HOSTS} hosts come to a network: each hears {updates} times, {octets} B; all there is are {whole} B");
            assert!(octets < 2 * whole, "{octets} of {whole}");
        }));
    }
}
