//! A peer: a `[[peer]]` table, another host that shares overlay networks with this one.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use thiserror::Error;

use crate::document::fields::Fields;
use crate::document::report::Problem;
use crate::document::values;
use crate::document::{Node, Path};
use crate::schema;
use crate::underlay;

/// Another host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Peer {
    /// Unique among peers, ports and parents, since commands take any of them.
    pub name: String,
    /// Where it takes VXLAN packets, and what it sends them from.
    pub address: IpAddr,
    /// Its address of the other IP version, to which clients of published ports come as well.
    pub other: Option<IpAddr>,
    /// What its certificate is known by, once there are any.
    pub fingerprint: Option<Fingerprint>,
}

/// The SHA-256 hash of a host's DER-encoded certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(try_from = "String", into = "String")]
pub struct Fingerprint(pub [u8; 32]);

/// A text that is no fingerprint.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("`{0}` is not `sha256:` followed by 64 hex digits")]
pub struct BadFingerprint(pub String);

impl Peer {
    /// Reads the table. Everything wrong with it is added to `problems`; `None` if there was
    /// anything.
    pub(crate) fn read(node: &Node, path: Path, problems: &mut Vec<Problem>) -> Option<Self> {
        let mut fields = Fields::open(node, path, &schema::PEER, problems)?;
        let before = fields.problems();
        let name = fields.required("name", "the other host's name", values::name);
        if !fields.has("address") {
            fields.missing("address", "its address on the underlay");
        }
        let [address, other] = underlay::both(&mut fields);
        let expected = "a fingerprint: \"sha256:\" followed by 64 hex digits";
        let fingerprint = fields.optional("fingerprint", values::parsed(expected));
        let sound = fields.problems() == before;
        Some(Self { name: name?, address: address?, other, fingerprint }).filter(|_| sound)
    }

    /// Its addresses.
    pub fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        [self.address].into_iter().chain(self.other)
    }

    /// As a body that the API takes.
    pub fn to_json(&self) -> Value {
        let mut json = json!({ "name": self.name, "address": self.address });
        if let Some(other) = self.other {
            json["address"] = json!([self.address, other]);
        }
        if let Some(fingerprint) = self.fingerprint {
            json["fingerprint"] = fingerprint.to_string().into();
        }
        json
    }
}

impl FromStr for Fingerprint {
    type Err = BadFingerprint;

    fn from_str(text: &str) -> Result<Self, BadFingerprint> {
        let bad = || BadFingerprint(text.chars().take(80).collect());
        let hex = text.strip_prefix("sha256:").ok_or_else(bad)?.as_bytes();
        if hex.len() != 64 {
            return Err(bad());
        }
        let digit = |byte: u8| char::from(byte).to_digit(16).and_then(|d| u8::try_from(d).ok());
        let mut octets = [0; 32];
        for (octet, pair) in octets.iter_mut().zip(hex.chunks_exact(2)) {
            let [high, low] = [pair[0], pair[1]].map(digit);
            *octet = high.zip(low).map(|(high, low)| high << 4 | low).ok_or_else(bad)?;
        }
        Ok(Self(octets))
    }
}

impl TryFrom<String> for Fingerprint {
    type Error = BadFingerprint;

    fn try_from(text: String) -> Result<Self, BadFingerprint> {
        text.parse()
    }
}

impl From<Fingerprint> for String {
    fn from(fingerprint: Fingerprint) -> Self {
        fingerprint.to_string()
    }
}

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
    fn fingerprints_read_back() {
        let text = format!("sha256:{}", "0f".repeat(32));
        let fingerprint: Fingerprint = text.parse().unwrap();
        assert_eq!((fingerprint.0, fingerprint.to_string()), ([0x0f; 32], text.clone()));
        assert_eq!(text.to_uppercase().replace("SHA", "sha").parse(), Ok(fingerprint));
        for bad in ["", "sha256:", "sha1:00", &text[..70], &text.replace('f', "g"), &text[7..]] {
            assert!(bad.parse::<Fingerprint>().is_err(), "{bad}");
        }
        assert!(format!("sha256:{}", "é".repeat(32)).parse::<Fingerprint>().is_err());
    }
}
