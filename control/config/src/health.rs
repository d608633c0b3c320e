//! A service's `health` table: health checks of its backends.

use std::ops::RangeInclusive;

use serde_json::{Value, json};

use super::document::Node;
use super::fields::Fields;
use super::report::{Kind, Problem};
use super::units::Interval;
use super::values::{self, Mismatch};

/// Less would be asked more often than it can answer, or never come to an end.
const INTERVALS: RangeInclusive<Interval> = Interval::from_millis(100)..=Interval::from_secs(3600);
/// Many servers reject a longer request line.
const MAX_PATH_BYTES: usize = 1024;

/// When a backend counts as up, and when as down.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Health {
    /// What it is asked.
    pub check: Check,
    /// From one question to the next.
    pub interval: Interval,
    /// How long an answer may take.
    pub timeout: Interval,
    /// Good answers in a row after which one that was down is up.
    pub rise: u32,
    /// Bad ones after which one that was up is down.
    pub fall: u32,
    /// The port that is asked, if it is not the one that serves.
    pub port: Option<u16>,
}

/// What a backend is asked.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Check {
    /// To accept a connection.
    Tcp,
    /// Not to refuse a datagram.
    Udp,
    /// To answer a request for this path with a status of 2xx or 3xx.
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
        let word = fields.required("check", "one of tcp, udp, http", values::choice(words, &[]));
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
        let check = match self.check {
            Check::Tcp => "tcp",
            Check::Udp => "udp",
            Check::Http(_) => "http",
        };
        let mut json = json!({
            "check": check,
            "interval": self.interval.to_string(),
            "timeout": self.timeout.to_string(),
            "rise": self.rise,
            "fall": self.fall,
        });
        if let Check::Http(path) = &self.check {
            json["path"] = path.as_str().into();
        }
        if let Some(port) = self.port {
            json["port"] = port.into();
        }
        json
    }
}

fn interval(node: &Node) -> Result<Interval, Mismatch> {
    let interval: Interval = values::parsed("a duration such as \"2s\"")(node)?;
    let expected = || format!("a duration from {} to {}", INTERVALS.start(), INTERVALS.end());
    INTERVALS.contains(&interval).then_some(interval).ok_or_else(|| Mismatch::value(expected(), ""))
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
