//! Opens a device's packet sockets: creates, binds and groups them before they accept frames.

use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;

use netdev::sockopt::{self, set_receive_buffer, set_send_buffer};
use rustix::io::Errno;
use rustix::net::{AddressFamily, SocketFlags, SocketType};
use thiserror::Error;

use super::{fanout, filter, system};
use crate::wire::vnet::HEADER_LEN;

/// The frames that a port receives.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Frames {
    /// All frames.
    #[default]
    All,
    /// All frames except those for the device's own MAC address, which belong to the host.
    ForOthers,
    /// Only multicast and broadcast frames. Such a port never transmits: on a shared NIC, another
    /// port carries all other traffic.
    Groups,
    /// No frames: the port only transmits. Used on a bond, bridge or VLAN device, whose frames
    /// AF_XDP receives on the lower devices.
    Nothing,
}

/// The receive mode that the sockets request from the device.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Membership {
    /// The receive mode is left unchanged, which suffices for a veth because it does not filter by
    /// address.
    #[default]
    None,
    /// Promiscuous mode, while the sockets are open.
    Promiscuous,
    /// All-multicast mode, while the sockets are open.
    AllMulticast,
}

/// The options for opening a device's sockets.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Options {
    /// The number of sockets: one per worker, up to 256.
    pub sockets: usize,
    /// The frames that the sockets receive.
    pub frames: Frames,
    /// The device's receive mode.
    pub membership: Membership,
    /// Each socket's receive buffer in bytes, including the kernel's overhead: about 800 bytes for
    /// a small frame.
    pub receive_bytes: u32,
    /// Each socket's send buffer in bytes, including that overhead.
    pub send_bytes: u32,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            sockets: 1,
            frames: Frames::All,
            membership: Membership::None,
            receive_bytes: 8 << 20,
            send_bytes: 8 << 20,
        }
    }
}

/// Why a device's sockets can't be opened.
#[derive(Debug, Error)]
#[error("packet socket on device {index}: {step}: {source}")]
pub struct SocketError {
    /// The device's index.
    pub index: u32,
    /// The operation that failed.
    pub step: &'static str,
    /// The kernel's error.
    pub source: Errno,
}

/// A packet socket bound to one device; a clone is the same socket.
#[derive(Clone, Debug)]
pub struct Socket {
    fd: Arc<OwnedFd>,
    frame_filter: Frames,
}

/// Opens packet sockets on a device in the calling thread's namespace. No socket receives frames
/// until all are ready, and none ever receives a frame of another device.
pub fn open(index: u32, options: &Options) -> Result<Vec<Socket>, SocketError> {
    open_filtered(index, options, None)
}

/// Like [`open`], with an eBPF socket filter that selects the frames.
pub fn open_filtered(
    index: u32,
    options: &Options,
    program: Option<BorrowedFd<'_>>,
) -> Result<Vec<Socket>, SocketError> {
    let to_error = |step| move |source| SocketError { index, step, source };
    let sockets: Vec<Socket> =
        (0..options.sockets).map(|_| open_bound(index, options)).collect::<Result<_, _>>()?;
    if sockets.len() > 1 {
        fanout::create_group(&sockets).map_err(to_error("PACKET_FANOUT"))?;
    }
    attach_filters(&sockets, options.frames, program).map_err(to_error("attach a filter"))?;
    Ok(sockets)
}

/// Opens a socket that receives only ARP and neighbour discovery, for any multicast group.
pub fn open_for_neighbors(index: u32) -> Result<Socket, SocketError> {
    let options = Options { membership: Membership::AllMulticast, ..Options::default() };
    let socket = open_bound(index, &options)?;
    let result = sockopt::attach_filter(&socket, &filter::NEIGHBOR_FILTER);
    result.map_err(|source| SocketError { index, step: "attach a filter", source })?;
    Ok(socket)
}

/// Replaces the filter of a socket that was [opened](open) for `frames` by a BPF program.
pub fn replace_filter(socket: impl AsFd, frames: Frames, program: impl AsFd) -> Result<(), Errno> {
    match sockopt::attach_program(&socket, &program) {
        // The old and the new program are both charged to `net.core.optmem_max`. Before Linux 6.8,
        // its default is too small for two whose constants are blinded (`bpf_jit_harden=2`).
        Err(Errno::NOMEM) => {
            sockopt::attach_filter(&socket, &filter::frame_filter(frames))?;
            sockopt::attach_program(socket, program)
        }
        result => result,
    }
}

