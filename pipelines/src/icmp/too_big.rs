//! ICMP "fragmentation needed" and "packet too big" for packets that exceed the egress port's MTU,
//! so that path MTU discovery works inside a network whose ports differ.
//!
//! The switch does not fragment. An IPv4 sender therefore gets the error whether or not it set DF
//! (RFC 1191 has routers send it only with DF); a sender without DF learns the MTU from it as well.

use std::ops::ControlFlow::{Break, Continue};

use dataplane::ids::Mtu;
use dataplane::memory::{Kind, Packet};
use dataplane::offload::{Checksum, Gso, Offload};
use dataplane::pipeline::{Egress, Step, Trace, Verdict};
use dataplane::wire::{ipv4, ipv6, protocol, tcp};

use crate::context::origin::Origin;
use crate::context::state::WorkerState;
use crate::context::undo;
use crate::icmp::error;
use crate::observe::trace::TraceEvent;
use crate::packet::headers::{layer3, layer4};
use crate::packet::icmp_error::IcmpCause;
use crate::tables::{Port, Role};
use crate::{drops, egress};

/// Ends the walk of a packet of which a part would not fit the port that it is to leave by: with an
/// answer to its sender where one may be given, else with a drop.
#[inline(always)]
pub fn answer<T: Trace>(
    state: &mut WorkerState,
    from: &Origin<'_>,
    (way, to): (Egress, &Port),
    packet: &mut Packet,
) -> Step {
    if egress::fits(to, way.segment, packet) {
        Continue(())
    } else {
        refuse::<T>(state, from, way, egress::room(to, way.segment, packet), packet)
    }
}

#[cold]
#[inline(never)]
fn refuse<T: Trace>(
    state: &mut WorkerState,
    from: &Origin<'_>,
    way: Egress,
    mtu: Mtu,
    packet: &mut Packet,
) -> Step {
    if matches!(from.port.role, Role::Tunnel(_))
        && let Some(offload) = as_super_packet(packet, mtu)
    {
        packet.offload = offload;
        return Continue(());
    }
    undo::restore(state, from, packet);
    // heddle's own host stack knows the MTU of its network. What is longer than its IP packet says has
    // something else behind it.
    let told = !matches!(from.port.role, Role::Host(_)) && length(packet) > mtu.bytes();
    if !told || error::answer(from, None, IcmpCause::TooBig(mtu), packet).is_none() {
        return Break(Verdict::Drop(drops::TOO_BIG));
    }
    state.tell::<T>(|| TraceEvent::TooBig { port: way.port, mtu });
    Break(Verdict::Reply(Egress { port: from.id, segment: from.segment }))
}

/// The state of a TCP packet with a partial checksum as a super-packet whose segments fit `mtu`.
///
/// A kernel VXLAN peer behind a veth or virtio-net sends TSO packets unsegmented, and a UDP socket
/// delivers them without their segment size. They have not crossed a wire, or their checksum would
/// be complete.
fn as_super_packet(packet: &Packet, mtu: Mtu) -> Option<Offload> {
    let (offload, layers) = (packet.offload, packet.layers);
    if offload.checksum != Checksum::Partial || layers.protocol != protocol::TCP {
        return None;
    }
    let gso = if layers.kind == Kind::Ipv4 { Gso::Tcp4 } else { Gso::Tcp6 };
    let (tcp, _) = layer4::<tcp::Header>(packet)?;
    let headers = usize::from(layers.l4.checked_sub(layers.l3)?) + tcp.length()?;
    let gso_size =
        mtu.bytes().checked_sub(u16::try_from(headers).ok()?).filter(|&size| size > 0)?;
    Some(Offload { gso, gso_size, ..offload })
}

/// Bytes of an IP packet, as it says; zero of what is none.
fn length(packet: &Packet) -> u16 {
    let length = match packet.layers.kind {
        Kind::Ipv4 => layer3::<ipv4::Header>(packet).map(|(ip, _)| ip.total_length.get()),
        Kind::Ipv6 => layer3::<ipv6::Header>(packet)
            .map(|(ip, _)| ip.payload_length.get().saturating_add(IPV6_HEADER)),
        Kind::Arp | Kind::Other | Kind::Malformed => None,
    };
    length.unwrap_or_default()
}

const IPV6_HEADER: u16 = 40;
