//! Tests of the `resolv.conf` parser. The expected values are those of glibc.

use std::net::SocketAddr;

use crate::dns::LineFault::{Indented, InvalidAddress, InvalidZone, OverLimit};
use crate::dns::{LineFault, ResolvConf};

#[track_caller]
fn assert_parsed(text: &str, servers: &[&str], unusable: &[(usize, LineFault)]) {
    let conf = ResolvConf::parse_with(text, |name| (name == "eth0").then_some(7));
    let servers: Vec<SocketAddr> = servers.iter().map(|server| server.parse().unwrap()).collect();
    assert_eq!(conf.servers, servers, "{text:?}");
    let faults: Vec<_> = conf.unusable.iter().map(|line| (line.number, line.fault)).collect();
    assert_eq!(faults, unusable, "{text:?}");
}

#[test]
fn first_three_valid_name_servers_are_used_in_order() {
    let text = "search a.example\nnameserver 192.0.2.9 # one\n nameserver 192.0.2.8\n\
                #nameserver 192.0.2.7\n; nameserver 192.0.2.6\nnameserver\t 2001:db8::1\t192.0.2.5\n\
                nameserver here\nnameserver 192.0.2.2\nnameserver 192.0.2.3";
    let servers = ["192.0.2.9:53", "[2001:db8::1]:53", "192.0.2.2:53"];
    assert_parsed(text, &servers, &[(3, Indented), (7, InvalidAddress), (9, OverLimit)]);
}

#[test]
fn default_name_server_is_localhost() {
    for text in ["", "search a.example\n", "nameservers 192.0.2.1\n", "NAMESERVER 192.0.2.1\n"] {
        assert_parsed(text, &["127.0.0.1:53"], &[]);
    }
}

#[test]
fn invalid_addresses_are_reported() {
    let suffixed_ips =
        ["#one", ";", "\r", ":53", "%eth0", ".1", "."].map(|s| format!("192.0.2.1{s}"));
    let invalid_words =
        ["", "[::1]", "256.0.0.1", "1.2.3.256", "1.2.65536", "08.0.0.1", "+1.2.3.4", "0x"];
    for word in suffixed_ips.iter().map(String::as_str).chain(invalid_words) {
        assert_parsed(&format!("nameserver {word}\n"), &["127.0.0.1:53"], &[(1, InvalidAddress)]);
    }
}

#[test]
fn ipv4_addresses_are_parsed_like_inet_aton() {
    for word in ["10.0.1.8", "10.264", "10.0.264", "012.0.1.010", "0xa.0X0.1.8", "167772424"] {
        assert_parsed(&format!("nameserver {word}"), &["10.0.1.8:53"], &[]);
    }
}

#[test]
fn link_local_addresses_need_a_zone() {
    let text = "nameserver fe80::1%eth0\nnameserver fe80::2%3\nnameserver 2001:db8::1%none\n";
    assert_parsed(text, &["[fe80::1%7]:53", "[fe80::2%3]:53", "[2001:db8::1]:53"], &[]);
    assert_parsed("nameserver fe80::1", &[], &[(1, InvalidZone)]);
    let text = "nameserver fe80::1%none\nnameserver fe80::1%\nnameserver ::1\nnameserver ::2\n";
    assert_parsed(text, &["[::1]:53"], &[(1, InvalidZone), (2, InvalidZone), (4, OverLimit)]);
    let conf = ResolvConf::parse("nameserver fe80::1%lo");
    assert_eq!(conf.servers, ["[fe80::1%1]:53".parse().unwrap()]);
}

#[test]
fn unusable_lines_are_escaped_and_truncated_in_warnings() {
    let conf = ResolvConf::parse(&format!("nameserver \x1b[2J\r{}", "x".repeat(4096)));
    let message = conf.unusable[0].to_string();
    assert!(message.starts_with(r#"line 1, "nameserver \u{1b}[2J\rxxx"#), "{message}");
    assert!(message.len() < 257, "{message}");
}

#[test]
fn missing_or_non_utf8_resolv_conf_is_not_an_error() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("resolv.conf");
    assert_eq!(ResolvConf::read(&path).unwrap(), ResolvConf::parse(""));
    std::fs::write(&path, b"# caf\xe9\nnameserver 192.0.2.1\n").unwrap();
    assert_eq!(ResolvConf::read(&path).unwrap(), ResolvConf::parse("nameserver 192.0.2.1"));
}
