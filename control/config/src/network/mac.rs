//! Default MAC addresses of endpoints and gateways, derived from an IP address or a name.

use std::net::IpAddr;

use base::hash::fnv1a;
use dataplane::ids::MacAddr;

use super::Network;

/// The MAC address derived from the first IPv4 address: 02:42, which is locally administered, and its four
/// octets. Without one it is made from a [`mac_seed`], below 06, where it can't meet one made from v4.
/// `attempt` gives another one when the first is taken.
pub fn derive_mac(
    addresses: impl IntoIterator<Item = IpAddr>,
    seed: &str,
    attempt: u32,
) -> MacAddr {
    let v4 = addresses.into_iter().find_map(|address| match address {
        IpAddr::V4(v4) => Some(v4.octets()),
        IpAddr::V6(_) => None,
    });
    match v4 {
        Some([a, b, c, d]) if attempt == 0 => MacAddr([0x02, 0x42, a, b, c, d]),
        _ => from_seed(seed, attempt),
    }
}

/// The text that a default which is not made from a v4 address is made from. On a network of this
/// host alone that is the station's name. On one that other hosts are on too, names may repeat, so it
/// is the first v6 address where there is one. Stations without any address, as those of a trunk,
/// are still told apart by name alone: one wire, one name.
pub fn mac_seed(
    network: &Network,
    mut addresses: impl Iterator<Item = IpAddr>,
    name: &str,
) -> String {
    let shared = network.is_shared();
    let v6 = addresses.find(IpAddr::is_ipv6).filter(|_| shared);
    v6.map_or_else(|| name.to_owned(), |v6| v6.to_string())
}

/// What an endpoint of `network` with these addresses is given, if nothing else there has it.
pub fn default_mac<A: Iterator<Item = IpAddr>>(
    network: &Network,
    addresses: impl Fn() -> A,
    name: &str,
) -> MacAddr {
    derive_mac(addresses(), &mac_seed(network, addresses(), name), 0)
}

/// heddle's own address on a network. It is the same on every host of an overlay, so that a
/// container that moves finds its gateway where it was.
pub fn gateway_mac(network: &Network) -> MacAddr {
    let gateways = || network.subnets.iter().filter_map(|subnet| subnet.gateway);
    default_mac(network, gateways, &format!("gateway of {}", network.name))
}

/// Forty bits of a hash that no version may change, since containers keep their addresses.
fn from_seed(seed: &str, attempt: u32) -> MacAddr {
    let hash = fnv1a(seed.bytes().chain(attempt.to_be_bytes()));
    let [_, _, _, a, b, c, d, e] = (hash ^ (hash >> 40)).to_be_bytes();
    MacAddr([0x06, a, b, c, d, e])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn v4_comes_first() {
        let addresses = ["fd00:9::65".parse().unwrap(), "10.0.9.65".parse().unwrap()];
        assert_eq!(derive_mac(addresses, "web-1", 0).to_string(), "02:42:0a:00:09:41");
    }

    #[test]
    fn names_give_stable_unicast_addresses() {
        let mac = derive_mac([], "web-1", 0);
        assert_eq!(mac, derive_mac(["fd00::1".parse().unwrap()], "web-1", 0));
        assert_ne!(mac, derive_mac([], "web-2", 0));
        assert_ne!(mac, derive_mac([], "web-1", 1));
        assert!(!mac.is_group() && mac.0[0] == 0x06);
    }

    #[test]
    fn names_are_for_those_who_share_no_wire() {
        let network = |parent: Option<&str>| {
            let mut body = serde_json::json!({ "name": "n", "driver": "bridge" });
            if let Some(parent) = parent {
                body["parent"] = parent.into();
            }
            Network::from_json(body).unwrap()
        };
        let addresses = ["10.0.9.2".parse().unwrap(), "fd00::2".parse().unwrap()];
        assert_eq!(mac_seed(&network(None), addresses.into_iter(), "a"), "a");
        assert_eq!(mac_seed(&network(Some("eth1")), addresses.into_iter(), "a"), "fd00::2");
        assert_eq!(mac_seed(&network(Some("eth1")), addresses.into_iter().take(1), "a"), "a");
    }

    #[test]
    fn the_hash_is_the_published_one() {
        assert_eq!(fnv1a(std::iter::empty()), 0xcbf2_9ce4_8422_2325);
        assert_eq!(fnv1a("a".bytes()), 0xaf63_dc4c_8601_ec8c);
        assert_eq!(fnv1a("foobar".bytes()), 0x8594_4171_f739_67e8);
    }
}
