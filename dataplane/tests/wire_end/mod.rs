//! Test helper: a packet socket that injects frames unchanged into a TAP from the kernel's side,
//! each with a virtio-net header. The workspace's end-to-end tests use it as well.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};

use netdev::sockopt::{check_result, length_of, set};
use rustix::net::{AddressFamily, SocketFlags, SocketType, netdevice, socket_with};

/// Runs `test` on a thread in a network namespace of its own, which ends with the thread.
pub(crate) fn in_a_namespace(test: impl FnOnce() + Send) {
    netdev::netns::isolated(test).expect("a network namespace needs root");
}

/// A raw packet socket that receives nothing and sends into the device with virtio-net headers.
pub(crate) fn packet_socket(device: &str) -> io::Result<OwnedFd> {
    let socket = socket_with(AddressFamily::PACKET, SocketType::RAW, SocketFlags::CLOEXEC, None)?;
    // SAFETY: an int holds no address.
    unsafe { set(&socket, libc::SOL_PACKET, libc::PACKET_VNET_HDR, &1_i32) }?;
    // SAFETY: all zeroes are valid for this plain C struct.
    let mut address: libc::sockaddr_ll = unsafe { std::mem::zeroed() };
    address.sll_family = libc::AF_PACKET.try_into().unwrap();
    address.sll_ifindex = netdevice::name_to_index(&socket, device)?.cast_signed();
    let (pointer, length) = ((&raw const address).cast(), length_of(&address));
    // SAFETY: `pointer` points to an address of `length` bytes.
    check_result(unsafe { libc::bind(socket.as_raw_fd(), pointer, length) })?;
    Ok(socket)
}
