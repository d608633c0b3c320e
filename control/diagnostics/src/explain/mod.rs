//! `heddle explain`: simulates one packet and reports its verdict and what must change for it to
//! pass.
//!
//! The packet is built from the request and runs through the normal pipeline on a private offline
//! engine. For a running daemon, that engine gets copies of all state that the pipeline writes: the
//! relevant learned MAC addresses and connections, rate limiters and SA counters. Nothing changes
//! and nothing is sent. State that depends on recent traffic (storm control, MAC-move damping) is
//! treated as idle. If the pipeline passes the packet to the host's kernel, `hop` says with which
//! frame it comes back.

mod denial;
mod explanation;
mod from_host;
mod hop;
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
use dataplane::pipeline::Verdict;
use dataplane::port::pcap::{Capture, ReplayClock};
use dataplane::shm::{SharedError, SharedLines};
use dataplane::time::Nanos;
use dataplane::wire::protocol;
use hostnet::{HostSetup, firewall};
use model::objects::Model;
use pipelines::bridge::guest::DHCP_SERVER_PORT;
use pipelines::context::state::WorkerState;
use pipelines::drops;
use pipelines::packet::address::Socket;
use pipelines::tables::conntrack::Connection;
use pipelines::tables::{Tables, conntrack, fdb};
use protocols::dns::access::DnsAccess;
use switch::adjacency::PeerPaths;
use switch::plane::{LinkFault, PlaneError};
use switch::{HostAddress, Switch, compile, host_network};
use thiserror::Error as ThisError;

use crate::replay::engine::{OfflineEngine, SEED, egress_ports};
use crate::trace::Names;
use from_host::HostKernel;
use hop::{Hop, Input, Transit};
use host_kernel::{HostCapture, KernelVerdict};
use ingress::{IngressFrame, build_ingress_frame};
use offload::OffloadState;

pub use explanation::{Dropped, Explanation};
pub use ingress::RequestError;
pub use offload::FlowOffload;
pub use request::{BadEnd, End, Flow, Host, Packet, Protocol, Question};

