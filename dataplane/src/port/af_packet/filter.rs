//! Classic BPF filters that select a socket's frames (`linux/filter.h`, `linux/bpf_common.h`).

use libc::sock_filter;

use super::socket::Frames;
use crate::wire::{ethernet, icmpv6, protocol};

/// Builds a socket filter that accepts `frames` and rejects all outgoing frames. Sockets also set
/// `PACKET_IGNORE_OUTGOING`, but fanout groups on older kernels ignore that option.
pub(super) const fn frame_filter(frames: Frames) -> [sock_filter; 7] {
    let rejects_unicast = matches!(frames, Frames::Groups) as u8;
    let rejected_type = match frames {
        Frames::ForOthers => libc::PACKET_HOST,
        Frames::All | Frames::Groups | Frames::Nothing => libc::PACKET_OUTGOING,
    };
    let snap_len = if matches!(frames, Frames::Nothing) { SNAP_NONE } else { SNAP_ALL };
    [
        instruction(LOAD_WORD, PKTTYPE_OFFSET),
        sock_filter { code: JUMP_IF_EQUAL, jt: 4, jf: 0, k: libc::PACKET_OUTGOING as u32 },
        sock_filter { code: JUMP_IF_EQUAL, jt: 3, jf: 0, k: rejected_type as u32 },
        instruction(LOAD_BYTE, 0),
        sock_filter { code: JUMP_IF_SET, jt: 0, jf: rejects_unicast, k: MULTICAST_BIT },
        instruction(BPF_RET_K, snap_len),
        instruction(BPF_RET_K, SNAP_NONE),
    ]
}

/// A socket filter that accepts ARP, and neighbour solicitations and advertisements. The kernel has
/// removed the outermost VLAN tag; the filter skips another.
pub(super) const NEIGHBOR_FILTER: [sock_filter; 14] = [
    instruction(SET_INDEX, 0),
    instruction(LOAD_HALF_INDEXED, 12),
    jump_if_equal(ethernet::VLAN as u32, 0, 1),
    instruction(SET_INDEX, 4),
    instruction(LOAD_HALF_INDEXED, 12),
    jump_if_equal(ethernet::ARP as u32, 6, 0),
    jump_if_equal(ethernet::IPV6 as u32, 0, 6),
    instruction(LOAD_BYTE_INDEXED, 14 + 6),
    jump_if_equal(protocol::ICMPV6 as u32, 0, 4),
    instruction(LOAD_BYTE_INDEXED, 14 + 40),
    jump_if_equal(icmpv6::NEIGHBOR_SOLICITATION as u32, 1, 0),
    jump_if_equal(icmpv6::NEIGHBOR_ADVERTISEMENT as u32, 0, 1),
    instruction(BPF_RET_K, SNAP_ALL),
    instruction(BPF_RET_K, SNAP_NONE),
];

/// The I/G bit in the destination's first octet (IEEE 802-2014, 8.2.2).
const MULTICAST_BIT: u32 = 1;

const LOAD_WORD: u16 = 0x20;
const LOAD_BYTE: u16 = 0x30;
const LOAD_HALF_INDEXED: u16 = 0x48;
const LOAD_BYTE_INDEXED: u16 = 0x50;
const SET_INDEX: u16 = 0x01;
const JUMP_IF_EQUAL: u16 = 0x15;
const JUMP_IF_SET: u16 = 0x45;
const BPF_RET_K: u16 = 0x06;

/// The load offset of `skb->pkt_type` (`SKF_AD_OFF + SKF_AD_PKTTYPE`).
const PKTTYPE_OFFSET: u32 = (-0x1000i32 + 4).cast_unsigned();

/// The filter's return values: the number of bytes to keep, so zero rejects a frame.
const SNAP_NONE: u32 = 0;
const SNAP_ALL: u32 = u32::MAX;

const fn instruction(code: u16, operand: u32) -> sock_filter {
    sock_filter { code, jt: 0, jf: 0, k: operand }
}

/// Skips `if_equal` or `otherwise` instructions.
const fn jump_if_equal(operand: u32, if_equal: u8, otherwise: u8) -> sock_filter {
    sock_filter { code: JUMP_IF_EQUAL, jt: if_equal, jf: otherwise, k: operand }
}
