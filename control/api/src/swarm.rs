//! `/v1/swarm`: what the swarm watcher and the node set-up report to the daemon.

use std::collections::BTreeMap;

use cluster::GrantError;
use cluster::ipam::allocator::AllocError;
use daemon::{SwarmServices, SwarmTask};
use hyper::Method;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::response::ApiResponse;
use super::{Api, body};

/// The most services that one request changes, so that it ends within the client's timeout.
const MAX_CHANGES: usize = 64;

/// The body of `tasks`.
#[derive(Deserialize, JsonSchema)]
pub(crate) struct Tasks {
    tasks: Vec<SwarmTask>,
}

/// The response of `services`.
#[derive(Serialize, JsonSchema)]
pub(crate) struct Submitted {
    /// False if the services have to be read and submitted again.
    complete: bool,
    /// Why services were not defined, by name.
    errors: BTreeMap<String, String>,
}

impl Api {
    pub(crate) async fn swarm(
        &self,
        method: &Method,
        part: Option<&str>,
        body: Value,
    ) -> Result<ApiResponse, ApiResponse> {
        match (method, part) {
            (&Method::GET, None) => {
                return Ok(ApiResponse::ok(self.daemon.borrow().swarm_status()));
            }
            (&Method::PUT, Some("services")) => return self.submit(&body::parse(body)?).await,
            (&Method::PUT, Some("tasks")) => {
                let Tasks { tasks } = body::parse(body)?;
                self.daemon.borrow_mut().announce_tasks(tasks)?;
            }
            _ => return Err(ApiResponse::method_not_allowed(method)),
        }
        Ok(ApiResponse::ok(json!({})))
    }

    async fn submit(&self, services: &SwarmServices) -> Result<ApiResponse, ApiResponse> {
        let planned = self.daemon.borrow().swarm_changes(services);
        let errors = planned.errors.iter().map(|(name, error)| (name.clone(), error.to_string()));
        let mut response = Submitted { complete: !planned.is_stale, errors: errors.collect() };
        let mut applied = 0;
        for (name, change) in planned.changes {
            if applied == MAX_CHANGES {
                response.complete = false;
                break;
            }
            match self.request(change.to_request()).await {
                Ok(_) => applied += 1,
                // Another manager's watcher was first.
                Err(GrantError::Refused(AllocError::NotHeld)) => response.complete = false,
                Err(GrantError::Refused(refusal)) => {
                    response.errors.insert(name, self.daemon.borrow().reason(&refusal));
                }
                Err(unanswered) => return Err(self.refusal(&unanswered)),
            }
        }
        Ok(ApiResponse::ok(response))
    }
}
