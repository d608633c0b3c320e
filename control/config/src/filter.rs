//! Parser for the packet filters of `heddle trace`, `heddle capture` and port mirrors.
//!
//! ```text
//! FILTER     = CONDITION { ["and"] CONDITION }
//! CONDITION  = "port" NAME | "mac" MAC | "host" ADDRESS | "l4" "port" NUMBER
//!            | "arp" | "ip" | "ip6" | "tcp" | "udp" | "icmp" | "icmp6"
//! ```

use std::str::FromStr;

use dataplane::ids::PortId;
use dataplane::memory::Kind;
use dataplane::wire::protocol;
use pipelines::observe::filter::Filter;
use thiserror::Error;

/// An error in a packet filter.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum FilterError {
    #[error("unknown filter condition `{0}`: expected {CONDITION_SYNTAX}")]
    Unknown(String),
    #[error("`{word}` needs a value: expected {expected}")]
    Missing { word: String, expected: &'static str },
    #[error("`{word} {found}`: expected {expected}")]
    Value { word: String, found: String, expected: &'static str },
    #[error("there is no port `{0}`: `heddle show ports` lists them")]
    NoPort(String),
    #[error("`{0}` conflicts with an earlier condition: all conditions must match")]
    Contradiction(String),
}

const CONDITION_SYNTAX: &str = "`port NAME`, `mac MAC`, `host ADDRESS`, `l4 port NUMBER`, `arp`, `ip`, \
                       `ip6`, `tcp`, `udp`, `icmp` or `icmp6`";
const MAC_SYNTAX: &str = "a MAC address like 02:42:0a:00:09:41";
const HOST_SYNTAX: &str = "an IPv4 or IPv6 address";
const L4_SYNTAX: &str = "`l4 port NUMBER`, from 0 to 65535";

/// Parses a filter, whose conditions must all match. An empty filter matches every packet.
///
/// # Errors
///
/// [`FilterError`] for the first invalid word.
pub fn parse_filter<S: AsRef<str>>(
    words: &[S],
    find_port: &dyn Fn(&str) -> Option<PortId>,
) -> Result<Filter, FilterError> {
    let words = &mut words.iter().flat_map(|part| part.as_ref().split_whitespace());
    let mut filter = Filter::default();
    while let Some(mut word) = words.next() {
        if word == "and" && filter != Filter::default() {
            word = next_argument(words, word, CONDITION_SYNTAX)?;
        }
        let is_repeated = match word {
            "port" => {
                let name = next_argument(words, word, "the name of a port")?;
                let port = find_port(name).ok_or_else(|| FilterError::NoPort(name.to_owned()))?;
                filter.port.replace(port).is_some()
            }
            "mac" => filter.mac.replace(parse_argument(words, word, MAC_SYNTAX)?).is_some(),
            "host" => filter.host.replace(parse_argument(words, word, HOST_SYNTAX)?).is_some(),
            "l4" => match next_argument(words, word, L4_SYNTAX)? {
                "port" => {
                    word = "l4 port";
                    filter.l4_port.replace(parse_argument(words, word, L4_SYNTAX)?).is_some()
                }
                found => return Err(invalid_value(word, found, L4_SYNTAX)),
            },
            "arp" => filter.kind.replace(Kind::Arp).is_some(),
            "ip" => filter.kind.replace(Kind::Ipv4).is_some(),
            "ip6" => filter.kind.replace(Kind::Ipv6).is_some(),
            "tcp" => filter.protocol.replace(protocol::TCP).is_some(),
            "udp" => filter.protocol.replace(protocol::UDP).is_some(),
            "icmp" => filter.protocol.replace(protocol::ICMP).is_some(),
            "icmp6" => filter.protocol.replace(protocol::ICMPV6).is_some(),
            _ => return Err(FilterError::Unknown(word.to_owned())),
        };
        let is_contradictory = matches!(
            (filter.kind, filter.protocol),
            (Some(Kind::Arp), Some(_))
                | (Some(Kind::Ipv4), Some(protocol::ICMPV6))
                | (Some(Kind::Ipv6), Some(protocol::ICMP))
        );
        if is_repeated || is_contradictory {
            return Err(FilterError::Contradiction(word.to_owned()));
        }
    }
    Ok(filter)
}

fn next_argument<'a>(
    words: &mut impl Iterator<Item = &'a str>,
    word: &str,
    expected: &'static str,
) -> Result<&'a str, FilterError> {
    words.next().ok_or_else(|| FilterError::Missing { word: word.to_owned(), expected })
}

fn parse_argument<'a, T: FromStr>(
    words: &mut impl Iterator<Item = &'a str>,
    word: &str,
    expected: &'static str,
) -> Result<T, FilterError> {
    let argument_text = next_argument(words, word, expected)?;
    argument_text.parse().map_err(|_| invalid_value(word, argument_text, expected))
}

fn invalid_value(word: &str, found: &str, expected: &'static str) -> FilterError {
    FilterError::Value { word: word.to_owned(), found: found.to_owned(), expected }
}

#[cfg(test)]
mod tests {
    use dataplane::ids::MacAddr;

    use super::*;

    const WEB_1_PORT: PortId = PortId(7);

    fn parse_words(words: &[&str]) -> Result<Filter, FilterError> {
        parse_filter(words, &|name| (name == "web-1").then_some(WEB_1_PORT))
    }

    fn parse(text: &str) -> Result<Filter, FilterError> {
        parse_words(&[text])
    }

    #[test]
    fn each_packet_filter_condition_is_parsed() {
        let match_all = Filter::default();
        for (text, filter) in [
            ("", match_all),
            ("port web-1", Filter { port: Some(WEB_1_PORT), ..match_all }),
            (
                "mac 02:42:0a:00:09:41",
                Filter { mac: Some(MacAddr([2, 0x42, 10, 0, 9, 65])), ..match_all },
            ),
            ("host 10.0.9.65", Filter { host: Some([10, 0, 9, 65].into()), ..match_all }),
            ("host fd00::1", Filter { host: Some("fd00::1".parse().unwrap()), ..match_all }),
            ("arp", Filter { kind: Some(Kind::Arp), ..match_all }),
            ("ip and udp", Filter { kind: Some(Kind::Ipv4), protocol: Some(17), ..match_all }),
            ("tcp l4 port 443", Filter { protocol: Some(6), l4_port: Some(443), ..match_all }),
            ("icmp6 ip6", Filter { kind: Some(Kind::Ipv6), protocol: Some(58), ..match_all }),
            ("icmp", Filter { protocol: Some(1), ..match_all }),
        ] {
            assert_eq!(parse(text), Ok(filter), "{text}");
        }
        assert_eq!(parse_words(&["port", "web-1"]), parse("port web-1"));
    }

    #[test]
    fn filter_errors_name_the_expected_syntax() {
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
