//! Moves a device's frames from one packet socket to several and back, while they keep arriving.
//!
//! The sockets form a fanout group, and replacing its program redirects all frames at once. The
//! kernel then waits for an RCU grace period (`__fanout_set_data_bpf` in Linux's
//! `net/packet/af_packet.c`), so no frame reaches its previous socket afterwards. To keep flows in
//! order, drain those sockets before reading the others.

use std::os::fd::{BorrowedFd, OwnedFd};
use std::slice;

use aya::include_bytes_aligned;
use netdev::bpf::Object;
use rustix::io::Errno;

use super::fanout;
use super::socket::{self, Options, Socket, SocketError};

static BPF_OBJECT: &[u8] = include_bytes_aligned!("../../../xdp/spread.o");

/// The placeholder for the number of sockets that get flows.
const SOCKET_COUNT: i32 = 0x736f_6300;

/// Opens one socket, as [`open_filtered`](socket::open_filtered) does, from which [`scatter`] can
/// take the frames without loss.
///
/// It joins a fanout group before it receives anything. The kernel removes a socket's own hook
/// before it adds the group's (`fanout_add`), and a frame that arrives in between is lost.
///
/// # Errors
/// The step that the kernel refused.
pub fn open_single(
    index: u32,
    options: &Options,
    filter: Option<BorrowedFd<'_>>,
) -> Result<Socket, SocketError> {
    let to_error = |step| move |source| SocketError { index, step, source };
    let socket = socket::open_bound(index, options)?;
    match fanout::ensure_group(&socket) {
        // Before Linux 6.13, the device must be up. `scatter` tries again.
        Ok(_) | Err(Errno::INVAL) => {}
        Err(error) => return Err(to_error("PACKET_FANOUT")(error)),
    }
    socket::attach_filters(slice::from_ref(&socket), options.frames, filter)
        .map_err(to_error("attach a filter"))?;
    Ok(socket)
}

/// Opens sockets that take over all frames from `old`, the only socket of the device `index` in the
/// calling thread's namespace. Each flow stays on one of them. `filter` is as for
/// [`open_filtered`](socket::open_filtered). Unless `old` is from [`open_single`], a frame can be
/// lost.
///
/// # Errors
/// The step that the kernel refused. `old` then still gets all frames.
pub fn scatter(
    old: &Socket,
    index: u32,
    options: &Options,
    filter: Option<BorrowedFd<'_>>,
) -> Result<Vec<Socket>, SocketError> {
    let to_error = |step| move |source| SocketError { index, step, source };
    let program = load("heddle_spread", options.sockets).map_err(to_error("load a program"))?;
    let sockets = (0..options.sockets).map(|_| socket::open_bound(index, options));
    let sockets: Vec<Socket> = sockets.collect::<Result<_, _>>()?;
    let group = fanout::ensure_group(old).map_err(to_error("PACKET_FANOUT"))?;
    gather(old, index)?;
    // The program returns 1 to n, and the first socket joins last, as member n. When `old` is
    // closed, the kernel makes it member 0 of n (`__fanout_unlink`), so no flow moves then.
    for socket in sockets.iter().cycle().skip(1).take(sockets.len()) {
        fanout::join(socket, group).map_err(to_error("PACKET_FANOUT"))?;
    }
    socket::attach_filters(&sockets, options.frames, filter)
        .map_err(to_error("attach a filter"))?;
    fanout::set_program(old, &program).map_err(to_error("PACKET_FANOUT_DATA"))?;
    Ok(sockets)
}

/// Directs all frames of the device `index` to `first`, the first socket of its fanout group.
///
/// # Errors
/// The step that the kernel refused. Nothing has changed then.
pub fn gather(first: &Socket, index: u32) -> Result<(), SocketError> {
    let to_error = |step| move |source| SocketError { index, step, source };
    let program = load("heddle_gather", 1).map_err(to_error("load a program"))?;
    fanout::set_program(first, &program).map_err(to_error("PACKET_FANOUT_DATA"))
}

fn load(name: &str, sockets: usize) -> Result<OwnedFd, Errno> {
    let count = i32::try_from(sockets).map_err(|_| Errno::INVAL)?;
    let object = Object::open(BPF_OBJECT, None)?;
    object.load(name, &[(SOCKET_COUNT, count)]).map_err(|error| error.source)
}

#[cfg(test)]
::wire::c_header! {
    "spread.h";
    const SOCKET_COUNT;
}
