//! A member's session with the managers, as tasks on the cluster thread. It long-polls for cluster
//! views, searches seeds and other members when no known manager responds, and reports changes of
//! this host's address or protocol version.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::collections::btree_map::Entry;
use std::convert::Infallible;
use std::future::pending;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use config::Seed;
use rustls::client::ClientConfig;
use tokio::sync::mpsc::UnboundedSender;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::duplicate::DuplicateCheck;
use super::lifecycle::NodeEvent;
use super::rpc_handler::VIEW_POLL_PERIOD;
use super::thread::NodeInfo;
use crate::HostId;
use crate::raft::view::{Update, View};
use crate::rpc::client::RpcClient;
use crate::rpc::failover::{FAILOVER_DELAY, MANAGER_TIMEOUT};
use crate::rpc::paths::{NODE_INFO_PATH, VIEW_PATH};
use crate::rpc::transport::RpcError;
use crate::state::members::Member;
use crate::state::version::VERSION;

/// The first and the longest interval between reports that the managers have not applied.
const MIN_REPORT_INTERVAL: Duration = Duration::from_secs(1);
const MAX_REPORT_INTERVAL: Duration = Duration::from_secs(16);
/// The interval between warnings of a failed authentication.
const WARNING_INTERVAL: Duration = Duration::from_secs(600);

/// The managers' addresses and the TLS configuration to reach them. Clones share them.
#[derive(Clone)]
pub(crate) struct ManagerSession {
    /// For connections to any manager.
    pub(crate) client: Arc<ClientConfig>,
    /// Where managers are, as far as is known by now; never nowhere.
    pub(crate) managers: watch::Sender<Vec<SocketAddr>>,
    /// Where people say that they are.
    pub(crate) seeds: watch::Sender<Vec<Seed>>,
    /// When a failed authentication was last logged.
    pub(crate) warned: Rc<Cell<Option<Instant>>>,
}

impl ManagerSession {
    /// Tells whatever managers say that is new.
    pub(crate) async fn follow(self, mut view: View, told: UnboundedSender<NodeEvent>) {
        // Once more, since an older heddle may have kept less of it.
        (view.revision, view.is_whole) = (view.revision.saturating_sub(1), false);
        // Connections stay open between their turns, which spares managers a handshake for each poll.
        let (mut in_vain, mut clients) = (0, BTreeMap::new());
        for turn in 0.. {
            let managers = self.managers.borrow().clone();
            let to = managers[turn % managers.len()];
            let mut client = clients.remove(&to).unwrap_or_else(|| self.client_for(to));
            let is_heard = tokio::select! {
                is_heard = self.listen(&mut client, &mut view, &told) => is_heard,
                never = self.connect_standbys(&mut clients, to) => match never {},
            };
            clients.insert(to, client);
            in_vain = if is_heard { 0 } else { in_vain + 1 };
            if in_vain >= managers.len() {
                self.search(&mut view, &told).await;
                in_vain = 0;
            }
        }
    }

    /// Listens to the first manager that answers where no known one does: they may be elsewhere by now, and somebody may
    /// be one who was none.
    async fn search(&self, view: &mut View, told: &UnboundedSender<NodeEvent>) {
        let mut places = self.seeds.borrow().clone();
        places.extend(view.members.values().map(|member| Seed::Address(member.address)));
        let known = self.managers.borrow().clone();
        places.retain(|place| !known.iter().any(|at| *place == Seed::Address(*at)));
        for place in places {
            for to in place.resolve().await.unwrap_or_default() {
                if self.listen(&mut self.client_for(to), view, told).await {
                    return;
                }
            }
        }
    }

    /// Listens to one manager for as long as it says anything. Answers whether it has.
    async fn listen(
        &self,
        line: &mut RpcClient,
        view: &mut View,
        told: &UnboundedSender<NodeEvent>,
    ) -> bool {
        let mut is_heard = false;
        loop {
            let known = view.edition();
            let next = line.ask::<Option<Update>>(VIEW_PATH, &known);
            match timeout(VIEW_POLL_PERIOD + MANAGER_TIMEOUT, next).await {
                Ok(Ok(Some(update))) => {
                    is_heard = true;
                    let pause = view.take(update);
                    let _ = told.send(NodeEvent::View(view.clone()));
                    sleep(pause).await;
                }
                Ok(Err(RpcError::Dismissed)) => {
                    let _ = told.send(NodeEvent::Dismissed);
                    // With the membership, this ends.
                    pending().await
                }
                // One who says nothing for long may hear nothing either.
                ended => {
                    if let Ok(Err(error @ (RpcError::Untrusted(..) | RpcError::Refused(_)))) =
                        &ended
                    {
                        self.warn(error);
                    }
                    if matches!(ended, Ok(Ok(None))) {
                        return true;
                    }
                    // The manager may accept this host's certificate in a new handshake.
                    line.close();
                    sleep(FAILOVER_DELAY).await;
                    return is_heard;
                }
            }
        }
    }

