//! Generates the configuration's JSON schema, for editors and other tools, and its man page.

use roff::{Roff, bold, roman};
use serde_json::{Value, json};

use super::shape::{Key, Shape};
use super::{ROOT, Schema};

/// The JSON schema of the configuration file. What it refuses heddle refuses too; `heddle check` knows more.
pub fn json_schema() -> Value {
    let mut json = ROOT.to_json();
    // The newest one that editors of TOML understand.
    json["$schema"] = json!("http://json-schema.org/draft-07/schema#");
    json["title"] = json!("heddle.toml");
    json["description"] = json!("The configuration of heddle, a virtual switch for containers.");
    json
}

/// The manual page `heddle.toml(5)`.
pub fn manual_page() -> String {
    let mut page = Roff::new();
    let version = concat!("heddle ", env!("CARGO_PKG_VERSION"));
    page.control("TH", ["heddle.toml", "5", "", version]);
    page.control("SH", ["NAME"]).text([roman("heddle.toml - the configuration of heddle")]);
    page.control("SH", ["DESCRIPTION"]);
    page.text([
        roman("A TOML file, by default /etc/heddle/heddle.toml. "),
        bold("heddle check"),
        roman(" prints a summary of it, or all of its errors. Unknown keys are errors. "),
        bold("heddle reload"),
        roman(" applies a changed file without packet loss."),
    ]);
    for key in ROOT.keys {
        let Some(table) = key.takes.table() else { continue };
        page.control("SH", [table.title]).text([roman(key.meaning)]);
        describe(&mut page, table);
    }
    page.control("SH", ["SEE ALSO"]).text([bold("heddle"), roman("(1)")]);
    page.to_roff()
}

fn describe(page: &mut Roff, table: &Schema) {
    for key in table.keys {
        page.control("TP", []).text([bold(key.name)]);
        page.text([roman(sentences(key))]);
        if let Some(inner) = key.takes.table() {
            page.control("RS", []);
            describe(page, inner);
            page.control("RE", []);
        }
    }
}

fn sentences(key: &Key) -> String {
    let Key { takes, default, meaning, is_needed, .. } = key;
    let needed = if *is_needed { " Required." } else { "" };
    let default = default.map_or(String::new(), |default| format!(" Default: {default}."));
    format!("{meaning} Value: {takes}.{needed}{default}")
}

impl Shape {
    /// The keys of the table, or of each table in the list.
    fn table(self) -> Option<&'static Schema> {
        match self {
            Self::Table(schema) | Self::Tables(schema) => Some(schema),
            _ => None,
        }
    }
}
