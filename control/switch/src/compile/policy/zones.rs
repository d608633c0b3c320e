//! The addresses of `@host`, `@private` and `@internet`.

use std::net::IpAddr;

use config::policy::Zone;
use dataplane::wire::ipv6;
use ipnet::IpNet;
use model::Model;
use pipelines::tables::policy::Ranges;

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

/// The addresses of a zone, on a host whose devices have `host_addresses`.
pub(crate) fn addresses(zone: Zone, model: &Model, host_addresses: &[IpAddr]) -> Ranges {
    let host = || Ranges::of_addresses(own_addresses(model, host_addresses));
    let parse =
        |prefixes: &[&str]| ranges_of(prefixes.iter().filter_map(|prefix| prefix.parse().ok()));
    let subnets = model.networks.values().flat_map(|network| &network.spec.subnets);
    let public = parse(&PUBLIC)
        .without(&parse(&NOT_PUBLIC))
        .without(&ranges_of(subnets.map(|subnet| subnet.prefix)));
    match zone {
        Zone::Host => host(),
        Zone::Internet => public.without(&host()),
        _ => parse(&["0.0.0.0/0", "::/0"]).without(&public),
    }
}

/// `host_addresses`, and those of all gateways.
pub(super) fn own_addresses(model: &Model, host_addresses: &[IpAddr]) -> Vec<IpAddr> {
    let mut addresses = host_addresses.to_vec();
    for network in model.networks.values() {
        addresses.extend(network.spec.subnets.iter().filter_map(|subnet| subnet.gateway));
        addresses.push(ipv6::link_local(network.gateway_mac).into());
    }
    addresses
}

pub(super) fn ranges_of(prefixes: impl IntoIterator<Item = IpNet>) -> Ranges {
    Ranges::new(prefixes.into_iter().map(|prefix| (prefix.network(), prefix.prefix_len())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_is_in_the_zones_that_its_registry_entry_implies() {
        let host = ["8.8.4.4".parse().unwrap(), "192.168.0.1".parse().unwrap()];
        let zones = Zone::ALL.map(|zone| addresses(zone, &Model::default(), &host));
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
}
