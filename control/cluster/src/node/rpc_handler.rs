//! The handler of cluster RPCs, on the cluster thread: paths, authorization and dispatch. Every
//! member serves records; only managers serve the other requests.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::rc::Rc;
use std::time::Duration;

use base::clock::since_epoch;
use config::{Fingerprint, PeerConfig};
use keys::identity::fingerprint;
use rustls::pki_types::CertificateDer;
use serde::Serialize;
use tokio::sync::Notify;
use tokio::time::timeout;

use super::admission::{Admission, JoinRequest, new_join_secrets};
use super::duplicate;
use super::maintenance::Backup;
use super::rollback::{RevisionClaim, RollbackDetector};
use super::status::{LocalStatus, MemberRpc, STATUS_TIMEOUT, StatusRequest};
use crate::epoch::Epoch;
use crate::ipam::allocator::AllocRequest;
use crate::ipam::catalog::SwarmObject;
use crate::pki::certificate::{Authority, HostClaims, der};
use crate::pki::token::swarm_node_of;
use crate::pki::trust::Authenticated;
use crate::raft::manager::Manager;
use crate::raft::transport::HostAddresses;
use crate::raft::view::{Revision, View};
use crate::records::replica::ReplicaStore;
use crate::rpc::paths::*;
use crate::rpc::{Response, RpcError};
use crate::state::members::{Change, Member, addresses};
use crate::state::version::MIN_VERSION;
use crate::state::{RaftOperation, Reply, Request};
use crate::{HostId, Role};

/// A long poll for the cluster view waits at least `MIN_VIEW_POLL_WAIT`, and then times out at the
/// next multiple of this period.
pub(crate) const VIEW_POLL_PERIOD: Duration = Duration::from_secs(25);
const MIN_VIEW_POLL_WAIT: Duration = Duration::from_secs(5);
/// How long a leader has to confirm its quorum for a status request.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(2);

const BAD_TOKEN_MESSAGE: &str =
    "invalid join token: run `heddle cluster token` on a manager to get the current one";

#[derive(Debug, Clone)]
pub(crate) struct Caller {
    /// The authenticated cluster member, or the reason why its certificate was not accepted.
    pub(crate) peer: Result<Authenticated, String>,
    pub(crate) address: IpAddr,
    pub(crate) certificate: CertificateDer<'static>,
}

impl Caller {
    pub(crate) fn claims(&self) -> Option<HostClaims> {
        self.peer.as_ref().ok().map(|peer| peer.claims)
    }
}

pub(crate) struct RpcHandler {
    pub(super) member_rpc: MemberRpc,
    /// When notified, all member connections are closed, so that the members have to authenticate
    /// again.
    pub(super) disconnect_all: Notify,
    pub(crate) status: LocalStatus,
    pub(crate) rollback: RollbackDetector,
    replica: Rc<ReplicaStore>,
    pub(super) addresses: HostAddresses,
    pub(super) manager: RefCell<Option<Manager>>,
    /// The recovery epoch of the running manager's Raft log.
    epoch: Cell<Epoch>,
}

impl RpcHandler {
    pub(crate) fn new(
        member_rpc: MemberRpc,
        replica: Rc<ReplicaStore>,
        status: LocalStatus,
    ) -> Self {
        let (disconnect_all, rollback, addresses, manager, epoch) = Default::default();
        Self { member_rpc, disconnect_all, status, rollback, replica, addresses, manager, epoch }
    }

    /// Sets the view, whose members may sync records, and updates the addresses that have changed
    /// in it.
    pub(crate) fn set_view(&self, view: View) {
        let old_addrs: BTreeMap<_, _> =
            addresses(&self.status.view.replace(view).members).collect();
        let view = self.status.view.borrow();
        let moved_hosts =
            addresses(&view.members).filter(|(host, to)| old_addrs.get(host) != Some(to));
        self.addresses.borrow_mut().extend(moved_hosts);
    }

    pub(crate) fn set_manager(&self, manager: Manager, epoch: Epoch) {
        self.manager.replace(Some(manager));
        self.epoch.set(epoch);
        self.rollback.start_window();
    }

