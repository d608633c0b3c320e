//! The cluster thread's commands beyond [`AdminCommand`](super::AdminCommand), whose variants are
//! fixed by the first release.

use config::Seed;
use tokio::sync::oneshot;

use super::{ClusterEvent, Error, EventLoop, NodeInfo, QueuedRequest, Thread};
use crate::Liveness;
use crate::ipam_client::grants::HeldGrants;
use crate::node::admin_client::AdminClient;
use crate::node::duplicate;
use crate::node::health::Health;
use crate::node::lifecycle::LocalNode;
use crate::node::maintenance::{Backup, MaintenanceError, Recovered, Rotated};
use crate::node::recovery::StagedEpoch;

type Done<T> = oneshot::Sender<Result<T, MaintenanceError>>;
type Outcome<T> = oneshot::Receiver<Result<T, MaintenanceError>>;

#[derive(Debug)]
pub(super) enum Maintenance {
    Health(oneshot::Sender<Health>),
    Backup(Done<Backup>),
    RotateCa(Done<Rotated>),
    Recover(NodeInfo, Vec<Seed>, Option<Backup>, Done<Recovered>),
}

impl Thread {
    /// Examines this host's membership, which takes up to three seconds.
    pub fn health(&self) -> oneshot::Receiver<Health> {
        self.maintain(Maintenance::Health)
    }

    /// Gets the replicated state from the leader. Only a manager may.
    pub fn backup(&self) -> Outcome<Backup> {
        self.maintain(Maintenance::Backup)
    }

    /// Replaces the cluster's CA and join tokens. Only a manager may.
    pub fn rotate_ca(&self) -> Outcome<Rotated> {
        self.maintain(Maintenance::RotateCa)
    }

    /// Makes this host the only manager of a cluster that has lost its quorum, with the state of a
    /// backup or else of its own Raft log. `own` and `seeds` are those of [`Self::introduce`].
    pub fn recover(
        &self,
        own: NodeInfo,
        seeds: Vec<Seed>,
        backup: Option<Backup>,
    ) -> Outcome<Recovered> {
        self.maintain(|done| Maintenance::Recover(own, seeds, backup, done))
    }

    fn maintain<T>(
        &self,
        request: impl FnOnce(oneshot::Sender<T>) -> Maintenance,
    ) -> oneshot::Receiver<T> {
        let (done, outcome) = oneshot::channel();
        self.queue(QueuedRequest::Maintain(request(done)));
        outcome
    }
}

impl EventLoop {
    pub(super) async fn maintain(&mut self, request: Maintenance) {
        match request {
            Maintenance::Health(done) => match self.member.as_ref().map(LocalNode::health) {
                Some(health) => _ = self.errands.spawn_local(async { _ = done.send(health.await) }),
                None => {
                    let problem = self.original.map(duplicate::explanation);
                    let _ = done.send(Health { problem, ..Health::default() });
                }
            },
            Maintenance::Backup(done) => self.delegate(done, AdminClient::backup),
            Maintenance::RotateCa(done) => self.delegate(done, AdminClient::rotate_authority),
            Maintenance::Recover(own, seeds, backup, done) => {
                let _ = done.send(self.recover(own, seeds, backup).await);
            }
        }
    }

    /// Runs a request to the managers as a task of its own.
    fn delegate<T: 'static>(
        &mut self,
        done: Done<T>,
        work: impl AsyncFnOnce(AdminClient) -> Result<T, MaintenanceError> + 'static,
    ) {
        match self.member.as_ref().map(LocalNode::envoy) {
            Some(client) => {
                _ = self.errands.spawn_local(async { _ = done.send(work(client).await) })
            }
            None => _ = done.send(Err(Error::Alone.into())),
        }
    }

    async fn recover(
        &mut self,
        own: NodeInfo,
        seeds: Vec<Seed>,
        backup: Option<Backup>,
    ) -> Result<Recovered, MaintenanceError> {
        let state = match (backup, &self.member) {
            (Some(backup), _) => backup.state()?,
            (None, Some(member)) => member.logged_state().await?,
            (None, None) => return Err(MaintenanceError::NoLog),
        };
        if self.member.is_none() {
            // Of a membership that ended while this host had no power.
            let emptied = self.papers.1.change(|held| *held = HeldGrants::default());
            emptied.map_err(|error| Error::System(self.files.1.clone(), error))?;
        }
        let membership = self.member.as_ref().map(LocalNode::membership);
        let staged = StagedEpoch::prepare(state, own.clone(), membership, &self.files).await?;
        // A new failure detector declares no host dead that it has never heard.
        for host in staged.unreachable.keys() {
            self.tell(ClusterEvent::Liveness(*host, Liveness::Dead));
        }
        let before = match self.member.take() {
            Some(member) => Some(member.stop().await),
            None => None,
        };
        let (card, outcome) = match staged.commit(&self.files.1) {
            Ok((card, recovered)) => {
                tracing::warn!(
                    epoch = recovered.epoch,
                    "recovered the cluster as its only manager"
                );
                (Some(card), Ok(recovered))
            }
            Err(error) => (before, Err(error.into())),
        };
        card.into_iter().for_each(|card| self.resume(card));
        self.introduce(own, seeds).await;
        if let Some(member) = &mut self.member {
            member.tend().await;
        }
        self.repeat_view();
        outcome
    }
}
