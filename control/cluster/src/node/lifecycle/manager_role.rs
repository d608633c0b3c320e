//! Starts and stops Raft on this host, as its role, the cluster's epoch and the state of its log
//! require.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use openraft::BasicNode;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::state::NodeState;
use crate::epoch::Epoch;
use crate::node::error::Error;
use crate::node::rollback::{self, find_lost_revision};
use crate::node::status::{MemberRpc, Status, StatusRequest};
use crate::raft::log_store::LogStore;
use crate::raft::manager::{self, FILE_NAME, Manager, SNAPSHOT_INTERVAL};
use crate::raft::set_aside::set_aside;
use crate::raft::transport::RpcLink;
use crate::rpc::paths::STATUS_PATH;
use crate::rpc::{RpcClient, RpcError};
use crate::state::members::addresses;
use crate::{HostId, Role};

/// How often a manager announces a cluster recovery to the members that have not adopted the new
/// epoch.
const EPOCH_ANNOUNCE_INTERVAL: Duration = Duration::from_secs(3);

#[derive(Default)]
pub(super) struct ManagerRole {
    /// The tasks that run beside Raft. There are none while Raft is stopped.
    tasks: JoinSet<()>,
}

impl ManagerRole {
    /// Runs Raft if this host is a manager, or is still in the Raft membership.
    pub(super) async fn reconcile_role(&mut self, node: &mut NodeState) -> Result<(), Error> {
        let needs_raft =
            node.is_manager() || node.credentials.view.keeping.contains(&node.host_id());
        let Some(manager) = node.handler.manager() else {
            if needs_raft {
                self.start_raft(node).await?;
                // A poll of this host may have failed before, and the stored view may be outdated.
                node.restart_view_polling();
            } else if node.credentials.lost_revision.is_some() {
                self.delete_raft_log(node).await;
            }
            return Ok(());
        };
        if !needs_raft {
            self.delete_raft_log(node).await;
        } else if let Some(revision) = node.handler.rollback.lost_revision.get() {
            self.stop_raft(node).await;
            return Err(record_rollback(node, revision));
        } else if let Some(failure) = manager.fatal_error() {
            self.stop_raft(node).await;
            return Err(manager::Error::from(Box::new(failure)).into());
        }
        Ok(())
    }

    /// Adopts the new epoch after another host has recovered the cluster. If this host was a
    /// manager in the old epoch, it becomes a worker.
    pub(super) async fn reconcile_epoch(&mut self, node: &mut NodeState) {
        let epoch = node.member_rpc.trust.epoch();
        let host = node.host_id();
        if epoch > node.credentials.epoch {
            tracing::warn!(
                epoch = epoch.0,
                was_manager = node.is_manager(),
                "the cluster was recovered; this host follows the new epoch as a worker"
            );
            self.set_aside_superseded_log(node).await;
            node.credentials.lost_revision = None;
            node.credentials.epoch = epoch;
            node.needs_saving = true;
            // A cached view from before the recovery may still list this host as a manager, so it
            // is corrected here.
            if node.credentials.view.revision < epoch.first_log_index() {
                let view = &mut node.credentials.view;
                view.members.entry(host).and_modify(|member| member.role = Role::Worker);
                view.deciding.remove(&host);
                view.keeping.remove(&host);
            }
            node.update_managers();
            node.restart_view_polling();
            node.resync_grants();
        }
        if let Some(manager) = node.handler.status.announced_manager.take()
            && node.credentials.view.revision < epoch.first_log_index()
        {
            node.announced_manager = Some(manager);
            node.update_managers();
            node.restart_view_polling();
        }
    }

    /// Stops Raft and sets its log aside, if another host has recovered the cluster.
    pub(super) async fn set_aside_superseded_log(&mut self, node: &NodeState) {
        let epoch = node.member_rpc.trust.epoch();
        if epoch > node.credentials.epoch {
            self.stop_raft(node).await;
            if let Err(error) = set_aside(&node.resources.directory, epoch) {
                tracing::error!(%error, "cannot keep the Raft log from before the recovery");
                Manager::delete_log(&node.resources.directory);
            }
        }
    }

