//! The optional behaviours of ports and segments.

/// Declares a set of flags, each with the number of its bit.
macro_rules! flags {
    ($(#[$set_doc:meta])+ $set:ident($word:ty); $($(#[$doc:meta])+ $flag:ident = $bit:literal,)+) => {
        $(#[$set_doc])+
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
        pub struct $set($word);

        impl $set {
            /// The empty set.
            pub const NONE: Self = Self(0);
            $($(#[$doc])+ pub const $flag: Self = Self(1 << $bit);)+

            /// The union of two sets.
            #[must_use]
            #[inline(always)]
            pub const fn or(self, other: Self) -> Self {
                Self(self.0 | other.0)
            }

            /// Turns flags on or off.
            #[must_use]
            pub const fn with(self, flags: Self, is_on: bool) -> Self {
                Self(if is_on { self.0 | flags.0 } else { self.0 & !flags.0 })
            }

            /// Whether the set has any of these flags.
            #[inline(always)]
            pub const fn has(self, flags: Self) -> bool {
                self.0 & flags.0 != 0
            }
        }
    };
}
pub(crate) use flags;

flags! {
    /// A set of a port's optional behaviours.
    Features(u32);

    /// The port is a virtual machine's.
    GUEST = 0,
    /// The control plane answers the guest's DHCP requests.
    DHCP_SERVER = 1,
    /// The control plane passes DHCP between the guest and the LAN, and reads the guest's lease.
    DHCP_SNOOPING = 2,
    /// The control plane answers the guest's router solicitations and DHCPv6 requests.
    IPV6_SERVER = 3,
    /// The guest can move between hosts, so the control plane gets its RARP announcements.
    MOVABLE = 4,
    /// The guest has not arrived on this host. Its frames go only to the control plane.
    STANDBY = 5,
    /// The port leads to a physical LAN.
    CARD = 6,
    /// The host routes for all machines behind this card.
    ROUTES_LAN = 7,
    /// The port closes a loop, and passes only loop probes.
    BLOCKED = 8,
    /// MAC addresses are learned behind this peer, in all its networks without anti-spoofing.
    LEARNING_PEER = 9,
    /// The peer is no hub itself, so its frames may be relayed.
    SPOKE = 10,
    /// The kernel behind this host port exchanges frames with the addresses that are learned behind
    /// peers, since no peer has the same gateway.
    REACHES_PEER_LANS = 11,
    /// The control plane learns the guest's IPv6 addresses.
    LEARNS_ADDRESSES = 12,
    /// The endpoint's DHCP server may serve guests, so the control plane reads its replies to them.
    TRUSTED_DHCP = 13,
    /// The port's link is down, or its peer has not connected, so it gets no floods. A zero-copy
    /// driver would keep them in its transmit ring, and send them when the link is back.
    NO_CARRIER = 14,
    /// A priority tag is payload, as other VLAN tags are.
    KEEPS_PRIORITY_TAG = 15,
    /// The underlay's port receives ESP at all addresses of the host.
    ANY_ADDRESS = 16,
    /// The port is the parent device of networks.
    PARENT = 17,
    /// The peer's SAs carry only VXLAN, so any UDP port is accepted inside them.
    ANY_VXLAN_PORT = 18,
}

flags! {
    /// A set of a segment's optional behaviours.
    SegmentFlags(u8);

    /// MAC addresses are learned behind all peers, unless the segment has anti-spoofing.
    LEARNS_FROM_PEERS = 0,
    /// Access rules identify the clients of the network's published ports by their addresses.
    IDENTIFIES_CLIENTS = 1,
    /// The control plane gets a copy of the flooded neighbour discovery messages from which it
    /// learns the addresses of guests.
    COPIES_DISCOVERY = 2,
    /// The kernel fragments outer packets, so tunnels carry packets up to the network's MTU.
    FRAGMENTS = 3,
    /// The machines of its LANs must not claim the addresses of its endpoints and its gateway.
    PROTECTS_ADDRESSES = 4,
    /// This host is the network's hub.
    HUB = 5,
    /// The network's rules apply to the packets that the hub relays.
    FILTERS_RELAYED = 6,
    /// The network is an overlay, so the kernels of peers may have the gateway's addresses too.
    OVERLAY = 7,
}
