//! A port's `mirror_to` key: port mirroring, with an optional filter and snap length.

use pipelines::observe::filter::Filter;
use serde_json::{Value, json};

use crate::document::fields::Fields;
use crate::document::values::{self, Mismatch};
use crate::document::{Node, Value as Found};
use crate::filter::parse_filter;
use crate::schema;
use crate::units::Size;

/// Who gets copies of what an endpoint sends and gets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mirror {
    /// The port by which they leave.
    pub port: String,
    /// Which packets are copied.
    pub filter: Filter,
    /// The words of it.
    words: String,
    /// Bytes of a copy, at most; `None` for all of them.
    pub snaplen: Option<u32>,
}

/// A mirrored packet includes at least its Ethernet header.
const MIN_SNAPLEN: u64 = 14;

impl Mirror {
    /// Reads the key `mirror_to`: the name of a port, or a table with more.
    pub(crate) fn read(port: &mut Fields<'_>) -> Option<Self> {
        let name = port.optional("mirror_to", |node| match node.value {
            Found::Table(_) => Ok(None),
            _ => values::name(node).map(Some),
        })?;
        if let Some(port) = name {
            let (filter, words) = (Filter::ANY, String::new());
            return Some(Self { port, filter, words, snaplen: None });
        }
        let mut fields = port.table("mirror_to", &schema::MIRROR)?;
        let port =
            fields.required("port", "the name of the mirror's destination port", values::name);
        let filter = fields.optional("filter", filter).unwrap_or_default();
        let snaplen = fields.optional("snaplen", snaplen);
        Some(Self { port: port?, filter: filter.0, words: filter.1, snaplen })
    }

    /// As the API takes it.
    pub fn to_json(&self) -> Value {
        let mut json = json!({ "port": self.port });
        if !self.words.is_empty() {
            json["filter"] = self.words.as_str().into();
        }
        if let Some(snaplen) = self.snaplen {
            json["snaplen"] = Size(snaplen.into()).to_string().into();
        }
        json
    }
}

fn filter(node: &Node) -> Result<(Filter, String), Mismatch> {
    let expected = "a `heddle capture` filter such as \"tcp l4 port 80\"";
    let Found::Text(text) = &node.value else { return Err(Mismatch::kind(expected)) };
    // Copies are of one port, so none can be asked for.
    let filter = parse_filter(&[text], &|_| None);
    let filter = filter.map_err(|error| Mismatch::value(expected, error.to_string()))?;
    Ok((filter, text.clone()))
}

fn snaplen(node: &Node) -> Result<u32, Mismatch> {
    let size: Size = values::parsed("a size such as \"128B\"")(node)?;
    let size = u32::try_from(size.0).ok().filter(|size| u64::from(*size) >= MIN_SNAPLEN);
    size.ok_or_else(|| Mismatch::value("a size of at least 14B", ""))
}
