//! Health, backup, CA rotation and recovery commands. Unlike an
//! [`AdminCommand`](super::AdminCommand), each has a result of its own type.

use std::collections::BTreeSet;

use config::Seed;
use tokio::sync::oneshot;

use super::{ClusterEvent, EventLoop, Thread};
use crate::node::admin_client::AdminClient;
use crate::node::command::NodeInfo;
use crate::node::duplicate;
use crate::node::health::Health;
use crate::node::maintenance::{Backup, MaintenanceError, Recovered, Rotated};
use crate::node::recovery::{StagedRecovery, replay_log};
use crate::{HostId, Liveness};

type ResultReceiver<T> = oneshot::Receiver<Result<T, MaintenanceError>>;

impl Thread {
    /// Collects membership diagnostics for `heddle doctor`. Querying the other members takes up to
    /// three seconds.
    pub fn health(&self) -> oneshot::Receiver<Health> {
        self.queue_job(async |event_loop, reply_to| match &event_loop.local_node {
            Some(member) => {
                let health = member.health();
                event_loop.admin_tasks.spawn_local(async { _ = reply_to.send(health.await) });
            }
            None => {
                let problem = event_loop.clone_source.map(duplicate::clone_error_message);
                let _ = reply_to.send(Health { problem, ..Health::default() });
            }
        })
    }

    /// Finds those of `hosts` that may not have applied this host's records of a network yet.
    pub fn lagging_hosts(
        &self,
        vni: u32,
        hosts: BTreeSet<HostId>,
    ) -> oneshot::Receiver<BTreeSet<HostId>> {
        self.queue_job(async move |event_loop, reply_to| {
            let latest = event_loop.resources.local_records.subscribe().borrow().clone();
            let lagging = match (&event_loop.local_node, latest) {
                (Some(member), Some(latest)) => {
                    member.state.replica.lagging_hosts(&latest, vni, hosts)
                }
                _ => hosts,
            };
            _ = reply_to.send(lagging);
        })
    }

    /// Gets the replicated state from the leader. This host must be a manager.
    pub fn backup(&self) -> ResultReceiver<Backup> {
        self.queue_job(async |event_loop, reply_to| {
            event_loop.spawn_admin_task(reply_to, AdminClient::backup)
        })
    }

    /// Replaces the cluster's CA and join tokens. This host must be a manager.
    pub fn rotate_ca(&self) -> ResultReceiver<Rotated> {
        self.queue_job(async |event_loop, reply_to| {
            event_loop.spawn_admin_task(reply_to, AdminClient::rotate_ca)
        })
    }

    /// Recovers a cluster that has lost its quorum, with this host as its only manager. The state
    /// comes from `backup`, or else from this host's Raft log. `info` and `seeds` are as for
    /// [`Self::introduce`].
    pub fn recover(
        &self,
        info: NodeInfo,
        seeds: Vec<Seed>,
        backup: Option<Backup>,
    ) -> ResultReceiver<Recovered> {
        self.queue_job(async |event_loop, reply_to| {
            _ = reply_to.send(event_loop.recover(info, seeds, backup).await)
        })
    }
}

impl EventLoop {
    async fn recover(
        &mut self,
        info: NodeInfo,
        seeds: Vec<Seed>,
        backup: Option<Backup>,
    ) -> Result<Recovered, MaintenanceError> {
        let state = match (backup, &self.local_node) {
            (Some(backup), _) => backup.parse_state()?,
            (None, Some(member)) => replay_log(&member.state)?,
            (None, None) => return Err(MaintenanceError::NoLog),
        };
        self.clear_stale_grants()?;
        let previous = self.local_node.as_ref().map(|member| &member.state);
        let recovery =
            StagedRecovery::prepare(state, info.clone(), previous, &self.resources).await?;
        // Unreachable members are reported dead here, because the new failure detector would keep
        // hosts that it never heard from suspect.
        for host in recovery.unreachable.keys() {
            self.emit(ClusterEvent::Liveness(*host, Liveness::Dead));
        }
        let old_credentials = match self.local_node.take() {
            Some(member) => Some(member.stop().await),
            None => None,
        };
        let (credentials, outcome) = match recovery.commit(&self.resources.directory) {
            Ok((credentials, recovered)) => {
                let epoch = recovered.epoch;
                tracing::warn!(epoch, "recovered the cluster as its only manager");
                (Some(credentials), Ok(recovered))
            }
            Err(error) => (old_credentials, Err(error.into())),
        };
        credentials.into_iter().for_each(|credentials| self.resume_membership(credentials));
        self.set_node_info(info, seeds).await;
        self.emit_view_again();
        outcome
    }
}
