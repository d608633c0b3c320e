use serde_json::{Value, json};
use switch::access::log::EndpointSummary;

use super::*;

fn container(service: &str) -> Value {
    json!({ "kind": "container", "name": format!("shop-{service}-1"), "project": "shop", "service": service })
}

/// An endpoint of `service`, with a row for each other end, port and verdict.
fn endpoint(service: &str, is_outgoing: bool, rows: &[(Value, u16, &str)]) -> EndpointSummary {
    let own = &container(service);
    let rows = rows.iter().map(|(other, port, verdict)| {
        let (from, to) = if is_outgoing { (own, other) } else { (other, own) };
        json!({
            "is_outgoing": is_outgoing, "from": from, "to": to, "protocol": "tcp", "port": port, "verdict": verdict,
            "domains": [other["name"]], "connections": 1, "bytes": 67, "last_ms": 0,
        })
    });
    let at = json!({ "endpoint": service, "network": "shop_default", "container": own });
    serde_json::from_value(json!({ "at": at, "rows": Vec::from_iter(rows), "missed": 0 })).unwrap()
}

fn domain(name: &str, zone: &str) -> Value {
    json!({ "kind": "domain", "name": name, "zone": zone })
}

#[test]
fn suggested_rules_allow_what_has_passed_and_nothing_else() {
    let db = || container("db");
    let rows = [
        (db(), 5432, "allowed"),
        (db(), 5433, "would-deny"),
        (db(), 22, "allowed"),
        (domain("nas.lan", "@private"), 445, "allowed"),
        (domain("example.org", "@internet"), 25, "denied"),
    ];
    let endpoints = [
        endpoint("api", true, &rows),
        endpoint("db", false, &[(container("api"), 22, "denied")]),
        endpoint("no", true, &[]),
    ];
    let file = compose_override(&endpoints, false).unwrap();
    let lines = file
        .lines()
        .skip(3)
        .map(str::trim)
        .filter(|line| !["networks:", "default:", "driver_opts:"].contains(line));
    let expected = [
        "api:",
        "acl: |",
        "allow tcp to db port 22",
        "allow tcp to db port 5432-5433",
        "allow tcp to domain:nas.lan@private port 445",
        "db:",
        "acl: |",
        "allow tcp from api port 5432-5433",
        "dns_filter: \"true\"",
        "\"no\":",
        "acl: deny any",
        "dns_filter: \"true\"",
    ];
    assert_eq!(Vec::from_iter(lines), expected);
    assert_eq!(compose_override(&[], false), Err(SuggestError::NoProject));
}

#[test]
fn names_stay_text() {
    let hostile = "</text><img src=x>\u{85}\n\u{1b}[2J; allow any ${HOME}";
    let rows = [hostile, "*", "*.org"].map(|name| (domain(name, "@internet"), 443, "allowed"));
    let endpoints = [endpoint(hostile, true, &rows)];
    let file = compose_override(&endpoints, false).unwrap();
    assert!(file.contains("acl: deny any") && file.lines().count() == 12, "{file}");
    assert!(file.bytes().all(|byte| matches!(byte, b'\n' | b' '..=b'~')), "{file}");
    assert!(!page(&endpoints).contains("<img"));
    assert!(!columns([hostile; 8]).contains(char::is_control));
}

#[test]
fn the_map_shows_a_connection_that_either_end_has_denied_as_denied() {
    let endpoints = [
        endpoint("api", true, &[(container("db"), 22, "allowed")]),
        endpoint("db", false, &[(container("api"), 22, "denied")]),
    ];
    let page = page(&endpoints);
    assert!(page.contains(">allowed: 0<") && page.contains(">denied: 1<"), "{page}");
}

fn lookup(name: &str, verdict: &str) -> Value {
    json!({
        "is_outgoing": true, "from": container("api"), "to": { "kind": "domain", "name": name },
        "protocol": "dns", "domains": [name], "verdict": verdict,
    })
}

/// The services `api` and `db` in the project's network, where `api` has these rules.
fn deployment(rules: &str) -> Deployment {
    let network = || "shop_default".to_owned();
    let services = ["api", "db"].map(|name| (name.to_owned(), [network()].into()));
    let facts = DeployedNetwork {
        key: Some("back".into()),
        driver: Some("heddle".into()),
        ..DeployedNetwork::default()
    };
    let rules = config::policy::AccessRule::parse_list(rules).ok();
    let rules = rules.map(|rules| {
        (("api".to_owned(), network()), ExistingRules { rules, ..ExistingRules::default() })
    });
    Deployment {
        services: Some(services.into()),
        networks: [(network(), facts)].into(),
        rules: rules.into_iter().collect(),
        ..Deployment::default()
    }
}

