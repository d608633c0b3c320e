//! The TCP and UDP ports that other processes on the host use, read from `/proc`. Published ports
//! and SNAT ports must not collide with them.

use std::collections::BTreeSet;
use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;

use dataplane::wire::protocol;

/// The socket tables under `/proc/net`, with their protocols.
const SOCKET_TABLES: [(&str, u8); 4] = [
    ("tcp", protocol::TCP),
    ("tcp6", protocol::TCP),
    ("udp", protocol::UDP),
    ("udp6", protocol::UDP),
];
/// The state of a listening TCP socket (`include/net/tcp_states.h`).
const STATE_LISTEN: &str = "0A";
/// The states of a TCP socket whose handshake is over and that may still send or receive:
/// `ESTABLISHED`, `FIN_WAIT1`, `FIN_WAIT2` and `CLOSE_WAIT`.
const OPEN_STATES: [&str; 4] = ["01", "04", "05", "08"];
const PORT_RANGE_SYSCTL: &str = "net/ipv4/ip_local_port_range";
/// The state of a UDP socket that is not connected (`TCP_CLOSE`).
const STATE_UNCONNECTED: &str = "07";

/// A listening TCP socket or an unconnected UDP socket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Listener {
    /// The IP protocol number.
    pub protocol: u8,
    /// The bound address; an IPv4-mapped address is given as IPv4. The kernel does not list
    /// `IPV6_V6ONLY`, so a socket at `::` may also accept IPv4.
    pub address: SocketAddr,
    /// The socket's inode number.
    pub inode: u64,
}

impl Listener {
    /// The process that owns the socket, as in `nginx (pid 67)`; `None` if it is not visible. This
    /// reads the descriptors of every process, so call it only to report a conflict.
    pub fn owner(&self) -> Option<String> {
        let socket_link = format!("socket:[{}]", self.inode);
        let is_process = |entry: &fs::DirEntry| {
            entry.file_name().to_str().is_some_and(|id| id.parse::<u32>().is_ok())
        };
        let mut processes = fs::read_dir("/proc").ok()?.flatten().filter(is_process);
        let process = processes.find(|process| {
            let fds = fs::read_dir(process.path().join("fd")).into_iter().flatten().flatten();
            let mut fd_targets = fds.filter_map(|file| fs::read_link(file.path()).ok());
            fd_targets.any(|target| target.as_os_str() == &*socket_link)
        })?;
        let name = fs::read_to_string(process.path().join("comm")).ok()?;
        Some(format!("{} (pid {})", name.trim(), process.file_name().to_string_lossy()))
    }
}

/// An open TCP connection. IPv4-mapped addresses are given as IPv4.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TcpConnection {
    /// The end that opened the connection.
    pub client: SocketAddr,
    /// The end that accepted it.
    pub server: SocketAddr,
}

/// A row of a socket table in `/proc/net`: the socket, and whether it is listening.
type SocketRow = (Listener, bool);

/// A snapshot of the listeners in the calling thread's network namespace.
pub fn listeners() -> Vec<Listener> {
    socket_rows().filter_map(|(socket, is_listening)| is_listening.then_some(socket)).collect()
}

/// Like [`listeners`], but only for UDP. It skips the TCP tables, so its cost does not grow with
/// the number of TCP connections.
pub fn udp_listeners() -> Vec<Listener> {
    let udp_tables = SOCKET_TABLES.into_iter().filter(|(_, protocol)| *protocol == protocol::UDP);
    let rows = udp_tables.flat_map(read_table);
    rows.filter_map(|(socket, is_listening)| is_listening.then_some(socket)).collect()
}

/// The open TCP connections in the calling thread's network namespace. The local end is the server
/// if its port has a listener, and otherwise the client if its port is ephemeral. Connections with
/// neither are left out, since the kernel does not report their direction.
pub fn tcp_connections() -> Vec<TcpConnection> {
    let text = ["tcp", "tcp6"].map(read_text).concat();
    let listeners = text.lines().filter_map(|line| parse_row(line, protocol::TCP));
    let listeners = listeners.filter(|(_, is_listening)| *is_listening);
    let server_ports: BTreeSet<_> = listeners.map(|(socket, _)| socket.address.port()).collect();
    let range = read_port_range();
    let bounds: Vec<u16> = range.split_whitespace().filter_map(|port| port.parse().ok()).collect();
    let is_ephemeral = |port| matches!(bounds[..], [first, last] if (first..=last).contains(&port));
    let to_connection = |[local, remote]: [SocketAddr; 2]| {
        if server_ports.contains(&local.port()) {
            return Some(TcpConnection { client: remote, server: local });
        }
        is_ephemeral(local.port()).then_some(TcpConnection { client: local, server: remote })
    };
    text.lines().filter_map(parse_open_ends).filter_map(to_connection).collect()
}

/// The protocol and local port of every socket.
pub fn ports() -> BTreeSet<(u8, u16)> {
    socket_rows().map(|(socket, _)| (socket.protocol, socket.address.port())).collect()
}

/// The process that listens on a port, as in `nginx (pid 67)`; `None` if there is none or it is not
/// visible.
pub fn owner(protocol: u8, port: u16) -> Option<String> {
    let is_port_listener = |(socket, is_listening): &SocketRow| {
        (socket.protocol, socket.address.port()) == (protocol, port)
            && (protocol != protocol::TCP || *is_listening)
    };
    socket_rows().find(is_port_listener)?.0.owner()
}

