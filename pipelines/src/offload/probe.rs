//! Derives the forwarding decision for a flow by passing a synthetic packet (a probe) through the
//! pipeline.

use std::ops::ControlFlow::{Break, Continue};

use dataplane::flows::{Decision, Events, Fields, Segment};
use dataplane::ids::MacAddr;
use dataplane::memory::{Packet, Pool};
use dataplane::pipeline::Untraced;
use dataplane::wire::{ipv4, ipv6, tcp};

use super::devices::Devices;
use super::learned::LearnedMacs;
use super::opposite::opposite;
use crate::context::classify::{classify, classify_inside};
use crate::context::origin::Origin;
use crate::context::state::WorkerState;
use crate::packet::headers::HOP_LIMIT;
use crate::packet::outer::{Ends, PerPacket, Template};
use crate::packet::parse::MacAddresses;
use crate::tables::conntrack::Hint;
use crate::tables::conntrack::probe::{self, Mode};
use crate::tables::port_classes::PortClasses;
use crate::tables::{Role, Tables};
use crate::{egress, stateful, walk};

/// The ports in the synthetic packet for a port-wildcard flow.
const PLACEHOLDER_PORTS: [u16; 2] = [49_152, 49_153];

/// Sends synthetic packets (probes) through the pipeline, one at a time.
pub struct Prober(Pool);

impl Prober {
    /// Creates a prober with its own buffer pool, which needs only one small buffer.
    pub const fn new(pool: Pool) -> Self {
        Self(pool)
    }

    /// Whether the pipeline would still make an offloaded flow's decision. Conntrack does not
    /// change.
    pub(super) fn is_still_valid(
        &mut self,
        state: &mut WorkerState,
        tables: &Tables,
        devices: &Devices,
        decision: &Decision,
    ) -> bool {
        self.decide_flow(state, tables, devices, decision.matched).as_ref() == Some(decision)
    }

    /// Whether an offloaded flow's decision will still be valid after `seconds` of idleness. Always
    /// false for a connection that is not established, since conntrack may evict it. Changes no
    /// state.
    pub(super) fn stays_valid_for(
        &mut self,
        state: &mut WorkerState,
        tables: &Tables,
        devices: &Devices,
        decision: &Decision,
        seconds: u32,
    ) -> bool {
        // Advance only `state.tick`. Advancing `state.now` would leave a future time in the rate
        // limiters.
        let now = state.tick;
        let counters = std::mem::take(&mut state.balancing);
        state.tick = now.after(seconds);
        let predicted =
            self.walk(state, tables, devices, decision.matched, tcp::ACK, Mode::Inspect);
        state.tick = now;
        state.balancing = counters;
        predicted.as_ref() == Some(decision) && probe::saw_only_established()
    }

    /// Updates conntrack for the packets that the kernel has forwarded. Returns whether the
    /// pipeline would still make the flow's decision.
    pub(super) fn replay(
        &mut self,
        state: &mut WorkerState,
        tables: &Tables,
        devices: &Devices,
        decision: &Decision,
        events: Events,
    ) -> bool {
        if events.follows_syn_ack {
            // Replay the SYN-ACK as a plain ACK: it has the same effect on an unanswered
            // connection, and is safe to repeat.
            self.walk(state, tables, devices, opposite(tables, decision), tcp::ACK, Mode::Replay);
        }
        let replays = [(events.has_data, tcp::ACK), (events.has_fin, tcp::FIN | tcp::ACK)];
        replays.into_iter().filter(|(has_passed, _)| *has_passed).fold(
            true,
            |is_same, (_, flags)| {
                let replayed =
                    self.walk(state, tables, devices, decision.matched, flags, Mode::Replay);
                is_same && replayed.as_ref() == Some(decision)
            },
        )
    }

    /// The decision for the packets with these fields; `None` if the kernel cannot apply it, or if
    /// conntrack or the FDB lacks an entry for it. Conntrack does not change.
    pub(super) fn decide_flow(
        &mut self,
        state: &mut WorkerState,
        tables: &Tables,
        devices: &Devices,
        fields: Fields,
    ) -> Option<Decision> {
        let decision = self.predict(state, tables, devices, fields)?;
        let macs = LearnedMacs::of(tables, devices, &decision);
        macs.are_in_place(tables, &state.fdb, state.tick).then_some(decision)
    }

    /// Like [`Self::decide_flow`], also for a MAC address that the flow's next packet is about to
    /// teach or move.
    pub(super) fn predict(
        &mut self,
        state: &mut WorkerState,
        tables: &Tables,
        devices: &Devices,
        fields: Fields,
    ) -> Option<Decision> {
        self.walk(state, tables, devices, fields, tcp::ACK, Mode::Inspect)
    }

    /// The offload decision for the replies to a SYN; `None` unless it is the same for the SYN-ACK
    /// and conntrack has seen no reply yet.
    pub(super) fn decide_reply(
        &mut self,
        state: &mut WorkerState,
        tables: &Tables,
        devices: &Devices,
        fields: Fields,
    ) -> Option<Decision> {
        let mut predict = |flags| self.walk(state, tables, devices, fields, flags, Mode::Inspect);
        let decision = predict(tcp::SYN | tcp::ACK).filter(|_| probe::was_first_syn_ack())?;
        (decision.matched.has_ports() && predict(tcp::ACK) == Some(decision)).then_some(decision)
    }

