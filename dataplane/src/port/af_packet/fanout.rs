//! Several sockets on one device that share its frames: a fanout group (`PACKET_FANOUT`).
//!
//! Each flow belongs to one socket, in both directions, by the same hash that spreads the frames of
//! a TAP over its queues.

use std::os::fd::AsRawFd;

use rustix::io::Errno;

use super::socket::Socket;
use super::system::{packet_option, set_packet_option};
use crate::port::steering::{self, Layer};

/// The fanout type in which an eBPF program selects the socket. `PACKET_FANOUT` takes a 16-bit ID
/// and a 16-bit type (`linux/if_packet.h`).
const FANOUT_TYPE: u32 = libc::PACKET_FANOUT_EBPF | libc::PACKET_FANOUT_FLAG_IGNORE_OUTGOING;

const TYPE_SHIFT: u32 = 16;
const ID_MASK: u32 = 0xffff;

/// Makes a group of sockets that are bound to the same device, in their order.
///
/// # Errors
/// The kernel's error; before Linux 6.13 also when the device is down.
pub(super) fn create_group(sockets: &[Socket]) -> Result<(), Errno> {
    let [first_socket, others @ ..] = sockets else { return Ok(()) };
    let join_group = |socket: &Socket, kind: u32, id: u32| {
        set_packet_option(socket, libc::PACKET_FANOUT, (kind << TYPE_SHIFT | id).cast_signed())
    };
    // The kernel allocates an unused group ID for the first socket.
    join_group(first_socket, FANOUT_TYPE | libc::PACKET_FANOUT_FLAG_UNIQUEID, 0)?;
    let group_id = packet_option(first_socket, libc::PACKET_FANOUT)?.cast_unsigned() & ID_MASK;
    for socket in others {
        join_group(socket, FANOUT_TYPE, group_id)?;
    }
    let program = steering::load(Layer::Network)?;
    set_packet_option(first_socket, libc::PACKET_FANOUT_DATA, program.as_raw_fd())
}
