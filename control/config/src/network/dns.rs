//! A network's `dns` table: upstream resolvers and the listener at 127.0.0.11.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use serde_json::{Value, json};

use crate::document::values::{BOOLEAN, SOCKET_ADDRESS, ValueError};
use crate::document::{Fields, Format, Node, keys};
use crate::schema::shape::Shape;

const MAX_UPSTREAMS: usize = 8;

/// A network's DNS settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Dns {
    /// The resolvers for names outside the network; `None` uses the host's.
    pub upstreams: Option<Arc<[SocketAddr]>>,
    /// Whether heddle serves DNS at 127.0.0.11 in the network's containers.
    pub loopback: bool,
}

keys! {
    pub(super) const DNS: "dns";
    struct DnsKeys for dns: Dns;

    /// [Upstream resolvers](dns.md#forwarding-and-cache) for names outside the network: those in
    /// the host's /etc/resolv.conf (system), or up to 8 addresses.
    upstreams: SocketAddr = UPSTREAMS, default: "system",
        json: dns.upstreams.as_deref().map_or(json!("system"), |upstreams| json!(upstreams));
    /// Serve DNS at 127.0.0.11 inside the network's containers.
    loopback: bool = BOOLEAN, default: true, json: dns.loopback;
}

const UPSTREAMS: Format<SocketAddr> = Format::new(
    Shape::AnyOf(&[Shape::Keywords(&["system"]), Shape::OneOrList(&SOCKET_ADDRESS)]),
    parse_upstream,
);

impl Default for Dns {
    fn default() -> Self {
        Fields::read_defaults(&DNS, |fields| Self::read(fields, false))
    }
}

impl Dns {
    pub(super) fn read(fields: &mut Fields<'_>, is_internal: bool) -> Self {
        let uses_host_dns =
            fields.node("upstreams").is_none_or(|node| node.as_str() == Some("system"));
        let upstreams = (!uses_host_dns).then(|| fields.list(DnsKeys::upstreams));
        if !uses_host_dns && is_internal {
            let valid_context = "on networks with external access";
            fields.forbid(&["upstreams"], "with internal = true", valid_context);
        }
        fields.check_length("upstreams", upstreams.as_ref().map_or(0, Vec::len), MAX_UPSTREAMS, "");
        Self { upstreams: upstreams.map(Arc::from), loopback: fields.get(DnsKeys::loopback) }
    }

    /// Serializes the DNS settings for an API body.
    pub fn to_json(&self) -> Value {
        DnsKeys::to_json(self)
    }
}

/// Parses an address whose port defaults to 53.
fn parse_upstream(node: &Node) -> Result<SocketAddr, ValueError> {
    let expected = "\"system\", or addresses such as \"192.0.2.53\" and \"[2001:db8::53]:5353\"";
    let text = node.as_str().ok_or_else(|| ValueError::wrong_type(expected))?;
    let address = text.parse().ok().map(|address: IpAddr| SocketAddr::new(address, 53));
    let is_unicast = |ip: IpAddr| !ip.is_unspecified() && !ip.is_multicast();
    address
        .or_else(|| text.parse().ok())
        .filter(|upstream| upstream.port() > 0 && is_unicast(upstream.ip()))
        .ok_or_else(|| ValueError::bad_value(expected, ""))
}
