//! A subnet: its host addresses, gateway and allocation range.

use std::net::IpAddr;

use ipnet::IpNet;

use crate::document::Format;
use crate::document::values::{IP_PREFIX, ValueError};

/// One subnet of a network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Subnet {
    /// The subnet itself, without host bits.
    pub prefix: IpNet,
    /// heddle's own address in the subnet, if it has one.
    pub gateway: Option<IpAddr>,
    /// The allocation range: a part of the prefix, or all of it.
    pub range: IpNet,
}

impl Subnet {
    /// A subnet whose gateway is its first host address, and whose range is the whole prefix.
    pub fn new(prefix: IpNet) -> Self {
        let gateway_index = usize::from(prefix.addr().is_ipv6() && has_network_address(&prefix));
        // `IpNet::hosts` skips the network address in IPv4 but not in IPv6.
        Self { prefix, gateway: prefix.hosts().nth(gateway_index), range: prefix }
    }

    /// A subnet of a LAN that is shared with other hosts. heddle has no gateway address in it.
    pub fn shared(prefix: IpNet) -> Self {
        Self { prefix, gateway: None, range: prefix }
    }

    /// Whether the subnet is within `fe80::/10`.
    pub fn is_link_local(&self) -> bool {
        matches!(self.prefix, IpNet::V6(net) if net.addr().is_unicast_link_local() && net.prefix_len() >= 10)
    }

    /// Whether the subnet is IPv4.
    pub fn is_v4(&self) -> bool {
        matches!(self.prefix, IpNet::V4(_))
    }

    /// Whether `address` is a host address of the subnet: neither the network address (in IPv6 the
    /// subnet-router anycast address, RFC 4291, 2.6.1) nor the IPv4 broadcast address. In /31 (RFC
    /// 3021), /127 (RFC 6164), /32 and /128, every address is a host address.
    pub fn is_host(&self, address: IpAddr) -> bool {
        let is_network_or_broadcast = has_network_address(&self.prefix)
            && (address == self.prefix.network()
                || (self.is_v4() && address == self.prefix.broadcast()));
        self.prefix.contains(&address) && !is_network_or_broadcast
    }
}

/// Whether the first address of a prefix is a reserved network address instead of a usable host
/// address.
fn has_network_address(prefix: &IpNet) -> bool {
    prefix.max_prefix_len() - prefix.prefix_len() > 1
}

/// The format of a subnet: a prefix that overlaps no special-purpose block, such as loopback or
/// multicast.
pub(crate) const SUBNET: Format<IpNet> = Format::new(IP_PREFIX.shape, |node| {
    let prefix = (IP_PREFIX.parse)(node)?;
    match special_purpose_block(&prefix) {
        None => Ok(prefix),
        Some(block) => Err(ValueError::bad_value(format!("a unicast subnet outside {block}"), "")),
    }
});

/// The format of a network's subnet, which may also be link-local.
pub(super) const NETWORK_SUBNET: Format<IpNet> = Format::new(IP_PREFIX.shape, |node| {
    let prefix = (IP_PREFIX.parse)(node)?;
    if Subnet::shared(prefix).is_link_local() { Ok(prefix) } else { (SUBNET.parse)(node) }
});

/// An address family.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Family {
    /// IPv4.
    V4,
    /// IPv6.
    V6,
}

impl Family {
    /// The family of an address.
    pub fn of(address: IpAddr) -> Self {
        if address.is_ipv4() { Self::V4 } else { Self::V6 }
    }
}

pub(crate) fn prefixes_overlap(a: &IpNet, b: &IpNet) -> bool {
    a.contains(b) || b.contains(a)
}

fn special_purpose_block(prefix: &IpNet) -> Option<String> {
    let special_blocks = [
        ("0.0.0.0/8", "this network, RFC 1122"),
        ("127.0.0.0/8", "loopback"),
        ("224.0.0.0/3", "multicast and reserved"),
        ("::/8", "loopback and mapped addresses"),
        ("fe80::/10", "link-local"),
        ("ff00::/8", "multicast"),
    ];
    let overlaps = |block: &str| block.parse().is_ok_and(|block| prefixes_overlap(&block, prefix));
    let (block, purpose) = special_blocks.into_iter().find(|(block, _)| overlaps(block))?;
    Some(format!("{block} ({purpose})"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn subnet(prefix: &str) -> Subnet {
        Subnet::new(prefix.parse().unwrap())
    }

    #[test]
    fn default_gateway_is_the_first_host_address() {
        for (prefix, gateway) in [
            ("10.0.9.0/24", "10.0.9.1"),
            ("10.0.9.0/31", "10.0.9.0"),
            ("10.0.9.7/32", "10.0.9.7"),
            ("fd00:9::/64", "fd00:9::1"),
            ("fd00:9::/127", "fd00:9::"),
        ] {
            assert_eq!(subnet(prefix).gateway.unwrap().to_string(), gateway);
        }
    }

    #[test]
    fn network_and_broadcast_addresses_are_not_host_addresses() {
        let is_host =
            |prefix: &str, address: &str| subnet(prefix).is_host(address.parse().unwrap());
        assert!(!is_host("10.0.9.0/24", "10.0.9.0") && !is_host("10.0.9.0/24", "10.0.9.255"));
        assert!(is_host("10.0.9.0/24", "10.0.9.254") && !is_host("10.0.9.0/24", "10.0.10.1"));
        assert!(is_host("10.0.9.0/31", "10.0.9.0") && is_host("10.0.9.0/31", "10.0.9.1"));
        assert!(
            !is_host("fd00::/64", "fd00::") && is_host("fd00::/64", "fd00::ffff:ffff:ffff:ffff")
        );
        assert!(!is_host("10.0.9.0/24", "fd00::1"));
    }
}
