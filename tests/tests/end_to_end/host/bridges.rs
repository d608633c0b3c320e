//! The reference: Linux bridges and the kernel's NAT, configured as Docker Engine does.

use std::net::SocketAddr;

use dataplane::device::netlink::conntrack::Conntrack;
use tests::{DEVICE, Family};

use super::site::{Publication, Site, address, gateway};

/// Connects the containers of [`super::site::plan`].
pub(super) fn connect(site: &Site) {
    site.set_forwarding("host", true);
    // Where `br_netfilter` is loaded, bridged frames would also pass the IP hooks.
    site.run(
        "host",
        "for file in /proc/sys/net/bridge/bridge-nf-call-ip*; do
             if [ -e $file ]; then echo 0 >$file; fi
         done",
    );
    site.nft(include_str!("bridges.nft"));
    for (network, containers) in [(1, &["a", "b"][..]), (2, &["c"]), (3, &["d"])] {
        let bridge = format!("net{network}");
        add(site, &bridge, network, containers);
        site.run("host", &format!("echo 1 >/proc/sys/net/ipv4/conf/{bridge}/route_localnet"));
    }
}

/// Creates a bridge with the gateway's addresses, and connects containers to it.
pub(super) fn add(site: &Site, bridge: &str, network: u8, containers: &[&str]) {
    site.run("host", &format!("ip link add {bridge} type bridge mcast_snooping 0"));
    site.assign("host", bridge, gateway(network));
    for (container, member) in containers.iter().zip(2..) {
        let port = format!("to-{container}");
        site.add_veth(&port, container, DEVICE);
        site.run("host", &format!("ip link set {port} master {bridge} up"));
        site.assign(container, DEVICE, address(network, member));
        site.add_default_routes(container, gateway(network));
    }
}

/// Adds DNAT rules, and deletes the conntrack entries of clients that have sent to these ports before.
pub(super) fn publish(site: &Site, publication: &Publication) {
    let Publication { backend, address, ports, target } = publication;
    let mut rules = String::new();
    for (family, ip, version) in [(Family::V4, "ip", "ipv4"), (Family::V6, "ip6", "ipv6")] {
        let backend = site.world.plan().address(backend, family);
        let destination = match address {
            Some(address) if address.is_ipv4() != backend.is_ipv4() => continue,
            Some(address) if !address.is_unspecified() => format!("{ip} daddr {address}"),
            _ => format!("meta nfproto {version}"),
        };
        for (offset, port) in (0..).zip(ports.clone()) {
            let to = SocketAddr::new(backend, target + offset);
            rules += &format!(
                "add rule inet engine published {destination} meta l4proto {{ tcp, udp }} \
                 th dport {port} dnat {ip} to {to}\n"
            );
        }
    }
    site.nft(&rules);
    let flush = || Conntrack::open()?.retain(|entry| !ports.contains(&entry.original[1].port()));
    site.netns("host").run(flush).unwrap().unwrap();
}
