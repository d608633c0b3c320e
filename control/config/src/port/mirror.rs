//! A port's `mirror_to` key: port mirroring, with an optional filter and snap length.

use pipelines::observe::filter::Filter;
use serde_json::Value;

use super::keys::PortKeys;
use crate::document::values::{self, NAME, SIZE, ValueError};
use crate::document::{self, Fields, Format, keys};
use crate::filter::parse_filter;
use crate::schema::shape::Shape;
use crate::text;
use crate::units::Size;

/// The mirroring of an endpoint's packets, in both directions, to another port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mirror {
    /// The name of the destination port.
    pub port: String,
    /// Selects the packets to mirror.
    pub filter: Filter,
    filter_text: String,
    /// The maximum length of a mirrored packet in bytes; `None` does not truncate.
    pub snaplen: Option<u32>,
}

keys! {
    const MIRROR: "mirror_to";
    struct MirrorKeys for mirror: Mirror;

    /// Destination port of the mirror.
    port: String = NAME, required: "the name of the mirror's destination port", json: mirror.port;
    /// Mirror only packets that match all conditions, written as for `heddle capture`. By default
    /// all packets are mirrored.
    filter: (Filter, String) = FILTER,
        json: Some(&mirror.filter_text).filter(|text| !text.is_empty());
    /// Maximum length of a mirrored packet, at least 14B. By default packets are not truncated.
    snaplen: Size = SNAPLEN, json: text::opt_string(mirror.snaplen.map(|bytes| Size(bytes.into())));
}

/// The format of `mirror_to`: either the destination port's name, or a table that can also set a
/// filter and a snap length.
pub(super) const MIRROR_TO: Format<String> =
    Format::new(Shape::AnyOf(&[NAME.shape, Shape::Table(&MIRROR)]), NAME.parse);

/// The format of a mirror's filter. It gives the parsed filter and its original text.
const FILTER: Format<(Filter, String)> =
    Format::new(Shape::text("a packet filter", "tcp l4 port 80", "^[0-9A-Za-z:. ]*$"), |node| {
        let expected = "a `heddle capture` filter such as \"tcp l4 port 80\"";
        let text: String = values::parse(node, expected)?;
        // A mirror has only one source port, so `port NAME` conditions are rejected.
        let filter = parse_filter(&[&text], &|_| None);
        Ok((filter.map_err(|error| ValueError::bad_value(expected, error.to_string()))?, text))
    });

/// The format of a mirror's snap length, which must cover at least the Ethernet header.
const SNAPLEN: Format<Size> = Format::new(SIZE, |node| {
    let range = Size(14)..=Size(u32::MAX.into());
    values::parse_in_range(node, "a size such as \"128B\"", range, "a size of at least 14B")
});

impl Mirror {
    pub(super) fn read(fields: &mut Fields<'_>) -> Option<Self> {
        if let document::Value::Table(_) = fields.node("mirror_to")?.value {
            return fields.table(PortKeys::mirror_to, Self::read_table)?;
        }
        let port = fields.explicit(PortKeys::mirror_to)?;
        Some(Self { port, filter: Filter::ANY, filter_text: String::new(), snaplen: None })
    }

    fn read_table(fields: &mut Fields<'_>) -> Option<Self> {
        let port = fields.explicit(MirrorKeys::port);
        let (filter, filter_text) = fields.explicit(MirrorKeys::filter).unwrap_or_default();
        let snaplen = fields.explicit(MirrorKeys::snaplen).and_then(|size| size.0.try_into().ok());
        Some(Self { port: port?, filter, filter_text, snaplen })
    }

    /// Serializes the mirror settings for an API body.
    pub fn to_json(&self) -> Value {
        MirrorKeys::to_json(self)
    }
}
