//! The rows of the port table: a port's role, isolation groups and addresses.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use dataplane::drops::Reason;
use dataplane::ids::{MacAddr, Mtu, SegmentId};
use dataplane::wire::vlan::Vid;

use super::Features;
use super::fdb::PortGeneration;
use super::policy::Policy;
use super::rate_limit::RateLimiter;
use super::trunk::Trunk;
use super::tunnels::{Tunnel, Underlay};
use crate::drops;
use crate::packet::address::Address;

/// The kind of a port, which determines how its frames are handled.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum Role {
    /// An endpoint of a network.
    Endpoint(SegmentId),
    /// heddle's own host stack in a network.
    Host(SegmentId),
    /// An unused port number.
    #[default]
    Vacant,
    /// A VLAN trunk: an uplink, or an endpoint that receives several networks tagged.
    Trunk(Arc<Trunk>),
    /// The underlay, which carries all tunnels.
    Underlay(Arc<Underlay>),
    /// The tunnel to one peer.
    Tunnel(Arc<Tunnel>),
}

impl Role {
    /// The one segment that the port is in, [`SegmentId::NONE`] for one that is in none or several.
    #[inline(always)]
    pub const fn segment(&self) -> SegmentId {
        match self {
            Self::Vacant | Self::Trunk(_) | Self::Underlay(_) | Self::Tunnel(_) => SegmentId::NONE,
            Self::Endpoint(segment) | Self::Host(segment) => *segment,
        }
    }

    /// Whether the port carries frames of the segment.
    #[inline(always)]
    pub fn carries(&self, segment: SegmentId) -> bool {
        match self {
            Self::Endpoint(port_segment) | Self::Host(port_segment) => *port_segment == segment,
            Self::Trunk(trunk) => trunk.tagging(segment).is_some(),
            other => other.is_tunnel_for(segment),
        }
    }

    /// Whether the port is a tunnel on which the segment is encrypted.
    pub fn encrypts(&self, segment: SegmentId) -> bool {
        let Self::Tunnel(tunnel) = self else { return false };
        tunnel.network(segment).is_some_and(|network| network.encrypted)
    }

    #[inline(never)]
    fn is_tunnel_for(&self, segment: SegmentId) -> bool {
        matches!(self, Self::Tunnel(tunnel) if tunnel.network(segment).is_some())
    }
}

/// A row of the port table.
#[derive(Debug, Clone)]
#[repr(align(64))]
pub struct Port {
    /// The kind of port.
    pub role: Role,
    /// The generation of the port number.
    pub generation: PortGeneration,
    /// The largest layer 3 packet that the port may send, not counting VLAN tags.
    pub mtu: Mtu,
    /// The VLAN of an endpoint's network, if it has one. The endpoint must not tag frames with it.
    pub vlan: Option<Vid>,
    /// The source addresses that the endpoint may use; `None` turns anti-spoofing off.
    pub identity: Option<Arc<Identity>>,
    /// Whether source MAC addresses are learned. They are not if they are configured.
    pub learns: bool,
    /// The port's isolation groups.
    pub isolation: Isolation,
    /// The port's optional behaviours.
    pub features: Features,
    /// The maximum number of learned MAC addresses.
    pub mac_limit: u32,
    /// The storm limit for received broadcast, multicast and unknown unicast frames.
    pub storm: Option<Arc<RateLimiter>>,
    /// The rate limit for received messages that the control plane handles, such as IGMP, MLD and
    /// DHCP; `None` if there are none.
    pub messages: Option<Arc<RateLimiter>>,
    /// The endpoint's ACL and DSCP marking, if it has any.
    pub policy: Option<Arc<Policy>>,
}

impl Port {
    pub(super) const VACANT: Self = Self {
        role: Role::Vacant,
        generation: PortGeneration::FIRST,
        mtu: Mtu::ETHERNET,
        vlan: None,
        identity: None,
        learns: false,
        isolation: Isolation::NONE,
        features: Features::NONE,
        mac_limit: 0,
        storm: None,
        messages: None,
        policy: None,
    };
}

impl Default for Port {
    fn default() -> Self {
        Self::VACANT
    }
}

/// A port's isolation groups. No frame passes between two ports that share a group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Isolation(u8);

