//! Tests of a network's `dns` table.

use super::rejected::assert_rejected;
use super::*;

fn network(extra: &str) -> String {
    format!("[[network]]\nname = \"web\"\ndriver = \"bridge\"\n{extra}\n")
}

#[test]
fn dns_upstreams_parse_and_round_trip_through_json() {
    let cases: [(&str, Option<&[&str]>, bool); 5] = [
        ("", None, true),
        ("dns = { upstreams = \"system\", loopback = false }", None, false),
        ("dns = { upstreams = \"192.0.2.53\" }", Some(&["192.0.2.53:53"]), true),
        (
            "dns = { upstreams = [\"192.0.2.53:5353\", \"2001:db8::53\", \"[2001:db8::53]:54\"] }",
            Some(&["192.0.2.53:5353", "[2001:db8::53]:53", "[2001:db8::53]:54"]),
            true,
        ),
        ("dns = { upstreams = [] }", Some(&[]), true),
    ];
    for (text, upstreams, loopback) in cases {
        let config = parse(&network(text)).unwrap();
        let dns = &config.networks[0].dns;
        let actual = dns.upstreams.as_ref().map(|list| list.iter().map(ToString::to_string));
        let expected = upstreams.map(|list| list.iter().map(ToString::to_string).collect());
        assert_eq!(actual.map(Iterator::collect::<Vec<_>>), expected, "{text}");
        assert_eq!(dns.loopback, loopback, "{text}");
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
        let text = network(&format!("dns = {{ upstreams = {upstreams} }}"));
        assert_rejected(&text, 4, column, key, kind);
    }
    let addresses = ["\"192.0.2.53\""; 9].join(", ");
    let text = network(&format!("dns = {{ upstreams = [{addresses}] }}"));
    assert_rejected(&text, 4, 21, key, Kind::BadValue);
    let text = network("internal = true\ndns = { upstreams = \"192.0.2.53\" }");
    assert_rejected(&text, 5, 9, key, Kind::Conflict);
}
