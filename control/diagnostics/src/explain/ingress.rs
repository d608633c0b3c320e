//! Turns an explain request into an ingress port and a frame. Whatever the request omits
//! (addresses, MACs, VLAN, encapsulation) is derived from the model.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use config::service::BackendTarget;
use dataplane::ids::{MacAddr, PortId, SegmentId};
use model::objects::{Endpoint, Model, Network, Peer};
use model::{RoutedLink, Underlay, Uplink};
use pipelines::tables::trunk::{Tagging, Trunk};
use thiserror::Error;

use super::packet::{build_frame, ip_packet, neighbor_request, vxlan_frame};
use super::request::{End, Flow, Host, Packet, Protocol, Question};

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct IngressFrame {
    pub(super) port: PortId,
    pub(super) frame: Vec<u8>,
    /// The source and destination sockets, if the request is a flow.
    pub(super) sockets: Option<[SocketAddr; 2]>,
    /// The client that rules see in place of the proxy.
    pub(super) client: Option<IpAddr>,
    pub(super) note: Option<String>,
    /// If `frame` asks for a machine on a LAN: the packet that follows its answer.
    pub(super) resolved: Option<Vec<u8>>,
}

impl IngressFrame {
    pub(super) const fn new(
        port: PortId,
        frame: Vec<u8>,
        sockets: Option<[SocketAddr; 2]>,
    ) -> Self {
        Self { port, frame, sockets, client: None, note: None, resolved: None }
    }
}

/// Why an explain request cannot be resolved to a packet.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum RequestError {
    /// The ingress port does not exist.
    #[error("there is no port `{0}`: `heddle show ports` and `heddle show peers` list them")]
    NoPort(String),
    /// No endpoint has the source address or name.
    #[error(
        "unknown source `{0}`: name a container or guest for which `heddle status` has an address, or give an address and specify the ingress port with --from"
    )]
    NoSender(String),
    /// The source exists in several networks.
    #[error("`{0}` is in several networks: specify the ingress port with --from ({ports})", ports = .1.join(", "))]
    Ambiguous(String, Vec<String>),
    /// The destination name is neither an endpoint nor a service.
    #[error(
        "network `{1}` has no endpoint or service `{0}` with an address: attach both ends to one \
         network, or specify an IP address (domains are not looked up)"
    )]
    NoReceiver(String, String),
    /// The destination has no port.
    #[error("`{0}` has no port: specify one, as in `{0}:80`")]
    NoDestinationPort(String),
    /// The source and the destination have different IP versions.
    #[error("{0} and {1} have different IP versions")]
    Versions(IpAddr, IpAddr),
    /// The ingress port is in no network.
    #[error("port `{0}` is not in any network")]
    NoNetwork(String),
    /// The frame is not valid hexadecimal.
    #[error("the frame is not valid hex: expected two digits per byte")]
    NotHex,
}

/// Default source port of a flow, from the ephemeral range.
const DEFAULT_SOURCE_PORT: u16 = 40_000;
/// Placeholder for the MAC address of an external host, which heddle does not know.
const EXTERNAL_MAC: MacAddr = MacAddr([0x02, 0, 0, 0, 0, 0x01]);

