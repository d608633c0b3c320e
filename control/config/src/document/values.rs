//! The value formats that several tables share, their parsers, and the errors that they report.

use std::fmt::Display;
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::str::FromStr;

use dataplane::aead::Cipher;
use dataplane::ids::{MacAddr, Mtu};
use ipnet::IpNet;

use super::key::{Format, integer};
use super::report::{Kind, Problem};
use super::{Node, Path, Value};
use crate::schema::{self, shape::Shape};
use crate::units::Interval;

pub(crate) const AUTO: Shape = Shape::Keywords(&["auto"]);
pub(crate) const DURATION: Shape =
    Shape::text("a duration", "30s", "^([0-9]+(\\.[0-9]*)? *[A-Za-zµ]+ *)+$");
pub(crate) const SIZE: Shape =
    Shape::text("a size", "512MiB", "^[0-9]+(\\.[0-9]*)? *([kKmMgGtT][iI]?[bB]?|[bB]) *$");
pub(crate) const SOCKET_ADDRESS: Shape = Shape::text(
    "an IP address with an optional port",
    "192.0.2.11:53",
    "^([0-9A-Fa-f.:]+|\\[[0-9A-Fa-f.:%]+\\](:[0-9]+)?)$",
);

pub(crate) const BOOLEAN: Format<bool> = Format::new(Shape::Boolean, |node| match node.value {
    Value::Boolean(value) => Ok(value),
    _ => Err(ValueError::wrong_type("true or false, without quotes")),
});

pub(crate) const PORT_NUMBER: Format<u16> = integer!(1, 65_535);

const MTU: Format<Mtu> = integer!(68, 65_535, Mtu::new);
pub(crate) const MTU_OR_AUTO: Format<Option<Mtu>> =
    Format::new(Shape::AnyOf(&[AUTO, MTU.shape]), |node| parse_or_auto(node, MTU.parse));

/// The format of an object's name. It is restricted because names appear in file names, DNS labels
/// and messages.
pub(crate) const NAME: Format<String> =
    Format::new(Shape::text("a name", "web-1", "^[0-9A-Za-z][0-9A-Za-z_.-]{0,62}$"), |node| {
        let expected = "a name of at most 63 letters, digits, `_`, `.` or `-`, \
                        of which the first is a letter or digit";
        parse_string(node, expected, "", is_name)
    });

pub(crate) const DEVICE_NAME: Format<String> =
    Format::new(Shape::text("a device name", "eth0", "^[^ /:%]{1,15}$"), |node| {
        let expected = "a device name of 1 to 15 bytes without spaces, `/`, `:` and `%`";
        parse_string(node, expected, "", is_device)
    });

pub(crate) const PATH: Format<PathBuf> =
    Format::new(Shape::text("an absolute path", "/run/x", "^/"), |node| {
        let is_absolute = |text: &str| text.starts_with('/') && !text.contains('\0');
        parse_string(node, "an absolute path", "start it with `/`", is_absolute).map(PathBuf::from)
    });

/// The format of an IP prefix, whose host bits must be zero.
pub(crate) const IP_PREFIX: Format<IpNet> =
    Format::new(Shape::text("a prefix", "10.0.9.0/24", "^[0-9A-Fa-f.:]+/[0-9]{1,3}$"), |node| {
        let prefix: IpNet = parse(node, "a prefix such as \"10.0.9.0/24\" or \"fd00:9::/64\"")?;
        if prefix != prefix.trunc() {
            let advice = format!("write \"{}\"", prefix.trunc());
            return Err(ValueError::bad_value("a prefix without host bits", advice));
        }
        Ok(prefix)
    });

pub(crate) const ADDRESS: Format<IpAddr> =
    Format::new(Shape::text("an IP address", "192.0.2.11", "^[0-9A-Fa-f.:]+$"), |node| {
        parse(node, "an address such as \"10.0.9.1\" or \"fd00:9::1\"")
    });

pub(crate) const UNDERLAY_ADDRESS: Format<IpAddr> =
    Format::new(ADDRESS.shape, |node| check_underlay_address((ADDRESS.parse)(node)?));

pub(crate) const UNICAST_MAC: Format<MacAddr> = Format::new(
    Shape::text("a MAC address", "02:42:0a:00:09:41", "^[0-9A-Fa-f:.-]{11,17}$"),
    |node| {
        let mac: MacAddr = parse(node, "a MAC address such as \"02:42:0a:00:09:41\"")?;
        if mac.is_group() || mac.is_zero() {
            let advice = "multicast (odd first octet) and all-zero MAC addresses are not allowed";
            return Err(ValueError::bad_value("a unicast MAC address", advice));
        }
        Ok(mac)
    },
);

pub(crate) const CIPHER: Format<Cipher> =
    Format::new(Shape::Keywords(&["aes-128-gcm", "aes-256-gcm", "chacha20-poly1305"]), |node| {
        parse(node, "a cipher such as \"aes-128-gcm\"")
    });

/// An error in parsing one configuration value. It becomes a [`Problem`] once the key's path is
/// attached.
#[derive(Debug)]
pub(crate) struct ValueError {
    kind: Kind,
    expected: String,
    advice: String,
}

impl ValueError {
    pub(crate) fn wrong_type(expected: impl Into<String>) -> Self {
        Self { kind: Kind::WrongType, expected: expected.into(), advice: String::new() }
    }

