//! Conversions of values to the strings that represent them in JSON.

use std::fmt::Display;

use serde::Serializer;

pub(crate) fn serialize<S: Serializer>(
    value: &impl Display,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    serializer.collect_str(value)
}

pub(crate) fn opt_string(value: Option<impl Display>) -> Option<String> {
    value.map(|value| value.to_string())
}

pub(crate) fn strings(values: impl IntoIterator<Item: Display>) -> Vec<String> {
    values.into_iter().map(|value| value.to_string()).collect()
}

/// Like [`strings`], but `None` for an empty list, which omits the key.
pub(crate) fn non_empty_list(values: impl IntoIterator<Item: Display>) -> Option<Vec<String>> {
    Some(strings(values)).filter(|list| !list.is_empty())
}
