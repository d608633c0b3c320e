//! The lifecycle of this host's membership, on the cluster thread: init, join and
//! leave. It owns the RPC server, the session with the managers, record
//! sync, gossip and, on a manager, Raft.

mod manager_role;
mod renewal;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;

use base::service_thread::ServiceThread;
use base::tls::TlsEndpoint;
use config::{Seed, resolve_seeds};
use keys::Identity;
use tokio::net::{TcpListener, UdpSocket};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::sync::{oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::admin_client::{AdminClient, secrets};
use super::credentials::NodeCredentials;
use super::duplicate::DuplicateCheck;
use super::gossip_transport::{self, GossipConfig};
use super::health::Health;
use super::record_sync::{SyncTasks, tell};
use super::recovery::Membership;
use super::rpc_handler::{Admission, ClusterRpcHandler, JoinRequest};
use super::session::{ManagerSession, NodeInfoReporter};
use super::status::{LocalStatus, Prober};
use super::thread::{Error, NodeInfo};
use crate::gossip::{self, Liveness};
use crate::ipam::allocator::AllocRequest;
use crate::ipam_client::client::{AllocClient, GrantSender, RpcAllocTransport};
use crate::ipam_client::grants::GrantStore;
use crate::pki::certificate::{Authority, HostClaims};
use crate::pki::token::Token;
use crate::pki::verifiers::{AcceptAnyClient, CaVerifier, TokenVerifier};
use crate::raft::manager::Manager;
use crate::raft::view::View;
use crate::records::relays::{RELAY_THRESHOLD, sources};
use crate::records::replica::{ReplicaStore, SYNC_KEEPALIVE};
use crate::records::{self, LocalRecordsWatch};
use crate::rpc::client::RpcClient;
use crate::rpc::failover::{FAILOVER_DELAY, ask_to_change};
use crate::rpc::paths::JOIN_PATH;
use crate::rpc::server::serve;
use crate::rpc::transport::PROTOCOL;
use crate::state::members::{Change, Member};
use crate::state::network_members::NetworkPeers;
use crate::state::recovery::Epoch;
use crate::state::version::VERSION;
use crate::{HostId, Role};

pub(crate) use renewal::{certified, self_signed_certificate};

/// With this many workers, managers leave most gossip probes to them, which offsets the CPU time of Raft.
const MIN_PROBING_WORKERS: usize = 16;

/// An event from one of the membership's tasks.
#[derive(Debug)]
pub(crate) enum NodeEvent {
    /// What managers say.
    View(View),
    /// What another host says.
    Said(HostId, records::RemoteRecords),
    /// That this host has other networks.
    Networks,
    /// Whether another host answers.
    Liveness(gossip::Change),
    /// How many datagrams said nothing.
    Refused(u64),
    /// Another certificate for this host.
    Renewed(Admission),
    /// That this host is no member any more.
    Dismissed,
    /// That another host with this one's identity is running at an address.
    Duplicate(SocketAddr),
    /// That the managers of a new epoch have replaced this host's grants.
    Reviewed,
}

/// This host as a cluster member. Dropping it stops its tasks.
pub(crate) struct LocalNode {
    card: NodeCredentials,
    /// Whether it has changed since it was stored.
    is_news: bool,
    identity: Identity,
    directory: PathBuf,
    /// This host's TLS endpoint, and what it trusts.
    prober: Prober,
    heard: (UnboundedSender<NodeEvent>, UnboundedReceiver<NodeEvent>),
    /// What this host is by now, if it has said so since it started, and who tells managers.
    own: Option<NodeInfo>,
    teller: NodeInfoReporter,
    contact: ManagerSession,
    /// Who listens to managers.
    follower: JoinSet<()>,
    /// Who asks them.
    supplier: JoinSet<()>,
    book: Rc<GrantStore>,
    asks: UnboundedSender<(AllocRequest, GrantSender)>,
    /// Who listens to other hosts.
    listeners: SyncTasks,
    /// Who answers, and whom it is of no use to listen to.
    alive: BTreeSet<HostId>,
    dead: BTreeSet<HostId>,
    /// Who finds that out, once the port is there.
    pulse: Option<ServiceThread<GossipConfig>>,
    board: Rc<LocalRecordsWatch>,
    library: Rc<ReplicaStore>,
    office: Rc<ClusterRpcHandler>,
    /// Who answers others, once the port is there.
    serving: JoinSet<()>,
    /// What a manager sees to.
    managing: JoinSet<()>,
    /// Who asks for another certificate.
    renewing: JoinSet<()>,
    /// When a new certificate last showed that this host's clock disagrees with the leader's.
    wrong_clock: Option<Instant>,
    /// A manager of a new epoch, until this host has a view of that epoch.
    announced: Option<SocketAddr>,
    /// Why this host does not do its part.
    problem: Option<String>,
}

impl LocalNode {
    /// Goes on as a member, who says of itself what is on the board, and has what is in the book.
    pub(crate) fn new(
        card: NodeCredentials,
        (identity, directory): (Identity, PathBuf),
        (board, book): (Rc<LocalRecordsWatch>, Rc<GrantStore>),
    ) -> Result<Self, Error> {
        let prober = card.prober(&identity)?;
        let trust = prober.trust.clone();
        let client =
            prober.side.client(Arc::new(CaVerifier { trust: trust.clone(), host: None }))?;
        let managers = watch::Sender::new(card.managers());
        let seeds = watch::Sender::new(card.seeds.clone());
        let contact = ManagerSession { client, managers, seeds, warned: Rc::default() };
        let pen = renewal::signer(&card.admission, &identity)?;
        let library = Rc::new(ReplicaStore::new(card.admission.host, trust, pen, card.start));
        let local = LocalStatus::new(identity.fingerprint(), card.start, Rc::clone(&book));
        let office = Rc::new(ClusterRpcHandler::new(prober.clone(), Rc::clone(&library), local));
        let duplicates = DuplicateCheck::new(prober.clone(), &card, &identity);
        let heard = unbounded_channel();
        let listeners = SyncTasks::new(Rc::clone(&board), Rc::clone(&library), heard.0.clone());
        let teller = NodeInfoReporter::new(duplicates, heard.0.clone());
        let view = card.view.clone();
        let mut member = Self {
            card,
            is_news: true,
            identity,
            directory,
            prober,
            heard,
            own: None,
            teller,
            contact,
            follower: JoinSet::new(),
            supplier: JoinSet::new(),
            book,
            asks: unbounded_channel().0,
            listeners,
            alive: BTreeSet::new(),
            dead: BTreeSet::new(),
            pulse: None,
            board,
            library,
            office,
            serving: JoinSet::new(),
            managing: JoinSet::new(),
            renewing: JoinSet::new(),
            wrong_clock: None,
            announced: None,
            problem: None,
        };
        member.start_supplier();
        member.learn(view)?;
        member.follow_managers();
        Ok(member)
    }

    /// Begins a cluster.
    pub(crate) async fn found(
        own: NodeInfo,
        (identity, directory): (Identity, PathBuf),
        (board, book): (Rc<LocalRecordsWatch>, Rc<GrantStore>),
    ) -> Result<Self, Error> {
        let authority = Authority::new()?;
        let (host, role) = (HostId(1), Role::Manager);
        let (shown, claims) = (self_signed_certificate(&identity), HostClaims { host, role });
        let admission = Admission::new(&authority, Epoch::default(), shown, claims)?;
        let card = NodeCredentials::new(admission, own.listen, own.listen);
        let mut founder = Self::new(card, (identity, directory), (board, book))?;
        founder.listen().await?;
        // Of a cluster that this host has left, or never came to found.
        Manager::forget(&founder.directory);
        let manager = founder.manage().await?;
        let NodeInfo { name, address, underlay, .. } = own;
        let fingerprint = founder.identity.fingerprint();
        let member = Member { name, role, address, underlay, fingerprint, version: VERSION };
        let change = Change::Found { authority, member, secrets: secrets() };
        manager.begin(address, change).await?;
        founder.store()?;
        Ok(founder)
    }

    /// Joins the cluster that a token is for, which one of its managers lets this host into.
    pub(crate) async fn join(
        own: NodeInfo,
        token: Token,
        seeds: Vec<Seed>,
        (identity, directory): (Identity, PathBuf),
        (board, book): (Rc<LocalRecordsWatch>, Rc<GrantStore>),
    ) -> Result<Self, Error> {
        let side = TlsEndpoint::new(identity.certified.as_ref().clone(), PROTOCOL);
        let client = side.client(Arc::new(TokenVerifier(token.authority)))?;
        let NodeInfo { name, listen, address, underlay } = own;
        // Before anybody counts on this host: another program may have the port.
        drop(listener(listen).await?);
        let introduction =
            JoinRequest { secret: token.secret, name, address, underlay, version: VERSION };
        let sponsors = watch::Sender::new(resolve_seeds(&seeds).await?).subscribe();
        let (admission, sponsor) =
            ask_to_change(&client, &sponsors, JOIN_PATH, &introduction).await?;
        // Of a cluster that this host never came to found.
        Manager::forget(&directory);
        let card = NodeCredentials { seeds, ..NodeCredentials::new(admission, listen, sponsor) };
        let joined = Self::new(card, (identity, directory), (board, book))?;
        joined.store()?;
        Ok(joined)
    }

    /// The next thing that managers say.
    pub(crate) async fn hear(&mut self) -> NodeEvent {
        match self.heard.1.recv().await {
            Some(heard) => heard,
            None => std::future::pending().await,
        }
    }

    /// Takes up what managers say.
    pub(crate) fn learn(&mut self, view: View) -> Result<(), Error> {
        self.office.know(view.members.iter().map(|(host, m)| (*host, m.address)).collect());
        let others = self.library.follow(view.present.clone(), view.stays.clone());
        tell(&self.library, others, &self.heard.0);
        self.prober.trust.follow(&view);
        self.office.local.view.replace(view.clone());
        self.announced.take_if(|_| view.revision >= self.prober.trust.epoch().first_index());
        self.card.view = view;
        self.is_news = true;
        let hosts = self.others();
        self.dead.retain(|host| hosts.contains_key(host));
        self.pulse.iter().for_each(|pulse| pulse.ask(self.known()));
        self.contact.managers.send_replace(self.managers());
        self.listen_to_others()
    }

    /// What is to be known of the others to find out whether they answer.
    fn known(&self) -> GossipConfig {
        let View { members, ring, .. } = &self.card.view;
        let workers = members.values().filter(|member| member.role == Role::Worker).count();
        let probes_slowly = self.is_manager() && workers >= MIN_PROBING_WORKERS;
        GossipConfig { hosts: self.others(), ring: ring.clone(), probes_slowly }
    }

    /// Where managers are: this host, and those that answer, come first.
    fn managers(&self) -> Vec<SocketAddr> {
        let (mut managers, others) = (self.card.managers(), self.others());
        let alive: Vec<_> = self.alive.iter().filter_map(|host| others.get(host)).collect();
        managers.sort_by_key(|at| *at != self.card.listen && !alive.contains(&at));
        self.announced.into_iter().chain(managers).collect()
    }

    /// Takes up whether another host answers. Whatever was said to it before may never be answered.
    pub(crate) fn follow_liveness(&mut self, change: gossip::Change) -> Result<(), Error> {
        let gossip::Change { host, liveness, is_back } = change;
        for (hosts, is_so) in [
            (&mut self.alive, liveness == Liveness::Alive),
            (&mut self.dead, liveness == Liveness::Dead),
        ] {
            if is_so {
                hosts.insert(host)
            } else {
                hosts.remove(&host)
            };
        }
        if liveness != Liveness::Suspect {
            self.library.mourn(host, liveness == Liveness::Dead);
        }
        if is_back {
            self.listeners.forget(host);
        }
        self.contact.managers.send_replace(self.managers());
        self.listen_to_others()
    }

    /// Where the others are.
    fn others(&self) -> BTreeMap<HostId, SocketAddr> {
        let NodeCredentials { admission, view, .. } = &self.card;
        let others = view.members.iter().filter(|(host, _)| **host != admission.host);
        others.map(|(host, member)| (*host, member.address)).collect()
    }

    /// Listens to those from whom it hears all that is said in its networks.
    pub(crate) fn listen_to_others(&mut self) -> Result<(), Error> {
        let addresses = self.others();
        let present = self.present(&addresses);
        let wanted = sources(self.card.admission.host, &present, &self.dead, RELAY_THRESHOLD);
        let at = wanted.into_iter().map(|(host, wanted)| (host, (addresses[&host], wanted)));
        let Prober { side, trust, .. } = &self.prober;
        self.listeners.attend(at.collect(), |host, address| {
            let trusted = CaVerifier { trust: trust.clone(), host: Some(host) };
            Ok(RpcClient::new(address, side.client(Arc::new(trusted))?).keepalive(SYNC_KEEPALIVE))
        })
    }

    /// Which others are in this host's networks. Before managers have said it, any neighbour may be.
    fn present(&self, others: &BTreeMap<HostId, SocketAddr>) -> NetworkPeers {
        let view = &self.card.view;
        let is_there = |host: &&HostId| others.contains_key(host);
        let around = |vni| match view.present.as_ref().and_then(|present| present.get(vni)) {
            Some(hosts) => hosts.iter().filter(is_there).copied().collect(),
            None => others.keys().filter(is_there).copied().filter(|h| view.is_near(*h)).collect(),
        };
        let own = self.board.follow().borrow().clone().unwrap_or_default();
        own.networks.iter().map(|vni| (*vni, around(vni))).collect()
    }

    /// Looks after what has changed.
    pub(crate) async fn tend(&mut self) {
        self.follow_epoch().await;
        let done = async {
            self.listen().await?;
            let own = self.card.view.members.get(&self.card.admission.host);
            self.teller.see_to(&self.contact, self.own.as_ref(), own);
            self.follow_role().await?;
            self.renew_if_due()
        };
        let problem = done.await.err().map(|error| error.to_string());
        if let Some(error) = problem.as_ref().filter(|_| self.problem.is_none()) {
            tracing::error!(%error, "this host cannot perform its cluster role; retrying");
        }
        self.problem = problem;
        if self.is_news {
            match self.store() {
                Ok(()) => self.is_news = false,
                Err(error) => {
                    tracing::error!(%error, "cannot store the cluster state")
                }
            }
        }
    }

    /// Takes leave of the others. Who is alone just goes.
    pub(crate) async fn leave(&self) -> Result<(), Error> {
        let (host, view) = (self.card.admission.host, &self.card.view);
        if view.members.keys().eq([&host]) {
            return Ok(());
        }
        if self.is_manager() || view.keeping.contains(&host) {
            return Err(Error::Deciding);
        }
        self.envoy().change(Change::Dismiss(host)).await
    }

    /// Forgets that this host was a member. Another membership can begin then.
    pub(crate) async fn end(self) {
        let directory = self.directory.clone();
        self.stop().await;
        forget(&directory);
    }

    /// Stops all tasks and frees the port. This host stays a member.
    pub(crate) async fn stop(mut self) -> NodeCredentials {
        self.stop_raft().await;
        self.serving.shutdown().await;
        self.card
    }

    /// Examines this membership.
    pub(crate) fn health(&self) -> impl Future<Output = Health> + use<> {
        Health::of(self.card.clone(), self.prober.clone(), self.problem.clone())
    }

    /// What a recovery keeps of this membership.
    pub(crate) fn membership(&self) -> Membership<'_> {
        Membership { card: &self.card, status: &self.office.local }
    }

    fn start_supplier(&mut self) {
        let (client, at) = (Arc::clone(&self.contact.client), self.contact.managers.subscribe());
        let (asks, asked) = unbounded_channel();
        let papers = (Rc::clone(&self.book), Rc::clone(&self.board));
        let supply = AllocClient::new(RpcAllocTransport { client, at }, papers, asked);
        (self.asks, self.supplier) = (asks, JoinSet::new());
        self.supplier.spawn_local(supply.run(self.card.admission.host));
    }

    /// Gets this host's grants again and reports its networks, since a recovery may have missed both.
    fn review_grants(&mut self) {
        self.start_supplier();
        let (asks, told) = (self.asks.clone(), self.heard.0.clone());
        self.supplier.spawn_local(async move {
            loop {
                let (answered, answer) = oneshot::channel();
                let _ = asks.send((AllocRequest::Review, answered));
                if !matches!(answer.await, Ok(Err(_))) {
                    break;
                }
                sleep(FAILOVER_DELAY).await;
            }
            let _ = told.send(NodeEvent::Reviewed);
        });
    }

    fn store(&self) -> Result<(), Error> {
        self.card
            .store(&self.directory)
            .map_err(|error| Error::System(self.directory.clone(), error))
    }

    fn is_manager(&self) -> bool {
        let NodeCredentials { admission, view, .. } = &self.card;
        let known = view.members.get(&admission.host);
        known.map_or(admission.role, |member| member.role) == Role::Manager
    }

    /// Takes up what this host is by now, and where people say that managers are.
    pub(crate) async fn introduce(&mut self, own: NodeInfo, seeds: Vec<Seed>) -> Result<(), Error> {
        self.contact.seeds.send_replace([self.card.seeds.clone(), seeds].concat());
        let listen = own.listen;
        self.own = Some(own);
        if listen == self.card.listen {
            return Ok(());
        }
        // It listens there with the next look at what has changed.
        self.serving.shutdown().await;
        self.pulse = None;
        self.card.listen = listen;
        self.is_news = true;
        self.contact.managers.send_replace(self.managers());
        // Nothing comes any more to where it was.
        self.follow_managers();
        self.listeners.clear();
        self.listen_to_others()
    }

    fn follow_managers(&mut self) {
        self.follower = JoinSet::new();
        let (view, told) = (self.card.view.clone(), self.heard.0.clone());
        self.follower.spawn_local(self.contact.clone().follow(view, told));
    }

    /// Lets others ask, if they can't yet.
    async fn listen(&mut self) -> Result<(), Error> {
        if self.serving.is_empty() {
            let (listener, socket) = listener(self.card.listen).await?;
            let tls = self.prober.side.server(Arc::new(AcceptAnyClient))?;
            self.serving.spawn_local(serve(listener, tls, Rc::clone(&self.office)));
            let pulse =
                gossip_transport::start(self.card.admission.host, socket, self.heard.0.clone());
            let pulse = pulse.map_err(|error| Error::Port(self.card.listen, error))?;
            pulse.ask(self.known());
            self.pulse = Some(pulse);
        }
        Ok(())
    }

    /// Somebody who has managers do something for this host.
    pub(crate) fn envoy(&self) -> AdminClient {
        AdminClient {
            card: self.card.clone(),
            prober: self.prober.clone(),
            managers: self.contact.managers.subscribe(),
            client: Arc::clone(&self.contact.client),
        }
    }

    /// Asks the managers for something that is handed out once.
    pub(crate) fn ask(&self, ask: AllocRequest, answered: GrantSender) {
        // As long as this host is a member, somebody takes it.
        let _ = self.asks.send((ask, answered));
    }
}

/// Deletes the credentials and the Raft log in a state directory.
pub(crate) fn forget(directory: &Path) {
    Manager::forget(directory);
    if let Err(error) = NodeCredentials::remove(directory) {
        tracing::error!(%error,
            "cannot delete the cluster credentials; after a restart this host will act as a member \
             again");
    }
}

async fn listener(at: SocketAddr) -> Result<(TcpListener, UdpSocket), Error> {
    let both = async { Ok((TcpListener::bind(at).await?, UdpSocket::bind(at).await?)) };
    both.await.map_err(|error| Error::Port(at, error))
}
