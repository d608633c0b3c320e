//! Parser for access rules (`acl`), such as `deny tcp to any port 25`. The first rule that matches
//! a flow wins.

use std::fmt;
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::str::FromStr;

use dataplane::wire::protocol;
use ipnet::IpNet;
use thiserror::Error;

use crate::document::fields::Fields;
use crate::document::report::{Kind, Problem};
use crate::document::values;

/// Maximum number of rules in one list.
const MAX_RULES: usize = 10_000;

/// One rule: what is `None` may be anything, and is not said.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Rule {
    /// Whether what meets it is allowed.
    pub allows: bool,
    /// The transport protocol; ICMP is also that of IPv6.
    pub protocol: Option<u8>,
    /// Who begins the flow.
    pub from: Option<RuleTarget>,
    /// With whom.
    pub to: Option<RuleTarget>,
    /// At which ports.
    pub ports: Option<RangeInclusive<u16>>,
}

/// The source or destination that a rule matches.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum RuleTarget {
    /// Everybody: that the word is there says who begins the flow.
    Any,
    /// Who has one of these addresses.
    Prefix(IpNet),
    /// An endpoint, a service or a network, whatever addresses it has.
    Name(String),
}

/// A text that is no rule.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum BadRule {
    /// It begins with another word.
    #[error("a rule must begin with `allow` or `deny`, not `{0}`")]
    Verdict(String),
    /// Something follows that is not understood there.
    #[error("`{0}` is neither a protocol nor `from`, `to` or `port`")]
    Word(String),
    /// The same is said twice.
    #[error("`{0}` appears twice")]
    Twice(&'static str),
    /// Nothing follows it.
    #[error("`{0}` needs a value")]
    Missing(&'static str),
    /// No address, prefix or name.
    #[error("`{0}` is neither an address, a prefix nor a name")]
    Who(String),
    /// A prefix that is somebody's address, too.
    #[error("{0} has host bits set; did you mean {1}?")]
    Prefix(IpNet, IpNet),
    /// No port, or no range of them.
    #[error("`{0}` is neither a port from 1 to 65535 nor a range such as 8000-8099")]
    Port(String),
    /// Ports of a protocol that has none.
    #[error("`{0}` has no ports: `port` applies only to tcp, udp and sctp")]
    NoPorts(String),
}

/// IP protocols by name. The first three have ports.
pub(crate) const PROTOCOLS: &[(&str, u8)] = &[
    ("tcp", protocol::TCP),
    ("udp", protocol::UDP),
    ("sctp", protocol::SCTP),
    ("icmp", protocol::ICMP),
    ("icmpv6", protocol::ICMP),
];

/// Reads the key `acl`; `None` if there is none, and everything is allowed. Rules of an endpoint say only who is at the
/// other end.
pub(crate) fn read(fields: &mut Fields<'_>, of_endpoint: bool) -> Option<Vec<Rule>> {
    if !fields.has("acl") {
        return None;
    }
    let rules = fields.list("acl", values::parsed("a rule such as \"deny tcp to any port 25\""));
    if rules.len() > MAX_RULES {
        let (path, found) = (fields.path("acl"), rules.len().to_string());
        let expected = format!("at most {MAX_RULES} rules");
        fields.problem(Problem::new(Kind::BadValue, path, found, expected, ""));
    }
    let has_both = |rule: &Rule| rule.from.is_some() && rule.to.is_some();
    let both = rules.iter().find(|(_, rule)| of_endpoint && has_both(rule));
    if let Some((path, rule)) = both {
        let expected = "`from` or `to`, since the endpoint itself is the other end";
        let advice = "only a network's rules may have both";
        let problem =
            Problem::new(Kind::Conflict, path.clone(), rule.to_string(), expected, advice);
        fields.problem(problem);
    }
    Some(rules.into_iter().map(|(_, rule)| rule).collect())
}

impl Rule {
    /// The names in it.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        [&self.from, &self.to].into_iter().filter_map(|who| match who {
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
            other => return Err(BadRule::Verdict(other.unwrap_or_default().to_owned())),
        };
        let keyword = |word: &str| {
            ["from", "to", "port"].into_iter().find(|key| key.eq_ignore_ascii_case(word))
        };
        let first = words.next_if(|word| keyword(word).is_none());
        let protocol = first.map(read_protocol).transpose()?.flatten();
        let mut rule = Self { allows, protocol, from: None, to: None, ports: None };
        let mut seen = Vec::new();
        while let Some(word) = words.next() {
            let key = keyword(word).ok_or_else(|| BadRule::Word(word.to_owned()))?;
            if seen.contains(&key) {
                return Err(BadRule::Twice(key));
            }
            seen.push(key);
            let value = words.next().ok_or(BadRule::Missing(key))?;
            match key {
                "from" => rule.from = Some(read_who(value)?),
                "to" => rule.to = Some(read_who(value)?),
                _ => rule.ports = Some(read_ports(value)?),
            }
        }
        let has_ports = [protocol::TCP, protocol::UDP, protocol::SCTP].map(Some);
        match first {
            Some(word) if rule.ports.is_some() && !has_ports.contains(&protocol) => {
                Err(BadRule::NoPorts(word.to_owned()))
            }
            None if rule.ports.is_some() => Err(BadRule::NoPorts("any".to_owned())),
            _ => Ok(rule),
        }
    }
}