/// The index of the device that a packet socket is bound to; `None` if that device has been deleted
/// or moved to another namespace.
pub fn device_index(socket: BorrowedFd<'_>) -> Option<u32> {
    u32::try_from(system::bound_ifindex(socket).ok()?).ok().filter(|index| *index > 0)
}

impl Socket {
    /// Adopts a socket that another process has [opened](open) with the same frame filter.
    pub fn taken_over(fd: OwnedFd, frame_filter: Frames) -> Self {
        Self { fd: Arc::new(fd), frame_filter }
    }

    /// The kinds of frames that the socket receives.
    pub fn frames(&self) -> Frames {
        self.frame_filter
    }

    /// Whether the device still exists in this namespace, up or down.
    pub fn is_there(&self) -> bool {
        device_index(self.as_fd()).is_some()
    }
}

impl AsFd for Socket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }
}

/// Keeps a device in promiscuous and all-multicast mode until it is dropped or the process ends.
/// The kernel counts such requests, so those of other programs are not affected.
#[derive(Debug)]
pub struct Promiscuity {
    _socket: OwnedFd,
}

impl Promiscuity {
    /// Requests both modes of a device in the calling thread's namespace.
    pub fn request(index: u32) -> Result<Self, SocketError> {
        let to_error = |step| move |source| SocketError { index, step, source };
        let socket = create().map_err(to_error("socket"))?;
        for mode in [libc::PACKET_MR_PROMISC, libc::PACKET_MR_ALLMULTI] {
            system::add_membership(&socket, index, mode)
                .map_err(to_error("PACKET_ADD_MEMBERSHIP"))?;
        }
        Ok(Self { _socket: socket })
    }
}

/// Creates a packet socket with protocol zero, which receives nothing until it is bound.
pub(super) fn create() -> Result<OwnedFd, Errno> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    rustix::net::socket_with(AddressFamily::PACKET, SocketType::RAW, flags, None)
}

/// Lets sockets receive the frames that `program` selects, or else `frames`.
pub(super) fn attach_filters(
    sockets: &[Socket],
    frames: Frames,
    program: Option<BorrowedFd<'_>>,
) -> Result<(), Errno> {
    sockets.iter().try_for_each(|socket| match program {
        Some(program) => sockopt::attach_program(socket, program),
        None => sockopt::attach_filter(socket, &filter::frame_filter(frames)),
    })
}

/// Opens a packet socket and binds it to the device, with a filter that drops every frame until the
/// caller replaces it.
pub(super) fn open_bound(index: u32, options: &Options) -> Result<Socket, SocketError> {
    let to_error = |step| move |source| SocketError { index, step, source };
    let fd = create().map_err(to_error("socket"))?;
    let socket = Socket { fd: Arc::new(fd), frame_filter: options.frames };
    enable_metadata(&socket).map_err(to_error("PACKET_VNET_HDR"))?;
    system::set_packet_option(&socket, libc::PACKET_IGNORE_OUTGOING, 1)
        .map_err(to_error("PACKET_IGNORE_OUTGOING"))?;
    // Request half of each buffer size, because the kernel doubles it to allow for its overhead.
    let [receive, send] =
        [options.receive_bytes, options.send_bytes].map(|bytes| bytes as usize / 2);
    set_receive_buffer(&socket, receive).map_err(to_error("SO_RCVBUF"))?;
    set_send_buffer(&socket, send).map_err(to_error("SO_SNDBUF"))?;
    sockopt::deafen(&socket).map_err(to_error("SO_ATTACH_FILTER"))?;
    system::bind(&socket, index).map_err(to_error("bind"))?;
    let membership = match options.membership {
        Membership::None => return Ok(socket),
        Membership::Promiscuous => libc::PACKET_MR_PROMISC,
        Membership::AllMulticast => libc::PACKET_MR_ALLMULTI,
    };
    system::add_membership(&socket, index, membership)
        .map_err(to_error("PACKET_ADD_MEMBERSHIP"))?;
    Ok(socket)
}

/// Enables virtio-net headers in both directions, and VLAN tags in control messages.
fn enable_metadata(socket: &Socket) -> Result<(), Errno> {
    const _: () = assert!(HEADER_LEN == 10, "what PACKET_VNET_HDR stands for");
    system::set_packet_option(socket, libc::PACKET_VNET_HDR, 1)?;
    system::set_packet_option(socket, libc::PACKET_AUXDATA, 1)
}
