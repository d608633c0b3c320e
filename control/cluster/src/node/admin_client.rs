//! The client for admin commands: it turns each into requests to the managers, in a task of its own
//! on the cluster thread.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use base::secret_string::SecretString;
use keys::identity::fingerprint;
use rustls::client::ClientConfig;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::credentials::NodeCredentials;
use super::maintenance::{Backup, MaintenanceError, Rotated};
use super::status::{Prober, StatusRequest};
use super::thread::{AdminCommand, AdminReply, Error};
use crate::pki::certificate::der;
use crate::pki::token::Token;
use crate::rpc::failover::{ask_any, ask_to_change};
use crate::rpc::paths::{
    BACKUP_PATH, CHANGE_PATH, ROTATE_CA_PATH, ROTATE_KEYS_PATH, SECRET_PATH, USAGE_PATH,
};
use crate::rpc::transport::RpcError;
use crate::state::Reply;
use crate::state::members::Change;
use crate::{HostId, Role};

/// How long a CA rotation waits for members to follow, and how often it asks them.
const ROTATION_TIMEOUT: Duration = Duration::from_secs(8);
const ROTATION_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The client for admin requests to the managers. It holds a copy of this node's credentials, so it
/// can run as its own task.
pub(crate) struct AdminClient {
    pub(crate) card: NodeCredentials,
    pub(crate) prober: Prober,
    pub(crate) managers: watch::Receiver<Vec<SocketAddr>>,
    pub(crate) client: Arc<ClientConfig>,
}

impl AdminClient {
    /// Has managers do what people of this host want.
    pub(crate) async fn run(self, order: AdminCommand) -> Result<AdminReply, Error> {
        match order {
            AdminCommand::Token(role, anew) => {
                return Ok(AdminReply::Token(self.token(role, anew).await?));
            }
            AdminCommand::Appoint(name, role) => {
                self.change(Change::Appoint { host: self.named(&name)?, role }).await?;
            }
            AdminCommand::Dismiss(name) => self.change(Change::Dismiss(self.named(&name)?)).await?,
            AdminCommand::Usage => return Ok(AdminReply::Usage(self.ask(USAGE_PATH, &()).await?)),
            AdminCommand::Configure(pools) => self.change(Change::Configure(pools)).await?,
            AdminCommand::RotateKeys => {
                _ = self.ask_to_change::<Reply>(ROTATE_KEYS_PATH, &()).await?
            }
            // This host does these itself.
            AdminCommand::Found(_) | AdminCommand::Join(..) | AdminCommand::Leave(_) => {
                return Err(Error::Member);
            }
        }
        Ok(AdminReply::Done)
    }

    /// The leader's state.
    pub(crate) async fn backup(self) -> Result<Backup, MaintenanceError> {
        Ok(self.ask(BACKUP_PATH, &()).await.map_err(Error::from)?)
    }

    /// Has the leader replace the CA, and waits for the members to follow.
    pub(crate) async fn rotate_authority(self) -> Result<Rotated, MaintenanceError> {
        let authority = self.ask_to_change(ROTATE_CA_PATH, &()).await.map_err(Error::from)?;
        let (own, deadline) = (self.card.admission.host, Instant::now() + ROTATION_TIMEOUT);
        let mut pending = self.card.view.members;
        pending.entry(own).and_modify(|member| member.address = self.card.listen);
        let mut awaited: Vec<_> = pending.iter().map(|(host, it)| (*host, it.address)).collect();
        while !awaited.is_empty() && Instant::now() < deadline {
            sleep(ROTATION_POLL_INTERVAL).await;
            let statuses = self.prober.statuses(awaited.clone(), StatusRequest::default()).await;
            pending.retain(|host, _| statuses.get(host).is_none_or(|it| it.authority != authority));
            awaited.retain(|(host, _)| pending.contains_key(host));
        }
        Ok(Rotated { authority, pending: pending.into_values().map(|it| it.name).collect() })
    }

    /// The token by which a host gets a role.
    async fn token(&self, role: Role, anew: bool) -> Result<Token, Error> {
        let authority = fingerprint(&der(&self.card.admission.authority)?);
        let secret = if anew {
            let secret = secret();
            self.change(Change::Rotate { role, secret: secret.clone() }).await?;
            Some(secret)
        } else {
            self.ask(SECRET_PATH, &role).await?
        };
        let secret =
            secret.ok_or_else(|| RpcError::Refused("the cluster has no token yet".to_owned()))?;
        Ok(Token { authority, secret })
    }

    pub(crate) async fn change(&self, change: Change) -> Result<(), Error> {
        let _: HostId = self.ask_to_change(CHANGE_PATH, &change).await?;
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
    ) -> Result<T, RpcError> {
        ask_any(&self.client, &self.managers, path, body).await
    }

    async fn ask_to_change<T: DeserializeOwned>(
        &self,
        path: &str,
        body: &impl Serialize,
    ) -> Result<T, RpcError> {
        Ok(ask_to_change(&self.client, &self.managers, path, body).await?.0)
    }
}

/// A new join secret for each role.
pub(crate) fn secrets() -> BTreeMap<Role, SecretString> {
    [Role::Worker, Role::Manager].map(|role| (role, secret())).into()
}

/// 128 random bits in hex.
fn secret() -> SecretString {
    SecretString::random::<16>()
}
