//! Sends datagrams to a link-local multicast group and counts those that arrive.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6, UdpSocket};
use std::time::{Duration, Instant};

use netdev::netns::Netns;

use super::{Result, any_address, none_on_timeout, socket_error};

/// An administratively scoped group (RFC 5771).
const GROUP_V4: Ipv4Addr = Ipv4Addr::new(239, 255, 67, 1);
/// A transient link-local group (RFC 4291, 2.7).
const GROUP_V6: Ipv6Addr = Ipv6Addr::new(0xff12, 0, 0, 0, 0, 0, 0, 0x67);

const RECEIVE_TIMEOUT: Duration = Duration::from_millis(500);

/// A multicast sender or receiver: its namespace, device and address.
#[derive(Clone, Copy, Debug)]
pub struct GroupMember<'a> {
    /// The member's namespace.
    pub netns: &'a Netns,
    /// The index of its device.
    pub device: u32,
    /// The member's address, which also selects the group's family.
    pub address: IpAddr,
}

/// Sends `count` datagrams from `from` to a group that `to` has joined, and returns how many
/// arrived. Loss is not an error.
pub fn flood(from: GroupMember<'_>, to: GroupMember<'_>, count: u16) -> Result<u16> {
    let local = SocketAddr::new(to.address, 0);
    let listener =
        to.netns.run(|| join_group(to))?.map_err(socket_error("join a group at", local))?;
    let port = listener.local_addr().map_err(socket_error("join a group at", local))?.port();
    let group = match from.address {
        IpAddr::V4(_) => SocketAddr::from((GROUP_V4, port)),
        IpAddr::V6(_) => SocketAddrV6::new(GROUP_V6, port, 0, from.device).into(),
    };
    let send_error = socket_error("send to", group);
    let sender = from.netns.run(|| UdpSocket::bind((from.address, 0)))?.map_err(send_error)?;
    wait_for_join(&listener, || sender.send_to(&[0], group)).map_err(send_error)?;
    for number in 0..count {
        sender.send_to(&number.to_be_bytes(), group).map_err(send_error)?;
    }
    count_arrivals(&listener, from.address, count).map_err(socket_error("listen at", local))
}

/// Sends until a datagram arrives, because a snooping switch learns of a listener shortly after its
/// join.
fn wait_for_join(listener: &UdpSocket, send: impl Fn() -> io::Result<usize>) -> io::Result<()> {
    listener.set_read_timeout(Some(RECEIVE_TIMEOUT / 50))?;
    let deadline = Instant::now() + RECEIVE_TIMEOUT;
    while Instant::now() < deadline {
        send()?;
        if none_on_timeout(listener.peek(&mut [0; 2]))?.is_some() {
            break;
        }
    }
    listener.set_read_timeout(Some(RECEIVE_TIMEOUT))
}

fn join_group(to: GroupMember<'_>) -> io::Result<UdpSocket> {
    let socket = UdpSocket::bind(any_address(to.address, 0))?;
    match to.address {
        IpAddr::V4(address) => socket.join_multicast_v4(&GROUP_V4, &address)?,
        IpAddr::V6(_) => socket.join_multicast_v6(&GROUP_V6, to.device)?,
    }
    Ok(socket)
}

fn count_arrivals(listener: &UdpSocket, from: IpAddr, count: u16) -> io::Result<u16> {
    let mut received_count = 0;
    let mut datagram = [0; 2];
    while received_count < count
        && let Some((length, source)) = none_on_timeout(listener.recv_from(&mut datagram))?
    {
        received_count += u16::from(length == 2 && source.ip() == from);
    }
    Ok(received_count)
}
