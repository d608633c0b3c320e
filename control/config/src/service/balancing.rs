//! A service's load-balancing policy: the algorithm (`balance`), session affinity (`affinity`),
//! conntrack timeouts (`idle`) and SNAT (`masquerade`).

use std::fmt;
use std::ops::RangeInclusive;
use std::str::FromStr;

use serde::Serialize;
use thiserror::Error;

use crate::document::Node;
use crate::document::fields::Fields;
use crate::document::values::{self, Mismatch};
use crate::schema;
use crate::text;
use crate::units::Interval;

/// How long connections are known: what the table of connections can say.
const TIMES: RangeInclusive<Interval> = Interval::from_secs(4)..=Interval::from_secs(60 * 3600);

/// How a service distributes and tracks connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize)]
pub struct BalancingPolicy {
    /// Which backend a new one gets.
    pub balance: Balance,
    /// Whether a client's next one goes where its last one went.
    #[serde(serialize_with = "text::one")]
    pub affinity: Affinity,
    /// How long they live without a packet.
    #[serde(skip_serializing_if = "Idle::is_default")]
    pub idle: Idle,
    /// Whether backends see the gateway in place of clients from outside.
    pub masquerade: bool,
}

/// Which backend a new connection gets.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Balance {
    /// The one that follows from the addresses and ports of the client and of what it asks.
    #[default]
    Maglev,
    /// The one with the fewest connections from this host.
    LeastConnections,
    /// The same as by default, of those on this host if there are any.
    LocalFirst,
}

const BALANCES: &[(&str, Balance)] = &[
    ("maglev", Balance::Maglev),
    ("least_connections", Balance::LeastConnections),
    ("local_first", Balance::LocalFirst),
];

/// How long a client's next connection goes where its last one went; `None` if it does not.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Affinity(pub Option<Interval>);

/// How long connections live without a packet, where it is not the usual time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize)]
pub struct Idle {
    /// Open ones of TCP.
    #[serde(skip_serializing_if = "Option::is_none", serialize_with = "text::optional")]
    pub tcp: Option<Interval>,
    /// Those of UDP.
    #[serde(skip_serializing_if = "Option::is_none", serialize_with = "text::optional")]
    pub udp: Option<Interval>,
}

impl BalancingPolicy {
    /// Reads a service's keys. Everything wrong with them is noted.
    pub(crate) fn read(fields: &mut Fields<'_>) -> Self {
        let balance = fields.optional("balance", values::choice(BALANCES));
        let expected = "\"none\", or \"client_ip\" with a duration, such as \"client_ip 3h\"";
        let affinity = fields.optional("affinity", values::parsed(expected));
        let idle = fields.table("idle", &schema::IDLE).map(|mut fields| Idle {
            tcp: fields.optional("tcp", time),
            udp: fields.optional("udp", time),
        });
        Self {
            balance: balance.unwrap_or_default(),
            affinity: affinity.unwrap_or_default(),
            idle: idle.unwrap_or_default(),
            masquerade: fields.optional("masquerade", values::boolean).unwrap_or(false),
        }
    }
}

impl Idle {
    fn is_default(&self) -> bool {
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
        let bad = || BadAffinity(text.to_owned());
        match text.split_once(' ') {
            None if text == "none" => Ok(Self(None)),
            // As other balancers have it.
            None if text == "client_ip" => Ok(Self(Some(Interval::from_secs(3 * 3600)))),
            Some(("client_ip", time)) => {
                let time = time.parse().ok().filter(|time| TIMES.contains(time));
                time.map(|time| Self(Some(time))).ok_or_else(bad)
            }
            _ => Err(bad()),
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

fn time(node: &Node) -> Result<Interval, Mismatch> {
    values::duration(node, "a duration such as \"2h\"", TIMES)
}
