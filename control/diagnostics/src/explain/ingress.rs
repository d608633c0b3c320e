//! Turns an explain request into an ingress port and a frame. Whatever the request omits
//! (addresses, MACs, VLAN, encapsulation) is derived from the model.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use config::service::BackendTarget;
use dataplane::ids::{MacAddr, PortId, SegmentId};
use dataplane::wire::ipv6;
use model::{Endpoint, EndpointRef, Model, Network, Peer, Underlay, Uplink};
use pipelines::tables::trunk::{Tagging, Trunk};
use thiserror::Error;

use super::packet::{frame, neighbor_request, packet, tunneled};
use super::request::{End, Flow, Host, Packet, Protocol, Question};

/// A frame and the port that it comes in by.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Arrival {
    pub(super) port: PortId,
    pub(super) frame: Vec<u8>,
    /// Who speaks to whom, of a flow.
    pub(super) ends: Option<[SocketAddr; 2]>,
    /// What has to be known about it.
    pub(super) note: Option<String>,
}

/// Why an explain request cannot be resolved to a packet.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum RequestError {
    /// A port that there is not.
    #[error("there is no port `{0}`: `heddle show ports` and `heddle show peers` list them")]
    NoPort(String),
    /// Nobody is known who sends so.
    #[error("unknown source `{0}`: specify the ingress port with --from")]
    NoSender(String),
    /// Several are.
    #[error("`{0}` is in several networks: specify the ingress port with --from ({ports})", ports = .1.join(", "))]
    Ambiguous(String, Vec<String>),
    /// The receiver's name stands for nothing.
    #[error(
        "network `{1}` has no endpoint or service `{0}` with an address: specify an IP address"
    )]
    NoReceiver(String, String),
    /// A flow without a port.
    #[error("`{0}` has no port: specify one, as in `{0}:80`")]
    NoDestinationPort(String),
    /// Both ends are of different IP versions.
    #[error("{0} and {1} have different IP versions")]
    Versions(IpAddr, IpAddr),
    /// A port that is in no network.
    #[error("port `{0}` is not in any network")]
    NoNetwork(String),
    /// No frame.
    #[error("the frame is not valid hex: expected two digits per byte")]
    NotHex,
}

/// Default source port of a flow, from the ephemeral range.
const DEFAULT_SOURCE_PORT: u16 = 40_000;
/// Placeholder for the MAC address of an external host, which heddle does not know.
const EXTERNAL_MAC: MacAddr = MacAddr([0x02, 0, 0, 0, 0, 0x01]);

