//! Replaces the generated names of objects by those that their users know.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Mutex, MutexGuard, PoisonError};

/// Lines about an object are still written after its removal.
const MAX_REMOVED: usize = 256;

static LOG_NAMES: Mutex<LogNames> =
    Mutex::new(LogNames { names: BTreeMap::new(), removed: VecDeque::new() });

/// The names in this process's log.
#[derive(Debug)]
pub struct LogNames {
    names: BTreeMap<String, String>,
    removed: VecDeque<(String, String)>,
}

impl LogNames {
    /// Sets or removes the name of an object. Returns whether it is a new one.
    pub fn set(generated: &str, name: Option<&str>) -> bool {
        let mut all = Self::lock();
        let Some(name) = name else {
            if let Some(entry) = all.names.remove_entry(generated) {
                all.removed.push_front(entry);
                all.removed.truncate(MAX_REMOVED);
            }
            return false;
        };
        all.names.insert(generated.to_owned(), name.to_owned()).as_deref() != Some(name)
    }

    /// [Replaces](replace) the names in a part of a log line.
    pub fn replace(text: &str) -> String {
        let all = Self::lock();
        replace(text, |word| {
            let find_removed = || all.removed.iter().find(|(generated, _)| generated == word);
            all.names.get(word).or_else(|| Some(&find_removed()?.1))
        })
    }

    fn lock() -> MutexGuard<'static, Self> {
        LOG_NAMES.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Replaces each word for which `name_of` has a name, also in the service names of published ports
/// (`ENDPOINT-INDEX`).
pub fn replace<'n>(text: &str, name_of: impl Fn(&str) -> Option<&'n String>) -> String {
    let is_separator = |letter: char| !letter.is_ascii_alphanumeric() && !"-_".contains(letter);
    let mut replaced = String::with_capacity(text.len());
    for piece in text.split_inclusive(is_separator) {
        let word = piece.trim_end_matches(is_separator);
        let stem = word.rsplit_once('-').map_or(word, |(stem, _)| stem);
        match [word, stem].into_iter().find_map(|old| Some((old, name_of(old)?))) {
            Some((old, name)) => replaced.extend([name, &piece[old.len()..]]),
            None => replaced.push_str(piece),
        }
    }
    replaced
}