#[derive(Clone, Copy)]
enum IngressPort<'m> {
    Endpoint(&'m Endpoint),
    Peer(&'m Peer),
    Uplink(&'m Uplink),
    Underlay(&'m Underlay),
}

impl<'m> IngressPort<'m> {
    fn from_name(model: &'m Model, name: &str) -> Option<Self> {
        let endpoint = model.endpoints.get(name).or_else(|| model.bridge_port(name));
        let endpoint = endpoint.map(|port| Self::Endpoint(port));
        let uplink =
            || model.uplinks.values().find(|port| port.name == name).map(|port| Self::Uplink(port));
        let peer = || model.peers.get(name).map(|port| Self::Peer(port));
        let underlay = || model.underlay.as_deref().filter(|port| port.spec.device == name);
        endpoint.or_else(uplink).or_else(peer).or_else(|| underlay().map(Self::Underlay))
    }

    fn id(self) -> PortId {
        match self {
            Self::Endpoint(port) => port.id,
            Self::Peer(port) => port.id,
            Self::Uplink(port) => port.id,
            Self::Underlay(port) => port.id,
        }
    }

    fn name(self) -> &'m str {
        match self {
            Self::Endpoint(port) => &port.spec.name,
            Self::Peer(port) => &port.spec.name,
            Self::Uplink(port) => &port.name,
            Self::Underlay(port) => &port.spec.device,
        }
    }

    fn belongs_to_network(self, network: &Network) -> bool {
        match self {
            Self::Endpoint(port) => port.spec.network == network.spec.name,
            Self::Peer(port) => port.segments.contains(&network.id),
            Self::Uplink(port) => {
                network.spec.parent.as_ref().is_some_and(|parent| parent.device == port.device)
            }
            Self::Underlay(_) => false,
        }
    }
}

/// Builds the frame of a request. A TCP flow gets a SYN if `is_syn`, and otherwise an ACK.
pub(super) fn build_ingress_frame(
    model: &Model,
    request: &Question,
    is_syn: bool,
) -> Result<IngressFrame, RequestError> {
    let find_port = |name: &String| {
        IngressPort::from_name(model, name).ok_or_else(|| RequestError::NoPort(name.clone()))
    };
    let from = request.from.as_ref().map(find_port).transpose()?;
    match &request.packet {
        Packet::Flow(flow) => match from.map_or_else(|| find_sender(model, flow), Ok)? {
            IngressPort::Underlay(underlay) => underlay_ingress_frame(underlay, flow, is_syn),
            ingress => InternalFlow::new(model, ingress, flow)?.build_ingress_frame(flow, is_syn),
        },
        Packet::Frame(hex) => {
            let mut frame = decode_hex(hex).ok_or(RequestError::NotHex)?;
            let port = from.map(IngressPort::id);
            crate::addresses::fill_missing_macs(model, port, &mut frame);
            let port = port.map_or_else(|| port_of_source(model, &frame), Ok)?;
            Ok(IngressFrame::new(port, frame, None))
        }
    }
}

fn decode_hex(hex: &str) -> Option<Vec<u8>> {
    let hex_digit =
        |byte: u8| char::from(byte).to_digit(16).and_then(|digit| u8::try_from(digit).ok());
    let (pairs, rest) = hex.as_bytes().as_chunks::<2>();
    let decode_byte = |[high, low]: &[u8; 2]| Some(hex_digit(*high)? << 4 | hex_digit(*low)?);
    rest.is_empty().then(|| pairs.iter().map(decode_byte).collect())?
}

/// The port of the endpoint that has a frame's source MAC address.
fn port_of_source(model: &Model, frame: &[u8]) -> Result<PortId, RequestError> {
    let source = frame.get(6..12).and_then(|bytes| Some(MacAddr(*bytes.first_chunk()?)));
    let find_endpoint = |mac: MacAddr| model.members().find(|endpoint| endpoint.mac == mac);
    let port = source.and_then(find_endpoint).map(|endpoint| endpoint.id);
    port.ok_or_else(|| RequestError::NoSender(source.unwrap_or_default().to_string()))
}

fn find_sender<'m>(model: &'m Model, flow: &Flow) -> Result<IngressPort<'m>, RequestError> {
    let target = match &flow.source.host {
        Host::Address(address) => BackendTarget::Address(*address, None),
        Host::Name(name) => BackendTarget::Endpoint(name.clone()),
    };
    let sender_port_in = |network: &Arc<Network>| {
        let local_port =
            model.address_owner(network.id, &target)?.endpoint.map(IngressPort::Endpoint);
        let find_peer = || model.peers.get(model.host(network.id, &target)?);
        local_port.or_else(|| Some(IngressPort::Peer(find_peer()?)))
    };
    let mut candidates: Vec<_> = model.networks.values().filter_map(sender_port_in).collect();
    if candidates.len() > 1 {
        let ports = candidates.iter().map(|ingress| ingress.name().to_owned()).collect();
        return Err(RequestError::Ambiguous(flow.source.host.to_string(), ports));
    }
    let external_port = || match flow.source.host {
        Host::Address(source) => match guest_with_learned(model, source) {
            Some(guest) => Some(IngressPort::Endpoint(guest)),
            None => ingress_port_of_external_source(model, source, &flow.destination.host),
        },
        Host::Name(_) => None,
    };
    let no_sender_error = || RequestError::NoSender(flow.source.host.to_string());
    candidates.pop().or_else(external_port).ok_or_else(no_sender_error)
}

fn guest_with_learned(model: &Model, address: IpAddr) -> Option<&Endpoint> {
    let IpAddr::V6(address) = address else { return None };
    let guest = model.guests().find(|guest| guest.learned_addresses.contains(&address))?;
    model.endpoints.get(&guest.config.name).map(|endpoint| &**endpoint)
}

