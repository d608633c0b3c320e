//! The ingress context of a packet: the table entries of its port and network, looked up once for
//! consecutive packets that share them.
//!
//! A packet from the underlay is attributed to a peer's port if its outer source address is that
//! peer's and its VNI is a shared network. Otherwise it stays on the underlay port, without a
//! segment. Decryption sets the peer's port earlier: see [`ipsec`](crate::ipsec).

use dataplane::ids::{PortId, SegmentId};
use dataplane::memory::Packet;
use dataplane::wire::vlan::Tag;

use crate::packet::outer;
use crate::tables::services::Services;
use crate::tables::{HostStack, Identity, Port, Role, Segment, Tables, Unknown};

/// A packet's ingress port and segment, with their table entries. It seldom changes within a batch,
/// except on trunks.
#[derive(Debug, Clone, Copy)]
pub struct Origin<'t> {
    /// The ingress port, or the peer's port for a tunnelled packet.
    pub id: PortId,
    /// The port table entry of the ingress port.
    pub port: &'t Port,
    /// The packet's segment; on a trunk, the one that its VLAN tag maps to. [`SegmentId::NONE`] if
    /// it has none.
    pub segment: SegmentId,
    /// The gateway's addresses in the segment, if it has any.
    pub gateway: Option<&'t Identity>,
    /// The gateway's MAC address as an integer, or an impossible value if the segment has no
    /// gateway.
    pub gateway_mac: u64,
    /// The segment's port to heddle's host stack, if it has one.
    pub host: Option<&'t HostStack>,
    /// The segment's MAC ageing time, in seconds.
    pub ageing: u32,
    /// The action for ARP and ND requests for unknown addresses; `None` if ARP and ND suppression
    /// is off.
    pub unknown_neighbor: Option<Unknown>,
    /// Whether the segment checks source IP addresses.
    pub guarded: bool,
    /// The segment's load-balanced services.
    pub services: Option<&'t Services>,
    /// Whether packets must arrive encrypted.
    pub encrypted: bool,
    /// The length of the outer headers, in bytes.
    pub outer: u8,
    /// The port that physically received the packets. For tunnelled packets it is the underlay
    /// port, not the peer's.
    receiving_port: PortId,
    /// The VLAN ID, or the outer source address and VNI, that all packets with this ingress context
    /// share.
    origin_key: OriginKey,
    /// The receiving port if it is an access port, so that all its packets have the same origin.
    /// [`NO_PORT`] for a trunk, underlay or tunnel.
    access_port: PortId,
    /// Whether the ingress port or segment has changed within the current run of packets.
    is_mixed_run: bool,
    /// Whether any ingress port in the current run of packets has ACLs or DSCP marking.
    has_policy: bool,
}

/// The header fields that select a packet's segment or peer on a port that carries several.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum OriginKey {
    /// The port has only one segment.
    None,
    /// The VLAN ID on a trunk; zero if untagged.
    Vid(u16),
    /// The outer source address and VNI.
    Outer(outer::Mark),
}

impl OriginKey {
    #[inline(always)]
    fn of(role: &Role, packet: &Packet) -> Self {
        match role {
            Role::Trunk(_) => Self::Vid(Tag::outermost(packet.data()).map_or(0, Tag::vid)),
            Role::Underlay(_) | Role::Tunnel(_) => Self::Outer(outer::Mark::of(packet.data())),
            _ => Self::None,
        }
    }

    #[inline(always)]
    fn matches(self, packet: &Packet) -> bool {
        match self {
            Self::Vid(vid) => vid == Tag::outermost(packet.data()).map_or(0, Tag::vid),
            Self::Outer(mark) => mark.is_on(packet.data()),
            Self::None => true,
        }
    }
}

