//! Virtual machines: their ports on this host, and what this host has observed of their locations
//! and addresses.

use std::collections::BTreeMap;
use std::net::Ipv6Addr;
use std::sync::Arc;
use std::time::Duration;

use config::PortConfig;
use dataplane::ids::MacAddr;
use ipnet::Ipv4Net;
use serde::{Deserialize, Serialize};

use crate::objects::{Model, Network};

/// A virtual machine that has a port on this host. Its endpoint has the same name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Guest {
    /// The keys of its port while it is on this host.
    pub config: Arc<PortConfig>,
    /// The guest's MAC address. The endpoint has another one while the guest is elsewhere.
    pub mac: MacAddr,
    /// Whether the guest is elsewhere, so that its endpoint has no addresses.
    pub is_standby: bool,
    /// Whether anti-spoofing allows the address that the LAN's DHCP server grants.
    pub uses_lan_dhcp: bool,
    /// The IPv6 addresses that it has formed on its LAN. Anti-spoofing and access rules count them
    /// as its own. DNS and services do not use them, since they may be temporary.
    pub learned_addresses: Vec<Ipv6Addr>,
}

/// The observed state of guests, by network and MAC address. It also covers the remotes that have
/// migrated between two peers.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GuestStates(BTreeMap<String, GuestState>);

/// The observed state of one guest.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GuestState {
    /// Where it has last arrived; `None` if it is where the configuration says.
    pub location: Option<Location>,
    /// When it arrived there, since the Unix epoch by this host's clock.
    pub arrived: Duration,
    /// The address that the LAN's DHCP server has granted, and the end of that lease by the same
    /// clock.
    pub lease: Option<(Ipv4Net, Duration)>,
    /// The IPv6 addresses that were learned for it, the oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub learned_addresses: Vec<Ipv6Addr>,
}

/// The host of a guest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Location {
    /// This host.
    Here,
    /// The static peer with this name.
    Peer(String),
    /// A host that MAC learning or the cluster's records find.
    Elsewhere,
}

impl GuestStates {
    /// The state of the guest with this MAC address.
    pub fn get(&self, network: &str, mac: MacAddr) -> GuestState {
        self.0.get(&key(network, mac)).cloned().unwrap_or_default()
    }

    /// Replaces the state of the guest with this MAC address.
    pub fn set(&mut self, network: &str, mac: MacAddr, state: GuestState) {
        self.0.insert(key(network, mac), state);
    }

    /// Whether nothing has been observed.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Forgets the states that belong to no guest of `model`, and to no remote on a static peer.
    /// Returns whether there were any.
    pub fn retain_known(&mut self, model: &Model) -> bool {
        let is_known = |key: &str, state: &GuestState| {
            let (network, mac) = key.split_once('/')?;
            let mac = mac.parse().ok()?;
            let is_remote = matches!(state.location, Some(Location::Peer(_)))
                && model.remotes.contains_key(&(model.networks.get(network)?.id, mac));
            Some(is_remote || model.guest_with_mac(network, mac).is_some())
        };
        self.0.extract_if(.., |key, state| is_known(key, state) != Some(true)).count() > 0
    }
}

fn key(network: &str, mac: MacAddr) -> String {
    format!("{network}/{mac}")
}

impl Model {
    /// The guests, by name.
    pub fn guests(&self) -> impl Iterator<Item = &Guest> {
        self.guests.values()
    }

    /// The guest whose endpoint has this name.
    pub fn guest(&self, name: &str) -> Option<&Guest> {
        self.guests.get(name)
    }

    /// The guest with this MAC address.
    pub fn guest_with_mac(&self, network: &str, mac: MacAddr) -> Option<&Guest> {
        self.guests().find(|guest| guest.mac == mac && guest.config.network == network)
    }

    /// The addresses that an endpoint owns, and that heddle has not assigned: a guest's
    /// [learned ones](Guest::learned_addresses), or a container's `engine_address`.
    pub fn learned_addresses(&self, name: &str) -> impl Iterator<Item = Ipv6Addr> + use<'_> {
        let of_guest = self.guest(name).into_iter().flat_map(|guest| &guest.learned_addresses);
        let of_engine = self.endpoints.get(name).and_then(|endpoint| endpoint.spec.engine_address);
        of_guest.copied().chain(of_engine)
    }

    /// Whether anti-spoofing learns the IPv6 addresses of a network's guests. It does not in an
    /// overlay, whose other hosts would not know them.
    pub fn learns_guest_addresses(&self, network: &Network) -> bool {
        self.learns_guest_addresses
            && self.has_address_server(network)
            && network.spec.anti_spoof
            && network.spec.overlay.is_none()
    }

    /// Whether the control plane has to read the DHCP replies that a network's LAN ports receive.
    pub fn snoops_dhcp_on_lan_ports(&self, network: &str) -> bool {
        self.has_lan_port(network)
            && self.guests().any(|guest| guest.uses_lan_dhcp && guest.config.network == network)
    }

    /// Whether an endpoint waits for a guest that is elsewhere.
    pub fn is_standby(&self, name: &str) -> bool {
        self.guest(name).is_some_and(|guest| guest.is_standby)
    }
}