/// The ingress port for an external source: the underlay if the destination is this host's address,
/// otherwise the uplink or host port of the bridged network whose subnet contains the source, or
/// else the destination, which the LAN's router reaches.
fn ingress_port_of_external_source<'m>(
    model: &'m Model,
    source: IpAddr,
    to: &Host,
) -> Option<IngressPort<'m>> {
    let underlay = model.underlay.as_deref();
    let is_destination = |address: IpAddr| *to == Host::Address(address);
    if let Some(underlay) = underlay.filter(|underlay| underlay.addresses().any(is_destination)) {
        return Some(IngressPort::Underlay(underlay));
    }
    let network_with = |address| {
        let mut networks = model.networks.values();
        networks.find(|it| it.spec.parent.is_some() && it.spec.subnet_of(address).is_some())
    };
    let network = network_with(source).or_else(|| match to {
        Host::Address(destination) => network_with(*destination),
        Host::Name(_) => None,
    })?;
    let uplink = model.uplinks.get(&network.spec.parent.as_ref()?.device);
    let host_port = || model.host_port(&network.spec.name).map(|port| IngressPort::Endpoint(port));
    uplink.map(|uplink| IngressPort::Uplink(uplink)).or_else(host_port)
}

fn underlay_ingress_frame(
    underlay: &Underlay,
    flow: &Flow,
    is_syn: bool,
) -> Result<IngressFrame, RequestError> {
    let (source, destination) = match (&flow.source.host, &flow.destination.host) {
        (Host::Address(source), Host::Address(destination)) => (*source, *destination),
        (Host::Name(name), _) => return Err(RequestError::NoSender(name.clone())),
        (_, Host::Name(name)) => {
            return Err(RequestError::NoReceiver(name.clone(), underlay.spec.device.clone()));
        }
    };
    let ends = socket_addresses(flow, [source, destination])?;
    let frame = build_frame([EXTERNAL_MAC, underlay.mac], None, &build_packet(flow, ends, is_syn)?);
    Ok(IngressFrame::new(underlay.id, frame, Some(ends)))
}

/// Adds the flow's ports to its source and destination addresses.
pub(super) fn socket_addresses(
    flow: &Flow,
    [source, destination]: [IpAddr; 2],
) -> Result<[SocketAddr; 2], RequestError> {
    let port = flow.destination.port.or((flow.protocol == Protocol::Icmp).then_some(0));
    let no_port_error = || RequestError::NoDestinationPort(flow.destination.host.to_string());
    let source = SocketAddr::new(source, flow.source.port.unwrap_or(DEFAULT_SOURCE_PORT));
    Ok([source, SocketAddr::new(destination, port.ok_or_else(no_port_error)?)])
}

pub(super) fn build_packet(
    flow: &Flow,
    ends: [SocketAddr; 2],
    is_syn: bool,
) -> Result<(u16, Vec<u8>), RequestError> {
    ip_packet(flow.protocol, ends, flow.payload, is_syn)
        .ok_or(RequestError::Versions(ends[0].ip(), ends[1].ip()))
}

/// A flow to simulate whose sender is inside one of heddle's networks.
struct InternalFlow<'m> {
    model: &'m Model,
    ingress: IngressPort<'m>,
    network: &'m Network,
    segment: SegmentId,
    vlan: Option<u16>,
    addresses: [IpAddr; 2],
    source_mac: MacAddr,
}

enum NextHop {
    Mac(MacAddr),
    /// The next hop's MAC address is unknown, so the sender first has to resolve this IP address by
    /// ARP or ND.
    Unknown(IpAddr),
}

impl<'m> InternalFlow<'m> {
    fn new(model: &'m Model, ingress: IngressPort<'m>, flow: &Flow) -> Result<Self, RequestError> {
        let network = select_network(model, ingress, flow)?;
        let (segment, vlan) = segment_and_vlan(ingress, network, flow.vlan);
        let addresses = resolve_addresses(model, network, segment, ingress, flow)?;
        let target = BackendTarget::Address(addresses[0], None);
        let mut linked_peers = link_of(model, network).into_iter().flat_map(|link| &link.peers);
        let source_mac = match ingress {
            IngressPort::Endpoint(endpoint) => Some(endpoint.mac),
            _ => linked_peers.find(|it| it.peer.id == ingress.id()).map(|it| it.mac),
        };
        let owner = || model.address_owner(segment, &target).map(|endpoint| endpoint.mac);
        // A peer's kernel sends as the gateway.
        let gateway = network.spec.subnet_of(addresses[0]).and_then(|subnet| subnet.gateway);
        let is_from_kernel =
            matches!(ingress, IngressPort::Peer(_)) && gateway == Some(addresses[0]);
        let kernel = is_from_kernel.then_some(network.gateway_mac);
        let source_mac = source_mac.or_else(owner).or(kernel).unwrap_or(EXTERNAL_MAC);
        Ok(Self { model, ingress, network, segment, vlan, addresses, source_mac })
    }

