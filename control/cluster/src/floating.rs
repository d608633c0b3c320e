//! What the managers record about floating addresses.

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

/// The part of the catalog that concerns floating addresses.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FloatingSettings {
    /// The addresses that services may have.
    pub ranges: Vec<AddressRange>,
    /// The IDs of the swarm nodes that are drained, whose hosts are drained too.
    pub drained: BTreeSet<String>,
}

/// Consecutive addresses of one IP version: `FIRST-LAST`, a prefix or one address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(try_from = "String", into = "String")]
pub struct AddressRange {
    first: IpAddr,
    last: IpAddr,
}

/// Text that is no [`AddressRange`].
#[derive(Debug, thiserror::Error)]
#[error(
    "expected a range such as 192.0.2.50-192.0.2.59, a prefix without host bits such as 192.0.2.48/29, or one address"
)]
pub struct BadRange;

impl FloatingSettings {
    /// The most ranges that a cluster can have.
    pub const MAX_RANGES: usize = 64;

    /// Whether a service may have this address.
    pub fn allows(&self, address: IpAddr) -> bool {
        self.ranges.iter().any(|range| (range.first..=range.last).contains(&address))
    }

    pub(crate) fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

impl FromStr for AddressRange {
    type Err = BadRange;

    fn from_str(text: &str) -> Result<Self, BadRange> {
        if let Ok(prefix) = text.parse::<IpNet>() {
            let range = Self { first: prefix.network(), last: prefix.broadcast() };
            return (prefix == prefix.trunc()).then_some(range).ok_or(BadRange);
        }
        let (first, last) = text.split_once('-').unwrap_or((text, text));
        let parse = |text: &str| text.trim().parse::<IpAddr>().map_err(|_| BadRange);
        let (first, last) = (parse(first)?, parse(last)?);
        (first.is_ipv4() == last.is_ipv4() && first <= last)
            .then_some(Self { first, last })
            .ok_or(BadRange)
    }
}

impl fmt::Display for AddressRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self { first, last } if first == last => write!(f, "{first}"),
            Self { first, last } => write!(f, "{first}-{last}"),
        }
    }
}

impl TryFrom<String> for AddressRange {
    type Error = BadRange;

    fn try_from(text: String) -> Result<Self, BadRange> {
        text.parse()
    }
}

impl From<AddressRange> for String {
    fn from(range: AddressRange) -> Self {
        range.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_read_in_each_form() {
        let read = |text: &str| text.parse::<AddressRange>().ok().map(String::from);
        assert_eq!(read("192.0.2.48/29").unwrap(), "192.0.2.48-192.0.2.55");
        assert_eq!(read("2001:db8::5 - 2001:db8::9").unwrap(), "2001:db8::5-2001:db8::9");
        assert_eq!(read("192.0.2.50").unwrap(), "192.0.2.50");
        for text in ["192.0.2.50/24", "192.0.2.9-192.0.2.8", "192.0.2.9-::1", "192.0.2.50-59", ""] {
            assert_eq!(read(text), None, "{text}");
        }
    }
}
