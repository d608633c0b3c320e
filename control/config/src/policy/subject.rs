//! The sources and destinations of access rules. No spelling needs a comma or an upper-case letter,
//! which Docker's `--network` does not keep.

use std::fmt::{self, Write};
use std::net::IpAddr;
use std::str::FromStr;

use ipnet::IpNet;
use percent_encoding::percent_decode_str;

use super::domain::Domain;
use super::rule::{BadRule, RuleError};
use crate::container::{is_engine_name, label_alias};
use crate::document::values::is_name;

/// The source or destination that a rule matches.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Subject {
    /// Any address. In an endpoint's rule, `from any` and `to any` also select the direction.
    Any,
    /// The addresses of a prefix.
    Prefix(IpNet),
    /// A plain name, whose meaning depends on the [`Scope`](super::Scope).
    Name(String),
    /// `@host`, `@private` or `@internet`.
    Zone(Zone),
    /// Containers, on any host.
    Containers(Selection),
    /// `domain:NAME[@ADDRESSES]`: what the endpoint has resolved these names to, as far as it is in
    /// a zone, a prefix or `any`.
    Domain(Domain, Option<Box<Subject>>),
}

/// A class of addresses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Zone {
    /// The addresses of this host, with the gateways of its networks.
    Host,
    /// The addresses that are not public, and the subnets of heddle's networks.
    Private,
    /// All others.
    Internet,
}

/// A set of containers.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Selection {
    /// `service:[PROJECT/]NAME`.
    Service {
        /// `None` is the project of the endpoint that applies the rule, and an empty name is no
        /// project.
        project: Option<String>,
        /// The service's name in its project. Without a project, also a container's name or alias.
        name: String,
    },
    /// `container:NAME`.
    Container(String),
    /// `label:KEY=VALUE[+KEY=VALUE]`: the containers that have all these labels.
    Labels(Vec<(String, String)>),
}

impl Subject {
    pub(super) fn is_basic(&self) -> bool {
        matches!(self, Self::Any | Self::Prefix(_) | Self::Name(_))
    }

    fn parse_basic(word: &str) -> Result<Self, BadRule> {
        if word.eq_ignore_ascii_case("any") {
            return Ok(Self::Any);
        }
        match word.parse::<IpAddr>().map(IpNet::from).or_else(|_| word.parse()) {
            Ok(prefix) if prefix == prefix.trunc() => Ok(Self::Prefix(prefix)),
            Ok(prefix) => Err(BadRule::Prefix(prefix, prefix.trunc())),
            Err(_) if is_name(word) => Ok(Self::Name(word.to_owned())),
            Err(_) => Err(BadRule::Who(word.to_owned())),
        }
    }

    fn parse_domain(text: &str) -> Result<Self, &'static str> {
        let Some((name, addresses)) = text.split_once('@') else {
            return Ok(Self::Domain(Domain::parse(text)?, None));
        };
        let addresses = match Self::parse_basic(addresses) {
            Ok(subject @ (Self::Any | Self::Prefix(_))) => subject,
            _ => Self::Zone(
                Zone::parse(addresses)
                    .ok_or("`@` must be followed by private, host, internet, any or a prefix")?,
            ),
        };
        Ok(Self::Domain(Domain::parse(name)?, Some(Box::new(addresses))))
    }
}

impl FromStr for Subject {
    type Err = RuleError;

    fn from_str(word: &str) -> Result<Self, RuleError> {
        let (kind, value) = word.split_once(':').unwrap_or_default();
        let subject = match &*kind.to_ascii_lowercase() {
            "domain" => Self::parse_domain(value),
            "service" => Selection::parse_service(value).map(Self::Containers),
            "container" => engine_name(value).map(Selection::Container).map(Self::Containers),
            "label" => Selection::parse_labels(value).map(Self::Containers),
            _ if word.starts_with('*') => {
                Err("write `domain:` before a domain, or `any` for all addresses")
            }
            _ => match word.strip_prefix('@') {
                Some(zone) => Zone::parse(zone)
                    .map(Self::Zone)
                    .ok_or("there are only @host, @private and @internet"),
                None => return Ok(Self::parse_basic(word)?),
            },
        };
        subject.map_err(|reason| RuleError::Subject(word.to_owned(), reason))
    }
}

