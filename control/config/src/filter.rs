//! Parser for the packet filters of `heddle trace`, `heddle capture` and port mirrors.
//!
//! ```text
//! FILTER     = CONDITION { ["and"] CONDITION }
//! CONDITION  = "port" NAME | "mac" MAC | "host" ADDRESS | "l4" "port" NUMBER
//!            | "arp" | "ip" | "ip6" | "tcp" | "udp" | "icmp" | "icmp6"
//! ```

use std::fmt::Display;
use std::str::FromStr;

use dataplane::ids::PortId;
use dataplane::memory::Kind;
use dataplane::wire::protocol;
use pipelines::observe::filter::Filter;
use thiserror::Error;

/// An error in a packet filter.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum FilterError {
    /// An unknown condition keyword.
    #[error("unknown filter condition `{0}`: expected {CONDITIONS}")]
    Unknown(String),
    /// A condition without its value.
    #[error("`{word}` needs a value: expected {expected}")]
    Missing {
        /// The condition.
        word: String,
        /// The expected kind of value.
        expected: &'static str,
    },
    /// A condition with an invalid value.
    #[error("`{word} {found}`: expected {expected}")]
    Value {
        /// The condition.
        word: String,
        /// The value.
        found: String,
        /// The expected kind of value.
        expected: &'static str,
    },
    /// A port that does not exist.
    #[error("there is no port `{0}`: `heddle show ports` lists them")]
    NoPort(String),
    /// A condition that repeats or contradicts an earlier one.
    #[error("`{0}` conflicts with an earlier condition: all conditions must match")]
    Contradiction(String),
}

const CONDITIONS: &str = "`port NAME`, `mac MAC`, `host ADDRESS`, `l4 port NUMBER`, `arp`, `ip`, \
                       `ip6`, `tcp`, `udp`, `icmp` or `icmp6`";

/// Parses a filter, whose conditions must all match. An empty filter matches every packet.
///
/// # Errors
///
/// [`FilterError`] for the first invalid word.
pub fn parse_filter<S: AsRef<str>>(
    words: &[S],
    find_port: &dyn Fn(&str) -> Option<PortId>,
) -> Result<Filter, FilterError> {
    let words: Vec<&str> = words.iter().flat_map(|part| part.as_ref().split_whitespace()).collect();
    let mut parser = Parser { words: words.into_iter(), find_port, filter: Filter::default() };
    let mut is_first = true;
    while let Some(word) = parser.words.next() {
        match word {
            "and" if !is_first => {
                let missing = || FilterError::Missing { word: word.into(), expected: CONDITIONS };
                let next_word = parser.words.next().ok_or_else(missing)?;
                parser.condition(next_word)?;
            }
            _ => parser.condition(word)?,
        }
        is_first = false;
    }
    Ok(parser.filter)
}

struct Parser<'a> {
    words: std::vec::IntoIter<&'a str>,
    find_port: &'a dyn Fn(&str) -> Option<PortId>,
    filter: Filter,
}

impl<'a> Parser<'a> {
    fn condition(&mut self, word: &'a str) -> Result<(), FilterError> {
        match word {
            "port" => {
                let name = self.text(word, "the name of a port")?;
                let port = (self.find_port)(name);
                let port = port.ok_or_else(|| FilterError::NoPort(name.to_owned()))?;
                set_once(&mut self.filter.port, port, word)
            }
            "mac" => {
                let mac = self.value(word, "a MAC address like 02:42:0a:00:09:41")?;
                set_once(&mut self.filter.mac, mac, word)
            }
            "host" => {
                let host = self.value(word, "an IPv4 or IPv6 address")?;
                set_once(&mut self.filter.host, host, word)
            }
            "l4" => self.l4_port(),
            "arp" => self.kind(Kind::Arp, word),
            "ip" => self.kind(Kind::Ipv4, word),
            "ip6" => self.kind(Kind::Ipv6, word),
            "tcp" => self.protocol(protocol::TCP, word),
            "udp" => self.protocol(protocol::UDP, word),
            "icmp" => self.protocol(protocol::ICMP, word),
            "icmp6" => self.protocol(protocol::ICMPV6, word),
            other => Err(FilterError::Unknown(other.to_owned())),
        }
    }

    fn l4_port(&mut self) -> Result<(), FilterError> {
        const EXPECTED: &str = "`l4 port NUMBER`, from 0 to 65535";
        match self.text("l4", EXPECTED)? {
            "port" => {
                let port = self.value("l4 port", EXPECTED)?;
                set_once(&mut self.filter.l4_port, port, "l4 port")
            }
            found => Err(invalid_value("l4", found, EXPECTED)),
        }
    }

