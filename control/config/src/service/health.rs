//! A service's `health` table: health checks of its backends.

use std::ops::RangeInclusive;

use dataplane::wire::protocol;
use serde_json::Value;

use super::Listener;
use super::payload::{HEX, HEX_PATTERN, Payload, TEXT};
use crate::document::values::{self, BOOLEAN, DURATION, PORT_NUMBER, ValueError};
use crate::document::{Fields, Format, Key, integer, keys, keywords, list, serialize_with};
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
    /// The request path of an HTTP check.
    pub path: Option<String>,
    /// The `Host` header of an HTTP check, and its TLS server name.
    pub host: Option<String>,
    /// The HTTP status codes that pass; if empty, 2xx and 3xx do.
    pub statuses: Vec<RangeInclusive<u16>>,
    /// What a TCP or UDP check sends.
    pub request: Option<Payload>,
    /// What the reply, or the body of an HTTP response, must have.
    pub reply: Option<Payload>,
    /// The key `each_port`; see [`Self::checks_alone`].
    pub each_port: Option<bool>,
    /// What happens to the TCP connections of a backend that fails.
    pub on_failure: OnFailure,
}

/// A type of health check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Check {
    /// Passes if a TCP connection is accepted.
    Tcp,
    /// Passes unless a UDP datagram is refused.
    Udp,
    /// Passes if a request returns an accepted status.
    Http,
    /// The same over TLS.
    Https,
}

keywords!(Check { "tcp" => Tcp, "udp" => Udp, "http" => Http, "https" => Https });

/// What happens to the TCP connections of a backend that fails its check.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum OnFailure {
    /// They are reset.
    #[default]
    Reset,
    /// They go on until they end.
    Drain,
}

keywords!(OnFailure { "reset" => Reset, "drain" => Drain });

keys! {
    pub(super) const HEALTH: "health";
    struct HealthKeys for health: Health;

    /// Type of check. tcp: the backend accepts a connection; udp: it does not refuse a datagram;
    /// http: it responds with status 2xx or 3xx; https: the same over TLS, with any certificate.
    check: Check = Check::FORMAT, required: "one of tcp, udp, http, https",
        json: health.check;
    /// Time between checks, from 100ms to 1h.
    interval: Interval = CHECK_DURATION, default: "2s", json: health.interval.to_string();
    /// Timeout of one check.
    timeout: Interval = CHECK_DURATION, default: "1s", json: health.timeout.to_string();
    /// Consecutive successful checks after which a backend is up.
    rise: u32 = integer!(1, 100), default: 2, json: health.rise;
    /// Consecutive failed checks after which a backend is down.
    fall: u32 = integer!(1, 100), default: 3, json: health.fall;
    /// Request path of an http or https check.
    path: String = HTTP_PATH, default: "/", json: health.path;
    /// Its `Host` header and TLS server name; the backend's address by default.
    host: String = HTTP_HOST, json: health.host;
    /// The status codes, or ranges of them, that pass instead of 2xx and 3xx.
    status: RangeInclusive<u16> = list(&STATUS_RANGE), json: statuses_json(&health.statuses);
    /// Text that a tcp or udp check sends.
    send: Payload = TEXT, json: health.request.as_ref().and_then(Payload::text);
    /// Instead of `send`, bytes as hexadecimal digits.
    send_hex: Payload = HEX, json: health.request.as_ref().and_then(Payload::hex);
    /// Text that the first 16 KiB of the reply must contain; with HTTP, in the body.
    expect: Payload = TEXT, json: health.reply.as_ref().and_then(Payload::text);
    /// Instead of `expect`, the first bytes of a tcp or udp check's reply, with x for any digit.
    expect_hex: Payload = HEX_PATTERN, json: health.reply.as_ref().and_then(Payload::hex);
    /// Port to check, if it differs from the port that the backend serves.
    port: u16 = PORT_NUMBER, json: health.port;
    /// Check [each of the service's ports](services.md#health-checks) by itself, instead of only
    /// the first. By default, a tcp check without `port`, `send` and `expect` covers each port that
    /// is no range.
    each_port: bool = BOOLEAN, json: health.each_port;
    /// Whether the TCP connections of a backend that is down are reset, or go on until they end.
    on_failure: OnFailure = OnFailure::FORMAT, default: "reset",
        json: Self::on_failure.unless_default(health.on_failure);
}

serialize_with!(Health, HealthKeys::to_json);

