//! The state that all parts of a member share: its credentials and view, and the tasks that follow
//! the view, which are view polling, record sync and the allocation client.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::rc::Rc;

use keys::Identity;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio::sync::{oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::gossip::{self, Liveness};
use crate::ipam::allocator::AllocRequest;
use crate::ipam_client::client::{AllocClient, Operation};
use crate::ipam_client::grants::GrantStore;
use crate::node::admin_client::AdminClient;
use crate::node::admission::signer;
use crate::node::credentials::NodeCredentials;
use crate::node::error::Error;
use crate::node::event::NodeEvent;
use crate::node::gossip_transport::GossipHandoff;
use crate::node::record_sync::{SyncTasks, send_records};
use crate::node::rpc_handler::RpcHandler;
use crate::node::session::ManagerSession;
use crate::node::spawn_owned;
use crate::node::status::{LocalStatus, MemberRpc};
use crate::node::unreachable::Unreachable;
use crate::raft::view::View;
use crate::records::LocalRecordsWatch;
use crate::records::relays::{RELAY_THRESHOLD, sync_sources};
use crate::records::replica::{ReplicaStore, SYNC_KEEPALIVE};
use crate::rpc::{FAILOVER_DELAY, ManagerClient, RpcClient};
use crate::state::members::addresses;
use crate::state::network_members::NetworkPeers;
use crate::{HostId, Role};

/// This host's identity, state directory, records and grants, which persist when it joins or leaves
/// a cluster.
#[derive(Clone)]
pub(crate) struct NodeResources {
    pub(crate) identity: Identity,
    pub(crate) directory: PathBuf,
    pub(crate) local_records: Rc<LocalRecordsWatch>,
    pub(crate) grants: Rc<GrantStore>,
    pub(crate) gossip: Rc<GossipHandoff>,
    pub(crate) unreachable: Unreachable,
}

/// What this host knows as a member, and its clients of other hosts. Dropping it stops their tasks.
pub(crate) struct NodeState {
    pub(crate) credentials: NodeCredentials,
    pub(super) needs_saving: bool,
    pub(crate) resources: NodeResources,
    pub(super) member_rpc: MemberRpc,
    pub(super) event_sender: UnboundedSender<NodeEvent>,
    pub(super) session: ManagerSession,
    /// The queue of the allocation client, which runs for as long as this host is a member.
    pub(crate) alloc_requests: UnboundedSender<Operation>,
    pub(super) sync_tasks: SyncTasks,
    liveness: BTreeMap<HostId, Liveness>,
    pub(crate) replica: Rc<ReplicaStore>,
    pub(crate) handler: Rc<RpcHandler>,
    view_polling: JoinSet<()>,
    alloc_client: JoinSet<()>,
    _nat_check: JoinSet<()>,
    /// The address of the manager that announced a cluster recovery. It is tried first, until a
    /// view of the recovered cluster arrives.
    pub(super) announced_manager: Option<SocketAddr>,
}

impl NodeState {
    pub(super) fn new(
        credentials: NodeCredentials,
        resources: NodeResources,
        event_sender: UnboundedSender<NodeEvent>,
    ) -> Result<Self, Error> {
        let NodeResources { identity, local_records, grants, .. } = resources.clone();
        let member_rpc = credentials.member_rpc(&identity)?;
        let managers =
            ManagerClient::new(member_rpc.tls_for(None)?, credentials.manager_addresses());
        let seeds = watch::Sender::new(credentials.seeds.clone());
        let session = ManagerSession { managers, seeds, last_warning: Rc::default() };
        let signer = signer(&credentials.admission, &identity)?;
        let host = credentials.admission.host;
        let trust = member_rpc.trust.clone();
        let replica = Rc::new(ReplicaStore::new(host, trust, signer, credentials.boot_epoch));
        let (alloc_requests, requests) = unbounded_channel();
        let client = AllocClient::new(
            session.managers.clone(),
            Rc::clone(&grants),
            Rc::clone(&local_records),
            requests,
        );
        let mut status = LocalStatus::new(identity.fingerprint(), credentials.boot_epoch, grants);
        status.unreachable = resources.unreachable.clone();
        let handler = Rc::new(RpcHandler::new(member_rpc.clone(), Rc::clone(&replica), status));
        let sync_tasks = SyncTasks::new(local_records, Rc::clone(&replica), event_sender.clone());
        let view = credentials.view.clone();
        let mut node = Self {
            credentials,
            needs_saving: true,
            resources,
            member_rpc,
            event_sender,
            session,
            alloc_requests,
            sync_tasks,
            liveness: BTreeMap::new(),
            replica,
            _nat_check: spawn_owned(Rc::clone(&handler).check_own_nat(host)),
            handler,
            view_polling: JoinSet::new(),
            alloc_client: spawn_owned(client.run(host)),
            announced_manager: None,
        };
        node.apply_view(view)?;
        node.restart_view_polling();
        Ok(node)
    }

    pub(crate) fn host_id(&self) -> HostId {
        self.credentials.admission.host
    }

    pub(super) fn is_manager(&self) -> bool {
        let NodeCredentials { admission, view, .. } = &self.credentials;
        let entry = view.members.get(&admission.host);
        entry.map_or(admission.role, |member| member.role) == Role::Manager
    }

    pub(super) fn peer_addresses(&self) -> BTreeMap<HostId, SocketAddr> {
        let NodeCredentials { admission, view, .. } = &self.credentials;
        addresses(&view.members).filter(|(host, _)| *host != admission.host).collect()
    }

    pub(crate) fn admin_client(&self) -> AdminClient {
        let credentials = self.credentials.clone();
        let member_rpc = self.member_rpc.clone();
        AdminClient { credentials, member_rpc, managers: self.session.managers.clone() }
    }

    pub(super) fn apply_view(&mut self, view: View) -> Result<(), Error> {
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
        self.update_managers();
        self.update_sync_tasks()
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

    /// Changes the listen address, and reopens the connections to other hosts.
    pub(super) fn set_listen(&mut self, listen: SocketAddr) -> Result<(), Error> {
        self.credentials.listen = listen;
        self.needs_saving = true;
        self.update_managers();
        // Long polls opened from this host's old address would never get a response, so they are
        // restarted.
        self.restart_view_polling();
        self.sync_tasks.clear();
        self.update_sync_tasks()
    }

    /// Updates the list of manager addresses to try, sorted so that this host and live managers
    /// come first.
    pub(super) fn update_managers(&self) {
        let mut managers = self.credentials.manager_addresses();
        let peers = self.peer_addresses();
        let live_peers: Vec<_> =
            self.hosts_with_liveness(Liveness::Alive).filter_map(|h| peers.get(h)).collect();
        managers
            .sort_by_key(|addr| *addr != self.credentials.listen && !live_peers.contains(&addr));
        let managers = self.announced_manager.into_iter().chain(managers).collect();
        self.session.managers.addresses.send_replace(managers);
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

    pub(super) fn restart_view_polling(&mut self) {
        let view = self.credentials.view.clone();
        let events = self.event_sender.clone();
        self.view_polling = spawn_owned(self.session.clone().poll_views(view, events));
    }

    /// Fetches this host's grants again and reports its networks, because a cluster recovery may
    /// have lost both. The allocation client goes on, since a command may be waiting for it.
    pub(super) fn resync_grants(&mut self) {
        let alloc_requests = self.alloc_requests.clone();
        let events = self.event_sender.clone();
        self.alloc_client.spawn_local(async move {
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

    /// Stores the credentials and the view if they have changed.
    pub(crate) fn store_changes(&mut self) {
        if self.needs_saving {
            let log_error =
                |error: &Error| tracing::error!(%error, "cannot store the cluster state");
            self.needs_saving = self.store_credentials().inspect_err(log_error).is_err();
        }
    }

    pub(super) fn store_credentials(&self) -> Result<(), Error> {
        let directory = &self.resources.directory;
        self.credentials.store(directory).map_err(|error| Error::System(directory.clone(), error))
    }

    fn hosts_with_liveness(&self, state: Liveness) -> impl Iterator<Item = &HostId> {
        self.liveness.iter().filter(move |(_, actual)| **actual == state).map(|(host, _)| host)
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
}
