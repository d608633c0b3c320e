//! Recovery from a lost quorum: builds the first state of a new epoch from a backup or from this
//! host's Raft log, and from what the reachable members know.
//!
//! Nothing changes on any host until that state is on disk. Other hosts then learn of the epoch
//! from the new manager's certificate.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use base::clock::since_epoch;
use base::files::Directory;
use keys::Identity;

use super::admission::{Admission, self_signed_certificate};
use super::command::NodeInfo;
use super::credentials::{NodeCredentials, boot_epoch_after};
use super::error::Error;
use super::lifecycle::{NodeResources, NodeState};
use super::maintenance::{MaintenanceError, Recovered};
use super::status::{MemberRpc, Status, StatusRequest};
use crate::epoch::Epoch;
use crate::pki::certificate::HostClaims;
use crate::raft::log_store::LogStore;
use crate::raft::manager::FILE_NAME;
use crate::raft::restart;
use crate::raft::set_aside::replace_log;
use crate::rpc::RpcError;
use crate::rpc::paths::{MEMBER_ALLOCATIONS_PATH, STATUS_PATH};
use crate::state::State;
use crate::state::members::{Member, addresses};
use crate::state::recovery::MemberAllocations;
use crate::state::seal::Issuer;
use crate::state::view::View;
use crate::{HostId, Role};

/// The temporary file name of the recovered Raft log, until it is renamed to replace the old log.
const STAGED_FILE_NAME: &str = "managers.redb.new";

/// A prepared recovery: the new Raft log is written to a temporary file, but is not in use yet.
pub(crate) struct StagedRecovery {
    credentials: NodeCredentials,
    /// The members that have not answered, with their names.
    pub(crate) unreachable: BTreeMap<HostId, String>,
}

impl StagedRecovery {
    /// Updates `state` with what the reachable members report, and writes it to a temporary Raft
    /// log.
    pub(crate) async fn prepare(
        mut state: State,
        info: NodeInfo,
        previous: Option<&NodeState>,
        NodeResources { identity, directory, .. }: &NodeResources,
    ) -> Result<Self, MaintenanceError> {
        let survey =
            MemberSurvey::new(&state, &info, previous.map(|node| &node.credentials), identity)?;
        let allocations = survey.merge_member_state(&mut state, previous).await?;
        let epoch = survey.member_rpc.trust.epoch().next(since_epoch());
        let listen = info.listen;
        let address = info.address;
        let member = info.into_manager_entry(identity);
        let host = state.begin_epoch(epoch, member, &allocations)?;

        // A staged log may remain from a failed attempt.
        let _ = directory.remove(STAGED_FILE_NAME);
        let log = LogStore::open(&directory.join(STAGED_FILE_NAME))?;
        let view = restart::init_recovered_log(&log, &state, host, address).await?;
        let unresponsive =
            view.members.iter().filter(|(h, _)| **h != host && !allocations.contains_key(h));
        let unreachable = unresponsive.map(|(host, member)| (*host, member.name.clone())).collect();
        let admission = new_admission(&state, epoch, host, identity)?;
        let mut credentials = NodeCredentials::new(admission, listen, listen);
        credentials.view = view;
        if let Some(NodeState { credentials: old, .. }) = previous {
            credentials.seeds.clone_from(&old.seeds);
            credentials.boot_epoch = boot_epoch_after(old.boot_epoch);
        }
        Ok(Self { credentials, unreachable })
    }

    /// Replaces the Raft log with the staged one, sets the old one aside, and stores the new
    /// credentials. Raft must not be running.
    pub(crate) fn commit(self, directory: &Path) -> Result<(NodeCredentials, Recovered), Error> {
        let Self { credentials, unreachable } = self;
        let rename_result = replace_log(directory, STAGED_FILE_NAME, credentials.epoch);
        let store_result = rename_result.and_then(|()| credentials.store(directory));
        store_result.map_err(|error| Error::System(directory.to_owned(), error))?;
        let unreachable = unreachable.into_values().collect();
        let recovered = Recovered { epoch: credentials.epoch.0, unreachable };
        Ok((credentials, recovered))
    }
}

/// The replicated state that results from replaying this host's whole Raft log.
pub(crate) fn replay_log(node: &NodeState) -> Result<State, MaintenanceError> {
    let path = node.resources.directory.join(FILE_NAME);
    let log = match node.handler.manager() {
        Some(manager) => manager.machine.log.clone(),
        None if path.exists() => LogStore::open(&path)?,
        None => return Err(MaintenanceError::NoLog),
    };
    Ok(restart::replay(&log)?)
}

/// Queries the members before a recovery. It presents a manager certificate of the old epoch, so
/// that no host adopts the new epoch yet.
struct MemberSurvey {
    member_rpc: MemberRpc,
    /// The hosts to query: the members in the state being recovered, and those in this host's last
    /// cluster view.
    hosts: BTreeMap<HostId, Member>,
}