    /// Connects once to each manager except `current`, as soon as it is known. Otherwise all members would
    /// start their handshakes with the next manager at the same moment.
    async fn connect_standbys(
        &self,
        clients: &mut BTreeMap<SocketAddr, RpcClient>,
        current: SocketAddr,
    ) -> Infallible {
        let mut changes = self.managers.subscribe();
        loop {
            let managers = changes.borrow_and_update().clone();
            clients.retain(|address, _| managers.contains(address));
            for to in managers.into_iter().filter(|to| *to != current) {
                if let Entry::Vacant(entry) = clients.entry(to) {
                    // After a failure, the first poll connects again.
                    let _ = entry.insert(self.client_for(to)).open().await;
                }
            }
            // `self` holds the sender, so this cannot fail.
            let _ = changes.changed().await;
        }
    }

    fn client_for(&self, to: SocketAddr) -> RpcClient {
        RpcClient::new(to, Arc::clone(&self.client)).alert()
    }

    fn warn(&self, error: &RpcError) {
        if self.warned.get().is_none_or(|at| at.elapsed() >= WARNING_INTERVAL) {
            self.warned.set(Some(Instant::now()));
            tracing::warn!(%error, "cannot get the cluster's state from a manager");
        }
    }
}

/// Reports this host's address and protocol version for as long as the managers have different
/// ones.
pub(crate) struct NodeInfoReporter {
    duplicates: DuplicateCheck,
    told: UnboundedSender<NodeEvent>,
    running: Option<(Member, JoinSet<()>)>,
}

impl NodeInfoReporter {
    pub(crate) fn new(duplicates: DuplicateCheck, told: UnboundedSender<NodeEvent>) -> Self {
        Self { duplicates, told, running: None }
    }

    /// Compares what this host says with what is known of it.
    pub(crate) fn see_to(
        &mut self,
        contact: &ManagerSession,
        own: Option<&NodeInfo>,
        known: Option<&Member>,
    ) {
        let news = own.zip(known).map(|(NodeInfo { address, underlay, .. }, known)| {
            let (address, underlay) = (*address, underlay.clone());
            Member { address, underlay, version: VERSION, ..known.clone() }
        });
        let news = news.filter(|news| Some(news) != known);
        if news.as_ref() != self.running.as_ref().map(|(told, _)| told) {
            self.running = news.map(|own| {
                let registered = known.map(|known| known.address).filter(|at| *at != own.address);
                let (duplicates, told) = (self.duplicates.clone(), self.told.clone());
                let (report, mut teller) = (tell(contact.clone(), own.clone()), JoinSet::new());
                teller.spawn_local(async move {
                    match registered {
                        Some(at) if duplicates.is_at(at).await => {
                            let _ = told.send(NodeEvent::Duplicate(at));
                        }
                        _ => report.await,
                    }
                });
                (own, teller)
            });
        }
    }
}

/// Tells managers what they don't know yet of this host. It never ends: whoever has begun it knows when they do.
async fn tell(contact: ManagerSession, own: Member) {
    let (mut pause, mut refused) = (MIN_REPORT_INTERVAL, String::new());
    loop {
        // All of them, since none may lead as long as they don't find each other.
        let (managers, seeds) = (contact.managers.borrow().clone(), contact.seeds.borrow().clone());
        let (mut all, mut tellers) = (BTreeSet::new(), JoinSet::new());
        for place in managers.into_iter().map(Seed::Address).chain(seeds) {
            let found = place.resolve().await.unwrap_or_default();
            for to in found.into_iter().filter(|to| all.insert(*to)) {
                let (mut line, own) =
                    (RpcClient::new(to, Arc::clone(&contact.client)), own.clone());
                let tell = async move { line.ask::<HostId>(NODE_INFO_PATH, &own).await };
                tellers.spawn_local(timeout(MANAGER_TIMEOUT, tell));
            }
        }
        while let Some(told) = tellers.join_next().await {
            if let Ok(Ok(Err(RpcError::Refused(why)))) = told
                && why != refused
            {
                tracing::error!(
                    why,
                    "managers rejected this host's new address or protocol version"
                );
                refused = why;
            }
        }
        sleep(pause).await;
        pause = MAX_REPORT_INTERVAL.min(2 * pause);
    }
}
