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

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

use base::privileges::{SandboxProfile, confine};
use base::service_thread::ServiceThread;
use config::{Seed, UnresolvedSeeds};
use keys::Identity;
use thiserror::Error;

use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::sync::{oneshot, watch};
use tokio::task::{JoinSet, LocalSet};
use tokio::time::{MissedTickBehavior, interval};

use super::credentials::NodeCredentials;
use super::duplicate::{self, find_original};
use super::lifecycle::{self, LocalNode, NodeEvent};
use crate::gossip::Liveness;
use crate::ipam::allocator::{AllocRequest, Grant, Pool, Usage};
use crate::ipam_client::client::{GrantError, GrantSender};
use crate::ipam_client::grants::{GrantStore, HeldGrants};
use crate::pki::certificate;
use crate::pki::token::Token;
use crate::raft::manager;
use crate::raft::view::View;
use crate::records::{self, LocalRecordsWatch};
use crate::rpc::transport::RpcError;
use crate::{HostId, Role};
use maintenance::Maintenance;

/// How often it is looked after what has changed by itself.
const TICK: Duration = Duration::from_secs(1);

/// The name and addresses that this host advertises to the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeInfo {
    /// What others call it.
    pub name: String,
    /// Where it takes what others say about the cluster.
    pub listen: SocketAddr,
    /// Where they reach it: behind NAT, that is another address.
    pub address: SocketAddr,
    /// Its addresses on the underlay, the one that takes packets of overlays first.
    pub underlay: Vec<IpAddr>,
}

/// An operator's command to the cluster.
#[derive(Debug)]
pub enum AdminCommand {
    /// A new cluster, with this host as its first manager.
    Found(NodeInfo),
    /// To belong to a cluster, which one of these managers lets it into.
    Join(NodeInfo, Token, Vec<Seed>),
    /// Not to belong to it any more: whatever managers say, if that is wished.
    Leave(bool),
    /// The token by which a host gets a role; a new one, so that nobody joins by the old one, if that is wished.
    Token(Role, bool),
    /// That a host gets another role.
    Appoint(String, Role),
    /// That a host is taken out that is gone for good.
    Dismiss(String),
    /// Other keys for what hosts tell each other by UDP.
    RotateKeys,
    /// How much of what the cluster hands out is taken.
    Usage,
    /// That new networks get their subnets from these pools.
    Configure(Vec<Pool>),
}

/// The result of a successful admin command.
#[derive(Debug)]
pub enum AdminReply {
    /// It is done.
    Done,
    /// A token.
    Token(Token),
    /// How much is taken of what.
    Usage(Vec<Usage>),
}

