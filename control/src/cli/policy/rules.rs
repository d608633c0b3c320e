//! The rules of a container or a network, from a Compose file or from the daemon.

use config::policy::{AccessRule, RuleError};
use serde::Deserialize;

use super::compose::Options;

/// The keys of an endpoint or a network that concern its rules.
#[derive(Debug, Default, Deserialize)]
pub(super) struct Rules {
    acl: Option<RuleTexts>,
    pub(super) acl_audit: Option<bool>,
    pub(super) dns_filter: Option<bool>,
}

#[derive(Debug, Deserialize)]
#[serde(untagged)]
enum RuleTexts {
    One(String),
    Several(Vec<String>),
}

impl Rules {
    pub(super) const fn has_acl(&self) -> bool {
        self.acl.is_some()
    }

    /// The `acl` of driver options, as it is written.
    pub(super) fn text(&self) -> &str {
        if let Some(RuleTexts::One(text)) = &self.acl { text } else { "" }
    }

    pub(super) fn of_options(options: &Options) -> Self {
        let flag = |key: &str| {
            let value = options.get(key)?.to_ascii_lowercase();
            Some(["true", "1"].contains(&value.as_str()))
        };
        Self {
            acl: options.get("acl").cloned().map(RuleTexts::One),
            acl_audit: flag("acl_audit"),
            dns_filter: flag("dns_filter"),
        }
    }

    /// Describes the first way in which `enforced` differs from these declared rules.
    pub(super) fn difference(&self, enforced: &Self) -> Option<String> {
        let (ours, theirs) = match (self.parse(), enforced.parse()) {
            (Ok(ours), Ok(theirs)) => (ours, theirs),
            (Err(error), _) | (_, Err(error)) => {
                return Some(format!("a rule is invalid: {error}"));
            }
        };
        let describe = |rule: Option<&AccessRule>| match rule {
            Some(rule) => format!("`{rule}`"),
            None => "missing".to_owned(),
        };
        if let Some(index) =
            (0..ours.len().max(theirs.len())).find(|&n| ours.get(n) != theirs.get(n))
        {
            let [ours, theirs] = [&ours, &theirs].map(|rules| describe(rules.get(index)));
            return Some(format!(
                "rule {} is {ours} in the file, and {theirs} in heddle",
                index + 1
            ));
        }
        let flags = [
            ("acl_audit", self.acl_audit, enforced.acl_audit),
            ("dns_filter", self.dns_filter, enforced.dns_filter),
        ];
        let (key, ..) = flags.into_iter().find(|(_, ours, theirs)| ours != theirs)?;
        Some(format!("`{key}` is not as in the file"))
    }

    pub(super) fn parse(&self) -> Result<Vec<AccessRule>, RuleError> {
        let texts = match &self.acl {
            None => &[][..],
            Some(RuleTexts::One(text)) => std::slice::from_ref(text),
            Some(RuleTexts::Several(texts)) => texts,
        };
        let lists = texts.iter().map(|text| AccessRule::parse_list(text));
        Ok(lists.collect::<Result<Vec<_>, _>>()?.concat())
    }
}