    fn kind(&mut self, kind: Kind, word: &str) -> Result<(), FilterError> {
        set_once(&mut self.filter.kind, kind, word)?;
        self.check_consistency(word)
    }

    fn protocol(&mut self, protocol: u8, word: &str) -> Result<(), FilterError> {
        set_once(&mut self.filter.protocol, protocol, word)?;
        self.check_consistency(word)
    }

    /// Rejects ARP with an IP protocol, and ICMP with the wrong IP version.
    fn check_consistency(&self, word: &str) -> Result<(), FilterError> {
        match (self.filter.kind, self.filter.protocol) {
            (Some(Kind::Arp), Some(_))
            | (Some(Kind::Ipv4), Some(protocol::ICMPV6))
            | (Some(Kind::Ipv6), Some(protocol::ICMP)) => {
                Err(FilterError::Contradiction(word.to_owned()))
            }
            _ => Ok(()),
        }
    }

    fn text(&mut self, word: &str, expected: &'static str) -> Result<&'a str, FilterError> {
        self.words.next().ok_or_else(|| FilterError::Missing { word: word.to_owned(), expected })
    }

    fn value<T: FromStr>(&mut self, word: &str, expected: &'static str) -> Result<T, FilterError> {
        let found = self.text(word, expected)?;
        found.parse().map_err(|_| invalid_value(word, found, expected))
    }
}

/// Sets a condition, and fails if it is already set.
fn set_once<T>(condition: &mut Option<T>, value: T, word: impl Display) -> Result<(), FilterError> {
    match condition.replace(value) {
        None => Ok(()),
        Some(_) => Err(FilterError::Contradiction(word.to_string())),
    }
}

fn invalid_value(word: &str, found: &str, expected: &'static str) -> FilterError {
    FilterError::Value { word: word.to_owned(), found: found.to_owned(), expected }
}

#[cfg(test)]
mod tests {
    use dataplane::ids::MacAddr;

    use super::*;

    const WEB_1: PortId = PortId(7);

    fn parse_words(words: &[&str]) -> Result<Filter, FilterError> {
        parse_filter(words, &|name| (name == "web-1").then_some(WEB_1))
    }

    fn parse(text: &str) -> Result<Filter, FilterError> {
        parse_words(&[text])
    }

    #[test]
    fn parses_each_condition() {
        let any = Filter::default();
        let port = WEB_1;
        for (text, filter) in [
            ("", any),
            ("port web-1", Filter { port: Some(port), ..any }),
            (
                "mac 02:42:0a:00:09:41",
                Filter { mac: Some(MacAddr([2, 0x42, 10, 0, 9, 65])), ..any },
            ),
            ("host 10.0.9.65", Filter { host: Some([10, 0, 9, 65].into()), ..any }),
            ("host fd00::1", Filter { host: Some("fd00::1".parse().unwrap()), ..any }),
            ("arp", Filter { kind: Some(Kind::Arp), ..any }),
            ("ip and udp", Filter { kind: Some(Kind::Ipv4), protocol: Some(17), ..any }),
            ("tcp l4 port 443", Filter { protocol: Some(6), l4_port: Some(443), ..any }),
            ("icmp6 ip6", Filter { kind: Some(Kind::Ipv6), protocol: Some(58), ..any }),
            ("icmp", Filter { protocol: Some(1), ..any }),
        ] {
            assert_eq!(parse(text), Ok(filter), "{text}");
        }
        assert_eq!(parse_words(&["port", "web-1"]), parse("port web-1"));
    }

    #[test]
    fn errors_name_the_expected_syntax() {
        for (text, message) in [
            ("web-1", "unknown filter condition `web-1`: expected `port NAME`, `mac MAC`,"),
            ("and tcp", "unknown filter condition `and`: expected `port NAME`"),
            ("tcp and", "`and` needs a value: expected `port NAME`"),
            ("port", "`port` needs a value: expected the name of a port"),
            ("port web-9", "there is no port `web-9`: `heddle show ports` lists them"),
            ("mac 02:42", "`mac 02:42`: expected a MAC address like"),
            ("host 10.0.9", "`host 10.0.9`: expected an IPv4 or IPv6 address"),
            ("l4 443", "`l4 443`: expected `l4 port NUMBER`"),
            ("l4 port 65536", "`l4 port 65536`: expected `l4 port NUMBER`, from 0 to 65535"),
            ("tcp udp", "`udp` conflicts with an earlier condition"),
            ("arp tcp", "`tcp` conflicts with an earlier condition"),
            ("icmp6 ip", "`ip` conflicts with"),
            ("arp arp", "`arp` conflicts with"),
        ] {
            let error = parse(text).unwrap_err().to_string();
            assert!(error.starts_with(message), "{text}: {error}");
        }
    }
}
