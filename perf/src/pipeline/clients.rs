//! The service and conntrack table of [`Network::Clients`](super::workload::Network::Clients): many
//! clients behind one port, connected to one backend behind the other.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use dataplane::ids::SegmentId;
use dataplane::shm::SharedLines;
use dataplane::time::Tick;
use dataplane::wire::protocol;
use pipelines::packet::address::Socket;
use pipelines::tables::conntrack::{self, Connection, Event, Lookup, Table, Target};
use pipelines::tables::services::{Backend, Listener, Service, Services, Settings};

use super::Error;
use super::workload;

/// The service's address and port, and the backend's port.
pub(crate) const VIP: (Ipv4Addr, u16) = (Ipv4Addr::new(10, 255, 255, 253), 80);
pub(crate) const BACKEND_PORT: u16 = 8080;
/// The ports of the services that have no clients.
pub(super) const IDLE_SERVICE_PORTS: [u16; 3] = [80, 5432, 6379];

/// The number of connections per client IP address. Their source ports differ in the bits that the
/// conntrack table hashes.
const CONNECTIONS_PER_CLIENT: u32 = 1 << 14;

/// The client address and source port of the connection with this index.
#[inline]
pub(crate) fn client_socket(connection: u32) -> (Ipv4Addr, u16) {
    let port = u16::try_from(CONNECTIONS_PER_CLIENT + connection % CONNECTIONS_PER_CLIENT)
        .unwrap_or_default();
    (Ipv4Addr::from((11 << 24) + 1 + connection / CONNECTIONS_PER_CLIENT), port)
}

fn to_socket((address, port): (Ipv4Addr, u16)) -> Socket {
    Socket { address: IpAddr::from(address).into(), port }
}

fn backend_socket() -> Socket {
    to_socket((workload::ipv4(1), BACKEND_PORT))
}

pub(super) fn vip_services() -> Arc<Services> {
    let backend = Backend { socket: backend_socket(), mac: workload::mac(1), weight: 1 };
    let service = Service::new(vec![backend], Settings::of(protocol::TCP));
    let listener = Listener { protocol: protocol::TCP, socket: to_socket(VIP) };
    Arc::new(Services::new([(listener, Arc::new(service))], []))
}

/// Creates a conntrack table sized for 1.5 times `count` connections, and inserts the first
/// `established` of them.
pub(super) fn table(segment: SegmentId, count: u32, established: u32) -> Result<Table, Error> {
    let capacity = usize::try_from(count).unwrap_or(usize::MAX) / 2 * 3;
    let line_count = conntrack::lines_for(capacity);
    let memory = SharedLines::create("heddle-perf-connections", conntrack::LAYOUT, line_count)?;
    let table = Table::new(memory, workload::SEEDS[0]);
    // Touch all pages now, so that page faults are not measured.
    let _ = table.iter(Tick(0)).count();
    table.collapse(usize::MAX);
    for client in (0..established).map(client_socket).map(to_socket) {
        let connection = Connection {
            segment,
            protocol: protocol::TCP,
            client,
            source: client.port,
            service: to_socket(VIP),
            backend: backend_socket(),
            mac: workload::mac(1),
            idle: Settings::of(protocol::TCP).idle,
        };
        // If a connection does not fit into the table now, its first packet creates the entry.
        let _ = table.insert(&connection, Tick(0));
        let target = Target::ToService(connection.service);
        let lookup = Lookup { segment, protocol: protocol::TCP, client, direction: target };
        for event in [Event::ServerData, Event::ClientData] {
            let entry = table.find(&lookup, Tick(0));
            entry.into_iter().for_each(|entry| entry.update(event, Tick(0)));
        }
    }
    Ok(table)
}
