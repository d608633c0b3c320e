//! Tests of a network's `dns` table.

use super::rejected::assert_rejected;
use super::*;

#[test]
fn dns_upstreams_parse_and_round_trip_through_json() {
    for (keys, upstreams, loopback) in [
        ("", json!("system"), true),
        ("upstreams = \"system\", loopback = false", json!("system"), false),
        ("upstreams = \"192.0.2.53\"", json!(["192.0.2.53:53"]), true),
        (
            "upstreams = [\"192.0.2.53:5353\", \"2001:db8::53\", \"[2001:db8::53]:54\"]",
            json!(["192.0.2.53:5353", "[2001:db8::53]:53", "[2001:db8::53]:54"]),
            true,
        ),
        ("upstreams = []", json!([]), true),
    ] {
        let text = if keys.is_empty() { String::new() } else { format!("dns = {{ {keys} }}") };
        let config = parse(&bridge("web", &text)).unwrap();
        let expected = json!({ "upstreams": upstreams, "loopback": loopback });
        assert_eq!(config.networks[0].dns.to_json(), expected, "{text}");
        let reparsed = Network::from_json(config.networks[0].to_json()).unwrap();
        assert_eq!(reparsed, config.networks[0], "{text}");
    }
}

#[test]
fn invalid_dns_upstreams_are_rejected() {
    let key = "network[0].dns.upstreams";
    for (upstreams, column, key, kind) in [
        ("[\"here\"]", 22, "network[0].dns.upstreams[0]", Kind::BadValue),
        ("\"0.0.0.0\"", 21, key, Kind::BadValue),
        ("\"192.0.2.53:0\"", 21, key, Kind::BadValue),
        ("53", 21, key, Kind::WrongType),
    ] {
        let text = bridge("web", &format!("dns = {{ upstreams = {upstreams} }}"));
        assert_rejected(&text, 4, column, key, kind);
    }
    let addresses = ["\"192.0.2.53\""; 9].join(", ");
    let text = bridge("web", &format!("dns = {{ upstreams = [{addresses}] }}"));
    assert_rejected(&text, 4, 21, key, Kind::BadValue);
    let text = bridge("web", "internal = true\ndns = { upstreams = \"192.0.2.53\" }");
    assert_rejected(&text, 5, 9, key, Kind::Conflict);
}