/// The reason why heddle cannot reserve `ports`, if any: a process uses one of them, or they
/// overlap the ephemeral port range.
pub fn port_conflict(ports: RangeInclusive<u16>) -> Option<String> {
    let range = read_port_range();
    let range = range.trim();
    let first = *ports.start();
    let range_end = range.split_whitespace().nth(1).and_then(|end| end.parse::<u16>().ok());
    if range_end.is_some_and(|end| end >= first) {
        return Some(format!("{PORT_RANGE_SYSCTL} is {range}, and should end below {first}"));
    }
    let mut used_ports = socket_rows().map(|(socket, _)| (socket.protocol, socket.address.port()));
    let (protocol, port) = used_ports.find(|(_, port)| ports.contains(port))?;
    let program = owner(protocol, port).unwrap_or_else(|| "a program".to_owned());
    Some(format!("{program} uses port {port}"))
}

fn socket_rows() -> impl Iterator<Item = SocketRow> {
    SOCKET_TABLES.into_iter().flat_map(read_table)
}

fn read_table((table, protocol): (&str, u8)) -> Vec<SocketRow> {
    read_text(table).lines().filter_map(|line| parse_row(line, protocol)).collect()
}

fn read_text(table: &str) -> String {
    fs::read_to_string(format!("/proc/thread-self/net/{table}")).unwrap_or_default()
}

fn read_port_range() -> String {
    fs::read_to_string(format!("/proc/sys/{PORT_RANGE_SYSCTL}")).unwrap_or_default()
}

/// The local and the remote end in the row of an open TCP connection.
fn parse_open_ends(line: &str) -> Option<[SocketAddr; 2]> {
    let mut columns = line.split_ascii_whitespace().skip(1);
    let ends = [parse_socket(columns.next()?)?, parse_socket(columns.next()?)?];
    OPEN_STATES.contains(&columns.next()?).then_some(ends)
}

fn parse_socket(column: &str) -> Option<SocketAddr> {
    let (address, port) = column.rsplit_once(':')?;
    Some(SocketAddr::new(parse_address(address)?, u16::from_str_radix(port, 16).ok()?))
}

/// Parses a row such as
/// `0: 0100007F:1F90 00000000:0000 0A 00000000:00000000 00:00000000 00000000 0 0 12345`.
fn parse_row(line: &str, protocol: u8) -> Option<SocketRow> {
    let mut columns = line.split_ascii_whitespace();
    let address = parse_socket(columns.nth(1)?)?;
    let listening_state = if protocol == protocol::TCP { STATE_LISTEN } else { STATE_UNCONNECTED };
    let is_listening = columns.nth(1)? == listening_state;
    Some((Listener { protocol, address, inode: columns.nth(5)?.parse().ok()? }, is_listening))
}

/// Parses an address that the kernel has printed as 32-bit words in host byte order.
fn parse_address(hex: &str) -> Option<IpAddr> {
    let parse_word = |index: usize| {
        u32::from_str_radix(hex.get(index * 8..index * 8 + 8)?, 16).ok().map(u32::to_ne_bytes)
    };
    if hex.len() == 8 {
        return parse_word(0).map(IpAddr::from);
    }
    let words = [parse_word(0)?, parse_word(1)?, parse_word(2)?, parse_word(3)?];
    let octets: [u8; 16] = words.as_flattened().try_into().ok()?;
    Some(IpAddr::from(octets).to_canonical())
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, UdpSocket};

    use netdev::testing::enter_new_netns;

    use super::*;

    #[test]
    fn listening_sockets_are_listed_with_their_addresses_but_connected_ones_are_not() {
        netdev::require_root!();
        enter_new_netns();
        let tcp = TcpListener::bind("127.0.0.67:0").unwrap();
        let udp = UdpSocket::bind("[::1]:0").unwrap();
        let connected_udp = UdpSocket::bind("[::1]:0").unwrap();
        connected_udp.connect(udp.local_addr().unwrap()).unwrap();
        let all_listeners = listeners();
        let find_listener =
            |key| all_listeners.iter().find(|entry| (entry.protocol, entry.address) == key);
        let owner =
            find_listener((protocol::TCP, tcp.local_addr().unwrap())).unwrap().owner().unwrap();
        assert!(owner.ends_with(&format!("(pid {})", std::process::id())), "{owner}");
        assert!(find_listener((protocol::UDP, udp.local_addr().unwrap())).is_some());
        assert_eq!(find_listener((protocol::UDP, connected_udp.local_addr().unwrap())), None);
    }

    #[test]
    fn port_owner_and_conflict_are_found_in_proc() {
        netdev::require_root!();
        enter_new_netns();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let socket = UdpSocket::bind("[::1]:0").unwrap();
        let bound_ports = [
            (protocol::TCP, listener.local_addr().unwrap().port()),
            (protocol::UDP, socket.local_addr().unwrap().port()),
        ];
        let ports = ports();
        for (protocol, port) in bound_ports {
            assert!(ports.contains(&(protocol, port)));
            let owner = owner(protocol, port).unwrap();
            assert!(owner.ends_with(&format!("(pid {})", std::process::id())), "{owner}");
        }
        drop(listener);
        assert_eq!(owner(bound_ports[0].0, bound_ports[0].1), None);
        let port = bound_ports[1].1;
        let reason = port_conflict(port..=port).unwrap();
        // The kernel chose the port from the ephemeral range, so that is the reported conflict.
        assert!(reason.contains("ip_local_port_range"), "{reason}");
    }
}
