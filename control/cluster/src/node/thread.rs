//! The cluster thread and its handle. It resumes the membership stored in the state directory and
//! executes admin commands.
//!
//! | state | writer | reader |
//! |---|---|---|
//! | admin commands and their results | control | this thread |
//! | cluster events | this thread | control |
//!
//! While this thread waits, the data plane continues with the last known state.

mod maintenance;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::{Arc, Weak};
use std::time::Duration;

use base::privileges::{SandboxProfile, confine};
use base::service_thread::ServiceThread;
use config::Seed;
use keys::Identity;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::sync::{oneshot, watch};
use tokio::task::{JoinSet, LocalSet};
use tokio::time::{Instant, sleep_until};

use super::admin_client::AdminClient;
use super::command::{AdminCommand, AdminReply, NodeInfo};
use super::credentials::{NodeCredentials, boot_epoch_after, delete_state};
use super::duplicate::{clone_error_message, find_clone_source};
use super::error::Error;
use super::event::NodeEvent;
use super::gossip_transport::{GossipHandoff, GossipThread};
use super::lifecycle::{LocalNode, NodeResources};
use super::unreachable::Unreachable;
use crate::gossip::Liveness;
use crate::ipam::allocator::{AllocRequest, Grant};
use crate::ipam_client::client::GrantError;
use crate::ipam_client::grants::GrantStore;
use crate::raft::view::View;
use crate::records;
use crate::{HeldGrants, HostId};

const RECONCILE_INTERVAL: Duration = Duration::from_secs(1);

/// An event that the cluster thread reports to the daemon.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "events are few, and each is handled at once")]
pub enum ClusterEvent {
    /// A new view of the cluster. It is empty when this host has left.
    Cluster(View),
    /// Another host's records in the networks that it shares with this one.
    Said(HostId, records::RemoteRecords),
    /// A change of another host's liveness.
    Liveness(HostId, Liveness),
    /// The number of gossip datagrams that failed authentication or were ignored since this host
    /// joined.
    Refused(u64),
}

/// Work for the event loop, which runs one job at a time and in order.
type Job = Box<dyn FnOnce(&mut EventLoop) -> Pin<Box<dyn Future<Output = ()> + '_>> + Send>;

