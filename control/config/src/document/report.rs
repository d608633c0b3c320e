//! Configuration errors. Those of a file are printed like compiler diagnostics: the location, what
//! was found, what was expected and what to do. That of a request is a sentence.

use std::fmt;

use serde::Serialize;
use thiserror::Error;

use super::{Path, Span};

/// The maximum number of errors that a report prints; further ones are only counted.
const MAX_SHOWN_PROBLEMS: usize = 50;
/// Parsing stops after this many errors, to bound the time spent on a badly broken file.
pub(crate) const MAX_PROBLEMS: usize = 1_000;
/// Maximum number of columns shown of a source line.
const EXCERPT_WIDTH: usize = 100;

/// The category of a configuration error.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, schemars::JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Kind {
    /// The file can't be read.
    Unreadable,
    /// The text is not valid TOML or JSON.
    Syntax,
    /// The key is unknown.
    UnknownKey,
    /// A key or value reserved for a later version of heddle.
    NotSupported,
    /// A required key is missing.
    MissingKey,
    /// A value of the wrong type, such as an integer instead of a string.
    WrongType,
    /// A value that is out of range or malformed.
    BadValue,
    /// A valid value that conflicts with another.
    Conflict,
}

/// One error in a configuration file or request body.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, schemars::JsonSchema)]
pub struct Problem {
    /// The category of the error.
    pub kind: Kind,
    /// The dotted path of the key, indices counted from zero: `network[1].subnets[0]`.
    #[serde(serialize_with = "crate::text::serialize")]
    #[schemars(with = "String")]
    pub key: Path,
    /// What was found.
    pub found: String,
    /// What was expected.
    pub expected: String,
    /// How to fix it; empty if there is nothing to add.
    pub advice: String,
    /// The location in the file, if the input came from a file.
    pub place: Option<Place>,
    /// Whether the carets point at the key instead of its value.
    #[serde(skip)]
    pub(crate) at_key: bool,
    /// The error as a sentence, if `found` and `expected` do not fit into the usual one.
    #[serde(skip)]
    sentence: Option<Box<str>>,
}

/// A location in a source file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, schemars::JsonSchema)]
pub struct Place {
    /// The line number, counted from 1.
    pub line: usize,
    /// The column in characters, counted from 1.
    pub column: usize,
    /// The line, or the part of a long line around the error.
    pub excerpt: String,
    /// The start of the error in the excerpt, in characters from 0.
    pub offset: usize,
    /// The length of the error in characters, at least 1.
    pub width: usize,
}

impl Problem {
    pub(crate) fn new(
        kind: Kind,
        key: Path,
        found: impl Into<String>,
        expected: impl Into<String>,
        advice: impl Into<String>,
    ) -> Self {
        let found = found.into();
        let expected = expected.into();
        let advice = advice.into();
        let at_key = matches!(kind, Kind::UnknownKey);
        Self { kind, key, found, expected, advice, place: None, at_key, sentence: None }
    }

    pub(crate) fn with_advice(self, advice: impl Into<String>) -> Self {
        Self { advice: advice.into(), ..self }
    }

    pub(crate) fn with_sentence(self, sentence: String) -> Self {
        Self { sentence: Some(sentence.into()), ..self }
    }

    pub(crate) fn pointing_at_key(self) -> Self {
        Self { at_key: true, ..self }
    }

    /// The heading of the error message: the key's path, if there is one, and the error category.
    fn heading(&self) -> String {
        let category = match self.kind {
            Kind::Unreadable => "can't be read",
            Kind::Syntax => "syntax error",
            Kind::UnknownKey => "unknown key",
            Kind::NotSupported => "not supported by this version",
            Kind::MissingKey => "missing key",
            Kind::WrongType => "wrong type",
            Kind::BadValue => "bad value",
            Kind::Conflict => "conflict",
        };
        let key = self.key.to_string();
        if key.is_empty() { category.to_owned() } else { format!("{key}: {category}") }
    }

    /// Prefixes the error's path with `root`, the path of its object.
    pub fn under(self, root: &Path) -> Self {
        Self { key: self.key.under(root), ..self }
    }
}

/// A sentence about a key begins with that key, for which the command line substitutes its flag.
impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { key, found, expected, .. } = self;
        match (&self.sentence, self.kind) {
            (Some(sentence), _) => f.write_str(sentence)?,
            _ if *key == Path::default() => write!(f, "it must be {expected}, not {found}")?,
            (_, Kind::UnknownKey) => write!(f, "there is no key `{key}`")?,
            (_, Kind::NotSupported) => write!(f, "`{key}` is not supported by this version")?,
            _ if found == "nothing" => write!(f, "`{key}` is missing: it needs {expected}")?,
            _ => write!(f, "`{key}` cannot be {found}: it needs {expected}")?,
        }
        // The advice for a missing key names its table in the file.
        let has_advice = !self.advice.is_empty() && self.kind != Kind::MissingKey;
        if has_advice { write!(f, "; {}", self.advice) } else { Ok(()) }
    }
}

