//! Request routing: maps a method and path to its handler and to the role that it requires.
//! A new route requires the admin role unless `Target::min_role` says otherwise.
//! `openapi::routes` describes each route.

use base::unix_socket::access::Role;
use daemon::{Daemon, Kind, ShutdownMode};
use diagnostics::containers::Labels;
use hyper::body::Body;
use hyper::{Method, Request, StatusCode};
use serde::Deserialize;
use serde_json::{Value, json};

use super::cluster::MAX_RECOVER_BYTES;
use super::records::RecordPath;
use super::response::{ApiResponse, Reply};
use super::secrets::Secrets;
use super::{Api, body, names, query, redact};
use crate::show::{self, Topic};

pub(crate) const KINDS: [Kind; 5] =
    [Kind::Network, Kind::Endpoint, Kind::Peer, Kind::Remote, Kind::Service];

/// The URL path segment for a kind of object, and the `show` topic that lists such objects.
pub(crate) fn segment_and_topic(kind: Kind) -> (&'static str, Topic) {
    match kind {
        Kind::Network => ("networks", Topic::Networks),
        Kind::Endpoint => ("endpoints", Topic::Ports),
        Kind::Peer => ("peers", Topic::Peers),
        Kind::Remote => ("remotes", Topic::Neighbors),
        Kind::Service => ("services", Topic::Services),
    }
}

