//! The `[cluster]` table: the listen address for cluster traffic and the managers to join through.

use std::net::{IpAddr, SocketAddr};

use super::seed::{CLUSTER_PORT, Seed};
use crate::document::fields::Fields;
use crate::document::report::Problem;
use crate::document::values::{self, Mismatch};
use crate::document::{Node, Path};
use crate::schema;

/// How this host and its cluster find each other. Whether it belongs to one is not the file's to say.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Cluster {
    /// Where it takes what others say about the cluster; `None` is the underlay's address, and the standard port.
    pub listen: Option<SocketAddr>,
    /// The port on the underlay's address, without `listen`; `None` is the standard one.
    pub port: Option<u16>,
    /// Managers, by which it joins, and which it asks where it doesn't find the others any more.
    pub join: Vec<Seed>,
}

impl Cluster {
    /// Where a host with this underlay address listens.
    pub fn address(&self, underlay: IpAddr) -> SocketAddr {
        self.listen.unwrap_or_else(|| SocketAddr::new(underlay, self.port.unwrap_or(CLUSTER_PORT)))
    }

    /// Where to look for a manager. One that is named without a port is tried at `port` first.
    pub fn seeds_for(&self, manager: Seed) -> Vec<Seed> {
        let moved = self.port.and_then(|port| match &manager {
            Seed::Address(at) if at.port() == CLUSTER_PORT => {
                Some(Seed::Address((at.ip(), port).into()))
            }
            Seed::Name(name, CLUSTER_PORT) => Some(Seed::Name(name.clone(), port)),
            _ => None,
        });
        moved.into_iter().chain([manager]).collect()
    }

    /// Reads the table; what is wrong is left out.
    pub(crate) fn read(node: &Node, path: Path, problems: &mut Vec<Problem>) -> Self {
        let Some(mut fields) = Fields::open(node, path, &schema::CLUSTER, problems) else {
            return Self::default();
        };
        let manager = "a manager such as \"manager.example\" or \"192.0.2.10:7946\"";
        let join = fields.list("join", values::parsed(manager));
        if fields.has("listen") && fields.has("port") {
            fields.refuse("port", "with `listen`", "in `listen`, as in \"192.0.2.11:7950\"");
        }
        let own = Self {
            listen: fields.optional("listen", listen),
            port: fields.optional("port", values::port).filter(|port| *port != CLUSTER_PORT),
            join: Vec::new(),
        };
        Self { join: join.into_iter().flat_map(|(_, seed)| own.seeds_for(seed)).collect(), ..own }
    }
}

/// An address that others can be told, and a port if that is not the standard one.
fn listen(node: &Node) -> Result<SocketAddr, Mismatch> {
    let expected = "an address of this host such as \"192.0.2.11\" or \"192.0.2.11:7946\"";
    match values::parsed(expected)(node)? {
        Seed::Address(address) => {
            values::of_host(address.ip())?;
            Ok(address)
        }
        Seed::Name(..) => Err(Mismatch::value(
            expected,
            "use an IP address, not a name: it is advertised to other hosts",
        )),
    }
}
