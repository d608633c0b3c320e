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
use crate::rpc::failover::{call_any, call_mutating};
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
    pub(crate) credentials: NodeCredentials,
    pub(crate) prober: Prober,
    pub(crate) managers: watch::Receiver<Vec<SocketAddr>>,
    pub(crate) client: Arc<ClientConfig>,
}

impl AdminClient {
    pub(crate) async fn run(self, command: AdminCommand) -> Result<AdminReply, Error> {
        match command {
            AdminCommand::Token(role, rotate) => {
                return Ok(AdminReply::Token(self.token(role, rotate).await?));
            }
            AdminCommand::Appoint(name, role) => {
                self.change(Change::Appoint { host: self.host_by_name(&name)?, role }).await?;
            }
            AdminCommand::Dismiss(name) => {
                self.change(Change::Dismiss(self.host_by_name(&name)?)).await?
            }
            AdminCommand::Usage => return Ok(AdminReply::Usage(self.call(USAGE_PATH, &()).await?)),
            AdminCommand::Configure(pools) => self.change(Change::Configure(pools)).await?,
            AdminCommand::RotateKeys => {
                _ = self.call_mutating::<Reply>(ROTATE_KEYS_PATH, &()).await?
            }
            // The cluster thread executes these itself.
            AdminCommand::Found(_) | AdminCommand::Join(..) | AdminCommand::Leave(_) => {
                return Err(Error::Member);
            }
        }
        Ok(AdminReply::Done)
    }

    pub(crate) async fn backup(self) -> Result<Backup, MaintenanceError> {
        Ok(self.call(BACKUP_PATH, &()).await.map_err(Error::from)?)
    }

    /// Asks the leader to replace the CA, and waits for the members to adopt it.
    pub(crate) async fn rotate_authority(self) -> Result<Rotated, MaintenanceError> {
        let authority = self.call_mutating(ROTATE_CA_PATH, &()).await.map_err(Error::from)?;
        let (id, deadline) = (self.credentials.admission.host, Instant::now() + ROTATION_TIMEOUT);
        let mut pending = self.credentials.view.members;
        pending.entry(id).and_modify(|member| member.address = self.credentials.listen);
        let mut targets: Vec<_> =
            pending.iter().map(|(host, member)| (*host, member.address)).collect();
        while !targets.is_empty() && Instant::now() < deadline {
            sleep(ROTATION_POLL_INTERVAL).await;
            let statuses = self.prober.statuses(targets.clone(), StatusRequest::default()).await;
            pending.retain(|host, _| {
                statuses.get(host).is_none_or(|peer| peer.authority != authority)
            });
            targets.retain(|(host, _)| pending.contains_key(host));
        }
        Ok(Rotated { authority, pending: pending.into_values().map(|peer| peer.name).collect() })
    }

    async fn token(&self, role: Role, rotate: bool) -> Result<Token, Error> {
        let authority = fingerprint(&der(&self.credentials.admission.authority)?);
        let secret = if rotate {
            let secret = secret();
            self.change(Change::Rotate { role, secret: secret.clone() }).await?;
            Some(secret)
        } else {
            self.call(SECRET_PATH, &role).await?
        };
        let secret =
            secret.ok_or_else(|| RpcError::Refused("the cluster has no token yet".to_owned()))?;
        Ok(Token { authority, secret })
    }

    pub(crate) async fn change(&self, change: Change) -> Result<(), Error> {
        let _: HostId = self.call_mutating(CHANGE_PATH, &change).await?;
        Ok(())
    }

    fn host_by_name(&self, name: &str) -> Result<HostId, Error> {
        let mut members = self.credentials.view.members.iter();
        let entry = members.find(|(_, member)| member.name == name);
        entry.map(|(host, _)| *host).ok_or_else(|| Error::NoHost(name.to_owned()))
    }

    async fn call<T: DeserializeOwned>(
        &self,
        path: &str,
        body: &impl Serialize,
    ) -> Result<T, RpcError> {
        call_any(&self.client, &self.managers, path, body).await
    }

    async fn call_mutating<T: DeserializeOwned>(
        &self,
        path: &str,
        body: &impl Serialize,
    ) -> Result<T, RpcError> {
        Ok(call_mutating(&self.client, &self.managers, path, body).await?.0)
    }
}

pub(crate) fn secrets() -> BTreeMap<Role, SecretString> {
    [Role::Worker, Role::Manager].map(|role| (role, secret())).into()
}

/// 128 random bits in hex.
fn secret() -> SecretString {
    SecretString::random::<16>()
}
