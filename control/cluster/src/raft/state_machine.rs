//! A manager's Raft state machine: it applies log entries, builds and installs Raft snapshots, and
//! derives the cluster view that hosts long-poll for.

use std::cell::{Ref, RefCell};
use std::collections::VecDeque;
use std::io;
use std::rc::Rc;

use futures_util::{Stream, TryStreamExt};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{EntryPayload, RaftSnapshotBuilder};
use serde_json::value::to_raw_value;
use tokio::sync::watch;

use super::log_store::{Error, LogStore, Snapshot};
use super::types::{Entry, LogId, Membership, RaftSnapshot, RaftTypes, SnapshotMeta};
use super::view::{Revision, Update, View};
use crate::HostId;
use crate::state::{Reply, State};

/// The handle of a running Raft node.
pub(crate) type Raft = openraft::Raft<RaftTypes, StateMachine>;

/// How many views are kept as bases for incremental updates.
const MAX_RECENT_VIEWS: usize = 8;

/// The Raft state machine, with the log store from which openraft rebuilds it after a restart.
/// Clones share it.
#[derive(Debug, Clone)]
pub struct StateMachine {
    applied: Rc<RefCell<AppliedState>>,
    pub(crate) log: LogStore,
    /// The change counters of the cluster view. Long polls wait on this channel.
    pub(super) counters: Rc<watch::Sender<ViewCounters>>,
    /// The latest views, newest first. A host that has one of them gets an incremental update.
    recent_views: Rc<RefCell<VecDeque<View>>>,
}

/// Counters that identify the latest changes of the cluster view, on which long polls wait.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ViewCounters {
    /// The Raft log index of the last change that is sent to all hosts.
    view_revision: u64,
    /// How often any host has joined or left an overlay network.
    network_changes: u64,
}

#[derive(Debug, Default)]
struct AppliedState {
    state: State,
    last: Option<LogId>,
    membership: Membership,
}

impl StateMachine {
    /// Creates the state machine from the latest snapshot in `log`, or with an empty state if there
    /// is none.
    pub fn new(log: LogStore) -> Result<Self, Error> {
        let applied = log.snapshot().map(|snapshot| AppliedState::new(&snapshot)).transpose()?;
        let applied = Rc::new(RefCell::new(applied.unwrap_or_default()));
        let machine = Self { applied, log, counters: Rc::default(), recent_views: Rc::default() };
        machine.wake_pollers();
        Ok(machine)
    }

    /// Whether a snapshot is stored. Without one, the state is empty after a restart until entries
    /// are committed.
    pub fn is_kept(&self) -> bool {
        self.log.snapshot().is_some()
    }

    /// The part of the view that is the same for all hosts, from the applied state.
    pub fn view(&self) -> View {
        let AppliedState { state, membership, last } = &*self.applied.borrow();
        View {
            revision: self.counters.borrow().view_revision,
            leader: last.map(|last| last.leader_id.node_id),
            members: state.roster.members().clone(),
            deciding: membership.voter_ids().collect(),
            keeping: membership.nodes().map(|(host, _)| *host).collect(),
            networks: state.definitions(),
            publishing: state.allocations.publishing(),
            ring: state.ring().clone(),
            #[cfg(feature = "next")]
            more: vec![67],
            ..View::default()
        }
    }

