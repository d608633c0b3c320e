//! The entries of the connection log, as the API has them.

use std::net::SocketAddr;
use std::sync::Arc;

use derive_more::Display;
use model::access::Member;
use model::objects::{Endpoint, Model};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::remedy::Remedy;

pub(super) const LOOKUP_PROTOCOL: &str = "dns";

/// One connection at one endpoint, or a DNS query that its rules forbid.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Connection {
    /// When it began, in milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// The endpoint that has logged it. A connection between two logged endpoints has an entry of
    /// each.
    pub at: Arc<Attachment>,
    /// Its ends and its verdict.
    #[serde(flatten)]
    pub relation: Arc<Relation>,
    /// The initiator's address and port.
    pub source: Option<SocketAddr>,
    /// The address and port to which the initiator has connected.
    pub destination: Option<SocketAddr>,
    /// Whether a further entry follows at its end.
    pub is_open: bool,
    /// The bytes of the initiator's Ethernet frames so far.
    pub request_bytes: u64,
    /// The bytes of the responder's.
    pub reply_bytes: u64,
}

/// What similar connections of an endpoint have in common.
#[derive(
    Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
pub struct Relation {
    /// Whether the endpoint is the initiator.
    pub is_outgoing: bool,
    /// The initiator.
    pub from: Party,
    /// The responder.
    pub to: Party,
    /// As in a rule, or `dns` for a query.
    pub protocol: String,
    /// The responder's port. For a published port of a container, it is that port's target.
    pub port: Option<u16>,
    /// The names that the endpoint has resolved to the destination, the latest first.
    pub domains: Vec<String>,
    /// What happened.
    pub verdict: Verdict,
    /// The rule that has decided; null if none matches.
    pub rule: Option<String>,
    /// What would allow it, if the rules do not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub remedy: Option<Remedy>,
}

/// One end of a connection.
#[derive(
    Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
pub struct Party {
    /// What the name is.
    pub kind: PartyKind,
    /// Its name.
    pub name: String,
    /// The Compose project or stack of a container or a service.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub project: Option<String>,
    /// Its service.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service: Option<String>,
    /// For an end outside the network: `@host`, `@private` or `@internet`; `@PREFIX` for a
    /// destination in a public on-link prefix.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub zone: Option<String>,
}

/// The kinds of [`Party`].
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "snake_case")]
pub enum PartyKind {
    /// A container or another endpoint.
    Container,
    /// A container that had exited before its engine described it.
    Unidentified,
    /// A service, at its virtual IP address or a published port.
    Service,
    /// A DNS name.
    Domain,
    /// An address without a name.
    Address,
    /// The address of a name server that the container is configured with.
    NameServer,
    /// The host, or an external client.
    Zone,
}

/// What happened to a connection.
#[derive(
    Debug,
    Clone,
    Copy,
    PartialEq,
    Eq,
    Hash,
    PartialOrd,
    Ord,
    Serialize,
    Deserialize,
    JsonSchema,
    Display,
)]
#[serde(rename_all = "kebab-case")]
#[display(rename_all = "kebab-case")]
pub enum Verdict {
    /// A rule allows it, or there are none.
    Allowed,
    /// It was dropped.
    Denied,
    /// It has passed because the rules are only audited.
    WouldDeny,
    /// Its verdict depends on a container that is not identified yet. Except in an audit, its
    /// packets are dropped until then.
    Pending,
}

/// A logged endpoint.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Attachment {
    /// The endpoint's name.
    pub endpoint: String,
    /// Its network's name in the container engine, or else in heddle.
    pub network: String,
    /// Its container.
    pub container: Party,
}

/// Selects the endpoints that have all of the given names.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct EndpointFilter {
    /// A Compose project or stack.
    pub project: Option<String>,
    /// A container, a service or an endpoint.
    pub name: Option<String>,
    /// As [`Attachment::network`].
    pub network: Option<String>,
}

impl Relation {
    /// Whether it is a DNS query, and not a connection.
    pub fn is_lookup(&self) -> bool {
        self.protocol == LOOKUP_PROTOCOL
    }

    /// Whether it is a DNS query that the rules allow. Only the totals have those.
    pub fn is_allowed_lookup(&self) -> bool {
        self.is_lookup() && self.verdict == Verdict::Allowed
    }
}

impl Party {
    pub(super) fn new(kind: PartyKind, name: String) -> Self {
        Self { kind, name, project: None, service: None, zone: None }
    }

    pub(super) fn of(member: &Member<'_>) -> Self {
        let kind =
            if member.is_identified() { PartyKind::Container } else { PartyKind::Unidentified };
        Self {
            project: member.names().and_then(|names| names.project.clone()),
            service: member.names().and_then(|names| names.service.clone()),
            ..Self::new(kind, member.container_name().to_owned())
        }
    }
}

impl Attachment {
    pub(crate) fn of(model: &Model, endpoint: &Endpoint) -> Self {
        let spec = &endpoint.spec;
        let network = model.container(&spec.name).and_then(|container| container.network.as_ref());
        Self {
            endpoint: spec.name.clone(),
            network: network.unwrap_or(&spec.network).clone(),
            container: Party::of(&Member::of_endpoint(model, endpoint)),
        }
    }
}

impl EndpointFilter {
    /// Whether it selects an endpoint.
    pub fn matches(&self, Attachment { endpoint, network, container }: &Attachment) -> bool {
        let has_name = |name: &String| {
            name == endpoint || *name == container.name || Some(name) == container.service.as_ref()
        };
        (self.project.is_none() || self.project == container.project)
            && self.name.as_ref().is_none_or(has_name)
            && self.network.as_ref().is_none_or(|wanted| wanted == network)
    }
}
