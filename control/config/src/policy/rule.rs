//! The grammar of access rules, such as `deny tcp to any port 25`.

use std::fmt;
use std::ops::RangeInclusive;
use std::str::FromStr;

use dataplane::wire::protocol;
use thiserror::Error;

use super::released::BadRule;
use super::subject::Subject;

/// An access rule. A field that is `None` matches everything.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct AccessRule {
    /// Whether matching flows are allowed.
    pub allows: bool,
    /// The IP protocol. ICMP includes ICMPv6.
    pub protocol: Option<u8>,
    /// The initiator.
    pub from: Option<Subject>,
    /// The responder.
    pub to: Option<Subject>,
    /// The responder's ports.
    pub ports: Option<RangeInclusive<u16>>,
}

/// A mistake in an access rule.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum RuleError {
    /// The words do not form a rule.
    #[error(transparent)]
    Syntax(#[from] BadRule),
    /// A source or destination, and why it is invalid.
    #[error("`{0}`: {1}")]
    Subject(String, &'static str),
}

/// IP protocol numbers by name. The first three entries must be the protocols that have ports.
pub(crate) const PROTOCOLS: &[(&str, u8)] = &[
    ("tcp", protocol::TCP),
    ("udp", protocol::UDP),
    ("sctp", protocol::SCTP),
    ("icmp", protocol::ICMP),
    ("icmpv6", protocol::ICMP),
];

/// An IP protocol as a rule spells it.
pub fn protocol_word(number: u8) -> String {
    let entry = PROTOCOLS.iter().find(|(_, other)| *other == number);
    entry.map_or_else(|| number.to_string(), |(name, _)| (*name).to_owned())
}

impl AccessRule {
    /// Parses at least one rule. A further one begins after a semicolon, or with a line's `allow`
    /// or `deny`.
    pub fn parse_list(text: &str) -> Result<Vec<Self>, RuleError> {
        let mut rules: Vec<String> = Vec::new();
        for part in text.split(';') {
            for (index, line) in part.trim().lines().enumerate() {
                let first_word = line.split_whitespace().next().unwrap_or_default();
                let has_verdict =
                    ["allow", "deny"].iter().any(|word| word.eq_ignore_ascii_case(first_word));
                match rules.last_mut() {
                    Some(rule) if index > 0 && !has_verdict => rule.extend([" ", line]),
                    _ => rules.push(line.to_owned()),
                }
            }
        }
        if rules.is_empty() {
            return Err(BadRule::Verdict(text.trim().to_owned()).into());
        }
        rules.iter().map(|rule| rule.parse()).collect()
    }

    /// Its source and its destination, as far as it has them.
    pub fn subjects(&self) -> impl Iterator<Item = &Subject> {
        self.from.iter().chain(&self.to)
    }
}

impl FromStr for AccessRule {
    type Err = RuleError;

    fn from_str(text: &str) -> Result<Self, RuleError> {
        let mut words = text.split_whitespace().peekable();
        let allows = match words.next() {
            Some(word) if word.eq_ignore_ascii_case("allow") => true,
            Some(word) if word.eq_ignore_ascii_case("deny") => false,
            first_word => {
                return Err(BadRule::Verdict(first_word.unwrap_or_default().to_owned()).into());
            }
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
                return Err(BadRule::Twice(key).into());
            }
            seen_keys.push(key);
            let value = words.next().ok_or(BadRule::Missing(key))?;
            match key {
                "from" => rule.from = Some(value.parse()?),
                "to" => rule.to = Some(value.parse()?),
                _ => rule.ports = Some(parse_ports(value)?),
            }
        }
        let has_ports = matches!(protocol, Some(protocol::TCP | protocol::UDP | protocol::SCTP));
        if rule.ports.is_some() && !has_ports {
            return Err(BadRule::NoPorts(protocol_word.unwrap_or("any").to_owned()).into());
        }
        if rule.from.is_some()
            && let Some(domain) =
                rule.subjects().find(|subject| matches!(subject, Subject::Domain(..)))
        {
            let reason = "a domain is a destination of the endpoint that resolves it, so its rule has no `from`";
            return Err(RuleError::Subject(domain.to_string(), reason));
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

fn parse_ports(word: &str) -> Result<RangeInclusive<u16>, BadRule> {
    let (first, last) = word.split_once('-').unwrap_or((word, word));
    let range = first.parse().ok().zip(last.parse().ok()).map(|(first, last)| first..=last);
    let range = range.filter(|range| *range.start() > 0 && !range.is_empty());
    range.ok_or_else(|| BadRule::Port(word.to_owned()))
}

/// Formats the rule in canonical form, which parses back to the same rule.
impl fmt::Display for AccessRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.allows { "allow" } else { "deny" })?;
        match self.protocol {
            Some(number) => write!(f, " {}", protocol_word(number))?,
            None => f.write_str(" any")?,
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
