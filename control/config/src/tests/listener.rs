//! Tests of port ranges, host addresses and conflicts between published ports.

use std::net::IpAddr;

use proptest::prelude::*;

use super::*;
use crate::service::{Listener, PortClaims, Published};

fn parse_port(port: &Value) -> Result<Listener, String> {
    let service =
        ServiceConfig::from_json(json!({ "name": "a", "network": "web", "ports": [port] }));
    service.map(|service| service.ports[0]).map_err(|problems| problems[0].to_string())
}

/// Validates a configuration with one service for each TOML fragment, and returns the error report,
/// if any.
fn error_report(services: &[&str]) -> Option<String> {
    let service_toml = |(index, keys): (usize, &&str)| {
        format!("[[service]]\nname = \"s{index}\"\nnetwork = \"web\"\n{keys}\n")
    };
    let services: String = services.iter().enumerate().map(service_toml).collect();
    parse(&format!("{WEB_TOML}{services}")).err().map(|report| report.to_string())
}

#[test]
fn port_ranges_are_serialised_in_canonical_form() {
    for (input, expected) in [
        (json!([80, 65_535]), json!([80, 65_535])),
        (json!([80, "auto"]), json!([80, "auto"])),
        (json!(["80", "8080"]), json!([80, 8080])),
        (json!(["80-80", "8080-8080"]), json!([80, 8080])),
        (json!(["1-65535", "1-65535"]), json!(["1-65535", "1-65535"])),
        (json!([80, "127.0.0.1:auto"]), json!([80, "127.0.0.1:auto"])),
        (json!([80, "[::ffff:127.0.0.1]:8080"]), json!([80, "127.0.0.1:8080"])),
        (json!(["80-90", "[::]:8080-8090"]), json!(["80-90", "[::]:8080-8090"])),
    ] {
        let listener = parse_port(&json!({ "target": input[0], "published": input[1] })).unwrap();
        let json = listener.to_json();
        assert_eq!(json!([json["target"], json["published"]]), expected);
    }
    let range = parse_port(&json!({ "target": "80-90", "published": "[::1]:8080-8090" })).unwrap();
    assert_eq!((range.ports(), range.published_ports()), (80..=90, Some(8080..=8090)));
    assert_eq!(range.published.unwrap().address, "::1".parse().ok());
}

#[test]
fn invalid_published_ports_get_specific_errors() {
    for (target, published, expected) in [
        ("80-90", "8080", "11 ports"),
        ("80", "8080-8090", "one port"),
        ("80-90", "auto", "explicit range"),
        ("90-80", "8080-8090", "write 80-90"),
        ("80-90", "8090-8080", "write 8080-8090"),
        ("0-1", "1-2", "`0` is not a port"),
        ("80-81", "65535-65536", "`65536` is not a port"),
        ("80", "+80", "`+80` is not a port"),
        ("80", "224.0.0.1:80", "multicast"),
        ("80", "[::ffff:224.0.0.1]:80", "multicast"),
        ("80", "255.255.255.255:80", "broadcast"),
        ("80", "[fe80::1%eth0]:80", "zoned"),
        ("80", "[fe80::1]:80", "link-local"),
        ("80", "::1:80", "brackets"),
        ("80", "localhost:80", "not an IP address"),
    ] {
        let problem = parse_port(&json!({ "target": target, "published": published })).unwrap_err();
        assert!(problem.contains(expected), "{published}: {problem}");
    }
}

#[test]
fn service_port_ranges_must_not_overlap_or_exceed_65535_at_a_backend() {
    let assert_error = |keys: &str, expected: &str| {
        let report = error_report(&[keys]).unwrap();
        assert!(report.contains(expected), "{report}");
    };
    assert_error("ports = [{ target = 90 }, { target = \"80-90\" }]", "each port once");
    assert_eq!(error_report(&["ports = [{ target = 91 }, { target = \"80-90\" }]"]), None);
    assert_error("ports = ['1-3:1-3', '3:4']", "each published port once");
    let backend_toml =
        |port: u16| format!("ports = ['1-3']\nbackends = [{{ address = '10.0.9.9:{port}' }}]");
    assert_error(&backend_toml(65_534), "at most 65533");
    assert_eq!(error_report(&[&backend_toml(65_533)]), None);
}

