//! Recovers open TCP connections from the endpoints' own sockets, if a start finds no conntrack
//! table.
//!
//! Without an entry, an ACL would take the next segment's sender for the initiator, and a
//! backend's segment would reach its client untranslated, which resets the connection.

use base::host_listeners::{TcpConnection, tcp_connections};
use dataplane::ids::SegmentId;
use netdev::netns::Netns;
use pipelines::{acl, nat};

use super::{Plane, Port, Ports};

impl Plane {
    /// Revokes the service flows that would add connections to a table which was not inherited.
    pub(crate) fn retire_orphaned_service_flows(&self) {
        let [is_lost, _] = self.conntrack.tables.are_lost;
        if let Some(programs) = self.resources.offload().loaded().filter(|_| is_lost) {
            programs.table().retire_service_flows();
        }
    }

    /// Tracks the open connections of endpoints with an ACL, unless their table was inherited. The
    /// rules decide at the next packet.
    pub(crate) fn recover_acl_flows(&mut self, ports: &Ports) {
        let [_, is_lost] = self.conntrack.tables.are_lost;
        let tables = self.tables();
        let ids =
            ports.iter().map(|(id, _)| *id).filter(|id| is_lost && acl::applies_to(&tables, *id));
        self.track_open_connections(ports, &Vec::from_iter(ids));
    }

    /// Adds the open connections of these endpoints to the table of ACL flows.
    pub(crate) fn track_open_connections(&mut self, ports: &Ports, ids: &[dataplane::ids::PortId]) {
        for (id, port) in ids.iter().filter_map(|id| Some((id, ports.port(*id)?))) {
            for TcpConnection { client, server, .. } in connections_of(port) {
                acl::track_open_connection(self.flows(), *id, [client, server], self.now().tick());
                self.conntrack.tables.mark_recovered([false, true]);
            }
        }
    }

    /// Tracks the open connections from a network's endpoints to its services, unless their table
    /// was inherited. The published tables must have all backends.
    pub(crate) fn recover_service_connections(&mut self, ports: &Ports, segment: SegmentId) {
        let [is_lost, _] = self.conntrack.tables.are_lost;
        let tables = self.tables();
        let services = tables.segment(segment).and_then(|row| row.services.as_deref());
        let Some(services) = services.filter(|_| is_lost) else { return };
        for (_, port) in ports.iter().filter(|(id, _)| tables.port(**id).role.segment() == segment)
        {
            for TcpConnection { client, server, .. } in connections_of(port) {
                let now = self.now().tick();
                nat::track_open_connection(
                    self.connections(),
                    services,
                    segment,
                    [client, server],
                    now,
                );
                self.conntrack.tables.mark_recovered([true, false]);
            }
        }
    }
}

/// The connections in a port's container. There are none if that does not exist.
fn connections_of(port: &Port) -> Vec<TcpConnection> {
    let netns = port.spec.container_device().and_then(|(path, _)| Netns::open(path).ok());
    netns.and_then(|netns| netns.within(tcp_connections).ok()).unwrap_or_default()
}
