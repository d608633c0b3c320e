//! What a guest is told about its network.

use std::net::IpAddr;

use dataplane::ids::MacAddr;
use ipnet::IpNet;
use model::objects::{Endpoint, Network};

/// How long addresses are valid, and when a guest renews them, in seconds. A guest so keeps them
/// for a day while heddle is down.
pub(super) const LEASE_SECS: u32 = 25 * 3600;
pub(super) const RENEW_SECS: u32 = 3600;
/// The length of a label, which also leaves room for the domain in every reply.
const MAX_DOMAIN_LEN: usize = 63;

/// A guest's configuration for one IP version.
#[derive(Debug, Clone)]
pub struct Settings {
    pub(super) name: String,
    pub(super) mac: MacAddr,
    pub(super) server_mac: MacAddr,
    /// There is at least one.
    pub(super) addresses: Vec<IpNet>,
    /// heddle's address in the first one's subnet.
    pub(super) gateway: Option<IpAddr>,
    /// The next hop of the default route.
    pub(super) router: Option<IpAddr>,
    pub(super) resolvers: Vec<IpAddr>,
    /// The network's name, if the gateway is the resolver. systemd-resolved sends a name of one
    /// label to DNS only with such a search domain.
    pub(super) domain: Option<String>,
    pub(super) mtu: u16,
}

impl Settings {
    /// The settings of a guest's endpoint; `None` if it has no address of this IP version.
    pub fn of_endpoint(endpoint: &Endpoint, network: &Network, is_v4: bool) -> Option<Self> {
        let addresses = endpoint.addresses.iter().filter(|net| net.addr().is_ipv4() == is_v4);
        let addresses: Vec<_> = addresses.copied().collect();
        let first = *addresses.first()?;
        let gateway = network.spec.subnet_of(first.addr())?.gateway;
        let router = network.spec.next_hops().find(|next_hop| first.contains(next_hop));
        let resolvers = match (gateway, &network.spec.dns.upstreams) {
            (None, Some(upstreams)) => {
                let usable = upstreams.iter().filter(|upstream| {
                    upstream.is_ipv4() == is_v4
                        && upstream.port() == 53
                        && !upstream.ip().is_loopback()
                });
                usable.map(|upstream| upstream.ip()).collect()
            }
            _ => Vec::from_iter(gateway.or(router)),
        };
        Some(Self {
            name: endpoint.spec.name.clone(),
            mac: endpoint.mac,
            server_mac: network.gateway_mac,
            addresses,
            gateway,
            router,
            resolvers,
            domain: gateway.map(|_| network.spec.name.clone()).filter(|name| is_domain(name)),
            mtu: network.spec.mtu.bytes(),
        })
    }

    /// The addresses of the DNS servers, one after the other.
    pub(super) fn resolver_octets(&self) -> Vec<u8> {
        self.resolvers.iter().copied().flat_map(octets).collect()
    }

    /// The search domain in DNS's wire format (RFC 1035, 3.1).
    pub(super) fn encoded_domain(&self) -> Option<Vec<u8>> {
        let mut bytes = Vec::new();
        for label in self.domain.as_ref()?.split('.').chain([""]) {
            bytes.push(u8::try_from(label.len()).ok()?);
            bytes.extend(label.bytes());
        }
        Some(bytes)
    }
}

fn is_domain(name: &str) -> bool {
    name.len() <= MAX_DOMAIN_LEN && name.split('.').all(|label| !label.is_empty())
}

pub(super) fn octets(address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(address) => address.octets().to_vec(),
        IpAddr::V6(address) => address.octets().to_vec(),
    }
}
