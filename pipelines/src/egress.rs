//! Egress checks: the packet fits the port's MTU, and the port is still in the packet's network.

use std::ops::ControlFlow::{Break, Continue};

use dataplane::ids::{Mtu, SegmentId};
use dataplane::memory::Packet;
use dataplane::offload::Gso;
use dataplane::pipeline::{Egress, Step, Verdict};
use dataplane::wire::{ethernet, tcp, udp};

use crate::drops;
use crate::packet::headers::layer4;
use crate::tables::{Port, Role};

/// A port of one segment must still be in the one in which it was chosen: a number that is used
/// again can't carry a frame into another network.
#[inline(always)]
pub fn confine(segment: SegmentId, way: Egress) -> Step {
    if segment == way.segment { Continue(()) } else { Break(Verdict::Drop(drops::STALE_EGRESS)) }
}

/// The packet, or each segment of a super-packet, must fit the port's MTU. Of what has one way out
/// the walk has seen to it; copies of a flood come here first.
#[inline(always)]
pub fn fit(port: &Port, way: Egress, packet: &Packet) -> Step {
    let fits = fits(port, way.segment, packet);
    if fits { Continue(()) } else { Break(Verdict::Drop(drops::TOO_BIG)) }
}

/// Whether they do, in this segment.
#[inline(always)]
pub fn fits(port: &Port, segment: SegmentId, packet: &Packet) -> bool {
    let mtu = usize::from(port.mtu.bytes());
    packet.len() <= mtu + ethernet::HEADER_LEN
        || each_fits(room(port, segment, packet).bytes(), packet)
}

/// The same for a known [`room`].
#[inline(always)]
pub(crate) fn is_within(room: u16, packet: &Packet) -> bool {
    packet.len() <= usize::from(room) + ethernet::HEADER_LEN || each_fits(room, packet)
}

/// The largest packet with the tags of this one that may leave by the port. On a link tags come on
/// top of the MTU; in a tunnel they are in the outer packet like all else, and what is not encrypted
/// leaves more room.
pub fn room(port: &Port, segment: SegmentId, packet: &Packet) -> Mtu {
    let l3 = usize::from(packet.layers.l3).max(ethernet::HEADER_LEN);
    let Role::Tunnel(tunnel) = &port.role else { return port.mtu };
    let mtu = tunnel.clear_mtu.filter(|_| !port.role.seals(segment)).unwrap_or(port.mtu);
    let tags = u16::try_from(l3 - ethernet::HEADER_LEN).unwrap_or(u16::MAX);
    Mtu::new(mtu.bytes().saturating_sub(tags)).unwrap_or(Mtu::LEAST)
}

/// The long way, for tagged frames and super-packets.
#[inline(never)]
fn each_fits(room: u16, packet: &Packet) -> bool {
    let l3 = usize::from(packet.layers.l3).max(ethernet::HEADER_LEN);
    let longest = match packet.offload.gso {
        Gso::None => packet.len(),
        Gso::Udp => usize::from(packet.layers.l4) + udp::HEADER_LEN + gso_size(packet),
        Gso::Tcp4 | Gso::Tcp6 => {
            let header = layer4::<tcp::Header>(packet).and_then(|(tcp, _)| tcp.length());
            usize::from(packet.layers.l4) + header.unwrap_or(packet.len()) + gso_size(packet)
        }
    };
    longest <= usize::from(room) + l3
}

fn gso_size(packet: &Packet) -> usize {
    usize::from(packet.offload.gso_size)
}
