//! `/v1/cluster/*`: admin commands, which are passed to the cluster thread. Waiting for the
//! managers does not block the control thread.

use std::time::{Duration, Instant};

use base::unix_socket::access::Role;
use cluster::Role::Manager;
use cluster::floating::{AddressRange, FloatingSettings};
use cluster::ipam::allocator::Pool;
use cluster::pki::token::BadToken;
use cluster::state::catalog::{CatalogChange, ClusterSettings, SwarmObject};
use cluster::{AdminCommand, AdminReply, Backup, Error, MaintenanceError, NodeInfo};
use config::Seed;
use daemon::Daemon;
use hyper::{Method, StatusCode};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::sync::oneshot;

use super::response::{ApiResponse, Reply};
use super::{Api, body, wait_while};

/// Timeout for the local daemon to learn that this host has joined or left the cluster, or of new
/// settings.
const MEMBERSHIP_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for a host to join as a manager. It is below the 30 s after which API clients time out.
const JOIN_TIMEOUT: Duration = Duration::from_secs(27);
/// Maximum size of a `/v1/cluster/recover` request. It holds a backup, which is at most as large as
/// a cluster RPC response.
pub(crate) const MAX_RECOVER_BYTES: usize = 64 << 20;

/// The body of `join`.
#[derive(Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct Join {
    token: String,
    /// A manager's address. Default: the managers listed in the configuration file.
    manager: Option<Seed>,
}

/// The body of `leave`.
#[derive(Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct Leave {
    #[serde(default)]
    force: bool,
}

/// The body of `token`.
#[derive(Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct Token {
    role: cluster::Role,
    #[serde(default)]
    rotate: bool,
    /// The swarm node that a host is bound to if it joins with this token.
    node: Option<SwarmObject>,
}

/// The body of `appoint`.
#[derive(Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct RoleChange {
    host: String,
    role: cluster::Role,
}

/// The body of `pools`.
#[derive(Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct Pools {
    pools: Vec<Pool>,
}

/// The body of `settings`.
#[derive(Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct SettingsChange {
    /// Whether only managers may create, change and remove networks, services and ports that all
    /// hosts publish.
    managers_only: Option<bool>,
    /// The ranges from which services may have floating addresses.
    floating: Option<Vec<AddressRange>>,
}

/// The response of `settings`.
#[derive(PartialEq, Serialize, schemars::JsonSchema)]
pub(crate) struct Settings {
    #[serde(flatten)]
    general: ClusterSettings,
    /// The ranges from which services may have floating addresses.
    floating: Vec<AddressRange>,
}

/// The body of `dismiss`.
#[derive(Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct HostRemoval {
    host: String,
}

/// The body of `recover`.
#[derive(Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct Recover {
    /// A response of `/v1/cluster/backup`. Default: the state in this manager's Raft log.
    backup: Option<Backup>,
}