impl<'t> Origin<'t> {
    /// Looks up the origin of a packet that still has its VLAN tag and outer headers.
    #[inline(never)]
    pub fn of(tables: &'t Tables, packet: &Packet) -> Self {
        let receiving_port = packet.in_port;
        let port = tables.port(receiving_port);
        let origin_key = OriginKey::of(&port.role, packet);
        let (id, port, segment, outer) = match (&port.role, origin_key) {
            (Role::Trunk(trunk), OriginKey::Vid(vid)) => {
                (receiving_port, port, trunk.segment(vid), 0)
            }
            (Role::Underlay(_), OriginKey::Outer(mark)) => match peer_and_segment(tables, mark) {
                Some((id, segment)) => (id, tables.port(id), segment, mark.len),
                None => (receiving_port, port, SegmentId::NONE, 0),
            },
            // A decrypted packet belongs to the SA's peer, whatever its outer source address is.
            (Role::Tunnel(_), OriginKey::Outer(mark)) => match vni_segment(tables, port, mark) {
                Some(segment) => (receiving_port, port, segment, mark.len),
                None => (receiving_port, port, SegmentId::NONE, 0),
            },
            (role, _) => (receiving_port, port, role.segment(), 0),
        };
        let access_port = if origin_key == OriginKey::None { receiving_port } else { NO_PORT };
        let segment_row = tables.segment(segment);
        let gateway = segment_row.and_then(|row: &Segment| row.gateway.as_deref());
        Self {
            id,
            port,
            segment,
            gateway,
            gateway_mac: gateway.map_or(u64::MAX, |gateway| gateway.mac.to_u64()),
            host: segment_row.and_then(|row| row.host.as_ref()),
            ageing: segment_row.map_or(0, |row| row.ageing),
            unknown_neighbor: segment_row.and_then(|row| row.unknown_neighbor),
            guarded: segment_row.is_some_and(|row| row.guarded),
            services: segment_row.and_then(|row| row.services.as_deref()),
            encrypted: port.role.encrypts(segment),
            outer,
            receiving_port,
            origin_key,
            access_port,
            is_mixed_run: false,
            has_policy: port.policy.is_some(),
        }
    }

    pub(crate) fn receiving_port(&self) -> PortId {
        self.receiving_port
    }

    /// The outer source address and VNI, if the packets are tunnelled.
    pub(crate) fn tunnel_key(&self) -> Option<outer::Mark> {
        match self.origin_key {
            OriginKey::Outer(mark) => Some(mark),
            OriginKey::None | OriginKey::Vid(_) => None,
        }
    }

    /// Whether the packets passed to [`Origin::advance`] came from more than one ingress port or
    /// segment.
    pub fn has_several_ports(&self) -> bool {
        self.is_mixed_run
    }

    /// Whether any of the ports seen so far has a [policy](crate::acl).
    pub fn has_policy(&self) -> bool {
        self.has_policy
    }

    /// Whether the network has service health checks, which use high TCP and UDP ports of the
    /// gateway's address.
    pub(crate) fn has_health_checks(&self) -> bool {
        self.services.is_some_and(|services| !services.has_no_health_checks)
    }

    /// Updates the origin for the next packet. Returns true if the packet's port has a single
    /// origin, and so no outer headers.
    #[inline(always)]
    pub fn advance(&mut self, tables: &'t Tables, packet: &Packet) -> bool {
        let is_access_port = self.access_port == packet.in_port;
        if !is_access_port {
            self.update(tables, packet);
        }
        is_access_port
    }

    #[inline(never)]
    fn update(&mut self, tables: &'t Tables, packet: &Packet) {
        if self.receiving_port != packet.in_port || !self.origin_key.matches(packet) {
            self.look_up_again(tables, packet);
        }
    }

    #[inline(never)]
    fn look_up_again(&mut self, tables: &'t Tables, packet: &Packet) {
        let next = Self::of(tables, packet);
        *self = Self { is_mixed_run: true, has_policy: self.has_policy || next.has_policy, ..next };
    }
}

/// The sending peer's tunnel port and the VNI's segment, if the peer is in that network.
fn peer_and_segment(tables: &Tables, mark: outer::Mark) -> Option<(PortId, SegmentId)> {
    let peer = tables.peers.find(mark.source)?;
    Some((peer, vni_segment(tables, tables.port(peer), mark)?))
}

/// The VNI's segment, if the peer is in that network.
fn vni_segment(tables: &Tables, peer: &Port, mark: outer::Mark) -> Option<SegmentId> {
    let segment = tables.vnis.find(Some(mark.vni?))?;
    peer.role.carries(segment).then_some(segment)
}

/// A port number that the control plane never assigns.
const NO_PORT: PortId = PortId(u16::MAX);