    pub(crate) fn manager(&self) -> Option<Manager> {
        self.manager.borrow().clone()
    }

    /// This host's Raft node, unless a cluster recovery has superseded its log or the log was
    /// rolled back.
    fn serving_manager(&self) -> Option<Manager> {
        let is_current_epoch = self.epoch.get() == self.member_rpc.trust.epoch();
        self.manager().filter(|_| is_current_epoch && self.rollback.lost_revision.get().is_none())
    }

    pub(super) fn is_member_address(&self, from: IpAddr) -> bool {
        addresses(&self.status.view.borrow().members).any(|(_, to)| to.ip() == from.to_canonical())
    }

    pub(super) async fn handle(&self, caller: &Caller, path: &str, body: &[u8]) -> Response {
        let is_manager = caller.claims().is_some_and(|claims| claims.role == Role::Manager);
        let is_member = |host| self.status.view.borrow().members.contains_key(&host);
        match (path, &caller.peer) {
            (RECORDS_PATH, Ok(peer)) if is_member(peer.claims.host) => {
                let request = serde_json::from_slice(body)?;
                encode_response(&self.replica.long_poll(peer.claims.host, &request).await)
            }
            (RECORDS_PATH, _) => Err(RpcError::refused("the caller is not a known cluster member")),
            (STATUS_PATH, Ok(peer)) => {
                let StatusRequest { manager, confirms_quorum, calls_back } =
                    serde_json::from_slice(body)?;
                if manager.is_some() && is_manager && peer.epoch == self.member_rpc.trust.epoch() {
                    self.status.announced_manager.set(manager);
                }
                let has_quorum = confirms_quorum && self.has_quorum().await;
                let ca_fingerprint = self.member_rpc.trust.ca_fingerprint();
                let mut status = self.status.get(ca_fingerprint, caller.address, has_quorum);
                if calls_back {
                    status.reached_requester = self.call_back(peer.claims.host).await;
                }
                encode_response(&status)
            }
            (KNOWN_VIEW_PATH, _) if is_manager => encode_response(&*self.status.view.borrow()),
            (MEMBER_ALLOCATIONS_PATH, _) if is_manager => {
                encode_response(&self.status.member_allocations())
            }
            (NODE_INFO_PATH, Ok(peer)) => {
                // The new address is used before Raft commits it, because managers that have moved
                // could otherwise never reach each other to commit.
                let Member { address, .. } = serde_json::from_slice(body)?;
                self.addresses.borrow_mut().insert(peer.claims.host, address);
                self.serve_as_manager(caller, path, body).await
            }
            _ => self.serve_as_manager(caller, path, body).await,
        }
    }

    /// Returns whether a member accepts a connection at its advertised address.
    async fn call_back(&self, host: HostId) -> Option<bool> {
        let address = self.status.view.borrow().members.get(&host)?.address;
        let reply = timeout(STATUS_TIMEOUT / 2, self.member_rpc.status(host, address)).await;
        let is_reachable = matches!(reply, Ok(Ok(_)));
        self.status.unreachable.record(host, is_reachable);
        Some(is_reachable)
    }

    async fn has_quorum(&self) -> bool {
        let Some(manager) = self.serving_manager() else { return false };
        matches!(timeout(QUORUM_TIMEOUT, manager.ensure_linearizable()).await, Ok(Ok(())))
    }

    /// Handles the RPCs that only a manager serves, such as joins, allocations and membership
    /// changes.
    async fn serve_as_manager(&self, caller: &Caller, path: &str, body: &[u8]) -> Response {
        let manager = self.serving_manager().ok_or_else(|| match path {
            // This refusal is final, so that a joining host reports it instead of retrying with
            // other managers.
            JOIN_PATH => RpcError::refused("the contacted host is not a manager of its cluster"),
            _ => RpcError::Elsewhere(None),
        })?;
        if path == JOIN_PATH {
            manager.ensure_linearizable().await?;
            let request = serde_json::from_slice(body)?;
            return encode_response(&manager.admit(caller, request, &self.member_rpc).await?);
        }
        let peer = caller.peer.clone().map_err(|reason| {
            RpcError::Refused(format!("only cluster members may make this request: {reason}"))
        });
        let Authenticated { claims: HostClaims { host, role }, epoch } = peer?;
        // These requests read the replicated state, so this manager first confirms that it is the
        // leader and up to date.
        if [RENEW_PATH, JOIN_SECRET_PATH, CHANGE_PATH, USAGE_PATH, BACKUP_PATH].contains(&path) {
            manager.ensure_linearizable().await?;
        }
        // A removed manager is told of its removal only after it has left the Raft membership.
        if manager.machine.state().roster.was_dismissed(host) && !manager.is_raft_member(host) {
            return Err(RpcError::Dismissed);
        }
        if role == Role::Manager
            && epoch == self.epoch.get()
            && let Some(response) = manager.handle_rpc(path, body).await
        {
            return response;
        }
        manager.serve_member(self, caller, host, path, body).await
    }
}

