//! What follows from a network's name, attachment and subnets.

use std::net::IpAddr;

use dataplane::ids::MacAddr;

use super::mac::derive_mac;
use super::parent::{Parent, ParentKind};
use super::subnet::Subnet;
use super::{NetworkConfig, OUTSIDE, Reserved};

impl NetworkConfig {
    /// Whether the network extends beyond this host.
    pub fn is_shared(&self) -> bool {
        self.parent.is_some() || self.overlay.is_some()
    }

    /// The name of the Linux bridge that heddle creates for this network, if any.
    pub fn bridge(&self) -> Option<&str> {
        let parent = self.parent.as_ref()?;
        (parent.kind == ParentKind::Bridge).then_some(&*parent.device)
    }

    /// Whether the network is part of a LAN that has its own router.
    pub fn is_on_lan(&self) -> bool {
        self.parent.is_some() && self.bridge().is_none()
    }

    /// Whether the network's traffic between hosts is encrypted.
    pub fn is_encrypted(&self) -> bool {
        self.overlay.is_some_and(|overlay| overlay.encrypted)
    }

    /// Whether the network's endpoints receive several tagged VLANs.
    pub fn is_trunk(&self) -> bool {
        self.parent.as_ref().is_some_and(Parent::is_trunk)
    }

    /// Whether the host's kernel is attached to the network, with the gateway addresses as
    /// its own.
    pub fn includes_host(&self) -> bool {
        let has_gateway = self.gateways().next().is_some();
        let is_member = !self.is_on_lan() || self.has_host_at_gateway();
        has_gateway && is_member && self.name != OUTSIDE
    }

    /// Whether the endpoints can reach external hosts through this host's kernel.
    pub fn has_egress(&self) -> bool {
        self.includes_host() && !self.internal && !self.is_on_lan()
    }

    /// The subnet that `address` is in.
    pub fn subnet_of(&self, address: IpAddr) -> Option<&Subnet> {
        self.subnets.iter().find(|subnet| subnet.prefix.contains(&address))
    }

    /// The reservation of `address`, if there is one.
    pub fn reservation(&self, address: IpAddr) -> Option<&Reserved> {
        self.reserved.iter().find(|reserved| reserved.address == address)
    }

    /// The next hops for endpoints' default routes, in order of preference: the addresses
    /// reserved as `router` and `router6`, then the gateways. An internal network has none.
    pub fn next_hops(&self) -> impl Iterator<Item = IpAddr> {
        let reserved = self.reserved.iter();
        let routers = reserved.filter(|entry| matches!(&*entry.name, "router" | "router6"));
        let addresses = routers.map(|router| router.address).chain(self.gateways());
        addresses.filter(|_| !self.internal)
    }

    /// The string to hash for an endpoint's MAC address. On a host-local network it is the
    /// endpoint's name. On a network that spans hosts, where names may repeat, it is the
    /// first IPv6 address. Endpoints without addresses, such as those of a trunk, still use
    /// the name, which must then be unique on the LAN.
    pub fn mac_seed(&self, mut addresses: impl Iterator<Item = IpAddr>, name: &str) -> String {
        let ipv6_seed = addresses.find(|ip| ip.is_ipv6()).filter(|_| self.is_shared());
        ipv6_seed.map_or_else(|| name.to_owned(), |v6| v6.to_string())
    }

    /// The MAC address that an endpoint with these IP addresses gets if it has no explicit
    /// one and there is no collision.
    pub fn default_mac<A: Iterator<Item = IpAddr>>(
        &self,
        addresses: impl Fn() -> A,
        name: &str,
    ) -> MacAddr {
        derive_mac(addresses(), &self.mac_seed(addresses(), name), 0)
    }

    /// The gateway's MAC address. It is the same on every host of an overlay, so that the
    /// neighbour entry of a migrated container stays valid.
    pub fn gateway_mac(&self) -> MacAddr {
        self.default_mac(|| self.gateways(), &format!("gateway of {}", self.name))
    }

    pub(super) fn gateways(&self) -> impl Iterator<Item = IpAddr> {
        self.subnets.iter().filter_map(|subnet| subnet.gateway)
    }
}
