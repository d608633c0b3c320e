//! The lifecycle of this host's membership, on the cluster thread: init, join, role changes,
//! certificate renewal and leave. It owns the RPC server, the session with the managers, record
//! sync, gossip and, on a manager, Raft.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use base::clock::since_epoch;
use base::service_thread::ServiceThread;
use base::tls::TlsEndpoint;
use config::{Seed, resolve_seeds};
use keys::Identity;
use rustls::client::ClientConfig;
use rustls::pki_types::CertificateDer;
use rustls::sign::CertifiedKey;
use tokio::net::{TcpListener, UdpSocket};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::admin_client::{AdminClient, secret};
use super::credentials::NodeCredentials;
use super::gossip_transport::{self, GossipConfig};
use super::record_sync::{SyncTasks, tell};
use super::rpc_handler::{Admission, ClusterRpcHandler, JoinRequest};
use super::session::{ManagerSession, NodeInfoReporter};
use super::thread::{Error, NodeInfo};
use crate::gossip::{self, Liveness};
use crate::ipam::allocator::AllocRequest;
use crate::ipam_client::client::{AllocClient, GrantSender, RpcAllocTransport};
use crate::ipam_client::grants::GrantStore;
use crate::pki::certificate::{Authority, HostClaims, LIFETIME, MAX_CLOCK_SKEW, der};
use crate::pki::token::Token;
use crate::pki::verifiers::{AcceptAnyClient, CaVerifier, TokenVerifier};
use crate::raft::manager::{self, Manager};
use crate::raft::transport::RaftTransport;
use crate::raft::view::View;
use crate::records::relays::{RELAY_THRESHOLD, sources};
use crate::records::replica::ReplicaStore;
use crate::records::signed_set::RecordSigner;
use crate::records::{self, LocalRecordsWatch};
use crate::rpc::client::RpcClient;
use crate::rpc::failover::{ask_any, ask_for};
use crate::rpc::paths::{JOIN_PATH, RENEW_PATH};
use crate::rpc::server::serve;
use crate::rpc::transport::PROTOCOL;
use crate::state::members::{Change, Member};
use crate::state::network_members::NetworkPeers;
use crate::state::version::VERSION;
use crate::{HostId, Role};

/// The interval between attempts to renew the certificate.
const RENEW_RETRY_INTERVAL: Duration = Duration::from_secs(10);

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
}

/// This host as a cluster member. Dropping it stops its tasks.
pub(crate) struct LocalNode {
    card: NodeCredentials,
    /// Whether it has changed since it was stored.
    is_news: bool,
    identity: Identity,
    directory: PathBuf,
    side: TlsEndpoint,
    heard: (UnboundedSender<NodeEvent>, UnboundedReceiver<NodeEvent>),
    /// What this host is by now, if it has said so since it started, and who tells managers.
    own: Option<NodeInfo>,
    teller: NodeInfoReporter,
    contact: ManagerSession,
    /// Who listens to managers.
    follower: JoinSet<()>,
    /// Who asks them.
    _supplier: JoinSet<()>,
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
    /// Whether people know why this host does not do its part.
    is_warned: bool,
}