    fn build_ingress_frame(&self, flow: &Flow, is_syn: bool) -> Result<IngressFrame, RequestError> {
        let ends = socket_addresses(flow, self.addresses)?;
        let packet = build_packet(flow, ends, is_syn)?;
        let (frame, note) = match self.next_hop() {
            NextHop::Mac(to) => (build_frame([self.source_mac, to], self.vlan, &packet), None),
            NextHop::Unknown(address) => {
                let note = format!(
                    "no known endpoint in {} has {address}: showing the ARP or ND request that \
                     the source sends first",
                    self.network.spec.name
                );
                let solicitation =
                    neighbor_request(self.source_mac, self.vlan, [self.addresses[0], address]);
                let version_error = || RequestError::Versions(self.addresses[0], address);
                (solicitation.ok_or_else(version_error)?, Some(note))
            }
        };
        let (port, frame) = match self.ingress {
            IngressPort::Peer(peer) => self.encapsulate(peer, &frame)?,
            ingress => (ingress.id(), frame),
        };
        let is_to_lan = note.is_some()
            && matches!(self.ingress, IngressPort::Endpoint(endpoint) if !endpoint.spec.lan)
            && has_lan(self.model, self.network);
        let resolved =
            is_to_lan.then(|| build_frame([self.source_mac, EXTERNAL_MAC], self.vlan, &packet));
        Ok(IngressFrame { note, resolved, ..IngressFrame::new(port, frame, Some(ends)) })
    }

    /// The frame's next hop: the destination if it is on the link, and otherwise the router.
    fn next_hop(&self) -> NextHop {
        let [source, destination] = self.addresses;
        let spec = &self.network.spec;
        let subnet = spec.subnet_of(source);
        let is_broadcast = subnet.is_some_and(|subnet| subnet.prefix.broadcast() == destination);
        if let Some(group) = crate::addresses::group_mac(destination, is_broadcast) {
            return NextHop::Mac(group);
        }
        if let Some(mac) = self.router_on_link() {
            return NextHop::Mac(mac);
        }
        let is_on_link = subnet.is_none_or(|subnet| subnet.prefix.contains(&destination));
        let find_router = || {
            let name = if source.is_ipv4() { "router" } else { "router6" };
            let reserved = spec.reserved.iter().find(|reserved| reserved.name == name);
            reserved.map(|reserved| reserved.address).or_else(|| subnet?.gateway)
        };
        let next_hop = if is_on_link { destination } else { find_router().unwrap_or(destination) };
        let is_gateway = spec.subnets.iter().any(|subnet| subnet.gateway == Some(next_hop));
        let mut services = self.model.services.values();
        let is_service = services
            .any(|service| service.segment == self.segment && service.vips.contains(&next_hop));
        if is_gateway || is_service {
            return NextHop::Mac(self.network.gateway_mac);
        }
        let endpoint =
            self.model.address_owner(self.segment, &BackendTarget::Address(next_hop, None));
        let guest =
            || guest_with_learned(self.model, next_hop).filter(|it| it.segment == self.segment);
        let mac = endpoint.map(|endpoint| endpoint.mac).or_else(|| Some(guest()?.mac));
        mac.map_or(NextHop::Unknown(next_hop), NextHop::Mac)
    }

    /// On a routed link, a peer sends everything to the host, and the host to the peer whose site
    /// has the destination.
    fn router_on_link(&self) -> Option<MacAddr> {
        let link = link_of(self.model, self.network)?;
        match self.ingress {
            IngressPort::Peer(_) => Some(link.port.mac),
            _ => link.peer_with(self.addresses[1]).map(|peer| peer.mac),
        }
    }

    /// Encapsulates a frame as a peer sends it. An encrypted packet is simulated after decryption,
    /// at the peer's port.
    fn encapsulate(&self, peer: &Peer, inner: &[u8]) -> Result<(PortId, Vec<u8>), RequestError> {
        let no_network_error = || RequestError::NoNetwork(peer.spec.name.clone());
        let underlay = self.model.underlay.as_ref().ok_or_else(no_network_error)?;
        let vni = self.network.vni.ok_or_else(no_network_error)?;
        let vteps = [peer.address, underlay.address];
        let frame =
            vxlan_frame([EXTERNAL_MAC, underlay.mac], vteps, vni, underlay.spec.vxlan_port, inner);
        let frame = frame.ok_or(RequestError::Versions(vteps[0], vteps[1]))?;
        Ok((if self.network.spec.is_encrypted() { peer.id } else { underlay.id }, frame))
    }
}

