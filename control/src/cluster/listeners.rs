//! The record sync tasks on the cluster thread: one per host that this one pulls records from, and
//! one that publishes the local records.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::rc::Rc;

use tokio::sync::mpsc::UnboundedSender;
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::HostId;
use super::library::{Library, Way, listen};
use super::member::Heard;
use super::records::Board;
use super::relays::Wanted;

/// The running record sync tasks.
pub(super) struct Listeners {
    library: Rc<Library>,
    told: UnboundedSender<Heard>,
    all: BTreeMap<HostId, Listener>,
    _publisher: JoinSet<()>,
}

/// The task that pulls records from one host.
struct Listener {
    address: SocketAddr,
    wanted: watch::Sender<Wanted>,
    _task: JoinSet<()>,
}

impl Listeners {
    /// Nobody yet. What is on the board is said to all who ask.
    pub(super) fn new(
        board: Rc<Board>,
        library: Rc<Library>,
        told: UnboundedSender<Heard>,
    ) -> Self {
        let mut publisher = JoinSet::new();
        publisher.spawn_local(publish(board, Rc::clone(&library), told.clone()));
        Self { library, told, all: BTreeMap::new(), _publisher: publisher }
    }

    /// Listens to these hosts from now on, and to no others.
    pub(super) fn attend<W: Way + 'static, E>(
        &mut self,
        sources: BTreeMap<HostId, (SocketAddr, Wanted)>,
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
                let tell = |host, said| _ = told.send(Heard::Said(host, said));
                listen(host, way, &library, own, tell).await;
            });
            self.all.insert(host, Listener { address, wanted, _task: task });
        }
        Ok(())
    }

    /// Begins anew with a host: whatever was said to it may never be answered.
    pub(super) fn forget(&mut self, host: HostId) {
        self.all.remove(&host);
    }

    /// Begins anew with all.
    pub(super) fn clear(&mut self) {
        self.all.clear();
    }
}

/// Has others hear what is on the board, and the thread that the networks are others.
async fn publish(board: Rc<Board>, library: Rc<Library>, told: UnboundedSender<Heard>) {
    let (mut own, mut networks) = (board.follow(), BTreeSet::new());
    loop {
        let said = own.borrow_and_update().clone();
        if let Some(said) = said {
            tell(&library, library.publish(Rc::clone(&said)), &told);
            if said.networks != networks {
                networks.clone_from(&said.networks);
                let _ = told.send(Heard::Networks);
            }
        }
        if own.changed().await.is_err() {
            return;
        }
    }
}

/// Tells what these hosts say, as far as it counts by now.
pub(super) fn tell(library: &Library, hosts: BTreeSet<HostId>, told: &UnboundedSender<Heard>) {
    for host in hosts {
        let _ = told.send(Heard::Said(host, library.said(host)));
    }
}
