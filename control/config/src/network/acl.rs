//! Parser for access rules (`acl`), such as `deny tcp to any port 25`. The first rule that matches
//! a flow wins.

use std::fmt;
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::str::FromStr;

use dataplane::wire::protocol;
use ipnet::IpNet;
use thiserror::Error;

use crate::document::report::{Kind, Problem};
use crate::document::{Fields, Format, Key, values};
use crate::schema::shape::Shape;

const MAX_RULES: usize = 10_000;

/// An access rule. A field that is `None` matches everything.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Rule {
    /// Whether matching flows are allowed.
    pub allows: bool,
    /// The IP protocol. ICMP includes ICMPv6.
    pub protocol: Option<u8>,
    /// The side that opens the flow.
    pub from: Option<RuleTarget>,
    /// The side that accepts the flow.
    pub to: Option<RuleTarget>,
    /// The destination ports.
    pub ports: Option<RangeInclusive<u16>>,
}

/// The source or destination that a rule matches.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum RuleTarget {
    /// Any address. In an endpoint's rule, `from any` and `to any` also select the direction, which an omitted `from` or `to` does not.
    Any,
    /// The addresses of a prefix.
    Prefix(IpNet),
    /// All addresses of the named endpoint, service or network.
    Name(String),
}

/// A syntax error in an access rule.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum BadRule {
    #[error("a rule must begin with `allow` or `deny`, not `{0}`")]
    Verdict(String),
    #[error("`{0}` is neither a protocol nor `from`, `to` or `port`")]
    Word(String),
    #[error("`{0}` appears twice")]
    Twice(&'static str),
    #[error("`{0}` needs a value")]
    Missing(&'static str),
    #[error("`{0}` is neither an address, a prefix nor a name")]
    Who(String),
    #[error("{0} has host bits set; did you mean {1}?")]
    Prefix(IpNet, IpNet),
    #[error("`{0}` is neither a port from 1 to 65535 nor a range such as 8000-8099")]
    Port(String),
    #[error("`{0}` has no ports: `port` applies only to tcp, udp and sctp")]
    NoPorts(String),
}

/// IP protocol numbers by name. The first three entries must be the protocols that have ports.
pub(crate) const PROTOCOLS: &[(&str, u8)] = &[
    ("tcp", protocol::TCP),
    ("udp", protocol::UDP),
    ("sctp", protocol::SCTP),
    ("icmp", protocol::ICMP),
    ("icmpv6", protocol::ICMP),
];

pub(crate) const RULE: Format<Rule> = Format::new(
    Shape::text(
        "an access rule",
        "deny tcp to any port 25",
        "^ *([Aa][Ll]{2}[Oo][Ww]|[Dd][Ee][Nn][Yy])( +[0-9A-Za-z_.:/-]+)* *$",
    ),
    |node| values::parse(node, "a rule such as \"deny tcp to any port 25\""),
);

/// Reads the key `acl`; `None` if it is absent. An endpoint's rule may have `from` or `to` but not both, since the endpoint itself is the
/// other side of the flow.
pub(crate) fn read(
    fields: &mut Fields<'_>,
    key: Key<Rule>,
    is_endpoint: bool,
) -> Option<Vec<Rule>> {
    let name = key.spec.name;
    fields.node(name)?;
    let rules = fields.list_with_paths(key);
    fields.check_length(name, rules.len(), MAX_RULES, " rules");
    let names_both_ends = |rule: &Rule| rule.from.is_some() && rule.to.is_some();
    if let Some((path, rule)) = rules.iter().find(|(_, rule)| is_endpoint && names_both_ends(rule))
    {
        let expected = "`from` or `to`, since the endpoint itself is the other end";
        let advice = "only a network's rules may have both";
        let found = rule.to_string();
        fields.report(Problem::new(Kind::Conflict, path.clone(), found, expected, advice));
    }
    Some(rules.into_iter().map(|(_, rule)| rule).collect())
}

impl Rule {
    /// The object names that the rule refers to.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        [&self.from, &self.to].into_iter().filter_map(|target| match target {
            Some(RuleTarget::Name(name)) => Some(&**name),
            _ => None,
        })
    }
}

impl FromStr for Rule {
    type Err = BadRule;

    fn from_str(text: &str) -> Result<Self, BadRule> {
        let mut words = text.split_whitespace().peekable();
        let allows = match words.next() {
            Some(word) if word.eq_ignore_ascii_case("allow") => true,
            Some(word) if word.eq_ignore_ascii_case("deny") => false,
            first_word => return Err(BadRule::Verdict(first_word.unwrap_or_default().to_owned())),
        };
        let find_keyword = |word: &str| {
            ["from", "to", "port"].into_iter().find(|key| key.eq_ignore_ascii_case(word))
        };
        let protocol_word = words.next_if(|word| find_keyword(word).is_none());
        let protocol = protocol_word.map(parse_protocol).transpose()?.flatten();
        let mut rule = Self { allows, protocol, from: None, to: None, ports: None };
        let mut seen_keys = Vec::new();
        while let Some(word) = words.next() {
            let key = find_keyword(word).ok_or_else(|| BadRule::Word(word.to_owned()))?;
            if seen_keys.contains(&key) {
                return Err(BadRule::Twice(key));
            }
            seen_keys.push(key);
            let value = words.next().ok_or(BadRule::Missing(key))?;
            match key {
                "from" => rule.from = Some(parse_target(value)?),
                "to" => rule.to = Some(parse_target(value)?),
                _ => rule.ports = Some(parse_ports(value)?),
            }
        }
        let has_ports = matches!(protocol, Some(protocol::TCP | protocol::UDP | protocol::SCTP));
        if rule.ports.is_some() && !has_ports {
            return Err(BadRule::NoPorts(protocol_word.unwrap_or("any").to_owned()));
        }
        Ok(rule)
    }
}

