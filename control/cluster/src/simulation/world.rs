//! Simulated managers on one thread, with machine failures and a network that loses, delays and
//! duplicates messages.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use openraft::error::{Fatal, RPCError, RaftError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::RPCOption;
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, VoteRequest, VoteResponse,
};
use openraft::{BasicNode, RaftNetwork, RaftNetworkFactory, Snapshot};
use rand::Rng;
use rand::seq::SliceRandom;
use thiserror::Error;
use tokio::task::{JoinHandle, LocalSet, spawn_local};
use tokio::time::{Instant, sleep};

use super::disk::Disk;
use super::host::sorted;
use crate::ipam::allocator::Grant;
use crate::ipam_client::grants::HeldGrants;
use crate::raft::log_store::LogStore;
use crate::raft::manager::Manager;
use crate::raft::types::{RaftTypes, Random, Vote};
use crate::raft::view::View;
use crate::state::{Command, RaftOperation, Reply};
use crate::{HostId, Role};

/// A snapshot after so many entries.
const ENTRIES: u64 = 24;

/// What there is.
pub(super) struct World {
    begun: Instant,
    disks: RefCell<BTreeMap<HostId, Disk>>,
    running: RefCell<BTreeMap<HostId, Running>>,
    /// Those without power.
    down: RefCell<BTreeSet<HostId>>,
    /// What hosts that may be managers know of the cluster.
    known: RefCell<BTreeMap<HostId, View>>,
    /// From whom to whom nothing comes.
    cuts: RefCell<BTreeSet<(HostId, HostId)>>,
    /// Of a thousand messages, how many are lost.
    pub(super) loss: Cell<u32>,
    /// Of a thousand messages between managers, how many come once more, up to seconds later.
    pub(super) repeats: Cell<u32>,
    /// What managers take for the time.
    pub(super) clocks: RefCell<BTreeMap<HostId, Duration>>,
}

struct Running {
    manager: Manager,
    task: JoinHandle<()>,
}

/// Nobody heard it, or nobody heard the answer.
#[derive(Debug, Error)]
#[error("lost on the way")]
pub(super) struct Lost;

/// Its place in the log and what came of it, or who leads, if anybody is known to.
type Submitted = Result<(u64, Reply), Option<HostId>>;

impl World {
    /// Nobody runs yet.
    pub(super) fn new() -> Self {
        let (disks, running, down, known, cuts, loss, repeats, clocks) = Default::default();
        Self { begun: Instant::now(), disks, running, down, known, cuts, loss, repeats, clocks }
    }

    /// How long it has been going on.
    pub(super) fn age(&self) -> Duration {
        self.begun.elapsed()
    }

    /// Starts a manager on its disk, if there is room.
    pub(super) async fn start(self: &Rc<Self>, id: HostId) {
        let disk = self.disk(id);
        let (told, started) = tokio::sync::oneshot::channel();
        let wires = SimulatedTransport { from: id, world: Rc::clone(self) };
        let world = Rc::clone(self);
        let pre_vote = move |to, _, poll| {
            let world = Rc::clone(&world);
            async move { world.call((id, to), async |one| one.would_vote(poll).await).await.ok()? }
        };
        // All that it does ends with its own set of tasks.
        let work = async move {
            let opened = async {
                Manager::start(id, LogStore::open_on(disk.clone())?, wires, ENTRIES).await
            };
            match opened.await {
                Ok(manager) => {
                    let _ = told.send(manager.clone());
                    spawn_local(manager.clone().keep_leader(pre_vote));
                    manager.tend().await;
                }
                Err(error) => assert!(disk.is_full(), "what was synced is there: {error}"),
            }
        };
        let task = spawn_local(async move { LocalSet::new().run_until(work).await });
        if let Ok(manager) = started.await {
            self.running.borrow_mut().insert(id, Running { manager, task });
        } else {
            task.await.unwrap();
        }
    }

    /// Takes the power from a host, in the middle of whatever it does.
    pub(super) fn crash(&self, id: HostId) {
        self.down.borrow_mut().insert(id);
        if let Some(running) = self.running.borrow_mut().remove(&id) {
            running.task.abort();
            self.disks.borrow_mut().entry(id).and_modify(|disk| *disk = disk.lose_power());
        }
    }

