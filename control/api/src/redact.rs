//! Hides container labels from read-only clients and from the metrics. A label may hold a secret,
//! and the hash that stands for one can be tested against guesses, so both forms are hidden.
//! Also hides what a health check sends and expects, which may be a password or a token.

use config::Selectors;
use config::container::is_label;
use serde_json::{Map, Value};

use crate::response::ApiResponse;

/// Replaces a selector. It is a valid name, so that clients can still parse the response, and no
/// label is encoded as it.
const PLACEHOLDER: &str = "hidden._label";
/// Replaces the labels in an access rule.
const RULE_PLACEHOLDER: &str = "label:hidden=";
/// The keys of a health check that may hold a secret, each with the key and the value that replace
/// it. The check stays valid, so that clients can still parse it.
const CHECK_PLACEHOLDERS: [(&str, &str, &str); 5] = [
    ("send", "send", "hidden"),
    ("send_hex", "send", "hidden"),
    ("expect", "expect", "hidden"),
    ("expect_hex", "expect", "hidden"),
    ("path", "path", "/hidden"),
];
/// Replaces a message that quotes a health check.
const CHECK_ERROR_PLACEHOLDER: &str = "the health check is invalid; root can read the details";

/// Removes an endpoint's selectors from a response, and replaces selectors elsewhere, as in a
/// service's backends or a message.
pub(crate) fn response(mut response: ApiResponse) -> ApiResponse {
    if let Some(Value::Object(object)) = response.json_mut() {
        object.remove(Selectors::KEY);
        if let Some(Value::Object(container)) = object.get_mut("container") {
            container.remove("unconfirmed_labels");
        }
        if let Some(Value::Object(check)) = object.get_mut("health") {
            hide_secrets(check);
        }
        if let Some(Value::Array(aliases)) = object.get_mut("aliases") {
            aliases.retain(|alias| !alias.as_str().is_some_and(is_label));
        }
    }
    response.map_strings(text)
}

/// `name`, or the placeholder if it is a selector.
pub(crate) fn name(name: &str) -> &str {
    if is_label(name) { PLACEHOLDER } else { name }
}

fn hide_secrets(check: &mut Map<String, Value>) {
    for (key, new_key, placeholder) in CHECK_PLACEHOLDERS {
        if check.get(key).is_some_and(|value| !value.is_null() && value != "/") {
            check.remove(key);
            check.insert(new_key.to_owned(), placeholder.into());
        }
    }
}

/// Whether a message has the error of a swarm's label `heddle.health`, or of a key of `health`.
fn quotes_check(text: &str) -> bool {
    text.contains("invalid value '") && text.contains("for '--health")
        || text.contains("` cannot be ") && text.contains("`health.")
}

fn text(text: &str) -> String {
    if quotes_check(text) {
        return CHECK_ERROR_PLACEHOLDER.to_owned();
    }
    let words = text.split(' ').map(|word| {
        if word.starts_with("label:") && word.contains('=') { RULE_PLACEHOLDER } else { word }
    });
    let text = Vec::from_iter(words).join(" ");
    let is_separator = |c: char| !c.is_ascii_alphanumeric() && !"_.-".contains(c);
    let mut redacted = String::with_capacity(text.len());
    for piece in text.split_inclusive(is_separator) {
        let word = piece.trim_end_matches(|c| c == '.' || is_separator(c));
        redacted.push_str(name(word));
        redacted.push_str(&piece[word.len()..]);
    }
    redacted
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_selectors_are_replaced_in_a_message() {
        let message = "é `web.app._label`, web-1 and 79a58310db3b1084._label.";
        assert_eq!(text(message), "é `hidden._label`, web-1 and hidden._label.");
    }

    #[test]
    fn no_error_quotes_a_health_check() {
        let label_error = "invalid value 'tcp,send=secret,' for '--health <CHECK[,KEY=VALUE...]>'";
        let health = serde_json::json!({ "check": "http", "path": "secret" });
        let body =
            serde_json::json!({ "name": "a", "network": "b", "ports": [80], "health": health });
        let problems = config::ServiceConfig::from_json(body).unwrap_err();
        for error in [label_error.to_owned(), base::join_errors(&problems)] {
            assert!(error.contains("secret"), "{error}");
            assert_eq!(text(&format!("ignored: {error}")), CHECK_ERROR_PLACEHOLDER);
        }
    }
}
