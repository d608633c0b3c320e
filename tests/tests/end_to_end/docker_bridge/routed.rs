//! Compares Docker's network options that determine which containers are reachable, and with which
//! source address.

use super::hosts::Client::{Container, Host, Outside};
use super::hosts::*;

#[test]
fn gateway_mode_masquerade_and_icc_options_behave_as_with_the_bridge_driver() {
    let ([ipv4, ipv6], [inside, _]) = (SECOND_HOST_ADDRESSES, CONTAINER_IPS);
    let mut comparison = DriverComparison::start();
    let egress = flows(Container(0), OUTSIDE_IPS, PORTS[0]);
    let inbound = [
        flows(Outside, HOST_IPS, PUBLISHED_PORTS[0]),
        flows(Outside, inside, PORTS[0]),
        flows(Outside, inside, PORTS[1]),
        flows(Host, inside, PORTS[1]),
        flows(Container(1), inside, PORTS[1]),
    ];
    for (options, source) in [
        ("bridge.enable_icc=false bridge.trusted_host_interfaces=other", HOST_IPS),
        (
            "bridge.gateway_mode_ipv4=routed bridge.gateway_mode_ipv6=nat-unprotected",
            [inside[0], HOST_IPS[1]],
        ),
        (
            "bridge.gateway_mode_ipv4=nat-unprotected bridge.gateway_mode_ipv6=routed",
            [HOST_IPS[0], inside[1]],
        ),
        // Uses the gateway mode `nat-unprotected`, because with `nat` Docker 28 drops replies to an
        // unmasqueraded container address.
        (
            "bridge.enable_ip_masquerade=false bridge.gateway_mode_ipv4=nat-unprotected \
             bridge.gateway_mode_ipv6=nat-unprotected",
            inside,
        ),
        (
            &format!("host_ipv4={ipv4} host_ipv6={ipv6} bridge.trusted_host_interfaces=other:wan"),
            SECOND_HOST_ADDRESSES,
        ),
    ] {
        let opt_flags =
            options.split(' ').map(|option| format!("--opt com.docker.network.{option} "));
        println!("{options}");
        comparison.create_networks(&opt_flags.collect::<String>());
        comparison.wait_for_flows(&egress);
        let [ipv4, ipv6] = source.map(|address| address.parse().ok());
        let expected = vec![vec![ipv4, ipv4, ipv6, ipv6]; comparison.hosts.len()];
        assert_eq!(comparison.outcomes_per_host(&egress), expected, "{options}");
        comparison.compare(&inbound.concat(), options);
    }
}
