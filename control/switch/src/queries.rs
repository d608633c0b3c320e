//! The queries that need the state which the parts share. A part answers the others itself.

use std::collections::BTreeSet;
use std::net::IpAddr;

use dataplane::ids::PortId;
use model::objects::{Network, Service};
use pipelines::packet::address::Address;
use pipelines::tables::Features;
use pipelines::tables::conntrack::Found;
use protocols::guest::notice::Notice;
use protocols::snooping::Outgoing;

use crate::access::Gap;
use crate::lans::cards;
use crate::{HostAddress, Readiness, Switch, compile, host_addresses};

impl Switch {
    /// The conntrack entries of these VIPs. This searches the whole table.
    pub fn connections_to(
        &self,
        vips: impl Iterator<Item = IpAddr>,
    ) -> impl Iterator<Item = Found<'_>> {
        let vips = BTreeSet::from_iter(vips.map(Address::from));
        let (table, now) = (self.plane.connections(), self.plane.now().tick());
        let entries = table.iter(now).filter(move |(it, _)| vips.contains(&it.service.address));
        entries.filter_map(move |(connection, _)| table.find(&connection.request(), now))
    }

    /// Whether any of a network's cards has a carrier, and is not blocked.
    pub fn has_lan_link(&self, network: &Network) -> bool {
        !cards::open_cards(network, &self.plane.tables(), &self.ports).is_empty()
    }

    /// Whether a port leads to a LAN.
    pub fn is_lan_card(&self, port: PortId) -> bool {
        self.plane.tables().port(port).features.has(Features::CARD)
    }

    /// The frames that take a notice to the other hosts on a network's LAN. `sender` determines their
    /// MAC address.
    pub fn lan_notice(&self, network: &Network, notice: &Notice, sender: u64) -> Vec<Outgoing> {
        let cards = cards::open_cards(network, &self.plane.tables(), &self.ports);
        cards::copies(network, &cards, &notice.frame(sender))
    }

    /// Whether a VIP has its route in a table now.
    pub fn has_vip_route(&self, table: u8, vip: IpAddr) -> bool {
        self.lans.vip_routes.has_route(table, vip)
    }

    /// The failing backends, as pairs of service and backend names.
    pub fn failing(&self) -> BTreeSet<(String, String)> {
        let services = self.inventory.objects().services.values();
        let failures = services.flat_map(|service| {
            let backends = service.spec.backends.iter().zip(&service.backend_statuses);
            let failures = backends.filter(|(_, status)| status.is_failing);
            failures.map(|(backend, _)| (service.spec.name.clone(), backend.target.to_string()))
        });
        failures.collect()
    }

    /// What this host can serve of a service.
    pub fn readiness(&self, service: &Service) -> Readiness {
        self.services.readiness(self.inventory.objects(), service)
    }

    /// Whether replacing the current service of the same name by `next` would remove one of its
    /// ports or addresses.
    pub fn loses_ports(&self, next: &config::ServiceConfig) -> bool {
        let service = self.inventory.objects().services.get(&next.name);
        service.is_some_and(|service| compile::loses_ports(service, next))
    }

    /// Why the container of an endpoint, which is about to start, cannot be confined as its policy
    /// asks.
    pub fn start_error(&self, endpoint: &str) -> Option<String> {
        self.access.start_error(endpoint, self.view())
    }

    /// The gaps of all containers with rules. It lists the devices in each one's namespace.
    pub fn confinement_gaps(&self) -> Vec<Gap> {
        self.access.gaps(self.view())
    }

    /// The addresses that other programs have given the host in networks of which it is a member.
    /// This queries the kernel.
    pub fn host_addresses(&self) -> Vec<HostAddress> {
        host_addresses::read(self.inventory.objects())
    }
}