/// Where a packet enters the switch.
#[derive(Clone, Copy)]
enum IngressPort<'m> {
    Endpoint(&'m Endpoint),
    Peer(&'m Peer),
    Uplink(&'m Uplink),
    Underlay(&'m Underlay),
}

impl<'m> IngressPort<'m> {
    fn named(model: &'m Model, name: &str) -> Option<Self> {
        let endpoint = model.endpoints.get(name).or_else(|| model.bridge_port(name));
        let endpoint = endpoint.map(|one| Self::Endpoint(one));
        let uplink =
            || model.uplinks.values().find(|one| one.name == name).map(|one| Self::Uplink(one));
        let peer = || model.peers.get(name).map(|one| Self::Peer(one));
        let underlay = || model.underlay.as_deref().filter(|one| one.spec.device == name);
        endpoint.or_else(uplink).or_else(peer).or_else(|| underlay().map(Self::Underlay))
    }

    fn name(self) -> &'m str {
        match self {
            Self::Endpoint(one) => &one.spec.name,
            Self::Peer(one) => &one.spec.name,
            Self::Uplink(one) => &one.name,
            Self::Underlay(one) => &one.spec.device,
        }
    }

    /// Whether it leads to a network.
    fn is_in(self, network: &Network) -> bool {
        match self {
            Self::Endpoint(one) => one.spec.network == network.spec.name,
            Self::Peer(one) => one.segments.contains(&network.id),
            Self::Uplink(one) => {
                network.spec.parent.as_ref().is_some_and(|parent| parent.device == one.device)
            }
            Self::Underlay(_) => false,
        }
    }
}

/// The frame that a question is about. That of a flow begins a connection, or goes on with it.
pub(super) fn arrive(
    model: &Model,
    asked: &Question,
    begins: bool,
) -> Result<Arrival, RequestError> {
    let named = |name: &String| {
        IngressPort::named(model, name).ok_or_else(|| RequestError::NoPort(name.clone()))
    };
    let from = asked.from.as_ref().map(named).transpose()?;
    match &asked.packet {
        Packet::Flow(flow) => {
            let entry = from.map_or_else(|| find_sender(model, flow), Ok)?;
            match entry {
                IngressPort::Underlay(underlay) => from_outside(underlay, flow, begins),
                entry => InternalFlow::new(model, entry, flow)?.arrive(flow, begins),
            }
        }
        Packet::Frame(hex) => {
            let mut frame = bytes(hex).ok_or(RequestError::NotHex)?;
            crate::addresses::complete(model, from.map(port), &mut frame);
            let port = from.map_or_else(|| station(model, &frame), |from| Ok(port(from)))?;
            Ok(Arrival { port, frame, ends: None, note: None })
        }
    }
}

fn port(entry: IngressPort<'_>) -> PortId {
    match entry {
        IngressPort::Endpoint(one) => one.id,
        IngressPort::Peer(one) => one.id,
        IngressPort::Uplink(one) => one.id,
        IngressPort::Underlay(one) => one.id,
    }
}

fn bytes(hex: &str) -> Option<Vec<u8>> {
    let digit = |byte: u8| char::from(byte).to_digit(16).and_then(|digit| u8::try_from(digit).ok());
    let (pairs, rest) = hex.as_bytes().as_chunks::<2>();
    let pair = |[high, low]: &[u8; 2]| Some(digit(*high)? << 4 | digit(*low)?);
    rest.is_empty().then(|| pairs.iter().map(pair).collect())?
}

/// The port of the endpoint that sends a frame.
fn station(model: &Model, frame: &[u8]) -> Result<PortId, RequestError> {
    let source = frame.get(6..12).and_then(|bytes| Some(MacAddr(*bytes.first_chunk()?)));
    let of = |mac: MacAddr| model.members().find(|endpoint| endpoint.mac == mac);
    let found = source.and_then(of).map(|endpoint| endpoint.id);
    found.ok_or_else(|| RequestError::NoSender(source.unwrap_or_default().to_string()))
}

/// By what a flow's sender comes, where nobody says it.
fn find_sender<'m>(model: &'m Model, flow: &Flow) -> Result<IngressPort<'m>, RequestError> {
    let place = match &flow.source.host {
        Host::Address(address) => BackendTarget::Address(*address, None),
        Host::Name(name) => BackendTarget::Endpoint(name.clone()),
    };
    let entry = |network: &Arc<Network>| {
        let resident = model.resident(network.id, &place)?;
        let here = resident.endpoint.map(IngressPort::Endpoint);
        here.or_else(|| Some(IngressPort::Peer(model.peers.get(model.host(network.id, &place)?)?)))
    };
    let mut found: Vec<_> = model.networks.values().filter_map(entry).collect();
    if found.len() > 1 {
        let ports = found.iter().map(|entry| entry.name().to_owned()).collect();
        return Err(RequestError::Ambiguous(flow.source.host.to_string(), ports));
    }
    let strangers = || match flow.source.host {
        Host::Address(source) => find_outside(model, source, &flow.destination.host),
        Host::Name(_) => None,
    };
    found
        .pop()
        .or_else(strangers)
        .ok_or_else(|| RequestError::NoSender(flow.source.host.to_string()))
}

/// By what somebody comes who is no endpoint: by the underlay to this host's own address, or by a parent.
fn find_outside<'m>(model: &'m Model, source: IpAddr, to: &Host) -> Option<IngressPort<'m>> {
    let underlay = model.underlay.as_deref();
    let is_own = |own: IpAddr| *to == Host::Address(own);
    if let Some(underlay) = underlay.filter(|underlay| underlay.addresses().any(is_own)) {
        return Some(IngressPort::Underlay(underlay));
    }
    let mut networks = model.networks.values();
    let network = networks.find(|network| {
        network.spec.parent.is_some() && network.spec.subnet_of(source).is_some()
    })?;
    let uplink = model.uplinks.get(&network.spec.parent.as_ref()?.device);
    let of_bridge = || model.host_port(&network.spec.name).map(|port| IngressPort::Endpoint(port));
    uplink.map(|uplink| IngressPort::Uplink(uplink)).or_else(of_bridge)
}

/// A client outside, at this host's own address.
fn from_outside(underlay: &Underlay, flow: &Flow, begins: bool) -> Result<Arrival, RequestError> {
    let device = || underlay.spec.device.clone();
    let source = match &flow.source.host {
        Host::Address(address) => *address,
        Host::Name(name) => return Err(RequestError::NoSender(name.clone())),
    };
    let destination = match &flow.destination.host {
        Host::Address(address) => *address,
        Host::Name(name) => return Err(RequestError::NoReceiver(name.clone(), device())),
    };
    let ends = sockets(flow, [source, destination])?;
    let frame = frame([EXTERNAL_MAC, underlay.mac], None, &made(flow, ends, begins)?);
    Ok(Arrival { port: underlay.id, frame, ends: Some(ends), note: None })
}