/// Why a packet cannot be explained.
#[derive(Debug, ThisError)]
pub enum Error {
    /// The request cannot be resolved to a packet.
    #[error(transparent)]
    Refused(#[from] RequestError),
    /// The configuration is invalid.
    #[error(transparent)]
    Config(#[from] Report),
    /// The offline engine's memory cannot be allocated.
    #[error(transparent)]
    Plane(#[from] PlaneError),
    /// The copy of a conntrack table cannot be allocated.
    #[error("cannot allocate the connection table: {0}")]
    Connections(#[from] SharedError),
    /// A simulated port cannot be created.
    #[error("cannot create a simulated port: {0}")]
    Port(#[from] io::Error),
}

const DNS_PORT: u16 = 53;

/// The most passes of one packet through the pipeline. More would be a routing loop.
const MAX_PASSES: usize = 4;

/// A snapshot of the switch, on which packets are simulated. Taking it is cheap, and the simulation
/// can then run on another thread.
pub struct Simulator {
    model: Model,
    paths: PeerPaths,
    /// The devices, routes and NAT rules that heddle configures in the host's kernel, if any.
    host_setup: Option<HostSetup>,
    /// The ports that have a device, as opposed to those still waiting for one.
    active_ports: Vec<PortId>,
    /// The active ports whose frames reach nobody.
    link_faults: BTreeMap<PortId, LinkFault>,
    host_addresses: Vec<HostAddress>,
    /// The floating addresses that this host does not hold, each with the host that does.
    other_holders: BTreeMap<IpAddr, Option<String>>,
    /// Has the names that endpoints have resolved.
    dns: DnsAccess,
    now: Nanos,
    live: Option<LiveState>,
}

/// The run-time state of a daemon, in addition to its model.
struct LiveState {
    tables: Arc<Tables>,
    fdb: Arc<fdb::Table>,
    /// The NAT conntrack table; `None` if it has never had an entry.
    nat_conntrack: Option<Arc<conntrack::Table>>,
    /// The ACL conntrack table; `None` if there are no ACLs.
    acl_conntrack: Option<Arc<conntrack::Table>>,
    offload: OffloadState,
}

impl Simulator {
    /// A snapshot of the running switch.
    pub fn of(switch: &Switch) -> Self {
        let plane = &switch.plane;
        let model = switch.inventory.objects();
        let active_ports = switch.ports.iter().filter(|(_, port)| port.open_generation().is_some());
        let has_nat_entries = plane.entries_created()[0] > 0;
        let has_acls = model.networks.values().any(|network| network.spec.policy.rules.is_some())
            || model.endpoints.values().any(|endpoint| endpoint.spec.policy.rules.is_some());
        let live = LiveState {
            tables: plane.tables(),
            fdb: Arc::clone(plane.fdb()),
            nat_conntrack: has_nat_entries.then(|| Arc::clone(plane.connections())),
            acl_conntrack: has_acls.then(|| Arc::clone(plane.flows())),
            offload: OffloadState::of(plane),
        };
        let mut routed = model.clone();
        routed.reorder_link_peers(|link| switch.peer_paths().by_preference(link));
        Self {
            model: routed,
            paths: switch.peer_paths().for_dry_run(model),
            host_setup: switch.host_network.setup().cloned(),
            active_ports: active_ports.map(|(id, _)| *id).collect(),
            link_faults: BTreeMap::from_iter(
                switch.ports.iter().filter_map(|(id, port)| Some((*id, port.link_fault()?))),
            ),
            host_addresses: switch.host_addresses(),
            other_holders: BTreeMap::new(),
            dns: plane.dns_server().access().clone(),
            now: plane.now(),
            live: Some(live),
        }
    }

    /// The state of a switch that has just started with a configuration file, with all its ports
    /// active.
    pub fn planned(path: &Path) -> Result<Self, Error> {
        let model = model::check::check_file(&config::Configuration::load(path)?, path)?.model;
        let peers: Vec<PortId> = model.peers.values().map(|peer| peer.id).collect();
        let active_ports =
            model.ports().map(|(id, _)| id).filter(|id| !peers.contains(id)).collect();
        let mut paths = PeerPaths::planned(&model);
        let host_setup = host_network::predict_setup(&model, &mut paths);
        let (link_faults, host_addresses, dns, live) = Default::default();
        let now = Nanos::SECOND;
        Ok(Self {
            model,
            paths,
            host_setup,
            active_ports,
            link_faults,
            host_addresses,
            other_holders: BTreeMap::new(),
            dns,
            now,
            live,
        })
    }

    /// Adds the floating addresses that this host does not hold, each with the host that does.
    #[must_use]
    pub fn with_other_holders(self, other_holders: BTreeMap<IpAddr, Option<String>>) -> Self {
        Self { other_holders, ..self }
    }

    /// Simulates a packet, and explains the result.
    pub fn explain(&self, request: &Question) -> Result<Explanation, Error> {
        let request = &request.resolve_container_names(&self.model);
        let (mut explanation, mut next) =
            self.simulate(request, &|is_syn| self.first_hop(request, is_syn))?;
        for _ in 1..MAX_PASSES {
            let Some(frame) = next.take().filter(|_| explanation.passes) else { break };
            let (pass, after) = self.simulate(request, &|_| Ok(Hop::of_frame(frame.clone())))?;
            (explanation, next) = (explanation.followed_by(pass), after);
        }
        Ok(explanation)
    }

    /// Simulates one pass of the frame that `build_hop` returns for a SYN, or for a later segment.
    /// Also returns the frame with which the host's kernel passes it back.
    fn simulate(
        &self,
        request: &Question,
        build_hop: &dyn Fn(bool) -> Result<Hop, RequestError>,
    ) -> Result<(Explanation, Option<IngressFrame>), Error> {
        let (mut input, step) = match build_hop(true)? {
            Hop { frame: Some(frame), verdict } => (frame, verdict),
            Hop { frame: None, verdict } => return Ok((Explanation::from_kernel(verdict), None)),
        };
        let live = self.live.as_ref();
        let copy_table = |table| self.copy_conntrack(table, &input);
        let nat_table = copy_table(live.and_then(|live| live.nat_conntrack.as_deref()))?;
        let acl_table = copy_table(live.and_then(|live| live.acl_conntrack.as_deref()))?;
        if let Some((table, sockets)) = nat_table.as_ref().zip(input.sockets)
            && table
                .iter(self.now.tick())
                .any(|(entry, phase)| !phase.is_closed() && has_tcp_endpoints(&entry, sockets))
        {
            input = build_hop(false)?.frame.unwrap_or(input);
        }
        let mut engine = self.build_engine(&input, nat_table, acl_table)?;
        let clock = Arc::new(ReplayClock::default());
        let host_devices = self.host_devices();
        let captures: BTreeMap<_, _> =
            host_devices.keys().map(|port| (*port, HostCapture::default())).collect();
        for &port in &self.active_ports {
            let pcap_sink: Box<dyn io::Write + Send> = match captures.get(&port) {
                Some(captures) => Box::new(captures.clone()),
                None => Box::new(io::sink()),
            };
            engine.attach(port, Box::new(Capture::new(port, pcap_sink, Arc::clone(&clock))?));
        }
        let mut trace = engine.trace_frame(self.now, input.port, &input.frame);
        engine.close();
        // DNS queries are answered by the DNS thread, which the simulation lacks.
        if input.sockets.is_some_and(|[_, destination]| destination.port() == DNS_PORT) {
            trace.reply_events.clear();
        }
        let out_ports = egress_ports(&trace.events);
        let host_egress =
            host_devices.iter().find(|(port, _)| out_ports.contains(port) && **port != input.port);
        let arrival = host_egress.and_then(|(port, (device, mac))| {
            Some((captures.get(port)?.first_flow(*mac)?, *device))
        });
        let hop = arrival.map(|(headers, device)| self.next_hop(request, &input, &headers, device));
        let Hop { frame: next, verdict: kernel } = hop.transpose()?.unwrap_or_default();
        let step = step.filter(|step| step.drop.is_some() || kernel.is_none());
        let names = Names::of(&self.model);
        let offload =
            |egress| Some(live?.offload.check_flow(&live?.tables, &names, &input, &trace, egress));
        let note = self.host_note(&input).or_else(|| input.note.clone());
        let note = note.or_else(|| self.dhcp_note(&input, trace.verdict()));
        let explanation = Explanation::from_trace(
            &trace,
            &names,
            &self.link_faults,
            note,
            step.or(kernel),
            offload,
            |receiver| self.advice(&request.packet, &input, &trace.events, receiver),
        );
        let is_flow = matches!(request.packet, Packet::Flow(_));
        if is_flow && trace.drop_reason == Some(drops::NOT_TUNNELED) {
            return Ok((explanation.for_unpublished_port(), None));
        }
        Ok((self.after_resolution(request, input, explanation)?, next))
    }

    /// Adds the packet that follows an ARP or ND request to a LAN, if that packet would not pass.
    fn after_resolution(
        &self,
        request: &Question,
        IngressFrame { port, sockets, resolved, .. }: IngressFrame,
        explanation: Explanation,
    ) -> Result<Explanation, Error> {
        let Some(frame) = resolved.filter(|_| explanation.passes) else { return Ok(explanation) };
        let input = IngressFrame::new(port, frame, sockets);
        let (pass, _) = self.simulate(request, &|_| Ok(Hop::of_frame(input.clone())))?;
        Ok(if pass.passes { explanation } else { explanation.followed_by(pass) })
    }

    fn first_hop(&self, request: &Question, is_syn: bool) -> Result<Hop, RequestError> {
        let mut request = request.clone();
        if let (None, Packet::Flow(flow)) = (&request.from, &request.packet) {
            let kernel = self.host_kernel();
            if let Some(hop) = kernel.as_ref().map_or(Ok(None), |it| it.first_hop(flow, is_syn))? {
                return Ok(hop);
            }
            if let Host::Address(source) = flow.source.host {
                let peer = kernel.and_then(|kernel| kernel.linked_peer(source));
                let port = self.host_address(source).map(|host| &host.port);
                request.from = port.or(peer.map(|(_, it)| &it.peer.spec.name)).cloned();
            }
        }
        build_ingress_frame(&self.model, &request, is_syn).map(Hop::of_frame)
    }

    /// What the kernel does with the packet that the pipeline has made of `input`, and that it
    /// receives on `device` with these headers.
    fn next_hop(
        &self,
        request: &Question,
        input: &IngressFrame,
        headers: &firewall::Flow,
        device: &str,
    ) -> Result<Hop, RequestError> {
        let Some(kernel) = self.host_kernel() else {
            let verdict =
                KernelVerdict::for_routed(headers, ["", device], None, self.live.is_some());
            return Ok(Hop { frame: None, verdict: Some(verdict) });
        };
        let mut hop = Hop::default();
        if let (Packet::Flow(flow), Some(original)) = (&request.packet, input.sockets) {
            let (source_port, port) =
                headers.ports.unwrap_or((original[0].port(), original[1].port()));
            let sockets = [(headers.source, source_port), (headers.destination, port)];
            let (sockets, is_syn) = (sockets.map(SocketAddr::from), headers.is_new);
            let transit = Transit { flow, sockets, is_syn, input: Input::Heddle(device) };
            hop = match kernel.proxy_frame_for_endpoint(flow, input.port, original) {
                Some(frame) if !kernel.is_floating(original[1].ip()) => Hop::of_frame(frame),
                _ => kernel.next_hop(&transit)?.unwrap_or_default(),
            };
        }
        Ok(Hop { verdict: hop.verdict.or_else(|| Some(kernel.forward(headers, device))), ..hop })
    }

    fn host_address(&self, address: IpAddr) -> Option<&HostAddress> {
        self.host_addresses.iter().find(|host| host.address == address)
    }

    fn host_note(&self, input: &IngressFrame) -> Option<String> {
        let [_, destination] = input.sockets.filter(|_| input.note.is_some())?;
        let HostAddress { address, device, port } = self.host_address(destination.ip())?;
        Some(format!(
            "this host has {address} on {device}, behind the port {port}: showing the ARP or ND request that \
             the source sends first"
        ))
    }

    /// What the control thread does with a guest's DHCP request, which the simulation lacks.
    fn dhcp_note(&self, input: &IngressFrame, verdict: Option<Verdict>) -> Option<String> {
        let [_, server] = input.sockets?;
        if server.port() != DHCP_SERVER_PORT || verdict != Some(Verdict::Punt(input.port)) {
            return None;
        }
        let model = &self.model;
        let port = model.members().find(|port| port.id == input.port)?;
        if !model.guest(&port.spec.name)?.uses_lan_dhcp {
            return Some(
                "heddle answers this guest's DHCP requests; no other server gets them".into(),
            );
        }
        let ports = model.endpoints_sharing(model.networks.get(&port.spec.network)?);
        let servers = ports.filter(|other| other.spec.serves_dhcp()).map(|other| &*other.spec.name);
        let receivers = Vec::from_iter(["the network's cards"].into_iter().chain(servers));
        Some(format!(
            "heddle passes this guest's DHCP requests only to {}; another port needs `dhcp_server`",
            receivers.join(", ")
        ))
    }

    fn host_kernel(&self) -> Option<HostKernel<'_>> {
        let setup = self.host_setup.as_ref()?;
        let (model, other_holders) = (&self.model, &self.other_holders);
        Some(HostKernel { model, setup, other_holders, is_live: self.live.is_some() })
    }

    /// The switch ports that connect to the host's network stack, each with the name and MAC
    /// address of its device on the host.
    fn host_devices(&self) -> BTreeMap<PortId, (&str, MacAddr)> {
        let ports = self.model.endpoints.values();
        let ports = ports.filter(|port| port.is_host_port() || port.spec.name == OUTSIDE);
        let ports = ports.filter_map(|port| {
            Some((port.id, (from_host::host_device_name(&self.model, port)?, port.mac)))
        });
        let links = self.model.routed_links().iter();
        ports.chain(links.map(|link| (link.port.id, (link.device(), link.port.mac)))).collect()
    }

    /// Builds an offline engine with private copies of the FDB and conntrack entries that the
    /// simulated packet can match.
    fn build_engine(
        &self,
        input: &IngressFrame,
        connections: Option<conntrack::Table>,
        flows: Option<conntrack::Table>,
    ) -> Result<OfflineEngine, PlaneError> {
        let memory = usize::try_from(MEMORY_FLOOR.0).unwrap_or(usize::MAX);
        let Some(live) = &self.live else {
            return OfflineEngine::new(&self.model, &self.paths, memory);
        };
        let tables = compile::compile_dry_run(&live.tables, &self.model, &self.paths, SEED);
        let nat_entries = connections.iter().flat_map(|copies| copies.iter(self.now.tick()));
        let macs: HashSet<_> = nat_entries.map(|(connection, _)| connection.mac).collect();
        let frame_macs = byte_windows::<6>(&input.frame);
        OfflineEngine::with_tables(&self.model, tables, memory, |fdb| {
            for row in live.fdb.iter() {
                let mac = row.key.mac();
                if frame_macs.contains(&mac.0) || macs.contains(&mac) {
                    let _ = fdb.learn(row.key, row.entry, row.seen, u32::MAX);
                }
            }
            let mut state = WorkerState::new(fdb);
            state.connections = connections.map_or(state.connections, Arc::new);
            state.flows = flows.map_or(state.flows, Arc::new);
            state
        })
    }

    /// Copies the conntrack entries that involve any IP address found in the frame.
    fn copy_conntrack(
        &self,
        table: Option<&conntrack::Table>,
        input: &IngressFrame,
    ) -> Result<Option<conntrack::Table>, SharedError> {
        let Some(table) = table else { return Ok(None) };
        let v4 = byte_windows::<4>(&input.frame);
        let v6 = byte_windows::<16>(&input.frame);
        let is_in_frame = |socket: Socket| match IpAddr::from(socket.address) {
            IpAddr::V4(address) => v4.contains(&address.octets()),
            IpAddr::V6(address) => v6.contains(&address.octets()),
        };
        let table_memory = SharedLines::create("heddle-explain", conntrack::LAYOUT, table.lines())?;
        Ok(Some(table.copy(table_memory, self.now.tick(), |connection| {
            [connection.client, connection.backend, connection.service].into_iter().any(is_in_frame)
        })))
    }
}

/// Whether a conntrack entry is a TCP connection between the sockets `source` and `destination`, in
/// either direction.
fn has_tcp_endpoints(connection: &Connection, [source, destination]: [SocketAddr; 2]) -> bool {
    let [client, service, backend] =
        [connection.client, connection.service, connection.backend].map(SocketAddr::from);
    let socket_pairs = [[client, service], [client, backend], [backend, client]];
    connection.protocol == protocol::TCP && socket_pairs.contains(&[source, destination])
}

/// Every `N`-byte window of a frame, which includes every address in any of its headers.
fn byte_windows<const N: usize>(frame: &[u8]) -> HashSet<[u8; N]> {
    frame.windows(N).filter_map(|bytes| bytes.try_into().ok()).collect()
}

#[cfg(test)]
mod tests;