    pub(crate) fn bad_value(expected: impl Into<String>, advice: impl Into<String>) -> Self {
        Self { kind: Kind::BadValue, expected: expected.into(), advice: advice.into() }
    }

    pub(crate) fn into_problem(self, path: Path, node: &Node) -> Problem {
        let found = match self.kind {
            Kind::WrongType => format!("{} ({})", node.excerpt(), node.type_name()),
            _ => node.excerpt(),
        };
        Problem::new(self.kind, path, found, self.expected, self.advice)
    }
}

pub(crate) const MAX_NAME_LEN: usize = 63;

/// Whether `text` is a valid object name: at most 63 letters, digits, `_`, `.` and `-`, starting
/// with a letter or digit.
pub fn is_name(text: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte);
    text.starts_with(|c: char| c.is_ascii_alphanumeric())
        && text.len() <= MAX_NAME_LEN
        && text.bytes().all(is_allowed)
}

/// Whether `text` is a valid device name: one that the kernel's `dev_valid_name` accepts, without
/// the `%` of name templates.
pub fn is_device(text: &str) -> bool {
    let is_forbidden = |c: char| c.is_whitespace() || c.is_control() || "/:%".contains(c);
    matches!(text.len(), 1..=15) && text != "." && text != ".." && !text.contains(is_forbidden)
}

pub(crate) fn check_underlay_address(address: IpAddr) -> Result<IpAddr, ValueError> {
    let address_kind = match address {
        IpAddr::V4(v4) if v4.is_broadcast() => "the broadcast address",
        IpAddr::V6(v6) if v6.is_unicast_link_local() => "a link-local address",
        IpAddr::V6(v6) if v6.to_ipv4_mapped().is_some() => "an IPv4 address written as IPv6",
        _ if address.is_multicast() => "a multicast address",
        _ if address.is_unspecified() => "the unspecified address",
        _ => return Ok(address),
    };
    Err(ValueError::bad_value("the address of a host", format!("{address} is {address_kind}")))
}

/// Parses a string value with `FromStr`. The parser's error message becomes the error's help text.
pub(crate) fn parse<T: FromStr<Err: Display>>(
    node: &Node,
    expected: &str,
) -> Result<T, ValueError> {
    let text = node.as_str().ok_or_else(|| ValueError::wrong_type(expected))?;
    text.parse().map_err(|error: T::Err| ValueError::bad_value(expected, error.to_string()))
}

/// Parses a string value with `FromStr`, and checks that it is in `range`. `limits` describes that
/// range in the error message.
pub(crate) fn parse_in_range<T: FromStr<Err: Display> + PartialOrd>(
    node: &Node,
    expected: &str,
    range: RangeInclusive<T>,
    limits: &str,
) -> Result<T, ValueError> {
    let value = parse(node, expected)?;
    range.contains(&value).then_some(value).ok_or_else(|| ValueError::bad_value(limits, ""))
}

pub(crate) fn parse_duration(
    node: &Node,
    expected: &str,
    range: RangeInclusive<Interval>,
) -> Result<Interval, ValueError> {
    let range_text = format!("a duration from {} to {}", range.start(), range.end());
    parse_in_range(node, expected, range, &range_text)
}

pub(crate) fn parse_string(
    node: &Node,
    expected: &str,
    advice: &str,
    is_valid: fn(&str) -> bool,
) -> Result<String, ValueError> {
    let text: String = parse(node, expected)?;
    is_valid(&text).then_some(text).ok_or_else(|| ValueError::bad_value(expected, advice))
}

pub(crate) fn parse_integer<I: TryFrom<u64>, T>(
    node: &Node,
    range: RangeInclusive<u64>,
    convert: fn(I) -> Option<T>,
) -> Result<T, ValueError> {
    let expected = || format!("an integer from {} to {}", range.start(), range.end());
    let Value::Integer(value, _) = node.value else {
        return Err(ValueError::wrong_type(expected()));
    };
    value
        .and_then(|value| u64::try_from(value).ok())
        .filter(|value| range.contains(value))
        .and_then(|value| convert(I::try_from(value).ok()?))
        .ok_or_else(|| ValueError::bad_value(expected(), ""))
}

/// Returns `None` for `"auto"`, and parses any other value with `parse`.
pub(crate) fn parse_or_auto<T>(
    node: &Node,
    parse: fn(&Node) -> Result<T, ValueError>,
) -> Result<Option<T>, ValueError> {
    if node.as_str() == Some("auto") {
        return Ok(None);
    }
    parse(node).map(Some).map_err(|mismatch| ValueError {
        expected: format!("\"auto\" or {}", mismatch.expected),
        ..mismatch
    })
}

pub(crate) fn parse_keyword<T: Copy>(node: &Node, choices: &[(&str, T)]) -> Result<T, ValueError> {
    let text = node.as_str();
    if let Some((_, value)) = choices.iter().find(|(keyword, _)| Some(*keyword) == text) {
        return Ok(*value);
    }
    let keywords: Vec<&str> = choices.iter().map(|(keyword, _)| *keyword).collect();
    let expected = format!("one of {}", keywords.join(", "));
    let Some(text) = text else { return Err(ValueError::wrong_type(expected)) };
    let nearest = schema::closest_match(text, keywords.into_iter());
    let advice = nearest.map_or(String::new(), |keyword| format!("did you mean \"{keyword}\"?"));
    Err(ValueError::bad_value(expected, advice))
}