/// Whether a card attaches a network to a LAN.
pub(super) fn has_lan(model: &Model, network: &Network) -> bool {
    network.spec.is_on_lan() || model.has_lan_port(&network.spec.name)
}

fn link_of<'m>(model: &'m Model, network: &Network) -> Option<&'m RoutedLink> {
    model.routed_links().iter().find(|link| link.segment() == network.id)
}

/// The network in which a flow starts. If the port carries several, prefers one that contains the
/// source, then a routed link, and then one that contains the destination.
fn select_network<'m>(
    model: &'m Model,
    ingress: IngressPort<'m>,
    flow: &Flow,
) -> Result<&'m Network, RequestError> {
    let networks = || model.networks.values().map(|network| &**network);
    let networks = || networks().filter(move |network| ingress.belongs_to_network(network));
    let is_in_network = |network: &&Network, end: &End| match &end.host {
        Host::Address(address) => network.spec.subnet_of(*address).is_some(),
        Host::Name(name) => {
            model.address_owner(network.id, &BackendTarget::Endpoint(name.clone())).is_some()
        }
    };
    let network_of = |end| networks().find(|network| is_in_network(network, end));
    let network = network_of(&flow.source)
        .or_else(|| networks().find(|network| link_of(model, network).is_some()))
        .or_else(|| network_of(&flow.destination))
        .or_else(|| networks().next());
    network.ok_or_else(|| RequestError::NoNetwork(ingress.name().to_owned()))
}

/// The layer 2 segment of a network's frames on this ingress port, and their VLAN tag on that port.
fn segment_and_vlan(
    ingress: IngressPort<'_>,
    network: &Network,
    vlan: Option<u16>,
) -> (SegmentId, Option<u16>) {
    let vlan_tag = |trunk: &Trunk, segment| match trunk.tagging(segment) {
        Some(Tagging::Tagged(vid)) => Some(vid.number()),
        _ => None,
    };
    match (ingress, &network.trunk) {
        // If the request names no VLAN and the network is a trunk, use its native VLAN.
        (_, Some(trunk)) => {
            let first_segment = || trunk.segments().next().map(|(segment, _)| segment);
            let native_segment =
                Some(trunk.segment(0)).filter(|segment| *segment != SegmentId::NONE);
            let segment = match vlan {
                Some(vid) => trunk.segment(vid),
                None => native_segment.or_else(first_segment).unwrap_or_default(),
            };
            (segment, vlan.or_else(|| vlan_tag(trunk, segment)))
        }
        (IngressPort::Uplink(uplink), None) => {
            (network.id, vlan.or_else(|| vlan_tag(&uplink.trunk, network.id)))
        }
        (_, None) => (network.id, vlan),
    }
}

/// Resolves the source and destination to addresses, of the same IP version if possible.
fn resolve_addresses(
    model: &Model,
    network: &Network,
    segment: SegmentId,
    ingress: IngressPort<'_>,
    flow: &Flow,
) -> Result<[IpAddr; 2], RequestError> {
    let addresses_of = |host: &Host| match host {
        Host::Address(address) => vec![*address],
        Host::Name(name) => {
            match model.address_owner(segment, &BackendTarget::Endpoint(name.clone())) {
                Some(endpoint) => {
                    let learned = model.learned_addresses(name).map(IpAddr::V6);
                    endpoint.addresses.iter().map(|prefix| prefix.addr()).chain(learned).collect()
                }
                None => {
                    let service = model.services_by_segment.get(&(segment, name.clone()));
                    service.map(|service| service.vips.clone()).unwrap_or_default()
                }
            }
        }
    };
    let from = addresses_of(&flow.source.host);
    let to = addresses_of(&flow.destination.host);
    if to.is_empty() {
        let name = flow.destination.host.to_string();
        let network = network.spec.name.clone();
        return Err(RequestError::NoReceiver(name, network));
    }
    let address_pairs = from.iter().flat_map(|from| to.iter().map(move |to| [*from, *to]));
    let same_version = address_pairs.clone().find(|[from, to]| from.is_ipv4() == to.is_ipv4());
    let sender_error =
        || RequestError::NoSender(format!("{}` at `{}", flow.source.host, ingress.name()));
    same_version.or_else(|| address_pairs.clone().next()).ok_or_else(sender_error)
}
