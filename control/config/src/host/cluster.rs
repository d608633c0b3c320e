//! The `[cluster]` table: the listen address for cluster traffic and the managers to join through.

use std::net::SocketAddr;

use super::seed::Seed;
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
    /// Managers, by which it joins, and which it asks where it doesn't find the others any more.
    pub join: Vec<Seed>,
}

impl Cluster {
    /// Reads the table; what is wrong is left out.
    pub(crate) fn read(node: &Node, path: Path, problems: &mut Vec<Problem>) -> Self {
        let Some(mut fields) = Fields::open(node, path, &schema::CLUSTER, problems) else {
            return Self::default();
        };
        let manager = "a manager such as \"manager.example\" or \"192.0.2.10:7946\"";
        let join = fields.list("join", values::parsed(manager));
        Self {
            listen: fields.optional("listen", listen),
            join: join.into_iter().map(|(_, seed)| seed).collect(),
        }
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
