//! The client for admin commands: it turns each into requests to the managers, in a task of its own
//! on the cluster thread.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use rustls::client::ClientConfig;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::HostId;
use super::card::Card;
use super::certificate::der;
use super::desk::{CHANGE, SECRET, TURN, USAGE};
use super::line::{Failure, Line};
use super::private::Private;
use super::roster::{Change, Role};
use super::state::Reply;
use super::thread::{Error, Order, Outcome};
use super::token::Token;
use crate::keys::identity::fingerprint;

/// How long a request to the managers may take, including retries.
pub(super) const PATIENCE: Duration = Duration::from_secs(20);
/// The delay before the next manager is tried.
pub(super) const PAUSE: Duration = Duration::from_millis(300);

/// The client for admin requests to the managers. It holds a copy of this node's credentials, so it
/// can run as its own task.
pub(super) struct Envoy {
    pub(super) card: Card,
    pub(super) managers: watch::Receiver<Vec<SocketAddr>>,
    pub(super) client: Arc<ClientConfig>,
}

impl Envoy {
    /// Has managers do what people of this host want.
    pub(super) async fn run(self, order: Order) -> Result<Outcome, Error> {
        match order {
            Order::Token(role, anew) => return Ok(Outcome::Token(self.token(role, anew).await?)),
            Order::Appoint(name, role) => {
                self.change(Change::Appoint { host: self.named(&name)?, role }).await?;
            }
            Order::Dismiss(name) => self.change(Change::Dismiss(self.named(&name)?)).await?,
            Order::Usage => return Ok(Outcome::Usage(self.ask(USAGE, &()).await?)),
            Order::Configure(pools) => self.change(Change::Configure(pools)).await?,
            Order::RotateKeys => _ = self.ask::<Reply>(TURN, &()).await?,
            // This host does these itself.
            Order::Found(_) | Order::Join(..) | Order::Leave(_) => return Err(Error::Member),
        }
        Ok(Outcome::Done)
    }

    /// The token by which a host gets a role.
    async fn token(&self, role: Role, anew: bool) -> Result<Token, Error> {
        let authority = fingerprint(&der(&self.card.admission.authority)?);
        let secret = if anew {
            let secret = secret();
            self.change(Change::Rotate { role, secret: secret.clone() }).await?;
            Some(secret)
        } else {
            self.ask(SECRET, &role).await?
        };
        let secret =
            secret.ok_or_else(|| Failure::Refused("the cluster has no token yet".to_owned()))?;
        Ok(Token { authority, secret })
    }

    pub(super) async fn change(&self, change: Change) -> Result<(), Error> {
        let _: HostId = self.ask(CHANGE, &change).await?;
        Ok(())
    }

    fn named(&self, name: &str) -> Result<HostId, Error> {
        let mut members = self.card.view.members.iter();
        let found = members.find(|(_, member)| member.name == name);
        found.map(|(host, _)| *host).ok_or_else(|| Error::NoHost(name.to_owned()))
    }

    async fn ask<T: DeserializeOwned>(
        &self,
        path: &str,
        body: &impl Serialize,
    ) -> Result<T, Failure> {
        ask_any(&self.client, &self.managers, path, body).await
    }
}

/// Asks one manager after the other, until one answers. Meanwhile it may become known where they are.
pub(super) async fn ask_any<T: DeserializeOwned>(
    client: &Arc<ClientConfig>,
    managers: &watch::Receiver<Vec<SocketAddr>>,
    path: &str,
    body: &impl Serialize,
) -> Result<T, Failure> {
    Ok(ask_for(client, managers, path, body).await?.0)
}

/// The same, and where the one is who has answered.
pub(super) async fn ask_for<T: DeserializeOwned>(
    client: &Arc<ClientConfig>,
    managers: &watch::Receiver<Vec<SocketAddr>>,
    path: &str,
    body: &impl Serialize,
) -> Result<(T, SocketAddr), Failure> {
    try_each(managers, async |to| Line::new(to, Arc::clone(client)).ask(path, body).await).await
}

/// The same, whatever the way to a manager is.
pub(super) async fn try_each<T>(
    managers: &watch::Receiver<Vec<SocketAddr>>,
    ask: impl AsyncFn(SocketAddr) -> Result<T, Failure>,
) -> Result<(T, SocketAddr), Failure> {
    let mut last = Failure::Elsewhere(None);
    let mut turns = 0..;
    let mut next = || {
        let managers = managers.borrow();
        managers.get(turns.next()? % managers.len().max(1)).copied()
    };
    let work = async {
        let (mut to, mut workers) = (next()?, BTreeSet::new());
        loop {
            let answer = ask(to).await;
            if let Err(Failure::Worker(_)) = answer {
                workers.insert(to);
            }
            let is_vain = || managers.borrow().iter().all(|at| workers.contains(at));
            match answer {
                Err(worker @ Failure::Worker(_)) if is_vain() => return Some(Err(worker)),
                Err(Failure::Elsewhere(Some(leader))) if leader != to => to = leader,
                Err(failure) if failure.is_passing() => {
                    last = failure;
                    to = next()?;
                    sleep(PAUSE).await;
                }
                answer => return Some(answer.map(|answer| (answer, to))),
            }
        }
    };
    timeout(PATIENCE, work).await.ok().flatten().unwrap_or(Err(last))
}

/// 128 random bits in hex.
pub(super) fn secret() -> Private {
    Private::random::<16>()
}
