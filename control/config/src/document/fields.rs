//! Reads the keys of one table and collects every error instead of stopping at the first.

use std::slice;

use super::key::{Key, Table};
use super::report::{Kind, MAX_PROBLEMS, Problem};
use super::values::ValueError;
use super::{Entry, Node, Path, Value};
use crate::schema::Schema;

/// A table that is being read. A missing or invalid key is recorded as a [`Problem`], and reading
/// continues.
#[derive(Debug)]
pub(crate) struct Fields<'a> {
    path: Path,
    schema: &'static Schema,
    entries: &'a [Entry],
    problems: &'a mut Vec<Problem>,
    /// The index in `problems` at which the errors in this table's values begin.
    first_problem: usize,
}

impl<'a> Fields<'a> {
    /// Calls `read` on the table `node`, after reporting its unknown keys. If `node` is not a
    /// table, reports that and returns `None`.
    pub(crate) fn read<T>(
        node: &Node,
        path: Path,
        schema: &'static Schema,
        problems: &mut Vec<Problem>,
        read: impl FnOnce(&mut Fields<'_>) -> T,
    ) -> Option<T> {
        let Value::Table(entries) = &node.value else {
            let expected = format!("a table with the keys {}", schema.comma_separated_names());
            problems.push(Problem::new(Kind::WrongType, path, node.type_name(), expected, ""));
            return None;
        };
        let mut fields = Fields { path, schema, entries, problems, first_problem: 0 };
        for entry in entries.iter().filter(|entry| !schema.has(&entry.key)) {
            fields.report(unknown_key(schema, fields.path(&entry.key), &entry.key));
        }
        fields.first_problem = fields.problems.len();
        Some(read(&mut fields))
    }

    /// Calls `read` on an empty table, so that every key has its default.
    pub(crate) fn read_defaults<T>(
        schema: &'static Schema,
        read: impl FnOnce(&mut Fields<'_>) -> T,
    ) -> T {
        let path = Path::default();
        let problems = &mut Vec::new();
        read(&mut Fields { path, schema, entries: &[], problems, first_problem: 0 })
    }

    /// The key's value, or its default if it is absent or invalid.
    pub(crate) fn get<T>(&mut self, key: Key<T>) -> T {
        self.parse(&key).unwrap_or_else(|| key.default())
    }

    /// The key's value, if it is present and valid. The absence of a required key is an error.
    pub(crate) fn explicit<T>(&mut self, key: Key<T>) -> Option<T> {
        self.parse(&key)
    }

    /// Reads a normally optional key that other settings make mandatory, and reports an error if it
    /// is missing.
    pub(crate) fn require<T>(&mut self, mut key: Key<T>, expected: &'static str) -> Option<T> {
        key.spec.required_hint = Some(expected);
        self.parse(&key)
    }

    /// Reads a key that takes one value or a list, and returns the valid elements, or the elements
    /// of its default if it is absent.
    pub(crate) fn list<T>(&mut self, key: Key<T>) -> Vec<T> {
        self.list_with_paths(key).into_iter().map(|(_, value)| value).collect()
    }

    /// Like [`Self::list`], but also returns each element's path, so that the caller can report
    /// errors against it.
    pub(crate) fn list_with_paths<T>(&mut self, key: Key<T>) -> Vec<(Path, T)> {
        let default = key.default_node();
        let Some(node) = self.lookup_key(&key).or(default.as_ref()) else { return Vec::new() };
        let (items, is_list) = match &node.value {
            Value::List(items) => (&items[..], true),
            _ => (slice::from_ref(node), false),
        };
        let mut values = Vec::with_capacity(items.len());
        for (index, item) in items.iter().enumerate() {
            let path = self.path(key.spec.name);
            let path = if is_list { path.index(index) } else { path };
            match (key.parse)(item) {
                Ok(value) => values.push((path, value)),
                Err(mismatch) => self.report(mismatch.into_problem(path, item)),
            }
        }
        values
    }

    /// The path, name and value of each valid entry of a table with arbitrary keys.
    pub(crate) fn read_map<T>(&mut self, key: Key<T>, example: &str) -> Vec<(Path, &'a str, T)> {
        let Some(node) = self.lookup_key(&key) else { return Vec::new() };
        let path = self.path(key.spec.name);
        let Value::Table(entries) = &node.value else {
            let expected = format!("a table such as {example}");
            self.report(ValueError::wrong_type(expected).into_problem(path, node));
            return Vec::new();
        };
        let mut values = Vec::new();
        for Entry { key: name, node, .. } in entries {
            match (key.parse)(node) {
                Ok(value) => values.push((path.key(name), name.as_str(), value)),
                Err(mismatch) => self.report(mismatch.into_problem(path.key(name), node)),
            }
        }
        values
    }

    pub(crate) fn table<K, T>(
        &mut self,
        key: Key<K>,
        read: impl FnOnce(&mut Fields<'_>) -> T,
    ) -> Option<T> {
        let node = self.lookup_key(&key)?;
        let schema = key.spec.shape.table_schema()?;
        Fields::read(node, self.path(key.spec.name), schema, self.problems, read)
    }

    /// Calls `read` on each table of a list, and returns the valid results. `expand` turns the
    /// short form of an element into its table.
    pub(crate) fn read_tables<T>(
        &mut self,
        key: Key<Table>,
        expand: fn(&Node) -> Result<Option<Node>, ValueError>,
        read: fn(&mut Fields<'_>) -> Option<T>,
    ) -> Vec<T> {
        let Some((node, schema)) = self.lookup_key(&key).zip(key.spec.shape.table_schema()) else {
            return Vec::new();
        };
        let path = self.path(key.spec.name);
        let Value::List(items) = &node.value else {
            let expected = format!("a list of tables with the keys of {}", schema.title);
            self.report(ValueError::wrong_type(expected).into_problem(path, node));
            return Vec::new();
        };
        let mut tables = Vec::new();
        for (index, item) in items.iter().enumerate() {
            let path = path.index(index);
            match expand(item) {
                Ok(long_form) => {
                    let table = long_form.as_ref().unwrap_or(item);
                    tables.extend(Fields::read(table, path, schema, self.problems, read).flatten());
                }
                Err(mismatch) => self.report(mismatch.into_problem(path, item)),
            }
        }
        tables
    }

    pub(crate) fn node(&self, key: &str) -> Option<&'a Node> {
        debug_assert!(self.schema.has(key), "`{key}` is not a key of {}", self.schema.title);
        self.entries.iter().find(|entry| entry.key == key).map(|entry| &entry.node)
    }

    pub(crate) fn has(&self, key: &str) -> bool {
        self.node(key).is_some()
    }

    pub(crate) fn path(&self, key: &str) -> Path {
        self.path.key(key)
    }

    /// Whether all values that were read so far are valid. Unknown keys of this table are ignored.
    pub(crate) fn values_are_valid(&self) -> bool {
        self.problems.len() == self.first_problem
    }

    /// Whether the values are valid and there are no unknown keys.
    pub(crate) fn is_valid(&self) -> bool {
        self.values_are_valid() && self.entries.iter().all(|entry| self.schema.has(&entry.key))
    }

    pub(crate) fn report_missing(&mut self, key: &str, expected: &str) {
        let advice = format!("add `{key}` to {}", self.schema.title);
        self.report(Problem::new(Kind::MissingKey, self.path(key), "nothing", expected, advice));
    }

    /// Reports an error if the list under `key` has more than `max` elements. `unit` names the
    /// elements in the message.
    pub(crate) fn check_length(&mut self, key: &str, count: usize, max: usize, unit: &str) {
        if count > max {
            let path = self.path(key);
            let expected = format!("at most {max}{unit}");
            let sentence = format!("`{path}` takes {expected}, not {count}");
            let problem = Problem::new(Kind::BadValue, path, count.to_string(), expected, "");
            self.report(problem.with_sentence(sentence));
        }
    }

    pub(crate) fn conflict(&mut self, key: &str, found: impl ToString, expected: &str) {
        self.conflict_at(self.path(key), found, expected);
    }

    pub(crate) fn conflict_at(&mut self, path: Path, found: impl ToString, expected: &str) {
        self.report(Problem::new(Kind::Conflict, path, found.to_string(), expected, ""));
    }

    /// Reports each of `keys` that is present as a conflict: "found KEY `context`, expected KEY
    /// only `valid_context`".
    pub(crate) fn forbid(&mut self, keys: &[&str], context: &str, valid_context: &str) {
        for key in keys {
            self.reject_key(key, context, valid_context, &format!("remove `{key}`"));
        }
    }

    /// Reports each of `keys` that is present as valid only with `required_driver`. The error
    /// advises changing the driver instead of removing the key, since the key shows what the user
    /// intended.
    pub(crate) fn require_driver(
        &mut self,
        keys: &[&str],
        actual_driver: &str,
        required_driver: &str,
    ) {
        for key in keys.iter().filter(|key| self.has(key)).collect::<Vec<_>>() {
            let [context, valid_context, advice] =
                [("with", actual_driver), ("for", required_driver), ("set", required_driver)]
                    .map(|(word, driver)| format!("{word} driver = \"{driver}\""));
            self.reject_key(key, &context, &valid_context, &advice);
        }
    }

    pub(crate) fn report(&mut self, problem: Problem) {
        if self.problems.len() < MAX_PROBLEMS {
            self.problems.push(problem);
        }
    }

    /// Like [`Self::forbid`] for one key, with other advice than to remove it.
    pub(crate) fn reject_key(
        &mut self,
        key: &str,
        context: &str,
        valid_context: &str,
        advice: &str,
    ) {
        if self.has(key) {
            let found = format!("`{key}` {context}");
            let expected = format!("`{key}` only {valid_context}");
            let path = self.path(key);
            let sentence = format!("`{path}` is valid only {valid_context}, not {context}");
            let problem = Problem::new(Kind::Conflict, path, found, expected, advice);
            self.report(problem.with_sentence(sentence).pointing_at_key());
        }
    }

    fn lookup_key<T>(&mut self, key: &Key<T>) -> Option<&'a Node> {
        let node = self.node(key.spec.name);
        if let (None, Some(expected)) = (node, key.spec.required_hint) {
            self.report_missing(key.spec.name, expected);
        }
        node
    }

    fn parse<T>(&mut self, key: &Key<T>) -> Option<T> {
        let node = self.lookup_key(key)?;
        let report = |e: ValueError| self.report(e.into_problem(self.path(key.spec.name), node));
        (key.parse)(node).map_err(report).ok()
    }
}

pub(crate) fn unknown_key(schema: &'static Schema, path: Path, key: &str) -> Problem {
    let title = schema.title;
    let key_excerpt: String = key.chars().take(60).collect();
    if schema.reserved_keys.contains(&key) {
        let advice = format!("remove `{key_excerpt}`, or use a version of heddle that supports it");
        let expected = format!("only keys that this version supports in {title}");
        let found = format!("`{key_excerpt}`");
        return Problem::new(Kind::NotSupported, path, found, expected, advice).pointing_at_key();
    }
    let advice = match schema.nearest(key) {
        Some(nearest) => format!("did you mean `{nearest}`?"),
        None => format!("the keys of {title} are {}", schema.comma_separated_names()),
    };
    let expected = format!("a key of {title}");
    Problem::new(Kind::UnknownKey, path, format!("{key_excerpt:?}"), expected, advice)
}
