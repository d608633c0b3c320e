//! Simulated managers on one thread, with machine failures and a network that loses, delays and
//! duplicates messages.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use openraft::BasicNode;
use openraft::errors::Fatal;
use rand::RngExt;
use rand::seq::IndexedRandom;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::task::{JoinHandle, LocalSet, spawn_local};
use tokio::time::{Instant, sleep};

use super::disk::Disk;
use super::host::sort_grants;
use super::invariants::InvariantChecker;
use super::linearizability::Calls;
use crate::ipam::allocator::Grant;
use crate::raft::log_store::LogStore;
use crate::raft::manager::Manager;
use crate::raft::transport::{APPEND_PATH, RaftLink, VOTE_PATH};
use crate::raft::types::Random;
use crate::raft::view::View;
use crate::rpc::RpcError;
use crate::state::{Command, RaftOperation, Reply};
use crate::{HeldGrants, HostId, Role};

const SNAPSHOT_INTERVAL: u64 = 24;

#[derive(Default)]
pub(super) struct World {
    started: OnceCell<Instant>,
    disks: RefCell<BTreeMap<HostId, Disk>>,
    managers: RefCell<BTreeMap<HostId, RunningManager>>,
    powered_off: RefCell<BTreeSet<HostId>>,
    /// The cached cluster view of each host that can become a manager.
    views: RefCell<BTreeMap<HostId, View>>,
    /// The blocked paths, as sender and receiver.
    blocked_paths: RefCell<BTreeSet<(HostId, HostId)>>,
    pub(super) loss_per_mille: Cell<u32>,
    /// How many of a thousand Raft messages are delivered a second time, up to three seconds later.
    pub(super) duplicates_per_mille: Cell<u32>,
    pub(super) clock_offsets: RefCell<BTreeMap<HostId, Duration>>,
    pub(super) checker: RefCell<InvariantChecker>,
    pub(super) calls: RefCell<Calls>,
}

struct RunningManager {
    manager: Manager,
    task: JoinHandle<()>,
}

#[derive(Debug)]
pub(super) struct MessageLost;

/// The log index and reply of a submitted command. The error is the current leader, if known.
type SubmitResult = Result<(u64, Reply), Option<HostId>>;

impl World {
    /// The simulated time since this method was first called.
    pub(super) fn elapsed(&self) -> Duration {
        self.started.get_or_init(Instant::now).elapsed()
    }

    /// Starts a manager on its disk, unless the disk is full.
    pub(super) async fn start_manager(self: &Rc<Self>, id: HostId) {
        let disk = self.disk(id);
        let (sender, started) = tokio::sync::oneshot::channel();
        let world = Rc::clone(self);
        let connect =
            move |to, _: &BasicNode| SimulatedLink { link: (id, to), world: Rc::clone(&world) };
        // The manager has its own `LocalSet`, so that aborting it ends all its tasks.
        let manager_main = async move {
            let start_manager = async {
                let log = LogStore::open_on(disk.clone())?;
                Manager::start(id, log, connect.clone(), SNAPSHOT_INTERVAL).await
            };
            match start_manager.await {
                Ok(manager) => {
                    let _ = sender.send(manager.clone());
                    spawn_local(manager.clone().run_timers(connect));
                    manager.reconcile_voters().await;
                }
                Err(error) => assert!(disk.is_full(), "what was synced is there: {error}"),
            }
        };
        let task = spawn_local(async move { LocalSet::new().run_until(manager_main).await });
        if let Ok(manager) = started.await {
            self.managers.borrow_mut().insert(id, RunningManager { manager, task });
        } else {
            task.await.unwrap();
        }
    }

    pub(super) fn cut_power(&self, id: HostId) {
        self.powered_off.borrow_mut().insert(id);
        if self.stop_manager(id) {
            self.disks.borrow_mut().entry(id).and_modify(|disk| *disk = disk.after_power_loss());
        }
    }

    /// Stops a manager. Returns whether it was running.
    fn stop_manager(&self, id: HostId) -> bool {
        self.managers.borrow_mut().remove(&id).map(|running| running.task.abort()).is_some()
    }

    /// Applies the effect of a process crash or a power loss to a worker's disk. The caller aborts
    /// the worker's tasks.
    pub(super) fn crash_disk(&self, id: HostId) {
        let loses_power = Random.random();
        let apply_fault = |disk: &mut Disk| {
            *disk = if loses_power { disk.after_power_loss() } else { disk.after_process_crash() };
            disk.set_full(false);
        };
        self.disks.borrow_mut().entry(id).and_modify(apply_fault);
    }

    /// With probability one half, starts to fill the host's disk, so that the following crash
    /// interrupts a write.
    pub(super) async fn prepare_crash(&self, id: HostId) {
        if Random.random() {
            self.fill_disk(id);
            sleep(Duration::from_millis(Random.random_range(0..500))).await;
        }
    }

    /// Makes a host's disk fill up after a few writes.
    pub(super) fn fill_disk(&self, id: HostId) {
        _ = self.disks.borrow().get(&id).map(|disk| disk.set_full(true));
    }

    pub(super) fn disk(&self, id: HostId) -> Disk {
        self.disks.borrow_mut().entry(id).or_default().clone()
    }

    /// Restores power and disk space on all hosts.
    pub(super) fn repair_hosts(&self) {
        self.powered_off.borrow_mut().clear();
        self.disks.borrow().values().for_each(|disk| disk.set_full(false));
    }