impl Zone {
    /// All zones. An address is described by the first that has it.
    pub const ALL: [Self; 3] = [Self::Host, Self::Private, Self::Internet];

    const fn name(self) -> &'static str {
        match self {
            Self::Host => "host",
            Self::Private => "private",
            Self::Internet => "internet",
        }
    }

    fn parse(word: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|zone| zone.name().eq_ignore_ascii_case(word))
    }
}

impl Selection {
    /// The labels that it requires, as [selectors](label_alias).
    pub fn selectors(&self) -> Vec<String> {
        let Self::Labels(labels) = self else { return Vec::new() };
        labels.iter().map(|(key, value)| label_alias(key, value)).collect()
    }

    fn parse_service(text: &str) -> Result<Self, &'static str> {
        let (project, name) = match text.split_once('/') {
            None => (None, text),
            Some(("", name)) => (Some(String::new()), name),
            Some((project, name)) => (Some(engine_name(project)?), name),
        };
        Ok(Self::Service { project, name: engine_name(name)? })
    }

    fn parse_labels(text: &str) -> Result<Self, &'static str> {
        let decode = |text| Some(percent_decode_str(text).decode_utf8().ok()?.into_owned());
        let labels = text.split('+').map(|label| {
            let (key, value) = label.split_once('=').filter(|(key, _)| !key.is_empty())?;
            decode(key).zip(decode(value))
        });
        let labels = labels.collect::<Option<_>>().filter(|_| !text.contains([',', '!']));
        labels.map(Self::Labels).ok_or("write label:KEY=VALUE, with `+` before each further label")
    }
}

fn engine_name(text: &str) -> Result<String, &'static str> {
    if is_engine_name(text) {
        Ok(text.to_owned())
    } else {
        Err("a name has letters, digits, `_`, `.` and `-`")
    }
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Any => f.write_str("any"),
            Self::Prefix(prefix) if prefix.prefix_len() == prefix.max_prefix_len() => {
                prefix.addr().fmt(f)
            }
            Self::Prefix(prefix) => prefix.fmt(f),
            Self::Name(name) => f.write_str(name),
            Self::Zone(zone) => zone.fmt(f),
            Self::Containers(selection) => selection.fmt(f),
            Self::Domain(domain, addresses) => match addresses.as_deref() {
                None => write!(f, "domain:{domain}"),
                Some(Self::Zone(zone)) => write!(f, "domain:{domain}{zone}"),
                Some(addresses) => write!(f, "domain:{domain}@{addresses}"),
            },
        }
    }
}

impl fmt::Display for Zone {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "@{}", self.name())
    }
}

impl fmt::Display for Selection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Service { project: None, name } => write!(f, "service:{name}"),
            Self::Service { project: Some(project), name } => write!(f, "service:{project}/{name}"),
            Self::Container(name) => write!(f, "container:{name}"),
            Self::Labels(labels) => {
                for (index, (key, value)) in labels.iter().enumerate() {
                    f.write_str(if index == 0 { "label:" } else { "+" })?;
                    write_escaped(f, key)?;
                    f.write_char('=')?;
                    write_escaped(f, value)?;
                }
                Ok(())
            }
        }
    }
}

fn write_escaped(f: &mut fmt::Formatter<'_>, text: &str) -> fmt::Result {
    for byte in text.bytes() {
        if byte.is_ascii_alphanumeric() || b"_.-/".contains(&byte) {
            f.write_char(byte.into())?;
        } else {
            write!(f, "%{byte:02x}")?;
        }
    }
    Ok(())
}
