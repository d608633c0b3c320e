//! Seeds: the manager addresses or DNS names that the user gives for joining a cluster.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;
use std::time::Duration;

use derive_more::Display;
use rustls::pki_types::DnsName;
use serde::{Deserialize, Serialize};
use thiserror::Error;
use tokio::net::lookup_host;
use tokio::time::timeout;

/// The default TCP and UDP port of cluster traffic, on the underlay address.
pub const CLUSTER_PORT: u16 = 7946;
/// The timeout of a DNS lookup. Unresolved names are retried later.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(5);

/// The address of a current or former manager. Without a port, the default port is used.
#[derive(
    Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize, schemars::JsonSchema, Display,
)]
#[serde(try_from = "String", into = "String")]
pub enum Seed {
    /// An IP address and port.
    Address(SocketAddr),
    /// A DNS name, whose addresses may change, and a port.
    #[display("{_0}:{_1}")]
    Name(String, u16),
}

/// A string that is not a host name or address with an optional port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[error("expected a host name or IP address with an optional port, as in 192.0.2.11:7946")]
pub struct BadSeed;

/// None of the seeds could be resolved.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("cannot resolve any manager's address: {0}")]
pub struct UnresolvedSeeds(String);

impl Seed {
    /// Resolves the seed to its current addresses. The system resolver runs on a blocking thread.
    pub async fn resolve(&self) -> io::Result<Vec<SocketAddr>> {
        match self {
            Self::Address(address) => Ok(vec![*address]),
            Self::Name(name, port) => {
                let result = timeout(RESOLVE_TIMEOUT, lookup_host((name.as_str(), *port))).await;
                Ok(result.map_err(|_| io::ErrorKind::TimedOut)??.collect())
            }
        }
    }
}

/// Resolves all seeds, and returns at least one address.
pub async fn resolve_seeds(seeds: &[Seed]) -> Result<Vec<SocketAddr>, UnresolvedSeeds> {
    let mut addresses = Vec::new();
    let mut errors = Vec::new();
    for seed in seeds {
        match seed.resolve().await {
            Ok(seed_addresses) => addresses.extend(seed_addresses),
            Err(error) => errors.push(format!("{seed}: {error}")),
        }
    }
    if addresses.is_empty() { Err(UnresolvedSeeds(errors.join("; "))) } else { Ok(addresses) }
}

impl FromStr for Seed {
    type Err = BadSeed;

    fn from_str(text: &str) -> Result<Self, BadSeed> {
        let unbracketed =
            text.strip_prefix('[').and_then(|text| text.strip_suffix(']')).unwrap_or(text);
        let default_port_addr =
            unbracketed.parse().map(|address: IpAddr| SocketAddr::new(address, CLUSTER_PORT));
        if let Ok(address) = default_port_addr.or_else(|_| text.parse::<SocketAddr>()) {
            let is_unicast = !address.ip().is_unspecified() && !address.ip().is_multicast();
            let is_valid = is_unicast && address.port() > 0;
            return is_valid.then_some(Self::Address(address)).ok_or(BadSeed);
        }
        let (name, port) = match text.split_once(':') {
            Some((name, port)) => (name, port.parse().map_err(|_| BadSeed)?),
            None => (text, CLUSTER_PORT),
        };
        let is_dns_name = DnsName::try_from(name).is_ok();
        (is_dns_name && port > 0).then(|| Self::Name(name.to_owned(), port)).ok_or(BadSeed)
    }
}

dataplane::wire::string_conversions!(Seed);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn manager_addresses_parse_as_names_or_ips_with_optional_ports() {
        for (text, canonical) in [
            ("192.0.2.11", "192.0.2.11:7946"),
            ("192.0.2.11:67", "192.0.2.11:67"),
            ("2001:db8::11", "[2001:db8::11]:7946"),
            ("[2001:db8::11]", "[2001:db8::11]:7946"),
            ("[2001:db8::11]:67", "[2001:db8::11]:67"),
            ("manager", "manager:7946"),
            ("a.manager.example.:67", "a.manager.example.:67"),
        ] {
            let seed: Seed = text.parse().unwrap();
            assert_eq!(seed.to_string(), canonical);
            assert_eq!(canonical.parse(), Ok(seed));
        }
        let bad_addresses =
            ["192.0.2", "192.0.2.256", "192.0.2.11:0", "192.0.2.11:65536", "0.0.0.0", "ff02::1"];
        let bad_names = ["", "[manager]", "man ager", "-manager", "http://manager"];
        let bad_ports = [":67", "manager:", "manager:0", "manager:67:67"];
        for text in [&bad_addresses[..], &bad_names, &bad_ports].concat() {
            assert_eq!(text.parse::<Seed>(), Err(BadSeed), "{text}");
        }
    }

    #[tokio::test]
    async fn seed_names_resolve_through_the_system_resolver() {
        let addresses = Seed::Name("localhost".to_owned(), 67).resolve().await.unwrap();
        let is_expected = |address: &SocketAddr| address.ip().is_loopback() && address.port() == 67;
        assert!(addresses.iter().any(is_expected), "{addresses:?}");
        let result = Seed::Name("nowhere.invalid".to_owned(), 67).resolve().await;
        assert!(result.is_err(), "{result:?}");
    }
}
