//! An access rule, such as `deny tcp to any port 25`, and its canonical form.

use std::fmt;
use std::ops::RangeInclusive;
use std::str::FromStr;

use dataplane::wire::protocol;
use ipnet::IpNet;
use thiserror::Error;

use super::MAX_RULES;
use super::statement::Statement;
use super::subject::Subject;

/// An access rule. A field that is `None` matches everything.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AccessRule {
    /// Whether matching flows are allowed.
    pub allows: bool,
    /// Whether the sender of a denied packet gets a TCP reset or an ICMP error.
    pub rejects: bool,
    /// `in` or `out`.
    pub direction: Option<Direction>,
    /// The IP protocol. ICMP includes ICMPv6.
    pub protocol: Option<u8>,
    /// The initiator.
    pub from: Option<Subject>,
    /// The responder.
    pub to: Option<Subject>,
    /// The responder's ports.
    pub ports: Option<RangeInclusive<u16>>,
}

/// Which end initiates a flow, as seen from the endpoint that applies a rule.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Direction {
    /// The other end.
    In,
    /// The endpoint.
    Out,
}

impl Direction {
    pub(super) const fn word(self) -> &'static str {
        match self {
            Self::In => "in",
            Self::Out => "out",
        }
    }

    pub(super) fn parse(word: &str) -> Option<Self> {
        [Self::In, Self::Out].into_iter().find(|found| found.word().eq_ignore_ascii_case(word))
    }
}

/// A syntax error in an access rule.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum BadRule {
    #[error("a rule must begin with `allow`, `deny` or `reject`, not `{0}`")]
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

/// A mistake in an access rule.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum RuleError {
    /// The words do not form a rule.
    #[error(transparent)]
    Syntax(#[from] BadRule),
    /// A source or destination, and why it is invalid.
    #[error("`{0}`: {1}")]
    Subject(String, &'static str),
    /// A URL stands in place of a destination.
    #[error("`{url}` is a URL, and a rule has no scheme or path: write `{rule}` after the verdict")]
    Url {
        /// The URL.
        url: String,
        /// The protocol, destination and port of its server.
        rule: String,
    },
    /// The text stands for more rules than this.
    #[error("these are more than {0} rules, with one for each combination of a rule's lists")]
    TooMany(usize),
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
    /// Parses at least one rule. A further one begins after a semicolon, or with a line's
    /// verdict. A rule with lists yields one for each combination.
    pub fn parse_list(text: &str) -> Result<Vec<Self>, RuleError> {
        let statements = Statement::parse_list(text)?;
        if statements.iter().map(Statement::rule_count).fold(0, usize::saturating_add) > MAX_RULES {
            return Err(RuleError::TooMany(MAX_RULES));
        }
        Ok(statements.iter().flat_map(Statement::rules).collect())
    }

    /// The direction of the flows that it matches. Unless it states one, only an endpoint's rule
    /// has one: the end that it omits is the endpoint.
    pub fn effective_direction(&self, is_of_endpoint: bool) -> Option<Direction> {
        let implied = match (&self.from, &self.to) {
            (None, Some(_)) => Some(Direction::Out),
            (Some(_), None) => Some(Direction::In),
            _ => None,
        };
        self.direction.or(implied.filter(|_| is_of_endpoint))
    }

    /// Whether it allows or denies by addresses and plain names alone.
    pub(super) fn is_basic(&self) -> bool {
        !self.rejects && self.direction.is_none() && self.subjects().all(Subject::is_basic)
    }

    /// Whether it matches every flow, as `deny any` does.
    pub const fn is_unconditional(&self) -> bool {
        matches!(self, Self { direction: None, protocol: None, from: None, to: None, .. })
    }

    /// Whether it allows all that another rule of the same endpoint matches, judging by their text.
    pub fn covers_text(&self, other: &Self) -> bool {
        let has_ports = self.ports.as_ref().is_none_or(|own| {
            let ports = other.ports.as_ref();
            ports.is_some_and(|ports| own.contains(ports.start()) && own.contains(ports.end()))
        });
        let has_subject = |own: &Option<Subject>, other: &Option<Subject>| {
            own == other || own.as_ref().is_none_or(|own| *own == Subject::Any)
        };
        let direction = self.effective_direction(true);
        self.allows
            && has_ports
            && self.protocol.is_none_or(|protocol| other.protocol == Some(protocol))
            && direction.is_none_or(|own| other.effective_direction(true) == Some(own))
            && has_subject(&self.from, &other.from)
            && has_subject(&self.to, &other.to)
    }

    /// Its source and its destination, as far as it has them.
    pub fn subjects(&self) -> impl Iterator<Item = &Subject> {
        self.from.iter().chain(&self.to)
    }
}

/// Parses exactly one rule, so a port needs a protocol.
impl FromStr for AccessRule {
    type Err = RuleError;

    fn from_str(text: &str) -> Result<Self, RuleError> {
        let statement = Statement::parse(text)?;
        if statement.has_bare_ports() {
            return Err(BadRule::NoPorts("any".to_owned()).into());
        }
        let rules = if statement.rule_count() == 1 { statement.rules() } else { Vec::new() };
        rules.into_iter().next().ok_or(RuleError::TooMany(1))
    }
}

/// Formats the rule in canonical form, which parses back to the same rule.
impl fmt::Display for AccessRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let denial = if self.rejects { "reject" } else { "deny" };
        f.write_str(if self.allows { "allow" } else { denial })?;
        if let Some(direction) = self.direction {
            write!(f, " {}", direction.word())?;
        }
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
            let rule: AccessRule = text.parse().unwrap();
            assert_eq!(rule.to_string(), canonical);
            assert_eq!(canonical.parse(), Ok(rule));
        }
    }

    #[test]
    fn malformed_acl_rules_get_specific_errors() {
        let error = |text: &str| match text.parse::<AccessRule>() {
            Err(RuleError::Syntax(error)) => error,
            other => panic!("{text}: {other:?}"),
        };
        assert_eq!(error("permit any"), BadRule::Verdict("permit".to_owned()));
        assert_eq!(error(""), BadRule::Verdict(String::new()));
        assert_eq!(error("deny tpc"), BadRule::Word("tpc".to_owned()));
        assert_eq!(error("deny tcp at any"), BadRule::Word("at".to_owned()));
        assert_eq!(error("deny tcp to"), BadRule::Missing("to"));
        assert_eq!(error("deny from a from b"), BadRule::Twice("from"));
        assert_eq!(error("deny to a/b"), BadRule::Who("a/b".to_owned()));
        std::assert_matches!(error("deny to 10.0.9.1/24"), BadRule::Prefix(..));
        for port in ["0", "65536", "9-8", "http", "1-"] {
            assert_eq!(error(&format!("deny tcp port {port}")), BadRule::Port(port.to_owned()));
        }
        assert_eq!(error("deny icmp port 1"), BadRule::NoPorts("icmp".to_owned()));
        assert_eq!(error("deny port 1"), BadRule::NoPorts("any".to_owned()));
    }

    proptest! {
        #[test]
        fn parsing_arbitrary_text_does_not_panic(text: String) {
            let _ = text.parse::<AccessRule>();
        }
    }
}
