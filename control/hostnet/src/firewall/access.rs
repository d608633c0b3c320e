//! What heddle needs of other firewalls.

use config::Firewall;
use ipnet::IpNet;

use super::report::Traffic;
use crate::{Setup, Transit};

/// The traffic that other firewalls have to forward.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Access {
    /// The name of heddle's device on the host.
    pub device: String,
    /// The subnets behind it. They determine the IP versions that get allow rules.
    pub subnets: Vec<IpNet>,
    /// The kinds of traffic that are in use. A rule that blocks one of them is logged.
    pub traffic: Vec<Traffic>,
    /// Whether heddle adds allow rules (`firewall = "auto"`). Otherwise it removes its own.
    pub adds_rules: bool,
}

impl Access {
    pub(crate) fn of(setup: &Setup) -> Self {
        let transits =
            setup.transits.iter().filter(|transit| setup.forwards(transit.heddle.is_ipv4()));
        let subnets = transits.flat_map(|transit| sources(setup, transit)).collect();
        let mut traffic = Vec::new();
        if setup.transits.iter().any(|transit| transit.has_egress) {
            traffic.extend([Traffic::Egress, Traffic::Replies]);
        }
        if setup.publications.iter().any(|one| !one.address.is_some_and(|own| own.is_loopback())) {
            traffic.push(Traffic::Published);
        }
        let adds_rules = setup.firewall == Firewall::Auto;
        Self { device: setup.device.clone(), subnets, traffic, adds_rules }
    }
}

/// The routed subnets of a transit's IP version. Without any, the kernel sees only heddle's address.
fn sources(setup: &Setup, transit: &Transit) -> Vec<IpNet> {
    let external = setup.subnets.iter().filter(|subnet| !subnet.is_internal);
    let of_version = external.filter(|subnet| subnet.gateway.is_ipv4() == transit.heddle.is_ipv4());
    let routed: Vec<_> = of_version.map(|subnet| subnet.prefix).collect();
    if routed.is_empty() { vec![transit.heddle.into()] } else { routed }
}
