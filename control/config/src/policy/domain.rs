//! The DNS names that a `domain:` rule matches.

use std::fmt;

/// A name such as `example.org`; `*.example.org` for the names below it, at any depth; or `*` for
/// all names.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Domain(String);

impl Domain {
    pub(super) fn parse(text: &str) -> Result<Self, &'static str> {
        let text = text.strip_suffix('.').unwrap_or(text).to_ascii_lowercase();
        let name = text.strip_prefix("*.").unwrap_or(&text);
        if text == "*" {
            Ok(Self(text))
        } else if name.contains('*') {
            Err("`*` must be the whole first label, as in domain:*.example.org")
        } else if !name.is_ascii() {
            Err("write an international name in its xn-- form")
        } else if name.parse::<std::net::IpAddr>().is_ok() {
            Err("write an address without `domain:`")
        } else if Self::is_name(name) {
            Ok(Self(text))
        } else {
            Err("a domain has letters, digits, `-`, `_` and dots, and no scheme, port or path")
        }
    }

    /// Whether `text` is a DNS name that a rule can have.
    pub fn is_name(text: &str) -> bool {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"_-".contains(&byte);
        let is_label =
            |label: &str| (1..=63).contains(&label.len()) && label.bytes().all(is_allowed);
        text.len() <= 253 && text.split('.').all(is_label)
    }

    /// Whether it matches a name that is in lower case, and has no final dot.
    pub fn matches(&self, name: &str) -> bool {
        match self.0.strip_prefix('*') {
            Some(suffix) => name.ends_with(suffix),
            None => name == self.0,
        }
    }

    /// A hash that is the same in every process.
    pub fn id(&self) -> u64 {
        base::hash::fnv1a(self.0.bytes())
    }
}

impl fmt::Display for Domain {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}