    /// Starts or stops Raft on a host as the daemon would: by the role in its cluster view. A host
    /// that has left Raft deletes its log.
    pub(super) async fn reconcile_role(self: &Rc<Self>, id: HostId) {
        if self.powered_off.borrow().contains(&id) {
            return;
        }
        let view = self.view_for(id).await.unwrap_or_default();
        let mut last_view = self.views.borrow().get(&id).cloned().unwrap_or_default();
        if view.revision > last_view.revision {
            last_view = view;
            self.views.borrow_mut().insert(id, last_view.clone());
        }
        let is_manager =
            last_view.members.get(&id).is_some_and(|member| member.role == Role::Manager);
        let needs_raft = is_manager || last_view.keeping.contains(&id);
        // A manager whose write has failed stops, and restarts from its disk.
        if let Some(failure) = self.manager(id).and_then(|manager| manager.fatal_error()) {
            assert!(matches!(failure, Fatal::StorageError(_)), "{id}: {failure}");
            self.stop_manager(id);
        }
        if self.disks.borrow().get(&id).is_some_and(Disk::is_full) {
            return;
        }
        let is_running = self.managers.borrow().contains_key(&id);
        if needs_raft && !is_running {
            let has_log = self.disks.borrow().contains_key(&id);
            assert!(has_log || !last_view.deciding.contains(&id), "{id} has lost its Raft log");
            self.start_manager(id).await;
        } else if !needs_raft && is_running && last_view.revision > 0 {
            self.stop_manager(id);
            self.disks.borrow_mut().remove(&id);
        }
    }

    /// Fetches a view from a random manager.
    pub(super) async fn view_for(&self, id: HostId) -> Option<View> {
        let managers: Vec<_> = self.managers.borrow().keys().copied().collect();
        let target = *managers.choose(&mut Random)?;
        self.call((id, target), async |manager| manager.machine.view()).await.ok()
    }

    pub(super) fn manager(&self, id: HostId) -> Option<Manager> {
        self.managers.borrow().get(&id).map(|running| running.manager.clone())
    }

    /// Returns a manager once the cluster has converged: all managers are Raft voters and have the
    /// same state.
    pub(super) fn converged_manager(&self) -> Option<Manager> {
        let running = self.managers.borrow();
        let running_managers = running.values().map(|running| &running.manager);
        let newest = running_managers.max_by_key(|manager| manager.machine.view().revision)?;
        let View { members, deciding, .. } = newest.machine.view();
        let managers = members.iter().filter(|(_, member)| member.role == Role::Manager);
        let has_same_state = |manager: Manager| *manager.machine.state() == *newest.machine.state();
        let has_converged = managers.map(|(id, _)| id).eq(&deciding)
            && deciding.iter().all(|id| self.manager(*id).is_some_and(has_same_state));
        has_converged.then(|| newest.clone())
    }

    /// A host's grants, if the managers have converged.
    pub(super) fn grants_of(&self, id: HostId) -> Option<HeldGrants> {
        let mut held = HeldGrants::default();
        let grants = self.converged_manager()?.machine.state().allocations.held_by(id);
        held.apply_grant(&Grant::All(grants));
        Some(sort_grants(held))
    }

    pub(super) fn block_paths(&self, blocked_paths: impl IntoIterator<Item = (HostId, HostId)>) {
        *self.blocked_paths.borrow_mut() = blocked_paths.into_iter().collect();
    }

    /// Delivers a message after a random delay, or loses it.
    async fn deliver(&self, from: HostId, to: HostId) -> Result<(), MessageLost> {
        sleep(Duration::from_micros(Random.random_range(100..20_000))).await;
        let is_dropped = Random.random_range(0..1_000) < self.loss_per_mille.get();
        let is_blocked = self.blocked_paths.borrow().contains(&(from, to));
        if is_dropped || is_blocked { Err(MessageLost) } else { Ok(()) }
    }

    async fn call<T>(
        &self,
        (from, to): (HostId, HostId),
        work: impl AsyncFnOnce(Manager) -> T,
    ) -> Result<T, MessageLost> {
        self.deliver(from, to).await?;
        let response = work(self.manager(to).ok_or(MessageLost)?).await;
        self.deliver(to, from).await?;
        Ok(response)
    }

    pub(super) async fn submit(
        &self,
        link: (HostId, HostId),
        operation: RaftOperation,
    ) -> Result<SubmitResult, MessageLost> {
        let clock_offset = self.clock_offsets.borrow().get(&link.1).copied().unwrap_or_default();
        let command = Command { time: clock_offset + self.elapsed(), operation };
        let call = self.call(link, async |manager| manager.raft.client_write(command).await);
        let result = call.await?.map(|response| (response.log_id.index, response.data));
        Ok(result.map_err(|error| error.forward_to_leader().and_then(|leader| leader.leader_id)))
    }
}

struct SimulatedLink {
    link: (HostId, HostId),
    world: Rc<World>,
}

impl RaftLink for SimulatedLink {
    /// Sends a request, and possibly a delayed duplicate whose response is discarded.
    async fn call<T: DeserializeOwned>(
        &mut self,
        path: &'static str,
        body: &impl Serialize,
    ) -> Result<T, RpcError> {
        let (world, link, body) = (Rc::clone(&self.world), self.link, serde_json::to_vec(body)?);
        let serve_rpc =
            async move |manager: Manager| manager.handle_rpc(path, &body).await.unwrap();
        if [APPEND_PATH, VOTE_PATH].contains(&path)
            && Random.random_range(0..1_000) < world.duplicates_per_mille.get()
        {
            let handle = serve_rpc.clone();
            spawn_local(async move {
                sleep(Duration::from_millis(Random.random_range(0..3_000))).await;
                let _ = world.call(link, handle).await;
            });
        }
        let response =
            self.world.call(link, serve_rpc).await.map_err(|MessageLost| RpcError::Elsewhere(None));
        Ok(serde_json::from_slice(&response??)?)
    }
}
