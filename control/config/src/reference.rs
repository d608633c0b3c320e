//! Generates the configuration's JSON schema, for editors and other tools, and its man page.

use roff::{Roff, bold, roman};
use serde_json::{Value, json};

use crate::file::ROOT;
use crate::schema::{KeySpec, Schema};

/// The JSON schema of the configuration file. It accepts every valid file, and some that
/// `heddle check` rejects.
pub fn json_schema() -> Value {
    let mut json = ROOT.to_json();
    // Draft 7 is the newest JSON Schema version that TOML editors support.
    json["$schema"] = json!("http://json-schema.org/draft-07/schema#");
    json["title"] = json!("heddle.toml");
    json["description"] = json!("The configuration of heddle, a userspace virtual switch.");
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
        roman(
            " applies a changed file without packet loss. A name has at most 63 letters, digits, ",
        ),
        roman("`_`, `.` and `-`, and starts with a letter or digit."),
    ]);
    for key in ROOT.keys {
        let Some(table) = key.shape.table_schema() else { continue };
        page.control("SH", [table.title]).text([roman(key.description())]);
        describe_keys(&mut page, table);
    }
    page.control("SH", ["SEE ALSO"]).text([bold("heddle"), roman("(1)")]);
    page.to_roff()
}

fn describe_keys(page: &mut Roff, table: &Schema) {
    for key in table.documented_keys() {
        page.control("TP", []).text([bold(key.name)]);
        page.text([roman(key_paragraph(key))]);
        if let Some(nested) = key.shape.table_schema() {
            page.control("RS", []);
            describe_keys(page, nested);
            page.control("RE", []);
        }
    }
}

fn key_paragraph(key: &KeySpec) -> String {
    let required = if key.required_hint.is_some() { " Required." } else { "" };
    let default = key.default.map_or(String::new(), |default| format!(" Default: {}.", default()));
    let restart = if key.needs_restart { " A change needs a restart." } else { "" };
    format!("{} Value: {}.{required}{default}{restart}", key.description(), key.shape)
}