impl Isolation {
    /// No isolation: the port exchanges frames with all others.
    pub const NONE: Self = Self(0);
    /// An endpoint of an isolated network: it reaches neither other endpoints nor peers.
    pub const ISOLATED: Self = Self(1);
    /// A peer: it reaches neither other peers (split horizon) nor isolated endpoints.
    pub const PEER: Self = Self(3);

    /// The TAP that attaches the host's kernel to a network: it exchanges frames with all other
    /// ports.
    pub const HOST_PORT: Self = Self(4);

    /// The groups that separate a silent peer from the endpoints that have reused an address since
    /// it fell silent. Endpoints in such a group still reach each other.
    const FENCES: u8 = 0xf8;

    /// These groups, and the one for the silent peer with this number. Peers from the fifth on
    /// share one.
    #[must_use]
    pub fn with_fence(self, number: usize) -> Self {
        Self(self.0 | 8 << number.min(4))
    }

    /// These groups, without those of [`Isolation::with_fence`].
    #[must_use]
    pub const fn without_fences(self) -> Self {
        Self(self.0 & !Self::FENCES)
    }

    /// Whether the port is the TAP that attaches the host's kernel to a network.
    #[inline(always)]
    pub const fn is_host_port(self) -> bool {
        self.0 == Self::HOST_PORT.0
    }

    /// Whether either port is in an isolation group.
    #[inline(always)]
    pub const fn any(self, other: Self) -> bool {
        self.0 | other.0 != 0
    }

    /// Whether the ports share a group. If not, frames may pass between them.
    #[inline(always)]
    pub(crate) const fn share_group(self, other: Self) -> bool {
        self.0 & other.0 & !Self::HOST_PORT.0 != 0
    }

    /// The drop reason for frames between two ports; `None` if they may pass.
    #[inline(always)]
    pub const fn between(self, other: Self) -> Option<Reason> {
        if self.share_group(other) { self.drop_reason(other) } else { None }
    }

    #[cold]
    const fn drop_reason(self, other: Self) -> Option<Reason> {
        let has_peer = (self.0 | other.0) & Self::PEER.0 == Self::PEER.0;
        match self.0 & other.0 & Self::PEER.0 {
            0 if has_peer => Some(drops::STALE_EGRESS),
            0 => None,
            1 => Some(drops::ISOLATED),
            _ => Some(drops::SPLIT_HORIZON),
        }
    }
}

/// An address of the host on a parent, which the endpoints of an isolated network do not reach.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct IsolatedHost {
    /// The IP address, in the parent's untagged segment.
    pub neighbor: super::maps::Neighbor,
    /// The MAC address of its device.
    pub mac: MacAddr,
    /// Whether that is the parent itself, which only guests would reach, or else a macvlan device.
    pub is_parent: bool,
}

/// The MAC and IP addresses of an endpoint or a gateway.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Identity {
    /// The MAC address.
    pub mac: MacAddr,
    /// The IPv4 addresses.
    pub v4: Vec<Ipv4Addr>,
    /// The IPv6 addresses, including the link-local one derived from `mac`.
    pub v6: Vec<Ipv6Addr>,
}

impl Identity {
    /// Creates an identity with these addresses and the link-local address of `mac`.
    pub fn new(mac: MacAddr, addresses: impl IntoIterator<Item = IpAddr>) -> Self {
        let mut identity = Self { mac, v4: Vec::new(), v6: Vec::new() };
        for address in addresses {
            match address {
                IpAddr::V4(address) => identity.v4.push(address),
                IpAddr::V6(address) => identity.v6.push(address),
            }
        }
        identity.v6.push(dataplane::wire::ipv6::link_local(mac));
        identity
    }

    pub(crate) fn first_address(&self, is_v4: bool) -> Option<Address> {
        match is_v4 {
            true => self.v4.first().map(|address| Address::v4(address.octets())),
            false => self.v6.first().map(|address| Address::v6(address.octets())),
        }
    }

    /// Whether the address is one of the endpoint's own.
    #[inline(always)]
    pub fn owns(&self, address: IpAddr) -> bool {
        match address {
            IpAddr::V4(address) => self.v4.contains(&address),
            IpAddr::V6(address) => self.v6.contains(&address),
        }
    }
}

const _: () = assert!(size_of::<Port>() == 64);
