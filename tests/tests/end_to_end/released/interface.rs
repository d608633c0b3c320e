//! Turns help texts, schemas and a metrics page into sets of names, so that two versions can be
//! compared. Descriptions are left out, because they may change.

use tests::prelude::*;

pub(crate) type Names = BTreeSet<String>;

/// Metric labels with a fixed set of values, which are compared too. The values of other labels are
/// object names or depend on the traffic.
const FIXED_LABELS: [&str; 7] =
    ["direction", "kind", "outcome", "pool", "protocol", "role", "state"];

/// Every command and alias, with its flags, its arguments and their fixed values.
pub(crate) fn cli_names(binary: &Path) -> Names {
    let mut names = Names::new();
    let mut pending = vec!["heddle".to_owned()];
    while let Some(command) = pending.pop() {
        let help = stdout_of(Command::new(binary).args(command.split(' ').skip(1)).arg("-h"));
        let mut positional_count = 0;
        for entry in help_entries(&help) {
            let (syntax, text) = entry.split_once("  ").unwrap_or((&entry, ""));
            let spellings = match syntax.chars().next() {
                Some('-') => flag_spellings(syntax),
                Some('<' | '[') => {
                    positional_count += 1;
                    vec![format!("ARGUMENT{positional_count}")]
                }
                _ if syntax == "help" => continue,
                _ => {
                    pending.push(format!("{command} {syntax}"));
                    let aliases = annotation(text, "aliases").chain(annotation(text, "alias"));
                    aliases.chain([syntax]).map(str::to_owned).collect()
                }
            };
            for spelling in spellings {
                let values = annotation(text, "possible values");
                names.extend(values.map(|value| format!("{command} {spelling}={value}")));
                names.insert(format!("{command} {spelling}"));
            }
        }
    }
    names
}

/// The commands, arguments and options in clap's short help, each joined into one line.
fn help_entries(help: &str) -> Vec<String> {
    let mut entries: Vec<String> = Vec::new();
    let sections = help.lines().skip_while(|line| !line.starts_with("Usage:"));
    for line in sections.skip_while(|line| !line.is_empty()) {
        let text = line.trim_start();
        match (line.len() - text.len(), entries.last_mut()) {
            (2 | 6, _) => entries.push(text.to_owned()),
            (7.., Some(entry)) => entry.extend(["  ", text]),
            _ => {}
        }
    }
    entries
}

/// Expands clap's flag syntax into each spelling: `-w, --write <FILE>` gives `-w VALUE` and
/// `--write VALUE`.
fn flag_spellings(syntax: &str) -> Vec<String> {
    let placeholder = match syntax.find(['<', '[']).map(|index| &syntax[index..=index]) {
        Some("<") => " VALUE",
        Some(_) => " [VALUE]",
        None => "",
    };
    let words = syntax.split([' ', ',', '[', '.']).filter(|word| word.starts_with('-'));
    words.map(|flag| format!("{flag}{placeholder}")).collect()
}

/// The items of `[label: one, two]` in a description.
fn annotation<'t>(text: &'t str, label: &str) -> impl Iterator<Item = &'t str> + use<'t> {
    let list = text.split_once(&format!("[{label}: ")).and_then(|(_, rest)| rest.split_once(']'));
    list.into_iter().flat_map(|(list, _)| list.split(", "))
}

/// Every route, parameter, status, key, type and fixed value of a JSON schema or an OpenAPI
/// document. References are followed, so the names of definitions may change.
pub(crate) fn schema_names(document: &Value) -> Names {
    let mut visitor = SchemaVisitor { document, references: Vec::new(), names: Names::new() };
    visitor.visit(document, "");
    visitor.names
}

struct SchemaVisitor<'d> {
    document: &'d Value,
    /// The stack of `$ref`s that led to the current node, used to stop at recursive types.
    references: Vec<&'d str>,
    names: Names,
}

impl<'d> SchemaVisitor<'d> {
    fn visit(&mut self, node: &'d Value, path: &str) {
        for (keyword, value) in node.as_object().into_iter().flatten() {
            let items = as_items(value).iter();
            match keyword.as_str() {
                "$ref" => self.follow_ref(value.as_str().unwrap(), path),
                "properties" | "paths" | "responses" | "content" => {
                    let separator = if keyword == "properties" { '.' } else { ' ' };
                    for (name, inner) in value.as_object().unwrap() {
                        self.record_and_visit(inner, &format!("{path}{separator}{name}"));
                    }
                }
                "get" | "put" | "post" | "patch" | "delete" | "requestBody" => {
                    self.record_and_visit(value, &format!("{path} {keyword}"));
                }
                "parameters" => {
                    for parameter in items {
                        self.record_and_visit(parameter, &format!("{path} ?{}", parameter["name"]));
                    }
                }
                "enum" | "const" => self.names.extend(items.map(|item| format!("{path} = {item}"))),
                "type" => self.names.extend(items.map(|item| format!("{path}: {item}"))),
                "items" => self.visit(value, &format!("{path}[]")),
                "additionalProperties" => self.visit(value, &format!("{path}.*")),
                "schema" | "allOf" | "anyOf" | "oneOf" => {
                    items.for_each(|item| self.visit(item, path))
                }
                _ => {}
            }
        }
    }

    fn record_and_visit(&mut self, node: &'d Value, path: &str) {
        self.names.insert(path.to_owned());
        self.visit(node, path);
    }

    fn follow_ref(&mut self, reference: &'d str, path: &str) {
        if !self.references.contains(&reference) {
            let target = self.document.pointer(reference.trim_start_matches('#'));
            self.references.push(reference);
            self.visit(target.unwrap_or_else(|| panic!("{reference} is not defined")), path);
            self.references.pop();
        }
    }
}

/// The items of an array, or any other value by itself.
fn as_items(value: &Value) -> &[Value] {
    value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice)
}

/// The paths of all keys in a document, without array indices.
pub(crate) fn key_paths(document: &Value, path: &str) -> Names {
    let mut names = Names::new();
    for object in as_items(document).iter().filter_map(Value::as_object) {
        for (key, value) in object {
            let path = format!("{path}.{key}");
            names.extend(key_paths(value, &path));
            names.insert(path);
        }
    }
    names
}

/// Every metric of a Prometheus page with its type, its labels and the values of its fixed labels.
pub(crate) fn metric_names(page: &str) -> Names {
    let mut names = Names::new();
    for line in page.lines().filter(|line| !line.starts_with("# HELP")) {
        if let Some(family) = line.strip_prefix("# TYPE ") {
            names.insert(family.to_owned());
        } else if let Some((family, labels)) = line.split_once('{') {
            let labels = labels.rsplit_once("\"}").unwrap().0.split("\",");
            for (label, value) in labels.map(|label| label.split_once("=\"").unwrap()) {
                let value = if FIXED_LABELS.contains(&label) { value } else { "" };
                names.insert(format!("{family} {label}={value}"));
            }
        }
    }
    names
}
