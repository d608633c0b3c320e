//! UDP on a socket that is bound to all addresses: a reply must come from the address that its
//! request was sent to (`IP_PKTINFO`, `IPV6_PKTINFO`).

use std::io::{self, IoSlice, IoSliceMut};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsRawFd, OwnedFd};

use nix::libc::{in_addr, in_pktinfo, in6_addr, in6_pktinfo};
use nix::sys::socket::sockopt::{Ipv4PacketInfo, Ipv6RecvPacketInfo};
use nix::sys::socket::{
    ControlMessage, ControlMessageOwned, MsgFlags, SockaddrStorage, recvmsg, sendmsg, setsockopt,
};
use serde::{Deserialize, Serialize};

/// A client, and the local address that it sends to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(in crate::plane) struct Client {
    remote: SocketAddr,
    local: Option<IpAddr>,
}

impl Client {
    /// The local and the remote address, for a socket bound to `bound`.
    pub(super) fn socket_pair(self, bound: SocketAddr) -> (SocketAddr, SocketAddr) {
        (SocketAddr::new(self.local.unwrap_or(bound.ip()), bound.port()), self.remote)
    }
}

/// Makes the socket report the local address of each datagram.
pub(super) fn enable_packet_info(socket: &OwnedFd) -> io::Result<()> {
    let result = setsockopt(socket, Ipv6RecvPacketInfo, &true);
    Ok(result.or_else(|_| setsockopt(socket, Ipv4PacketInfo, &true))?)
}

pub(super) fn receive(socket: &OwnedFd, bytes: &mut [u8]) -> io::Result<(usize, Client)> {
    let mut iovecs = [IoSliceMut::new(bytes)];
    let mut control = nix::cmsg_space!(in6_pktinfo);
    let fd = socket.as_raw_fd();
    let flags = MsgFlags::empty();
    let message = recvmsg::<SockaddrStorage>(fd, &mut iovecs, Some(&mut control), flags)?;
    let local = message.cmsgs()?.find_map(|control| match control {
        ControlMessageOwned::Ipv4PacketInfo(info) => {
            Some(info.ipi_spec_dst.s_addr.to_ne_bytes().into())
        }
        ControlMessageOwned::Ipv6PacketInfo(info) => Some(info.ipi6_addr.s6_addr.into()),
        _ => None,
    });
    let remote = message.address.and_then(|address| {
        let v4 = address.as_sockaddr_in().map(|v4| SocketAddr::from(*v4));
        v4.or_else(|| address.as_sockaddr_in6().map(|v6| SocketAddr::from(*v6)))
    });
    Ok((message.bytes, Client { remote: remote.ok_or(io::ErrorKind::InvalidData)?, local }))
}

pub(super) fn send(socket: &OwnedFd, bytes: &[u8], client: Client) -> io::Result<usize> {
    let (v4, v6);
    let control = match client.local {
        Some(IpAddr::V4(local)) => {
            let address = in_addr { s_addr: u32::from_ne_bytes(local.octets()) };
            v4 = in_pktinfo { ipi_ifindex: 0, ipi_spec_dst: address, ipi_addr: address };
            Some(ControlMessage::Ipv4PacketInfo(&v4))
        }
        Some(IpAddr::V6(local)) => {
            v6 = in6_pktinfo { ipi6_addr: in6_addr { s6_addr: local.octets() }, ipi6_ifindex: 0 };
            Some(ControlMessage::Ipv6PacketInfo(&v6))
        }
        None => None,
    };
    let parts = [IoSlice::new(bytes)];
    let to = SockaddrStorage::from(client.remote);
    Ok(sendmsg(socket.as_raw_fd(), &parts, control.as_slice(), MsgFlags::empty(), Some(&to))?)
}