fn read_protocol(word: &str) -> Result<Option<u8>, BadRule> {
    if word.eq_ignore_ascii_case("any") {
        return Ok(None);
    }
    let known = PROTOCOLS
        .iter()
        .find(|(name, _)| name.eq_ignore_ascii_case(word))
        .map(|(_, number)| *number);
    let number = known.or_else(|| word.parse().ok());
    number.map(Some).ok_or_else(|| BadRule::Word(word.to_owned()))
}

fn read_who(word: &str) -> Result<RuleTarget, BadRule> {
    if word.eq_ignore_ascii_case("any") {
        return Ok(RuleTarget::Any);
    }
    if let Ok(address) = word.parse::<IpAddr>() {
        return Ok(RuleTarget::Prefix(address.into()));
    }
    if let Ok(prefix) = word.parse::<IpNet>() {
        let (whole, prefix) = (prefix, prefix.trunc());
        let fits = whole == prefix;
        return fits.then_some(RuleTarget::Prefix(prefix)).ok_or(BadRule::Prefix(whole, prefix));
    }
    let name = values::is_name(word).then(|| RuleTarget::Name(word.to_owned()));
    name.ok_or_else(|| BadRule::Who(word.to_owned()))
}

fn read_ports(word: &str) -> Result<RangeInclusive<u16>, BadRule> {
    let (first, last) = word.split_once('-').unwrap_or((word, word));
    let range = first.parse().ok().zip(last.parse().ok()).map(|(first, last)| first..=last);
    let range = range.filter(|range| *range.start() > 0 && !range.is_empty());
    range.ok_or_else(|| BadRule::Port(word.to_owned()))
}

/// As it is read.
impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.allows { "allow" } else { "deny" })?;
        match self.protocol {
            None => f.write_str(" any")?,
            Some(protocol) => match PROTOCOLS.iter().find(|(_, number)| *number == protocol) {
                Some((name, _)) => write!(f, " {name}")?,
                None => write!(f, " {protocol}")?,
            },
        }
        for (key, who) in [("from", &self.from), ("to", &self.to)] {
            who.as_ref().map_or(Ok(()), |who| write!(f, " {key} {who}"))?;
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
    fn rules_are_read_as_they_are_written() {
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
    fn what_is_wrong_with_a_rule_is_said() {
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
        fn no_text_panics(text: String) {
            let _ = text.parse::<Rule>();
        }
    }
}
