//! The description of an overlay topology, and the names and addresses that derive from it.

use std::collections::BTreeMap;
use std::net::IpAddr;

use dataplane::ids::MacAddr;

use super::{Kind, WEB, member_number};
use crate::lab::underlay::Underlay;

const VXLAN_PORT: u16 = 4789;

/// The specification of an overlay test topology: its hosts, containers and settings.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The prefix of all names, so that a lab can have several topologies.
    pub name: String,
    /// The network between the hosts.
    pub underlay: Underlay,
    /// The overlay implementation of each host.
    pub hosts: Vec<HostKind>,
    /// For each container, the index of its host.
    pub places: Vec<usize>,
    /// The port type of containers on heddle hosts.
    pub kind: Kind,
    /// Underlay addresses that override the default address of a host, by host index.
    pub renumbered: BTreeMap<usize, IpAddr>,
    /// The UDP port of VXLAN.
    pub port: u16,
    /// The source of keys, if traffic between heddle hosts is encrypted.
    pub encryption: Option<Encryption>,
    /// Whether heddle hosts have a second, always unencrypted network. It has one container for
    /// each of the first network's: `open-1`, `open-2`.
    pub has_open: bool,
    /// Extra TOML for the configuration file of every heddle host.
    pub settings: Settings,
}

/// Extra TOML for sections of heddle's configuration file. Each line must end in a newline.
#[derive(Clone, Default, Debug)]
pub struct Settings {
    /// Whether `underlay.address` is omitted, so that heddle reads it from the device.
    pub finds_address: bool,
    /// Extra keys of `[host]`.
    pub host: String,
    /// Extra keys of `[underlay]`.
    pub underlay: String,
    /// Extra keys of the overlay's `[[network]]` table.
    pub network: String,
    /// Extra tables at the end of the file.
    pub more: String,
}

/// The source of the ESP keys.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Encryption {
    /// Keys are negotiated between the hosts, which authenticate each other by certificate
    /// fingerprint.
    Agreed,
    /// Static keys in files in the lab's directory.
    Given,
}

/// The implementation of the overlay on a host.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum HostKind {
    /// A heddle daemon.
    Heddle,
    /// The kernel's bridge and VXLAN device, with static entries.
    Kernel,
}

impl Plan {
    /// Creates a plan without hosts.
    pub fn new(name: &str, underlay: Underlay) -> Self {
        Self {
            name: name.to_owned(),
            underlay,
            hosts: Vec::new(),
            places: Vec::new(),
            kind: Kind::Tap,
            renumbered: BTreeMap::new(),
            port: VXLAN_PORT,
            encryption: None,
            has_open: false,
            settings: Settings::default(),
        }
    }

    /// Two hosts with a container each.
    pub fn pair(name: &str, underlay: Underlay, hosts: [HostKind; 2]) -> Self {
        hosts.into_iter().fold(Self::new(name, underlay), |plan, kind| plan.host(kind, 1))
    }

    /// Adds a host with containers.
    #[must_use]
    pub fn host(mut self, kind: HostKind, containers: usize) -> Self {
        self.places.extend(std::iter::repeat_n(self.hosts.len(), containers));
        self.hosts.push(kind);
        self
    }

    /// The address of a host on the underlay.
    pub fn host_address(&self, host: usize) -> IpAddr {
        let new_address = self.renumbered.get(&host).copied();
        new_address.unwrap_or_else(|| self.underlay.address(host))
    }

    /// The addresses of a container, by family.
    pub fn addresses(&self, member: usize) -> [IpAddr; 2] {
        WEB.member_ips(member_number(member))
    }

    /// The MAC address of a container's device: heddle's default.
    pub fn mac(&self, member: usize) -> MacAddr {
        let IpAddr::V4(address) = self.addresses(member)[0] else { return MacAddr::default() };
        let [a, b, c, d] = address.octets();
        MacAddr([0x02, 0x42, a, b, c, d])
    }

    /// A host's name, which is also its peer name.
    pub fn host_name(&self, host: usize) -> String {
        format!("{}host-{}", self.name, host + 1)
    }

    pub(crate) fn members_of(&self, host: usize) -> impl Iterator<Item = usize> {
        let places = self.places.iter().enumerate();
        places.filter(move |(_, place)| **place == host).map(|(member, _)| member)
    }

    pub(crate) fn peers_of(&self, host: usize) -> impl Iterator<Item = usize> {
        (0..self.hosts.len()).filter(move |peer| *peer != host)
    }
}
