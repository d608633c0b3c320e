use proptest::prelude::*;
use serde_json::json;

use super::*;
use crate::PortConfig;

fn canonical(text: &str) -> Vec<String> {
    AccessRule::parse_list(text).unwrap().iter().map(ToString::to_string).collect()
}

fn port(acl: &str, scope: &str) -> Result<PortConfig, String> {
    let body =
        json!({ "name": "a", "network": "n", "kind": "memory", "acl": acl, "acl_scope": scope });
    PortConfig::from_json(body).map_err(|problems| problems[0].to_string())
}

#[test]
fn subjects_round_trip_through_their_canonical_form() {
    for (text, expected) in [
        ("@Internet", "@internet"),
        ("Domain:*.Example.ORG.", "domain:*.example.org"),
        ("domain:nas.lan@private", "domain:nas.lan@private"),
        ("domain:*@fd00::/8", "domain:*@fd00::/8"),
        ("service:shop/db", "service:shop/db"),
        ("service:/db", "service:/db"),
        ("container:db.1", "container:db.1"),
        ("label:tier=%46ront%2cend+a=", "label:tier=Front%2cend+a="),
    ] {
        let subject: Subject = text.parse().unwrap();
        assert_eq!(subject.to_string(), expected);
        assert_eq!(expected.parse(), Ok(subject));
    }
}

#[test]
fn rules_are_separated_by_semicolons_or_lines() {
    let expected = ["allow tcp to db port 80", "deny any"];
    assert_eq!(canonical("allow tcp to db port 80;deny; "), expected);
    assert_eq!(canonical("\nallow tcp to db\r\n  port 80\n\n  DENY any\n"), expected);
}

#[test]
fn a_comment_ends_with_its_line_and_not_at_a_semicolon() {
    let text = "# first; allow any\nallow tcp to db # then; allow udp\n  port 80;#x\ndeny all";
    assert_eq!(canonical(text), ["allow tcp to db port 80", "deny any"]);
    assert_eq!(canonical("deny from label:a=b#c"), ["deny any from label:a=b%23c"]);
}

#[test]
fn lists_and_short_forms_stand_for_one_rule_each() {
    for (text, expected) in [
        ("tcp port 80,443", &["tcp port 80", "tcp port 443"][..]),
        ("tcp port 80, 443 8000-8099", &["tcp port 80", "tcp port 443", "tcp port 8000-8099"]),
        ("tcp, sctp from a,b", &["tcp from a", "sctp from a", "tcp from b", "sctp from b"]),
        ("to db port 53", &["tcp to db port 53", "udp to db port 53"]),
        ("any to db:53", &["tcp to db port 53", "udp to db port 53"]),
        ("tcp to db:1,2 x:3", &["tcp to db port 1", "tcp to db port 2", "tcp to x port 3"]),
        ("tcp to [fd00::1]:80", &["tcp to fd00::1 port 80"]),
        ("tcp to domain:a.org@private:443", &["tcp to domain:a.org@private port 443"]),
        (
            "to domain:a.org *.b.org,10.0.0.1, db",
            &["any to domain:a.org", "any to domain:*.b.org", "any to 10.0.0.1", "any to db"],
        ),
        ("to label:a=b, @host", &["any to label:a=b", "any to @host"]),
        ("IN tcp from any port 80", &["in tcp from any port 80"]),
        ("out", &["out any"]),
        // These parsed before there were lists.
        ("to fd00::1:80", &["any to fd00::1:80"]),
        ("to container:80", &["any to container:80"]),
        ("53 to port", &["53 to port"]),
        ("from all to 80", &["any from all to 80"]),
    ] {
        let expected = Vec::from_iter(expected.iter().map(|rule| format!("allow {rule}")));
        assert_eq!(canonical(&format!("allow {text}")), expected);
    }
}

#[test]
fn lists_count_against_the_limit_before_they_are_expanded() {
    let ports = Vec::from_iter((1..=5001).map(|port: u16| port.to_string())).join(" ");
    let text = format!("allow to a, b port {ports}");
    assert_eq!(AccessRule::parse_list(&text), Err(RuleError::TooMany(MAX_RULES)));
    assert!(port(&text, "endpoint").unwrap_err().contains("20004"));
}

