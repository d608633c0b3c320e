//! Request routing: maps a method and path to its handler and to the role that it requires.
//! A new route requires the admin role unless `Target::role` says otherwise.
//!
//! | request | what it does |
//! |---|---|
//! | `GET /v1/ports`, `networks`, `fdb`, `neighbors`, `groups`, `rules`, `peers`, `sas`, `keys`, `cluster`, `services`, `connections`, `duplicates`, `dns`, `drops`, `counters`, `workers` | returns a topic of `heddle show`; `fdb`, `neighbors`, `groups`, `rules`, `connections` and `dns` take `?limit=N` |
//! | `POST /v1/networks`, `endpoints`, `peers`, `remotes`, `services` | creates an object with the keys of `[[network]]`, `[[port]]`, `[[peer]]`, `[[remote]]` or `[[service]]`; a remote needs a `name` here |
//! | `GET`, `PATCH`, `DELETE /v1/networks/NAME`, and so on | shows, changes (RFC 7396) or removes one; a remote moves by its `peer`; `backends` of a service may be a table of those that change, `{"web-1": {"weight": 2}, "web-2": null}` |
//! | `GET /v1/networks/NAME/records/TABLE`; `PUT`, `DELETE` on `…/KEY` | lists plugin data, or streams its changes with `?watch=true`; puts a `value` or deletes it |
//! | `POST /v1/cluster/init`, `leave` | creates or leaves a cluster; `{"force": true}` leaves without the managers' consent |
//! | `POST /v1/cluster/token` | returns the join token for a `role`: `worker`, or `manager` (root only); `{"rotate": true}` generates a new one |
//! | `POST /v1/cluster/join` | joins with a `token`, at the address of a `manager` |
//! | `POST /v1/cluster/appoint`, `dismiss` | changes the `role` of a `host` (to `manager`: root only); removes a `host` |
//! | `POST /v1/cluster/rotate-keys` | rotates the gossip keys |
//! | `POST /v1/cluster/rotate-ca` | replaces the CA and the join tokens (root only) |
//! | `GET /v1/cluster/health` | returns what `heddle doctor` checks of the host's membership, disk and Docker Engine |
//! | `POST /v1/cluster/backup`, `recover` | returns the replicated state; makes this host the only manager, with its own state or a `backup` (root only) |
//! | `GET`, `POST /v1/cluster/pools` | returns pool usage (`taken` of `all`); replaces the subnet `pools`, each with a `base` prefix and a subnet `length` |
//! | `GET /v1/swarm`; `PUT /v1/swarm/services`, `tasks` | for the swarm watcher: returns the cluster's state; replaces a swarm's services, or this host's tasks |
//! | `PUT /v1/swarm/nodes`, `address` | for the node set-up: records the swarm node of a `host` (root only); sets the `address` that the swarm advertises |
//! | `PUT /v1/swarm/network` | for the plug-in: reports the `name` of a network whose addresses the swarm assigns |
//! | `POST /v1/reload` | reloads the configuration file |
//! | `POST /v1/stop` | stops the daemon; `{"detach": true}` also removes its devices |
//! | `POST /v1/upgrade` | hot restart into `binary`, by default the path that the daemon was started from (root only) |
//! | `GET /v1/trace?filter=WORDS&count=N` | traces packets: one line of JSON each, with its `steps` and their `text` |
//! | `GET /v1/capture?port=NAME&filter=WORDS&count=N&snaplen=BYTES&buffer=BYTES` | captures frames of a port, or of `all`, as pcapng; one capture at a time |
//! | `POST /v1/explain` | simulates a `packet` that arrives `from` a port: a `flow` of a `protocol` from `source` to `destination`, or a `frame` in hex |
//! | `GET`, `POST /v1/doctor` | returns what heddle needs from its host; probes the VXLAN and ESP paths to peers |
//! | `GET /v1/secrets` | returns the keys of all security associations (root only) |
//! | `DELETE /v1/capture` | ends the running capture; its client gets the queued frames and statistics |

