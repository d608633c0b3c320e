//! Identifies the proxy's clients. An endpoint that the host has no route to arrives from heddle's
//! SNAT address, so its own address is looked up in the NAT table.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use dataplane::time::Nanos;
use pipelines::packet::proxy_option::{ClientNetwork, ProxyOption};
use pipelines::tables::Tables;
use pipelines::tables::conntrack::snat::SnatAddress;
use pipelines::tables::conntrack::{self, Connection};
use pipelines::tables::maps::Vnis;

/// What the proxy knows of heddle's SNAT. The control thread updates it, and clones share it.
#[derive(Clone, Default, derive_more::Debug)]
#[debug("SnatClients")]
pub(crate) struct SnatClients(Arc<Mutex<Option<Snat>>>);

struct Snat {
    addresses: Vec<IpAddr>,
    table: Arc<conntrack::Table>,
    vnis: Vnis,
    /// The zero of the table's clock.
    origin: Instant,
}

impl SnatClients {
    /// Call it whenever the forwarding tables or the NAT table have been replaced.
    pub(in crate::plane) fn update(
        &self,
        tables: &Tables,
        nat: &Arc<conntrack::Table>,
        origin: Instant,
    ) {
        *self.lock() = tables.shared_link.as_ref().map(|exit| Snat {
            addresses: exit.addresses.clone(),
            table: Arc::clone(nat),
            vnis: tables.vnis.clone(),
            origin,
        });
    }

    /// The option that names a client, which has connected from `remote` to `published`.
    pub(super) fn option(
        &self,
        protocol: u8,
        published: SocketAddr,
        remote: SocketAddr,
    ) -> Option<ProxyOption> {
        let [published, remote] =
            [published, remote].map(|end| SocketAddr::new(end.ip().to_canonical(), end.port()));
        let snat = self.lock();
        let Some(snat) = snat.as_ref().filter(|snat| snat.addresses.contains(&remote.ip())) else {
            return ProxyOption::new(remote, published.ip());
        };
        let Some(Connection { segment, backend: endpoint, .. }) =
            snat.find(protocol, published, remote)
        else {
            let unknown = SocketAddr::from((Ipv6Addr::UNSPECIFIED, remote.port()));
            return ProxyOption::new(unknown, published.ip());
        };
        let vni = snat.vnis.iter().find(|(_, other)| *other == segment).and_then(|(vni, _)| vni);
        Some(ProxyOption::of_endpoint(endpoint.into(), ClientNetwork::new(segment, vni)))
    }

    fn lock(&self) -> MutexGuard<'_, Option<Snat>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Snat {
    fn find(&self, protocol: u8, server: SocketAddr, source: SocketAddr) -> Option<Connection> {
        let now = Nanos::from(self.origin.elapsed()).tick();
        let translated = (source.into(), SnatAddress::Own);
        Some(self.table.find_inbound(protocol, server.into(), translated, now)?.connection)
    }
}
