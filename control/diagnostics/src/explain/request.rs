//! The request of `heddle explain`: a flow given by protocol and addresses, or a raw frame.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;

use config::service::BackendTarget;
use dataplane::wire::protocol;
use derive_more::Display;
use model::objects::Model;
use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::containers;

/// The packet to explain.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Question {
    /// The ingress port's name. Default: derived from the source.
    #[serde(default)]
    pub from: Option<String>,
    /// The packet.
    pub packet: Packet,
}

/// A packet, given as a flow or as a raw frame.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Packet {
    /// A packet built from a flow description.
    Flow(Flow),
    /// A frame in hex, starting at the Ethernet header.
    Frame(String),
}

/// A protocol, a source and a destination.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Flow {
    /// The protocol.
    pub protocol: Protocol,
    /// The source.
    pub source: End,
    /// The destination.
    pub destination: End,
    /// Payload length in bytes.
    #[serde(default)]
    pub payload: u16,
    /// The VLAN ID with which the sender tags the frame. Default: derived, if a tag is required.
    #[serde(default)]
    pub vlan: Option<u16>,
}

/// The protocol above IP.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum, schemars::JsonSchema,
)]
#[serde(rename_all = "snake_case")]
pub enum Protocol {
    /// A TCP SYN, or a later segment if the connection is already tracked.
    Tcp,
    /// A UDP datagram.
    Udp,
    /// An SCTP packet.
    Sctp,
    /// An ICMP or ICMPv6 echo request.
    Icmp,
}

/// One end of a flow: `10.0.9.65:40000`, `10.0.9.65`, `[fd00:9::65]:80`, `fd00:9::65`, `web-1` or
/// `web-1:80`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(try_from = "String", into = "String")]
pub struct End {
    /// The address or name.
    pub host: Host,
    /// The port.
    pub port: Option<u16>,
}

/// The host part of a source or destination.
#[derive(Debug, Clone, PartialEq, Eq, Display)]
pub enum Host {
    /// An IP address.
    Address(IpAddr),
    /// The name of an endpoint, a container or a service.
    Name(String),
}

/// Text that is not a valid source or destination.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error(
    "`{0}` is not an address or name with an optional port, such as \
     10.0.9.65:80, [fd00:9::65]:80, web-1:80"
)]
pub struct BadEnd(String);

impl Question {
    /// A copy of the request with container names resolved to endpoint names. For a container with
    /// several endpoints, it prefers the endpoint that shares a network with the flow's other end.
    pub(super) fn resolve_container_names(&self, model: &Model) -> Self {
        let resolve_name = |name: &mut String, other_end: Option<&Host>| {
            let shares_network =
                |network| other_end.is_some_and(|host| host.belongs_to_network(model, network));
            let attachments = containers::find_endpoints(model, name);
            if let Some(best) = attachments.iter().min_by_key(|port| !shares_network(port.network))
            {
                *name = best.endpoint.to_owned();
            }
        };
        let mut request = self.clone();
        let mut source = None;
        if let Packet::Flow(flow) = &mut request.packet {
            if let Host::Name(name) = &mut flow.source.host {
                resolve_name(name, Some(&flow.destination.host));
            }
            if let Host::Name(name) = &mut flow.destination.host {
                resolve_name(name, Some(&flow.source.host));
            }
            flow.resolve_routed_destination(model);
            source = Some(&flow.source.host);
        }
        request.from.iter_mut().for_each(|name| resolve_name(name, source));
        request
    }
}

impl Protocol {
    /// The protocol's number in a packet to `destination`.
    pub(super) const fn number(self, destination: IpAddr) -> u8 {
        match self {
            Self::Tcp => protocol::TCP,
            Self::Udp => protocol::UDP,
            Self::Sctp => protocol::SCTP,
            Self::Icmp if destination.is_ipv4() => protocol::ICMP,
            Self::Icmp => protocol::ICMPV6,
        }
    }
}

impl Flow {
    /// Replaces the destination's name by an address, if the source is an address that shares no
    /// network with it.
    fn resolve_routed_destination(&mut self, model: &Model) {
        let (&Host::Address(source), Host::Name(name)) =
            (&self.source.host, &self.destination.host)
        else {
            return;
        };
        let endpoint = model.endpoints.get(name).map(|endpoint| {
            (&endpoint.spec.network, Vec::from_iter(endpoint.addresses.iter().map(|it| it.addr())))
        });
        let service = || model.services.get(name).map(|it| (&it.spec.network, it.vips.clone()));
        let Some((network, addresses)) = endpoint.or_else(service) else { return };
        let address = addresses.into_iter().find(|address| address.is_ipv4() == source.is_ipv4());
        if let Some(address) =
            address.filter(|_| !self.source.host.belongs_to_network(model, network))
        {
            self.destination.host = Host::Address(address);
        }
    }
}

impl Host {
    fn belongs_to_network(&self, model: &Model, network_name: &str) -> bool {
        model.networks.get(network_name).is_some_and(|network| match self {
            Self::Address(address) => network.spec.subnet_of(*address).is_some(),
            Self::Name(name) => {
                model.address_owner(network.id, &BackendTarget::Endpoint(name.clone())).is_some()
                    || model.services_by_segment.contains_key(&(network.id, name.clone()))
                    || containers::find_endpoints(model, name)
                        .iter()
                        .any(|port| port.network == network_name)
            }
        })
    }
}

impl FromStr for End {
    type Err = BadEnd;

    fn from_str(text: &str) -> Result<Self, BadEnd> {
        if let Ok(socket) = text.parse::<SocketAddr>() {
            return Ok(Self { host: Host::Address(socket.ip()), port: Some(socket.port()) });
        }
        if let Ok(address) = text.parse() {
            return Ok(Self { host: Host::Address(address), port: None });
        }
        let syntax_error = || BadEnd(text.to_owned());
        let (name, port) = match text.split_once(':') {
            Some((name, port)) => (name, Some(port.parse().map_err(|_| syntax_error())?)),
            None => (text, None),
        };
        let is_name_char = |c: char| c.is_ascii_alphanumeric() || "_.-/".contains(c);
        let is_address = name.chars().all(|c| c.is_ascii_digit() || "./".contains(c));
        if is_address || !name.chars().all(is_name_char) {
            return Err(syntax_error());
        }
        Ok(Self { host: Host::Name(name.to_owned()), port })
    }
}

dataplane::wire::string_conversions!(End);

impl fmt::Display for End {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.host, self.port) {
            (Host::Address(address), Some(port)) => SocketAddr::new(*address, port).fmt(f),
            (host, None) => host.fmt(f),
            (host, Some(port)) => write!(f, "{host}:{port}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn source_and_destination_syntax_round_trips() {
        for text in
            ["10.0.9.65:40000", "10.0.9.65", "[fd00:9::65]:80", "fd00:9::65", "web-1", "a/b.c:80"]
        {
            let end: End = text.parse().unwrap();
            assert_eq!(end.to_string(), text);
            let json = serde_json::to_value(&end).unwrap();
            assert_eq!(json, text);
            assert_eq!(serde_json::from_value::<End>(json).unwrap(), end);
        }
        let bad_addresses = ["10.0.9/8", "10.0.9", "10.0.9.256:80", "fd00::1:x"];
        let bad_names = ["", "web-1:", "web-1:65536", "web 1", "a:b:1"];
        for text in bad_addresses.into_iter().chain(bad_names) {
            assert!(text.parse::<End>().is_err(), "{text}");
        }
    }
}