use base::unix_socket::access::Role;
use daemon::{Daemon, Kind, ShutdownMode};
use hyper::body::Body;
use hyper::{Method, Request, StatusCode};
use serde::Deserialize;
use serde_json::{Value, json};

use super::cluster_maintenance::MAX_RECOVER_BYTES;
use super::records::RecordPath;
use super::response::ApiResponse;
use super::secrets::Secrets;
use super::{Api, body, query};
use crate::show::{self, Topic};

/// The resource that a path refers to.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Target<'a> {
    Topic(Topic),
    /// All objects of a kind.
    Objects(Kind),
    Object(Kind, &'a str),
    Records(RecordPath<'a>),
    /// The action after `/v1/cluster/`.
    Cluster(&'a str),
    /// The rest of the path after `/v1/swarm`.
    Swarm(Option<&'a str>),
    Reload,
    Stop,
    Upgrade,
    Trace,
    Capture,
    Explain,
    Doctor,
    /// The keys of security associations.
    Secrets,
}

/// The body of `/v1/stop`.
#[derive(Debug, Default, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct Stop {
    detach: bool,
}

impl Api {
    /// Authorizes and handles a request.
    pub(crate) async fn handle<B>(&self, request: Request<B>, role: Role) -> ApiResponse
    where
        B: Body,
        B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
    {
        let (head, body) = request.into_parts();
        let path = head.uri.path();
        // Unauthorized clients must not learn which paths exist.
        if role == Role::Stranger {
            return ApiResponse::forbidden(Role::Viewer);
        }
        let Some(target) = Target::of(path) else {
            let status = StatusCode::NOT_FOUND;
            return ApiResponse::error(status, format!("unknown API path `{path}`"));
        };
        let required_role = target.role(&head.method);
        if role < required_role {
            return ApiResponse::forbidden(required_role);
        }
        // The body is read first, so that the daemon is not borrowed across an await.
        let mut body = match body::json(body, target.max_body_bytes()).await {
            Ok(body) => body,
            Err(error) => return error,
        };
        let result = match target {
            Target::Cluster(action) => self.cluster(&head.method, action, body, role).await,
            Target::Swarm(resource) => self.swarm(&head.method, resource, body).await,
            Target::Objects(Kind::Service) if head.method == Method::POST => {
                self.create_service(body).await
            }
            Target::Object(Kind::Service, name) if head.method == Method::PATCH => {
                self.update_service(name, body).await
            }
            Target::Object(Kind::Service, name) if head.method == Method::DELETE => {
                self.remove_service(name).await
            }
            Target::Explain if head.method == Method::POST => self.explain(body).await,
            Target::Doctor if head.method == Method::GET => self.setup().await,
            Target::Doctor if head.method == Method::POST => Ok(self.probe_paths().await),
            Target::Records(path) => self.records(&head.method, path, head.uri.query(), body),
            Target::Upgrade => self.upgrade(&head.method, body).await,
            target => match self.run_cluster_part(&head.method, &target, &mut body).await {
                Ok(None) => self.dispatch(&head.method, target, head.uri.query(), body),
                Ok(Some(response)) => Ok(response),
                Err(error) => Err(error),
            },
        };
        result.unwrap_or_else(|error| error)
    }

    /// Performs the cluster's part of a request. Returns the response if no local part remains.
    async fn run_cluster_part(
        &self,
        method: &Method,
        target: &Target<'_>,
        body: &mut Value,
    ) -> Result<Option<ApiResponse>, ApiResponse> {
        match target {
            Target::Objects(kind) => self.prepare_in_cluster(method, *kind, None, body).await,
            Target::Object(kind, name) => {
                self.prepare_in_cluster(method, *kind, Some(name), body).await
            }
            _ => Ok(None),
        }
    }

    fn dispatch(
        &self,
        method: &Method,
        target: Target<'_>,
        query: Option<&str>,
        body: Value,
    ) -> Result<ApiResponse, ApiResponse> {
        // Streaming handlers borrow the daemon themselves.
        match (method, &target) {
            (&Method::GET, Target::Trace) => return self.trace(query),
            (&Method::GET, Target::Capture) => return self.capture(query),
            (&Method::DELETE, Target::Capture) => return self.end_capture(),
            _ => {}
        }
        let daemon = &mut *self.daemon.borrow_mut();
        match (method, target) {
            (&Method::GET, Target::Topic(topic)) => show(daemon, topic, query),
            (&Method::GET, Target::Secrets) => {
                Ok(ApiResponse::ok(Secrets::of(daemon.switch().ways())))
            }
            (&Method::GET, Target::Objects(Kind::Network)) => show(daemon, Topic::Networks, query),
            (&Method::GET, Target::Objects(Kind::Endpoint)) => show(daemon, Topic::Ports, query),
            (&Method::GET, Target::Objects(Kind::Peer)) => show(daemon, Topic::Peers, query),
            (&Method::GET, Target::Objects(Kind::Remote)) => show(daemon, Topic::Neighbors, query),
            (&Method::GET, Target::Objects(Kind::Service)) => show(daemon, Topic::Services, query),
            (&Method::GET, Target::Object(kind, name)) => {
                daemon.inspect(kind, name).map(ApiResponse::ok).map_err(ApiResponse::from)
            }
            (&Method::POST, Target::Objects(kind)) => create(daemon, kind, body),
            (&Method::PATCH, Target::Object(kind, name)) => update(daemon, kind, name, body),
            (&Method::DELETE, Target::Object(kind, name)) => daemon
                .remove(kind, name)
                .map(|()| ApiResponse::ok(json!({})))
                .map_err(ApiResponse::from),
            (&Method::POST, Target::Reload) => {
                daemon::reload::reload(daemon).map(ApiResponse::ok).map_err(ApiResponse::from)
            }
            (&Method::POST, Target::Stop) => stop(daemon, body),
            (method, _) => Err(ApiResponse::method_not_allowed(method)),
        }
    }
}

impl<'a> Target<'a> {
    /// The minimum role. Read-only clients must not see packet contents or keys.
    fn role(&self, method: &Method) -> Role {
        match self {
            // Binding a member to a swarm node can make it a manager.
            Self::Secrets | Self::Upgrade | Self::Swarm(Some("nodes")) => Role::Root,
            Self::Cluster("backup" | "recover" | "rotate-ca") => Role::Root,
            Self::Topic(_)
            | Self::Objects(_)
            | Self::Object(..)
            | Self::Cluster(_)
            | Self::Swarm(_)
            | Self::Doctor
                if method == Method::GET =>
            {
                Role::Viewer
            }
            _ => Role::Admin,
        }
    }

    fn max_body_bytes(&self) -> usize {
        match self {
            Self::Cluster("recover") => MAX_RECOVER_BYTES,
            _ => body::MAX_BODY_BYTES,
        }
    }

    fn of(path: &'a str) -> Option<Self> {
        if let Some(records) = path.strip_prefix("/v1/networks/").and_then(RecordPath::of) {
            return Some(Self::Records(records));
        }
        let mut parts = path.strip_prefix("/v1/")?.splitn(2, '/');
        let (first, name) = (parts.next()?, parts.next());
        let kind = match first {
            "networks" => Some(Kind::Network),
            "endpoints" => Some(Kind::Endpoint),
            "peers" => Some(Kind::Peer),
            "remotes" => Some(Kind::Remote),
            "services" => Some(Kind::Service),
            _ => None,
        };
        match (first, kind, name) {
            (_, Some(kind), None) => Some(Self::Objects(kind)),
            (_, Some(kind), Some(name)) => Some(Self::Object(kind, name)),
            ("cluster", None, Some(action)) => Some(Self::Cluster(action)),
            (
                "swarm",
                None,
                resource @ (None | Some("services" | "tasks" | "nodes" | "address" | "network")),
            ) => Some(Self::Swarm(resource)),
            ("reload", None, None) => Some(Self::Reload),
            ("stop", None, None) => Some(Self::Stop),
            ("upgrade", None, None) => Some(Self::Upgrade),
            ("trace", None, None) => Some(Self::Trace),
            ("capture", None, None) => Some(Self::Capture),
            ("explain", None, None) => Some(Self::Explain),
            ("doctor", None, None) => Some(Self::Doctor),
            ("secrets", None, None) => Some(Self::Secrets),
            (topic, None, None) => Topic::named(topic).map(Self::Topic),
            (_, None, Some(_)) => None,
        }
    }
}

fn show(daemon: &Daemon, topic: Topic, query: Option<&str>) -> Result<ApiResponse, ApiResponse> {
    let switch = daemon.switch();
    switch.plane.sweep_flows();
    Ok(match topic {
        Topic::Flows => ApiResponse::ok(show::flows::View::of(switch, row_limit(query)?)),
        Topic::Ports => ApiResponse::ok(show::ports::View::of(switch)),
        Topic::Networks => ApiResponse::ok(show::networks::View::of(daemon)),
        Topic::Fdb => ApiResponse::ok(show::fdb::View::of(switch, row_limit(query)?)),
        Topic::Neighbors => {
            ApiResponse::ok(show::neighbors::View::of(switch.inventory.model(), row_limit(query)?))
        }
        Topic::Groups => ApiResponse::ok(show::groups::View::of(switch, row_limit(query)?)),
        Topic::Rules => ApiResponse::ok(show::rules::View::of(switch, row_limit(query)?)),
        Topic::Peers => ApiResponse::ok(show::peers::View::of(switch)),
        Topic::Sas => ApiResponse::ok(show::sas::View::of(switch)),
        Topic::Keys => ApiResponse::ok(show::keys::View::of(daemon)),
        Topic::Cluster => ApiResponse::ok(show::cluster::View::of(daemon)),
        Topic::Services => ApiResponse::ok(show::services::View::of(switch)),
        Topic::Connections => {
            ApiResponse::ok(show::connections::View::of(switch, row_limit(query)?))
        }
        Topic::Duplicates => ApiResponse::ok(show::duplicates::View::of(switch)),
        Topic::Dns => ApiResponse::ok(show::dns::View::of(switch, row_limit(query)?)),
        Topic::Drops => ApiResponse::ok(show::drops::View::of(switch)),
        Topic::Counters => ApiResponse::ok(show::counters::View::of(switch)),
        Topic::Workers => ApiResponse::ok(show::workers::View::of(switch).map_err(|error| {
            ApiResponse::error(StatusCode::INTERNAL_SERVER_ERROR, error.to_string())
        })?),
    })
}

fn row_limit(query: Option<&str>) -> Result<usize, ApiResponse> {
    Ok(query::number(query, "limit")?.unwrap_or(show::fdb::LIMIT))
}

fn create(daemon: &mut Daemon, kind: Kind, body: Value) -> Result<ApiResponse, ApiResponse> {
    let name = daemon.create(kind, body)?;
    Ok(ApiResponse::with(StatusCode::CREATED, daemon.inspect(kind, &name)?))
}

fn update(
    daemon: &mut Daemon,
    kind: Kind,
    name: &str,
    patch: Value,
) -> Result<ApiResponse, ApiResponse> {
    daemon.update(kind, name, patch)?;
    Ok(ApiResponse::ok(daemon.inspect(kind, name)?))
}

fn stop(daemon: &Daemon, body: Value) -> Result<ApiResponse, ApiResponse> {
    let Stop { detach } = body::parse(body)?;
    daemon.ending().wish(if detach { ShutdownMode::Detach } else { ShutdownMode::Leave });
    Ok(ApiResponse::with(StatusCode::ACCEPTED, json!({ "detach": detach })))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn known_paths_resolve_to_targets_and_others_do_not() {
        assert_eq!(Target::of("/v1/ports"), Some(Target::Topic(Topic::Ports)));
        assert_eq!(Target::of("/v1/networks"), Some(Target::Objects(Kind::Network)));
        let object = Target::Object(Kind::Endpoint, "web-1");
        assert_eq!(Target::of("/v1/endpoints/web-1"), Some(object));
        assert_eq!(Target::of("/v1/reload"), Some(Target::Reload));
        for unknown in ["/", "/v1", "/v1/", "/v2/ports", "/v1/ports/web-1", "/v1/stop/now"] {
            assert_eq!(Target::of(unknown), None);
        }
    }
}
