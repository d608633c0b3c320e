//! Several sockets on one device that share its frames: a fanout group (`PACKET_FANOUT`).
//!
//! Each flow belongs to one socket, in both directions, by the same hash that spreads the frames of
//! a TAP over its queues.

use std::ffi::c_int;
use std::os::fd::AsRawFd;

use rustix::io::Errno;

use super::socket::Socket;
use super::system::{packet_option, set_packet_option};
use crate::port::steering::{self, Layer};

/// The fanout type in which an eBPF program selects the socket. `PACKET_FANOUT` takes a 16-bit ID and a 16-bit type (`linux/if_packet.h`).
const FANOUT_TYPE: u32 = libc::PACKET_FANOUT_EBPF | libc::PACKET_FANOUT_FLAG_IGNORE_OUTGOING;

/// The flag that makes the kernel allocate an unused fanout group ID.
const UNIQUE_ID_FLAG: u32 = libc::PACKET_FANOUT_FLAG_UNIQUEID;

const TYPE_SHIFT: u32 = 16;
const ID_MASK: u32 = 0xffff;

/// Makes a group of sockets that are bound to the same device, in their order.
///
/// # Errors
/// The kernel's error; before Linux 6.13 also when the device is down.
pub(super) fn create_group(sockets: &[Socket]) -> Result<(), Errno> {
    let [first_socket, others @ ..] = sockets else { return Ok(()) };
    set_option(first_socket, libc::PACKET_FANOUT, (FANOUT_TYPE | UNIQUE_ID_FLAG) << TYPE_SHIFT)?;
    let id = packet_option(first_socket, libc::PACKET_FANOUT)?.cast_unsigned() & ID_MASK;
    for socket in others {
        set_option(socket, libc::PACKET_FANOUT, FANOUT_TYPE << TYPE_SHIFT | id)?;
    }
    let program = steering::load(Layer::Network)?;
    set_packet_option(first_socket, libc::PACKET_FANOUT_DATA, program.as_raw_fd())
}

fn set_option(socket: &Socket, option: c_int, value: u32) -> Result<(), Errno> {
    set_packet_option(socket, option, value.cast_signed())
}
