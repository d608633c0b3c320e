//! A member's session with the managers, as tasks on the cluster thread. It long-polls for cluster
//! views, searches seeds and other members when no known manager responds, and reports changes of
//! this host's address or protocol version.

use std::collections::BTreeSet;
use std::future::pending;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use rustls::client::ClientConfig;
use tokio::sync::mpsc::UnboundedSender;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::HostId;
use super::desk::{STILL, TELL, VIEW};
use super::envoy::{PATIENCE, PAUSE};
use super::line::{Failure, Line};
use super::machine::{Update, View};
use super::member::Heard;
use super::roster::Member;
use super::seed::Seed;
use super::thread::Own;
use super::version::VERSION;

/// The first and the longest interval between reports that the managers have not applied.
const SOON: Duration = Duration::from_secs(1);
const LATER: Duration = Duration::from_secs(16);

/// The managers' addresses and the TLS configuration to reach them. Clones share them.
#[derive(Clone)]
pub(super) struct Contact {
    /// For connections to any manager.
    pub(super) client: Arc<ClientConfig>,
    /// Where managers are, as far as is known by now; never nowhere.
    pub(super) managers: watch::Sender<Vec<SocketAddr>>,
    /// Where people say that they are.
    pub(super) seeds: watch::Sender<Vec<Seed>>,
}

impl Contact {
    /// Tells whatever managers say that is new.
    pub(super) async fn follow(self, mut view: View, told: UnboundedSender<Heard>) {
        // Once more, since an older heddle may have kept less of it.
        (view.revision, view.is_whole) = (view.revision.saturating_sub(1), false);
        let mut in_vain = 0;
        for turn in 0.. {
            let managers = self.managers.borrow().clone();
            let is_heard = self.listen(managers[turn % managers.len()], &mut view, &told).await;
            in_vain = if is_heard { 0 } else { in_vain + 1 };
            if in_vain >= managers.len() {
                self.search(&mut view, &told).await;
                in_vain = 0;
            }
        }
    }

    /// Listens to the first manager that answers where no known one does: they may be elsewhere by now, and somebody may
    /// be one who was none.
    async fn search(&self, view: &mut View, told: &UnboundedSender<Heard>) {
        let mut places = self.seeds.borrow().clone();
        places.extend(view.members.values().map(|member| Seed::Address(member.address)));
        let known = self.managers.borrow().clone();
        places.retain(|place| !known.iter().any(|at| *place == Seed::Address(*at)));
        for place in places {
            for to in place.resolve().await.unwrap_or_default() {
                if self.listen(to, view, told).await {
                    return;
                }
            }
        }
    }

    /// Listens to one manager for as long as it says anything. Answers whether it has.
    async fn listen(&self, to: SocketAddr, view: &mut View, told: &UnboundedSender<Heard>) -> bool {
        let mut line = Line::new(to, Arc::clone(&self.client)).alert();
        let mut is_heard = false;
        loop {
            let known = view.edition();
            let next = line.ask::<Option<Update>>(VIEW, &known);
            match timeout(STILL + PATIENCE, next).await {
                Ok(Ok(Some(update))) => {
                    is_heard = true;
                    let pause = view.take(update);
                    let _ = told.send(Heard::View(view.clone()));
                    sleep(pause).await;
                }
                Ok(Err(Failure::Dismissed)) => {
                    let _ = told.send(Heard::Dismissed);
                    // With the membership, this ends.
                    pending().await
                }
                // One who says nothing for long may hear nothing either.
                ended => {
                    sleep(PAUSE).await;
                    return is_heard || matches!(ended, Ok(Ok(None)));
                }
            }
        }
    }
}

/// Reports this host's address and protocol version for as long as the managers have different
/// ones.
#[derive(Default)]
pub(super) struct Teller(Option<(Member, JoinSet<()>)>);

impl Teller {
    /// Compares what this host says with what is known of it.
    pub(super) fn see_to(&mut self, contact: &Contact, own: Option<&Own>, known: Option<&Member>) {
        let news = own.zip(known).map(|(Own { address, underlay, .. }, known)| {
            let (address, underlay) = (*address, underlay.clone());
            Member { address, underlay, version: VERSION, ..known.clone() }
        });
        let news = news.filter(|news| Some(news) != known);
        if news.as_ref() != self.0.as_ref().map(|(told, _)| told) {
            self.0 = news.map(|own| {
                let mut teller = JoinSet::new();
                teller.spawn_local(tell(contact.clone(), own.clone()));
                (own, teller)
            });
        }
    }
}

/// Tells managers what they don't know yet of this host. It never ends: whoever has begun it knows when they do.
async fn tell(contact: Contact, own: Member) {
    let (mut pause, mut refused) = (SOON, String::new());
    loop {
        // All of them, since none may lead as long as they don't find each other.
        let (managers, seeds) = (contact.managers.borrow().clone(), contact.seeds.borrow().clone());
        let (mut all, mut tellers) = (BTreeSet::new(), JoinSet::new());
        for place in managers.into_iter().map(Seed::Address).chain(seeds) {
            let found = place.resolve().await.unwrap_or_default();
            for to in found.into_iter().filter(|to| all.insert(*to)) {
                let (mut line, own) = (Line::new(to, Arc::clone(&contact.client)), own.clone());
                let tell = async move { line.ask::<HostId>(TELL, &own).await };
                tellers.spawn_local(timeout(PATIENCE, tell));
            }
        }
        while let Some(told) = tellers.join_next().await {
            if let Ok(Ok(Err(Failure::Refused(why)))) = told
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
        pause = LATER.min(2 * pause);
    }
}
