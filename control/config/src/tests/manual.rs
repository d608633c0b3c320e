//! Generates the key tables of `docs/reference/configuration.md`, and tests that the committed page
//! is current.

use std::{env, fs};

use crate::file::ROOT;
use crate::schema::shape::Shape;
use crate::schema::{KeySpec, Schema};

const MANUAL_PATH: &str =
    concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/configuration.md");
const END_MARKER: &str = "<!-- end -->";

#[test]
fn key_tables_of_the_manual_are_current() {
    let committed_page = fs::read_to_string(MANUAL_PATH).unwrap();
    let mut page = committed_page.clone();
    let mut restart_keys = Vec::new();
    for table in ROOT.keys {
        let schema = table.shape.table_schema().unwrap();
        let header = "| key | value | default | meaning |\n|---|---|---|---|\n";
        page = replace_section(&page, schema.title, &[header, &key_rows(schema, "")].concat());
        let keys = schema.keys.iter().filter(|key| key.needs_restart);
        restart_keys.extend(keys.map(|key| format!("`{}.{}`", table.name, key.name)));
    }
    page = replace_section(&page, "restart", &(restart_keys.join(", ") + "\n"));
    if env::var_os("HEDDLE_BLESS").is_some() {
        return fs::write(MANUAL_PATH, page).unwrap();
    }
    assert!(page == committed_page, "{MANUAL_PATH} is outdated: run this test with HEDDLE_BLESS=1");
}

fn replace_section(page: &str, name: &str, content: &str) -> String {
    let marker = format!("<!-- generated: {name} -->");
    let (before, rest) = page.split_once(&marker).expect(&marker);
    let (_, after) = rest.split_once(END_MARKER).expect(END_MARKER);
    format!("{before}{marker}\n\n{content}\n{END_MARKER}{after}")
}

/// One row for each key, followed by the rows of its nested table.
fn key_rows(schema: &Schema, prefix: &str) -> String {
    let format_row = |key: &KeySpec| {
        let (name, value) = (format!("{prefix}{}", key.name), accepted_values(key.shape));
        let default = match (key.required_hint, key.default) {
            (Some(_), _) => "required".to_owned(),
            (None, Some(default)) => format!("`{}`", default()),
            (None, None) => String::new(),
        };
        let nested = key.shape.table_schema().map(|nested| key_rows(nested, &format!("{name}.")));
        let nested = nested.unwrap_or_default();
        format!("| `{name}` | {value} | {default} | {} |\n{nested}", key.doc_markdown)
    };
    schema.documented_keys().map(format_row).collect()
}

/// Describes the values that `shape` accepts, briefly enough for a table cell.
fn accepted_values(shape: Shape) -> String {
    match shape {
        Shape::Boolean => "boolean".to_owned(),
        Shape::Integer(min, max) => format!("{min} to {max}"),
        Shape::Keywords(keywords) => format!("`\"{}\"`", keywords.join("\"`, `\"")),
        Shape::Text { title, .. } => title.to_owned(),
        Shape::OneOrList(item) => format!("{}, or a list", accepted_values(*item)),
        Shape::List(item) => format!("list of {}", accepted_values(*item)),
        Shape::AnyOf(shapes) => {
            shapes.iter().copied().map(accepted_values).collect::<Vec<_>>().join(" or ")
        }
        Shape::Table(_) => "table".to_owned(),
        Shape::Tables(Schema { short_form: Some(short), .. }) => {
            format!("list, each a table or {}", accepted_values(*short))
        }
        Shape::Tables(_) => "list of tables".to_owned(),
        Shape::Map(item) => format!("table, each value {}", accepted_values(*item)),
    }
}
