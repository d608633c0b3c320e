//! The baseline for comparison with heddle: Linux bridges and the kernel's NAT, configured as
//! Docker Engine does.

use netdev::netlink::conntrack::Conntrack;

use super::*;

/// Connects the containers of [`super::setup::plan`] with Linux bridges and nftables rules, in
/// place of heddle.
pub(super) fn set_up_bridges(setup: &HostSetup) {
    setup.set_forwarding("host", true);
    // Disables `br_netfilter`, if it is loaded, so that bridged frames do not pass the IP netfilter
    // hooks.
    let script = "for file in /proc/sys/net/bridge/bridge-nf-call-ip*; do
        if [ -e $file ]; then echo 0 >$file; fi
    done";
    setup.run("host", script);
    setup.nft(include_str!("bridges.nft"));
    for (network, containers) in [(1, &["a", "b"][..]), (2, &["c"]), (3, &["d"])] {
        let bridge = format!("net{network}");
        create_bridge(setup, &bridge, network, containers);
        setup.run("host", &format!("echo 1 >/proc/sys/net/ipv4/conf/{bridge}/route_localnet"));
    }
}

/// Creates a bridge with the gateway's addresses, and connects containers to it.
pub(super) fn create_bridge(setup: &HostSetup, bridge: &str, network: u8, containers: &[&str]) {
    setup.run("host", &format!("ip link add {bridge} type bridge mcast_snooping 0"));
    setup.add_addresses("host", bridge, gateway(network));
    for (container, member) in containers.iter().zip(2..) {
        let port = format!("to-{container}");
        setup.add_veth(&port, container, DEVICE);
        setup.run("host", &format!("ip link set {port} master {bridge} up"));
        setup.add_addresses(container, DEVICE, address(network, member));
        setup.add_default_routes(container, gateway(network));
    }
}

/// Adds DNAT rules, and deletes the conntrack entries of clients that have sent to these ports
/// before.
pub(super) fn add_dnat(setup: &HostSetup, published_ports: &PublishedPorts) {
    let PublishedPorts { backend, address, ports, target } = published_ports;
    let mut rules = String::new();
    for (family, ip, version) in [(V4, "ip", "ipv4"), (V6, "ip6", "ipv6")] {
        let backend = setup.testbed.address(backend, family);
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
    setup.nft(&rules);
    let flush_conntrack =
        || Conntrack::open()?.retain(|entry| !ports.contains(&entry.original[1].port()));
    setup.netns("host").inside(flush_conntrack);
}
