//! The optional behaviours of a port.

/// A set of a port's optional behaviours.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Features(pub(super) u32);

impl Features {
    /// The empty set.
    pub const NONE: Self = Self(0);
    /// The port is a virtual machine's.
    pub const GUEST: Self = Self(1);
    /// The control plane answers the guest's DHCP requests.
    pub const DHCP_SERVER: Self = Self(1 << 1);
    /// The control plane passes DHCP between the guest and the LAN, and reads the guest's lease.
    pub const DHCP_SNOOPING: Self = Self(1 << 2);
    /// The control plane answers the guest's router solicitations and DHCPv6 requests.
    pub const IPV6_SERVER: Self = Self(1 << 3);
    /// The guest can move between hosts, so the control plane gets its RARP announcements.
    pub const MOVABLE: Self = Self(1 << 4);
    /// The guest has not arrived on this host. Its frames go only to the control plane.
    pub const STANDBY: Self = Self(1 << 5);
    /// The port leads to a physical LAN.
    pub const CARD: Self = Self(1 << 6);
    /// The host routes for all machines behind this card.
    pub const ROUTES_LAN: Self = Self(1 << 23);
    /// The port closes a loop, and passes only loop probes.
    pub const BLOCKED: Self = Self(1 << 7);
    /// MAC addresses are learned from tunnels, where anti-spoofing is off. On a peer's port, this
    /// applies to all its networks. On the port of a network's host stack, it applies to all peers
    /// of that network. On a host port: the kernel exchanges frames with those addresses, since no
    /// peer has the same gateway.
    pub const TUNNEL_LEARNING: Self = Self(1 << 8);
    /// On the port of a network's host stack: access rules identify the clients of the network's
    /// published ports by their addresses.
    pub const IDENTIFIES_CLIENTS: Self = Self(1 << 9);
    /// The control plane learns the guest's IPv6 addresses. On the port of a network's host stack:
    /// it gets a copy of the flooded neighbour discovery messages that it needs for that.
    pub const LEARNS_ADDRESSES: Self = Self(1 << 10);
    /// The endpoint's DHCP server may serve guests, so the control plane reads its replies to them.
    pub const TRUSTED_DHCP: Self = Self(1 << 11);
    /// On the port of a network's host stack: the kernel fragments outer packets, so tunnels carry
    /// packets up to this port's MTU.
    pub const FRAGMENTS: Self = Self(1 << 12);
    /// The port's link is down, so it gets no floods. A zero-copy driver would keep them in its
    /// transmit ring, and send them when the link is back.
    pub const NO_CARRIER: Self = Self(1 << 13);
    /// On the port of a network's host stack: the hosts of its LANs must not claim the addresses of
    /// its endpoints and its gateway.
    pub const PROTECTS_ADDRESSES: Self = Self(1 << 14);
    /// A priority tag is payload, as other VLAN tags are.
    pub const KEEPS_PRIORITY_TAG: Self = Self(1 << 15);
    /// On the port of a network's host stack: this host is the network's hub. On a peer's port: the
    /// peer is no hub itself, so its frames may be relayed.
    pub const RELAYS: Self = Self(1 << 16);
    /// On the port of a network's host stack: the network's rules apply to relayed packets.
    pub const FILTERS_RELAYED: Self = Self(1 << 17);
    /// On the underlay's port: it receives ESP at all addresses of the host.
    pub const ANY_ADDRESS: Self = Self(1 << 18);

    /// The union of two sets.
    #[must_use]
    #[inline(always)]
    pub const fn or(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }
}
