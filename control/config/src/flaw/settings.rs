//! The flaws of keys that another key defeats.

use std::collections::BTreeSet;
use std::net::IpAddr;

use super::Flaw;
use crate::service::{BackendTarget, MAX_FLOATING_ADDRESSES};
use crate::{
    Io, Lan, NetworkConfig, Outside, Parent, ParentKind, PortConfig, ServiceConfig, UnknownNeighbor,
};

/// What the flaws of a host's networks and ports depend on.
pub struct Surroundings<'a> {
    /// The table `[outside]`.
    pub outside: &'a Outside,
    /// Lists the parents of all networks.
    pub parents: &'a dyn Fn() -> Vec<&'a Parent>,
}

/// A flaw, after the key that has it.
pub type KeyFlaw = (&'static str, Flaw);

fn flaw(key: &'static str, found: String, expected: &'static str, advice: &str) -> Option<KeyFlaw> {
    Some((key, Flaw { found, expected, advice: advice.to_owned() }))
}

impl Surroundings<'_> {
    /// The flaw of a network's own keys.
    pub fn network_flaw(&self, network: &NetworkConfig) -> Option<KeyFlaw> {
        let (cause, advice) = if !network.host_member {
            return None;
        } else if !network.has_host_on_parent() && !self.outside.masquerade {
            ("`masquerade` is false in [outside]", "replace the key by a port of kind `host`")
        } else if self.uses_af_xdp(network) {
            ("the parent uses AF_XDP", "remove `io` from the parent's networks")
        } else {
            return None;
        };
        let found = format!("`host_member`, which has no effect since {cause}");
        flaw("host_member", found, "a network that the host can join", advice)
    }

    /// The flaw of a port in `network`.
    pub fn port_flaw(&self, port: &PortConfig, network: &NetworkConfig) -> Option<KeyFlaw> {
        match port.lan {
            true => self.lan_port_flaw(network),
            false if port.is_host() => self.host_port_flaw(port, network),
            false => None,
        }
    }

    fn lan_port_flaw(&self, network: &NetworkConfig) -> Option<KeyFlaw> {
        let drops = |overlay: crate::Overlay| overlay.unknown_neighbor == UnknownNeighbor::Drop;
        let (effect, key) = if network.isolated {
            ("keeps the LAN from every container and guest", "isolated")
        } else if network.parent.as_ref().is_some_and(|parent| parent.kind == ParentKind::Ipvlan) {
            ("passes no frames for the LAN's hosts to its parent", "ipvlan")
        } else if self.uses_af_xdp(network) {
            ("receives through AF_XDP only for the MAC addresses that it knows", "io")
        } else if network.overlay.is_some_and(drops) {
            ("drops ARP and neighbour discovery for the LAN's hosts", "unknown_neighbor")
        } else {
            return None;
        };
        let found = format!("a LAN port in network `{}`, which {effect}", network.name);
        let advice = format!("remove `{key}` from the network");
        flaw("lan", found, "a network that can have a LAN", &advice)
    }

    /// The kernel accepts packets for any of its addresses on any device.
    fn host_port_flaw(&self, port: &PortConfig, network: &NetworkConfig) -> Option<KeyFlaw> {
        port.policy.rules.as_ref().or(network.policy.rules.as_ref())?;
        let parent = network.parent.as_ref().filter(|parent| parent.has_device())?;
        let is_untagged = match &parent.lan {
            Lan::Untagged => true,
            Lan::Vlan(vid) => self.any_user_of(
                parent,
                |other| matches!(&other.lan, Lan::Trunk(trunk) if trunk.native == Some(*vid)),
            ),
            Lan::Trunk(_) => false,
        };
        let found =
            format!("rules for the host's port, which the LAN passes through {}", parent.device);
        let advice = "use the host's firewall, or make the card a port with `lan = true`";
        flaw("kind", found, "a tagged VLAN, or no rules", advice).filter(|_| is_untagged)
    }

    fn uses_af_xdp(&self, network: &NetworkConfig) -> bool {
        let is_af_xdp = |parent: &Parent| parent.io == Io::AfXdp;
        (network.parent.as_ref())
            .is_some_and(|parent| is_af_xdp(parent) || self.any_user_of(parent, is_af_xdp))
    }

    /// Whether a network on the same device passes `test`.
    fn any_user_of(&self, parent: &Parent, test: impl Fn(&Parent) -> bool) -> bool {
        (self.parents)().into_iter().any(|other| other.device == parent.device && test(other))
    }
}

impl ServiceConfig {
    /// [Claims](Self::claim_floating) the floating addresses, and returns the flaw of the first one
    /// beyond the limit.
    pub fn floating_flaw(&self, in_use: &mut BTreeSet<IpAddr>) -> Option<KeyFlaw> {
        let address = *self.claim_floating(in_use).first()?;
        let found = format!(
            "{address}, which exceeds the limit of {MAX_FLOATING_ADDRESSES} floating addresses"
        );
        let advice = "let services share an address, at different ports";
        flaw("floating", found, "an address that another service has", advice)
    }

    /// The flaw of the first backend that can never be reached.
    pub fn flaw(&self) -> Option<KeyFlaw> {
        self.backends.iter().find_map(|backend| {
            let cause = match backend.target {
                BackendTarget::Address(_, Some(0)) => "has port 0",
                BackendTarget::Address(ip, _) if self.vips.contains(&ip) => "is the service's VIP",
                _ => return None,
            };
            let found = format!("the backend `{}`, which {cause}", backend.target);
            flaw(
                "backends",
                found,
                "a backend that can be reached",
                "give the server's own address and port",
            )
        })
    }
}
