//! Egress checks: the packet fits the port's MTU, and the port is still in the packet's network.

use std::ops::ControlFlow::{Break, Continue};

use dataplane::ids::{Mtu, SegmentId};
use dataplane::memory::Packet;
use dataplane::offload::Gso;
use dataplane::pipeline::{Egress, Step, Verdict};
use dataplane::wire::{ethernet, tcp, udp};

use crate::drops;
use crate::mtu_probe;
use crate::packet::headers::layer4;
use crate::tables::SegmentFlags;
use crate::tables::{Port, Role, Tables};

/// Drops a frame if its egress port has left the segment, so that a reused port number cannot leak
/// it into another network.
#[inline(always)]
pub fn confine(segment: SegmentId, egress: Egress) -> Step {
    if segment == egress.segment { Continue(()) } else { Break(Verdict::Drop(drops::STALE_EGRESS)) }
}

/// Drops a packet that exceeds the egress port's MTU; a GSO packet is measured by its segments.
/// This catches flooded copies, since unicast packets were checked earlier.
#[inline(always)]
pub fn fit(port: &Port, egress: Egress, packet: &Packet) -> Step {
    let fits = fits(port, egress.segment, packet);
    if fits { Continue(()) } else { Break(Verdict::Drop(drops::TOO_BIG)) }
}

/// Like [`fit`], but passes a packet whose outer packet may be [fragmented](fragmented_mtu), and
/// a path MTU probe.
#[inline(always)]
pub(crate) fn fit_or_fragment(
    tables: &Tables,
    port: &Port,
    egress: Egress,
    packet: &Packet,
) -> Step {
    let fits = fits(port, egress.segment, packet) || fits_fragmented(tables, egress, packet);
    if fits { Continue(()) } else { Break(Verdict::Drop(drops::TOO_BIG)) }
}

/// The network's MTU, if the egress is a tunnel and the network lets the kernel fragment outer
/// packets. The tunnel's own MTU still limits the TCP MSS and offloaded flows.
pub(crate) fn fragmented_mtu(tables: &Tables, egress: Egress) -> Option<Mtu> {
    let network = tables.port(tables.segment(egress.segment)?.host.as_ref()?.port);
    let is_tunnel = matches!(tables.port(egress.port).role, Role::Tunnel(_));
    (is_tunnel && tables.segment_has(egress.segment, SegmentFlags::FRAGMENTS))
        .then_some(network.mtu)
}

/// Whether a packet, or each of its GSO segments, fits the port's MTU in this segment.
#[inline(always)]
pub fn fits(port: &Port, segment: SegmentId, packet: &Packet) -> bool {
    let mtu = usize::from(port.mtu.bytes());
    packet.len() <= mtu + ethernet::HEADER_LEN
        || each_segment_fits(room(port, segment, packet).bytes(), packet)
}

/// Whether a packet, or each of its GSO segments, fits `mtu`, which is the port's effective MTU
/// from [`room`].
#[inline(always)]
pub(crate) fn fits_mtu(mtu: u16, packet: &Packet) -> bool {
    packet.len() <= usize::from(mtu) + ethernet::HEADER_LEN || each_segment_fits(mtu, packet)
}

/// The port's effective MTU for this packet. In a tunnel, inner VLAN tags reduce it, and it depends
/// on whether the network is encrypted.
pub fn room(port: &Port, segment: SegmentId, packet: &Packet) -> Mtu {
    let l3 = usize::from(packet.layers.l3).max(ethernet::HEADER_LEN);
    let Role::Tunnel(tunnel) = &port.role else { return port.mtu };
    let mtu = tunnel.clear_mtu.filter(|_| !port.role.encrypts(segment)).unwrap_or(port.mtu);
    let tags_len = u16::try_from(l3 - ethernet::HEADER_LEN).unwrap_or(u16::MAX);
    Mtu::new(mtu.bytes().saturating_sub(tags_len)).unwrap_or(Mtu::LEAST)
}

#[cold]
#[inline(never)]
fn fits_fragmented(tables: &Tables, egress: Egress, packet: &Packet) -> bool {
    fragmented_mtu(tables, egress).is_some_and(|mtu| each_segment_fits(mtu.bytes(), packet))
        || mtu_probe::is_probe(tables, packet)
}

/// The MTU check for tagged frames and GSO packets.
#[inline(never)]
fn each_segment_fits(mtu: u16, packet: &Packet) -> bool {
    let l3 = usize::from(packet.layers.l3).max(ethernet::HEADER_LEN);
    let max_frame_len = match packet.offload.gso {
        Gso::None => packet.len(),
        Gso::Udp => usize::from(packet.layers.l4) + udp::HEADER_LEN + gso_size(packet),
        Gso::Tcp4 | Gso::Tcp6 => {
            let header_len = layer4::<tcp::Header>(packet).and_then(|(tcp, _)| tcp.length());
            usize::from(packet.layers.l4) + header_len.unwrap_or(packet.len()) + gso_size(packet)
        }
    };
    max_frame_len <= usize::from(mtu) + l3
}

fn gso_size(packet: &Packet) -> usize {
    usize::from(packet.offload.gso_size)
}
