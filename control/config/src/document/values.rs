//! Parsers for single configuration values, and the errors that they report.

use std::fmt::Display;
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::str::FromStr;

use dataplane::aead::Cipher;
use dataplane::ids::{MacAddr, Mtu};
use ipnet::IpNet;

use super::report::{Kind, Problem};
use super::{Node, Path, Value};
use crate::schema;
use crate::units::Interval;

/// Why a value is not what its key takes.
#[derive(Debug)]
pub(crate) struct Mismatch {
    kind: Kind,
    expected: String,
    advice: String,
}

impl Mismatch {
    /// A value of another type than `expected`.
    pub(crate) fn kind(expected: impl Into<String>) -> Self {
        Self { kind: Kind::WrongType, expected: expected.into(), advice: String::new() }
    }

    /// A value of the right type that is not `expected`.
    pub(crate) fn value(expected: impl Into<String>, advice: impl Into<String>) -> Self {
        Self { kind: Kind::BadValue, expected: expected.into(), advice: advice.into() }
    }

    /// The problem with `node`, which stands at `path`.
    pub(crate) fn at(self, path: Path, node: &Node) -> Problem {
        let found = match self.kind {
            Kind::WrongType => format!("{} ({})", node.shown(), node.kind()),
            _ => node.shown(),
        };
        Problem::new(self.kind, path, found, self.expected, self.advice)
    }
}

/// A string as it is.
fn string<'n>(node: &'n Node, expected: &str) -> Result<&'n str, Mismatch> {
    match &node.value {
        Value::Text(text) => Ok(text),
        _ => Err(Mismatch::kind(expected)),
    }
}

pub(crate) fn boolean(node: &Node) -> Result<bool, Mismatch> {
    match node.value {
        Value::Boolean(on) => Ok(on),
        _ => Err(Mismatch::kind("true or false, without quotes")),
    }
}

/// An integer within `range`.
pub(crate) fn integer(range: RangeInclusive<u32>) -> impl Fn(&Node) -> Result<u32, Mismatch> {
    move |node| {
        let expected = format!("an integer from {} to {}", range.start(), range.end());
        let Value::Integer(value, _) = node.value else { return Err(Mismatch::kind(expected)) };
        let value = value.and_then(|value| u32::try_from(value).ok());
        value.filter(|value| range.contains(value)).ok_or_else(|| Mismatch::value(expected, ""))
    }
}

/// `"auto"`, which is `None`, or what `read` understands.
pub(crate) fn auto<T>(
    read: impl Fn(&Node) -> Result<T, Mismatch>,
) -> impl Fn(&Node) -> Result<Option<T>, Mismatch> {
    move |node| match &node.value {
        Value::Text(text) if text == "auto" => Ok(None),
        _ => read(node).map(Some).map_err(|mismatch| Mismatch {
            expected: format!("\"auto\" or {}", mismatch.expected),
            ..mismatch
        }),
    }
}

/// A string that `T` can be read from; the parser's words become the advice.
pub(crate) fn parsed<T>(expected: &'static str) -> impl Fn(&Node) -> Result<T, Mismatch>
where
    T: FromStr<Err: Display>,
{
    move |node| {
        let text = string(node, expected)?;
        text.parse().map_err(|error: T::Err| Mismatch::value(expected, error.to_string()))
    }
}

/// A duration within `range`; `expected` describes the format.
pub(crate) fn duration(
    node: &Node,
    expected: &'static str,
    range: RangeInclusive<Interval>,
) -> Result<Interval, Mismatch> {
    let duration = parsed(expected)(node)?;
    if range.contains(&duration) {
        return Ok(duration);
    }
    Err(Mismatch::value(format!("a duration from {} to {}", range.start(), range.end()), ""))
}

/// A name: letters, digits, `_`, `.` and `-`, at most 63, the first a letter or digit. It is
/// used in file names, DNS labels and messages.
pub(crate) fn name(node: &Node) -> Result<String, Mismatch> {
    let expected = "a name of at most 63 letters, digits, `_`, `.` or `-`, \
                    of which the first is a letter or digit";
    let text = string(node, expected)?;
    is_name(text).then(|| text.to_owned()).ok_or_else(|| Mismatch::value(expected, ""))
}

/// Whether something may be called so.
pub fn is_name(text: &str) -> bool {
    let good = |byte: u8| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte);
    let first = text.bytes().next().is_some_and(|byte| byte.is_ascii_alphanumeric());
    first && text.len() <= 63 && text.bytes().all(good)
}

/// The name of a network device: what the kernel's `dev_valid_name` allows, without the `%` that
/// its templates use.
pub(crate) fn device(node: &Node) -> Result<String, Mismatch> {
    let expected = "a device name of 1 to 15 bytes without spaces, `/`, `:` and `%`";
    let text = string(node, expected)?;
    is_device(text).then(|| text.to_owned()).ok_or_else(|| Mismatch::value(expected, ""))
}

