//! The traffic that other firewalls must allow for heddle.

use std::collections::BTreeMap;

use config::{Firewall, GatewayMode};
use ipnet::IpNet;

use super::firewalld::{Zone, Zones};
use super::iptables::Allow;
use super::names::is_plain_name;
use super::packet::Version;
use super::report::Traffic;
use crate::{HostSetup, NetworkDevice, Transit};

/// The traffic that other firewalls have to forward.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Access {
    /// The name of the shared link, the TAP between heddle and the host's kernel that all networks
    /// can use.
    pub device: String,
    /// The subnets routed through that device. They determine the IP versions that get allow rules.
    pub subnets: Vec<IpNet>,
    /// The kinds of traffic that are in use. A rule that blocks one of them is logged.
    pub traffic: Vec<Traffic>,
    /// Whether heddle adds allow rules (`firewall = "auto"`). Otherwise it removes its own.
    pub adds_rules: bool,
}

impl Access {
    /// An `Access` for `device` that allows no traffic, so that existing allow rules are removed.
    pub(crate) fn empty(device: String) -> Self {
        Self { device, ..Self::default() }
    }

    pub(super) fn allow_rules(&self, setup: &HostSetup, version: Version) -> Vec<Allow> {
        let is_v4 = version == Version::V4;
        let has_subnets = self.subnets.iter().any(|subnet| subnet.addr().is_ipv4() == is_v4);
        let mut is_open_by_name =
            BTreeMap::from_iter(has_subnets.then(|| (self.device.clone(), false)));
        let mut rules = Vec::new();
        for device in setup.devices.iter().filter(|device| is_plain_name(&device.name)) {
            if has_subnets && device.is_on_link {
                let tap_wildcard = || format!("{}+", setup.prefix);
                let name = if device.is_bridge { device.name.clone() } else { tap_wildcard() };
                let mode = device.network.mode(is_v4);
                *is_open_by_name.entry(name).or_default() |=
                    matches!(mode, GatewayMode::Routed | GatewayMode::NatUnprotected)
                        || device.network.admits_direct_connections();
            } else if device.is_bridge {
                rules.push(Allow::Within(device.name.clone()));
            }
        }
        let links =
            setup.site_links.iter().filter(|it| it.is_v4 == is_v4 && is_plain_name(&it.device));
        is_open_by_name.extend(links.map(|link| (link.device.clone(), true)));
        for (name, is_open) in is_open_by_name {
            let rule = if is_open { Allow::AllTo(name.clone()) } else { Allow::To(name.clone()) };
            rules.extend([Allow::From(name), rule]);
        }
        rules.retain(|_| self.adds_rules && is_plain_name(&self.device));
        rules
    }

    /// The firewalld zones of the devices that have allow rules. Only containers are trusted.
    pub(super) fn zones(&self, setup: &HostSetup) -> Zones {
        let zone = |has_machines| if has_machines { Zone::Own } else { Zone::Trusted };
        let is_tap = |device: &&NetworkDevice| !device.is_bridge && is_plain_name(&device.name);
        let rules = [Version::V4, Version::V6].map(|version| self.allow_rules(setup, version));
        let mut zones = Zones::new();
        for name in rules.into_iter().flatten().filter_map(Allow::into_source) {
            let has_machines = if name == self.device {
                setup.shared_link_has_machines
            } else if !name.ends_with('+') {
                // Any other name than a bridge's is that of a link.
                setup.devices.iter().all(|device| device.name != name || device.has_machines)
            } else if setup.devices.iter().filter(is_tap).any(|device| device.has_machines) {
                // firewalld does not prefer a name to a wildcard, so each device is bound by name.
                let taps = setup.on_link().filter(is_tap);
                zones.extend(taps.map(|device| (device.name.clone(), zone(device.has_machines))));
                continue;
            } else {
                false
            };
            zones.insert(name, zone(has_machines));
        }
        zones
    }

    pub(crate) fn from_setup(setup: &HostSetup) -> Self {
        let transits = setup
            .transits
            .iter()
            .filter(|transit| setup.needs_forwarding(transit.heddle.is_ipv4()));
        let subnets = transits.flat_map(|transit| source_subnets(setup, transit)).collect();
        let mut traffic = Vec::new();
        if setup.transits.iter().any(|transit| transit.has_egress) {
            traffic.extend([Traffic::Egress, Traffic::Replies]);
        }
        let mut addresses = setup.forwards.iter().map(|forward| forward.publication.address);
        if addresses.any(|address| !address.is_some_and(|ip| ip.is_loopback())) {
            traffic.push(Traffic::Published);
        }
        let adds_rules = setup.firewall == Firewall::Auto;
        Self { device: setup.device.clone(), subnets, traffic, adds_rules }
    }
}

/// The source subnets of packets that heddle passes to the kernel, for the IP version of `transit`.
/// These are the routed subnets or, if there are none, heddle's own SNAT address.
fn source_subnets(setup: &HostSetup, transit: &Transit) -> Vec<IpNet> {
    let subnets = setup.subnets.iter().filter(|subnet| !subnet.is_internal);
    let subnets = subnets.filter(|subnet| subnet.gateway.is_ipv4() == transit.heddle.is_ipv4());
    let prefixes: Vec<_> = subnets.map(|subnet| subnet.prefix).collect();
    if prefixes.is_empty() { vec![transit.heddle.into()] } else { prefixes }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::SiteLink;

    #[test]
    fn a_link_and_a_shared_link_with_machines_are_not_trusted() {
        let subnets = vec!["10.0.9.0/24".parse().unwrap()];
        let access = Access { subnets, adds_rules: true, ..Access::empty("out".to_owned()) };
        let site_links = vec![SiteLink {
            device: "sites".to_owned(),
            is_v4: true,
            subnets: Vec::new(),
            is_exit: false,
        }];
        let mut setup = HostSetup { site_links, ..HostSetup::default() };
        let zones = |setup: &HostSetup| ["out", "sites"].map(|name| access.zones(setup)[name]);
        assert_eq!(zones(&setup), [Zone::Trusted, Zone::Own]);
        setup.shared_link_has_machines = true;
        assert_eq!(zones(&setup), [Zone::Own; 2]);
    }
}
