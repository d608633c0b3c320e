//! `/v1/swarm`: receives Docker swarm state (services, tasks, nodes, addresses) from heddle's
//! Docker integration.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use cluster::ipam::allocator::AllocError;
use cluster::state::catalog::{CatalogChange, SwarmObject};
use cluster::{GrantError, HostId};
use daemon::{SwarmServices, SwarmTask};
use doctor::{Check, PluginSetup};
use hyper::Method;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::response::{ApiResponse, Reply};
use super::{Api, body};

/// Maximum number of services that one request changes, so that it finishes within the client's
/// timeout.
const MAX_SERVICE_CHANGES: usize = 64;

/// The body of `tasks`.
#[derive(Deserialize, JsonSchema)]
pub(crate) struct Tasks {
    tasks: Vec<SwarmTask>,
}

/// The body of `nodes`.
#[derive(Deserialize, JsonSchema)]
pub(crate) struct Binding {
    host: HostId,
    node: SwarmObject,
}

/// The body of `drained`.
#[derive(Deserialize, JsonSchema)]
pub(crate) struct Drained {
    /// The IDs of the nodes.
    nodes: BTreeSet<String>,
}

/// The body of `leaving`.
#[derive(Deserialize, JsonSchema)]
pub(crate) struct Leaving {
    /// Whether this host's node has left its swarm, and the host is about to leave the cluster.
    leaving: bool,
}

/// The body of `address`.
#[derive(Deserialize, JsonSchema)]
pub(crate) struct Address {
    /// Null unless this host is behind NAT.
    address: Option<IpAddr>,
}

/// The body of `data-path`.
#[derive(Deserialize, JsonSchema)]
pub(crate) struct DataPath {
    /// The address at which other nodes send overlay traffic to this host; null outside a swarm.
    address: Option<IpAddr>,
    /// The local address of the swarm node, which receives that traffic behind NAT.
    bound: Option<IpAddr>,
}

/// The body of `managers`.
#[derive(Deserialize, JsonSchema)]
pub(crate) struct Managers {
    /// The cluster addresses of the swarm's managers.
    addresses: Vec<SocketAddr>,
}

/// The body of `network`.
#[derive(Deserialize, JsonSchema)]
pub(crate) struct SwarmNetwork {
    name: String,
}

/// The body of `plugin`.
#[derive(Deserialize, JsonSchema)]
pub(crate) struct PluginResult {
    /// Null if the plugin is enabled.
    error: Option<String>,
}

/// The body of `problems`.
#[derive(Deserialize, JsonSchema)]
pub(crate) struct Problems {
    problems: Vec<Problem>,
}

/// Something in the swarm that heddle cannot serve.
#[derive(Deserialize, JsonSchema)]
pub(crate) struct Problem {
    /// The object, such as `service web`.
    subject: String,
    cause: String,
    fix: String,
}

/// The response of `services`.
#[derive(Serialize, JsonSchema)]
pub(crate) struct SubmitResult {
    /// False if the services have to be read and submitted again.
    complete: bool,
    /// Why services, or some of their published ports, were not defined, by name.
    errors: BTreeMap<String, String>,
}

impl Api {
    pub(crate) async fn handle_swarm(
        &self,
        method: &Method,
        resource: Option<&str>,
        body: Value,
    ) -> Reply {
        match (method, resource) {
            (&Method::GET, None) => {
                return Ok(ApiResponse::ok(self.daemon.borrow().swarm_status()));
            }
            (&Method::PUT, Some("services")) => {
                return self.sync_swarm_services(&body::parse(body)?).await;
            }
            (&Method::GET, Some("services")) => {
                return Ok(ApiResponse::ok(self.daemon.borrow().swarm_definitions()));
            }
            (&Method::PUT, Some("problems")) => {
                let Problems { problems } = body::parse(body)?;
                let to_check =
                    |Problem { subject, cause, fix }| Check::new("swarm", subject).fail(cause, fix);
                self.swarm_problems.replace(problems.into_iter().map(to_check).collect());
            }
            (&Method::PUT, Some("plugin")) => {
                let PluginResult { error } = body::parse(body)?;
                self.plugin_setup.replace(error.map_or(PluginSetup::Done, PluginSetup::Failed));
            }
            (&Method::PUT, Some("tasks")) => {
                let Tasks { tasks } = body::parse(body)?;
                self.daemon.borrow_mut().announce_tasks(tasks)?;
            }
            (&Method::PUT, Some("network")) => {
                let SwarmNetwork { name } = body::parse(body)?;
                self.daemon.borrow_mut().note_swarm_network(name);
            }
            (&Method::PUT, Some("nodes")) => {
                let Binding { host, node } = body::parse(body)?;
                let request = CatalogChange::BindNode { host, node }.into_request();
                let refusal = || {
                    ApiResponse::conflict(
                        "only a manager can bind a member of the cluster to a node",
                    )
                };
                self.daemon.borrow().authorize(&request).map_err(|_| refusal())?;
                self.request_grant(request).await.map_err(|error| match error {
                    GrantError::Refused(AllocError::NotHeld) => refusal(),
                    other => self.grant_error(&other),
                })?;
            }
            (&Method::PUT, Some("drained")) => {
                let Drained { nodes } = body::parse(body)?;
                self.grant_or_error(CatalogChange::SetDrainedNodes(nodes).into_request()).await?;
            }
            (&Method::PUT, Some("leaving")) => {
                let Leaving { leaving } = body::parse(body)?;
                self.daemon.borrow_mut().set_leaving_swarm(leaving);
            }
            (&Method::PUT, Some("address")) => {
                let Address { address } = body::parse(body)?;
                self.daemon.borrow_mut().set_swarm_address(address).map_err(|error| {
                    ApiResponse::internal(format!("cannot store the swarm's address: {error}"))
                })?;
            }
            (&Method::PUT, Some("data-path")) => {
                let DataPath { address, bound } = body::parse(body)?;
                self.daemon.borrow_mut().set_swarm_data_path(address, bound).map_err(|error| {
                    ApiResponse::internal(format!("cannot use the swarm's data path: {error}"))
                })?;
            }
            (&Method::PUT, Some("managers")) => {
                let Managers { addresses } = body::parse(body)?;
                self.daemon.borrow_mut().set_swarm_managers(addresses);
            }
            _ => return Err(ApiResponse::method_not_allowed(method)),
        }
        Ok(ApiResponse::empty())
    }

    async fn sync_swarm_services(&self, services: &SwarmServices) -> Reply {
        let plan = self.daemon.borrow().swarm_changes(services);
        let errors = plan.errors.iter().map(|(name, error)| (name.clone(), error.to_string()));
        let errors = plan.port_conflicts.into_iter().chain(errors).collect();
        let mut response = SubmitResult { complete: !plan.is_stale, errors };
        let mut applied_count = 0;
        for (name, change) in plan.changes {
            if applied_count == MAX_SERVICE_CHANGES {
                response.complete = false;
                break;
            }
            let request = change.into_request();
            if let Err(denial) = self.daemon.borrow().authorize(&request) {
                response.errors.insert(name, denial.to_string());
                continue;
            }
            match self.request_grant(request).await {
                Ok(_) => applied_count += 1,
                // Another manager's watcher has already changed the service.
                Err(GrantError::Refused(AllocError::NotHeld)) => response.complete = false,
                Err(GrantError::Refused(reason)) => {
                    response.errors.insert(name, self.daemon.borrow().refusal_message(&reason));
                }
                Err(error) => return Err(self.grant_error(&error)),
            }
        }
        Ok(ApiResponse::ok(response))
    }
}