#[derive(derive_more::Debug)]
enum Request {
    Run(#[debug(skip)] Job),
    /// New local records are published at once, without waiting behind queued jobs.
    Publish(#[debug(skip)] records::LocalRecords),
}

/// The control thread's handle of the cluster thread. Dropping it ends the thread; the host stays a
/// member.
#[derive(Debug)]
pub struct Thread {
    service_thread: ServiceThread<Request>,
    grants: watch::Receiver<HeldGrants>,
    gossip: watch::Receiver<Weak<GossipThread>>,
    unreachable: Unreachable,
    /// The gossip thread, while it outlives the cluster thread.
    kept_gossip: Option<Arc<GossipThread>>,
}

/// A started thread's handle, the channel for its events, and the stored view if this host is a
/// member.
type Started = (Thread, UnboundedReceiver<ClusterEvent>, Option<View>);

impl Thread {
    /// Starts the thread in the caller's network namespace. Returns its handle, the channel for its
    /// events, and the stored view if this host is a member.
    /// It fails only with [`Error::System`]: other failures of a member are logged and retried.
    pub fn start(identity: Identity, directory: PathBuf) -> Result<Started, Error> {
        Self::start_with(identity, directory, GossipHandoff::default())
    }

    /// Like [`Thread::start`], but leaves the gossip port to an earlier thread until
    /// [`Thread::start_gossip`].
    pub fn start_without_gossip(identity: Identity, directory: PathBuf) -> Result<Started, Error> {
        let gossip = GossipHandoff { is_deferred: true.into(), ..GossipHandoff::default() };
        Self::start_with(identity, directory, gossip)
    }

    fn start_with(
        identity: Identity,
        directory: PathBuf,
        gossip: GossipHandoff,
    ) -> Result<Started, Error> {
        let (events, event_receiver) = unbounded_channel();
        let path = directory.clone();
        let system_error = |error| Error::System(path.clone(), error);
        let mut credentials = NodeCredentials::load(&directory).map_err(system_error)?;
        if let Some(credentials) = &mut credentials {
            credentials.boot_epoch = boot_epoch_after(credentials.boot_epoch);
            // The restart counter is stored before other hosts see it. If that fails, the clock
            // alone makes the next one higher.
            if let Err(error) = credentials.store(&directory) {
                tracing::warn!(%error, "cannot store the new boot epoch yet");
            }
        }
        let stored_view = credentials.as_ref().map(|credentials| credentials.view.clone());
        let grants = GrantStore::open(directory.clone()).map_err(system_error)?;
        let grants_watch = grants.watch();
        let unreachable = Unreachable::default();
        let unreachable_watch = unreachable.clone();
        let gossip_watch = gossip.running.subscribe();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(system_error)?;
        let thread_main = move |mut requests: UnboundedReceiver<Request>| {
            confine(SandboxProfile::Record);
            let local_records = Rc::default();
            let grants = Rc::new(grants);
            let gossip = Rc::new(gossip);
            let resources =
                NodeResources { identity, directory, local_records, grants, gossip, unreachable };
            let local_records = Rc::clone(&resources.local_records);
            let event_loop = EventLoop::new(resources, events);
            let (queue, queued) = unbounded_channel();
            LocalSet::new().block_on(&runtime, async {
                // Its tasks must be dropped within the runtime.
                let mut event_loop = event_loop;
                let forward_requests = async {
                    while let Some(request) = requests.recv().await {
                        match request {
                            Request::Run(job) => _ = queue.send(job),
                            Request::Publish(records) => local_records.publish(records),
                        }
                    }
                };
                // When the request channel closes, the event loop is cancelled wherever it is
                // waiting.
                tokio::select! {
                    () = event_loop.run(credentials, queued) => {}
                    () = forward_requests => {}
                }
                // Otherwise the next start would lack the views of the last second.
                event_loop.local_node.iter_mut().for_each(|member| member.state.store_changes());
            });
            // A blocking DNS lookup may still be running.
            runtime.shutdown_background();
        };
        let service_thread = ServiceThread::start("cluster", thread_main).map_err(system_error)?;
        let thread = Self {
            service_thread,
            grants: grants_watch,
            gossip: gossip_watch,
            unreachable: unreachable_watch,
            kept_gossip: None,
        };
        Ok((thread, event_receiver, stored_view))
    }

    /// Ends the thread now; the host stays a member.
    pub fn end(&mut self) {
        self.service_thread.end();
        self.kept_gossip = None;
    }

    /// Ends the thread, but goes on answering other hosts' probes until [`Thread::end`], so that
    /// they do not declare this host dead.
    pub fn end_except_gossip(&mut self) {
        self.kept_gossip = self.gossip.borrow().upgrade();
        self.service_thread.end();
    }

    /// Starts gossip after [`Thread::start_without_gossip`].
    pub fn start_gossip(&self) {
        self.queue_job::<()>(async |event_loop, _| {
            event_loop.resources.gossip.is_deferred.set(false);
            event_loop.reconcile().await;
        });
    }

    /// Queues an admin command, and returns the channel for its result.
    pub fn order(&self, command: AdminCommand) -> oneshot::Receiver<Result<AdminReply, Error>> {
        self.queue_job(async |event_loop, reply_to| match command {
            AdminCommand::Found(_) | AdminCommand::Join(..) | AdminCommand::Leave(_) => {
                _ = reply_to.send(event_loop.change_membership(command).await);
            }
            _ => event_loop.spawn_admin_task(reply_to, async |client| client.run(command).await),
        })
    }

    /// Sends an allocation request to the managers. A grant is in [`Self::held`] before its result
    /// is delivered.
    pub fn ask(&self, request: AllocRequest) -> oneshot::Receiver<Result<Grant, GrantError>> {
        self.queue_job(async |event_loop, reply_to| match &event_loop.local_node {
            Some(member) => _ = member.state.alloc_requests.send((request, reply_to)),
            None => _ = reply_to.send(Err(GrantError::Unanswered(Error::Alone.to_string()))),
        })
    }

    /// Sets this host's current addresses and configured seeds. It has no effect outside a cluster.
    pub fn introduce(&self, info: NodeInfo, seeds: Vec<Seed>) {
        self.queue_job::<()>(async |event_loop, _| {
            event_loop.set_node_info(info, seeds).await;
            // The daemon calls this method every second, and it has just reconciled. Postponing the
            // timer saves a second wake-up.
            if event_loop.local_node.is_some() {
                event_loop.reconcile_at += RECONCILE_INTERVAL;
            }
        });
    }

    /// The address blocks and published ports that the managers have granted to this host.
    pub fn held(&self) -> HeldGrants {
        self.grants.borrow().clone()
    }

    /// The members behind a NAT that forwards no connections to them, which may include this host.
    pub fn members_behind_nat(&self) -> Vec<HostId> {
        self.unreachable.hosts()
    }

    /// Sets the records that this host publishes to other hosts.
    pub fn tell(&self, records: records::LocalRecords) {
        self.service_thread.ask(Request::Publish(records));
    }

    /// Queues a job for the cluster thread, and returns a channel for its result. The caller may
    /// drop the channel.
    fn queue_job<T: Send + 'static>(
        &self,
        job: impl AsyncFnOnce(&mut EventLoop, oneshot::Sender<T>) + Send + 'static,
    ) -> oneshot::Receiver<T> {
        let (reply_to, reply) = oneshot::channel();
        let job: Job = Box::new(move |event_loop| Box::pin(job(event_loop, reply_to)));
        self.service_thread.ask(Request::Run(job));
        reply
    }
}

struct EventLoop {
    resources: NodeResources,
    events: UnboundedSender<ClusterEvent>,
    local_node: Option<LocalNode>,
    admin_tasks: JoinSet<()>,
    /// The address of the original host, if this host was found to run with a copy of its state
    /// directory.
    clone_source: Option<SocketAddr>,
    reconcile_at: Instant,
}

impl EventLoop {
    fn new(resources: NodeResources, events: UnboundedSender<ClusterEvent>) -> Self {
        let admin_tasks = JoinSet::new();
        let reconcile_at = Instant::now();
        Self { resources, events, local_node: None, admin_tasks, clone_source: None, reconcile_at }
    }

