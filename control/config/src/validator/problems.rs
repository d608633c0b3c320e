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

/// No object of the kind `what` has this name. Suggests the closest of the `known` names.
pub(super) fn missing<'n>(name: &str, what: &str, known: impl Iterator<Item = &'n str>) -> Problem {
    let advice = match schema::nearest(name, known.take(MAX_SUGGESTION_CANDIDATES)) {
        Some(nearest) => format!("did you mean `{nearest}`?"),
        None => format!("add a {what} called `{name}`"),
    };
    conflict(what, format!("`{name}`"), format!("the name of a {what}"), &advice)
}

/// Another object of the kind `what` has this name.
pub(super) fn taken(name: &str, what: &str) -> Problem {
    let expected = format!("a name that no other {what} has");
    conflict("name", format!("`{name}` again"), expected, &format!("give this {what} another name"))
}

/// There are already [`MAX_OBJECTS`] objects of the kind `what`.
pub(super) fn full(what: &str) -> Problem {
    conflict("name", "one more", format!("at most {MAX_OBJECTS} {what}"), "")
}