impl LocalNode {
    /// Goes on as a member, who says of itself what is on the board, and has what is in the book.
    pub(crate) fn new(
        card: NodeCredentials,
        (identity, directory): (Identity, PathBuf),
        (board, book): (Rc<LocalRecordsWatch>, Rc<GrantStore>),
    ) -> Result<Self, Error> {
        let certified = certified(&card.admission, &identity)?;
        let pen = RecordSigner::new(card.admission.certificate.clone(), &certified)?;
        let side = TlsEndpoint::new(certified, PROTOCOL);
        let authority = der(&card.admission.authority)?;
        let client =
            side.client(Arc::new(CaVerifier { authority: authority.clone(), host: None }))?;
        let managers = watch::Sender::new(card.managers());
        let way = RpcAllocTransport { client: Arc::clone(&client), at: managers.subscribe() };
        let seeds = watch::Sender::new(card.seeds.clone());
        let contact = ManagerSession { client, managers, seeds };
        let ((asks, asked), mut supplier) = (unbounded_channel(), JoinSet::new());
        let supply = AllocClient::new(way, (book, Rc::clone(&board)), asked);
        supplier.spawn_local(supply.run(card.admission.host));
        let host = card.admission.host;
        let library = Rc::new(ReplicaStore::new(host, authority.clone(), pen, card.start));
        let office = Rc::new(ClusterRpcHandler::new(authority, Rc::clone(&library)));
        let heard = unbounded_channel();
        let listeners = SyncTasks::new(Rc::clone(&board), Rc::clone(&library), heard.0.clone());
        let view = card.view.clone();
        let mut member = Self {
            card,
            is_news: true,
            identity,
            directory,
            side,
            heard,
            own: None,
            teller: NodeInfoReporter::default(),
            contact,
            follower: JoinSet::new(),
            _supplier: supplier,
            asks,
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
            is_warned: false,
        };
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
        let certificate = authority.issue(
            self_signed_certificate(&identity),
            HostClaims { host, role },
            since_epoch(),
        )?;
        let admission =
            Admission { host, role, authority: authority.certificate.clone(), certificate };
        let card = NodeCredentials::new(admission, own.listen, own.listen);
        let mut founder = Self::new(card, (identity, directory), (board, book))?;
        founder.listen().await?;
        // Of a cluster that this host has left, or never came to found.
        Manager::forget(&founder.directory);
        let manager = founder.manage().await?;
        let NodeInfo { name, address, underlay, .. } = own;
        let fingerprint = founder.identity.fingerprint();
        let member = Member { name, role, address, underlay, fingerprint, version: VERSION };
        let secrets = [Role::Worker, Role::Manager].map(|role| (role, secret()));
        let change = Change::Found { authority, member, secrets: secrets.into() };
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
        let (admission, sponsor) = ask_for(&client, &sponsors, JOIN_PATH, &introduction).await?;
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
        GossipConfig { hosts: self.others(), ring: self.card.view.ring.clone() }
    }

