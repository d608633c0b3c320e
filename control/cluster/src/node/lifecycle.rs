//! The lifecycle of this host's membership, on the cluster thread: init, join and
//! leave. It owns the RPC server, the session with the managers, record
//! sync, gossip and, on a manager, Raft.

mod manager_role;
mod renewal;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;

use base::tls::TlsEndpoint;
use config::{Seed, resolve_seeds};
use keys::Identity;
use tokio::net::{TcpListener, UdpSocket};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::sync::{oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::admin_client::{AdminClient, new_join_secrets};
use super::credentials::NodeCredentials;
use super::duplicate::{PROBE_TIMEOUT, has_duplicate_at};
use super::gossip_transport::{self, GossipConfig, GossipHandoff, GossipThread};
use super::health::Health;
use super::record_sync::{SyncTasks, send_records};
use super::rpc_handler::{Admission, JoinRequest, RpcHandler};
use super::rpc_server::serve;
use super::session::{ManagerSession, report_node_info};
use super::spawn_owned;
use super::status::{LocalStatus, MemberRpc};
use super::thread::{Error, NodeInfo};
use crate::epoch::Epoch;
use crate::gossip::{self, Liveness};
use crate::ipam::allocator::AllocRequest;
use crate::ipam_client::client::{AllocClient, Operation};
use crate::ipam_client::grants::GrantStore;
use crate::pki::certificate::{Authority, HostClaims};
use crate::pki::token::Token;
use crate::pki::verifiers::{AcceptAnyClient, TokenVerifier};
use crate::raft::manager::Manager;
use crate::raft::view::View;
use crate::records::relays::{RELAY_THRESHOLD, sync_sources};
use crate::records::replica::{ReplicaStore, SYNC_KEEPALIVE};
use crate::records::{self, LocalRecordsWatch};
use crate::rpc::paths::JOIN_PATH;
use crate::rpc::{ALPN_PROTOCOL, FAILOVER_DELAY, ManagerClient, RpcClient};
use crate::state::members::{Change, Member, addresses};
use crate::state::network_members::NetworkPeers;
use crate::state::version::{LEGACY_JOIN_VERSION, VERSION, version_to_report};
use crate::{HostId, Role};

pub(crate) use renewal::{certified_key, self_signed_certificate};

/// From this many workers on, managers send fewer gossip probes, which makes up for the CPU time
/// that they spend on Raft.
const MIN_PROBING_WORKERS: usize = 16;

#[derive(Debug)]
pub(crate) enum NodeEvent {
    View(View),
    Records(HostId, records::RemoteRecords),
    /// This host has joined or left a network.
    NetworksChanged,
    Liveness(gossip::LivenessChange),
    /// The total number of rejected gossip datagrams.
    GossipRejected(u64),
    Renewed(Admission),
    Dismissed,
    /// Another process with this host's identity is running at this address.
    Duplicate(SocketAddr),
    /// After a cluster recovery, this host's address blocks and ports were replaced with the list
    /// from the new managers.
    GrantsReplaced,
}

/// This host's identity, state directory, records and grants, which persist when it joins or leaves
/// a cluster.
#[derive(Clone)]
pub(crate) struct NodeResources {
    pub(crate) identity: Identity,
    pub(crate) directory: PathBuf,
    pub(crate) local_records: Rc<LocalRecordsWatch>,
    pub(crate) grants: Rc<GrantStore>,
    pub(crate) gossip: Rc<GossipHandoff>,
}

/// This host as a cluster member. Dropping it stops its tasks.
pub(crate) struct LocalNode {
    pub(super) credentials: NodeCredentials,
    needs_saving: bool,
    resources: NodeResources,
    member_rpc: MemberRpc,
    event_sender: UnboundedSender<NodeEvent>,
    pub(super) event_receiver: UnboundedReceiver<NodeEvent>,
    /// This host's current name and addresses, once the daemon has reported them.
    node_info: Option<NodeInfo>,
    session: ManagerSession,
    /// The queue of the allocation client, which runs for as long as this host is a member.
    pub(super) alloc_requests: UnboundedSender<Operation>,
    sync_tasks: SyncTasks,
    liveness: BTreeMap<HostId, Liveness>,
    pub(super) replica: Rc<ReplicaStore>,
    pub(super) handler: Rc<RpcHandler>,
    tasks: Tasks,
    /// When a newly issued certificate last showed that this host's clock disagrees with the
    /// leader's.
    clock_skew_seen_at: Option<Instant>,
    /// The address of the manager that announced a cluster recovery. It is tried first, until a
    /// view of the recovered cluster arrives.
    announced_manager: Option<SocketAddr>,
    reconcile_error: Option<String>,
}

#[derive(Default)]
struct Tasks {
    view_polling: JoinSet<()>,
    alloc_client: JoinSet<()>,
    /// The RPC server's task. It starts once the cluster port is bound.
    server: JoinSet<()>,
    gossip: Option<Arc<GossipThread>>,
    raft: JoinSet<()>,
    renewal: JoinSet<()>,
    /// The member entry that is being reported to the managers, and the task that reports it.
    report_task: Option<(Member, JoinSet<()>)>,
}

impl LocalNode {
    pub(crate) fn new(
        credentials: NodeCredentials,
        resources: NodeResources,
    ) -> Result<Self, Error> {
        let NodeResources { identity, local_records, grants, .. } = resources.clone();
        let member_rpc = credentials.member_rpc(&identity)?;
        let managers =
            ManagerClient::new(member_rpc.tls_for(None)?, credentials.manager_addresses());
        let seeds = watch::Sender::new(credentials.seeds.clone());
        let session = ManagerSession { managers, seeds, last_warning: Rc::default() };
        let signer = renewal::signer(&credentials.admission, &identity)?;
        let host = credentials.admission.host;
        let trust = member_rpc.trust.clone();
        let replica = Rc::new(ReplicaStore::new(host, trust, signer, credentials.boot_epoch));
        let status = LocalStatus::new(identity.fingerprint(), credentials.boot_epoch, grants);
        let handler = Rc::new(RpcHandler::new(member_rpc.clone(), Rc::clone(&replica), status));
        let (event_sender, event_receiver) = unbounded_channel();
        let sync_tasks = SyncTasks::new(local_records, Rc::clone(&replica), event_sender.clone());
        let view = credentials.view.clone();
        let mut node = Self {
            credentials,
            needs_saving: true,
            resources,
            member_rpc,
            event_sender,
            event_receiver,
            node_info: None,
            session,
            alloc_requests: unbounded_channel().0,
            sync_tasks,
            liveness: BTreeMap::new(),
            replica,
            handler,
            tasks: Tasks::default(),
            clock_skew_seen_at: None,
            announced_manager: None,
            reconcile_error: None,
        };
        node.start_alloc_client();
        node.apply_view(view)?;
        node.restart_view_polling();
        Ok(node)
    }

    /// Creates a cluster with this host as its only manager.
    pub(crate) async fn init(info: NodeInfo, resources: NodeResources) -> Result<Self, Error> {
        let authority = Authority::new()?;
        let claims = HostClaims { host: HostId(1), role: Role::Manager };
        let identity_cert = self_signed_certificate(&resources.identity);
        let admission = Admission::new(&authority, Epoch::default(), identity_cert, claims)?;
        let credentials = NodeCredentials::new(admission, info.listen, info.listen);
        let mut node = Self::new(credentials, resources)?;
        node.start_server().await?;
        // Deletes any Raft log left over from a previous cluster or from a failed `init`.
        Manager::delete_log(&node.resources.directory);
        let manager = node.start_raft().await?;
        let address = info.address;
        let member = info.into_manager_entry(&node.resources.identity);
        let change = Change::Found { authority, member, secrets: new_join_secrets() };
        manager.initialize(address, change).await?;
        node.store_credentials()?;
        Ok(node)
    }

    /// Joins the token's cluster through one of its managers.
    pub(crate) async fn join(
        info: NodeInfo,
        token: Token,
        seeds: Vec<Seed>,
        resources: NodeResources,
    ) -> Result<Self, Error> {
        let tls = TlsEndpoint::new(resources.identity.certified.as_ref().clone(), ALPN_PROTOCOL);
        let tls = tls.client(Arc::new(TokenVerifier(token.authority)))?;
        let NodeInfo { name, listen, address, underlay } = info;
        // Checks that the cluster port can be bound before the managers add this host as a member.
        drop((bind_rpc(listen).await?, bind_gossip(listen).await?));
        let request = JoinRequest {
            secret: token.secret,
            name,
            address,
            underlay,
            version: LEGACY_JOIN_VERSION,
            max_version: Some(VERSION),
        };
        let managers = ManagerClient::new(tls, resolve_seeds(&seeds).await?);
        let (admission, manager) = managers.call_mutating(JOIN_PATH, &request).await?;
        // Deletes any Raft log left over from a failed `init`.
        Manager::delete_log(&resources.directory);
        let credentials =
            NodeCredentials { seeds, ..NodeCredentials::new(admission, listen, manager) };
        let node = Self::new(credentials, resources)?;
        node.store_credentials()?;
        Ok(node)
    }

    pub(crate) fn apply_view(&mut self, view: View) -> Result<(), Error> {
        self.handler.set_view(view.clone());
        let changed_hosts = self.replica.set_peers(view.present.clone(), view.stays.clone());
        send_records(&self.replica, changed_hosts, &self.event_sender);
        self.member_rpc.trust.set_members(view.identities());
        let first_index = self.member_rpc.trust.epoch().first_log_index();
        self.announced_manager.take_if(|_| view.revision >= first_index);
        let has_new_member =
            view.members.keys().any(|host| !self.credentials.view.members.contains_key(host));
        self.credentials.view = view;
        self.needs_saving = true;
        // After a crash, the daemon awaits the records of the stored members only, and refuses what
        // it does not know.
        if has_new_member {
            self.store_changes();
        }
        let hosts = self.peer_addresses();
        self.liveness.retain(|host, state| *state == Liveness::Alive || hosts.contains_key(host));
        self.tasks.gossip.iter().for_each(|gossip| gossip.ask(self.gossip_config()));
        self.update_managers();
        self.update_sync_tasks()
    }

    fn gossip_config(&self) -> GossipConfig {
        let View { members, ring, .. } = &self.credentials.view;
        let worker_count = members.values().filter(|member| member.role == Role::Worker).count();
        let probes_slowly = self.is_manager() && worker_count >= MIN_PROBING_WORKERS;
        GossipConfig { hosts: self.peer_addresses(), keyring: ring.clone(), probes_slowly }
    }

    /// Updates the list of manager addresses to try, sorted so that this host and live managers
    /// come first.
    fn update_managers(&self) {
        let mut managers = self.credentials.manager_addresses();
        let peers = self.peer_addresses();
        let live_peers: Vec<_> =
            self.hosts_with_liveness(Liveness::Alive).filter_map(|h| peers.get(h)).collect();
        managers
            .sort_by_key(|addr| *addr != self.credentials.listen && !live_peers.contains(&addr));
        let managers = self.announced_manager.into_iter().chain(managers).collect();
        self.session.managers.addresses.send_replace(managers);
    }

    /// Records a peer's new liveness. If the peer has restarted, its sync connection is reopened,
    /// because the old one may hang.
    pub(crate) fn apply_liveness(&mut self, change: gossip::LivenessChange) -> Result<(), Error> {
        let gossip::LivenessChange { host, liveness, has_returned } = change;
        self.liveness.insert(host, liveness);
        if liveness != Liveness::Suspect {
            self.replica.set_dead(host, liveness == Liveness::Dead);
        }
        if has_returned {
            self.sync_tasks.abort_task(host);
        }
        self.update_managers();
        self.update_sync_tasks()
    }

    fn hosts_with_liveness(&self, state: Liveness) -> impl Iterator<Item = &HostId> {
        self.liveness.iter().filter(move |(_, actual)| **actual == state).map(|(host, _)| host)
    }

    fn peer_addresses(&self) -> BTreeMap<HostId, SocketAddr> {
        let NodeCredentials { admission, view, .. } = &self.credentials;
        addresses(&view.members).filter(|(host, _)| *host != admission.host).collect()
    }

    /// Starts and stops sync tasks, so that this host gets all records of its networks.
    pub(crate) fn update_sync_tasks(&mut self) -> Result<(), Error> {
        let peers = self.peer_addresses();
        let network_peers = self.network_peers(&peers);
        let dead_hosts = self.hosts_with_liveness(Liveness::Dead).copied().collect();
        let sources =
            sync_sources(self.host_id(), &network_peers, &dead_hosts, RELAY_THRESHOLD).into_iter();
        let sources = sources.map(|(host, subscriptions)| (host, (peers[&host], subscriptions)));
        self.sync_tasks.set_sources(sources.collect(), |host, address| {
            Ok(RpcClient::new(address, self.member_rpc.tls_for(Some(host))?)
                .with_keepalive(SYNC_KEEPALIVE))
        })
    }

    /// The peers in each of this host's networks. If the managers have not listed a network yet,
    /// every host that shares any network with this host is assumed to be in it.
    fn network_peers(&self, peers: &BTreeMap<HostId, SocketAddr>) -> NetworkPeers {
        let view = &self.credentials.view;
        let is_member = |host: &&HostId| peers.contains_key(host);
        let peers_of_vni = |vni| match view.present.as_ref().and_then(|present| present.get(vni)) {
            Some(hosts) => hosts.iter().filter(is_member).copied().collect(),
            None => peers.keys().copied().filter(|h| view.is_near(*h)).collect(),
        };
        let records = self.resources.local_records.subscribe().borrow().clone().unwrap_or_default();
        records.networks.iter().map(|vni| (*vni, peers_of_vni(vni))).collect()
    }

    /// Brings the recovery epoch, RPC listener, Raft role and certificate up to date, and stores
    /// the credentials if they changed.
    pub(crate) async fn reconcile(&mut self) {
        self.reconcile_epoch().await;
        let reconciliation = async {
            self.start_server().await?;
            self.reconcile_node_info();
            self.reconcile_role().await?;
            self.renew_if_due()
        };
        let failure = reconciliation.await.err().map(|error| error.to_string());
        if let Some(error) = failure.as_ref().filter(|_| self.reconcile_error.is_none()) {
            tracing::error!(%error, "this host cannot perform its cluster role; retrying");
        }
        self.reconcile_error = failure;
        self.store_changes();
    }

    /// Stores the credentials and the view if they have changed.
    pub(crate) fn store_changes(&mut self) {
        if self.needs_saving {
            let log_error =
                |error: &Error| tracing::error!(%error, "cannot store the cluster state");
            self.needs_saving = self.store_credentials().inspect_err(log_error).is_err();
        }
    }

    /// Reports this host's address and protocol version to the managers while their member entry
    /// for it is out of date.
    fn reconcile_node_info(&mut self) {
        let entry = self.credentials.view.members.get(&self.host_id());
        let update = self.node_info.as_ref().zip(entry).map(|(info, entry)| {
            let address = info.address;
            let underlay = info.underlay.clone();
            let version = version_to_report(entry, &self.credentials.view.members);
            Member { address, underlay, version, ..entry.clone() }
        });
        let update = update.filter(|update| Some(update) != entry);
        if update.as_ref() != self.tasks.report_task.as_ref().map(|(reported, _)| reported) {
            let task = update.clone().zip(entry).map(|(new, old)| self.spawn_report(new, old));
            self.tasks.report_task = update.zip(task);
        }
    }

    /// Starts a task that reports `member` to the managers, unless a clone of this host answers at
    /// the address in `entry`.
    fn spawn_report(&self, member: Member, entry: &Member) -> JoinSet<()> {
        let old_addr = entry.address;
        let rpc = MemberRpc { timeout: PROBE_TIMEOUT, ..self.member_rpc.clone() };
        let credentials = self.credentials.clone();
        let identity = self.resources.identity.clone();
        let session = self.session.clone();
        let events = self.event_sender.clone();
        spawn_owned(async move {
            let has_moved = old_addr != member.address;
            if has_moved && has_duplicate_at(old_addr, &rpc, &credentials, &identity).await {
                let _ = events.send(NodeEvent::Duplicate(old_addr));
            } else {
                report_node_info(session, member).await;
            }
        })
    }

    /// Asks the managers to remove this host. If it is the cluster's only member, no request is
    /// sent.
    pub(crate) async fn leave(&self) -> Result<(), Error> {
        let host = self.host_id();
        let view = &self.credentials.view;
        if view.members.keys().eq([&host]) {
            return Ok(());
        }
        if self.is_manager() || view.keeping.contains(&host) {
            return Err(Error::Deciding);
        }
        self.admin_client().submit_change(Change::Dismiss(host)).await.map(drop)
    }

    /// Stops all tasks and frees the port. This host stays a member.
    pub(crate) async fn stop(mut self) -> NodeCredentials {
        self.stop_raft().await;
        self.tasks.server.shutdown().await;
        self.credentials
    }

    pub(crate) fn health(&self) -> impl Future<Output = Health> + use<> {
        let last_error = self.reconcile_error.clone();
        Health::query_members(self.credentials.clone(), self.member_rpc.clone(), last_error)
    }

    fn start_alloc_client(&mut self) {
        let NodeResources { grants, local_records: records, .. } = self.resources.clone();
        let (sender, requests) = unbounded_channel();
        let client = AllocClient::new(self.session.managers.clone(), grants, records, requests);
        self.alloc_requests = sender;
        self.tasks.alloc_client = spawn_owned(client.run(self.host_id()));
    }

    /// Fetches this host's grants again and reports its networks, because a cluster recovery may
    /// have lost both.
    fn resync_grants(&mut self) {
        self.start_alloc_client();
        let alloc_requests = self.alloc_requests.clone();
        let events = self.event_sender.clone();
        self.tasks.alloc_client.spawn_local(async move {
            loop {
                let (reply_to, result) = oneshot::channel();
                let _ = alloc_requests.send((AllocRequest::Review, reply_to));
                if !matches!(result.await, Ok(Err(_))) {
                    break;
                }
                sleep(FAILOVER_DELAY).await;
            }
            let _ = events.send(NodeEvent::GrantsReplaced);
        });
    }

    fn store_credentials(&self) -> Result<(), Error> {
        let directory = &self.resources.directory;
        self.credentials.store(directory).map_err(|error| Error::System(directory.clone(), error))
    }

    pub(super) fn host_id(&self) -> HostId {
        self.credentials.admission.host
    }

    fn is_manager(&self) -> bool {
        let NodeCredentials { admission, view, .. } = &self.credentials;
        let entry = view.members.get(&admission.host);
        entry.map_or(admission.role, |member| member.role) == Role::Manager
    }

    pub(crate) async fn set_info(&mut self, info: NodeInfo, seeds: Vec<Seed>) -> Result<(), Error> {
        self.session.seeds.send_replace([self.credentials.seeds.clone(), seeds].concat());
        let listen = info.listen;
        self.node_info = Some(info);
        if listen == self.credentials.listen {
            return Ok(());
        }
        // Stops the RPC server. The next reconciliation restarts it on the new listen address.
        self.tasks.server.shutdown().await;
        self.tasks.gossip = None;
        self.credentials.listen = listen;
        self.needs_saving = true;
        self.update_managers();
        // Long polls opened from this host's old address would never get a response, so they are
        // restarted.
        self.restart_view_polling();
        self.sync_tasks.clear();
        self.update_sync_tasks()
    }

    fn restart_view_polling(&mut self) {
        let view = self.credentials.view.clone();
        let events = self.event_sender.clone();
        self.tasks.view_polling = spawn_owned(self.session.clone().poll_views(view, events));
    }

    /// Starts the RPC server and gossip, unless they are running.
    async fn start_server(&mut self) -> Result<(), Error> {
        if self.tasks.server.is_empty() {
            let listener = bind_rpc(self.credentials.listen).await?;
            let tls = self.member_rpc.tls.server(Arc::new(AcceptAnyClient))?;
            self.tasks.server.spawn_local(serve(listener, tls, Rc::clone(&self.handler)));
        }
        if self.tasks.gossip.is_none() && !self.resources.gossip.is_deferred.get() {
            self.start_gossip().await?;
        }
        Ok(())
    }

    async fn start_gossip(&mut self) -> Result<(), Error> {
        let socket = bind_gossip(self.credentials.listen).await?;
        let gossip = gossip_transport::start(self.host_id(), socket, self.event_sender.clone());
        let gossip = Arc::new(gossip.map_err(|error| Error::Port(self.credentials.listen, error))?);
        gossip.ask(self.gossip_config());
        self.resources.gossip.running.send_replace(Arc::downgrade(&gossip));
        self.tasks.gossip = Some(gossip);
        Ok(())
    }

    pub(crate) fn admin_client(&self) -> AdminClient {
        let credentials = self.credentials.clone();
        let member_rpc = self.member_rpc.clone();
        AdminClient { credentials, member_rpc, managers: self.session.managers.clone() }
    }
}

async fn bind_rpc(addr: SocketAddr) -> Result<TcpListener, Error> {
    TcpListener::bind(addr).await.map_err(|error| Error::Port(addr, error))
}

async fn bind_gossip(addr: SocketAddr) -> Result<UdpSocket, Error> {
    UdpSocket::bind(addr).await.map_err(|error| Error::Port(addr, error))
}