impl Api {
    pub(crate) async fn handle_cluster(
        &self,
        method: &Method,
        action: &str,
        body: Value,
        role: Role,
    ) -> Reply {
        let mut swarm_node = None;
        let command = match (method, action) {
            (&Method::GET, "health") => return self.cluster_health().await,
            (&Method::GET, "settings") => return Ok(ApiResponse::ok(self.cluster_settings()?)),
            (&Method::POST, "settings") => return self.configure_cluster(body::parse(body)?).await,
            (&Method::POST, "backup") => {
                return self.run_maintenance(|daemon| daemon.cluster().backup()).await;
            }
            (&Method::POST, "rotate-ca") => {
                return self.run_maintenance(|daemon| daemon.cluster().rotate_ca()).await;
            }
            (&Method::POST, "recover") => return self.recover_cluster(body).await,
            (&Method::POST, "token") => {
                let request: Token = body::parse(body)?;
                swarm_node = request.node;
                AdminCommand::Token(request.role, request.rotate)
            }
            (&Method::POST, "init") => AdminCommand::Found(self.node_info()?),
            (&Method::POST, "join") => {
                let Join { token, manager } = body::parse(body)?;
                let token = token.parse().map_err(ApiResponse::bad_request);
                let cluster_config = self.daemon.borrow().configuration().cluster.clone();
                let seeds = manager
                    .map_or(cluster_config.join.clone(), |seed| cluster_config.seeds_for(seed));
                if seeds.is_empty() {
                    let message = "no manager given: name one, or set `join` in [cluster]";
                    return Err(ApiResponse::bad_request(message));
                }
                AdminCommand::Join(self.node_info()?, token?, seeds)
            }
            (&Method::POST, "leave") => AdminCommand::Leave(body::parse::<Leave>(body)?.force),
            (&Method::POST, "appoint") => {
                let RoleChange { host, role } = body::parse(body)?;
                AdminCommand::Appoint(host, role)
            }
            (&Method::POST, "dismiss") => {
                AdminCommand::Dismiss(body::parse::<HostRemoval>(body)?.host)
            }
            (&Method::POST, "rotate-keys") => AdminCommand::RotateKeys,
            (&Method::GET, "pools") => AdminCommand::Usage,
            (&Method::POST, "pools") => AdminCommand::Configure(body::parse::<Pools>(body)?.pools),
            _ => return Err(ApiResponse::method_not_allowed(method)),
        };
        // Adding a manager requires root, because a manager holds all of the cluster's secrets.
        let adds_manager =
            matches!(command, AdminCommand::Token(Manager, _) | AdminCommand::Appoint(_, Manager));
        if adds_manager && role < Role::Root {
            let message = "permission denied: adding a manager requires root";
            return Err(ApiResponse::error(StatusCode::FORBIDDEN, message));
        }
        let will_be_member = match command {
            AdminCommand::Found(_) | AdminCommand::Join(..) => Some(true),
            AdminCommand::Leave(_) => Some(false),
            _ => None,
        };
        let is_join = matches!(command, AdminCommand::Join(..));
        let start = Instant::now();
        // A separate statement, so that the `RefCell` borrow of the daemon ends before the await.
        let pending_reply = self.daemon.borrow().cluster().order(command);
        match pending_reply.await.unwrap_or(Err(Error::Ended))? {
            AdminReply::Done => {
                if let Some(is_member) = will_be_member {
                    self.wait_for_membership(is_member).await;
                }
                if is_join {
                    self.wait_for_vote(start + JOIN_TIMEOUT).await?;
                }
                Ok(ApiResponse::empty())
            }
            AdminReply::Usage(usage) => Ok(ApiResponse::ok(json!({ "usage": usage }))),
            AdminReply::Token(token) => {
                let message = "the IDs in `node` must have 1 to 64 letters or digits";
                let token = swarm_node.map_or(Ok(token.clone()), |node| token.for_node(&node));
                let token = token.map_err(|BadToken| ApiResponse::bad_request(message))?;
                Ok(ApiResponse::ok(json!({ "token": token.to_string() })))
            }
        }
    }

    async fn cluster_health(&self) -> Reply {
        // Health checks run one at a time, because each opens connections to other members.
        let _guard = self.health_check_lock.lock().await;
        let health = self.daemon.borrow().cluster().health();
        let health = health.await.map_err(|_| Error::Ended)?;
        Ok(ApiResponse::ok(doctor::Node::of_host(self.daemon.borrow().host_config(), Some(health))))
    }

    fn cluster_settings(&self) -> Result<Settings, Error> {
        let daemon = self.daemon.borrow();
        let view = daemon.cluster_view();
        let floating = daemon.floating_settings().ranges.clone();
        if view.members.is_empty() {
            Err(Error::Alone)
        } else {
            Ok(Settings { general: view.settings(), floating })
        }
    }