    /// Ends the programs of a host that is no manager, whoever runs them, or takes its power.
    pub(super) fn kill(&self, id: HostId) {
        let loses_power = Random.r#gen();
        let next = |disk: &mut Disk| {
            *disk = if loses_power { disk.lose_power() } else { disk.lose_programs() };
            disk.fill(false);
        };
        self.disks.borrow_mut().entry(id).and_modify(next);
    }

    /// Has a host's disk be full soon.
    pub(super) fn fill(&self, id: HostId) {
        _ = self.disks.borrow().get(&id).map(|disk| disk.fill(true));
    }

    /// The disk of a host, which may be new.
    pub(super) fn disk(&self, id: HostId) -> Disk {
        self.disks.borrow_mut().entry(id).or_default().clone()
    }

    /// Gives all hosts power, and room on their disks.
    pub(super) fn restore(&self) {
        self.down.borrow_mut().clear();
        self.disks.borrow().values().for_each(|disk| disk.fill(false));
    }

    /// Has a host be a manager if it is to be one, as its membership does: it asks some manager how it is, and forgets
    /// what managers keep when nobody counts on it any more.
    pub(super) async fn attend(self: &Rc<Self>, id: HostId) {
        if self.down.borrow().contains(&id) {
            return;
        }
        if let Some(view) = self.view_for(id).await {
            let mut known = self.known.borrow_mut();
            let known = known.entry(id).or_default();
            if view.revision > known.revision {
                *known = view;
            }
        }
        let known = self.known.borrow().get(&id).cloned().unwrap_or_default();
        let is_manager = known.members.get(&id).is_some_and(|own| own.role == Role::Manager);
        let is_wanted = is_manager || known.keeping.contains(&id);
        // One that could not write does nothing any more, and begins again with what it has written.
        if let Some(failure) = self.manager(id).and_then(|manager| manager.failure()) {
            assert!(matches!(failure, Fatal::StorageError(_)), "{id}: {failure}");
            let failed = self.running.borrow_mut().remove(&id);
            failed.inspect(|running| running.task.abort());
        }
        if self.disks.borrow().get(&id).is_some_and(Disk::is_full) {
            return;
        }
        let is_running = self.running.borrow().contains_key(&id);
        if is_wanted && !is_running {
            let has_journal = self.disks.borrow().contains_key(&id);
            assert!(has_journal || !known.deciding.contains(&id), "{id} has lost its journal");
            self.start(id).await;
        } else if !is_wanted && is_running && known.revision > 0 {
            let stopped = self.running.borrow_mut().remove(&id);
            stopped.inspect(|running| running.task.abort());
            self.disks.borrow_mut().remove(&id);
        }
    }

    /// What a host hears of the cluster from some manager.
    pub(super) async fn view_for(&self, id: HostId) -> Option<View> {
        let managers: Vec<_> = self.running.borrow().keys().copied().collect();
        let asked = *managers.choose(&mut Random)?;
        self.call((id, asked), async |manager| manager.machine().view()).await.ok()
    }

    pub(super) fn manager(&self, id: HostId) -> Option<Manager> {
        self.running.borrow().get(&id).map(|running| running.manager.clone())
    }

    /// Those who decide, if they know the same, and are those who are to.
    pub(super) fn agreed(&self) -> Option<Manager> {
        let running = self.running.borrow();
        let all = running.values().map(|running| &running.manager);
        let newest = all.max_by_key(|manager| manager.machine().view().revision)?;
        let View { members, deciding, .. } = newest.machine().view();
        let managers = members.iter().filter(|(_, member)| member.role == Role::Manager);
        let is_same = |id: &HostId| {
            running
                .get(id)
                .is_some_and(|one| *one.manager.machine().state() == *newest.machine().state())
        };
        let are_right = managers.map(|(id, _)| id).eq(&deciding) && deciding.iter().all(is_same);
        are_right.then(|| newest.clone())
    }

    /// What a host has been given, if managers agree.
    pub(super) fn given_to(&self, id: HostId) -> Option<HeldGrants> {
        let mut held = HeldGrants::default();
        held.put(&Grant::All(self.agreed()?.machine().state().allocations.held_by(id)));
        Some(sorted(held))
    }

    pub(super) fn cut(&self, cuts: impl IntoIterator<Item = (HostId, HostId)>) {
        *self.cuts.borrow_mut() = cuts.into_iter().collect();
    }