/// Whether a device may have this name.
pub fn is_device(text: &str) -> bool {
    let bad = |c: char| c.is_whitespace() || c.is_control() || "/:%".contains(c);
    matches!(text.len(), 1..=15) && text != "." && text != ".." && !text.contains(bad)
}

/// An absolute path.
pub(crate) fn path(node: &Node) -> Result<PathBuf, Mismatch> {
    let expected = "an absolute path";
    let text = string(node, expected)?;
    let good = text.starts_with('/') && !text.contains('\0');
    good.then(|| PathBuf::from(text)).ok_or_else(|| Mismatch::value(expected, "start it with `/`"))
}

/// A subnet or range: a prefix whose host bits are zero.
pub(crate) fn prefix(node: &Node) -> Result<IpNet, Mismatch> {
    let expected = "a prefix such as \"10.0.9.0/24\" or \"fd00:9::/64\"";
    let prefix: IpNet = parsed(expected)(node)?;
    if prefix == prefix.trunc() {
        return Ok(prefix);
    }
    Err(Mismatch::value("a prefix without host bits", format!("write \"{}\"", prefix.trunc())))
}

pub(crate) fn address(node: &Node) -> Result<IpAddr, Mismatch> {
    parsed("an address such as \"10.0.9.1\" or \"fd00:9::1\"")(node)
}

/// The address of a host on the underlay.
pub(crate) fn unicast(node: &Node) -> Result<IpAddr, Mismatch> {
    of_host(address(node)?)
}

/// The same, of an address that was read.
pub(crate) fn of_host(address: IpAddr) -> Result<IpAddr, Mismatch> {
    let refused = match address {
        IpAddr::V4(v4) if v4.is_broadcast() => Some("the broadcast address"),
        IpAddr::V6(v6) if v6.is_unicast_link_local() => Some("a link-local address"),
        IpAddr::V6(v6) if v6.to_ipv4_mapped().is_some() => Some("an IPv4 address written as IPv6"),
        _ if address.is_multicast() => Some("a multicast address"),
        _ if address.is_unspecified() => Some("the unspecified address"),
        _ => None,
    };
    let mismatch = |what| Mismatch::value("the address of a host", format!("{address} is {what}"));
    refused.map_or(Ok(address), |what| Err(mismatch(what)))
}

/// What protects ESP packets.
pub(crate) fn cipher(node: &Node) -> Result<Cipher, Mismatch> {
    parsed("a cipher such as \"aes-128-gcm\"")(node)
}

/// A port of UDP or TCP.
pub(crate) fn port(node: &Node) -> Result<u16, Mismatch> {
    let port = integer(1..=65_535)(node)?;
    u16::try_from(port).map_err(|_| Mismatch::value("an integer from 1 to 65535", ""))
}

pub(crate) fn mtu(node: &Node) -> Result<Mtu, Mismatch> {
    let bytes = integer(68..=65_535)(node)?;
    let mtu = u16::try_from(bytes).ok().and_then(Mtu::new);
    mtu.ok_or_else(|| Mismatch::value("an integer from 68 to 65535", ""))
}

/// The address of one station.
pub(crate) fn mac(node: &Node) -> Result<MacAddr, Mismatch> {
    let mac: MacAddr = parsed("a MAC address such as \"02:42:0a:00:09:41\"")(node)?;
    if mac.is_group() || mac.is_zero() {
        let advice = "multicast (odd first octet) and all-zero MAC addresses are not allowed";
        return Err(Mismatch::value("a unicast MAC address", advice));
    }
    Ok(mac)
}

/// One of the words in `choices`.
pub(crate) fn choice<T: Copy>(
    choices: &'static [(&'static str, T)],
) -> impl Fn(&Node) -> Result<T, Mismatch> {
    move |node| {
        let words: Vec<&str> = choices.iter().map(|(word, _)| *word).collect();
        let expected = format!("one of {}", words.join(", "));
        let text = string(node, &expected)?;
        if let Some((_, value)) = choices.iter().find(|(word, _)| *word == text) {
            return Ok(*value);
        }
        let nearest = schema::nearest(text, words.into_iter());
        Err(Mismatch::value(expected, nearest.map_or(String::new(), did_you_mean)))
    }
}

/// The same, in small letters or capitals.
pub(crate) fn choice_in_any_case<T: Copy>(
    choices: &'static [(&'static str, T)],
) -> impl Fn(&Node) -> Result<T, Mismatch> {
    move |node| {
        let is_it = |word: &str| matches!(&node.value, Value::Text(text) if text.eq_ignore_ascii_case(word));
        choices
            .iter()
            .find(|(word, _)| is_it(word))
            .map_or_else(|| choice(choices)(node), |found| Ok(found.1))
    }
}

fn did_you_mean(word: &str) -> String {
    format!("did you mean \"{word}\"?")
}