impl Manager {
    /// Admits a host that presents a valid join secret.
    async fn admit(
        &self,
        caller: &Caller,
        request: JoinRequest,
        member_rpc: &MemberRpc,
    ) -> Result<Admission, RpcError> {
        let role = self.machine.state().roster.role_for(&request.secret);
        let role = role.ok_or_else(|| RpcError::refused(BAD_TOKEN_MESSAGE))?;
        let JoinRequest { secret, name, address, underlay, max_version, .. } = request;
        if max_version < MIN_VERSION {
            return Err(RpcError::refused(
                "this cluster needs heddle 0.6.0 or later: upgrade first",
            ));
        }
        let version = max_version.min(self.machine.state().roster.max_member_version());
        let fingerprint = fingerprint(&caller.certificate);
        let member = Member { name, role, address, underlay, fingerprint, version };
        validate_member(&member)?;
        let known_host = self.machine.state().roster.known_by(fingerprint);
        if let Some(host) = known_host.filter(|host| self.is_raft_member(*host)) {
            return Err(RpcError::Refused(format!(
                "this host is still a manager of the cluster, as host {host}: remove it with \
                 `heddle cluster rm` on another manager first"
            )));
        }
        if let Some(host) = known_host
            && let Member { address: original, .. } = self.member(host)?
            && original != address
            && member_rpc.status(host, original).await.is_ok()
        {
            return Err(RpcError::Refused(duplicate::clone_error_message(original)));
        }
        let node = swarm_node_of(&secret);
        if let Some(node) = node.as_ref().filter(|_| known_host.is_none()) {
            self.remove_unreachable_members(node, member_rpc).await?;
        }
        let host = self.commit_change(Change::Admit(member)).await?;
        // The member is bound to its Docker swarm node first, so that no certificate exists for an
        // unbound member.
        if let Some(node) = node {
            self.propose(RaftOperation::Serve(Request::bind_swarm_node(host, node))).await?;
        }
        self.issue_admission(&caller.certificate, host)
    }

    /// Removes the unreachable members that are bound to a Docker swarm node. A node that has lost
    /// its state directory rejoins with a new identity, and its old member entry would block its
    /// name and address.
    async fn remove_unreachable_members(
        &self,
        node: &SwarmObject,
        member_rpc: &MemberRpc,
    ) -> Result<(), RpcError> {
        let members = self.machine.state().members_on_node(node);
        let statuses = member_rpc.statuses(members.clone()).await;
        for (host, _) in members.into_iter().filter(|(host, _)| !statuses.contains_key(host)) {
            self.protect_last_voter(&Change::Dismiss(host))?;
            self.commit_change(Change::Dismiss(host)).await?;
            tracing::info!(%host, "cluster host removed: its swarm node joins with a new identity");
        }
        Ok(())
    }

    fn member(&self, host: HostId) -> Result<Member, RpcError> {
        let not_a_member =
            || RpcError::Refused(format!("host {host} is not a member of the cluster"));
        self.machine.state().roster.members().get(&host).cloned().ok_or_else(not_a_member)
    }

    async fn commit_change(&self, change: Change) -> Result<HostId, RpcError> {
        match self.propose(RaftOperation::Change(change)).await? {
            Reply::Changed(changed) => changed.map_err(RpcError::refused),
            _ => Err(RpcError::refused("unexpected reply from the managers")),
        }
    }