/// The resource that a path refers to.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Target<'a> {
    Topic(Topic),
    /// All objects of a kind.
    Objects(Kind),
    Object(Kind, &'a str),
    /// The names of the services. Unlike their list, it needs no pass over the conntrack table.
    ServiceNames,
    Records(RecordPath<'a>),
    /// `/v1/networks/NAME/check-addresses`.
    AddressCheck(&'a str),
    /// `/v1/cluster/ACTION`.
    Cluster(&'a str),
    /// `/v1/swarm` or `/v1/swarm/RESOURCE`.
    Swarm(Option<&'a str>),
    Names,
    UnenforcedRules,
    Status,
    Reload,
    ReloadPreview,
    ReloadTrial,
    ReloadConfirmation,
    Export,
    Drain,
    Stop,
    Upgrade,
    Trace,
    Capture,
    Observe,
    ObservedSummary,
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

/// The body of a request to `/v1/drain`.
#[derive(Debug, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct Drain {
    drained: bool,
}

impl Api {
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
        let Some(target) = Target::parse(path) else {
            return ApiResponse::error(StatusCode::NOT_FOUND, format!("unknown API path `{path}`"));
        };
        let required_role = target.min_role(&head.method);
        if role < required_role {
            return ApiResponse::forbidden(required_role);
        }
        // The body is read first, so that the daemon is not borrowed across an await.
        let reply = async {
            let body = body::read_json(body, target.max_body_bytes()).await?;
            self.dispatch(&head.method, target, head.uri.query(), body, role).await
        };
        let response = reply.await.unwrap_or_else(|error| error);
        if role < Role::Admin { redact::response(response) } else { response }
    }

    async fn dispatch(
        &self,
        method: &Method,
        target: Target<'_>,
        query: Option<&str>,
        body: Value,
        role: Role,
    ) -> Reply {
        match (method, target) {
            (_, Target::Cluster(action)) => self.handle_cluster(method, action, body, role).await,
            (_, Target::Swarm(resource)) => self.handle_swarm(method, resource, body).await,
            (_, Target::Records(path)) => self.handle_records(method, path, query, body),
            (&Method::GET, Target::Topic(topic)) => show(&self.daemon.borrow(), topic, query),
            (&Method::GET, Target::Objects(kind)) => {
                show(&self.daemon.borrow(), segment_and_topic(kind).1, query)
            }
            (&Method::GET, Target::ServiceNames) => {
                let daemon = self.daemon.borrow();
                Ok(ApiResponse::ok(Vec::from_iter(
                    daemon.switch().inventory.objects().services.keys(),
                )))
            }
            (&Method::POST, Target::Objects(kind)) => self.create(kind, body).await,
            (&Method::GET, Target::Object(kind, name)) => {
                self.object_response(StatusCode::OK, kind, name)
            }
            (&Method::PATCH, Target::Object(kind, name)) => self.update(kind, name, body).await,
            (&Method::DELETE, Target::Object(kind, name)) => self.remove(kind, name).await,
            (&Method::POST, Target::AddressCheck(network)) => self.check_addresses(network).await,
            (&Method::GET, Target::Names) => {
                Ok(ApiResponse::ok(names::local(&self.daemon.borrow())))
            }
            (&Method::PUT, Target::Names) => self.set_names(body),
            (&Method::PUT, Target::UnenforcedRules) => self.set_unenforced_rules(body),
            (&Method::GET, Target::Status) => {
                Ok(ApiResponse::ok(crate::status::Status::of(&self.daemon.borrow())))
            }
            (&Method::GET, Target::Trace) => self.trace(query),
            (&Method::GET, Target::Observe) => self.observe(query),
            (&Method::GET, Target::ObservedSummary) => self.observed_summary(query),
            (&Method::GET, Target::Capture) => self.capture(query),
            (&Method::DELETE, Target::Capture) => self.end_capture(),
            (&Method::POST, Target::Explain) => self.explain(body).await,
            (&Method::GET, Target::Doctor) => self.doctor_input().await,
            (&Method::POST, Target::Doctor) => Ok(self.probe_paths().await),
            (&Method::GET, Target::Secrets) => {
                Ok(ApiResponse::ok(Secrets::from_paths(self.daemon.borrow().switch().peer_paths())))
            }
            (&Method::POST, Target::Reload) => self.reload(query, &body).await,
            (&Method::GET, Target::ReloadPreview) => {
                Ok(ApiResponse::ok(self.daemon.borrow().preview_reload()?))
            }
            (&Method::POST, Target::ReloadTrial) => self.try_reload(body).await,
            (&Method::POST, Target::ReloadConfirmation) => {
                self.daemon.borrow_mut().confirm_reload()?;
                Ok(ApiResponse::empty())
            }
            (&Method::GET, Target::Export) => Ok(ApiResponse::ok(self.daemon.borrow().export())),
            (&Method::GET, Target::Drain) => {
                Ok(ApiResponse::ok(self.daemon.borrow().drain_progress()))
            }
            (&Method::PUT, Target::Drain) => drain(&mut self.daemon.borrow_mut(), body),
            (&Method::POST, Target::Stop) => stop_daemon(&self.daemon.borrow(), body),
            (&Method::POST, Target::Upgrade) => self.upgrade(body).await,
            _ => Err(ApiResponse::method_not_allowed(method)),
        }
    }
}

impl<'a> Target<'a> {
    /// The minimum role that a request needs. Read-only clients must not see packet contents or
    /// keys.
    fn min_role(&self, method: &Method) -> Role {
        match self {
            // Binding a cluster member to a swarm node requires root, because it can promote that
            // member to manager.
            Self::Secrets | Self::Upgrade | Self::Swarm(Some("nodes")) => Role::Root,
            Self::Cluster("backup" | "recover" | "rotate-ca") => Role::Root,
            Self::Topic(_)
            | Self::Objects(_)
            | Self::Object(..)
            | Self::ServiceNames
            | Self::Names
            | Self::Status
            | Self::Drain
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

    fn parse(path: &'a str) -> Option<Self> {
        let in_network = path.strip_prefix("/v1/networks/");
        if let Some(records) = in_network.and_then(RecordPath::parse) {
            return Some(Self::Records(records));
        }
        if let Some(network) = in_network.and_then(|rest| rest.strip_suffix("/check-addresses")) {
            return Some(Self::AddressCheck(network));
        }
        let mut parts = path.strip_prefix("/v1/")?.splitn(2, '/');
        let first = parts.next()?;
        let name = parts.next();
        if let Some(kind) = KINDS.into_iter().find(|kind| segment_and_topic(*kind).0 == first) {
            return Some(name.map_or(Self::Objects(kind), |name| Self::Object(kind, name)));
        }
        Some(match (first, name) {
            ("cluster", Some(action)) => Self::Cluster(action),
            (
                "swarm",
                None
                | Some(
                    "services" | "tasks" | "nodes" | "address" | "data-path" | "managers"
                    | "network" | "plugin" | "problems" | "drained" | "leaving",
                ),
            ) => Self::Swarm(name),
            ("observe", Some("summary")) => Self::ObservedSummary,
            ("reload", Some("preview")) => Self::ReloadPreview,
            ("reload", Some("trial")) => Self::ReloadTrial,
            ("reload", Some("confirm")) => Self::ReloadConfirmation,
            (_, Some(_)) => return None,
            ("observe", _) => Self::Observe,
            ("service-names", _) => Self::ServiceNames,
            ("names", _) => Self::Names,
            ("unenforced-rules", _) => Self::UnenforcedRules,
            ("status", _) => Self::Status,
            ("reload", _) => Self::Reload,
            ("export", _) => Self::Export,
            ("drain", _) => Self::Drain,
            ("stop", _) => Self::Stop,
            ("upgrade", _) => Self::Upgrade,
            ("trace", _) => Self::Trace,
            ("capture", _) => Self::Capture,
            ("explain", _) => Self::Explain,
            ("doctor", _) => Self::Doctor,
            ("secrets", _) => Self::Secrets,
            (topic, _) => Self::Topic(Topic::named(topic)?),
        })
    }
}

/// Responds with the data of a `heddle show` topic. With `?names=containers`, the names of
/// containers replace those of their endpoints. `?names=user` also gives Docker's names for
/// networks.
fn show(daemon: &Daemon, topic: Topic, query: Option<&str>) -> Reply {
    let response = topic_response(daemon, topic, query)?;
    let model = daemon.switch().inventory.objects();
    let labels = match (query::param(query, "names").as_deref(), topic) {
        // DNS serves both the endpoint's and the container's name, so its records keep theirs.
        (Some("containers"), Topic::Dns) => return Ok(response),
        (Some("user"), Topic::Dns) => {
            let labels = names::local(daemon);
            return Ok(response.map_strings(|text| labels.replace_networks(text)));
        }
        (Some("containers"), Topic::Services) => Labels::with_remotes(model),
        (Some("containers"), _) => Labels::of(model),
        (Some("user"), Topic::Services) => names::all(daemon),
        (Some("user"), _) => names::local(daemon),
        _ => return Ok(response),
    };
    Ok(response.map_strings(|text| labels.replace(text)))
}

fn topic_response(daemon: &Daemon, topic: Topic, query: Option<&str>) -> Reply {
    let switch = daemon.switch();
    let model = daemon.switch().inventory.objects();
    let limit =
        || query::parse_number(query, "limit").map(|limit| limit.unwrap_or(show::fdb::LIMIT));
    // Swarm set-up polls the cluster's status, which has no packet counters.
    if !matches!(topic, Topic::Cluster) {
        switch.plane.sweep_flows();
    }
    Ok(match topic {
        Topic::Flows => ApiResponse::ok(show::flows::View::of(switch, limit()?)),
        Topic::Ports => ApiResponse::ok(show::ports::View::of(switch)),
        Topic::Networks => ApiResponse::ok(show::networks::View::of(daemon)),
        Topic::Fdb => ApiResponse::ok(show::fdb::View::of(switch, limit()?)),
        Topic::Neighbors => ApiResponse::ok(show::neighbors::View::of(model, limit()?)),
        Topic::Groups => ApiResponse::ok(show::groups::View::of(switch, limit()?)),
        Topic::Rules => ApiResponse::ok(show::rules::Listing::of(switch, limit()?)),
        Topic::Peers => ApiResponse::ok(show::peers::View::of(switch)),
        Topic::Sas => ApiResponse::ok(show::sas::View::of(switch)),
        Topic::Keys => ApiResponse::ok(show::keys::View::of(daemon)),
        Topic::Cluster => ApiResponse::ok(show::cluster::View::of(daemon)),
        Topic::Services => ApiResponse::ok(show::services::Listing::of(switch)),
        Topic::Connections => ApiResponse::ok(show::connections::View::of(switch, limit()?)),
        Topic::Duplicates => ApiResponse::ok(show::duplicates::View::of(switch)),
        Topic::Dns => ApiResponse::ok(show::dns::View::of(switch, limit()?)),
        Topic::Drops => ApiResponse::ok(show::drops::View::of(switch)),
        Topic::Counters => ApiResponse::ok(show::counters::View::of(switch)),
        Topic::Workers => {
            ApiResponse::ok(show::workers::View::of(switch).map_err(ApiResponse::internal)?)
        }
    })
}

fn drain(daemon: &mut Daemon, body: Value) -> Reply {
    let Drain { drained } = body::parse(body)?;
    daemon.set_drained(drained)?;
    Ok(ApiResponse::ok(daemon.drain_progress()))
}

fn stop_daemon(daemon: &Daemon, body: Value) -> Reply {
    let Stop { detach } = body::parse(body)?;
    daemon.shutdown_signal().request(if detach {
        ShutdownMode::Detach
    } else {
        ShutdownMode::Leave
    });
    Ok(ApiResponse::with_json(StatusCode::ACCEPTED, json!({ "detach": detach })))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_known_api_paths_are_routed() {
        assert_eq!(Target::parse("/v1/ports"), Some(Target::Topic(Topic::Ports)));
        assert_eq!(Target::parse("/v1/networks"), Some(Target::Objects(Kind::Network)));
        let object = Target::Object(Kind::Endpoint, "web-1");
        assert_eq!(Target::parse("/v1/endpoints/web-1"), Some(object));
        assert_eq!(Target::parse("/v1/reload"), Some(Target::Reload));
        for unknown in ["/", "/v1", "/v1/", "/v2/ports", "/v1/ports/web-1", "/v1/stop/now"] {
            assert_eq!(Target::parse(unknown), None);
        }
    }
}
