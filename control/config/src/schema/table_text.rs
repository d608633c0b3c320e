//! Writes an object's JSON as a table of the configuration file.

use serde_json::Value;

use super::Schema;

impl Schema {
    /// The table's header and its keys: `name`, and then the others in the manual's order. Unknown
    /// keys and nulls are left out.
    pub fn to_toml(&self, mut object: Value) -> String {
        self.remove_unknown_keys(&mut object);
        let keys = std::iter::once("name").chain(self.names().filter(|key| *key != "name"));
        let lines = keys.filter_map(|key| Some(format!("{key} = {}\n", inline(object.get(key)?)?)));
        std::iter::once(format!("{}\n", self.title)).chain(lines).collect()
    }
}

/// `None` for null. No key takes a number that is not an integer.
fn inline(json: &Value) -> Option<toml::Value> {
    Some(match json {
        Value::Null => return None,
        Value::Bool(flag) => (*flag).into(),
        Value::Number(number) => number.as_i64()?.into(),
        Value::String(text) => text.as_str().into(),
        Value::Array(items) => toml::Value::Array(items.iter().filter_map(inline).collect()),
        Value::Object(table) => {
            let entries =
                table.iter().filter_map(|(key, value)| Some((key.clone(), inline(value)?)));
            toml::Value::Table(entries.collect())
        }
    })
}
