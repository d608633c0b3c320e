//! Tests of the settings that parse, and cannot be enforced as they are written.

use super::*;

/// The advice for the one flaw of a file with these keys in the network `web` and its port `a`.
fn advice(network_keys: &str, port_keys: &str) -> Option<String> {
    let port = |name| format!("[[port]]\nnetwork = 'web'\nname = '{name}'\nkind = 'memory'\n");
    let text = format!("{WEB_TOML}{network_keys}\n{}{port_keys}\n{}", port("a"), port("db.prod"));
    let flaws = Configuration::parse_with_flaws(&text, "test").unwrap().flaws;
    assert_eq!(Configuration::parse(&text, "test").err(), flaws);
    let [problem] = flaws?.problems.try_into().unwrap();
    Some(problem.advice)
}

#[track_caller]
fn assert_advice(advice: Option<String>, expected: Option<&str>, rule: &str) {
    assert_eq!(advice.is_some(), expected.is_some(), "{rule}: {advice:?}");
    let advice = advice.unwrap_or_default();
    assert!(advice.contains(expected.unwrap_or_default()), "{rule}: {advice}");
}

#[test]
fn a_misspelt_subject_is_refused_with_the_spelling_that_works() {
    for (rule, expected) in [
        ("deny any to 192.168.001.020", Some("without leading zeroes")),
        ("deny any from 192.168.1", Some("four numbers")),
        ("deny any to 10.0.0.1-10.0.0.9", Some("or a prefix")),
        ("deny any to 192.168.1.x", Some("four numbers")),
        ("deny any to domain:192.168.001.020", Some("without `domain:`")),
        ("allow in tcp from 10.0.9.066", Some("without leading zeroes")),
        ("deny any to private", Some("`@private`")),
        ("reject tcp to Internet port 25", Some("`@internet`")),
        ("deny any from all", Some("`any`")),
        ("deny any to a, localhost", Some("`@host`")),
        ("deny tcp to 25", Some("`any port 25`")),
        ("deny any to nas.corp.test", Some("`domain:nas.corp.test`")),
        ("deny any from nas.corp.test", Some("`container:nas.corp.test`")),
        ("deny any to db.prod", None),
        ("deny any to later", None),
        ("deny any to container:private", None),
        ("allow any to private", None),
    ] {
        let acl = format!("acl = '{rule}'");
        assert_advice(advice("", &acl), expected, rule);
        assert_advice(advice(&acl, ""), expected, rule);
    }
    let of_container = advice("", "acl = 'deny any to host'\nacl_scope = 'container'");
    assert_advice(of_container, Some("`service:host`"), "a container's rule");
}

#[test]
fn a_networks_allow_that_opens_both_directions_is_refused() {
    for (rule, expected) in [
        ("allow tcp from any port 80", Some("`allow in tcp from any port 80`")),
        ("allow any to any", Some("`allow out any to any`")),
        ("allow any to @private", Some("`allow out any to @private`")),
        ("allow any to 10.0.0.0/8", Some("`allow out any to 10.0.0.0/8`")),
        ("allow any from web", Some("`allow in any from web`")),
        ("allow in tcp from any port 80", None),
        ("allow any to @internet", None),
        ("allow any from 10.0.9.7", None),
        ("allow any from 10.0.9.0/24 to 10.0.9.0/24", None),
        ("allow icmp", None),
        ("deny tcp to any port 25", None),
    ] {
        let acl = format!("acl = '{rule}'");
        assert_advice(advice(&acl, ""), expected, rule);
    }
    assert_eq!(advice("", "acl = 'allow tcp from any port 80; allow any to any'"), None);
    assert_reported(&bridge_toml("lan", "acl = 'allow tcp from any port 80'"), "allow in tcp");
}

#[test]
fn each_flaw_is_reported_at_its_line() {
    let text = format!(
        "{WEB_TOML}acl = [\n'deny tcp to a, b',\n'deny any to lan',\n'allow any from any',\n]\n\
         [underlay]\ndevice = 'eth0'\n[[peer]]\nname = 'b'\naddress = '192.0.2.12'\n\
         [[network]]\nname = 'listed'\ndriver = 'overlay'\npeers = ['b']\n\
         [[network]]\nname = 'far'\ndriver = 'overlay'\nsubnets = ['10.0.8.0/24']\n\
         [[network]]\nname = 'numbered'\ndriver = 'overlay'\npeers = ['b']\nvni = 67\n\
         [[network]]\nname = 'clustered'\ndriver = 'overlay'\n\
         [[remote]]\nnetwork = 'far'\npeer = 'b'\naddress = '10.0.8.2'\n"
    );
    let lines =
        Vec::from_iter(error_positions(&text).into_iter().map(|(line, _, key, _)| (line, key)));
    let expected = [
        (7, "network[0].acl[1]"),
        (8, "network[0].acl[2]"),
        (15, "network[1].vni"),
        (19, "network[2].vni"),
    ];
    assert_eq!(lines, expected.map(|(line, key)| (line, key.to_owned())));
}