    async fn run(
        &mut self,
        credentials: Option<NodeCredentials>,
        mut jobs: UnboundedReceiver<Job>,
    ) {
        if let Some(credentials) = credentials {
            match find_clone_source(&credentials, &self.resources.identity).await {
                Some(original) => {
                    delete_state(&self.resources.directory);
                    self.leave_as_duplicate(original).await;
                }
                // No view event is sent here, because the control thread received the stored view
                // when it started this thread.
                None => self.resume_membership(credentials),
            }
        }
        loop {
            tokio::select! {
                Some(job) = jobs.recv() => job(self).await,
                event = next_event(self.local_node.as_mut()) => self.handle_event(event).await,
                Some(_) = self.admin_tasks.join_next() => {}
                () = sleep_until(self.reconcile_at), if self.local_node.is_some() => self.reconcile().await,
            }
        }
    }

    fn resume_membership(&mut self, credentials: NodeCredentials) {
        match LocalNode::new(credentials, self.resources.clone()) {
            Ok(member) => self.local_node = Some(member),
            Err(error) => tracing::error!(%error, "cannot resume this host's cluster membership"),
        }
    }

    /// Leaves the cluster after finding that the state directory is a copy. The managers are not
    /// told, since the original stays a member.
    async fn leave_as_duplicate(&mut self, original: SocketAddr) {
        tracing::error!("this host has left its cluster: {}", clone_error_message(original));
        self.clone_source = Some(original);
        self.end_membership().await;
    }

    /// Runs `work`, which sends admin requests to the managers, in a separate task, and sends its
    /// result to `reply_to`.
    fn spawn_admin_task<T: 'static, E: From<Error> + 'static>(
        &mut self,
        reply_to: oneshot::Sender<Result<T, E>>,
        work: impl AsyncFnOnce(AdminClient) -> Result<T, E> + 'static,
    ) {
        let member = self.local_node.as_ref().ok_or(Error::Alone);
        let client = member.map(|member| member.state.admin_client());
        let result = async { work(client?).await };
        self.admin_tasks.spawn_local(async { _ = reply_to.send(result.await) });
    }

    async fn set_node_info(&mut self, info: NodeInfo, seeds: Vec<Seed>) {
        if let Some(member) = &mut self.local_node
            && let Err(error) = member.set_info(info, seeds).await
        {
            tracing::error!(%error, "cannot sync records with other hosts");
        }
        self.reconcile().await;
    }

