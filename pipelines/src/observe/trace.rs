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
    /// A packet begins its walk.
    Entered {
        /// When.
        at: Nanos,
        /// Through which port.
        port: PortId,
        /// Its bytes, super-packets whole.
        len: u32,
        /// What parsing found.
        layers: Layers,
        /// Its first bytes; zeroes beyond its end.
        head: [u8; HEAD],
    },
    /// The outermost tag has told the segment, and is taken off.
    Vlan {
        /// The VLAN that the frame came in with, zero for none.
        vid: u16,
        /// Which segment that is at the port.
        segment: SegmentId,
    },
    /// The packet came encrypted by this peer. It is decrypted, and what it was begins a walk of its
    /// own.
    Opened(PortId),
    /// The outer headers have told peer and segment, and are taken off.
    Decapsulated {
        /// Whose they are.
        tunnel: PortId,
        /// The network's identifier.
        vni: Vni,
        /// Which segment that is.
        segment: SegmentId,
    },
    /// The endpoint may send this.
    Admitted,
    /// The first rule that a flow meets has decided about it, or none was met.
    Ruled {
        /// Its place in the list, from zero.
        number: Option<u32>,
        /// Whether it is one of the network's, not the endpoint's own.
        of_network: bool,
        /// Whether the flow is allowed.
        allows: bool,
    },
    /// The packet is of a flow that rules have allowed.
    Followed,
    /// The source address was learned, or not.
    Learned(Learned),
    /// The destination is a configured endpoint.
    Station(PortId),
    /// The destination was learned behind this port.
    Heard(PortId),
    /// Nobody knows the destination.
    Unknown(MacAddr),
    /// Who listens to a multicast group has been looked up.
    Group {
        /// The group.
        group: Address,
        /// Whether anybody does.
        known: bool,
    },
    /// The gateway answers in place.
    Answered(Kind),
    /// The question for an address is answered in place: the station there has this MAC.
    Resolved {
        /// What asked.
        kind: Kind,
        /// Who has the address.
        mac: MacAddr,
    },
    /// The packet belongs to a connection to a service, and has one of these addresses in place of the other.
    Balanced {
        /// What the client knows.
        service: Socket,
        /// Who answers.
        backend: Socket,
    },
    /// The packet does not fit the port that it was to leave by, and its sender is told so in place.
    TooBig {
        /// That port.
        port: PortId,
        /// What fits it.
        mtu: Mtu,
    },
    /// The gateway passes the packet on, to this station.
    Routed(MacAddr),
    /// The packet goes outside or comes from there, and has these ends in place of the others.
    Masqueraded {
        /// Those that it came with.
        old: Ends,
        /// Those that it has now.
        new: Ends,
    },
    /// The gateway does not pass the packet on, and its sender is told why.
    Returned(IcmpCause),
    /// Nobody serves the TCP connection that the packet is of, and its sender is told by a reset.
    Reset,
    /// The segments that a TCP connection asks for are to carry no more than so many bytes.
    Clamped(u16),
    /// The walk has ended.
    Decided(Verdict),
    /// A copy, or a segment of one, looks like this on the trunk that it leaves by.
    Tagged(Tagging),
    /// A copy, or a segment of one, has outer headers.
    Encapsulated {
        /// The network's identifier.
        vni: Vni,
        /// The flow's source port.
        source_port: u16,
    },
    /// A copy, or a segment of one, is encrypted.
    Sealed {
        /// The security association.
        spi: Spi,
        /// The sequence number in it.
        number: u64,
    },
    /// A copy, or a segment of one, is on its way out.
    Emitted(Egress),
    /// A copy, or a segment of one, goes no further.
    Refused(Egress, Verdict),
}

/// Bytes of a packet's head in [`TraceEvent::Entered`]: Ethernet, a tag, IPv6, TCP.
pub const HEAD: usize = 80;

/// Records the trace events of one worker.
#[derive(Debug)]
pub struct Tracer {
    filter: Filter,
    ring: Producer<TraceEvent>,
    /// Whether the packet on its walk is followed.
    following: bool,
}

impl Tracer {
    /// Follows the packets that meet `filter`. What the ring does not take is not told.
    pub fn new(filter: Filter, ring: Producer<TraceEvent>) -> Self {
        Self { filter, ring, following: false }
    }

    pub(crate) const fn filter(&self) -> &Filter {
        &self.filter
    }

    /// Whether someone still listens.
    pub fn is_heard(&self) -> bool {
        !self.ring.is_abandoned()
    }

    /// What is told from now on is not of the packet that was followed last.
    pub fn pause(&mut self) {
        self.following = false;
    }

    /// A packet begins its walk, `from` the port that its origin is. Of a tunneled one the inner frame
    /// is told; the outer headers are a step.
    pub fn enter(&mut self, packet: &Packet, from: PortId, at: Nanos) {
        self.following = self.filter.matches(packet, from);
        let mut head = [0; HEAD];
        let frame = packet.data().get(usize::from(packet.layers.outer)..).unwrap_or_default();
        let shown = frame.len().min(HEAD);
        head[..shown].copy_from_slice(&frame[..shown]);
        let len = u32::try_from(frame.len()).unwrap_or(u32::MAX);
        self.tell(TraceEvent::Entered {
            at,
            port: packet.in_port,
            len,
            layers: packet.layers,
            head,
        });
    }

    /// Tells, if the packet is followed.
    pub fn tell(&mut self, told: TraceEvent) {
        // A packet whose story has a gap is not followed further: its rest would be taken for
        // another's.
        self.following = self.following && self.ring.push(told).is_ok();
    }
}
