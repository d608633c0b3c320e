//! Packet tracing: a worker pushes fixed-size events to a bounded ring; the control plane formats
//! them.

use dataplane::ids::{MacAddr, Mtu, PortId, SegmentId, Spi, Vni};
use dataplane::memory::{Kind, Layers, Packet};
use dataplane::pipeline::{Egress, Verdict};
use dataplane::time::Nanos;
use rtrb::Producer;

use crate::observe::filter::Filter;
use crate::packet::address::{Address, Socket};
use crate::packet::icmp_error::IcmpCause;
use crate::packet::rewrite::Ends;
use crate::tables::fdb::Learned;
use crate::tables::trunk::Tagging;

/// One step of a traced packet. The events of one packet are consecutive on the ring.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TraceEvent {
    /// A packet enters the pipeline.
    Entered {
        /// The time of the batch.
        at: Nanos,
        /// The ingress port.
        port: PortId,
        /// The length in bytes; for a GSO packet, the whole length.
        len: u32,
        /// The parsed layers.
        layers: Layers,
        /// The first bytes of the frame, padded with zeros.
        head: [u8; HEAD],
    },
    /// The outermost VLAN tag has selected the segment, and was removed.
    Vlan {
        /// The frame's VLAN ID; zero if it was untagged.
        vid: u16,
        /// The VLAN's segment on this port.
        segment: SegmentId,
    },
    /// The packet was decrypted with this peer's SA. The cleartext packet enters the pipeline
    /// again.
    Opened(PortId),
    /// The outer headers have selected the peer and the segment, and were removed.
    Decapsulated {
        /// The peer's tunnel port.
        tunnel: PortId,
        /// The network's VNI.
        vni: Vni,
        /// The VNI's segment.
        segment: SegmentId,
    },
    /// The packet passed anti-spoofing.
    Admitted,
    /// The ACLs were evaluated for the flow.
    Ruled {
        /// The index of the first matching rule; `None` if no rule matched.
        number: Option<u32>,
        /// Whether the rule is the network's, not the endpoint's.
        of_network: bool,
        /// Whether the flow is allowed.
        allows: bool,
    },
    /// The packet belongs to a flow that the ACLs have already allowed.
    Followed,
    /// The result of learning the source MAC address.
    Learned(Learned),
    /// The destination is a configured endpoint.
    StaticMac(PortId),
    /// The destination was learned behind this port.
    Heard(PortId),
    /// The destination MAC address is unknown.
    Unknown(MacAddr),
    /// A multicast group's members were looked up.
    Group {
        /// The group address.
        group: Address,
        /// Whether the group has members.
        known: bool,
    },
    /// The gateway answers in place.
    Answered(Kind),
    /// An ARP or ND request was answered in place.
    Resolved {
        /// The protocol of the request.
        kind: Kind,
        /// The MAC address in the reply.
        mac: MacAddr,
    },
    /// The packet belongs to a service's connection, and was translated between these sockets.
    Balanced {
        /// The service's socket, which the client uses.
        service: Socket,
        /// The backend's socket.
        backend: Socket,
    },
    /// The packet exceeds the egress port's MTU, and its sender gets an ICMP error.
    TooBig {
        /// The egress port.
        port: PortId,
        /// The port's MTU.
        mtu: Mtu,
    },
    /// The gateway routed the packet to this MAC address.
    Routed(MacAddr),
    /// SNAT, or its reverse, was applied.
    Masqueraded {
        /// The original sockets.
        old: Ends,
        /// The translated sockets.
        new: Ends,
    },
    /// The gateway returned an ICMP error instead of routing the packet.
    Returned(IcmpCause),
    /// The packet's TCP connection has no backend, and its sender gets a RST.
    Reset,
    /// The MSS of a TCP SYN was clamped to this many bytes.
    Clamped(u16),
    /// The pipeline has reached this verdict.
    Decided(Verdict),
    /// A copy or segment got this tagging on its egress trunk.
    Tagged(Tagging),
    /// A copy or segment got VXLAN outer headers.
    Encapsulated {
        /// The network's VNI.
        vni: Vni,
        /// The outer UDP source port.
        source_port: u16,
    },
    /// A copy or segment was encrypted.
    Sealed {
        /// The SPI of the security association.
        spi: Spi,
        /// The ESP sequence number.
        number: u64,
    },
    /// A copy or segment was queued for transmission.
    Emitted(Egress),
    /// A copy or segment was dropped on egress.
    Refused(Egress, Verdict),
}

/// The number of leading frame bytes in [`TraceEvent::Entered`]: enough for Ethernet, a VLAN tag,
/// IPv6 and TCP.
pub const HEAD: usize = 80;

/// Records the trace events of one worker.
#[derive(Debug)]
pub struct Tracer {
    filter: Filter,
    ring: Producer<TraceEvent>,
    is_tracing: bool,
}

impl Tracer {
    /// Creates a tracer for packets that match `filter`. Events that do not fit the ring are lost.
    pub fn new(filter: Filter, ring: Producer<TraceEvent>) -> Self {
        Self { filter, ring, is_tracing: false }
    }

    pub(crate) const fn filter(&self) -> &Filter {
        &self.filter
    }

    /// Whether the ring still has a reader.
    pub fn has_reader(&self) -> bool {
        !self.ring.is_abandoned()
    }

    /// Stops attributing events to the last traced packet.
    pub fn pause(&mut self) {
        self.is_tracing = false;
    }

    /// Starts the trace of a packet whose origin is the port `from`. For a tunnelled packet it
    /// shows the inner frame, and decapsulation as a step.
    pub fn enter(&mut self, packet: &Packet, from: PortId, at: Nanos) {
        self.is_tracing = self.filter.matches(packet, from);
        let mut header_bytes = [0; HEAD];
        let frame = packet.data().get(usize::from(packet.layers.outer)..).unwrap_or_default();
        let head_len = frame.len().min(HEAD);
        header_bytes[..head_len].copy_from_slice(&frame[..head_len]);
        let len = u32::try_from(frame.len()).unwrap_or(u32::MAX);
        self.trace(TraceEvent::Entered {
            at,
            port: packet.in_port,
            len,
            layers: packet.layers,
            head: header_bytes,
        });
    }

    /// Pushes an event, if the current packet is traced.
    pub fn trace(&mut self, event: TraceEvent) {
        // After a lost event, stop tracing the packet: its remaining events could be attributed to
        // another one.
        self.is_tracing = self.is_tracing && self.ring.push(event).is_ok();
    }
}