    pub(super) async fn start_raft(&mut self, node: &mut NodeState) -> Result<Manager, Error> {
        let host = node.host_id();
        let log = self.open_log(node).await?;
        let member_rpc = node.member_rpc.clone();
        let addresses = Rc::clone(&node.handler.addresses);
        let new_link = move |to, peer: &BasicNode| {
            let target = peer.addr.parse().ok().zip(member_rpc.tls_for(Some(to)).ok());
            let client = target.map(|(address, tls)| RpcClient::new(address, tls));
            RpcLink { target: to, addresses: Rc::clone(&addresses), client }
        };
        let manager = Manager::start(host, log, new_link.clone(), SNAPSHOT_INTERVAL).await?;
        // A recovery writes the Raft log before the credentials, so after a crash the log may have
        // the newer epoch.
        node.credentials.epoch = node.credentials.epoch.max(manager.machine.state().roster.epoch);
        node.member_rpc.trust.raise_epoch(node.credentials.epoch);
        node.handler.set_manager(manager.clone(), node.credentials.epoch);
        self.tasks.spawn_local(manager.clone().run_timers(new_link));
        self.tasks.spawn_local(manager.clone().reconcile_voters());
        self.tasks.spawn_local(manager.clone().limit_log_size());
        self.tasks.spawn_local(manager.clone().rotate_gossip_keys_when_due());
        if node.credentials.epoch > Epoch::default() {
            let announcer = announce_epoch(manager.clone(), node.member_rpc.clone(), host);
            self.tasks.spawn_local(announcer);
        }
        Ok(manager)
    }

    /// Opens the Raft log, unless it was rolled back.
    async fn open_log(&mut self, node: &mut NodeState) -> Result<LogStore, Error> {
        let host = node.host_id();
        let view = &node.credentials.view;
        let mut is_voter = view.deciding.contains(&host);
        if let Some(lost) = node.credentials.lost_revision {
            let has_other_voters = view.deciding.iter().any(|voter| *voter != host);
            if !(view.is_whole && view.revision >= lost && has_other_voters) {
                return Err(record_rollback(node, lost));
            }
            tracing::warn!("discarding the rolled-back Raft log: another manager has a newer one");
            self.delete_raft_log(node).await;
            is_voter = false;
        }
        let path = node.resources.directory.join(FILE_NAME);
        // A voter must not start with an empty log, because the quorum relies on its entries.
        if is_voter && !path.exists() {
            return Err(manager::Error::Lost(path).into());
        }
        let log = LogStore::open(&path).map_err(manager::Error::from)?;
        if log.is_sole_voter(host) {
            let lost = find_lost_revision(&log, &node.member_rpc, node.peer_addresses()).await;
            let lost = lost.map_err(manager::Error::from)?;
            let revision = lost.unwrap_or_default().max(node.credentials.view.revision);
            if revision > log.last_index() {
                return Err(record_rollback(node, revision));
            }
        }
        Ok(log)
    }

    async fn delete_raft_log(&mut self, node: &mut NodeState) {
        self.stop_raft(node).await;
        Manager::delete_log(&node.resources.directory);
        node.needs_saving |= node.credentials.lost_revision.take().is_some();
    }

    pub(super) async fn stop_raft(&mut self, node: &NodeState) {
        self.tasks.shutdown().await;
        if let Some(manager) = node.handler.manager.take() {
            // An error means that Raft has ended already.
            let _ = manager.raft.shutdown().await;
            // Pending long polls still refer to the Raft log, and keep its file locked until they
            // are closed.
            node.handler.disconnect_all.notify_waiters();
        }
    }
}

/// Records in the credentials that the Raft log was rolled back, so that Raft stays stopped
/// after a restart. Returns the error to report.
fn record_rollback(node: &mut NodeState, revision: u64) -> Error {
    node.needs_saving |= node.credentials.lost_revision.replace(revision) != Some(revision);
    RpcError::Refused(rollback::ROLLBACK_MESSAGE.to_owned()).into()
}

/// Announces a cluster recovery to each member, until that member has a view of the new epoch.
/// Otherwise a member could keep following an old manager, remain one itself, or never learn this
/// host's address.
async fn announce_epoch(manager: Manager, member_rpc: MemberRpc, id: HostId) {
    let mut hosts_in_new_epoch = BTreeSet::from([id]);
    loop {
        let (first_index, manager, peers) = {
            let roster = &manager.machine.state().roster;
            hosts_in_new_epoch.retain(|host| *host == id || roster.members().contains_key(host));
            let peers: Vec<_> = addresses(roster.members())
                .filter(|(host, _)| !hosts_in_new_epoch.contains(host))
                .collect();
            (roster.epoch.first_log_index(), roster.members().get(&id).map(|m| m.address), peers)
        };
        let request = StatusRequest { manager, ..StatusRequest::default() };
        let statuses = member_rpc.call_all::<Status>(peers, STATUS_PATH, request).await.into_iter();
        hosts_in_new_epoch
            .extend(statuses.filter(|(_, peer)| peer.revision >= first_index).map(|(h, _)| h));
        sleep(EPOCH_ANNOUNCE_INTERVAL).await;
    }
}
