//! The types that describe tables, keys and values, as data for error messages, the JSON schema and
//! the man page.
//!
//! The readers validate values separately and in more detail. Tests check that the two agree.

use std::fmt;

use serde_json::{Map, Value, json};

use super::suggest::nearest;

/// The keys of a table.
#[derive(Debug)]
pub struct Schema {
    /// The table's name in messages.
    pub(crate) title: &'static str,
    pub(crate) keys: &'static [Key],
    /// Keys reserved for a later version, which this version rejects as not supported.
    pub(crate) reserved: &'static [&'static str],
    /// What may stand for the table in a list.
    pub(crate) short: Option<Shape>,
}

/// A key of a table.
#[derive(Debug)]
pub(crate) struct Key {
    pub(crate) name: &'static str,
    pub(crate) takes: Shape,
    /// The default as JSON; `None` if there is none or it depends on other keys.
    pub(crate) default: Option<&'static str>,
    pub(crate) is_needed: bool,
    /// The description, in whole sentences.
    pub(crate) meaning: &'static str,
}

/// The values that a key takes.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Shape {
    Boolean,
    /// From the first to the last.
    Integer(u64, u64),
    Words(&'static [&'static str]),
    Text(&'static Text),
    /// One value, or a list of such.
    Several(&'static Shape),
    List(&'static Shape),
    Either(&'static [Shape]),
    Table(&'static Schema),
    Tables(&'static Schema),
    /// A table whose keys are free.
    Members(&'static Shape),
}

/// A string format.
#[derive(Debug)]
pub(crate) struct Text {
    /// What it is, with its article.
    title: &'static str,
    pub(crate) example: &'static str,
    /// An ECMA-262 pattern that matches all valid strings, and some invalid ones.
    pattern: &'static str,
}

pub(crate) const NAME: Shape = Shape::Text(&Text {
    title: "a name of letters, digits, `_`, `.` and `-`",
    example: "web-1",
    pattern: "^[0-9A-Za-z][0-9A-Za-z_.-]{0,62}$",
});
pub(crate) const DEVICE: Shape =
    Shape::Text(&Text { title: "a device name", example: "eth0", pattern: "^[^ /:%]{1,15}$" });
pub(crate) const PATH: Shape =
    Shape::Text(&Text { title: "an absolute path", example: "/run/x", pattern: "^/" });
pub(crate) const NETNS: Shape = Shape::Text(&Text {
    title: "a network namespace name or absolute path",
    example: "web-1",
    pattern: "^(/.*|[^ /]+)$",
});
pub(crate) const TIME: Shape = Shape::Text(&Text {
    title: "a duration",
    example: "30s",
    pattern: "^([0-9]+(\\.[0-9]*)? *[A-Za-zµ]+ *)+$",
});
pub(crate) const SIZE: Shape = Shape::Text(&Text {
    title: "a size",
    example: "512MiB",
    pattern: "^[0-9]+(\\.[0-9]*)? *([kKmMgGtT][iI]?[bB]?|[bB]) *$",
});
pub(crate) const PACKET_RATE: Shape = Shape::Text(&Text {
    title: "a rate in packets per second",
    example: "1000pps",
    pattern: "^[0-9]+(\\.[0-9]*)? *[kKmM]?[pP]{2}[sS] *$",
});
pub(crate) const RATE: Shape = Shape::Text(&Text {
    title: "a rate in bits or packets per second",
    example: "1Gbps",
    pattern: "^[0-9]+(\\.[0-9]*)? *[A-Za-z/]+ *$",
});
pub(crate) const RULE: Shape = Shape::Text(&Text {
    title: "an access rule",
    example: "deny tcp to any port 25",
    pattern: "^ *([Aa][Ll]{2}[Oo][Ww]|[Dd][Ee][Nn][Yy])( +[0-9A-Za-z_.:/-]+)* *$",
});
pub(crate) const CODEPOINT: Shape = Shape::Text(&Text {
    title: "a DSCP name",
    example: "af41",
    pattern: "^(be|le|ef|va|cs[0-7]|af[1-4][1-3])$",
});
pub(crate) const FILTER: Shape = Shape::Text(&Text {
    title: "a packet filter",
    example: "tcp l4 port 80",
    pattern: "^[0-9A-Za-z:. ]*$",
});
pub(crate) const ADDRESS: Shape = Shape::Text(&Text {
    title: "an IP address",
    example: "192.0.2.11",
    pattern: "^[0-9A-Fa-f.:]+$",
});
pub(crate) const ADDRESS_ON_LINK: Shape = Shape::Text(&Text {
    title: "an IP address with an optional prefix length",
    example: "10.0.9.65/24",
    pattern: "^[0-9A-Fa-f.:]+(/[0-9]{1,3})?$",
});
pub(crate) const PREFIX: Shape = Shape::Text(&Text {
    title: "a prefix",
    example: "10.0.9.0/24",
    pattern: "^[0-9A-Fa-f.:]+/[0-9]{1,3}$",
});
pub(crate) const SOCKET: Shape = Shape::Text(&Text {
    title: "an IP address with an optional port",
    example: "192.0.2.11:53",
    pattern: "^([0-9A-Fa-f.:]+|\\[[0-9A-Fa-f.:%]+\\](:[0-9]+)?)$",
});
pub(crate) const PORT_RANGE: Shape = Shape::Text(&Text {
    title: "a port range",
    example: "10000-19999",
    pattern: "^[0-9]+(-[0-9]+)?$",
});
pub(crate) const HOST_PORTS: Shape = Shape::Text(&Text {
    title: "a port, a port range or auto, with an optional host address",
    example: "127.0.0.1:8080",
    pattern: "^([0-9.]+:|\\[[0-9A-Fa-f.:]+\\]:)?(auto|[0-9]+(-[0-9]+)?)$",
});
pub(crate) const HOST_AND_PORT: Shape = Shape::Text(&Text {
    title: "a host name or IP address with an optional port",
    example: "manager.example:7946",
    pattern: "^[^ /]+$",
});
pub(crate) const MAC: Shape = Shape::Text(&Text {
    title: "a MAC address",
    example: "02:42:0a:00:09:41",
    pattern: "^[0-9A-Fa-f:.-]{11,17}$",
});
pub(crate) const FINGERPRINT: Shape = Shape::Text(&Text {
    title: "`sha256:` followed by 64 hex digits",
    example: "sha256:000102030405060708090a0b0c0d0e0f101112131415161718191a1b1c1d1e1f",
    pattern: "^sha256:[0-9A-Fa-f]{64}$",
});
pub(crate) const SPI: Shape =
    Shape::Text(&Text { title: "an SPI in hex", example: "0x1001", pattern: "^0x[0-9A-Fa-f]+$" });
pub(crate) const AFFINITY: Shape = Shape::Text(&Text {
    title: "`client_ip` with an optional duration",
    example: "client_ip 3h",
    pattern: "^client_ip( ([0-9]+(\\.[0-9]*)? *[A-Za-zµ]+ *)+)?$",
});
pub(crate) const PROTOCOL_IN_ANY_CASE: Shape = Shape::Text(&Text {
    title: "one of these in capitals",
    example: "TCP",
    pattern: "^([Tt][Cc]|[Uu][Dd]|[Ss][Cc][Tt])[Pp]$",
});
pub(crate) const SHORT_PORT: Shape = Shape::Text(&Text {
    title: "a port as for `docker run -p`",
    example: "8080:80/tcp",
    pattern: "^[^ ]+$",
});
pub(crate) const URL_PATH: Shape =
    Shape::Text(&Text { title: "an HTTP path", example: "/health", pattern: "^/[!-~]*$" });
/// The I/O backend of a device.
pub(crate) const IO: Shape = Shape::Words(&["auto", "af_xdp", "af_packet"]);
pub(crate) const NAMES: Shape = Shape::Several(&NAME);
pub(crate) const AUTO: Shape = Shape::Words(&["auto"]);
pub(crate) const CIPHER: Shape = Shape::Words(&["aes-128-gcm", "aes-256-gcm", "chacha20-poly1305"]);
pub(crate) const PORT_NUMBER: Shape = Shape::Integer(1, 65_535);

impl Key {
    /// A key that may be left out.
    pub(crate) const fn new(name: &'static str, takes: Shape, meaning: &'static str) -> Self {
        Self { name, takes, default: None, is_needed: false, meaning }
    }

    /// Sets the default, given as JSON.
    pub(crate) const fn or(self, default: &'static str) -> Self {
        Self { default: Some(default), ..self }
    }

    /// Makes the key required.
    pub(crate) const fn needed(self) -> Self {
        Self { is_needed: true, ..self }
    }

    fn to_json(&self) -> Value {
        let mut json = self.takes.to_json();
        json["description"] = self.meaning.into();
        let default = self.default.and_then(|default| serde_json::from_str(default).ok());
        if let Some(default) = default {
            json["default"] = default;
        }
        json
    }
}

impl Schema {
    pub(crate) const fn new(title: &'static str, keys: &'static [Key]) -> Self {
        Self { title, keys, reserved: &[], short: None }
    }

    pub(crate) const fn or_short(self, short: Shape) -> Self {
        Self { short: Some(short), ..self }
    }

    /// Whether this version knows the key.
    pub fn has(&self, key: &str) -> bool {
        self.names().any(|name| name == key)
    }

    /// The names of its keys.
    pub fn names(&self) -> impl Iterator<Item = &'static str> {
        self.keys.iter().map(|key| key.name)
    }

    /// The key names, separated by commas.
    pub(crate) fn listed(&self) -> String {
        self.names().collect::<Vec<_>>().join(", ")
    }

    /// Removes unknown keys from a table, or from each table of a list.
    pub(crate) fn leave_known(&self, json: &mut Value) {
        match json {
            Value::Object(table) => {
                table.retain(|key, _| self.has(key));
            }
            Value::Array(list) => {
                list.iter_mut().for_each(|table| self.leave_known(table));
            }
            _ => {}
        }
    }

    /// The known key that looks most like `key`, if one looks enough like it.
    pub fn nearest(&self, key: &str) -> Option<&'static str> {
        nearest(key, self.names().chain(self.reserved.iter().copied()))
    }

    /// The table as a JSON schema (2020-12, and draft 7 as well).
    pub fn to_json(&self) -> Value {
        let properties = self.keys.iter().map(|key| (key.name.to_owned(), key.to_json()));
        let needed = self.keys.iter().filter(|key| key.is_needed).map(|key| key.name);
        json!({
            "type": "object",
            "properties": properties.collect::<Map<_, _>>(),
            "required": needed.collect::<Vec<_>>(),
            "additionalProperties": false,
        })
    }
}

impl Shape {
    fn to_json(self) -> Value {
        match self {
            Self::Boolean => json!({ "type": "boolean" }),
            Self::Integer(first, last) => {
                json!({ "type": "integer", "minimum": first, "maximum": last })
            }
            Self::Words(words) => json!({ "enum": words }),
            Self::Text(Text { example, pattern, .. }) => {
                json!({ "type": "string", "pattern": pattern, "examples": [example] })
            }
            Self::Several(one) => json!({ "anyOf": [one.to_json(), Self::List(one).to_json()] }),
            Self::List(one) => json!({ "type": "array", "items": one.to_json() }),
            Self::Either(all) => {
                json!({ "anyOf": all.iter().map(|one| one.to_json()).collect::<Vec<_>>() })
            }
            Self::Table(schema) => schema.to_json(),
            Self::Tables(schema @ Schema { short: Some(short), .. }) => {
                json!({ "type": "array", "items": { "anyOf": [schema.to_json(), short.to_json()] } })
            }
            Self::Tables(schema) => json!({ "type": "array", "items": schema.to_json() }),
            Self::Members(one) => {
                json!({ "type": "object", "additionalProperties": one.to_json() })
            }
        }
    }
}

/// The description of the accepted values in the man page.
impl fmt::Display for Shape {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Boolean => f.write_str("true or false"),
            Self::Integer(first, last) => write!(f, "an integer from {first} to {last}"),
            Self::Words(words) => {
                let words: Vec<String> = words.iter().map(|word| format!("{word:?}")).collect();
                f.write_str(&words.join(", "))
            }
            Self::Text(Text { title, example, .. }) => write!(f, "{title}, such as {example:?}"),
            Self::Several(one) => write!(f, "{one}, or a list of these"),
            Self::List(one) => write!(f, "a list, each {one}"),
            Self::Either(all) => {
                let all: Vec<String> = all.iter().map(ToString::to_string).collect();
                f.write_str(&all.join(", or "))
            }
            Self::Table(_) => f.write_str("a table"),
            Self::Tables(Schema { short: Some(short), .. }) => {
                write!(f, "a list, each a table, or {short}")
            }
            Self::Tables(_) => f.write_str("a list of tables"),
            Self::Members(one) => write!(f, "a table whose values are each {one}"),
        }
    }
}
