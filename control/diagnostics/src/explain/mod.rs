//! `heddle explain`: simulates one packet and reports its verdict and what must change for it to
//! pass.
//!
//! The packet is built from the request and runs through the normal pipeline on a private offline
//! engine. For a running daemon, that engine gets copies of all state that the pipeline writes: the
//! relevant learned MAC addresses and connections, rate limiters and SA counters. Nothing changes
//! and nothing is sent. State that depends on recent traffic (storm control, MAC-move damping) is
//! treated as idle.

mod explanation;
mod from_host;
mod host_kernel;
mod ingress;
mod offload;
mod packet;
mod request;

use std::collections::{BTreeMap, HashSet};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::Arc;

use config::{MEMORY_FLOOR, OUTSIDE, Report};
use dataplane::ids::{MacAddr, PortId};
use dataplane::port::pcap::{Capture, ReplayClock};
use dataplane::shm::{SharedError, SharedLines};
use dataplane::time::Nanos;
use dataplane::wire::protocol;
use hostnet::{Networks, Setup};
use model::Model;
use pipelines::context::state::WorkerState;
use pipelines::packet::address::Socket;
use pipelines::tables::conntrack::Connection;
use pipelines::tables::{Tables, conntrack, fdb};
use switch::adjacency::PeerPaths;
use switch::plane::{Device, PlaneError};
use switch::{Switch, compile, host_network};
use thiserror::Error as ThisError;

use crate::replay::engine::{OfflineEngine, SEED, left_by};
use crate::trace::Names;
use from_host::HostView;
use host_kernel::{Handed, KernelStep};
use ingress::{Arrival, arrive};
use offload::OffloadState;

pub use explanation::{Dropped, Explanation};
pub use ingress::RequestError;
pub use offload::FlowOffload;
pub use request::{BadEnd, End, Flow, Host, Packet, Protocol, Question};

