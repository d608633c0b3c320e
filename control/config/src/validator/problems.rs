//! The errors that validation across objects reports.

use crate::document::Path;
use crate::document::report::{Kind, Problem};
use crate::schema;

/// Maximum number of networks, of ports, of services and of peers.
pub const MAX_OBJECTS: usize = 65_000;

/// Maximum number of known names searched for a "did you mean" suggestion.
const MAX_SUGGESTION_CANDIDATES: usize = 256;

/// The value of `key` conflicts with another object.
pub(super) fn conflict(
    key: &str,
    found: impl Into<String>,
    expected: impl Into<String>,
    advice: &str,
) -> Problem {
    Problem::new(Kind::Conflict, Path::default().key(key), found, expected, advice)
}

/// The name under `key` conflicts with another object.
pub(super) fn name_conflict(key: &str, name: &str, expected: String) -> Problem {
    conflict(key, format!("`{name}`"), expected, "")
}

/// No object of this `kind` has this name. Suggests the closest of the `known` names.
pub(super) fn unknown_reference<'n>(
    name: &str,
    kind: &str,
    known: impl Iterator<Item = &'n str>,
) -> Problem {
    let advice = match schema::nearest(name, known.take(MAX_SUGGESTION_CANDIDATES)) {
        Some(nearest) => format!("did you mean `{nearest}`?"),
        None => format!("add a {kind} called `{name}`"),
    };
    conflict(kind, format!("`{name}`"), format!("the name of a {kind}"), &advice)
}

/// Another object of this `kind` has this name.
pub(super) fn duplicate_name(name: &str, kind: &str) -> Problem {
    let expected = format!("a name that no other {kind} has");
    conflict("name", format!("`{name}` again"), expected, &format!("give this {kind} another name"))
}

/// There are already [`MAX_OBJECTS`] objects of this `kind`.
pub(super) fn too_many(kind: &str) -> Problem {
    conflict("name", "one more", format!("at most {MAX_OBJECTS} {kind}"), "")
}