    /// The same as [`Self::view`] as of the last change that hosts are notified of, with its seal.
    pub(crate) fn latest_view(&self) -> Ref<'_, View> {
        Ref::map(self.recent_views.borrow(), |views| views.front().expect("`new` adds a view"))
    }

    /// Waits until a host's view is newer than `known`, and returns the update.
    pub async fn next(&self, host: HostId, known: Revision) -> Update {
        let mut counters = self.counters.subscribe();
        loop {
            let general = counters.borrow_and_update().view_revision;
            let presence = self.state().presence.revision(host);
            let latest = Revision { general, neighbours: presence, is_whole: true };
            // A removed host is answered at once, so that it learns of its removal.
            let is_removed = self.state().roster.was_dismissed(host);
            if is_removed || latest.is_newer_than(known) {
                let present = self.state().presence.around(host);
                let stays = self.state().presence.stays(host);
                if !is_removed && general == known.general {
                    return Update::Neighbours { present, presence, stays };
                }
                let mut view =
                    View { present: Some(present), presence, stays, ..self.latest_view().clone() };
                let seal = view.seal.take();
                let is_known_view = |old: &&View| known.is_whole && old.revision == known.general;
                let mut update = match self.recent_views.borrow().iter().find(is_known_view) {
                    Some(base) => view.changes_since(base),
                    None => Update::View(Box::new(view)),
                };
                if let Some(seal) = seal {
                    update.pack_seal(seal);
                }
                return update;
            }
            // `self` holds the sender, so this cannot fail.
            let _ = counters.changed().await;
        }
    }

    /// The applied state.
    pub fn state(&self) -> Ref<'_, State> {
        Ref::map(self.applied.borrow(), |applied| &applied.state)
    }

    /// Applies entries, and returns their replies.
    pub(super) fn apply_entries(&self, entries: Vec<Entry>) -> Vec<Reply> {
        let mut applied = self.applied.borrow_mut();
        let replies = entries.into_iter().map(|Entry { log_id, payload }| {
            let old_inputs = applied.view_inputs();
            applied.last = Some(log_id);
            let reply = match payload {
                EntryPayload::Blank => Reply::Nothing,
                EntryPayload::Normal(command) => applied.state.apply(command),
                EntryPayload::Membership(membership) => {
                    applied.membership = Membership::new(Some(log_id), membership);
                    Reply::Nothing
                }
            };
            // The view is compared after each entry, so that its revision does not depend on how
            // entries are batched.
            if applied.view_inputs() != old_inputs {
                applied.state.view_revision = log_id.index;
            }
            reply
        });
        let replies = replies.collect();
        drop(applied);
        self.wake_pollers();
        replies
    }

    /// Wakes the long polls if the view or a network's membership has changed.
    fn wake_pollers(&self) {
        let view_revision = self.state().view_revision;
        let latest = ViewCounters { view_revision, network_changes: self.state().presence.count() };
        self.counters.send_if_modified(|counters| std::mem::replace(counters, latest) != latest);
        let mut recent_views = self.recent_views.borrow_mut();
        if recent_views.front().is_none_or(|last| last.revision != view_revision) {
            recent_views.truncate(MAX_RECENT_VIEWS - 1);
            let view = self.view();
            recent_views.push_front(View { seal: self.state().roster.seal(&view), ..view });
        }
    }

    fn snapshot(&self) -> Result<Rc<Snapshot>, Error> {
        let AppliedState { state, last, membership } = &*self.applied.borrow();
        let meta = SnapshotMeta { last_log_id: *last, last_membership: membership.clone() };
        let snapshot = Rc::new(Snapshot { meta, state: to_raw_value(state)? });
        self.log.keep(Rc::clone(&snapshot))?;
        Ok(snapshot)
    }

    fn install(&self, meta: SnapshotMeta, state: &str) -> Result<(), Error> {
        let snapshot = Snapshot { meta, state: serde_json::from_str(state)? };
        let applied = AppliedState::new(&snapshot)?;
        self.log.keep(Rc::new(snapshot))?;
        self.applied.replace(applied);
        self.wake_pollers();
        Ok(())
    }
}

impl AppliedState {
    /// The state revision, the log ID of the Raft membership, and the leader. If any of them
    /// changes, all hosts get a new view.
    fn view_inputs(&self) -> (u64, Option<LogId>, Option<HostId>) {
        let leader = self.last.map(|last| last.leader_id.node_id);
        (self.state.revision(), *self.membership.log_id(), leader)
    }

    pub(super) fn new(Snapshot { meta, state }: &Snapshot) -> Result<Self, Error> {
        let state = serde_json::from_str(state.get())?;
        Ok(Self { state, last: meta.last_log_id, membership: meta.last_membership.clone() })
    }
}

impl RaftSnapshotBuilder<RaftTypes> for StateMachine {
    type SnapshotData = String;

    async fn build_snapshot(&mut self) -> io::Result<RaftSnapshot> {
        Ok(to_raft_snapshot(&*self.snapshot()?))
    }
}