#[test]
fn published_port_can_be_shared_only_in_host_mode_on_different_addresses() {
    let service_keys = |(published, mode): (&str, &str)| {
        format!("ports = [{{ target = 80, published = \"{published}\", mode = \"{mode}\" }}]")
    };
    for (a, b, is_accepted) in [
        (("0.0.0.0:80", "host"), ("[::]:80", "host"), true),
        (("127.0.0.1:80", "host"), ("127.0.0.2:80", "host"), true),
        (("127.0.0.1:80", "host"), ("0.0.0.0:80", "host"), false),
        (("[::1]:80", "host"), ("[::]:80", "host"), false),
        (("[::1]:80", "host"), ("80", "host"), false),
        (("127.0.0.1:80", "ingress"), ("127.0.0.2:80", "host"), false),
    ] {
        let (a, b) = (service_keys(a), service_keys(b));
        assert_eq!(error_report(&[&a, &b]).is_none(), is_accepted, "{a} {b}");
        assert_eq!(error_report(&[&b, &a]).is_none(), is_accepted, "{b} {a}");
    }
}

const HOST_ADDRESSES: [&str; 4] = ["127.0.0.1", "192.0.2.1", "::1", "2001:db8::1"];

fn arbitrary_listener() -> impl Strategy<Value = Listener> {
    let addresses = [&HOST_ADDRESSES[..], &["", "0.0.0.0", "::"]].concat();
    let field_strategies =
        (1..40_u16, 1..8_u16, any::<bool>(), any::<bool>(), prop::sample::select(addresses));
    field_strategies.prop_map(|(port, count, is_tcp, is_local, address)| {
        let (is_swarm, address) = (false, address.parse().ok());
        let published = Some(Published { port: Some(port), is_local, is_swarm, address });
        Listener { port, protocol: if is_tcp { 6 } else { 17 }, published, count }
    })
}

/// Every combination of protocol, host address and port that a listener occupies.
fn occupied_sockets(listener: Listener) -> Vec<(u8, IpAddr, u16)> {
    let published = listener.published.unwrap();
    let covers_address = |host: &IpAddr| match published.address {
        Some(bind_address) if published.is_local && bind_address.is_unspecified() => {
            bind_address.is_ipv4() == host.is_ipv4()
        }
        Some(bind_address) if published.is_local => bind_address == *host,
        _ => true,
    };
    let host_ips =
        HOST_ADDRESSES.into_iter().map(|text| text.parse().unwrap()).filter(covers_address);
    let sockets_at = |host| listener.ports().map(move |port| (listener.protocol, host, port));
    host_ips.flat_map(sockets_at).collect()
}

proptest! {
    #[test]
    fn listeners_round_trip_through_json(listener in arbitrary_listener()) {
        prop_assert_eq!(parse_port(&listener.to_json()), Ok(listener));
    }

    #[test]
    fn published_port_conflicts_match_a_brute_force_search(
        steps in prop::collection::vec((arbitrary_listener(), any::<bool>()), 1..67),
    ) {
        let (mut claims, mut listeners) = (PortClaims::default(), Vec::new());
        for (listener, releases_oldest) in steps {
            let used_sockets: Vec<_> = listeners.iter().copied().flat_map(occupied_sockets).collect();
            let collisions: Vec<_> = occupied_sockets(listener).into_iter().filter(|socket| used_sockets.contains(socket)).collect();
            match claims.conflict(listener).map(|(port, _)| port) {
                Some(port) => prop_assert!(collisions.iter().any(|socket| socket.2 == port)),
                None => {
                    prop_assert!(collisions.is_empty());
                    claims.insert(listener, "owner");
                    listeners.push(listener);
                }
            }
            if releases_oldest && listeners.len() > 5 {
                claims.remove(listeners.remove(0));
            }
        }
    }
}

#[test]
fn ports_accept_docker_short_syntax() {
    let service = |ports: &str| {
        parse(&format!("{WEB_TOML}[[service]]\nname = \"a\"\nnetwork = \"web\"\nports = [{ports}]"))
    };
    let table_form = "{ target = 80, published = 8080, protocol = \"TCP\" }, { target = 53, protocol = \"udp\" }, { target = 443 }";
    assert_eq!(service("\"8080:80/tcp\", \"53/UDP\", 443").unwrap(), service(table_form).unwrap());
    let error = service("\"8080:http\"").unwrap_err().to_string();
    assert!(error.contains("service[0].ports[0]"), "{error}");
    assert!(error.contains("`http` is not a port"), "{error}");
}
