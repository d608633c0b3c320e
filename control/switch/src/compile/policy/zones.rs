//! The addresses of `@host`, `@private` and `@internet`.

use std::net::IpAddr;

use config::policy::Zone;
use dataplane::wire::ipv6;
use ipnet::IpNet;
use model::objects::Model;
use pipelines::tables::policy::Ranges;

use crate::adjacency::HostAddresses;

/// The unicast addresses of the internet, with NAT64's prefix, which has only public ones (RFC
/// 6052, 3.1).
const PUBLIC: [&str; 5] = ["0.0.0.0/1", "128.0.0.0/2", "192.0.0.0/3", "2000::/3", "64:ff9b::/96"];
/// The parts of those that are not globally reachable (RFC 6890), and the tunnels that can lead to
/// them. The prefixes for documentation stand for public addresses, and count as such.
const NOT_PUBLIC: [&str; 11] = [
    "0.0.0.0/8",
    "10.0.0.0/8",
    "100.64.0.0/10",
    "127.0.0.0/8",
    "169.254.0.0/16",
    "172.16.0.0/12",
    "192.0.0.0/24",
    "192.168.0.0/16",
    "198.18.0.0/15",
    "2001::/23",
    "2002::/16",
];

/// The zones of one host.
pub(crate) struct Zones {
    host: Ranges,
    public: Ranges,
    on_link: Ranges,
}

impl Zones {
    pub(crate) fn new(model: &Model, host_addresses: &HostAddresses) -> Self {
        let subnets = model.networks.values().flat_map(|network| &network.spec.subnets);
        Self {
            host: Ranges::of_addresses(own_addresses(model, host_addresses)),
            public: public().without(&ranges_of(subnets.map(|subnet| subnet.prefix))),
            on_link: ranges_of(host_addresses.on_link.iter().copied()),
        }
    }

    pub(crate) fn everything() -> Ranges {
        parse(&["0.0.0.0/0", "::/0"])
    }

    pub(crate) fn addresses(&self, zone: Zone) -> Ranges {
        match zone {
            Zone::Host => self.host.clone(),
            Zone::Internet => self.public.without(&self.host),
            _ => Self::everything().without(&self.public),
        }
    }

    /// What a zone matches after `to`. A public on-link prefix is allowed by neither `@internet`
    /// nor `@private`, and denied by both.
    pub(crate) fn destinations(&self, zone: Zone, allows: bool) -> Ranges {
        match (zone, allows) {
            (Zone::Internet, true) => self.addresses(zone).without(&self.on_link),
            (Zone::Private, false) => {
                Self::everything().without(&self.public.without(&self.on_link))
            }
            _ => self.addresses(zone),
        }
    }
}

pub(crate) fn public() -> Ranges {
    parse(&PUBLIC).without(&parse(&NOT_PUBLIC))
}

pub(crate) fn parse(prefixes: &[&str]) -> Ranges {
    ranges_of(prefixes.iter().filter_map(|prefix| prefix.parse().ok()))
}

/// The host's own addresses, and those of all gateways.
pub(super) fn own_addresses(model: &Model, host_addresses: &HostAddresses) -> Vec<IpAddr> {
    let mut addresses = host_addresses.own.clone();
    for network in model.networks.values() {
        addresses.extend(network.spec.subnets.iter().filter_map(|subnet| subnet.gateway));
        addresses.push(ipv6::link_local(network.gateway_mac).into());
    }
    addresses
}

pub(crate) fn ranges_of(prefixes: impl IntoIterator<Item = IpNet>) -> Ranges {
    Ranges::new(prefixes.into_iter().map(|prefix| (prefix.network(), prefix.prefix_len())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_is_in_the_zones_that_its_registry_entry_implies() {
        let own = vec!["8.8.4.4".parse().unwrap(), "192.168.0.1".parse().unwrap()];
        let zones = Zones::new(&Model::default(), &HostAddresses { own, on_link: Vec::new() });
        let zones = Zone::ALL.map(|zone| zones.addresses(zone));
        for (texts, expected) in [
            ("8.8.4.4", [true, false, false]),
            ("192.168.0.1", [true, true, false]),
            (
                "169.254.169.254 100.100.1.1 ::ffff:10.0.0.1 fd00::1 fe80::1 224.0.0.1 0.0.0.0 ::1",
                [false, true, false],
            ),
            ("8.8.8.8 172.32.0.1 223.255.255.255 2606:4700::1", [false, false, true]),
        ] {
            for address in texts.split(' ').map(|text| text.parse::<IpAddr>().unwrap()) {
                assert_eq!(
                    zones.each_ref().map(|zone| zone.contains(address.into())),
                    expected,
                    "{address}"
                );
            }
        }
    }

    #[test]
    fn an_on_link_prefix_is_allowed_by_no_zone_and_denied_by_both() {
        let on_link = vec!["2001:db8:50::/64".parse().unwrap()];
        let zones = Zones::new(&Model::default(), &HostAddresses { own: Vec::new(), on_link });
        let matches = |address: &str, allows| {
            let address = address.parse::<IpAddr>().unwrap().into();
            [Zone::Private, Zone::Internet]
                .map(|zone| zones.destinations(zone, allows).contains(address))
        };
        assert_eq!(matches("2001:db8:50::fe", true), [false, false]);
        assert_eq!(matches("2001:db8:50::fe", false), [true, true]);
        for allows in [true, false] {
            assert_eq!(matches("2001:db8:51::fe", allows), [false, true]);
            assert_eq!(matches("fd00::1", allows), [true, false]);
        }
    }
}
