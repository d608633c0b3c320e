//! Released items that heddle no longer uses. `tests/released` lists what has to stay.

mod methods;

use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;
use std::sync::Arc;

use config::{Firewall, Routing};
use dataplane::ids::MacAddr;

use crate::{
    BridgedSubnet, Forward, Host, HostSetup, NetworkDevice, Publication, RoutedSubnet, Transit,
};

/// The part of a [`HostSetup`] that version 0.2.0 had.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Setup {
    /// The name of the shared link's TAP device. heddle's nftables table has the same name.
    pub device: String,
    /// The host's MAC address on the shared link.
    pub mac: MacAddr,
    /// heddle's MAC address on the shared link.
    pub heddle_mac: MacAddr,
    /// The link's addresses for each IP version in use.
    pub transits: Vec<Transit>,
    /// The subnets that are routed through the shared link, sorted.
    pub subnets: Vec<RoutedSubnet>,
    /// The routed subnets that have a Linux bridge.
    pub bridged: Vec<BridgedSubnet>,
    /// The published ports.
    pub publications: Vec<Publication>,
    /// The long published port ranges for which the proxy listens only on the first port. nftables
    /// redirects the other ports to it.
    pub redirected: Vec<Publication>,
    /// Sockets of local programs at published ports, with their protocols. Their traffic is not
    /// translated.
    pub exempt: Vec<(u8, SocketAddr)>,
    /// Ports that an XDP program takes before the kernel sees them, with their protocols.
    /// Masquerading must not use them.
    pub bypassed: Vec<(u8, RangeInclusive<u16>)>,
    /// Which rules heddle manages.
    pub firewall: Firewall,
    /// Whether the host may also forward traffic that is unrelated to heddle.
    pub forward_other: bool,
}

/// The part of a [`HostSetup`] that version 0.3.0 added.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct Networks {
    /// The name prefix of every device that is not a Linux bridge.
    pub prefix: String,
    /// The devices.
    pub devices: Vec<NetworkDevice>,
    /// The DNAT targets of each published port range in the [`Setup`].
    pub forwards: Vec<Forward>,
    /// `host.last_drop_is_policy`.
    pub last_drop_is_policy: bool,
}

impl HostSetup {
    fn from_parts(setup: &Setup, networks: &Networks) -> Self {
        Self {
            device: setup.device.clone(),
            mac: setup.mac,
            heddle_mac: setup.heddle_mac,
            transits: setup.transits.clone(),
            subnets: setup.subnets.clone(),
            bridged: setup.bridged.clone(),
            redirected: Vec::from_iter(
                setup.redirected.iter().map(|range| (range.clone(), *range.ports.start())),
            ),
            exempt: setup.exempt.clone(),
            bypassed: setup.bypassed.clone(),
            firewall: setup.firewall,
            forward_other: setup.forward_other,
            prefix: networks.prefix.clone(),
            devices: networks.devices.clone(),
            forwards: networks.forwards.clone(),
            last_drop_is_policy: networks.last_drop_is_policy,
            shared_link_has_machines: false,
            closed_ports: Vec::new(),
            floating: Vec::new(),
            site_links: Vec::new(),
        }
    }

    #[doc(hidden)]
    pub fn to_parts(&self) -> (Setup, Networks) {
        let setup = Setup {
            device: self.device.clone(),
            mac: self.mac,
            heddle_mac: self.heddle_mac,
            transits: self.transits.clone(),
            subnets: self.subnets.clone(),
            bridged: self.bridged.clone(),
            redirected: self.redirected.iter().map(|(range, _)| range.clone()).collect(),
            exempt: self.exempt.clone(),
            bypassed: self.bypassed.clone(),
            firewall: self.firewall,
            forward_other: self.forward_other,
            publications: self.publications().cloned().collect(),
        };
        let networks = Networks {
            prefix: self.prefix.clone(),
            devices: self.devices.clone(),
            forwards: self.forwards.clone(),
            last_drop_is_policy: self.last_drop_is_policy,
        };
        (setup, networks)
    }
}

#[doc(hidden)]
impl Setup {
    pub fn forwards(&self, is_v4: bool) -> bool {
        HostSetup::from_parts(self, &Networks::of(self)).needs_forwarding(is_v4)
    }

    pub fn target(&self, protocol: u8, to: SocketAddr) -> Option<IpAddr> {
        HostSetup::from_parts(self, &Networks::of(self)).placeholder(protocol, to)
    }
}

#[doc(hidden)]
impl Networks {
    pub fn of(setup: &Setup) -> Self {
        let forwards = setup.publications.iter().cloned().map(Forward::to_placeholders).collect();
        Self { forwards, ..Self::default() }
    }

    pub fn device_of(&self, address: IpAddr) -> Option<&NetworkDevice> {
        self.devices.iter().find(|device| device.is_on_link && device.contains(address))
    }

    pub fn target(&self, setup: &Setup, protocol: u8, to: SocketAddr) -> Option<SocketAddr> {
        HostSetup::from_parts(setup, self).target(protocol, to)
    }
}

#[doc(hidden)]
impl Host {
    pub fn setup(&self) -> Option<&Setup> {
        self.applied().map(|_| &self.parts().0)
    }

    pub fn networks(&self) -> &Networks {
        &self.parts().1
    }

    pub fn apply(&mut self, setup: Setup) {
        let networks = Networks::of(&setup);
        self.apply_networks(setup, networks);
    }

    pub fn apply_networks(&mut self, setup: Setup, networks: Networks) {
        self.configure(HostSetup::from_parts(&setup, &networks));
    }

    fn parts(&self) -> &(Setup, Networks) {
        self.released_parts
            .get_or_init(|| self.applied().map(HostSetup::to_parts).unwrap_or_default())
    }
}

#[doc(hidden)]
impl NetworkDevice {
    #[deprecated = "use `of`"]
    pub fn new(name: String, mac: MacAddr, network: &config::Network, routing: Routing) -> Self {
        Self::of(name, mac, &Arc::new(routing.with_network(network)))
    }
}
