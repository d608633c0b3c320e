//! Several sockets on one device that share its frames: a fanout group (`PACKET_FANOUT`).
//!
//! Each flow belongs to one socket, in both directions, by the same hash that spreads the frames of
//! a TAP over its queues. Where eBPF is not permitted, the kernel's symmetric hash does that.

use std::os::fd::{AsRawFd, OwnedFd};

use rustix::io::Errno;

use super::socket::Socket;
use super::system::{packet_option, set_packet_option};
use crate::port::steering::{self, Layer};

/// The fanout type in which an eBPF program selects the socket. `PACKET_FANOUT` takes a 16-bit ID
/// and a 16-bit type (`linux/if_packet.h`).
const BY_PROGRAM: u32 = libc::PACKET_FANOUT_EBPF | libc::PACKET_FANOUT_FLAG_IGNORE_OUTGOING;
const BY_KERNEL_HASH: u32 = libc::PACKET_FANOUT_HASH | libc::PACKET_FANOUT_FLAG_IGNORE_OUTGOING;

const TYPE_SHIFT: u32 = 16;
const ID_MASK: u32 = 0xffff;

/// Makes a group of sockets that are bound to the same device, in their order.
///
/// # Errors
/// The kernel's error; before Linux 6.13 also when the device is down.
pub(super) fn create_group(sockets: &[Socket]) -> Result<(), Errno> {
    let [first_socket, others @ ..] = sockets else { return Ok(()) };
    let program = steering::load(Layer::Network)?;
    let kind = if program.is_some() { BY_PROGRAM } else { BY_KERNEL_HASH };
    let group = ensure_group_of(first_socket, kind)?;
    for socket in others {
        set_fanout(socket, kind, group)?;
    }
    program.map_or(Ok(()), |program| set_program(first_socket, &program))
}

/// The ID of a socket's group. If it has none, it becomes the first member of a new one, in which a
/// program selects the socket.
pub(super) fn ensure_group(socket: &Socket) -> Result<u32, Errno> {
    ensure_group_of(socket, BY_PROGRAM)
}

fn ensure_group_of(socket: &Socket, kind: u32) -> Result<u32, Errno> {
    if packet_option(socket, libc::PACKET_FANOUT)? == 0 {
        // The kernel allocates an unused group ID.
        set_fanout(socket, kind | libc::PACKET_FANOUT_FLAG_UNIQUEID, 0)?;
    }
    Ok(packet_option(socket, libc::PACKET_FANOUT)?.cast_unsigned() & ID_MASK)
}

/// Makes a socket the last member of a group from [`ensure_group`].
pub(super) fn join(socket: &Socket, group: u32) -> Result<(), Errno> {
    set_fanout(socket, BY_PROGRAM, group)
}

/// Sets the program that selects a member of this socket's group.
pub(super) fn set_program(socket: &Socket, program: &OwnedFd) -> Result<(), Errno> {
    set_packet_option(socket, libc::PACKET_FANOUT_DATA, program.as_raw_fd())
}

fn set_fanout(socket: &Socket, kind: u32, id: u32) -> Result<(), Errno> {
    set_packet_option(socket, libc::PACKET_FANOUT, (kind << TYPE_SHIFT | id).cast_signed())
}
