//! The `[cluster]` table: the listen address for cluster traffic and the managers to join through.

use std::net::{IpAddr, SocketAddr};

use super::seed::{CLUSTER_PORT, Seed};
use crate::document::values::{self, PORT_NUMBER, SOCKET_ADDRESS, ValueError};
use crate::document::{Fields, Format, keys, list};
use crate::schema::shape::Shape;

/// The `[cluster]` settings: addresses for cluster traffic. Membership is kept in the state
/// directory, not in the configuration.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Cluster {
    /// The listen address; with `None`, heddle listens on its underlay address at `port`.
    pub listen: Option<SocketAddr>,
    /// The port to listen on at the underlay address if `listen` is unset; `None` is the default
    /// port.
    pub port: Option<u16>,
    /// The managers to contact when joining, and when the other members are unreachable.
    pub join: Vec<Seed>,
}

keys! {
    pub(crate) const CLUSTER: "[cluster]";
    struct ClusterKeys for cluster: Cluster;

    /// Listen address for cluster traffic. Defaults to the underlay address, at `port`.
    listen: SocketAddr = LISTEN_ADDRESS;
    /// Port of cluster traffic, instead of `listen`. A manager in `join` without a port is tried
    /// there first.
    port: u16 = PORT_NUMBER, default: CLUSTER_PORT;
    /// Managers to contact when this host joins, and when it can no longer reach the other members.
    join: Seed = list(&SEED), default: [];
}

const LISTEN_ADDRESS: Format<SocketAddr> = Format::new(SOCKET_ADDRESS, |node| {
    let expected = "an address of this host such as \"192.0.2.11\" or \"192.0.2.11:7946\"";
    let Seed::Address(address) = values::parse(node, expected)? else {
        let advice = "use an IP address, not a name: it is advertised to other hosts";
        return Err(ValueError::bad_value(expected, advice));
    };
    values::check_underlay_address(address.ip()).map(|_| address)
});

const SEED: Format<Seed> = Format::new(
    Shape::text(
        "a host name or IP address with an optional port",
        "manager.example:7946",
        "^[^ /]+$",
    ),
    |node| values::parse(node, "a manager such as \"manager.example\" or \"192.0.2.10:7946\""),
);

impl Cluster {
    /// The address on which to listen for cluster traffic: `listen` if it is set, or else
    /// `underlay` with the cluster port.
    pub fn address(&self, underlay: IpAddr) -> SocketAddr {
        self.listen.unwrap_or_else(|| SocketAddr::new(underlay, self.port.unwrap_or(CLUSTER_PORT)))
    }

    /// The addresses at which to contact a manager. If it has no explicit port, the configured
    /// `port` is tried before the default.
    pub fn seeds_for(&self, manager: Seed) -> Vec<Seed> {
        let custom_port_seed = self.port.and_then(|port| match &manager {
            Seed::Address(address) if address.port() == CLUSTER_PORT => {
                Some(Seed::Address((address.ip(), port).into()))
            }
            Seed::Name(name, CLUSTER_PORT) => Some(Seed::Name(name.clone(), port)),
            _ => None,
        });
        custom_port_seed.into_iter().chain([manager]).collect()
    }

    pub(crate) fn read(fields: &mut Fields<'_>) -> Self {
        let seeds = fields.list(ClusterKeys::join);
        if fields.has("listen") {
            fields.forbid(&["port"], "with `listen`", "in `listen`, as in \"192.0.2.11:7950\"");
        }
        let mut cluster = Self {
            listen: fields.explicit(ClusterKeys::listen),
            port: fields.explicit(ClusterKeys::port).filter(|port| *port != CLUSTER_PORT),
            join: Vec::new(),
        };
        cluster.join = seeds.into_iter().flat_map(|seed| cluster.seeds_for(seed)).collect();
        cluster
    }
}