/// All errors of a file, in line order.
#[derive(Debug, Clone, PartialEq, Eq, Error, Serialize)]
pub struct Report {
    /// The file's name as it was given.
    pub file: String,
    /// The first errors.
    pub problems: Vec<Problem>,
    /// The number of further errors.
    pub omitted: usize,
}

impl Report {
    /// Builds a report of errors whose byte ranges in `text` are known.
    pub fn at(file: &str, text: &str, mut problems: Vec<(Span, Problem)>) -> Self {
        problems.sort_by_key(|(span, _)| span.start);
        let omitted = problems.len().saturating_sub(MAX_SHOWN_PROBLEMS);
        let locate = |(span, problem)| Problem { place: Some(Place::new(text, span)), ..problem };
        let problems = problems.into_iter().take(MAX_SHOWN_PROBLEMS).map(locate).collect();
        Self { file: file.to_owned(), problems, omitted }
    }

    /// Builds a report of one error that concerns the whole file.
    pub fn whole(file: &str, kind: Kind, found: String, expected: &str, advice: &str) -> Self {
        let problem = Problem::new(kind, Path::default(), found, expected, advice);
        Self { file: file.to_owned(), problems: vec![problem], omitted: 0 }
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for problem in &self.problems {
            write_diagnostic(f, &self.file, problem)?;
        }
        let total = self.problems.len() + self.omitted;
        let plural = if total == 1 { "" } else { "s" };
        let count_prefix = if total >= MAX_PROBLEMS { "at least " } else { "" };
        write!(f, "{count_prefix}{total} error{plural} in {}", self.file)?;
        match self.omitted {
            0 => Ok(()),
            omitted => write!(f, ", of which {omitted} are not shown"),
        }
    }
}

fn write_diagnostic(f: &mut fmt::Formatter<'_>, file: &str, problem: &Problem) -> fmt::Result {
    writeln!(f, "error: {}", problem.heading())?;
    let mut gutter = String::from(" ");
    match &problem.place {
        None => writeln!(f, "  --> {file}")?,
        Some(place) => {
            gutter = " ".repeat(place.line.to_string().len() + 1);
            let line = place.line;
            let column = place.column;
            let indent = " ".repeat(place.offset);
            let carets = "^".repeat(place.width);
            writeln!(f, "{gutter}--> {file}:{line}:{column}")?;
            writeln!(f, "{gutter}|\n{line} | {}\n{gutter}| {indent}{carets}", place.excerpt)?;
        }
    }
    writeln!(f, "{gutter}= found: {}", problem.found)?;
    writeln!(f, "{gutter}= expected: {}", problem.expected)?;
    if !problem.advice.is_empty() {
        writeln!(f, "{gutter}= help: {}", problem.advice)?;
    }
    writeln!(f)
}

impl Place {
    fn new(text: &str, span: Span) -> Self {
        let start = text.ceil_char_boundary(span.start);
        let end = text.ceil_char_boundary(span.end.max(start));
        let line_start = text[..start].rfind('\n').map_or(0, |newline| newline + 1);
        let line_end = text[start..].find('\n').map_or(text.len(), |newline| start + newline);
        let line = text[..line_start].matches('\n').count() + 1;
        let chars_before = text[line_start..start].chars().count();
        let width = text[start..end.min(line_end).max(start)].chars().count();
        let skipped_chars = if chars_before + width > EXCERPT_WIDTH {
            chars_before.saturating_sub(EXCERPT_WIDTH / 4)
        } else {
            0
        };
        let excerpt = text[line_start..line_end].chars().skip(skipped_chars).take(EXCERPT_WIDTH);
        let excerpt = excerpt.map(to_printable).collect::<String>().trim_end().to_owned();
        let offset = chars_before - skipped_chars;
        let width = width.min(EXCERPT_WIDTH - offset).max(1);
        Self { line, column: chars_before + 1, excerpt, offset, width }
    }
}

/// Replaces tabs and control characters, which would misalign the carets or control the terminal.
fn to_printable(c: char) -> char {
    match c {
        '\t' => ' ',
        c if c.is_control() => '\u{fffd}',
        c => c,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_count_characters_not_bytes() {
        let text = "a = 1\nné = \"ü\"\n";
        let start = text.find('"').unwrap();
        let place = Place::new(text, start..text.len());
        assert_eq!((place.line, place.column, place.offset, place.width), (2, 6, 5, 3));
        assert_eq!(place.excerpt, "né = \"ü\"");
    }

    #[test]
    fn long_lines_are_truncated_around_the_error() {
        let text = format!("{}X\u{1b}[31m{}", "x".repeat(5_000), "y".repeat(5_000));
        let place = Place::new(&text, 5_000..5_001);
        assert_eq!(place.column, 5_001);
        assert_eq!(place.excerpt.chars().count(), EXCERPT_WIDTH);
        assert_eq!(place.excerpt.chars().nth(place.offset), Some('X'));
        assert!(!place.excerpt.contains('\u{1b}'));
    }

    #[test]
    fn spans_past_the_end_of_the_text_are_clamped() {
        for text in ["", "a", "a\n", "é"] {
            for start in 0..6 {
                let place = Place::new(text, start..start + 3);
                assert!(place.width >= 1 && place.line >= 1);
            }
        }
    }
}