/// Why it is not done.
#[derive(Debug, Error)]
pub enum Error {
    /// It does belong to one.
    #[error("this host belongs to a cluster already: run `heddle cluster leave` first")]
    Member,
    /// It does not belong to one.
    #[error(
        "this host belongs to no cluster: create one with `heddle cluster init`, or join one with \
         `heddle cluster join`"
    )]
    Alone,
    /// A manager can't just go.
    #[error(
        "this host is a manager: run `heddle cluster demote` for it on another manager, and wait \
         until it is a worker"
    )]
    Deciding,
    /// Nobody is called so.
    #[error("the cluster has no host `{0}`")]
    NoHost(String),
    /// Its managers have not done it.
    #[error(transparent)]
    Managers(#[from] RpcError),
    /// This host fails as a manager.
    #[error(transparent)]
    Manager(#[from] manager::Error),
    /// A certificate can't be made or read.
    #[error(transparent)]
    Certificate(#[from] certificate::Error),
    /// TLS can't be set up.
    #[error("TLS: {0}")]
    Tls(#[from] rustls::Error),
    /// Nobody knows where managers are.
    #[error(transparent)]
    Nowhere(#[from] UnresolvedSeeds),
    /// Others could not reach this host.
    #[error("cannot listen on {0}: {1}")]
    Port(SocketAddr, io::Error),
    /// The state directory can't be used, or the thread not be started.
    #[error("{0}: {1}")]
    System(PathBuf, io::Error),
    /// The thread is gone.
    #[error("the cluster thread has exited: see the log")]
    Ended,
}

/// An event that the cluster thread reports to the daemon.
#[derive(Debug)]
pub enum ClusterEvent {
    /// Who belongs to it; nobody, when this host no longer does.
    Cluster(View),
    /// All that another host says in networks that this one has.
    Said(HostId, records::RemoteRecords),
    /// Whether another host answers.
    Liveness(HostId, Liveness),
    /// How many datagrams no host of the cluster has sealed, or said nothing, since this one is a member.
    Refused(u64),
}

/// The channel for the result of an admin command.
type AdminReplySender = oneshot::Sender<Result<AdminReply, Error>>;

/// A request from the control thread that is processed in order.
#[derive(Debug)]
enum QueuedRequest {
    Order(AdminCommand, AdminReplySender),
    Ask(AllocRequest, GrantSender),
    Introduce(NodeInfo, Vec<Seed>),
    Maintain(Maintenance),
}

/// What control says to the thread.
#[derive(Debug)]
enum Request {
    Queued(QueuedRequest),
    Tell(records::LocalRecords),
}

/// The running thread, as control sees it. Dropping it ends the thread; the host stays a member.
#[derive(Debug)]
pub struct Thread {
    servant: ServiceThread<Request>,
    held: watch::Receiver<HeldGrants>,
}

impl Thread {
    /// Starts the thread in the network namespace of the calling one. What becomes known of the cluster comes by the
    /// channel, and an empty view when the host does not belong to one any more. With what was known before, if it belongs
    /// to one.
    ///
    /// # Errors
    ///
    /// [`Error::System`]. What keeps a member from taking part is tried again, and warned of.
    pub fn start(
        identity: Identity,
        directory: PathBuf,
    ) -> Result<(Self, UnboundedReceiver<ClusterEvent>, Option<View>), Error> {
        let (news, heard) = unbounded_channel();
        let system = |error| Error::System(directory.clone(), error);
        let mut card = NodeCredentials::load(&directory).map_err(system)?;
        if let Some(card) = &mut card {
            card.begin();
            // Before others hear of it. Later starts have the clock besides.
            if let Err(error) = card.store(&directory) {
                tracing::warn!(%error, "cannot store the new boot epoch yet");
            }
        }
        let known = card.as_ref().map(|card| card.view.clone());
        let book = GrantStore::open(directory.clone()).map_err(system)?;
        let held = book.watch();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(system)?;
        let own = directory.clone();
        let work = move |mut requests: UnboundedReceiver<Request>| {
            confine(SandboxProfile::Record);
            let board = Rc::new(LocalRecordsWatch::default());
            let work = EventLoop::new((identity, own), (Rc::clone(&board), Rc::new(book)), news);
            let (orders, ordered) = unbounded_channel();
            LocalSet::new().block_on(&runtime, async {
                let pass_on = async {
                    while let Some(request) = requests.recv().await {
                        match request {
                            Request::Queued(request) => _ = orders.send(request),
                            Request::Tell(own) => board.put(own),
                        }
                    }
                };
                // When nobody asks any more, it is not waited for whatever the work is waiting for.
                tokio::select! {
                    () = work.run(card, ordered) => {}
                    () = pass_on => {}
                }
            });
            // Somebody may still be looking up names.
            runtime.shutdown_background();
        };
        let servant = ServiceThread::start("cluster", work).map_err(system)?;
        Ok((Self { servant, held }, heard, known))
    }

    /// Ends the thread before its time; the host stays a member.
    pub fn end(&mut self) {
        self.servant.end();
    }

    /// Gives an order. What comes of it is said later.
    pub fn order(&self, order: AdminCommand) -> oneshot::Receiver<Result<AdminReply, Error>> {
        let (done, outcome) = oneshot::channel();
        self.queue(QueuedRequest::Order(order, done));
        outcome
    }

    /// Asks the managers for what is handed out once in the cluster. The answer comes after addresses are there that it
    /// grants.
    pub fn ask(&self, ask: AllocRequest) -> oneshot::Receiver<Result<Grant, GrantError>> {
        let (answered, answer) = oneshot::channel();
        self.queue(QueuedRequest::Ask(ask, answered));
        answer
    }

    /// Says what this host is by now, and where people say that managers are. In no cluster, that is nobody's business.
    pub fn introduce(&self, own: NodeInfo, seeds: Vec<Seed>) {
        self.queue(QueuedRequest::Introduce(own, seeds));
    }

    /// What managers have given this host.
    pub fn held(&self) -> HeldGrants {
        self.held.borrow().clone()
    }

    /// Says what other hosts may know of this one from now on.
    pub fn tell(&self, own: records::LocalRecords) {
        self.servant.ask(Request::Tell(own));
    }

    fn queue(&self, request: QueuedRequest) {
        self.servant.ask(Request::Queued(request));
    }
}

/// The state of the cluster thread.
struct EventLoop {
    /// This host's certificate, and the state directory.
    files: (Identity, PathBuf),
    /// What this host says of itself, and what managers have given it.
    papers: (Rc<LocalRecordsWatch>, Rc<GrantStore>),
    news: UnboundedSender<ClusterEvent>,
    member: Option<LocalNode>,
    /// What managers are doing for people of this host.
    errands: JoinSet<()>,
    /// The host that this one was found to be a clone of.
    original: Option<SocketAddr>,
}

impl EventLoop {
    fn new(
        files: (Identity, PathBuf),
        papers: (Rc<LocalRecordsWatch>, Rc<GrantStore>),
        news: UnboundedSender<ClusterEvent>,
    ) -> Self {
        Self { files, papers, news, member: None, errands: JoinSet::new(), original: None }
    }

    async fn run(
        mut self,
        card: Option<NodeCredentials>,
        mut orders: UnboundedReceiver<QueuedRequest>,
    ) {
        if let Some(card) = card {
            match find_original(&card, &self.files.0).await {
                Some(original) => {
                    lifecycle::forget(&self.files.1);
                    self.yield_to(original).await;
                }
                // Of what was known before the start, control needs nothing new.
                None => self.resume(card),
            }
        }
        let mut tick = interval(TICK);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                ordered = orders.recv() => match ordered {
                    Some(QueuedRequest::Order(order, done)) => self.obey(order, done).await,
                    Some(QueuedRequest::Ask(ask, answered)) => self.ask(ask, answered),
                    Some(QueuedRequest::Introduce(own, seeds)) => {
                        // These come once a second, and then replace the timer's wake-ups.
                        self.introduce(own, seeds).await;
                        tick.reset_after(2 * TICK);
                    }
                    Some(QueuedRequest::Maintain(request)) => self.maintain(request).await,
                    None => break,
                },
                heard = hear(self.member.as_mut()) => self.take(heard).await,
                Some(_) = self.errands.join_next() => {}
                _ = tick.tick(), if self.member.is_some() => self.tend().await,
            }
        }
    }

    fn resume(&mut self, card: NodeCredentials) {
        match LocalNode::new(card, self.files.clone(), self.papers.clone()) {
            Ok(member) => self.member = Some(member),
            Err(error) => tracing::error!(%error, "cannot resume this host's cluster membership"),
        }
    }

    /// Gives up a membership that is another host's, without telling the managers.
    async fn yield_to(&mut self, original: SocketAddr) {
        tracing::error!("this host has left its cluster: {}", duplicate::explanation(original));
        self.original = Some(original);
        self.forget().await;
    }

    /// Does what people want; what managers do for them is not waited for. Who asked may have gone.
    async fn obey(&mut self, order: AdminCommand, done: AdminReplySender) {
        if matches!(order, AdminCommand::Found(_) | AdminCommand::Join(..) | AdminCommand::Leave(_))
        {
            let _ = done.send(self.belong(order).await);
            return;
        }
        match self.member.as_ref().ok_or(Error::Alone).map(LocalNode::envoy) {
            Ok(envoy) => {
                _ = self.errands.spawn_local(async move {
                    let _ = done.send(envoy.run(order).await);
                })
            }
            Err(error) => _ = done.send(Err(error)),
        }
    }

    async fn introduce(&mut self, own: NodeInfo, seeds: Vec<Seed>) {
        if let Some(member) = &mut self.member
            && let Err(error) = member.introduce(own, seeds).await
        {
            tracing::error!(%error, "cannot sync records with other hosts");
        }
        self.tend().await;
    }

    async fn tend(&mut self) {
        if let Some(member) = &mut self.member {
            member.tend().await;
        }
    }

    fn ask(&self, ask: AllocRequest, answered: GrantSender) {
        match &self.member {
            Some(member) => member.ask(ask, answered),
            None => _ = answered.send(Err(GrantError::Unanswered(Error::Alone.to_string()))),
        }
    }

    /// Begins to belong to a cluster, or ends it.
    async fn belong(&mut self, order: AdminCommand) -> Result<AdminReply, Error> {
        let (files, papers) = (self.files.clone(), self.papers.clone());
        if self.member.is_none() {
            // Of a membership that ended while this host had no power.
            let emptied = papers.1.change(|held| *held = HeldGrants::default());
            emptied.map_err(|error| Error::System(files.1.clone(), error))?;
        }
        match (order, &self.member) {
            (AdminCommand::Found(own), None) => {
                self.member = Some(LocalNode::found(own, files, papers).await?);
            }
            (AdminCommand::Join(own, token, seeds), None) => {
                self.member = Some(LocalNode::join(own, token, seeds, files, papers).await?);
            }
            (AdminCommand::Leave(in_any_case), Some(member)) => {
                let left = member.leave().await;
                if !in_any_case {
                    left?;
                }
                self.forget().await;
            }
            (_, Some(_)) => return Err(Error::Member),
            (_, None) => return Err(Error::Alone),
        }
        Ok(AdminReply::Done)
    }

    async fn take(&mut self, heard: NodeEvent) {
        match heard {
            NodeEvent::View(view) => {
                let learned = self.member.as_mut().map(|member| member.learn(view.clone()));
                if let Some(Err(error)) = learned {
                    tracing::error!(%error, "cannot sync records with other hosts");
                }
                self.tell(ClusterEvent::Cluster(view));
            }
            NodeEvent::Said(host, said) => self.tell(ClusterEvent::Said(host, said)),
            NodeEvent::Networks => {
                let listened = self.member.as_mut().map(LocalNode::listen_to_others);
                if let Some(Err(error)) = listened {
                    tracing::error!(%error, "cannot sync records with other hosts");
                }
            }
            NodeEvent::Liveness(change) => {
                let followed = self.member.as_mut().map(|member| member.follow_liveness(change));
                if let Some(Err(error)) = followed {
                    tracing::error!(%error, "cannot sync records after a host's liveness changed");
                }
                self.tell(ClusterEvent::Liveness(change.host, change.liveness));
            }
            NodeEvent::Refused(count) => self.tell(ClusterEvent::Refused(count)),
            NodeEvent::Renewed(admission) => {
                let shown = self.member.as_mut().map(|member| member.show(admission));
                if let Some(Err(error)) = shown {
                    tracing::error!(%error, "the renewed cluster certificate is unusable");
                }
            }
            NodeEvent::Dismissed => {
                tracing::warn!("this host was removed from its cluster");
                self.forget().await;
            }
            NodeEvent::Duplicate(original) => self.yield_to(original).await,
            NodeEvent::Reviewed => self.repeat_view(),
        }
    }

    /// Has control compare this host's objects with the view and the grants again.
    fn repeat_view(&self) {
        if let Some(member) = &self.member {
            self.tell(ClusterEvent::Cluster(member.membership().card.view.clone()));
        }
    }

    /// Belongs to no cluster from now on.
    async fn forget(&mut self) {
        // Before the host can be a member again, somebody else may have them.
        if let Err(error) = self.papers.1.change(|held| *held = HeldGrants::default()) {
            tracing::error!(%error, "cannot clear this host's stored cluster allocations");
        }
        if let Some(member) = self.member.take() {
            member.end().await;
        }
        self.tell(ClusterEvent::Cluster(View::default()));
    }

    /// Control may have ended.
    fn tell(&self, news: ClusterEvent) {
        let _ = self.news.send(news);
    }
}

/// The next thing that is heard of the cluster.
async fn hear(member: Option<&mut LocalNode>) -> NodeEvent {
    match member {
        Some(member) => member.hear().await,
        None => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests;