/// Both ends with their ports.
pub(super) fn sockets(
    flow: &Flow,
    [source, destination]: [IpAddr; 2],
) -> Result<[SocketAddr; 2], RequestError> {
    let port = flow.destination.port.or((flow.protocol == Protocol::Icmp).then_some(0));
    let no_port = || RequestError::NoDestinationPort(flow.destination.host.to_string());
    let source = SocketAddr::new(source, flow.source.port.unwrap_or(DEFAULT_SOURCE_PORT));
    Ok([source, SocketAddr::new(destination, port.ok_or_else(no_port)?)])
}

pub(super) fn made(
    flow: &Flow,
    ends: [SocketAddr; 2],
    begins: bool,
) -> Result<(u16, Vec<u8>), RequestError> {
    let made = packet(flow.protocol, ends, flow.payload, begins);
    made.ok_or(RequestError::Versions(ends[0].ip(), ends[1].ip()))
}

/// A flow whose sender is inside a network.
struct InternalFlow<'m> {
    model: &'m Model,
    entry: IngressPort<'m>,
    network: &'m Network,
    segment: SegmentId,
    /// The tag that its frames have.
    vlan: Option<u16>,
    ends: [IpAddr; 2],
    mac: MacAddr,
}

/// The layer 2 next hop of a frame.
enum NextHop {
    Station(MacAddr),
    /// To whoever has this address: the sender has to ask.
    Unknown(IpAddr),
}

impl<'m> InternalFlow<'m> {
    fn new(model: &'m Model, entry: IngressPort<'m>, flow: &Flow) -> Result<Self, RequestError> {
        let network = network(model, entry, flow)?;
        let (segment, vlan) = link(entry, network, flow.vlan);
        let ends = ends(model, (network, segment), entry, flow)?;
        let place = BackendTarget::Address(ends[0], None);
        let mac = match entry {
            IngressPort::Endpoint(endpoint) => endpoint.mac,
            _ => model.resident(segment, &place).map_or(EXTERNAL_MAC, |resident| resident.mac),
        };
        Ok(Self { model, entry, network, segment, vlan, ends, mac })
    }

    fn arrive(&self, flow: &Flow, begins: bool) -> Result<Arrival, RequestError> {
        let ends = sockets(flow, self.ends)?;
        let packet = made(flow, ends, begins)?;
        let (frame, note) = match self.next() {
            NextHop::Station(to) => (frame([self.mac, to], self.vlan, &packet), None),
            NextHop::Unknown(address) => {
                let note = format!(
                    "no known endpoint in {} has {address}: showing the ARP or ND request that \
                     the source sends first",
                    self.network.spec.name
                );
                let asked = neighbor_request(self.mac, self.vlan, [self.ends[0], address]);
                let versions = || RequestError::Versions(self.ends[0], address);
                (asked.ok_or_else(versions)?, Some(note))
            }
        };
        let (port, frame) = match self.entry {
            IngressPort::Peer(peer) => self.wrap(peer, &frame)?,
            entry => (port(entry), frame),
        };
        Ok(Arrival { port, frame, ends: Some(ends), note })
    }

    /// Who gets the frame: the receiver if it is on the link, or else the router.
    fn next(&self) -> NextHop {
        let [source, destination] = self.ends;
        let spec = &self.network.spec;
        let subnet = spec.subnet_of(source);
        if let Some(group) = group(destination, subnet.map(|subnet| subnet.prefix.broadcast())) {
            return NextHop::Station(group);
        }
        let is_near = subnet.is_none_or(|subnet| subnet.prefix.contains(&destination));
        let router = || {
            let name = if source.is_ipv4() { "router" } else { "router6" };
            let reserved = spec.reserved.iter().find(|reserved| reserved.name == name);
            reserved.map(|reserved| reserved.address).or_else(|| subnet?.gateway)
        };
        let next = if is_near { destination } else { router().unwrap_or(destination) };
        let is_gateway = spec.subnets.iter().any(|subnet| subnet.gateway == Some(next));
        let mut services = self.model.services.values();
        let is_service = services.any(|s| s.segment == self.segment && s.vips.contains(&next));
        if is_gateway || is_service {
            return NextHop::Station(self.network.gateway_mac);
        }
        let resident = self.model.resident(self.segment, &BackendTarget::Address(next, None));
        resident.map_or(NextHop::Unknown(next), |resident| NextHop::Station(resident.mac))
    }