    async fn configure_cluster(&self, change: SettingsChange) -> Reply {
        let mut settings = self.cluster_settings()?;
        let mut changes = Vec::new();
        if let Some(ranges) = change.floating {
            if ranges.len() > FloatingSettings::MAX_RANGES {
                let limit = FloatingSettings::MAX_RANGES;
                return Err(ApiResponse::bad_request(format!(
                    "`floating` can have at most {limit} ranges"
                )));
            }
            settings.floating.clone_from(&ranges);
            changes.push(CatalogChange::SetFloatingRanges(ranges));
        }
        if let Some(managers_only) = change.managers_only {
            settings.general.managers_only = managers_only;
            changes.push(CatalogChange::Configure(settings.general));
        }
        if changes.is_empty() {
            return Err(ApiResponse::bad_request("expected `managers_only` or `floating`"));
        }
        for change in changes {
            self.grant_or_error(change.into_request()).await?;
        }
        // The change is committed, so a timeout is not an error.
        wait_while(MEMBERSHIP_TIMEOUT, || self.cluster_settings().is_ok_and(|old| old != settings))
            .await;
        Ok(ApiResponse::empty())
    }

    async fn recover_cluster(&self, body: Value) -> Reply {
        let Recover { backup } = body::parse(body)?;
        let node_info = self.node_info()?;
        let seeds = self.daemon.borrow().seeds().to_vec();
        let response =
            self.run_maintenance(|d| d.cluster().recover(node_info, seeds, backup)).await?;
        self.wait_for_membership(true).await;
        Ok(response)
    }

    /// Starts a maintenance operation and responds with its outcome.
    async fn run_maintenance<T: Serialize>(
        &self,
        start: impl FnOnce(&Daemon) -> oneshot::Receiver<Result<T, MaintenanceError>>,
    ) -> Reply {
        let pending_result = start(&self.daemon.borrow());
        pending_result.await.unwrap_or(Err(Error::Ended.into())).map(ApiResponse::ok).map_err(
            |error| {
                let status = match error {
                    MaintenanceError::Damaged(_) => StatusCode::BAD_REQUEST,
                    MaintenanceError::Cluster(Error::System(..) | Error::Ended)
                    | MaintenanceError::Log(_) => StatusCode::INTERNAL_SERVER_ERROR,
                    _ => StatusCode::CONFLICT,
                };
                ApiResponse::error(status, error)
            },
        )
    }

    /// Waits until the daemon sees that this host has joined or left. The change is already
    /// committed, so a timeout is not an error.
    async fn wait_for_membership(&self, is_member: bool) {
        let is_pending = || self.daemon.borrow().cluster_view().members.is_empty() == is_member;
        wait_while(MEMBERSHIP_TIMEOUT, is_pending).await;
    }

    /// If this host is a manager, waits until it has become a Raft voter.
    async fn wait_for_vote(&self, deadline: Instant) -> Result<(), ApiResponse> {
        let is_pending = || {
            let daemon = self.daemon.borrow();
            let view = daemon.cluster_view();
            view.members.iter().any(|(host, member)| {
                member.fingerprint == daemon.fingerprint()
                    && member.role == Manager
                    && !view.deciding.contains(host)
            })
        };
        let message = "this host has joined as a manager, but cannot vote yet: it will when the \
                       leader reaches its cluster port";
        let is_voter =
            wait_while(deadline.saturating_duration_since(Instant::now()), is_pending).await;
        is_voter.then_some(()).ok_or_else(|| ApiResponse::conflict(message))
    }

    fn node_info(&self) -> Result<NodeInfo, ApiResponse> {
        let message = "a cluster needs an [underlay] with an address that other hosts can reach";
        let node_info = self.daemon.borrow().node_info();
        node_info.ok_or_else(|| ApiResponse::conflict(message))
    }
}

impl From<Error> for ApiResponse {
    fn from(error: Error) -> Self {
        match error {
            Error::NoHost(_) => Self::error(StatusCode::NOT_FOUND, error),
            Error::System(..) | Error::Ended => Self::internal(error),
            _ => Self::conflict(error),
        }
    }
}