impl MemberSurvey {
    fn new(
        state: &State,
        info: &NodeInfo,
        previous: Option<&NodeCredentials>,
        identity: &Identity,
    ) -> Result<Self, MaintenanceError> {
        let (host, epoch) = previous.map(|old| (old.admission.host, old.epoch)).unwrap_or_default();
        let admission = new_admission(state, epoch.max(state.roster.epoch), host, identity)?;
        if let Some(credentials) = previous {
            // A different CA is acceptable if this host is a member of the recovered state and has
            // merely missed a CA rotation.
            let missed_ca_rotation = state.roster.known_by(identity.fingerprint()) == Some(host)
                && credentials.view.revision <= state.view_revision;
            if credentials.admission.authority != admission.authority && !missed_ca_rotation {
                return Err(MaintenanceError::OtherAuthority);
            }
        }
        let mut credentials = NodeCredentials::new(admission, info.listen, info.listen);
        credentials.view.members = state.roster.members().clone();
        credentials.view.members.extend(previous.iter().flat_map(|old| old.view.members.clone()));
        let member_rpc = credentials.member_rpc(identity)?;
        let mut hosts = credentials.view.members;
        // Behind NAT, a host may not reach its own advertised address.
        hosts.entry(host).and_modify(|member| member.address = info.listen);
        Ok(Self { member_rpc, hosts })
    }

    /// Updates `state` to the newest cluster view that the managers have issued, and returns each
    /// member's networks, address blocks and ports.
    async fn merge_member_state(
        &self,
        state: &mut State,
        previous: Option<&NodeState>,
    ) -> Result<BTreeMap<HostId, MemberAllocations>, MaintenanceError> {
        let request = StatusRequest { confirms_quorum: true, ..StatusRequest::default() };
        let statuses: BTreeMap<_, Status> =
            self.member_rpc.call_all(addresses(&self.hosts), STATUS_PATH, request).await;
        for (&host, _) in statuses.iter().filter(|(_, status)| status.has_quorum) {
            if self.may_be_leader(state, host).await {
                return Err(MaintenanceError::HasQuorum(self.hosts[&host].name.clone()));
            }
        }
        if let Some(NodeState { credentials, .. }) = previous {
            state.catch_up_with(&credentials.view);
        }
        self.catch_up(state, &statuses).await?;
        let unresponsive: BTreeSet<_> =
            self.hosts.keys().filter(|h| !statuses.contains_key(h)).collect();
        let peers =
            addresses(state.roster.members()).filter(|(host, _)| !unresponsive.contains(host));
        let mut allocations = self.member_rpc.call_all(peers, MEMBER_ALLOCATIONS_PATH, ()).await;
        let own_allocations =
            previous.map(|node| (node.host_id(), node.handler.status.member_allocations()));
        allocations.extend(own_allocations);
        Ok(allocations)
    }

    /// Whether the managers have made `host` one of them, as far as seals can tell.
    async fn may_be_leader(&self, state: &State, host: HostId) -> bool {
        let is_manager = |members: &BTreeMap<HostId, Member>| {
            members.get(&host).is_some_and(|member| member.role == Role::Manager)
        };
        if !state.roster.has_sealed_views() || is_manager(state.roster.members()) {
            return true;
        }
        let view = self.view_of(state, host).await;
        view.is_some_and(|(view, issuer)| issuer.is_some() && is_manager(&view.members))
    }

    /// Updates `state` to the members' newest sealed view. A view without a valid seal counts only
    /// if the resulting state has a manager that seals none.
    async fn catch_up(
        &self,
        state: &mut State,
        statuses: &BTreeMap<HostId, Status>,
    ) -> Result<(), MaintenanceError> {
        let mut newest_first = Vec::from_iter(statuses);
        newest_first.sort_by_key(|(_, status)| Reverse(status.revision));
        let mut newest_unsealed = None;
        let mut unsealed_hosts = Vec::new();
        for (&host, status) in newest_first {
            if status.revision <= state.view_revision {
                break;
            }
            match self.view_of(state, host).await {
                Some((view, Some(Issuer::SameAuthority))) => state.catch_up_with(&view),
                Some((_, Some(Issuer::LaterAuthority))) => {
                    return Err(MaintenanceError::OtherAuthority);
                }
                Some((view, None)) => {
                    unsealed_hosts.push(self.hosts[&host].name.as_str());
                    newest_unsealed.get_or_insert((view, status.authority));
                }
                None => {}
            }
        }
        let Some((view, authority)) = newest_unsealed else { return Ok(()) };
        let hosts = unsealed_hosts.join(", ");
        if state.roster.has_sealed_views() {
            tracing::warn!(hosts, "the recovery ignores cluster state that no manager has signed");
        } else if view.revision > state.view_revision {
            if authority != self.member_rpc.trust.ca_fingerprint() {
                return Err(MaintenanceError::OtherAuthority);
            }
            tracing::warn!(
                hosts,
                "the recovery adopts unsigned cluster state, because a manager had a protocol \
                 version before 6: check the members and networks"
            );
            state.catch_up_with(&view);
        }
        Ok(())
    }

    /// Fetches a member's view, and checks its seal.
    async fn view_of(&self, state: &State, host: HostId) -> Option<(View, Option<Issuer>)> {
        let Member { name, address, .. } = &self.hosts[&host];
        let log_error = |error: &RpcError| {
            tracing::warn!(host = name, %error, "the recovery cannot get a member's cluster state");
        };
        let view = self.member_rpc.view(host, *address).await.inspect_err(log_error).ok()?;
        let issuer = state.roster.seal_key()?.issuer_of(&view);
        Some((view, issuer))
    }
}

/// Issues a manager certificate for this host from the CA in `state`.
fn new_admission(
    state: &State,
    epoch: Epoch,
    host: HostId,
    identity: &Identity,
) -> Result<Admission, MaintenanceError> {
    let authority = state.roster.authority().ok_or(MaintenanceError::NoLog)?;
    let claims = HostClaims { host, role: Role::Manager };
    Ok(Admission::new(authority, epoch, self_signed_certificate(identity), claims)
        .map_err(Error::from)?)
}
