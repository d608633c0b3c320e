//! A peer: a `[[peer]]` table, another host that shares overlay networks with this one.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use base::secret_string::SecretString;
use ipnet::IpNet;
use rustls::pki_types::DnsName;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use thiserror::Error;

use super::family_name;
use super::sa::Direction;
use crate::document::values::{self, ADDRESS, IP_PREFIX, NAME};
use crate::document::{Fields, Format, Key, keys, list};
use crate::schema::shape::Shape;
use crate::text;

const MAX_SITE_SUBNETS: usize = 1024;

/// Another host that shares overlay networks with this one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerConfig {
    /// The peer's name. It is unique among peers, ports and parent devices, because commands accept
    /// any of these names.
    pub name: String,
    /// The peer's tunnel address.
    pub address: PeerAddress,
    /// On a dual-stack underlay, the peer's address of the second IP version, which serves only
    /// published ports.
    pub other: Option<IpAddr>,
    /// The fingerprint of the peer's certificate.
    pub fingerprint: Option<Fingerprint>,
    /// The addresses of its port on a routed link.
    pub link_addresses: Vec<IpAddr>,
    /// The subnets that are routed to it.
    pub subnets: Vec<IpNet>,
}

/// Where a peer is on the underlay.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PeerAddress {
    /// At this address.
    Ip(IpAddr),
    /// At an address of this host name.
    Name(String),
    /// At the address from which it negotiates keys.
    Any,
}

/// The SHA-256 hash of a host's DER-encoded certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(try_from = "String", into = "String")]
pub struct Fingerprint(pub [u8; 32]);

/// A string that is not a valid fingerprint.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("`{0}` is not `sha256:` followed by 64 hex digits")]
pub struct BadFingerprint(pub String);

keys! {
    /// The keys of `[[peer]]`.
    pub const PEER: "[[peer]]";
    struct PeerKeys for peer: PeerConfig;

    /// Name of the peer. Must differ from the names of all ports and parent devices.
    name: String = NAME, required: "the other host's name", json: peer.name;
    /// The peer's tunnel address or host name. A second address in a list is its address of the
    /// other IP version. Required without `fingerprint`; a peer without it
    /// [may connect from any address](encryption.md#peers-behind-nat).
    address: PeerAddress = list(&PEER_ADDRESS), json: peer.address_json();
    /// Fingerprint of the peer's certificate, as `heddle fingerprint` prints it on the peer.
    /// Required for [encrypted networks](encryption.md).
    fingerprint: Fingerprint = FINGERPRINT, json: peer.fingerprint;
    /// The addresses of the peer's port of kind `host` on a [routed link](overlays.md#routed-sites).
    link_address: IpAddr = list(&ADDRESS), json: text::non_empty_list(&peer.link_addresses);
    /// The subnets behind the peer, which the host routes to its `link_address`. A hub's include
    /// those that it relays.
    subnets: IpNet = list(&IP_PREFIX), json: text::non_empty_list(&peer.subnets);
}

const FINGERPRINT: Format<Fingerprint> = Format::new(
    Shape::text(
        "`sha256:` followed by 64 hex digits",
        "sha256:000102030405060708090a0b0c0d0e0f101112131415161718191a1b1c1d1e1f",
        "^sha256:[0-9A-Fa-f]{64}$",
    ),
    |node| values::parse(node, "a fingerprint: \"sha256:\" followed by 64 hex digits"),
);

const PEER_ADDRESS: Format<PeerAddress> = Format::new(
    Shape::text("an IP address or a host name", "192.0.2.11", "^[0-9A-Za-z_.:-]+$"),
    |node| match node.as_str().filter(|text| DnsName::try_from(*text).is_ok()) {
        Some(name) => Ok(PeerAddress::Name(name.to_owned())),
        None => {
            let address = values::parse(node, "an IP address or a host name")?;
            values::check_underlay_address(address).map(PeerAddress::Ip)
        }
    },
);

impl PeerConfig {
    /// Whether it can get keys for an encrypted network, given the directions in which it has a
    /// static SA. A peer with static SAs does not negotiate keys, so it needs one in each.
    pub fn has_keys(&self, has_sa: impl Fn(Direction) -> bool) -> bool {
        match (has_sa(Direction::In), has_sa(Direction::Out)) {
            (false, false) => self.fingerprint.is_some(),
            (inbound, outbound) => inbound && outbound,
        }
    }