    /// The frame as another host sends it. What comes encrypted comes by that host's port, once it is opened.
    fn wrap(&self, peer: &Peer, inner: &[u8]) -> Result<(PortId, Vec<u8>), RequestError> {
        let no_network = || RequestError::NoNetwork(peer.spec.name.clone());
        let underlay = self.model.underlay.as_ref().ok_or_else(no_network)?;
        let vni = self.network.vni.ok_or_else(no_network)?;
        let hosts = [peer.spec.address, underlay.address];
        let tunnel = (vni, underlay.spec.vxlan_port);
        let frame = tunneled([EXTERNAL_MAC, underlay.mac], hosts, tunnel, inner);
        let frame = frame.ok_or(RequestError::Versions(hosts[0], hosts[1]))?;
        Ok((if self.network.spec.is_encrypted() { peer.id } else { underlay.id }, frame))
    }
}

/// The MAC address of a group, if that is what is spoken to.
fn group(address: IpAddr, broadcast: Option<IpAddr>) -> Option<MacAddr> {
    match address {
        _ if Some(address) == broadcast && address.is_ipv4() => Some(MacAddr([0xff; 6])),
        IpAddr::V4(address) if address.is_broadcast() => Some(MacAddr([0xff; 6])),
        IpAddr::V4(address) if address.is_multicast() => {
            let [_, a, b, c] = address.octets();
            Some(MacAddr([0x01, 0, 0x5e, a & 0x7f, b, c]))
        }
        IpAddr::V6(address) if address.is_multicast() => Some(ipv6::multicast_mac(address)),
        _ => None,
    }
}

/// The network that a flow begins in: of several behind an entry, one with a subnet of its ends.
fn network<'m>(
    model: &'m Model,
    entry: IngressPort<'m>,
    flow: &Flow,
) -> Result<&'m Network, RequestError> {
    let behind = || model.networks.values().map(|one| &**one).filter(move |one| entry.is_in(one));
    let has = |network: &&Network, end: &End| match &end.host {
        Host::Address(address) => network.spec.subnet_of(*address).is_some(),
        Host::Name(name) => {
            model.resident(network.id, &BackendTarget::Endpoint(name.clone())).is_some()
        }
    };
    let of = |end| behind().find(|network| has(network, end));
    let found = of(&flow.source).or_else(|| of(&flow.destination)).or_else(|| behind().next());
    found.ok_or_else(|| RequestError::NoNetwork(entry.name().to_owned()))
}

/// The segment of a network where a frame comes in, and the tag that it has there.
fn link(
    entry: IngressPort<'_>,
    network: &Network,
    wanted: Option<u16>,
) -> (SegmentId, Option<u16>) {
    let tag = |trunk: &Trunk, segment| match trunk.tagging(segment) {
        Some(Tagging::Tagged(vid)) => Some(vid.number()),
        _ => None,
    };
    match (entry, &network.trunk) {
        // Of several VLANs, the native one.
        (_, Some(trunk)) => {
            let first = || trunk.segments().next().map(|(segment, _)| segment);
            let native = Some(trunk.segment(0)).filter(|segment| *segment != SegmentId::NONE);
            let segment = match wanted {
                Some(vid) => trunk.segment(vid),
                None => native.or_else(first).unwrap_or_default(),
            };
            (segment, wanted.or_else(|| tag(trunk, segment)))
        }
        (IngressPort::Uplink(uplink), None) => {
            (network.id, wanted.or_else(|| tag(&uplink.trunk, network.id)))
        }
        (_, None) => (network.id, wanted),
    }
}

/// The addresses of both ends, of one IP version where there is a choice.
fn ends(
    model: &Model,
    (network, segment): (&Network, SegmentId),
    entry: IngressPort<'_>,
    flow: &Flow,
) -> Result<[IpAddr; 2], RequestError> {
    let place = |name: &str| BackendTarget::Endpoint(name.to_owned());
    let of_resident = |resident: EndpointRef<'_>| {
        resident.addresses.iter().map(|address| address.addr()).collect::<Vec<_>>()
    };
    let addresses = |host: &Host| match host {
        Host::Address(address) => vec![*address],
        Host::Name(name) => {
            let service = model.listening.get(&(segment, name.clone()));
            let resident = model.resident(segment, &place(name)).map(of_resident);
            resident.or_else(|| service.map(|service| service.vips.clone())).unwrap_or_default()
        }
    };
    let (from, to) = (addresses(&flow.source.host), addresses(&flow.destination.host));
    if to.is_empty() {
        let (name, network) = (flow.destination.host.to_string(), network.spec.name.clone());
        return Err(RequestError::NoReceiver(name, network));
    }
    let pairs = from.iter().flat_map(|from| to.iter().map(move |to| [*from, *to]));
    let same = pairs.clone().find(|[from, to]| from.is_ipv4() == to.is_ipv4());
    let no_sender =
        || RequestError::NoSender(format!("{}` at `{}", flow.source.host, entry.name()));
    same.or_else(|| pairs.clone().next()).ok_or_else(no_sender)
}
