//! Default MAC addresses of endpoints and gateways, derived from an IP address or a name.

use std::net::IpAddr;

use base::hash::fnv1a;
use dataplane::ids::MacAddr;

use super::Network;

/// Derives a MAC address: the locally administered prefix 02:42 and the first IPv4 address. Without
/// an IPv4 address it is 06 and a hash of `seed` (see [`mac_seed`]), so the two kinds never
/// collide. Each further `attempt` gives another hashed address, for use after a collision.
pub fn derive_mac(
    addresses: impl IntoIterator<Item = IpAddr>,
    seed: &str,
    attempt: u32,
) -> MacAddr {
    let ipv4_octets = addresses.into_iter().find_map(|address| match address {
        IpAddr::V4(v4) => Some(v4.octets()),
        IpAddr::V6(_) => None,
    });
    match ipv4_octets {
        Some([a, b, c, d]) if attempt == 0 => MacAddr([0x02, 0x42, a, b, c, d]),
        _ => hashed_mac(seed, attempt),
    }
}

/// The string to hash for an endpoint's MAC address. On a host-local network it is the endpoint's
/// name. On a network that spans hosts, where names may repeat, it is the first IPv6 address.
/// Endpoints without addresses, such as those of a trunk, still use the name, which must then be
/// unique on the LAN.
pub fn mac_seed(
    network: &Network,
    mut addresses: impl Iterator<Item = IpAddr>,
    name: &str,
) -> String {
    let spans_hosts = network.is_shared();
    let ipv6_seed = addresses.find(IpAddr::is_ipv6).filter(|_| spans_hosts);
    ipv6_seed.map_or_else(|| name.to_owned(), |v6| v6.to_string())
}

/// The MAC address that an endpoint with these IP addresses gets if it has no explicit one and
/// there is no collision.
pub fn default_mac<A: Iterator<Item = IpAddr>>(
    network: &Network,
    addresses: impl Fn() -> A,
    name: &str,
) -> MacAddr {
    derive_mac(addresses(), &mac_seed(network, addresses(), name), 0)
}

/// The gateway's MAC address. It is the same on every host of an overlay, so that the neighbour
/// entry of a migrated container stays valid.
pub fn gateway_mac(network: &Network) -> MacAddr {
    default_mac(network, || network.gateways(), &format!("gateway of {}", network.name))
}

/// Builds a MAC address from 40 bits of a hash of `seed`. The hash must never change, because
/// running containers keep their MACs.
fn hashed_mac(seed: &str, attempt: u32) -> MacAddr {
    let hash = fnv1a(seed.bytes().chain(attempt.to_be_bytes()));
    let [_, _, _, a, b, c, d, e] = (hash ^ (hash >> 40)).to_be_bytes();
    MacAddr([0x06, a, b, c, d, e])
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::tests::network_body;

    #[test]
    fn mac_is_derived_from_the_ipv4_address_if_there_is_one() {
        let addresses = ["fd00:9::65".parse().unwrap(), "10.0.9.65".parse().unwrap()];
        assert_eq!(derive_mac(addresses, "web-1", 0).to_string(), "02:42:0a:00:09:41");
    }

    #[test]
    fn hashed_macs_are_stable_and_unicast() {
        let mac = derive_mac([], "web-1", 0);
        assert_eq!(mac, derive_mac(["fd00::1".parse().unwrap()], "web-1", 0));
        assert_ne!(mac, derive_mac([], "web-2", 0));
        assert_ne!(mac, derive_mac([], "web-1", 1));
        assert!(!mac.is_group() && mac.0[0] == 0x06);
    }

    #[test]
    fn mac_is_hashed_from_the_ipv6_address_only_on_networks_that_span_hosts() {
        let [local, on_lan] = [json!({}), json!({ "parent": "eth1" })]
            .map(|keys| Network::from_json(network_body(keys)).unwrap());
        let addresses = ["10.0.9.2".parse().unwrap(), "fd00::2".parse().unwrap()];
        assert_eq!(mac_seed(&local, addresses.into_iter(), "a"), "a");
        assert_eq!(mac_seed(&on_lan, addresses.into_iter(), "a"), "fd00::2");
        assert_eq!(mac_seed(&on_lan, addresses.into_iter().take(1), "a"), "a");
    }

    #[test]
    fn fnv1a_matches_the_published_test_vectors() {
        assert_eq!(fnv1a(std::iter::empty()), 0xcbf2_9ce4_8422_2325);
        assert_eq!(fnv1a("a".bytes()), 0xaf63_dc4c_8601_ec8c);
        assert_eq!(fnv1a("foobar".bytes()), 0x8594_4171_f739_67e8);
    }
}
