//! Settings that parse, and that heddle cannot enforce as they are written.
//!
//! Every way in refuses a flaw. A host that already has one, in its file or in a stored object,
//! still starts. It enforces a stricter setting where there is one, and its status names the flaw.

mod settings;

use std::fmt::Display;

use crate::document::Path;
use crate::document::report::{Kind, Problem};
use crate::network::NetworkConfig;
use crate::policy::{AccessRule, Direction, Policy, Scope, Subject, Zone};
pub use settings::{KeyFlaw, Surroundings};

/// The names that people write for a class of addresses, and the subjects that they mean.
const CLASSES: [(&str, &str); 7] = [
    ("all", "any"),
    ("anywhere", "any"),
    ("host", "@host"),
    ("internet", "@internet"),
    ("lan", "@private"),
    ("localhost", "@host"),
    ("private", "@private"),
];

/// Why a setting is refused.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Flaw {
    /// The setting, and what is wrong with it.
    pub found: String,
    /// What is expected in its place.
    pub expected: &'static str,
    /// The spelling that works.
    pub advice: String,
}

/// A rule's flaw, with the rule that is enforced in its place.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FlawedRule {
    /// Why the rule is refused.
    pub flaw: Flaw,
    /// A rule that allows no more than any reading of the written one.
    pub fallback: AccessRule,
}

impl Flaw {
    /// The flaw of an overlay that has a static peer and no `vni`. Each host would number its
    /// networks in its own order, and so could join the wrong ones.
    pub fn missing_vni(network: &str, peer: &str) -> Self {
        Self {
            found: format!("the static peer `{peer}` in network `{network}` without a `vni`"),
            expected: "a `vni`, since each host would otherwise choose its own",
            advice: format!(
                "set the same `vni` on every host; `heddle network inspect {network}` shows the \
                 number in use"
            ),
        }
    }

    /// The error for the key at `path`.
    pub fn at(self, path: Path) -> Problem {
        let Self { found, expected, advice } = self;
        let sentence = format!("it would have {found}, but needs {expected}");
        Problem::new(Kind::BadValue, path, found, expected, advice).with_sentence(sentence)
    }
}

/// A list of rules, with what its flaws depend on.
pub struct RuleContext<'a> {
    /// The policy that has the rules.
    pub policy: &'a Policy,
    /// The network that has the policy; `None` for an endpoint's own.
    pub network: Option<&'a NetworkConfig>,
    /// Whether an object that the rules can name has a name.
    pub has_name: &'a dyn Fn(&str) -> bool,
}

impl RuleContext<'_> {
    /// The first flaw of one of the policy's rules.
    pub fn flaw_of(&self, rule: &AccessRule) -> Option<FlawedRule> {
        self.misspelt_subject(rule).or_else(|| self.missing_direction(rule))
    }

    /// A misspelt subject matches nothing. Its fallback in a `deny` matches every address.
    fn misspelt_subject(&self, rule: &AccessRule) -> Option<FlawedRule> {
        let (subject, advice) =
            rule.subjects().find_map(|subject| Some((subject, self.respelling(rule, subject)?)))?;
        let mut fallback = rule.clone();
        for subject in [&mut fallback.from, &mut fallback.to].into_iter().flatten() {
            if !rule.allows && self.respelling(rule, subject).is_some() {
                *subject = Subject::Any;
            }
        }
        let found = format!("`{subject}` in `{rule}`, which names nothing");
        let expected = "an address, a zone, a domain, or the name of an endpoint";
        Some(FlawedRule { flaw: Flaw { found, expected, advice }, fallback })
    }

    /// What to write for a subject that is spelt like an address or, in a `deny`, like a zone or a
    /// domain. Any other name may be that of an endpoint which comes later.
    fn respelling(&self, rule: &AccessRule, subject: &Subject) -> Option<String> {
        const ADDRESS: &str = "write four numbers up to 255 without leading zeroes, or a prefix";
        let name = match subject {
            Subject::Name(name) => name,
            Subject::Domain(domain, _) => {
                return looks_like_address(&domain.to_string())
                    .then(|| format!("{ADDRESS}, without `domain:`"));
            }
            _ => return None,
        };
        let kind = if self.policy.scope == Scope::Endpoint { "container" } else { "service" };
        let or_later = |meant: &dyn Display| {
            format!("write `{meant}`, or `{kind}:{name}` for an endpoint that comes later")
        };
        let is_number = name.bytes().all(|byte| byte.is_ascii_digit());
        let advice = match subject.resembled_class() {
            _ if looks_like_address(name) => ADDRESS.to_owned(),
            _ if rule.allows => return None,
            Some(class) => or_later(&class),
            None if is_number => or_later(&format_args!("any port {name}")),
            None if !name.contains('.') => return None,
            None if name.starts_with(|first: char| first.is_ascii_digit()) => {
                format!("{ADDRESS}; for a domain, `domain:{name}`")
            }
            None if rule.to.as_ref() == Some(subject) => or_later(&format_args!("domain:{name}")),
            None => format!(
                "write the client's address, or `{kind}:{name}` for an endpoint that comes later"
            ),
        };
        (!(self.has_name)(name)).then_some(advice)
    }

    /// In a network's `allow`, a single subject that includes the network's own endpoints also
    /// matches their end of every flow. The fallback has the direction that the same words have
    /// on an endpoint.
    fn missing_direction(&self, rule: &AccessRule) -> Option<FlawedRule> {
        let network = self.network.filter(|_| rule.allows && rule.direction.is_none())?;
        let direction = rule.effective_direction(true)?;
        let includes_endpoints = match rule.subjects().next()? {
            Subject::Any | Subject::Zone(Zone::Private) => true,
            Subject::Prefix(prefix) => {
                prefix.prefix_len() == 0
                    || network.subnets.iter().any(|subnet| prefix.contains(&subnet.prefix))
            }
            Subject::Name(name) => self.policy.scope == Scope::Endpoint && *name == network.name,
            _ => false,
        };
        if !includes_endpoints {
            return None;
        }
        let (other_way, other_end) = match direction {
            Direction::In => ("outgoing", "to"),
            Direction::Out => ("incoming", "from"),
        };
        let fallback = AccessRule { direction: Some(direction), ..rule.clone() };
        let flaw = Flaw {
            found: format!("`{rule}`, which in a network also allows {other_way} connections"),
            expected: "`in`, `out`, or both `from` and `to`",
            advice: format!("write `{fallback}`, or name the other end with `{other_end}`"),
        };
        Some(FlawedRule { flaw, fallback })
    }
}

impl Subject {
    /// The class of addresses that a plain name is spelt like, as a rule has to write it.
    pub fn resembled_class(&self) -> Option<&'static str> {
        let Self::Name(name) = self else { return None };
        CLASSES.iter().find(|(word, _)| word.eq_ignore_ascii_case(name)).map(|(_, class)| *class)
    }
}

/// Whether a name is a mistyped IPv4 address, or a range of addresses.
fn looks_like_address(name: &str) -> bool {
    name.contains('.') && name.bytes().all(|byte| byte.is_ascii_digit() || b".-".contains(&byte))
}