    /// Brings something from one to the other, after a while, or never.
    async fn carry(&self, from: HostId, to: HostId) -> Result<(), Lost> {
        sleep(Duration::from_micros(Random.gen_range(100..20_000))).await;
        let is_lost = Random.gen_range(0..1_000) < self.loss.get();
        if is_lost || self.cuts.borrow().contains(&(from, to)) { Err(Lost) } else { Ok(()) }
    }

    /// Has a manager do something for somebody, who hears what came of it.
    async fn call<T>(
        &self,
        (from, to): (HostId, HostId),
        work: impl AsyncFnOnce(Manager) -> T,
    ) -> Result<T, Lost> {
        self.carry(from, to).await?;
        let answer = work(self.manager(to).ok_or(Lost)?).await;
        self.carry(to, from).await?;
        Ok(answer)
    }

    /// Has a manager put something into the log.
    pub(super) async fn submit(
        &self,
        link: (HostId, HostId),
        wish: RaftOperation,
    ) -> Result<Submitted, Lost> {
        let start = self.clocks.borrow().get(&link.1).copied().unwrap_or_default();
        let command = Command { time: start + self.begun.elapsed(), wish };
        let written = self.call(link, async |manager| manager.raft.client_write(command).await);
        Ok(match written.await? {
            Ok(done) => Ok((done.log_id.index, done.data)),
            Err(error) => Err(error.forward_to_leader().and_then(|leader| leader.leader_id)),
        })
    }
}

/// Creates a manager's simulated Raft connections.
pub(super) struct SimulatedTransport {
    from: HostId,
    world: Rc<World>,
}

/// The simulated Raft connection to one manager.
pub(super) struct SimulatedConnection {
    link: (HostId, HostId),
    world: Rc<World>,
}

impl RaftNetworkFactory<RaftTypes> for SimulatedTransport {
    type Network = SimulatedConnection;

    async fn new_client(&mut self, to: HostId, _: &BasicNode) -> SimulatedConnection {
        SimulatedConnection { link: (self.from, to), world: Rc::clone(&self.world) }
    }
}

impl SimulatedConnection {
    /// Has the other manager do something, perhaps once more later on. Nobody hears what comes of that.
    async fn send<T>(
        &self,
        work: impl AsyncFnOnce(Manager) -> T + Clone + 'static,
    ) -> Result<T, Lost> {
        if Random.gen_range(0..1_000) < self.world.repeats.get() {
            let (world, link, work) = (Rc::clone(&self.world), self.link, work.clone());
            spawn_local(async move {
                sleep(Duration::from_millis(Random.gen_range(0..3_000))).await;
                let _ = world.call(link, work).await;
            });
        }
        self.world.call(self.link, work).await
    }
}

type Failed = RPCError<HostId, BasicNode, RaftError<HostId>>;

impl RaftNetwork<RaftTypes> for SimulatedConnection {
    async fn append_entries(
        &mut self,
        entries: AppendEntriesRequest<RaftTypes>,
        _: RPCOption,
    ) -> Result<AppendEntriesResponse<HostId>, Failed> {
        let answer = self.send(async move |one| one.raft.append_entries(entries).await);
        received(answer.await).map_err(failed)
    }

    async fn vote(
        &mut self,
        wish: VoteRequest<HostId>,
        _: RPCOption,
    ) -> Result<VoteResponse<HostId>, Failed> {
        let answer = self.send(async move |one| one.raft.vote(wish).await);
        received(answer.await).map_err(failed)
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot<RaftTypes>,
        _: impl Future<Output = ReplicationClosed> + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<HostId>, StreamingError<RaftTypes, Fatal<HostId>>> {
        let install = async |one: Manager| one.raft.install_full_snapshot(vote, snapshot).await;
        let answer = self.world.call(self.link, install).await;
        let answer = answer.map_err(|lost| StreamingError::Unreachable(Unreachable::new(&lost)))?;
        answer.map_err(|_| StreamingError::Unreachable(Unreachable::new(&Lost)))
    }
}

/// Who fails says nothing.
fn received<T>(answer: Result<Result<T, RaftError<HostId>>, Lost>) -> Result<T, Lost> {
    answer?.map_err(|_| Lost)
}

fn failed(lost: Lost) -> Failed {
    RPCError::Unreachable(Unreachable::new(&lost))
}
