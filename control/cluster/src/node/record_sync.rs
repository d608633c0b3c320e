//! The record sync tasks on the cluster thread: one per host that this one pulls records from, and
//! one that publishes the local records.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::rc::Rc;

use tokio::sync::mpsc::UnboundedSender;
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::lifecycle::NodeEvent;
use crate::HostId;
use crate::records::LocalRecordsWatch;
use crate::records::relays::Subscriptions;
use crate::records::replica::{ReplicaStore, SyncTransport, sync_from};

/// The running record sync tasks.
pub(crate) struct SyncTasks {
    library: Rc<ReplicaStore>,
    told: UnboundedSender<NodeEvent>,
    all: BTreeMap<HostId, SyncTask>,
    _publisher: JoinSet<()>,
}

/// The task that pulls records from one host.
struct SyncTask {
    address: SocketAddr,
    wanted: watch::Sender<Subscriptions>,
    _task: JoinSet<()>,
}

impl SyncTasks {
    /// Nobody yet. What is on the board is said to all who ask.
    pub(crate) fn new(
        board: Rc<LocalRecordsWatch>,
        library: Rc<ReplicaStore>,
        told: UnboundedSender<NodeEvent>,
    ) -> Self {
        let mut publisher = JoinSet::new();
        publisher.spawn_local(publish(board, Rc::clone(&library), told.clone()));
        Self { library, told, all: BTreeMap::new(), _publisher: publisher }
    }

    /// Listens to these hosts from now on, and to no others.
    pub(crate) fn attend<W: SyncTransport + 'static, E>(
        &mut self,
        sources: BTreeMap<HostId, (SocketAddr, Subscriptions)>,
        way: impl Fn(HostId, SocketAddr) -> Result<W, E>,
    ) -> Result<(), E> {
        self.all.retain(|host, listener| {
            sources.get(host).is_some_and(|(address, _)| *address == listener.address)
        });
        for (host, (address, wanted)) in sources {
            if let Some(listener) = self.all.get(&host) {
                listener.wanted.send_if_modified(|before| {
                    let is_new = *before != wanted;
                    *before = wanted;
                    is_new
                });
                continue;
            }
            let way = way(host, address)?;
            let (library, told) = (Rc::clone(&self.library), self.told.clone());
            let (wanted, own) = watch::channel(wanted);
            let mut task = JoinSet::new();
            task.spawn_local(async move {
                let tell = |host, said| _ = told.send(NodeEvent::Said(host, said));
                sync_from(host, way, &library, own, tell).await;
            });
            self.all.insert(host, SyncTask { address, wanted, _task: task });
        }
        Ok(())
    }

    /// Begins anew with a host: whatever was said to it may never be answered.
    pub(crate) fn forget(&mut self, host: HostId) {
        self.all.remove(&host);
    }

    /// Begins anew with all.
    pub(crate) fn clear(&mut self) {
        self.all.clear();
    }
}

/// Has others hear what is on the board, and the thread that the networks are others.
async fn publish(
    board: Rc<LocalRecordsWatch>,
    library: Rc<ReplicaStore>,
    told: UnboundedSender<NodeEvent>,
) {
    let (mut own, mut networks) = (board.follow(), BTreeSet::new());
    loop {
        let said = own.borrow_and_update().clone();
        if let Some(said) = said {
            tell(&library, library.publish(Rc::clone(&said)), &told);
            if said.networks != networks {
                networks.clone_from(&said.networks);
                let _ = told.send(NodeEvent::Networks);
            }
        }
        if own.changed().await.is_err() {
            return;
        }
    }
}

/// Tells what these hosts say, as far as it counts by now.
pub(crate) fn tell(
    library: &ReplicaStore,
    hosts: BTreeSet<HostId>,
    told: &UnboundedSender<NodeEvent>,
) {
    for host in hosts {
        let _ = told.send(NodeEvent::Said(host, library.said(host)));
    }
}