/// Why nothing can be explained.
#[derive(Debug, ThisError)]
pub enum Error {
    /// The question has no answer.
    #[error(transparent)]
    Refused(#[from] RequestError),
    /// The configuration is wrong.
    #[error(transparent)]
    Config(#[from] Report),
    /// No memory to try it out in.
    #[error(transparent)]
    Plane(#[from] PlaneError),
    /// No memory for a copy of connections.
    #[error("cannot allocate the connection table: {0}")]
    Connections(#[from] SharedError),
    /// No port to try it out with.
    #[error("cannot create a simulated port: {0}")]
    Port(#[from] io::Error),
}

/// The DNS port (RFC 1035, 4.2).
const DNS_PORT: u16 = 53;

/// A snapshot of the switch on which packets are simulated. Taking one from a running daemon is
/// cheap; the simulation runs elsewhere.
pub struct Simulator {
    model: Model,
    ways: PeerPaths,
    /// What the host's kernel does for heddle, if anything.
    host: Option<(Setup, Networks)>,
    /// Ports that have a device.
    served: Vec<PortId>,
    now: Nanos,
    live: Option<LiveState>,
}

/// The run-time state of a daemon, in addition to its model.
struct LiveState {
    tables: Arc<Tables>,
    fdb: Arc<fdb::Table>,
    /// `None` if there never was one.
    connections: Option<Arc<conntrack::Table>>,
    /// What access rules have allowed, if there are any.
    flows: Option<Arc<conntrack::Table>>,
    offload: OffloadState,
}

/// Copies of the conntrack entries that concern a packet.
struct ConntrackCopies {
    connections: Option<conntrack::Table>,
    flows: Option<conntrack::Table>,
}

impl Simulator {
    /// The running heddle as it is now.
    pub fn of(switch: &Switch) -> Self {
        let (plane, model) = (&switch.plane, switch.inventory.model());
        let served = switch.ports.iter();
        let served = served.filter(|(_, port)| !matches!(port.device, Device::Waiting { .. }));
        let was_used = plane.entries_created()[0] > 0;
        let has_rules = model.networks.values().any(|network| network.spec.acl.is_some())
            || model.endpoints.values().any(|endpoint| endpoint.spec.acl.is_some());
        let live = LiveState {
            tables: plane.tables(),
            fdb: Arc::clone(plane.fdb()),
            connections: was_used.then(|| Arc::clone(plane.connections())),
            flows: has_rules.then(|| Arc::clone(plane.flows())),
            offload: OffloadState::of(plane),
        };
        Self {
            model: model.clone(),
            ways: switch.ways().rehearsal(model),
            host: switch
                .host_network
                .applied()
                .cloned()
                .zip(Some(switch.host_network.networks().clone())),
            served: served.map(|(id, _)| *id).collect(),
            now: plane.now(),
            live: Some(live),
        }
    }

    /// A heddle that has just started with a configuration, and all of whose ports are served.
    ///
    /// # Errors
    ///
    /// [`Error::Config`].
    pub fn planned(path: &Path) -> Result<Self, Error> {
        let model::check::Summary { model, .. } = model::check::check(path)?;
        let peers: Vec<PortId> = model.peers.values().map(|peer| peer.id).collect();
        let served = model.ports().map(|(id, _)| id).filter(|id| !peers.contains(id)).collect();
        let mut ways = PeerPaths::planned(&model);
        let host = host_network::planned_with_networks(&model, &mut ways);
        Ok(Self { model, ways, host, served, now: Nanos::SECOND, live: None })
    }

    /// Says what becomes of a packet.
    ///
    /// # Errors
    ///
    /// [`enum@Error`].
    pub fn explain(&self, question: &Question) -> Result<Explanation, Error> {
        let (mut arrival, before) = self.arrive(question, true)?;
        let live = self.live.as_ref();
        let copy = |table| self.copy(table, &arrival);
        let known = ConntrackCopies {
            connections: copy(live.and_then(|live| live.connections.as_deref()))?,
            flows: copy(live.and_then(|live| live.flows.as_deref()))?,
        };
        if let Some((known, ends)) = known.connections.as_ref().zip(arrival.ends)
            && known.iter(self.now.tick()).any(|(one, phase)| !phase.is_over() && is_of(&one, ends))
        {
            arrival = self.arrive(question, false)?.0;
        }
        let mut stage = self.stage(&arrival, known)?;
        let tape = Arc::new(ReplayClock::default());
        let host_devices = self.host_devices();
        let handed: BTreeMap<_, _> =
            host_devices.keys().map(|port| (*port, Handed::default())).collect();
        for &port in &self.served {
            let frames: Box<dyn io::Write + Send> = match handed.get(&port) {
                Some(handed) => Box::new(handed.clone()),
                None => Box::new(io::sink()),
            };
            stage.attach(port, Box::new(Capture::new(port, frames, Arc::clone(&tape))?));
        }
        let mut story = stage.walk((self.now, arrival.port), &arrival.frame);
        stage.close();
        // Names are answered by another thread, which is not there.
        if arrival.ends.is_some_and(|[_, destination]| destination.port() == DNS_PORT) {
            story.answers.clear();
        }
        let left = left_by(&story.told);
        let kernel =
            host_devices.iter().find(|(port, _)| left.contains(port) && **port != arrival.port);
        let link = self.host.as_ref().map_or("", |(setup, _)| &setup.device);
        let kernel = kernel.and_then(|(port, device)| {
            handed.get(port)?.step([link, device], self.gateway_mac(*port)?, live.is_some())
        });
        let names = Names::of(&self.model);
        let offload =
            |way| Some(live?.offload.check((&live?.tables, &names), (&arrival, &story), way));
        Ok(Explanation::of(&story, &names, (arrival.note.clone(), before.or(kernel)), offload))
    }

    /// The frame that a question is about, and what the host's kernel does with it first.
    fn arrive(
        &self,
        question: &Question,
        begins: bool,
    ) -> Result<(Arrival, Option<KernelStep>), RequestError> {
        if let Some((setup, networks)) = &self.host {
            let host =
                HostView { model: &self.model, setup, networks, is_live: self.live.is_some() };
            if let Some(arrival) = host.arrive(question, begins)? {
                return Ok(arrival);
            }
        }
        Ok((arrive(&self.model, question, begins)?, None))
    }

    /// The ports that lead to the host's kernel, and the names of their devices there.
    fn host_devices(&self) -> BTreeMap<PortId, &str> {
        let all = self
            .model
            .endpoints
            .values()
            .filter(|port| port.is_host_port() || port.spec.name == OUTSIDE);
        all.filter_map(|port| Some((port.id, from_host::device_of(&self.model, port)?))).collect()
    }

    /// The MAC address that the kernel has behind such a port.
    fn gateway_mac(&self, port: PortId) -> Option<MacAddr> {
        self.model.endpoints.values().find(|own| own.id == port).map(|own| own.mac)
    }

    /// An engine with copies of what the packet has to do with.
    fn stage(
        &self,
        arrival: &Arrival,
        known: ConntrackCopies,
    ) -> Result<OfflineEngine, PlaneError> {
        let ConntrackCopies { connections, flows } = known;
        let memory = usize::try_from(MEMORY_FLOOR.0).unwrap_or(usize::MAX);
        let Some(live) = &self.live else {
            return OfflineEngine::new(&self.model, &self.ways, memory);
        };
        let tables = compile::compile_dry_run(&live.tables, &self.model, &self.ways, SEED);
        let stations = connections.iter().flat_map(|known| known.iter(self.now.tick()));
        let stations: HashSet<_> = stations.map(|(one, _)| one.station).collect();
        let named = ByteWindows::<6>::of(&arrival.frame);
        OfflineEngine::set(&self.model, tables, memory, |fdb| {
            for row in live.fdb.iter() {
                let mac = row.key.mac();
                if named.has(mac.0) || stations.contains(&mac) {
                    let _ = fdb.learn(row.key, row.entry, row.seen, u32::MAX);
                }
            }
            let mut state = WorkerState::new(fdb);
            state.connections = connections.map_or(state.connections, Arc::new);
            state.flows = flows.map_or(state.flows, Arc::new);
            state
        })
    }

    /// A copy of a table's rows with an address that the packet names.
    fn copy(
        &self,
        table: Option<&conntrack::Table>,
        arrival: &Arrival,
    ) -> Result<Option<conntrack::Table>, SharedError> {
        let Some(table) = table else { return Ok(None) };
        let (v4, v6) =
            (ByteWindows::<4>::of(&arrival.frame), ByteWindows::<16>::of(&arrival.frame));
        let is_named = |socket: Socket| match IpAddr::from(socket.address) {
            IpAddr::V4(address) => v4.has(address.octets()),
            IpAddr::V6(address) => v6.has(address.octets()),
        };
        let lines = SharedLines::create("heddle-explain", conntrack::LAYOUT, table.lines())?;
        let copy = table.copy(lines, self.now.tick(), |one| {
            is_named(one.client) || is_named(one.backend) || is_named(one.service)
        });
        Ok(Some(copy))
    }
}

/// Whether a TCP connection has these ends, in either direction.
fn is_of(connection: &Connection, [source, destination]: [SocketAddr; 2]) -> bool {
    let [client, service, backend] =
        [connection.client, connection.service, connection.backend].map(SocketAddr::from);
    let ways = [[client, service], [client, backend], [backend, client]];
    connection.protocol == protocol::TCP && ways.contains(&[source, destination])
}

/// Every `N`-byte window of a frame, which includes every address in any of its headers.
struct ByteWindows<const N: usize>(HashSet<[u8; N]>);

impl<const N: usize> ByteWindows<N> {
    fn of(frame: &[u8]) -> Self {
        Self(frame.windows(N).filter_map(|bytes| bytes.try_into().ok()).collect())
    }

    fn has(&self, address: [u8; N]) -> bool {
        self.0.contains(&address)
    }
}

#[cfg(test)]
mod tests;