    /// Issues a certificate for the public key of `peer_cert`, with the host's current role.
    pub(crate) fn issue_admission(
        &self,
        peer_cert: &CertificateDer<'_>,
        host: HostId,
    ) -> Result<Admission, RpcError> {
        let state = self.machine.state();
        let claims = HostClaims { host, role: self.member(host)?.role };
        let no_ca_error = || RpcError::refused("the cluster is not initialized yet");
        let authority = state.roster.authority().ok_or_else(no_ca_error)?;
        Admission::new(authority, state.roster.epoch, peer_cert, claims).map_err(RpcError::refused)
    }

    /// Replaces the CA and the join secrets, because every former manager knows them.
    async fn rotate_ca(&self, host: HostId) -> Result<Fingerprint, RpcError> {
        let authority = Authority::new().map_err(RpcError::refused)?;
        let new_fingerprint = fingerprint(&der(&authority.certificate).map_err(RpcError::refused)?);
        let member = self.member(host)?;
        self.commit_change(Change::Found { authority, member, secrets: new_join_secrets() })
            .await?;
        Ok(new_fingerprint)
    }

    /// Refuses to remove or demote the only Raft voter. Other managers may exist, but still be
    /// non-voting learners.
    fn protect_last_voter(&self, change: &Change) -> Result<(), RpcError> {
        let (Change::Dismiss(host) | Change::Appoint { host, role: Role::Worker }) = change else {
            return Ok(());
        };
        if self.machine.view().deciding.iter().eq([host]) {
            return Err(RpcError::Refused(format!(
                "host {host} is the only voting manager: wait until another manager has caught up"
            )));
        }
        Ok(())
    }

    /// Checks the permissions of the requesting host against the current state.
    async fn authorize(&self, Request { host, requests, .. }: &Request) -> Result<(), RpcError> {
        if !requests.iter().any(AllocRequest::needs_permission) {
            return Ok(());
        }
        self.ensure_caught_up().await?;
        for request in requests {
            self.machine.latest_view().authorize(*host, request).map_err(RpcError::refused)?;
            // Such a change could replace a definition that is committed after this check.
            if let AllocRequest::Catalog(change) = request
                && change.expected_revision() > Some(self.machine.state().revision())
            {
                return Err(RpcError::refused(
                    "the change expects a revision that does not exist yet",
                ));
            }
        }
        Ok(())
    }

    async fn serve_member(
        &self,
        handler: &RpcHandler,
        caller: &Caller,
        host: HostId,
        path: &str,
        body: &[u8],
    ) -> Response {
        // The caller's role is read from the member table, because the role in its certificate may
        // be outdated.
        let Member { role, address, .. } = self.member(host)?;
        let is_manager = role == Role::Manager;
        let refuse = |reason: &str| Err(RpcError::refused(reason));
        let refuse_worker = |action: &str| refuse(&format!("only managers may {action}"));
        match path {
            VIEW_PATH => {
                let revision: Revision = serde_json::from_slice(body)?;
                let claim = RevisionClaim { host, address, revision: revision.general };
                handler.rollback.check(self, &handler.member_rpc, claim).await?;
                let update = self.machine.next(host, revision);
                encode_response(&timeout(view_poll_timeout(since_epoch()), update).await.ok())
            }
            USAGE_PATH => encode_response(&self.machine.state().allocations.usage()),
            RENEW_PATH => encode_response(&self.issue_admission(&caller.certificate, host)?),
            ALLOCATE_PATH => {
                let request: Request = serde_json::from_slice(body)?;
                if request.host != host {
                    return refuse("a host may only request allocations for itself");
                }
                if !request.is_bounded() {
                    return refuse(
                        "the request exceeds the cluster's limits or contains an invalid name",
                    );
                }
                self.authorize(&request).await?;
                let operation = self.machine.state().operation_for(request);
                encode_response(&self.propose(operation.map_err(RpcError::refused)?).await?)
            }
            NODE_INFO_PATH => {
                let member = serde_json::from_slice(body)?;
                validate_member(&member)?;
                encode_response(&self.commit_change(Change::Update { host, member }).await?)
            }
            CHANGE_PATH => {
                let change: Change = serde_json::from_slice(body)?;
                if !is_manager && change != Change::Dismiss(host) {
                    return refuse_worker("change the cluster's membership or settings");
                }
                self.protect_last_voter(&change)?;
                encode_response(&self.commit_change(change).await?)
            }
            ROTATE_KEYS_PATH if !is_manager => refuse_worker("rotate the cluster's keys"),
            ROTATE_KEYS_PATH => encode_response(&self.rotate_gossip_keys(true).await?),
            ROTATE_CA_PATH if !is_manager => refuse_worker("rotate the CA"),
            ROTATE_CA_PATH => encode_response(&self.rotate_ca(host).await?),
            BACKUP_PATH if !is_manager => refuse_worker("back up the cluster"),
            BACKUP_PATH => encode_response(&Backup::from_state(&self.machine.state())?),
            JOIN_SECRET_PATH if !is_manager => refuse_worker("read the cluster's join tokens"),
            JOIN_SECRET_PATH => {
                let role = serde_json::from_slice(body)?;
                encode_response(&self.machine.state().roster.secret(role))
            }
            _ => refuse("unknown request: the hosts may run different versions of heddle"),
        }
    }
}

