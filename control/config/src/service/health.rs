//! A service's `health` table: health checks of its backends.

use std::ops::RangeInclusive;

use serde::Serialize;
use serde_json::{Value, json};

use crate::document::Node;
use crate::document::fields::Fields;
use crate::document::report::{Kind, Problem};
use crate::document::values::{self, Mismatch};
use crate::text;
use crate::units::Interval;

/// Less would be asked more often than it can answer, or never come to an end.
const INTERVALS: RangeInclusive<Interval> = Interval::from_millis(100)..=Interval::from_secs(3600);
/// Many servers reject a longer request line.
const MAX_PATH_BYTES: usize = 1024;

/// The health check of a service's backends.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Health {
    /// The type of check.
    #[serde(flatten)]
    pub check: Check,
    /// The time between checks.
    #[serde(serialize_with = "text::one")]
    pub interval: Interval,
    /// The timeout of one check.
    #[serde(serialize_with = "text::one")]
    pub timeout: Interval,
    /// Consecutive successes after which a backend that is down counts as up.
    pub rise: u32,
    /// Consecutive failures after which a backend that is up counts as down.
    pub fall: u32,
    /// The port to check, if it differs from the port that the backend serves.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
}

/// A type of health check.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(tag = "check", content = "path", rename_all = "snake_case")]
pub enum Check {
    /// Passes if a TCP connection is accepted.
    Tcp,
    /// Passes unless a UDP datagram is refused.
    Udp,
    /// Passes if a request for this path returns status 2xx or 3xx.
    Http(String),
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum CheckKind {
    Tcp,
    Udp,
    Http,
}

impl Health {
    /// Reads the table; `None` if something is wrong with it, which is noted.
    pub(crate) fn read(fields: &mut Fields<'_>) -> Option<Self> {
        let before = fields.problems();
        let words = &[("tcp", CheckKind::Tcp), ("udp", CheckKind::Udp), ("http", CheckKind::Http)];
        let word = fields.required("check", "one of tcp, udp, http", values::choice(words));
        let path = fields.optional("path", path);
        if path.is_some() && word.is_some_and(|word| word != CheckKind::Http) {
            fields.refuse("path", "with another type of check", "with check = \"http\"");
        }
        let seconds = Interval::from_secs;
        let interval = fields.optional("interval", interval).unwrap_or(seconds(2));
        let timeout = fields.optional("timeout", self::interval);
        let timeout = timeout.unwrap_or(seconds(1).min(interval));
        if timeout > interval {
            let (path, found) = (fields.path("timeout"), timeout.to_string());
            let expected = format!("at most the interval, {interval}");
            fields.problem(Problem::new(Kind::Conflict, path, found, expected, ""));
        }
        let rise = fields.optional("rise", values::integer(1..=100)).unwrap_or(2);
        let fall = fields.optional("fall", values::integer(1..=100)).unwrap_or(3);
        let port = fields.optional("port", values::port);
        let check = match word? {
            CheckKind::Tcp => Check::Tcp,
            CheckKind::Udp => Check::Udp,
            CheckKind::Http => Check::Http(path.unwrap_or_else(|| "/".to_owned())),
        };
        let health = Self { check, interval, timeout, rise, fall, port };
        (fields.problems() == before).then_some(health)
    }

    /// As the API takes it.
    pub fn to_json(&self) -> Value {
        json!(self)
    }
}

fn interval(node: &Node) -> Result<Interval, Mismatch> {
    values::duration(node, "a duration such as \"2s\"", INTERVALS)
}

/// What stands in a request line (RFC 9112, 3.2.1), without anything that would end it.
fn path(node: &Node) -> Result<String, Mismatch> {
    let path: String = values::parsed("a path such as \"/health\"")(node)?;
    let good = path.starts_with('/') && path.len() <= MAX_PATH_BYTES;
    let plain = path.bytes().all(|byte| byte.is_ascii_graphic());
    let advice = "start it with `/` and use only printable ASCII characters without spaces";
    (good && plain)
        .then_some(path)
        .ok_or_else(|| Mismatch::value("a path such as \"/health\"", advice))
}
