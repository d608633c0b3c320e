//! The access rules among a container's options, for all front ends.

use client::objects::Keys;
use config::policy::Scope;
use serde_json::Value;

/// The options, named as in `[[port]]`.
pub(crate) const OPTIONS: [&str; 3] = ["acl", "acl_audit", "dns_filter"];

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

/// Whether an unknown option looks like one of [`OPTIONS`]. Ignoring it would leave the container
/// unconfined.
pub(crate) fn is_misspelt(option: &str) -> bool {
    let plain = option.to_ascii_lowercase().replace('-', "_");
    let plain = plain.trim().trim_start_matches("heddle.");
    !OPTIONS.contains(&option) && (OPTIONS.contains(&plain) || ["acls", "alc"].contains(&plain))
}