fn suggested_lines(endpoints: &[EndpointSummary], rules: &str) -> String {
    let text = suggest(endpoints, &deployment(rules), false).unwrap().text;
    Vec::from_iter(text.lines().map(str::trim)).join("|")
}

#[test]
fn a_suggestion_keeps_lookups_and_offers_a_wildcard() {
    let rows = ["a", "b.c", "d"]
        .map(|label| (domain(&format!("{label}.cdn.example.org"), "@internet"), 443, "allowed"));
    let mut api = endpoint("api", true, &rows);
    for name in ["_sip._tcp.example.net", "a.cdn.example.org", "1.2.0.192.in-addr.arpa"] {
        let mut row = api.rows[0].clone();
        row.relation = serde_json::from_value(lookup(name, "allowed")).unwrap();
        api.rows.push(row);
    }
    let text = suggested_lines(&[api], "");
    let lookups = "allow udp to domain:*.in-addr.arpa port 53|allow udp to domain:_sip._tcp.example.net port 53|allow tcp";
    assert!(text.contains(lookups) && text.matches("|allow udp").count() == 2, "{text}");
    assert!(
        text.contains("# heddle: domain:*.cdn.example.org would")
            && !text.contains("*.example.org"),
        "{text}"
    );
}

#[test]
fn a_network_is_closed_only_if_every_service_gets_rules() {
    let api = || endpoint("api", true, &[]);
    let text = suggested_lines(&[api()], "");
    assert!(text.contains("Service \"db\" was not observed"), "{text}");
    assert!(text.ends_with("|networks:|back:|driver: heddle"), "{text}");
    let text =
        suggested_lines(&[api(), endpoint("db", true, &[]), endpoint("removed", true, &[])], "");
    assert!(text.ends_with("driver: heddle|driver_opts:|acl: deny any"), "{text}");
    assert!(!text.contains("removed"), "{text}");
}

#[test]
fn a_suggestion_for_a_stack_replaces_no_network() {
    let stack = Deployment { is_stack: true, ..deployment("") };
    let endpoints = [endpoint("api", true, &[]), endpoint("db", true, &[])];
    let text = suggest(&endpoints, &stack, false).unwrap().text;
    let networks = "\n# networks:\n#   back:\n#     driver: heddle\n#     driver_opts:\n#       acl: deny any\n";
    assert!(text.ends_with(networks), "{text}");
    assert!(text.contains("Copy these keys into the stack file"), "{text}");
}

#[test]
fn a_suggestion_adds_to_the_existing_rules_and_turns_no_dns_filter_on() {
    let rows =
        [(container("db"), 5432, "allowed"), (domain("nas.lan", "@private"), 445, "would-deny")];
    let text = suggested_lines(
        &[endpoint("api", true, &rows)],
        "allow tcp to db; allow to @internet; deny any",
    );
    let expected = "allow tcp to db|allow any to @internet|allow tcp to domain:nas.lan@private port 445|deny any|networks:";
    assert!(text.contains(expected), "{text}");
    let text = suggested_lines(&[endpoint("db", true, &[])], "allow tcp to db");
    assert!(
        text.contains("api:|networks:|back:|driver_opts:|acl: ||allow tcp to db|db:"),
        "{text}"
    );
}

/// `api`'s connections to this many public addresses, each at the port that `port_of` gives.
fn peers(count: u16, port_of: fn(u16) -> u16) -> EndpointSummary {
    let address = |name: String, zone| json!({ "kind": "address", "name": name, "zone": zone });
    let public = (1..=count)
        .map(|n| (address(format!("198.51.100.{n}"), "@internet"), port_of(n), "allowed"));
    let private = (address("10.0.0.9".to_owned(), "@private"), 443, "allowed");
    endpoint("api", true, &Vec::from_iter(public.chain([private])))
}

fn rules_with_internet(endpoint: EndpointSummary, rules: &str) -> Vec<String> {
    let deployment = Deployment { allows_internet: true, ..deployment(rules) };
    let text = suggest(&[endpoint], &deployment, false).unwrap().text;
    let lines = text.lines().map(str::trim);
    lines
        .filter(|line| line.starts_with("allow") || line.starts_with("deny"))
        .map(str::to_owned)
        .collect()
}