    /// Where managers are: this host, and those that answer, come first.
    fn managers(&self) -> Vec<SocketAddr> {
        let (mut managers, others) = (self.card.managers(), self.others());
        let alive: Vec<_> = self.alive.iter().filter_map(|host| others.get(host)).collect();
        managers.sort_by_key(|at| *at != self.card.listen && !alive.contains(&at));
        managers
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
        let (side, authority) = (self.side.clone(), der(&self.card.admission.authority)?);
        self.listeners.attend(at.collect(), |host, address| {
            let trusted = CaVerifier { authority: authority.clone(), host: Some(host) };
            Ok(RpcClient::new(address, side.client(Arc::new(trusted))?))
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
        let done = async {
            self.listen().await?;
            let own = self.card.view.members.get(&self.card.admission.host);
            self.teller.see_to(&self.contact, self.own.as_ref(), own);
            self.follow_role().await
        };
        if let Err(error) = done.await {
            if !std::mem::replace(&mut self.is_warned, true) {
                tracing::error!(%error, "this host cannot perform its cluster role; retrying");
            }
        } else {
            self.is_warned = false;
        }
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
        self.envoy()?.change(Change::Dismiss(host)).await
    }

    /// Forgets that this host was a member. Another membership can begin then.
    pub(crate) async fn end(mut self) {
        self.resign();
        // With this, the port is free.
        self.serving.shutdown().await;
        if let Err(error) = NodeCredentials::remove(&self.directory) {
            tracing::error!(%error,
                "cannot delete the cluster credentials; after a restart this host will act as a \
                 member again");
        }
    }

    /// Is no manager any more.
    fn resign(&mut self) {
        self.office.appoint(None);
        self.managing.abort_all();
        Manager::forget(&self.directory);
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

    /// Does what its role is, and has a certificate that is good and says so.
    async fn follow_role(&mut self) -> Result<(), Error> {
        let role = if self.is_manager() { Role::Manager } else { Role::Worker };
        // Others count on a manager until they have agreed to do without it.
        let is_needed = self.card.view.keeping.contains(&self.card.admission.host);
        match self.office.manager() {
            None if role == Role::Manager || is_needed => _ = self.manage().await?,
            Some(_) if role == Role::Worker && !is_needed => self.resign(),
            Some(manager) => {
                if let Some(failure) = manager.failure() {
                    self.office.appoint(None);
                    self.managing.abort_all();
                    return Err(manager::Error::from(Box::new(failure)).into());
                }
            }
            None => {}
        }
        let (now, admitted) = (since_epoch(), self.card.admitted);
        // One from a time when the clock was ahead is not good yet.
        let is_old = now > admitted + LIFETIME / 2 || now + MAX_CLOCK_SKEW < admitted;
        if is_old || (role != self.card.admission.role && (role == Role::Manager || !is_needed)) {
            self.renew()?;
        }
        Ok(())
    }

    /// Gets another certificate. A manager issues its own; others ask for it, and are heard later.
    fn renew(&mut self) -> Result<(), Error> {
        let host = self.card.admission.host;
        let issue =
            |manager: Manager| manager.issue(self_signed_certificate(&self.identity), host).ok();
        let issued = self.office.manager().and_then(issue);
        // One that has just started may not know yet what it is.
        if let Some(admission) = issued.filter(|issued| issued.role == Role::Manager) {
            return self.show(admission);
        }
        while self.renewing.try_join_next().is_some() {}
        if self.renewing.is_empty() {
            let (client, managers) = (self.client(None)?, self.contact.managers.subscribe());
            let told = self.heard.0.clone();
            self.renewing.spawn_local(async move {
                match ask_any(&client, &managers, RENEW_PATH, &()).await {
                    Ok(admission) => _ = told.send(NodeEvent::Renewed(admission)),
                    Err(error) => tracing::warn!(%error, "cannot renew the cluster certificate"),
                }
                sleep(RENEW_RETRY_INTERVAL).await;
            });
        }
        Ok(())
    }

    /// Shows another certificate from now on.
    pub(crate) fn show(&mut self, admission: Admission) -> Result<(), Error> {
        let certified = certified(&admission, &self.identity)?;
        self.library.seal_by(RecordSigner::new(admission.certificate.clone(), &certified)?);
        self.side.show(certified);
        self.card =
            NodeCredentials { admitted: admission.issued(), admission, ..self.card.clone() };
        self.is_news = true;
        Ok(())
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
            let tls = self.side.server(Arc::new(AcceptAnyClient))?;
            self.serving.spawn_local(serve(listener, tls, Rc::clone(&self.office)));
            let pulse =
                gossip_transport::start(self.card.admission.host, socket, self.heard.0.clone());
            let pulse = pulse.map_err(|error| Error::Port(self.card.listen, error))?;
            pulse.ask(self.known());
            self.pulse = Some(pulse);
        }
        Ok(())
    }

    /// Begins to do a manager's part.
    async fn manage(&mut self) -> Result<Manager, Error> {
        let host = self.card.admission.host;
        let decides = self.card.view.deciding.contains(&host);
        let (side, authority) = (self.side.clone(), der(&self.card.admission.authority)?);
        let client = move |host| {
            let trusted = CaVerifier { authority: authority.clone(), host: Some(host) };
            side.client(Arc::new(trusted)).ok()
        };
        let wires = RaftTransport { client: Rc::new(client), places: self.office.places() };
        let manager = Manager::open(host, &self.directory, wires.clone(), decides).await?;
        self.office.appoint(Some(manager.clone()));
        let pre_vote = move |to, address, poll| wires.clone().pre_vote(to, address, poll);
        self.managing.spawn_local(manager.clone().keep_leader(pre_vote));
        self.managing.spawn_local(manager.clone().tend());
        self.managing.spawn_local(manager.clone().turn_keys());
        Ok(manager)
    }

    /// Somebody who has managers do something for this host.
    pub(crate) fn envoy(&self) -> Result<AdminClient, Error> {
        Ok(AdminClient {
            card: self.card.clone(),
            managers: self.contact.managers.subscribe(),
            client: self.client(None)?,
        })
    }

    /// Asks the managers for something that is handed out once.
    pub(crate) fn ask(&self, ask: AllocRequest, answered: GrantSender) {
        // As long as this host is a member, somebody takes it.
        let _ = self.asks.send((ask, answered));
    }

    /// For connections to this host, or to any manager.
    fn client(&self, host: Option<HostId>) -> Result<Arc<ClientConfig>, Error> {
        let authority = der(&self.card.admission.authority)?;
        Ok(self.side.client(Arc::new(CaVerifier { authority, host }))?)
    }
}

async fn listener(at: SocketAddr) -> Result<(TcpListener, UdpSocket), Error> {
    let both = async { Ok((TcpListener::bind(at).await?, UdpSocket::bind(at).await?)) };
    both.await.map_err(|error| Error::Port(at, error))
}

/// What this host shows of itself before it belongs to a cluster.
pub(crate) fn self_signed_certificate(identity: &Identity) -> &CertificateDer<'static> {
    &identity.certified.cert[0]
}

/// The cluster's certificate for this host, with the key of its own one.
pub(crate) fn certified(admission: &Admission, identity: &Identity) -> Result<CertifiedKey, Error> {
    let chain = vec![der(&admission.certificate)?, der(&admission.authority)?];
    let certified = CertifiedKey::new(chain, Arc::clone(&identity.certified.key));
    certified.keys_match()?;
    Ok(certified)
}
