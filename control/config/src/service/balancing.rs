//! A service's load-balancing policy: the algorithm (`balance`), session affinity (`affinity`),
//! conntrack timeouts (`idle`) and SNAT (`masquerade`).

use std::fmt;
use std::ops::RangeInclusive;
use std::str::FromStr;

use serde::Serialize;
use thiserror::Error;

use super::keys::ServiceKeys;
use crate::document::values::{self, DURATION};
use crate::document::{Fields, Format, keys, keywords, serialize_with};
use crate::schema::shape::Shape;
use crate::text;
use crate::units::Interval;

/// The valid range of idle and affinity timeouts, limited by what a conntrack entry can store.
const TIMEOUT_RANGE: RangeInclusive<Interval> =
    Interval::from_secs(4)..=Interval::from_secs(60 * 3600);

/// How a service distributes and tracks connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize)]
pub struct BalancingPolicy {
    /// The load-balancing algorithm.
    #[serde(rename = "balance")]
    pub algorithm: Algorithm,
    /// Session affinity.
    #[serde(serialize_with = "text::serialize")]
    pub affinity: Affinity,
    /// The conntrack idle timeouts.
    #[serde(skip_serializing_if = "Idle::is_default")]
    pub idle: Idle,
    /// Whether external clients are SNATed to the gateway's address.
    pub masquerade: bool,
}

/// The algorithm that selects a backend for a new connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Algorithm {
    /// A consistent hash of the source and destination addresses and ports.
    #[default]
    Maglev,
    /// The backend with the fewest connections from this host.
    LeastConnections,
    /// Maglev among the backends on this host, if there are any.
    LocalFirst,
    /// The backends in turn, each as often as its weight says.
    RoundRobin,
}

keywords!(Algorithm {
    "maglev" => Maglev,
    "least_connections" => LeastConnections,
    "local_first" => LocalFirst,
    "round_robin" => RoundRobin,
});

/// The timeout of session affinity by client address; `None` disables affinity.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Affinity(pub Option<Interval>);

pub(super) const AFFINITY: Format<Affinity> = Format::new(
    Shape::AnyOf(&[
        Shape::Keywords(&["none"]),
        Shape::text(
            "`client_ip` with an optional duration",
            "client_ip 3h",
            "^client_ip( ([0-9]+(\\.[0-9]*)? *[A-Za-zµ]+ *)+)?$",
        ),
    ]),
    |node| {
        values::parse(node, "\"none\", or \"client_ip\" with a duration, such as \"client_ip 3h\"")
    },
);

/// Conntrack idle timeouts that override the defaults.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Idle {
    /// The idle timeout of established TCP connections.
    pub tcp: Option<Interval>,
    /// The idle timeout of UDP flows.
    pub udp: Option<Interval>,
}

keys! {
    pub(super) const IDLE: "idle";
    struct IdleKeys for idle: Idle;

    /// Idle timeout of established TCP connections; 2h11m by default.
    tcp: Interval = IDLE_TIMEOUT, json: text::opt_string(idle.tcp);
    /// Idle timeout of UDP flows; by default 2m, and 30s for a single exchange.
    udp: Interval = IDLE_TIMEOUT, json: text::opt_string(idle.udp);
}

serialize_with!(Idle, IdleKeys::to_json);

const IDLE_TIMEOUT: Format<Interval> = Format::new(DURATION, |node| {
    values::parse_duration(node, "a duration such as \"2h\"", TIMEOUT_RANGE)
});

impl BalancingPolicy {
    pub(super) fn read(fields: &mut Fields<'_>) -> Self {
        Self {
            algorithm: fields.get(ServiceKeys::balance),
            affinity: fields.get(ServiceKeys::affinity),
            idle: fields.table(ServiceKeys::idle, Idle::read).unwrap_or_default(),
            masquerade: fields.get(ServiceKeys::masquerade),
        }
    }
}

impl Idle {
    fn read(fields: &mut Fields<'_>) -> Self {
        Self { tcp: fields.explicit(IdleKeys::tcp), udp: fields.explicit(IdleKeys::udp) }
    }

    pub(super) fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

/// A string that is not a valid affinity.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("`{0}` is not an affinity such as \"client_ip 3h\"")]
pub struct BadAffinity(String);

impl FromStr for Affinity {
    type Err = BadAffinity;

    fn from_str(text: &str) -> Result<Self, BadAffinity> {
        let syntax_error = || BadAffinity(text.to_owned());
        match text.split_once(' ') {
            None if text == "none" => Ok(Self(None)),
            // Three hours is the default timeout of Kubernetes' ClientIP session affinity.
            None if text == "client_ip" => Ok(Self(Some(Interval::from_secs(3 * 3600)))),
            Some(("client_ip", time)) => {
                let timeout = time.parse().ok().filter(|time| TIMEOUT_RANGE.contains(time));
                timeout.map(|time| Self(Some(time))).ok_or_else(syntax_error)
            }
            _ => Err(syntax_error()),
        }
    }
}

impl fmt::Display for Affinity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            None => f.write_str("none"),
            Some(time) => write!(f, "client_ip {time}"),
        }
    }
}