    async fn reconcile(&mut self) {
        if let Some(member) = &mut self.local_node {
            member.reconcile().await;
            self.reconcile_at = Instant::now() + RECONCILE_INTERVAL;
        }
    }

    async fn change_membership(&mut self, command: AdminCommand) -> Result<AdminReply, Error> {
        self.clear_stale_grants()?;
        let resources = self.resources.clone();
        match (command, &self.local_node) {
            (AdminCommand::Found(info), None) => {
                self.local_node = Some(LocalNode::init(info, resources).await?);
            }
            (AdminCommand::Join(info, token, seeds), None) => {
                self.local_node = Some(LocalNode::join(info, token, seeds, resources).await?);
            }
            (AdminCommand::Leave(force), Some(member)) => {
                let result = member.leave().await;
                if !force {
                    result?;
                }
                self.end_membership().await;
            }
            (_, Some(_)) => return Err(Error::Member),
            (_, None) => return Err(Error::Alone),
        }
        Ok(AdminReply::Done)
    }

    /// Outside a cluster, deletes stored address and port grants. They remain if a power loss
    /// interrupted leaving the cluster.
    fn clear_stale_grants(&self) -> Result<(), Error> {
        if self.local_node.is_some() {
            return Ok(());
        }
        let result = self.resources.grants.update(|held| *held = HeldGrants::default());
        result.map_err(|error| Error::System(self.resources.directory.clone(), error))
    }

    async fn handle_event(&mut self, event: NodeEvent) {
        match event {
            NodeEvent::View(view) => {
                self.update_node(|member| member.apply_view(view.clone()));
                self.emit(ClusterEvent::Cluster(view));
            }
            NodeEvent::Records(host, records) => self.emit(ClusterEvent::Said(host, records)),
            NodeEvent::NetworksChanged => {
                self.update_node(|member| member.state.update_sync_tasks())
            }
            NodeEvent::Liveness(change) => {
                self.update_node(|member| member.state.apply_liveness(change));
                self.emit(ClusterEvent::Liveness(change.host, change.liveness));
            }
            NodeEvent::GossipRejected(count) => self.emit(ClusterEvent::Refused(count)),
            NodeEvent::Renewed(admission) => {
                if let Some(member) = &mut self.local_node
                    && let Err(error) = member.install_certificate(admission)
                {
                    tracing::error!(%error, "the renewed cluster certificate is unusable");
                }
            }
            NodeEvent::Dismissed => {
                tracing::warn!("this host was removed from its cluster");
                self.end_membership().await;
            }
            NodeEvent::Duplicate(original) => self.leave_as_duplicate(original).await,
            NodeEvent::GrantsReplaced => self.emit_view_again(),
        }
    }

    /// Applies a change to the local node, if there is one, and logs a failure to update the record
    /// sync tasks.
    fn update_node(&mut self, change: impl FnOnce(&mut LocalNode) -> Result<(), Error>) {
        if let Some(Err(error)) = self.local_node.as_mut().map(change) {
            tracing::error!(%error, "cannot sync records with other hosts");
        }
    }

    /// Sends the current cluster view again, so that the control thread reconciles its objects with
    /// the view and the grants.
    fn emit_view_again(&self) {
        if let Some(member) = &self.local_node {
            self.emit(ClusterEvent::Cluster(member.state.credentials.view.clone()));
        }
    }

    async fn end_membership(&mut self) {
        // The grants are cleared, because the managers may give them to other hosts before this
        // host joins again.
        if let Err(error) = self.resources.grants.update(|held| *held = HeldGrants::default()) {
            tracing::error!(%error, "cannot clear this host's stored cluster allocations");
        }
        if let Some(mut member) = self.local_node.take() {
            member.set_aside_superseded_log().await;
            member.stop().await;
            delete_state(&self.resources.directory);
        }
        self.emit(ClusterEvent::Cluster(View::default()));
    }

    fn emit(&self, event: ClusterEvent) {
        let _ = self.events.send(event);
    }
}

/// Waits for the local node's next event, or forever if this host is in no cluster.
async fn next_event(member: Option<&mut LocalNode>) -> NodeEvent {
    match member {
        Some(member) => member.event_receiver.recv().await.expect("the node holds a sender"),
        None => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests;