#[test]
fn over_twenty_public_addresses_become_the_internet_only_on_request() {
    let offers =
        |count| suggest(&[peers(count, |_| 443)], &deployment(""), false).unwrap().internet_offers;
    assert_eq!([offers(20), offers(21)], [vec![], vec![("api".to_owned(), 21)]]);
    assert_eq!(rules_with_internet(peers(20, |_| 443), "").len(), 21);
    let private = "allow tcp to 10.0.0.9 port 443";
    assert_eq!(
        rules_with_internet(peers(21, |n| [80, 443][usize::from(n % 2)]), ""),
        [private, "allow tcp to @internet port 80", "allow tcp to @internet port 443"]
    );
    assert_eq!(
        rules_with_internet(peers(200, |n| 6000 + 2 * n), ""),
        [private, "allow tcp to @internet"]
    );
    let wide = "allow tcp to @internet";
    assert_eq!(rules_with_internet(peers(200, |_| 443), wide), [wide, private]);
}

#[test]
fn the_internet_replaces_no_rule_that_precedes_a_denial() {
    let kept = ["allow tcp to 8.8.8.8 port 443", "deny any to 8.8.8.0/24"];
    let rules = format!("{}; allow tcp to 9.9.9.9 port 443; deny any", kept.join(";"));
    let new = ["allow tcp to 10.0.0.9 port 443", "allow tcp to @internet port 443", "deny any"];
    assert_eq!(rules_with_internet(peers(20, |_| 443), &rules), [&kept[..], &new].concat());
}

#[test]
fn the_rules_that_name_a_removed_service_go() {
    let mut deployment = deployment("allow tcp from admin; allow tcp from service:blog/admin");
    deployment.removed_services.insert("admin".to_owned());
    let endpoints = [endpoint("api", false, &[(container("admin"), 22, "would-deny")])];
    let Suggestion { text, removed_rules, .. } = suggest(&endpoints, &deployment, false).unwrap();
    assert_eq!(removed_rules, [("api".to_owned(), "allow tcp from admin".parse().unwrap())]);
    assert!(text.contains("blog/admin") && !text.contains("from admin"), "{text}");
}

#[test]
fn a_suggestion_says_what_each_service_has_open() {
    let mut deployment = deployment("allow tcp to db; allow udp to any; deny any; allow any");
    deployment.services.as_mut().unwrap().get_mut("api").unwrap().insert("old".to_owned());
    deployment.networks.entry("old".to_owned()).or_default().foreign_driver = Some("bridge".into());
    deployment.network_modes.insert("agent".to_owned(), "host".to_owned());
    let openings = suggest(&[endpoint("api", true, &[])], &deployment, false).unwrap().openings;
    let expected = json!({
        "agent": ["everything, because its `network_mode` is host"],
        "api": [
            "everything in network old, whose driver is bridge",
            "`allow udp to any` in network shop_default",
            "lookups of any name, because it has no DNS filter",
        ],
        "db": ["everything in network shop_default, where it was not observed"],
    });
    assert_eq!(json!(openings), expected);
}

#[test]
fn many_addresses_share_a_box_and_keep_their_rows() {
    let page = page(&[peers(67, |_| 443)]);
    assert_eq!(page.matches("<g class=\"node").count(), 3, "{page}");
    assert!(page.contains("<title>67 addresses in @internet<"), "{page}");
    assert_eq!(page.matches("<td>198.51.100.").count(), 67);
}

#[test]
fn repeats_and_search_domains_are_folded() {
    let line = |name: &str, seconds: u64| {
        let mut entry = lookup(name, "denied");
        let at =
            json!({ "endpoint": "api", "network": "shop_default", "container": container("api") });
        let rest = json!({ "time_ms": seconds * 1000, "at": at, "is_open": false, "request_bytes": 0, "reply_bytes": 0 });
        entry.as_object_mut().unwrap().extend(rest.as_object().unwrap().clone());
        serde_json::from_value::<LogLine>(entry).unwrap()
    };
    let names_and_counts = |text: String| {
        let lines = text.lines().map(|line| Vec::from_iter(line.split_whitespace()));
        Vec::from_iter(lines.map(|words| [&words[4..5], &words[11..]].concat().join(" ")))
    };
    let mut folder = Folder::new("nameserver ::1\nsearch corp.example Lan.\n");
    let batch =
        vec![line("a.org.lan", 0), line("a.org", 0), line("a.org.b.org", 0), line("nas.lan", 0)];
    assert_eq!(
        names_and_counts(folder.format(batch)),
        ["a.org (2 times)", "a.org.b.org", "nas.lan"]
    );
    assert_eq!(folder.format(vec![line("a.org.corp.example", 1), line("nas.lan", 2)]), "");
    assert_eq!(names_and_counts(folder.format(vec![line("a.org", 40)])), ["a.org (2 times)"]);
    assert_eq!(names_and_counts(folder.finish()), ["nas.lan"]);
}
