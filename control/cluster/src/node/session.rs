//! A member's session with the managers, as tasks on the cluster thread. It long-polls for cluster
//! views, searches seeds and other members when no known manager responds, and reports changes of
//! this host's address or protocol version.

use std::cell::Cell;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::future::pending;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use config::Seed;
use tokio::sync::mpsc::UnboundedSender;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::event::NodeEvent;
use super::rpc_handler::VIEW_POLL_PERIOD;
use crate::HostId;
use crate::raft::view::{Update, View};
use crate::rpc::paths::{NODE_INFO_PATH, VIEW_PATH};
use crate::rpc::{
    FAILOVER_DELAY, KEEPALIVE_IDLE, MANAGER_TIMEOUT, ManagerClient, RpcClient, RpcError,
};
use crate::state::members::Member;

/// The initial and the maximum retry interval for reporting this host's address and version until
/// the managers apply them.
const MIN_REPORT_INTERVAL: Duration = Duration::from_secs(1);
const MAX_REPORT_INTERVAL: Duration = Duration::from_secs(16);
const WARNING_INTERVAL: Duration = Duration::from_secs(600);

/// The addresses through which this host reaches the managers: the known managers and the
/// configured seeds. Clones share them.
#[derive(Clone)]
pub(crate) struct ManagerSession {
    pub(crate) managers: ManagerClient,
    pub(crate) seeds: watch::Sender<Vec<Seed>>,
    pub(crate) last_warning: Rc<Cell<Option<Instant>>>,
}

impl ManagerSession {
    /// Long-polls the managers in turn, and sends each new view as an event.
    pub(crate) async fn poll_views(self, mut view: View, events: UnboundedSender<NodeEvent>) {
        // Lowers the stored revision so that the whole view is fetched again, because the stored
        // view lacks the fields that its writer did not know.
        view.revision = view.revision.saturating_sub(1);
        view.is_whole = false;
        // The connection to each manager stays open while others are polled, which saves a TLS
        // handshake per poll.
        let mut failures = 0;
        let mut clients = BTreeMap::new();
        for attempt in 0.. {
            let managers = self.managers.addresses.borrow().clone();
            let address = managers[attempt % managers.len()];
            let mut client = clients.remove(&address).unwrap_or_else(|| self.client_for(address));
            let has_responded = tokio::select! {
                has_responded = self.poll_manager(&mut client, &mut view, &events) => has_responded,
                never = self.preconnect_other_managers(&mut clients, address) => match never {},
            };
            clients.insert(address, client);
            failures = if has_responded { 0 } else { failures + 1 };
            if failures >= managers.len() {
                self.search_managers(&mut view, &events).await;
                failures = 0;
            }
        }
    }

    /// Searches for a manager among the seeds and members after all known managers have failed,
    /// since they may have moved or been replaced.
    async fn search_managers(&self, view: &mut View, events: &UnboundedSender<NodeEvent>) {
        let mut candidates = self.seeds.borrow().clone();
        candidates.extend(view.members.values().map(|member| Seed::Address(member.address)));
        let managers = self.managers.addresses.borrow().clone();
        candidates.retain(|seed| !managers.iter().any(|address| *seed == Seed::Address(*address)));
        for seed in candidates {
            for to in seed.resolve().await.unwrap_or_default() {
                if self.poll_manager(&mut self.client_for(to), view, events).await {
                    return;
                }
            }
        }
    }

