//! A network's `dns` table: upstream resolvers and the listener at 127.0.0.11.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use serde_json::{Value, json};

use crate::document::fields::Fields;
use crate::document::report::{Kind, Problem};
use crate::document::values::{self, Mismatch};
use crate::document::{Node, Value as Found};
use crate::schema;

/// Maximum number of upstream resolvers.
const MAX_UPSTREAMS: usize = 8;

/// How names are resolved that a network does not have itself, and where.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Dns {
    /// Whom to ask; `None` are the host's own upstreams.
    pub upstreams: Option<Arc<[SocketAddr]>>,
    /// Whether heddle answers at 127.0.0.11 in its containers.
    pub loopback: bool,
}

impl Default for Dns {
    fn default() -> Self {
        Self { upstreams: None, loopback: true }
    }
}

impl Dns {
    /// Reads the key `dns` of a network, which may have no way out.
    pub(crate) fn read(network: &mut Fields<'_>, is_internal: bool) -> Self {
        let Some(mut fields) = network.table("dns", &schema::DNS) else { return Self::default() };
        let is_system = fields.optional("upstreams", system).unwrap_or(true);
        let upstreams = if is_system { Vec::new() } else { fields.list("upstreams", upstream) };
        if !is_system && is_internal {
            fields.refuse("upstreams", "with internal = true", "on networks with external access");
        }
        if upstreams.len() > MAX_UPSTREAMS {
            let (path, expected) = (fields.path("upstreams"), format!("at most {MAX_UPSTREAMS}"));
            let found = upstreams.len().to_string();
            fields.problem(Problem::new(Kind::BadValue, path, found, expected, ""));
        }
        let upstreams = upstreams.into_iter().map(|(_, upstream)| upstream).collect();
        let loopback = fields.optional("loopback", values::boolean).unwrap_or(true);
        Self { upstreams: (!is_system).then_some(upstreams), loopback }
    }

    /// As the API takes it.
    pub fn to_json(&self) -> Value {
        let upstreams = self.upstreams.as_ref().map_or_else(|| json!("system"), |all| json!(**all));
        json!({ "upstreams": upstreams, "loopback": self.loopback })
    }
}

/// Whether the word stands there for the host's own upstreams.
fn system(node: &Node) -> Result<bool, Mismatch> {
    Ok(matches!(&node.value, Found::Text(text) if text == "system"))
}

/// An address, and a port if that is not DNS's.
fn upstream(node: &Node) -> Result<SocketAddr, Mismatch> {
    let expected = "\"system\", or addresses such as \"192.0.2.53\" and \"[2001:db8::53]:5353\"";
    let Found::Text(text) = &node.value else { return Err(Mismatch::kind(expected)) };
    let address = text.parse().ok().map(|address: IpAddr| SocketAddr::new(address, 53));
    let upstream: Option<SocketAddr> = address.or_else(|| text.parse().ok());
    let fits =
        |at: &SocketAddr| at.port() > 0 && !at.ip().is_unspecified() && !at.ip().is_multicast();
    upstream.filter(fits).ok_or_else(|| Mismatch::value(expected, ""))
}
