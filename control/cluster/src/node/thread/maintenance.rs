//! The cluster thread's commands beyond [`AdminCommand`](super::AdminCommand), whose variants are
//! fixed by the first release.

use config::Seed;
use tokio::sync::oneshot;

use super::{ClusterEvent, Error, EventLoop, NodeInfo, QueuedRequest, Thread};
use crate::Liveness;
use crate::node::admin_client::AdminClient;
use crate::node::duplicate;
use crate::node::health::Health;
use crate::node::lifecycle::LocalNode;
use crate::node::maintenance::{Backup, MaintenanceError, Recovered, Rotated};
use crate::node::recovery::StagedEpoch;

type ResultSender<T> = oneshot::Sender<Result<T, MaintenanceError>>;
type ResultReceiver<T> = oneshot::Receiver<Result<T, MaintenanceError>>;

#[derive(Debug)]
pub(super) enum Maintenance {
    Health(oneshot::Sender<Health>),
    Backup(ResultSender<Backup>),
    RotateCa(ResultSender<Rotated>),
    Recover(NodeInfo, Vec<Seed>, Option<Backup>, ResultSender<Recovered>),
}

impl Thread {
    /// Examines this host's membership, which takes up to three seconds.
    pub fn health(&self) -> oneshot::Receiver<Health> {
        self.maintain(Maintenance::Health)
    }

    /// Gets the replicated state from the leader. This host must be a manager.
    pub fn backup(&self) -> ResultReceiver<Backup> {
        self.maintain(Maintenance::Backup)
    }

    /// Replaces the cluster's CA and join tokens. This host must be a manager.
    pub fn rotate_ca(&self) -> ResultReceiver<Rotated> {
        self.maintain(Maintenance::RotateCa)
    }

    /// Makes this host the only manager of a cluster that has lost its quorum, with the state of a
    /// backup or else of its own Raft log. `info` and `seeds` are those of [`Self::introduce`].
    pub fn recover(
        &self,
        info: NodeInfo,
        seeds: Vec<Seed>,
        backup: Option<Backup>,
    ) -> ResultReceiver<Recovered> {
        self.maintain(|reply_to| Maintenance::Recover(info, seeds, backup, reply_to))
    }

    fn maintain<T>(
        &self,
        request: impl FnOnce(oneshot::Sender<T>) -> Maintenance,
    ) -> oneshot::Receiver<T> {
        let (reply_to, outcome) = oneshot::channel();
        self.queue(QueuedRequest::Maintain(request(reply_to)));
        outcome
    }
}

impl EventLoop {
    pub(super) async fn maintain(&mut self, request: Maintenance) {
        match request {
            Maintenance::Health(reply_to) => match self.member.as_ref().map(LocalNode::health) {
                Some(health) => {
                    _ = self.admin_tasks.spawn_local(async { _ = reply_to.send(health.await) })
                }
                None => {
                    let problem = self.original.map(duplicate::explanation);
                    let _ = reply_to.send(Health { problem, ..Health::default() });
                }
            },
            Maintenance::Backup(reply_to) => self.delegate(reply_to, AdminClient::backup),
            Maintenance::RotateCa(reply_to) => {
                self.delegate(reply_to, AdminClient::rotate_authority)
            }
            Maintenance::Recover(info, seeds, backup, reply_to) => {
                let _ = reply_to.send(self.recover(info, seeds, backup).await);
            }
        }
    }

    /// Runs a request to the managers as a task of its own.
    fn delegate<T: 'static>(
        &mut self,
        reply_to: ResultSender<T>,
        work: impl AsyncFnOnce(AdminClient) -> Result<T, MaintenanceError> + 'static,
    ) {
        match self.member.as_ref().map(LocalNode::admin_client) {
            Some(client) => {
                _ = self.admin_tasks.spawn_local(async { _ = reply_to.send(work(client).await) })
            }
            None => _ = reply_to.send(Err(Error::Alone.into())),
        }
    }

    async fn recover(
        &mut self,
        info: NodeInfo,
        seeds: Vec<Seed>,
        backup: Option<Backup>,
    ) -> Result<Recovered, MaintenanceError> {
        let state = match (backup, &self.member) {
            (Some(backup), _) => backup.state()?,
            (None, Some(member)) => member.logged_state().await?,
            (None, None) => return Err(MaintenanceError::NoLog),
        };
        self.clear_stale_grants()?;
        let membership = self.member.as_ref().map(LocalNode::membership);
        let staged = StagedEpoch::prepare(
            state,
            info.clone(),
            membership,
            &self.resources.identity,
            &self.resources.directory,
        )
        .await?;
        // A new failure detector never declares a host dead that has not answered it once.
        for host in staged.unreachable.keys() {
            self.emit(ClusterEvent::Liveness(*host, Liveness::Dead));
        }
        let old_credentials = match self.member.take() {
            Some(member) => Some(member.stop().await),
            None => None,
        };
        let (credentials, outcome) = match staged.commit(&self.resources.directory) {
            Ok((credentials, recovered)) => {
                tracing::warn!(
                    epoch = recovered.epoch,
                    "recovered the cluster as its only manager"
                );
                (Some(credentials), Ok(recovered))
            }
            Err(error) => (old_credentials, Err(error.into())),
        };
        credentials.into_iter().for_each(|credentials| self.resume(credentials));
        self.introduce(info, seeds).await;
        self.repeat_view();
        outcome
    }
}