fn parse_protocol(word: &str) -> Result<Option<u8>, BadRule> {
    if word.eq_ignore_ascii_case("any") {
        return Ok(None);
    }
    let named_protocol = PROTOCOLS.iter().find(|(name, _)| name.eq_ignore_ascii_case(word));
    let number = named_protocol.map(|(_, number)| *number).or_else(|| word.parse().ok());
    number.map(Some).ok_or_else(|| BadRule::Word(word.to_owned()))
}

fn parse_target(word: &str) -> Result<RuleTarget, BadRule> {
    if word.eq_ignore_ascii_case("any") {
        return Ok(RuleTarget::Any);
    }
    match word.parse::<IpAddr>().map(IpNet::from).or_else(|_| word.parse()) {
        Ok(prefix) if prefix == prefix.trunc() => Ok(RuleTarget::Prefix(prefix)),
        Ok(prefix) => Err(BadRule::Prefix(prefix, prefix.trunc())),
        Err(_) if values::is_name(word) => Ok(RuleTarget::Name(word.to_owned())),
        Err(_) => Err(BadRule::Who(word.to_owned())),
    }
}

fn parse_ports(word: &str) -> Result<RangeInclusive<u16>, BadRule> {
    let (first, last) = word.split_once('-').unwrap_or((word, word));
    let range = first.parse().ok().zip(last.parse().ok()).map(|(first, last)| first..=last);
    let range = range.filter(|range| *range.start() > 0 && !range.is_empty());
    range.ok_or_else(|| BadRule::Port(word.to_owned()))
}

/// Formats the rule in canonical form, which parses back to the same rule.
impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.allows { "allow" } else { "deny" })?;
        let entry = PROTOCOLS.iter().find(|(_, number)| Some(*number) == self.protocol);
        match (entry, self.protocol) {
            (Some((name, _)), _) => write!(f, " {name}")?,
            (None, Some(number)) => write!(f, " {number}")?,
            (None, None) => f.write_str(" any")?,
        }
        for (key, target) in [("from", &self.from), ("to", &self.to)] {
            target.as_ref().map_or(Ok(()), |target| write!(f, " {key} {target}"))?;
        }
        match &self.ports {
            None => Ok(()),
            Some(ports) if ports.start() == ports.end() => write!(f, " port {}", ports.start()),
            Some(ports) => write!(f, " port {}-{}", ports.start(), ports.end()),
        }
    }
}

impl fmt::Display for RuleTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Any => f.write_str("any"),
            Self::Prefix(prefix) if prefix.prefix_len() == prefix.max_prefix_len() => {
                prefix.addr().fmt(f)
            }
            Self::Prefix(prefix) => prefix.fmt(f),
            Self::Name(name) => f.write_str(name),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn acl_rules_round_trip_through_their_canonical_form() {
        for (text, canonical) in [
            ("deny tcp port 25 to any", "deny tcp to any port 25"),
            ("allow any", "allow any"),
            ("DENY Tcp To ANY PORT 25", "deny tcp to any port 25"),
            ("deny ANY from Web-1", "deny any from Web-1"),
            ("allow", "allow any"),
            ("allow  udp port 53 to 10.0.9.1", "allow udp to 10.0.9.1 port 53"),
            ("deny from web-1", "deny any from web-1"),
            (
                "allow sctp from fd00::/64 to db port 8000-8099",
                "allow sctp from fd00::/64 to db port 8000-8099",
            ),
            ("allow 47 from 10.0.0.0/8", "allow 47 from 10.0.0.0/8"),
            ("allow icmpv6", "allow icmp"),
        ] {
            let rule: Rule = text.parse().unwrap();
            assert_eq!(rule.to_string(), canonical);
            assert_eq!(canonical.parse(), Ok(rule));
        }
    }

    #[test]
    fn malformed_acl_rules_get_specific_errors() {
        let error = |text: &str| text.parse::<Rule>().unwrap_err();
        assert_eq!(error("permit any"), BadRule::Verdict("permit".to_owned()));
        assert_eq!(error(""), BadRule::Verdict(String::new()));
        assert_eq!(error("deny tpc"), BadRule::Word("tpc".to_owned()));
        assert_eq!(error("deny tcp at any"), BadRule::Word("at".to_owned()));
        assert_eq!(error("deny tcp to"), BadRule::Missing("to"));
        assert_eq!(error("deny from a from b"), BadRule::Twice("from"));
        assert_eq!(error("deny to a/b"), BadRule::Who("a/b".to_owned()));
        assert!(matches!(error("deny to 10.0.9.1/24"), BadRule::Prefix(..)));
        for port in ["0", "65536", "9-8", "http", "1-"] {
            assert_eq!(error(&format!("deny tcp port {port}")), BadRule::Port(port.to_owned()));
        }
        assert_eq!(error("deny icmp port 1"), BadRule::NoPorts("icmp".to_owned()));
        assert_eq!(error("deny port 1"), BadRule::NoPorts("any".to_owned()));
    }

    proptest! {
        #[test]
        fn parsing_arbitrary_text_does_not_panic(text: String) {
            let _ = text.parse::<Rule>();
        }
    }
}
