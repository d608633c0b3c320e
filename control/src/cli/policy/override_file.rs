//! Puts suggested rules into a Compose file that may have other content.
//!
//! Compose merges the YAML documents of a file in order, so the rules are its last document. That
//! replaces an earlier one only if its checksum shows that nobody has edited it.

use std::path::PathBuf;

use base::hash::fnv1a;

/// The files that Compose reads without being told to, in its order of preference.
const NAMES: [&str; 4] = [
    "compose.override.yml",
    "compose.override.yaml",
    "docker-compose.override.yml",
    "docker-compose.override.yaml",
];
const MARKER: &str = "--- # heddle policy suggest, checksum ";
const OVERRIDDEN_MARKER: &str = "--- # The suggested rules below override each `acl` here.";

pub(super) fn default_path() -> PathBuf {
    NAMES.map(PathBuf::from).into_iter().find(|path| path.exists()).unwrap_or(NAMES[1].into())
}

/// A file's text without the suggested rules, if those are unchanged.
pub(super) fn users_part(text: &str) -> &str {
    match text.rfind(MARKER).map(|index| text.split_at(index)) {
        Some((before, last))
            if last.split_once('\n').is_some_and(|(_, body)| document(body) == last) =>
        {
            before
        }
        _ => text,
    }
}

pub(super) fn has_suggestion(text: &str) -> bool {
    text.contains(MARKER)
}

/// Changes the heading of each suggestion in `text`, before another is appended.
pub(super) fn mark_overridden(text: &str) -> String {
    let mark = |line: &str| {
        if line.starts_with(MARKER) { format!("{OVERRIDDEN_MARKER}\n") } else { line.to_owned() }
    };
    text.split_inclusive('\n').map(mark).collect()
}

pub(super) fn with_rules(users_part: &str, rules: &str) -> String {
    let separator = if users_part.is_empty() || users_part.ends_with('\n') { "" } else { "\n" };
    format!("{users_part}{separator}{}", document(rules))
}

fn document(body: &str) -> String {
    format!("{MARKER}{:016x}\n{body}", fnv1a(body.bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_unchanged_suggestion_is_replaced() {
        let first = with_rules("services: {}", "a: 1\n");
        assert_eq!(users_part(&first), "services: {}\n");
        for edited in [first.replace("a: 1", "a: 2"), format!("{first}b: 1\n")] {
            assert_eq!(users_part(&edited), edited);
            assert_eq!(users_part(&with_rules(&edited, "a: 3\n")), edited);
        }
    }

    #[test]
    fn marking_changes_only_the_heading() {
        let marked = mark_overridden(&with_rules("b: 1\r\n", "a: 1"));
        assert_eq!(marked, format!("b: 1\r\n{OVERRIDDEN_MARKER}\na: 1"));
    }
}
