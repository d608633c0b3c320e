//! A remote: a `[[remote]]` table, an endpoint of an overlay network on another host.

use std::fmt;

use dataplane::ids::MacAddr;
use serde::Serialize;
use serde_json::{Value, json};

use super::Address;
use crate::document::fields::Fields;
use crate::document::report::Problem;
use crate::document::values;
use crate::document::{Node, Path};
use crate::network::Network;
use crate::schema;
use crate::text;

/// An endpoint on another host. Its `Display` is what messages call it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Remote {
    /// The name of its network.
    pub network: String,
    /// The name of the host that it is on.
    pub peer: String,
    /// What it is called there.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// What else it is called.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub aliases: Vec<String>,
    /// All addresses that it has, in the order in which it has them there.
    #[serde(
        rename = "address",
        skip_serializing_if = "Vec::is_empty",
        serialize_with = "text::each"
    )]
    pub addresses: Vec<Address>,
    /// Its station's address; `None` is the one that its host gives it by default.
    #[serde(skip_serializing_if = "Option::is_none", serialize_with = "text::optional")]
    pub mac: Option<MacAddr>,
}

impl Remote {
    /// Reads the table. Everything wrong with it is added to `problems`; `None` if there was
    /// anything.
    pub(crate) fn read(node: &Node, path: Path, problems: &mut Vec<Problem>) -> Option<Self> {
        let mut fields = Fields::open(node, path, &schema::REMOTE, problems)?;
        let before = fields.problems();
        let network = fields.required("network", "the name of an overlay network", values::name);
        let peer = fields.required("peer", "the name of the peer that it is on", values::name);
        let name = fields.optional("name", values::name);
        let aliases = fields.list("aliases", values::name);
        let aliases = aliases.into_iter().map(|(_, name)| name).collect();
        let addresses = super::addresses(&mut fields);
        let mac = fields.optional("mac", values::mac);
        if addresses.is_empty() && mac.is_none() && fields.problems() == before {
            fields.missing("address", "an address or a `mac` that identifies the remote");
        }
        let sound = fields.problems() == before;
        Some(Self { network: network?, peer: peer?, name, aliases, addresses, mac })
            .filter(|_| sound)
    }

    /// The same of one that is made at run time, which must have a name.
    pub(crate) fn read_named(node: &Node, path: Path, problems: &mut Vec<Problem>) -> Option<Self> {
        let remote = Self::read(node, path.clone(), problems)?;
        if remote.name.is_none() {
            let mut fields = Fields::open(node, path, &schema::REMOTE, problems)?;
            fields.missing("name", "a name that identifies the remote");
            return None;
        }
        Some(remote)
    }

    /// As a body that the API takes.
    pub fn to_json(&self) -> Value {
        json!(self)
    }

    /// The address of its station in `network`: the one that is given, or the one that heddle
    /// gives an endpoint with these addresses, if nothing else there has it.
    pub fn station(&self, network: &Network) -> MacAddr {
        let addresses = || self.addresses.iter().map(|address| address.ip);
        let name = self.name.as_deref().unwrap_or_default();
        self.mac.unwrap_or_else(|| crate::network::mac::default_mac(network, addresses, name))
    }
}

impl fmt::Display for Remote {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.name, self.addresses.first(), self.mac) {
            (Some(name), ..) => write!(f, "`{name}`")?,
            (None, Some(address), _) => address.ip.fmt(f)?,
            (None, None, mac) => mac.unwrap_or_default().fmt(f)?,
        }
        write!(f, " on `{}`", self.peer)
    }
}
