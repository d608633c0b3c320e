//! Classes of TCP and UDP packets by their ports. A stage that reads only some packets between two
//! addresses names their classes, and the addresses' flow for any ports leaves those packets out.
//! `port_classes` in `dataplane/xdp/flows.c` computes the same classes.

use dataplane::flows::Segment;
use dataplane::wire::protocol;
use dataplane::wire::tcp::{ACK, SYN};

use crate::packet::dhcp;
use crate::tables::conntrack::snat::{FIRST_EPHEMERAL_PORT, SNAT_PORTS};
use crate::tables::features::flags;

pub(crate) const DNS_PORT: u16 = 53;

flags! {
    /// A set of classes of packets. The bits are those of an offloaded flow's flags.
    PortClasses(u16);

    /// Neither port is ephemeral.
    NO_EPHEMERAL_PORT = 8,
    /// The destination port is not ephemeral.
    LOW_DESTINATION = 9,
    /// UDP to a port of DHCP or DHCPv6.
    DHCP = 10,
    /// The destination port is one that heddle's own stack may have at the gateway's address.
    TO_HOST_STACK = 11,
    /// The source port is one that heddle may use at the gateway's address: that of a health check,
    /// or a port below the ephemeral ones in a SYN.
    CLASHING_SOURCE = 12,
}

impl PortClasses {
    pub(crate) fn of(packet: &Segment) -> Self {
        let [source, destination] = packet.fields.sockets().map(|socket| socket.port());
        let is_udp = packet.fields.protocol == protocol::UDP;
        let is_syn = packet.tcp_flags & (SYN | ACK) == SYN;
        Self::NONE
            .with(Self::NO_EPHEMERAL_PORT, source.max(destination) < FIRST_EPHEMERAL_PORT)
            .with(Self::LOW_DESTINATION, destination < FIRST_EPHEMERAL_PORT)
            .with(Self::DHCP, is_udp && dhcp::PORTS.contains(&destination))
            .with(Self::TO_HOST_STACK, destination == DNS_PORT || SNAT_PORTS.contains(&destination))
            .with(
                Self::CLASHING_SOURCE,
                SNAT_PORTS.contains(&source) || is_syn && source < FIRST_EPHEMERAL_PORT,
            )
    }

    /// The set as bits of a flow's flags.
    pub(crate) const fn to_flags(self) -> u64 {
        self.0 as u64
    }
}