    fn walk(
        &mut self,
        state: &mut WorkerState,
        tables: &Tables,
        devices: &Devices,
        fields: Fields,
        tcp_flags: u8,
        mode: Mode,
    ) -> Option<Decision> {
        let from = devices.open(tables, devices.find(fields.device)?.port).ok()?.port;
        let fields = if fields.has_ports() { fields } else { fields.with_ports(PLACEHOLDER_PORTS) };
        let mut buffer = [0; Segment::MAX_LEN];
        let probe = Segment { fields, ttl: HOP_LIMIT, tcp_flags };
        let frame = probe.write(&mut buffer);
        let mut packet = Packet::holding(&mut self.0, from, frame).ok()?;
        // Disable the flow cache, or it would cache the result of this synthetic packet, which does
        // not update conntrack as a real one does.
        let cache = state.cache.take();
        let decision = encapsulate(tables, fields, &mut packet).and_then(|()| {
            probe::with_mode(mode, || derive_decision(state, tables, devices, &probe, &mut packet))
        });
        state.cache = cache;
        self.0.give(packet.into_frame());
        decision.map(|decision| {
            if depends_on_ports(state, tables, devices, &decision, &probe) {
                decision
            } else {
                decision.map(Fields::any_ports)
            }
        })
    }
}

/// The parse pass for one packet that is not encrypted.
#[inline(never)]
pub(super) fn classify_one<'t>(
    state: &mut WorkerState,
    tables: &'t Tables,
    packet: &mut Packet,
) -> (Origin<'t>, MacAddresses) {
    let origin = Origin::of(tables, packet);
    let addresses = match origin.outer {
        0 => classify(state, tables, &origin, packet),
        _ => classify_inside(state, tables, &origin, packet),
    };
    state.hint = Hint::NONE;
    (origin, addresses)
}

/// Adds VXLAN outer headers to the synthetic packet, if its flow comes from a peer.
fn encapsulate(tables: &Tables, fields: Fields, packet: &mut Packet) -> Option<()> {
    let Some((source, vni)) = fields.tunnel() else { return Some(()) };
    let Role::Underlay(underlay) = &tables.port(packet.in_port).role else { return None };
    let macs = (MacAddr::default(), MacAddr::default());
    let headers =
        Template::new(&Ends { macs, source, destination: underlay.address, port: underlay.port })?;
    headers.write(
        packet,
        PerPacket { vni, class: 0, source_port: underlay.port, checksum: false },
        0,
    )
}

/// Passes a synthetic packet through the pipeline, and returns the change of its headers as an
/// offload decision.
fn derive_decision(
    state: &mut WorkerState,
    tables: &Tables,
    devices: &Devices,
    probe: &Segment,
    packet: &mut Packet,
) -> Option<Decision> {
    let (origin, addresses) = classify_one(state, tables, packet);
    let (Continue(verdict) | Break(verdict)) =
        walk::process::<Untraced>(state, tables, &origin, addresses, packet);
    let egress = devices.egress_of(tables, packet.in_port, verdict)?;
    devices.check_path(tables, packet.in_port, egress).ok()?;
    let ports @ [from, to] = [packet.in_port, egress.port].map(|port| tables.port(port));
    let [is_from_peer, is_to_peer] = ports.map(|port| matches!(port.role, Role::Tunnel(_)));
    // Packets for a peer skip the egress steps, since the kernel's VXLAN device encapsulates them.
    if !is_to_peer {
        walk::emit::<Untraced>(state, tables, egress, packet).continue_value()?;
    }
    let output = devices.parse_egress(tables, egress, packet.data())?;
    // The pipeline may have turned the packet into a reset.
    if output.tcp_flags & tcp::RST != 0 {
        return None;
    }
    let is_v4 = probe.fields.sockets()[0].is_ipv4();
    let header_len = tcp::HEADER_LEN + if is_v4 { ipv4::HEADER_LEN } else { ipv6::HEADER_LEN };
    let max_mss = from.mtu.min(to.mtu).bytes().checked_sub(u16::try_from(header_len).ok()?)?;
    Some(Decision {
        mss: if is_from_peer || is_to_peer || from.mtu != to.mtu { max_mss } else { u16::MAX },
        ..Decision::between(probe, &output, egress::room(to, egress.segment, packet).bytes())
    })
}

/// Whether any stage that a packet of the flow passes reads its transport ports or tracks its
/// connection.
fn depends_on_ports(
    state: &WorkerState,
    tables: &Tables,
    devices: &Devices,
    decision: &Decision,
    packet: &Segment,
) -> bool {
    let Some(pair) = devices.address_pair(tables, decision) else { return true };
    decision.translates()
        || devices.is_balanced_on_lan(tables, decision)
        || stateful::inspects_pair(state, tables, &pair)
        || stateful::inspected_classes(state, tables, &pair).has(PortClasses::of(packet))
}

/// The [flags](super::flags) that a flow needs, other than those of service flows.
pub(super) fn flags_of(
    state: &WorkerState,
    tables: &Tables,
    devices: &Devices,
    decision: &Decision,
) -> u64 {
    let pair = devices.address_pair(tables, decision).filter(|_| !decision.matched.has_ports());
    let left_out = pair.map(|pair| stateful::inspected_classes(state, tables, &pair));
    left_out.unwrap_or_default().to_flags()
        | LearnedMacs::of(tables, devices, decision).flags(tables)
}
