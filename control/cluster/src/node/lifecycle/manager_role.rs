//! Starts and stops Raft on this host, as its role, the cluster's epoch and the state of its log
//! require.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;

use super::LocalNode;
use crate::node::maintenance::MaintenanceError;
use crate::node::rollback::{self, newest_revision};
use crate::node::status::{Prober, StatusRequest};
use crate::node::thread::Error;
use crate::pki::verifiers::CaVerifier;
use crate::raft::log_store::LogStore;
use crate::raft::manager::{self, FILE_NAME, Manager, SNAPSHOT_INTERVAL};
use crate::raft::restart::replay;
use crate::raft::transport::RaftTransport;
use crate::rpc::transport::RpcError;
use crate::state::State;
use crate::state::recovery::Epoch;
use crate::{HostId, Role};

/// The interval between announcements of an epoch to the members that have not followed it.
const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(3);

impl LocalNode {
    /// Runs Raft if this host is a manager, or if the others still count on it as one.
    pub(super) async fn follow_role(&mut self) -> Result<(), Error> {
        let is_wanted =
            self.is_manager() || self.card.view.keeping.contains(&self.card.admission.host);
        let Some(manager) = self.office.manager() else {
            if is_wanted {
                self.manage().await?;
            } else if self.card.lost_revision.is_some() {
                self.resign().await;
            }
            return Ok(());
        };
        if !is_wanted {
            self.resign().await;
        } else if let Some(revision) = self.office.rollback.lost_revision() {
            self.stop_raft().await;
            return Err(self.note_rollback(revision));
        } else if let Some(failure) = manager.failure() {
            self.stop_raft().await;
            return Err(manager::Error::from(Box::new(failure)).into());
        }
        Ok(())
    }

    /// Follows a recovery that another host has made. A manager of the old epoch becomes a worker.
    pub(super) async fn follow_epoch(&mut self) {
        let (epoch, host) = (self.prober.trust.epoch(), self.card.admission.host);
        if epoch > self.card.epoch {
            tracing::warn!(
                epoch = epoch.0,
                was_manager = self.is_manager(),
                "the cluster was recovered; this host follows the new epoch as a worker"
            );
            self.resign().await;
            (self.card.epoch, self.is_news) = (epoch, true);
            // A view of the new epoch may have come first.
            if self.card.view.revision < epoch.first_index() {
                let view = &mut self.card.view;
                view.members.entry(host).and_modify(|own| own.role = Role::Worker);
                view.deciding.remove(&host);
                view.keeping.remove(&host);
            }
            self.contact.managers.send_replace(self.managers());
            self.follow_managers();
            self.review_grants();
        }
        if let Some(manager) = self.office.local.announced.take()
            && self.card.view.revision < epoch.first_index()
        {
            self.announced = Some(manager);
            self.contact.managers.send_replace(self.managers());
            self.follow_managers();
        }
    }

    /// The state after the last entry of this host's Raft log.
    pub(crate) async fn logged_state(&self) -> Result<State, MaintenanceError> {
        let path = self.directory.join(FILE_NAME);
        let log = match self.office.manager() {
            Some(manager) => manager.machine().log().clone(),
            None if path.exists() => LogStore::open(&path)?,
            None => return Err(MaintenanceError::NoLog),
        };
        Ok(replay(&log).await?)
    }

    /// Begins to do a manager's part.
    pub(super) async fn manage(&mut self) -> Result<Manager, Error> {
        let host = self.card.admission.host;
        let log = self.open_log().await?;
        let Prober { side, trust, .. } = self.prober.clone();
        let client = move |host| {
            side.client(Arc::new(CaVerifier { trust: trust.clone(), host: Some(host) })).ok()
        };
        let wires = RaftTransport { client: Rc::new(client), places: self.office.places() };
        let manager = Manager::start(host, log, wires.clone(), SNAPSHOT_INTERVAL).await?;
        // A recovery writes the log before the credentials.
        self.card.epoch = self.card.epoch.max(manager.machine().state().roster.epoch);
        self.prober.trust.note_epoch(self.card.epoch);
        self.office.appoint(manager.clone(), self.card.epoch);
        let pre_vote = move |to, address, poll| wires.clone().pre_vote(to, address, poll);
        self.managing.spawn_local(manager.clone().keep_leader(pre_vote));
        self.managing.spawn_local(manager.clone().tend());
        self.managing.spawn_local(manager.clone().turn_keys());
        if self.card.epoch > Epoch::default() {
            self.managing.spawn_local(announce(manager.clone(), self.prober.clone(), host));
        }
        Ok(manager)
    }

    /// Opens the Raft log, unless it was rolled back.
    async fn open_log(&mut self) -> Result<LogStore, Error> {
        let (host, view) = (self.card.admission.host, &self.card.view);
        let mut decides = view.deciding.contains(&host);
        if let Some(lost) = self.card.lost_revision {
            let has_other_voters = view.deciding.iter().any(|voter| *voter != host);
            if !(view.is_whole && view.revision >= lost && has_other_voters) {
                return Err(self.note_rollback(lost));
            }
            tracing::warn!("discarding the rolled-back Raft log: another manager has a newer one");
            self.resign().await;
            decides = false;
        }
        let log = Manager::open_log(&self.directory, decides)?;
        if log.is_sole_voter(host) {
            let newest = newest_revision(&self.prober, self.others()).await;
            let newest = newest.max(self.card.view.revision);
            if newest > log.last_index() {
                return Err(self.note_rollback(newest));
            }
        }
        Ok(log)
    }

    /// Keeps Raft from starting, also after a restart, when the members may be unreachable.
    fn note_rollback(&mut self, revision: u64) -> Error {
        self.is_news |= self.card.lost_revision.replace(revision) != Some(revision);
        RpcError::Refused(rollback::EXPLANATION.to_owned()).into()
    }

    /// Is no manager any more.
    pub(super) async fn resign(&mut self) {
        self.stop_raft().await;
        Manager::forget(&self.directory);
        self.is_news |= self.card.lost_revision.take().is_some();
    }

    pub(super) async fn stop_raft(&mut self) {
        self.managing.shutdown().await;
        if let Some(manager) = self.office.dismiss() {
            // An error means that Raft has ended already.
            let _ = manager.raft.shutdown().await;
            // Long polls keep the log's file locked.
            self.office.revoke();
        }
    }
}

/// Contacts each member until it has a view of this manager's epoch. It may be following a stale
/// manager, be one itself, or not know this host's address.
async fn announce(manager: Manager, prober: Prober, own: HostId) {
    let mut followers = BTreeSet::from([own]);
    loop {
        let (first_index, manager, others) = {
            let roster = &manager.machine().state().roster;
            followers.retain(|host| *host == own || roster.members().contains_key(host));
            let others = roster.members().iter().filter(|(host, _)| !followers.contains(host));
            let others: Vec<(HostId, SocketAddr)> = others.map(|(h, m)| (*h, m.address)).collect();
            (roster.epoch.first_index(), roster.members().get(&own).map(|it| it.address), others)
        };
        let request = StatusRequest { manager, ..StatusRequest::default() };
        let statuses = prober.statuses(others, request).await.into_iter();
        followers.extend(statuses.filter(|(_, it)| it.revision >= first_index).map(|(h, _)| h));
        sleep(ANNOUNCE_INTERVAL).await;
    }
}