#[test]
fn a_mistake_is_reported_with_its_cause() {
    for (acl, cause) in [
        (" ; ", "must begin with"),
        ("allow to *.example.org", "write `domain:`"),
        ("allow to example.org", "write `domain:example.org`"),
        ("allow to domain:https://example.org/", "no scheme"),
        ("allow to domain:a*.org", "first label"),
        ("allow to domain:bücher.de", "xn--"),
        ("allow to domain:a.org@lan", "must be followed by"),
        ("allow from domain:a.org", "no `from`"),
        ("allow from @world", "only @host"),
        ("deny from label:a=b,c=d", "with `+`"),
        ("deny from label:a!=b", "KEY=VALUE"),
        ("# allow any", "must begin with"),
        ("allow to https://me@example.org/a", "`tcp to domain:example.org port 443`"),
        ("allow to postgres://db:5432/shop", "`tcp to db port 5432`"),
        ("allow tcp to db prot 80", "`prot`"),
        ("allow tcp to db 80", "write `port`"),
        ("allow tcp to db,", "`,` needs a value"),
        ("allow tcp to db:80 port 81", "`port` appears twice"),
        ("allow tcp to domain:a.org b.org:443", "give each destination a port"),
        ("allow tcp to db:65536", "neither a port"),
        ("allow tcp to fd00::1:10000", "neither an address"),
        ("allow icmp to db:1", "has no ports"),
        ("allow tcp from api:80", "`from api port 8080`"),
        ("allow in to domain:a.org", "no `in`"),
        ("allow out from api", "`out` with `to`"),
    ] {
        let message = port(acl, "container").unwrap_err();
        assert!(message.contains(cause), "{acl}: {message}");
    }
    assert!(port("allow to example.org; allow to private", "endpoint").is_ok());
}

#[test]
fn a_wildcard_matches_only_whole_labels_below_its_domain() {
    let domain = Domain::parse("*.example.org").unwrap();
    let names =
        ["a.example.org", "a.b.example.org", "example.org", "badexample.org", "a.example.org.net"];
    assert_eq!(names.map(|name| domain.matches(name)), [true, true, false, false, false]);
}

proptest! {
    #[test]
    fn any_parsed_rule_parses_back(
        text in "(allow|deny)( (in|out|tcp|all|from|to|port|a|80|a:1|domain:a.b|c.d|\\[::1\\]:2|,|#|;|é://)){0,7}"
    ) {
        for rule in AccessRule::parse_list(&text).unwrap_or_default() {
            prop_assert_eq!(rule.to_string().parse(), Ok(rule));
        }
    }

    #[test]
    fn any_parsed_subject_parses_back(word in "(domain:|label:|service:|@)[a-cA%0-9=+*.@/é;]{0,9}") {
        if let Ok(subject) = word.parse::<Subject>() {
            let rule = format!("deny any to {subject}");
            prop_assert_eq!(&AccessRule::parse_list(&rule).unwrap()[0].to, &Some(subject));
        }
    }
}

#[test]
fn reject_is_a_verdict_unless_a_rule_lacks_its_subject() {
    let canonical = |text| {
        let rules = AccessRule::parse_list(text).unwrap();
        Vec::from_iter(rules.iter().map(|rule| (rule.allows, rule.to_string())))
    };
    let expected = [(true, "allow tcp".to_owned()), (false, "reject out any".to_owned())];
    assert_eq!(canonical("allow tcp\nREJECT out"), expected);
    assert_eq!(canonical("allow tcp to\nreject"), [(true, "allow tcp to reject".to_owned())]);
}

#[test]
fn the_forms_that_earlier_versions_refuse_are_recognised() {
    let is_extended = |text: &str| has_extended_syntax(&serde_json::json!(["allow any", text]));
    for text in [
        "reject any",
        "deny all",
        "allow in tcp",
        "allow tcp # web",
        "allow tcp, udp",
        "allow tcp port 80 443",
        "allow to db port 53",
        "allow udp; allow tcp to db:5432",
    ] {
        assert!(is_extended(text), "{text}");
    }
    for text in
        ["deny any to all", "allow tcp to label:a=#1 port 80-89\ndeny", "allow to fd00::1:80"]
    {
        assert!(!is_extended(text), "{text}");
    }
}