    pub(crate) fn read(fields: &mut Fields<'_>) -> Option<Self> {
        let name = fields.explicit(PeerKeys::name);
        let addresses = read_addresses(fields);
        let fingerprint = fields.explicit(PeerKeys::fingerprint);
        let link_addresses = fields.list(PeerKeys::link_address);
        let subnets = read_site_subnets(fields, PeerKeys::subnets);
        let lacks_next_hop = |subnet: &&IpNet| {
            link_addresses.iter().all(|hop| hop.is_ipv4() != subnet.addr().is_ipv4())
        };
        if let Some(subnet) =
            subnets.iter().find(lacks_next_hop).filter(|_| fields.values_are_valid())
        {
            let expected = format!("a peer with an {} `link_address`", family_name(subnet.addr()));
            fields.conflict("subnets", subnet, &expected);
        }
        let (address, other) = addresses?;
        let mut default_routes = subnets.iter().filter(|subnet| subnet.prefix_len() == 0);
        if let Some(subnet) = default_routes.next().filter(|_| address == PeerAddress::Any) {
            fields.conflict(
                "subnets",
                subnet,
                "a peer with an `address`, to which the tunnel has its own route",
            );
        }
        let peer = Self { name: name?, address, other, fingerprint, link_addresses, subnets };
        fields.values_are_valid().then_some(peer)
    }

    /// The IP addresses that are configured.
    pub fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.address.ip().into_iter().chain(self.other)
    }

    /// The peer as an API body.
    pub fn to_json(&self) -> Value {
        PeerKeys::to_json(self)
    }

    fn address_json(&self) -> Value {
        match (&self.address, self.other) {
            (PeerAddress::Ip(address), Some(other)) => json!([address, other]),
            (PeerAddress::Any, _) => Value::Null,
            (address, _) => json!(address.to_string()),
        }
    }
}

impl PeerAddress {
    /// The IP address, if one is configured.
    pub fn ip(&self) -> Option<IpAddr> {
        if let Self::Ip(address) = self { Some(*address) } else { None }
    }
}

impl fmt::Display for PeerAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Ip(address) => address.fmt(f),
            Self::Name(name) => f.write_str(name),
            Self::Any => f.write_str("any address"),
        }
    }
}

/// Reads the subnets of a site on a routed link.
pub(crate) fn read_site_subnets(fields: &mut Fields<'_>, key: Key<IpNet>) -> Vec<IpNet> {
    let subnets = fields.list(key);
    fields.check_length("subnets", subnets.len(), MAX_SITE_SUBNETS, " subnets");
    subnets
}

/// Reads the tunnel address, and the address of the other IP version.
fn read_addresses(fields: &mut Fields<'_>) -> Option<(PeerAddress, Option<IpAddr>)> {
    if !fields.has("address") {
        if !fields.has("fingerprint") {
            fields.report_missing("address", "its address on the underlay");
        }
        return Some((PeerAddress::Any, None));
    }
    let mut addresses = fields.list_with_paths(PeerKeys::address).into_iter();
    let Some((_, first)) = addresses.next() else {
        if fields.values_are_valid() {
            fields.conflict("address", "an empty list", "its address on the underlay");
        }
        return None;
    };
    let mut other = None;
    for (path, address) in addresses {
        match (first.ip(), address.ip()) {
            (Some(first), Some(ip)) if other.is_none() && first.is_ipv4() != ip.is_ipv4() => {
                other = Some(ip);
            }
            (Some(_), Some(_)) => {
                fields.conflict_at(path, address, "one address of each IP version")
            }
            _ => fields.conflict_at(path, address, "no further address with a host name"),
        }
    }
    Some((first, other))
}

impl FromStr for Fingerprint {
    type Err = BadFingerprint;

    fn from_str(text: &str) -> Result<Self, BadFingerprint> {
        // A `+` is rejected here, because the hex parser would accept it as a sign.
        let hex = text.strip_prefix("sha256:").filter(|hex| !hex.contains('+'));
        let octets = hex.and_then(|hex| SecretString(hex.to_owned()).octets());
        Ok(Self(*octets.ok_or_else(|| BadFingerprint(text.chars().take(80).collect()))?))
    }
}

dataplane::wire::string_conversions!(Fingerprint);

impl fmt::Display for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("sha256:")?;
        self.0.iter().try_for_each(|octet| write!(f, "{octet:02x}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fingerprints_round_trip_and_malformed_ones_are_rejected() {
        let text = format!("sha256:{}", "0f".repeat(32));
        let fingerprint: Fingerprint = text.parse().unwrap();
        assert_eq!((fingerprint.0, fingerprint.to_string()), ([0x0f; 32], text.clone()));
        assert_eq!(text.to_uppercase().replace("SHA", "sha").parse(), Ok(fingerprint));
        for invalid in ["", "sha256:", "sha1:00", &text[..70], &text.replace('f', "g"), &text[7..]]
        {
            assert!(invalid.parse::<Fingerprint>().is_err(), "{invalid}");
        }
        assert!(format!("sha256:{}", "é".repeat(32)).parse::<Fingerprint>().is_err());
    }
}
