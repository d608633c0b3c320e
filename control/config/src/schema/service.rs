//! The keys of `[[service]]`.

use super::shape::{
    ADDRESS, AFFINITY, AUTO, HOST_PORTS, Key, NAME, PORT_NUMBER, PORT_RANGE, PROTOCOL_IN_ANY_CASE,
    SHORT_PORT, SOCKET, Schema, Shape, TIME, URL_PATH,
};

/// The keys of `[[service]]`.
pub const SERVICE: Schema = Schema::new(
    "[[service]]",
    &[
        Key::new("name", NAME, "Name of the service.").needed(),
        Key::new("network", NAME, "Name of the network that it belongs to.").needed(),
        Key::new(
            "mode",
            Shape::Words(&["vip", "dnsrr"]),
            "What the service's name resolves to: its virtual IP addresses (vip), or the addresses \
             of all backends (dnsrr).",
        )
        .or("\"vip\""),
        Key::new(
            "vip",
            Shape::Several(&ADDRESS),
            "Virtual IP addresses. Allocated automatically by default, but required on overlay \
             networks.",
        )
        .or("[]"),
        Key::new(
            "ports",
            Shape::Tables(&SERVICE_PORT),
            "Ports of the service: at least one, unless the mode is dnsrr.",
        ),
        Key::new("backends", Shape::Tables(&BACKEND), "Backends of the service, at most 1000.")
            .or("[]"),
        Key::new("drain", TIME, "How long a draining backend keeps its connections.").or("\"30s\""),
        Key::new(
            "health",
            Shape::Table(&HEALTH),
            "Health check of the backends. Without it, all backends are considered up.",
        ),
        Key::new(
            "balance",
            Shape::Words(&["maglev", "least_connections", "local_first"]),
            "Load-balancing algorithm for new connections. maglev: consistent hash of the source \
             and destination addresses and ports; least_connections: the backend with the fewest \
             connections; local_first: maglev among the backends on this host, if there are any.",
        )
        .or("\"maglev\""),
        Key::new(
            "affinity",
            Shape::Either(&[Shape::Words(&["none"]), AFFINITY]),
            "Session affinity: send a client's new connections to the backend that it last used, \
             for the given duration (3h if omitted).",
        )
        .or("\"none\""),
        Key::new("idle", Shape::Table(&IDLE), "Conntrack idle timeouts, from 4s to 60h."),
        Key::new(
            "masquerade",
            Shape::Boolean,
            "SNAT external clients, so that backends see the gateway's address instead of the \
             client's.",
        )
        .or("false"),
    ],
);

pub(crate) const IDLE: Schema = Schema::new(
    "idle",
    &[
        Key::new("tcp", TIME, "Idle timeout of established TCP connections; 2h11m by default."),
        Key::new(
            "udp",
            TIME,
            "Idle timeout of UDP flows; by default 2m, and 30s for a single exchange.",
        ),
    ],
);

pub(crate) const SERVICE_PORT: Schema = Schema::new(
    "ports",
    &[
        Key::new(
            "target",
            Shape::Either(&[PORT_NUMBER, PORT_RANGE]),
            "Port or port range of the service, and of each backend that does not specify its own \
             first port.",
        )
        .needed(),
        Key::new("protocol", Shape::Either(&[Shape::Words(&["tcp", "udp", "sctp"]), PROTOCOL_IN_ANY_CASE]), "The transport protocol.")
            .or("\"tcp\""),
        Key::new(
            "published",
            Shape::Either(&[AUTO, PORT_NUMBER, HOST_PORTS]),
            "Host port at which external clients reach the service, or a range as long as target. \
             With auto, heddle chooses one port. It is published on all host addresses unless one \
             precedes it; 0.0.0.0 is all IPv4 addresses and [::] all IPv6 addresses.",
        ),
        Key::new(
            "mode",
            Shape::Words(&["ingress", "host", "swarm"]),
            "Publish the port on all hosts (ingress), or only on hosts with a backend (host). With \
             swarm, all hosts publish it even if a local program, such as Docker Engine, has bound it.",
        )
        .or("\"ingress\""),
    ],
).or_short(Shape::Either(&[PORT_NUMBER, SHORT_PORT]));

pub(crate) const HEALTH: Schema = Schema::new(
    "health",
    &[
        Key::new(
            "check",
            Shape::Words(&["tcp", "udp", "http"]),
            "Type of check. tcp: the backend accepts a connection; udp: it does not refuse a \
             datagram; http: it responds with status 2xx or 3xx.",
        )
        .needed(),
        Key::new("interval", TIME, "Time between checks, from 100ms to 1h.").or("\"2s\""),
        Key::new("timeout", TIME, "Timeout of one check.").or("\"1s\""),
        Key::new(
            "rise",
            Shape::Integer(1, 100),
            "Consecutive successful checks after which a backend is up.",
        )
        .or("2"),
        Key::new(
            "fall",
            Shape::Integer(1, 100),
            "Consecutive failed checks after which a backend is down.",
        )
        .or("3"),
        Key::new("path", URL_PATH, "Request path of an http check.").or("\"/\""),
        Key::new(
            "port",
            PORT_NUMBER,
            "Port to check, if it differs from the port that the backend serves.",
        ),
    ],
);

pub(crate) const BACKEND: Schema = Schema::new(
    "backends",
    &[
        Key::new(
            "endpoint",
            NAME,
            "Name of an endpoint on any host. Use either this or `address`.",
        ),
        Key::new(
            "address",
            SOCKET,
            "An address in the network, with an optional port that overrides `target`.",
        ),
        Key::new(
            "weight",
            Shape::Integer(0, 1000),
            "Relative weight. A backend with weight 0 gets no new connections.",
        )
        .or("1"),
        Key::new(
            "state",
            Shape::Words(&["active", "draining", "down"]),
            "Administrative state. active: serves all connections; draining: serves only its \
             existing connections; down: serves none.",
        )
        .or("\"active\""),
    ],
);

/// The tables in a service.
pub(crate) const IN_SERVICE: [(&str, &Schema); 4] =
    [("ports", &SERVICE_PORT), ("backends", &BACKEND), ("health", &HEALTH), ("idle", &IDLE)];
