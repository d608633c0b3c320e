//! The errors that validation across objects reports.

use crate::{Kind, Path, Problem, schema};

/// Maximum number of networks, of ports, of services and of peers.
pub const MAX_OBJECTS: usize = 65_000;

const MAX_SUGGESTION_CANDIDATES: usize = 256;

pub(super) fn problems_to_result(problems: Vec<Problem>) -> Result<(), Vec<Problem>> {
    if problems.is_empty() { Ok(()) } else { Err(problems) }
}

pub(super) fn conflict(key: &str, found: impl ToString, expected: impl Into<String>) -> Problem {
    Problem::new(Kind::Conflict, Path::default().key(key), found.to_string(), expected, "")
}

pub(super) fn name_conflict(key: &str, name: &str, expected: impl Into<String>) -> Problem {
    conflict(key, format!("`{name}`"), expected)
}

/// Builds the error for a reference to a nonexistent object, and suggests the closest of `names`.
pub(super) fn unknown_reference<'n>(
    name: &str,
    kind: &str,
    names: impl Iterator<Item = &'n str>,
) -> Problem {
    unknown_reference_at(kind, name, kind, names)
}

/// Like [`unknown_reference`], for a `key` that is not named after the object's kind.
pub(super) fn unknown_reference_at<'n>(
    key: &str,
    name: &str,
    kind: &str,
    names: impl Iterator<Item = &'n str>,
) -> Problem {
    let advice = match schema::closest_match(name, names.take(MAX_SUGGESTION_CANDIDATES)) {
        Some(nearest) => format!("did you mean `{nearest}`?"),
        None => format!("add a {kind} called `{name}`"),
    };
    name_conflict(key, name, format!("the name of a {kind}"))
        .with_sentence(format!("there is no {kind} `{name}`"))
        .with_advice(advice)
}

/// The error for a new object of this `kind`, if its name is taken or the `count` of existing
/// objects has reached the limit.
pub(super) fn check_name(kind: &str, name: &str, is_taken: bool, count: usize) -> Option<Problem> {
    if is_taken {
        let expected = format!("a name that no other {kind} has");
        let problem = conflict("name", format!("`{name}` again"), expected)
            .with_sentence(format!("a {kind} `{name}` already exists"));
        return Some(problem.with_advice(format!("give this {kind} another name")));
    }
    (count >= MAX_OBJECTS).then(|| {
        let limit = format!("at most {MAX_OBJECTS} {kind}s");
        conflict("name", "one more", &limit).with_sentence(format!("a host can have {limit}"))
    })
}