/// The timeout of a long poll that starts at the Unix time `now`. Timeouts are aligned across all
/// polls and managers, so that a manager wakes once per period instead of twice per member.
fn view_poll_timeout(now: Duration) -> Duration {
    let offset_ns = (now + MIN_VIEW_POLL_WAIT).as_nanos() % VIEW_POLL_PERIOD.as_nanos();
    MIN_VIEW_POLL_WAIT + VIEW_POLL_PERIOD
        - Duration::from_nanos(offset_ns.try_into().unwrap_or_default())
}

fn encode_response(response: &impl Serialize) -> Response {
    Ok(serde_json::to_vec(response)?)
}

/// Checks that a member's name, addresses and fingerprint form a valid `[[peer]]` configuration for
/// other hosts.
pub(crate) fn validate_member(member: &Member) -> Result<(), RpcError> {
    PeerConfig::from_json(member.as_peer()).map(drop).map_err(|problems| {
        RpcError::Refused(format!(
            "the host is not valid as a peer: {}",
            base::join_errors(&problems)
        ))
    })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Instant;

    use base::tls::TlsEndpoint;
    use keys::Identity;
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    use rustix::time::{ClockId, clock_gettime};
    use tokio::net::TcpListener;
    use tokio::sync::watch;
    use tokio::task::spawn_local;
    use tokio::time::sleep;

    use super::*;
    use crate::fuzz::new_replica;
    use crate::ipam_client::grants::GrantStore;
    use crate::node::admission::{certified_key, self_signed_certificate};
    use crate::node::rpc_server::serve;
    use crate::pki::trust::ClusterTrust;
    use crate::pki::verifiers::AcceptAnyClient;
    use crate::records::LocalRecords;
    use crate::records::relays::{RELAY_THRESHOLD, RecordScope, Subscriptions};
    use crate::records::replica::sync_from;
    use crate::rpc::{ALPN_PROTOCOL, RpcClient};
    use crate::testing::{AUTHORITY, member, record, run_local};

    const HOST_COUNT: usize = RELAY_THRESHOLD;
    const IDLE_TIME: Duration = Duration::from_secs(60);

    #[test]
    fn long_poll_timeouts_are_aligned_to_the_poll_period_after_a_minimum_wait() {
        let unix_time = |millis: u64| 1_000 * VIEW_POLL_PERIOD + Duration::from_millis(millis);
        for (start, end) in [(0, 25_000), (67, 25_000), (19_999, 25_000), (24_999, 50_000)] {
            assert_eq!(unix_time(start) + view_poll_timeout(unix_time(start)), unix_time(end));
        }
    }

    fn local_records(endpoints: u32) -> LocalRecords {
        let records = (0..endpoints).map(|n| record(5000, format!("web-{n}"), n)).collect();
        LocalRecords { records, networks: [5000].into() }
    }

    fn resident_bytes() -> usize {
        let statm = std::fs::read_to_string("/proc/self/statm").unwrap();
        4096 * statm.split(' ').nth(1).unwrap().parse::<usize>().unwrap()
    }

    fn cpu_time() -> Duration {
        clock_gettime(ClockId::ProcessCPUTime).try_into().unwrap()
    }

    /// Measures the cost of sync in the largest network without relays. Run it alone: `cargo test
    /// --release -p cluster --lib measure_memory_and_cpu_of_record_sync -- --ignored --nocapture`.
    #[test]
    #[ignore = "it measures, for more than a minute"]
    fn measure_memory_and_cpu_of_record_sync_in_the_largest_full_mesh() {
        let fd_limit = getrlimit(Resource::Nofile);
        setrlimit(Resource::Nofile, Rlimit { current: fd_limit.maximum, ..fd_limit }).unwrap();
        run_local(async {
            let directory = tempfile::tempdir().unwrap();
            let identity = Identity::open(directory.path()).unwrap();
            let trust = ClusterTrust::from(der(&AUTHORITY.certificate).unwrap());
            let member_rpc = |host| {
                let claims = HostClaims { host, role: Role::Worker };
                let identity_cert = self_signed_certificate(&identity);
                let admission =
                    Admission::new(&AUTHORITY, Epoch(0), identity_cert, claims).unwrap();
                let tls =
                    TlsEndpoint::new(certified_key(&admission, &identity).unwrap(), ALPN_PROTOCOL);
                MemberRpc { tls, trust: trust.clone(), timeout: IDLE_TIME }
            };
            let new_replica = |host| Rc::new(new_replica(&AUTHORITY, host, 1));
            let host = HostId(1);
            let server = new_replica(host);
            server.publish(local_records(100));
            let grants = Rc::new(GrantStore::open(directory.path().to_owned()).unwrap());
            let status = LocalStatus::new(identity.fingerprint(), 1, grants);
            let handler = Rc::new(RpcHandler::new(member_rpc(host), Rc::clone(&server), status));
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let address = listener.local_addr().unwrap();
            let peers: Vec<_> = (2..).map(HostId).take(HOST_COUNT).collect();
            let entry = Member { address, ..member(1, Role::Worker) };
            let members = peers.iter().chain([&host]).map(|host| (*host, entry.clone())).collect();
            handler.set_view(View { members, ..View::default() });
            let tls_config = handler.member_rpc.tls.server(Arc::new(AcceptAnyClient)).unwrap();
            spawn_local(serve(listener, tls_config, handler));
            let (baseline, started) = (resident_bytes(), Instant::now());
            let updates = Rc::new(Cell::new(0));
            for peer in peers {
                let client = RpcClient::new(address, member_rpc(peer).tls_for(Some(host)).unwrap());
                let store = new_replica(peer);
                store.publish(local_records(0));
                let updates = Rc::clone(&updates);
                let (sender, subscriptions) =
                    watch::channel(Subscriptions::from([(5000, RecordScope::Own)]));
                spawn_local(async move {
                    let _sender = sender;
                    let on_records = |_, _| updates.set(updates.get() + 1);
                    sync_from(host, client, &store, subscriptions, on_records).await;
                });
            }
            let wait_for_updates = async |times: usize| {
                while updates.get() < times * HOST_COUNT {
                    sleep(Duration::from_millis(1)).await;
                }
            };
            wait_for_updates(1).await;
            println!("figure: {HOST_COUNT} hosts have synced after {:.2?}", started.elapsed());
            let bytes_per_host = (resident_bytes() - baseline) / HOST_COUNT;
            println!("figure: both ends of a connection take {bytes_per_host} B");
            let baseline = cpu_time();
            sleep(IDLE_TIME).await;
            println!("figure: idling for {IDLE_TIME:?} takes {:.2?} of CPU", cpu_time() - baseline);
            let (baseline, started) = (cpu_time(), Instant::now());
            server.publish(local_records(101));
            wait_for_updates(2).await;
            let (time, cpu) = (started.elapsed(), cpu_time() - baseline);
            println!("figure: a change reaches all after {time:.2?}, for {cpu:.2?} of CPU");
        });
    }
}
