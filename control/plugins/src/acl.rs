//! The access rules among a container's options, for all front ends.

use client::objects::Keys;
use config::policy::{AccessRule, Scope};
use serde_json::Value;
use thiserror::Error;

/// The options, named as in `[[port]]`.
pub(crate) const OPTIONS: [&str; 3] = ["acl", "acl_audit", "dns_filter"];
const VERDICTS: [&str; 3] = ["allow", "deny", "reject"];

/// An option that is meant for access rules, under a name that heddle does not read. Ignoring it
/// would leave the container unconfined.
#[derive(Debug, PartialEq, Eq, Error)]
#[error("heddle has no option `{found}`; write `{meant}`")]
pub(crate) struct Misspelt {
    pub(crate) found: String,
    pub(crate) meant: String,
}

/// The endpoint's keys for those of `options` that are about access rules. The daemon validates
/// them.
pub(crate) fn endpoint_keys<'o>(
    options: impl IntoIterator<Item = (&'o str, Value)>,
    scope: Scope,
) -> Keys {
    let mut keys = Keys::new();
    for (key, value) in options.into_iter().filter(|(key, _)| OPTIONS.contains(key)) {
        let flag =
            match value.as_str().filter(|_| key != "acl").map(str::to_ascii_lowercase).as_deref() {
                Some("true" | "1") => Some(true),
                Some("false" | "0") => Some(false),
                _ => None,
            };
        keys.insert(key.to_owned(), flag.map_or(value, Value::from));
    }
    if keys.contains_key("acl") {
        keys.insert("acl_scope".to_owned(), scope.to_string().into());
    }
    keys
}

/// Refuses an option that [is meant](meant_option) to be one of [`OPTIONS`], and is not.
pub(crate) fn check_spelling(option: &str, value: &Value) -> Result<(), Misspelt> {
    match meant_option(option, value).filter(|_| !OPTIONS.contains(&option)) {
        Some(meant) => Err(Misspelt { found: option.to_owned(), meant: meant.to_owned() }),
        None => Ok(()),
    }
}

/// The one of [`OPTIONS`] that an option resembles by its name, or `acl` if its value is a rule.
pub(crate) fn meant_option(option: &str, value: &Value) -> Option<&'static str> {
    let plain = option.trim().to_ascii_lowercase().replace(['-', '.'], "_");
    let by_name = match plain.trim_start_matches("heddle_") {
        "audit" => Some("acl_audit"),
        plain => config::PORT.nearest(plain).filter(|key| OPTIONS.contains(key)),
    };
    by_name.or_else(|| has_rules(value).then_some("acl"))
}

/// Whether a value is a list of rules. A single `allow` or `deny` may be any program's value.
pub(crate) fn is_rule_list(text: &str) -> bool {
    text.trim().contains(' ') && AccessRule::parse_list(text).is_ok()
}

/// Whether a label has rules that are meant for heddle, which reads none from labels.
pub(crate) fn is_label_with_rules(label: &str, value: &str) -> bool {
    is_rule_list(value)
        && (label.starts_with("heddle.") || meant_option(label, &Value::Null).is_some())
}

/// Whether a text begins as a rule does, even if the rest is invalid.
pub(crate) fn begins_with_verdict(text: &str) -> bool {
    let word = text.split_whitespace().next().unwrap_or_default();
    VERDICTS.iter().any(|verdict| verdict.eq_ignore_ascii_case(word))
}

/// Whether a value is a list of rules, or an array with one.
pub(crate) fn has_rules(value: &Value) -> bool {
    match value {
        Value::Array(entries) => entries.iter().any(has_rules),
        value => value.as_str().is_some_and(is_rule_list),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn option_is_misspelt_if_its_name_or_its_value_belongs_to_access_rules() {
        for (option, value, meant) in [
            ("acl", json!("deny any"), None),
            ("dns_filter", json!("true"), None),
            ("team", json!("deny"), None),
            ("com.example.acl", json!("private"), None),
            ("K8S_POD_NAME", json!("allow-web"), None),
            ("acls", json!("nonsense"), Some("acl")),
            ("ACL", json!(""), Some("acl")),
            ("heddle.acl", json!(""), Some("acl")),
            ("rules", json!("deny any"), Some("acl")),
            ("com.example.firewall", json!(["deny tcp to any port 25"]), Some("acl")),
            ("acl-audit", json!("true"), Some("acl_audit")),
            ("dnsFilter", json!(true), Some("dns_filter")),
        ] {
            let error = check_spelling(option, &value).err();
            assert_eq!(error.map(|error| error.meant).as_deref(), meant, "{option}");
        }
    }
}