impl RaftStateMachine<RaftTypes> for StateMachine {
    type SnapshotData = String;
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, Membership)> {
        let applied = self.applied.borrow();
        Ok((applied.last, applied.membership.clone()))
    }

    async fn apply<S>(&mut self, entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<RaftTypes>>> + Unpin,
    {
        // As one batch, so that the view is derived once.
        let (entries, responders): (Vec<_>, Vec<_>) = entries.try_collect().await?;
        for (reply, responder) in self.apply_entries(entries).into_iter().zip(responders) {
            if let Some(responder) = responder {
                responder.send(reply);
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, state: String) -> io::Result<()> {
        Ok(self.install(meta.clone(), &state)?)
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<RaftSnapshot>> {
        Ok(self.log.snapshot().map(|snapshot| to_raft_snapshot(&snapshot)))
    }
}

fn to_raft_snapshot(Snapshot { meta, state }: &Snapshot) -> RaftSnapshot {
    RaftSnapshot { meta: meta.clone(), snapshot: state.get().to_owned() }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use rand::RngExt;
    use redb::backends::InMemoryBackend;
    use tokio::task::spawn_local;
    use tokio::time::sleep;

    use super::*;
    use crate::ipam::allocator::AllocRequest;
    use crate::raft::types::{self, Random};
    use crate::state::members::Change;
    use crate::state::network_members::NetworkPeers;
    use crate::state::{Command, RaftOperation};
    use crate::testing::{self, create_network as create};

    const HOSTS: u16 = 300;

    fn new_machine() -> StateMachine {
        StateMachine::new(LogStore::open_on(InMemoryBackend::new()).unwrap()).unwrap()
    }

    fn admit_op(number: u16) -> RaftOperation {
        RaftOperation::Change(Change::Admit(testing::member(number, crate::Role::Worker)))
    }

    fn apply(machine: &StateMachine, index: u64, operation: RaftOperation) {
        let log_id = LogId::new(types::LeaderId { term: 1, node_id: HostId(1) }, index);
        let payload = EntryPayload::Normal(Command { time: Duration::from_secs(index), operation });
        machine.apply_entries(vec![Entry { log_id, payload }]);
    }

    #[test]
    fn incremental_cluster_view_updates_stay_under_1_kb_with_300_hosts() {
        testing::run_paused(async {
            let machine = new_machine();
            let request = |serial, op| testing::alloc_command(HostId(1), serial, op);
            let remove = || AllocRequest::RemoveNetwork { name: "b".to_owned() };
            let admissions = (1..=HOSTS).map(|number| vec![admit_op(number)]);
            let changes = [
                vec![request(1, create("b")), request(2, create("c")), request(3, create("a"))],
                vec![request(4, remove()), request(5, create("b"))],
                vec![request(6, remove()), RaftOperation::Change(Change::Dismiss(HostId(2)))],
            ];
            let (mut view, mut index) = (View::default(), 0);
            for operations in admissions.chain(changes) {
                for operation in operations {
                    index += 1;
                    apply(&machine, index, operation);
                }
                let update = machine.next(HostId(1), view.edition()).await;
                assert!(serde_json::to_vec(&update).unwrap().len() < 1_000, "{update:?}");
                view.take(update);
                let present = Some(NetworkPeers::new());
                assert_eq!(view, View { present, is_whole: true, ..machine.view() });
            }
            assert_eq!((view.members.len(), view.networks.len()), (usize::from(HOSTS) - 1, 2));
        });
    }

    /// Long-polls as `host` until it knows all its peers, and returns the size of each update in
    /// bytes.
    async fn update_sizes(machine: StateMachine, host: u16) -> Vec<usize> {
        let (mut view, mut sizes) = (View::default(), Vec::new());
        while view.present.iter().flatten().all(|(_, peers)| peers.len() < usize::from(HOSTS) - 1) {
            let update = machine.next(HostId(host.into()), view.edition()).await;
            sizes.push(serde_json::to_vec(&update).unwrap().len());
            sleep(view.take(update)).await;
        }
        sizes
    }

    /// This happens in practice when the first port is published, because all hosts then join the
    /// same network.
    #[test]
    fn cluster_state_updates_are_batched_when_many_hosts_join_a_network() {
        types::seed(67);
        testing::run_paused(async {
            let machine = new_machine();
            for number in 1..=HOSTS {
                apply(&machine, number.into(), admit_op(number));
            }
            let pollers = (1..=HOSTS).map(|host| spawn_local(update_sizes(machine.clone(), host)));
            let pollers: Vec<_> = pollers.collect();
            for number in 1..=HOSTS {
                sleep(Duration::from_millis(Random.random_range(0..10))).await;
                let join = AllocRequest::Attend { networks: [5000].into() };
                let join = testing::alloc_command(HostId(number.into()), 1, join);
                apply(&machine, u64::from(HOSTS + number), join);
            }
            let mut all_sizes = Vec::new();
            for poller in pollers {
                all_sizes.extend(poller.await.unwrap());
            }
            let full_bytes = serde_json::to_vec(&machine.view()).unwrap().len();
            let [bytes, updates] =
                [all_sizes.iter().sum(), all_sizes.len()].map(|n| n / usize::from(HOSTS));
            println!(
                "figure: {HOSTS} hosts join a network: each gets {updates} updates, {bytes} B; a full view has {full_bytes} B"
            );
            assert!(bytes < 2 * full_bytes, "{bytes} of {full_bytes}");
        });
    }
}
