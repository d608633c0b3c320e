use proptest::prelude::*;
use serde_json::json;

use super::*;
use crate::Port;

fn canonical(text: &str) -> Vec<String> {
    AccessRule::parse_list(text).unwrap().iter().map(ToString::to_string).collect()
}

fn port(acl: &str, scope: &str) -> Result<Port, String> {
    let body =
        json!({ "name": "a", "network": "n", "kind": "memory", "acl": acl, "acl_scope": scope });
    Port::from_json(body).map_err(|problems| problems[0].to_string())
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

#[test]
fn the_released_field_never_allows_more_than_the_policy() {
    let acl = port("allow to @host; deny tcp from container:x; allow any", "endpoint").unwrap().acl;
    let expected = ["deny tcp from any", "allow any"].map(|rule| rule.parse().unwrap());
    assert_eq!(acl.unwrap(), expected);
}

proptest! {
    #[test]
    fn any_parsed_subject_parses_back(word in "(domain:|label:|service:|@)[a-cA%0-9=+*.@/é;]{0,9}") {
        if let Ok(subject) = word.parse::<Subject>() {
            let rule = format!("deny any to {subject}");
            prop_assert_eq!(&AccessRule::parse_list(&rule).unwrap()[0].to, &Some(subject));
        }
    }
}