const STATUS_RANGE: Format<RangeInclusive<u16>> = Format::new(
    Shape::AnyOf(&[
        Shape::Integer(100, 599),
        Shape::text("a range of status codes", "200-299", "^[1-5][0-9]{2}(-[1-5][0-9]{2})?$"),
    ]),
    |node| {
        let Some(text) = node.as_str() else {
            return values::parse_integer(node, 100..=599, |code: u16| Some(code..=code));
        };
        let (first, last) = text.split_once('-').unwrap_or((text, text));
        let parse = |code: &str| code.parse().ok().filter(|code| (100..=599).contains(code));
        let range = parse(first).zip(parse(last)).map(|(first, last)| first..=last);
        let expected = "a status code such as 200, or a range such as \"200-299\"";
        range.filter(|range| !range.is_empty()).ok_or_else(|| ValueError::bad_value(expected, ""))
    },
);

fn statuses_json(statuses: &[RangeInclusive<u16>]) -> Option<Value> {
    let to_json = |range: &RangeInclusive<u16>| match (*range.start(), *range.end()) {
        (first, last) if first == last => Value::from(first),
        (first, last) => format!("{first}-{last}").into(),
    };
    (!statuses.is_empty()).then(|| statuses.iter().map(to_json).collect())
}

const HTTP_HOST: Format<String> = Format::new(
    Shape::text("a host name with an optional port", "www.example.com", "^[!-~]{1,260}$"),
    |node| {
        let advice = "use only printable ASCII characters without spaces";
        values::parse_string(node, "a name such as \"www.example.com\"", advice, |host| {
            (1..=260).contains(&host.len()) && host.bytes().all(|byte| byte.is_ascii_graphic())
        })
    },
);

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
        match kind {
            Some(Check::Tcp | Check::Udp) => {
                let keys = ["path", "host", "status"];
                fields.forbid(&keys, "with another type of check", "with check = \"http\"");
            }
            Some(Check::Http | Check::Https) => {
                let keys = ["send", "send_hex", "expect_hex"];
                fields.forbid(&keys, "with an HTTP check", "with check = \"tcp\" or \"udp\"");
            }
            None => {}
        }
        let interval = fields.get(HealthKeys::interval);
        let default_timeout = HealthKeys::timeout.default().min(interval);
        let timeout = fields.explicit(HealthKeys::timeout).unwrap_or(default_timeout);
        if timeout > interval {
            fields.conflict("timeout", timeout, &format!("at most the interval, {interval}"));
        }
        let rise = fields.get(HealthKeys::rise);
        let fall = fields.get(HealthKeys::fall);
        let port = fields.explicit(HealthKeys::port);
        let mut read_either = |text: Key<Payload>, hex: Key<Payload>| {
            let [text_name, hex_name] = [text.spec.name, hex.spec.name];
            if fields.has(text_name) {
                fields.forbid(&[hex_name], &format!("with `{text_name}`"), "by itself");
            }
            [fields.explicit(text), fields.explicit(hex)].into_iter().flatten().next()
        };
        let request = read_either(HealthKeys::send, HealthKeys::send_hex);
        let reply = read_either(HealthKeys::expect, HealthKeys::expect_hex);
        let each_port = fields.explicit(HealthKeys::each_port);
        if each_port == Some(true) {
            fields.forbid(&["port"], "with `each_port`", "for one check of all ports");
        }
        let is_http = matches!(kind, Some(Check::Http | Check::Https));
        let health = Self {
            check: kind.unwrap_or(Check::Tcp),
            interval,
            timeout,
            rise,
            fall,
            port,
            path: is_http.then(|| path.unwrap_or_else(|| HealthKeys::path.default())),
            host: fields.explicit(HealthKeys::host),
            statuses: fields.list(HealthKeys::status),
            request,
            reply,
            each_port,
            on_failure: fields.get(HealthKeys::on_failure),
        };
        fields.values_are_valid().then_some(health)
    }

    /// The number of the check's transport protocol.
    pub fn protocol(&self) -> u8 {
        if self.check == Check::Udp { protocol::UDP } else { protocol::TCP }
    }

    /// Whether a listener of the check's protocol has its own check and result.
    pub fn checks_alone(&self, listener: &Listener) -> bool {
        let is_plain = self.check == Check::Tcp
            && self.port.is_none()
            && self.request.is_none()
            && self.reply.is_none();
        self.each_port.unwrap_or(is_plain && listener.count == 1)
    }

    /// Whether an HTTP status code passes the check.
    pub fn accepts_status(&self, status: u16) -> bool {
        let is_listed = self.statuses.iter().any(|range| range.contains(&status));
        is_listed || self.statuses.is_empty() && (200..=399).contains(&status)
    }
}
