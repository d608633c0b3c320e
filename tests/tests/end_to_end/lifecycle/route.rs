//! The routes that the probes take. [`super::site`] has the addresses.

use tests::prelude::*;

use super::site::{BLOCKED_PORT, LOCAL_VIP, Layout, PUBLISHED_BLOCKED_PORT};

/// A client's namespace and a destination.
#[derive(Clone, Copy, Debug)]
pub(super) struct Route {
    pub(super) name: &'static str,
    pub(super) client: &'static str,
    pub(super) server: SocketAddr,
    pub(super) class: Class,
}

/// What decides about the cost of an event for a route.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Class {
    /// It passes no other host's heddle.
    Local,
    /// Between hosts, in clear.
    Overlay,
    /// From a peer to a service whose only backend is on the host, in clear.
    PeerToService,
    Encrypted,
    /// Queries for this name at a gateway.
    GatewayDns(&'static str),
    /// Queries for this name at 127.0.0.11.
    LoopbackDns(&'static str),
    /// It is open until the site gets its firewall rules and ACLs.
    Blocked,
    /// It is never open.
    Isolated,
}

/// The routes of a site.
pub(super) fn routes(layout: Layout) -> Vec<Route> {
    let mut routes = local_routes();
    if layout != Layout::Alone {
        routes.extend(cluster_routes());
    }
    routes
}

fn local_routes() -> Vec<Route> {
    use Class::*;
    vec![
        route("bridged", Local, "client", "10.9.1.11"),
        route("bridged IPv6", Local, "client", "fd00:9:1::11"),
        route("allowed by an ACL", Local, "client", "10.9.1.12"),
        route("VIP", Local, "client", LOCAL_VIP),
        route("egress", Local, "client", "192.0.2.1"),
        route("published port", Local, "outside", "192.0.2.11").port(PUBLISHED_PORT),
        route("between networks", Local, "neighbour", "192.0.2.11").port(PUBLISHED_PORT),
        route("host to container", Local, "host", "10.9.1.11"),
        route("gateway", GatewayDns("server."), "client", "10.9.1.1").port(53),
        route("127.0.0.11", LoopbackDns("server."), "client", "127.0.0.11").port(53),
        route("denied by an ACL", Blocked, "client", "10.9.1.12").port(BLOCKED_PORT),
        route("egress, dropped by a rule", Blocked, "client", "192.0.2.1").port(BLOCKED_PORT),
        route("published port, dropped by a rule", Blocked, "outside", "192.0.2.11")
            .port(PUBLISHED_BLOCKED_PORT),
        route("container to host, dropped by a rule", Blocked, "client", "10.9.1.1")
            .port(BLOCKED_PORT),
        route("into another network", Isolated, "neighbour", "10.9.1.11"),
    ]
}

fn cluster_routes() -> Vec<Route> {
    use Class::*;
    vec![
        route("overlay to the peer", Overlay, "clear", "10.9.3.150"),
        route("overlay from the peer", Overlay, "peer-clear", "10.9.3.100"),
        route("VIP with a remote backend", Overlay, "clear", "10.9.3.202"),
        route("VIP from the peer", PeerToService, "peer-clear", "10.9.3.201"),
        route("encrypted VIP with a remote backend", Encrypted, "secret", "10.9.4.202"),
        route("encrypted from the peer", Encrypted, "peer-secret", "10.9.4.100"),
        route("gateway, remote name", GatewayDns("peer-clear."), "clear", "10.9.3.1").port(53),
        route("127.0.0.11, remote name", LoopbackDns("peer-secret."), "secret", "127.0.0.11")
            .port(53),
        route("from the peer, denied by an ACL", Blocked, "peer-clear", "10.9.3.101")
            .port(BLOCKED_PORT),
    ]
}

fn route(name: &'static str, class: Class, client: &'static str, server: &str) -> Route {
    let server = SocketAddr::new(ip(server), ECHO_PORT);
    Route { name, client, server, class }
}

impl Route {
    /// Whether nothing may pass once the site has its rules.
    pub(super) fn is_forbidden(&self) -> bool {
        matches!(self.class, Class::Blocked | Class::Isolated)
    }

    pub(super) fn is_between_hosts(&self) -> bool {
        matches!(self.class, Class::Overlay | Class::PeerToService | Class::Encrypted)
    }

    fn port(mut self, port: u16) -> Self {
        self.server.set_port(port);
        self
    }
}
