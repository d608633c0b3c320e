//! A service's `health` table: health checks of its backends.

use serde::Serialize;
use serde_json::Value;

use crate::document::values::{self, DURATION, PORT_NUMBER};
use crate::document::{Fields, Format, integer, keys, keywords, serialize_with};
use crate::schema::shape::Shape;
use crate::units::Interval;

/// Maximum length of an HTTP check's path. Many servers reject a longer request line.
const MAX_PATH_BYTES: usize = 1024;

/// The health check of a service's backends.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Health {
    /// The type of check.
    pub check: Check,
    /// The time between checks.
    pub interval: Interval,
    /// The timeout of one check.
    pub timeout: Interval,
    /// Consecutive successes after which a backend that is down counts as up.
    pub rise: u32,
    /// Consecutive failures after which a backend that is up counts as down.
    pub fall: u32,
    /// The port to check, if it differs from the port that the backend serves.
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
pub(crate) enum CheckKind {
    Tcp,
    Udp,
    Http,
}

keywords!(CheckKind { "tcp" => Tcp, "udp" => Udp, "http" => Http });

keys! {
    pub(super) const HEALTH: "health";
    struct HealthKeys for health: Health;

    /// Type of check. tcp: the backend accepts a connection; udp: it does not refuse a datagram;
    /// http: it responds with status 2xx or 3xx.
    check: CheckKind = CheckKind::FORMAT, required: "one of tcp, udp, http",
        json: health.check.kind().keyword();
    /// Time between checks, from 100ms to 1h.
    interval: Interval = CHECK_DURATION, default: "2s", json: health.interval.to_string();
    /// Timeout of one check.
    timeout: Interval = CHECK_DURATION, default: "1s", json: health.timeout.to_string();
    /// Consecutive successful checks after which a backend is up.
    rise: u32 = integer!(1, 100), default: 2, json: health.rise;
    /// Consecutive failed checks after which a backend is down.
    fall: u32 = integer!(1, 100), default: 3, json: health.fall;
    /// Request path of an http check.
    path: String = HTTP_PATH, default: "/",
        json: if let Check::Http(path) = &health.check { Some(path) } else { None };
    /// Port to check, if it differs from the port that the backend serves.
    port: u16 = PORT_NUMBER, json: health.port;
}

serialize_with!(Health, HealthKeys::to_json);

/// The format of a health check's interval or timeout. The minimum of 100 ms gives a backend time
/// to answer before the next check.
const CHECK_DURATION: Format<Interval> = Format::new(DURATION, |node| {
    let range = Interval::from_millis(100)..=Interval::from_secs(3600);
    values::parse_duration(node, "a duration such as \"2s\"", range)
});

/// The path of an HTTP health check (RFC 9112, 3.2.1), without characters that would end the
/// request line.
const HTTP_PATH: Format<String> =
    Format::new(Shape::text("an HTTP path", "/health", "^/[!-~]*$"), |node| {
        let advice = "start it with `/` and use only printable ASCII characters without spaces";
        values::parse_string(node, "a path such as \"/health\"", advice, |path| {
            path.starts_with('/')
                && path.len() <= MAX_PATH_BYTES
                && path.bytes().all(|byte| byte.is_ascii_graphic())
        })
    });

impl Health {
    pub(super) fn read(fields: &mut Fields<'_>) -> Option<Self> {
        let kind = fields.explicit(HealthKeys::check);
        let path = fields.explicit(HealthKeys::path);
        if path.is_some() && kind.is_some_and(|kind| kind != CheckKind::Http) {
            fields.forbid(&["path"], "with another type of check", "with check = \"http\"");
        }
        let interval = fields.get(HealthKeys::interval);
        let default_timeout = HealthKeys::timeout.default().min(interval);
        let timeout = fields.explicit(HealthKeys::timeout).unwrap_or(default_timeout);
        if timeout > interval {
            fields.conflict("timeout", timeout, &format!("at most the interval, {interval}"));
        }
        let health = Self {
            interval,
            timeout,
            rise: fields.get(HealthKeys::rise),
            fall: fields.get(HealthKeys::fall),
            port: fields.explicit(HealthKeys::port),
            check: match kind? {
                CheckKind::Tcp => Check::Tcp,
                CheckKind::Udp => Check::Udp,
                CheckKind::Http => Check::Http(path.unwrap_or_else(|| HealthKeys::path.default())),
            },
        };
        fields.values_are_valid().then_some(health)
    }

    /// Serializes the health check for an API body.
    pub fn to_json(&self) -> Value {
        HealthKeys::to_json(self)
    }
}

impl Check {
    fn kind(&self) -> CheckKind {
        match self {
            Self::Tcp => CheckKind::Tcp,
            Self::Udp => CheckKind::Udp,
            Self::Http(_) => CheckKind::Http,
        }
    }
}
