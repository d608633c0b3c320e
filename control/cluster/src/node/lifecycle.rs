//! The lifecycle of this host's membership, on the cluster thread: init, join, reconcile and leave.
//!
//! [`LocalNode`] calls its parts: `listeners`, `reporter`, `manager_role` and `renewal`. Each part
//! owns its tasks, takes the shared [`NodeState`] as an argument, and does not use the other parts.

mod listeners;
mod manager_role;
mod renewal;
mod reporter;
mod state;

use std::sync::Arc;

use base::tls::TlsEndpoint;
use config::{Seed, resolve_seeds};
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};

use super::admission::{Admission, JoinRequest, new_join_secrets, self_signed_certificate};
use super::command::NodeInfo;
use super::credentials::NodeCredentials;
use super::error::Error;
use super::event::NodeEvent;
use super::health::Health;
use crate::epoch::Epoch;
use crate::pki::certificate::{Authority, HostClaims};
use crate::pki::token::Token;
use crate::pki::verifiers::TokenVerifier;
use crate::raft::manager::Manager;
use crate::raft::view::View;
use crate::rpc::paths::JOIN_PATH;
use crate::rpc::{ALPN_PROTOCOL, ManagerClient};
use crate::state::members::Change;
use crate::state::version::{MIN_VERSION, VERSION};
use crate::{HostId, Role};

use listeners::{Listeners, bind_gossip, bind_rpc};
use manager_role::ManagerRole;
use renewal::Renewal;
use reporter::Reporter;

pub(crate) use state::{NodeResources, NodeState};

/// This host as a cluster member. Dropping it stops its tasks.
pub(crate) struct LocalNode {
    pub(super) event_receiver: UnboundedReceiver<NodeEvent>,
    pub(super) state: NodeState,
    listeners: Listeners,
    manager_role: ManagerRole,
    renewal: Renewal,
    reporter: Reporter,
    reconcile_error: Option<String>,
}

impl LocalNode {
    pub(crate) fn new(
        credentials: NodeCredentials,
        resources: NodeResources,
    ) -> Result<Self, Error> {
        let (event_sender, event_receiver) = unbounded_channel();
        Ok(Self {
            event_receiver,
            state: NodeState::new(credentials, resources, event_sender)?,
            listeners: Listeners::default(),
            manager_role: ManagerRole::default(),
            renewal: Renewal::default(),
            reporter: Reporter::default(),
            reconcile_error: None,
        })
    }

    /// Creates a cluster with this host as its only manager.
    pub(crate) async fn init(info: NodeInfo, resources: NodeResources) -> Result<Self, Error> {
        let authority = Authority::new()?;
        let claims = HostClaims { host: HostId(1), role: Role::Manager };
        let identity_cert = self_signed_certificate(&resources.identity);
        let admission = Admission::new(&authority, Epoch::default(), identity_cert, claims)?;
        let credentials = NodeCredentials::new(admission, info.listen, info.listen);
        let mut node = Self::new(credentials, resources)?;
        node.listeners.start(&node.state).await?;
        // Deletes any Raft log left over from a previous cluster or from a failed `init`.
        Manager::delete_log(&node.state.resources.directory);
        let manager = node.manager_role.start_raft(&mut node.state).await?;
        let address = info.address;
        let member = info.into_manager_entry(&node.state.resources.identity);
        let change = Change::Found { authority, member, secrets: new_join_secrets() };
        manager.initialize(address, change).await?;
        node.state.store_credentials()?;
        Ok(node)
    }

    /// Joins the token's cluster through one of its managers.
    pub(crate) async fn join(
        info: NodeInfo,
        token: Token,
        seeds: Vec<Seed>,
        resources: NodeResources,
    ) -> Result<Self, Error> {
        let tls = TlsEndpoint::new(resources.identity.certified.as_ref().clone(), ALPN_PROTOCOL);
        let tls = tls.client(Arc::new(TokenVerifier(token.authority)))?;
        let NodeInfo { name, listen, address, underlay } = info;
        // Checks that the cluster port can be bound before the managers add this host as a member.
        drop((bind_rpc(listen).await?, bind_gossip(listen).await?));
        let request = JoinRequest {
            secret: token.secret,
            name,
            address,
            underlay,
            version: MIN_VERSION,
            max_version: VERSION,
        };
        let managers = ManagerClient::new(tls, resolve_seeds(&seeds).await?);
        let (admission, manager) = managers.call_mutating(JOIN_PATH, &request).await?;
        // Deletes any Raft log left over from a failed `init`.
        Manager::delete_log(&resources.directory);
        let credentials =
            NodeCredentials { seeds, ..NodeCredentials::new(admission, listen, manager) };
        let node = Self::new(credentials, resources)?;
        node.state.store_credentials()?;
        Ok(node)
    }

    pub(crate) fn apply_view(&mut self, view: View) -> Result<(), Error> {
        let result = self.state.apply_view(view);
        self.listeners.configure_gossip(&self.state);
        result
    }

    pub(crate) fn install_certificate(&mut self, admission: Admission) -> Result<(), Error> {
        self.renewal.install_certificate(&mut self.state, admission)
    }

    pub(crate) async fn set_aside_superseded_log(&mut self) {
        self.manager_role.set_aside_superseded_log(&self.state).await;
    }

    /// Brings the recovery epoch, RPC listener, Raft role and certificate up to date, and stores
    /// the credentials if they changed.
    pub(crate) async fn reconcile(&mut self) {
        self.manager_role.reconcile_epoch(&mut self.state).await;
        let reconciliation = async {
            self.listeners.start(&self.state).await?;
            self.reporter.reconcile(&self.state);
            self.manager_role.reconcile_role(&mut self.state).await?;
            self.renewal.renew_if_due(&mut self.state)
        };
        let failure = reconciliation.await.err().map(|error| error.to_string());
        if let Some(error) = failure.as_ref().filter(|_| self.reconcile_error.is_none()) {
            tracing::error!(%error, "this host cannot perform its cluster role; retrying");
        }
        self.reconcile_error = failure;
        self.state.store_changes();
    }

    /// Asks the managers to remove this host. If it is the cluster's only member, no request is
    /// sent.
    pub(crate) async fn leave(&self) -> Result<(), Error> {
        let host = self.state.host_id();
        let view = &self.state.credentials.view;
        if view.members.keys().eq([&host]) {
            return Ok(());
        }
        if self.state.is_manager() || view.keeping.contains(&host) {
            return Err(Error::Deciding);
        }
        self.state.admin_client().submit_change(Change::Dismiss(host)).await.map(drop)
    }

    /// Stops all tasks and frees the port. This host stays a member.
    pub(crate) async fn stop(mut self) -> NodeCredentials {
        self.manager_role.stop_raft(&self.state).await;
        self.listeners.stop().await;
        self.state.credentials
    }

    pub(crate) fn health(&self) -> impl Future<Output = Health> + use<> {
        let NodeState { credentials, member_rpc, .. } = &self.state;
        Health::query_members(credentials.clone(), member_rpc.clone(), self.reconcile_error.clone())
    }

    pub(crate) async fn set_info(&mut self, info: NodeInfo, seeds: Vec<Seed>) -> Result<(), Error> {
        let seeds = [self.state.credentials.seeds.clone(), seeds].concat();
        self.state.session.seeds.send_replace(seeds);
        let listen = info.listen;
        self.reporter.node_info = Some(info);
        if listen == self.state.credentials.listen {
            return Ok(());
        }
        // The next reconciliation restarts the listeners on the new listen address.
        self.listeners.stop().await;
        self.state.set_listen(listen)
    }
}
