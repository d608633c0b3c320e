//! Hides container labels from read-only clients and from the metrics. A label may hold a secret,
//! and the hash that stands for one can be tested against guesses, so both forms are hidden.

use config::Selectors;
use config::container::is_label;
use serde_json::Value;

use crate::response::ApiResponse;

/// Replaces a selector. It is a valid name, so that clients can still parse the response, and no
/// label is encoded as it.
const PLACEHOLDER: &str = "hidden._label";
/// Replaces the labels in an access rule.
const RULE_PLACEHOLDER: &str = "label:hidden=";

/// Removes an endpoint's selectors from a response, and replaces selectors elsewhere, as in a
/// service's backends or a message.
pub(crate) fn response(mut response: ApiResponse) -> ApiResponse {
    if let Some(Value::Object(object)) = response.json_mut() {
        object.remove(Selectors::KEY);
        if let Some(Value::Object(container)) = object.get_mut("container") {
            container.remove("unconfirmed_labels");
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

fn text(text: &str) -> String {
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
}