    /// Long-polls one manager until a poll fails or times out without an update. Returns whether
    /// the manager has responded.
    async fn poll_manager(
        &self,
        client: &mut RpcClient,
        view: &mut View,
        events: &UnboundedSender<NodeEvent>,
    ) -> bool {
        let mut has_responded = false;
        loop {
            let revision = view.edition();
            let poll = client.call::<Option<Update>>(VIEW_PATH, &revision);
            match timeout(VIEW_POLL_PERIOD + MANAGER_TIMEOUT, poll).await {
                Ok(Ok(Some(update))) => {
                    has_responded = true;
                    let poll_delay = view.take(update);
                    let _ = events.send(NodeEvent::View(view.clone()));
                    sleep(poll_delay).await;
                }
                Ok(Err(RpcError::Dismissed)) => {
                    let _ = events.send(NodeEvent::Dismissed);
                    // The task waits here until it is dropped, which happens when the event loop
                    // ends this host's membership.
                    pending().await
                }
                // A manager that has no update may be cut off from the leader, so the next manager
                // is polled.
                Ok(Ok(None)) => return true,
                result => {
                    if let Ok(Err(error)) = result {
                        self.warn_of_refusal(&error);
                    }
                    // The connection is closed, because the manager may accept this host's
                    // certificate in a new TLS handshake.
                    client.close();
                    sleep(FAILOVER_DELAY).await;
                    return has_responded;
                }
            }
        }
    }

    /// Opens a connection to each manager except `current` in advance. Otherwise, at a failover,
    /// all members would start a TLS handshake with the next manager at once.
    async fn preconnect_other_managers(
        &self,
        clients: &mut BTreeMap<SocketAddr, RpcClient>,
        current: SocketAddr,
    ) -> ! {
        let mut addr_watch = self.managers.addresses.subscribe();
        loop {
            let managers = addr_watch.borrow_and_update().clone();
            clients.retain(|address, _| managers.contains(address));
            for to in managers.into_iter().filter(|to| *to != current) {
                if let Entry::Vacant(entry) = clients.entry(to) {
                    // A connection error is ignored, because the first poll of this manager
                    // connects again.
                    let _ = entry.insert(self.client_for(to)).open().await;
                }
            }
            // `self` holds the sender, so this cannot fail.
            let _ = addr_watch.changed().await;
        }
    }

    fn client_for(&self, to: SocketAddr) -> RpcClient {
        RpcClient::new(to, Arc::clone(&self.managers.tls)).with_keepalive(KEEPALIVE_IDLE)
    }

    fn warn_of_refusal(&self, error: &RpcError) {
        let may_warn =
            self.last_warning.get().is_none_or(|time| time.elapsed() >= WARNING_INTERVAL);
        if may_warn && matches!(error, RpcError::Untrusted(..) | RpcError::Refused(_)) {
            self.last_warning.set(Some(Instant::now()));
            tracing::warn!(%error, "cannot get the cluster's state from a manager");
        }
    }
}

/// Reports this host's member entry to the managers, with backoff. The caller drops the task once
/// the cluster view has the entry.
pub(crate) async fn report_node_info(session: ManagerSession, member: Member) {
    let mut pause = MIN_REPORT_INTERVAL;
    let mut last_refusal = String::new();
    loop {
        // Reports to all managers, because there may be no leader while they cannot reach each
        // other.
        let managers = session.managers.addresses.borrow().clone();
        let seeds = session.seeds.borrow().clone();
        let mut contacted = BTreeSet::new();
        let mut requests = JoinSet::new();
        for seed in managers.into_iter().map(Seed::Address).chain(seeds) {
            let addresses = seed.resolve().await.unwrap_or_default();
            for to in addresses.into_iter().filter(|to| contacted.insert(*to)) {
                let mut client = RpcClient::new(to, Arc::clone(&session.managers.tls));
                let member = member.clone();
                let request = async move { client.call::<HostId>(NODE_INFO_PATH, &member).await };
                requests.spawn_local(timeout(MANAGER_TIMEOUT, request));
            }
        }
        while let Some(result) = requests.join_next().await {
            if let Ok(Ok(Err(RpcError::Refused(why)))) = result
                && why != last_refusal
            {
                tracing::error!(
                    why,
                    "managers rejected this host's new address or protocol version"
                );
                last_refusal = why;
            }
        }
        sleep(pause).await;
        pause = MAX_REPORT_INTERVAL.min(2 * pause);
    }
}
