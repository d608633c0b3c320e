//! The client for admin commands: it turns each into requests to the managers, in a task of its own
//! on the cluster thread.

use std::net::SocketAddr;
use std::sync::Arc;

use base::secret_string::SecretString;
use keys::identity::fingerprint;
use rustls::client::ClientConfig;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::watch;

use super::credentials::NodeCredentials;
use super::maintenance::{Backup, MaintenanceError};
use super::thread::{AdminCommand, AdminReply, Error};
use crate::pki::certificate::der;
use crate::pki::token::Token;
use crate::rpc::failover::{ask_any, ask_to_change};
use crate::rpc::paths::{BACKUP_PATH, CHANGE_PATH, ROTATE_KEYS_PATH, SECRET_PATH, USAGE_PATH};
use crate::rpc::transport::RpcError;
use crate::state::Reply;
use crate::state::members::Change;
use crate::{HostId, Role};

/// The client for admin requests to the managers. It holds a copy of this node's credentials, so it
/// can run as its own task.
pub(crate) struct AdminClient {
    pub(crate) card: NodeCredentials,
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

/// 128 random bits in hex.
pub(crate) fn secret() -> SecretString {
    SecretString::random::<16>()
}
