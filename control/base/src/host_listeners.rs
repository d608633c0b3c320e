//! The TCP and UDP ports that other processes on the host use, read from `/proc`. Published ports
//! and SNAT ports must not collide with them.

use std::collections::BTreeSet;
use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;

use dataplane::wire::protocol;

/// Where the kernel lists the sockets of the caller's network namespace, and of which protocol they are.
const LISTS: [(&str, u8); 4] = [
    ("tcp", protocol::TCP),
    ("tcp6", protocol::TCP),
    ("udp", protocol::UDP),
    ("udp6", protocol::UDP),
];
/// A TCP socket that waits for connections, as the lists say it (`include/net/tcp_states.h`).
const LISTENING: &str = "0A";
/// The state of a UDP socket that is not connected (`TCP_CLOSE`).
const UNCONNECTED: &str = "07";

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
    /// The program that has the socket: `nginx (pid 67)`. `None` if this process may not know.
    /// Reads the descriptors of every process, so call it only to report a conflict.
    pub fn owner(&self) -> Option<String> {
        owner_of_inode(self.inode)
    }
}

/// A line of a list.
struct Socket {
    protocol: u8,
    address: IpAddr,
    port: u16,
    takes_connections: bool,
    inode: u64,
}

impl Socket {
    fn listener(&self) -> Option<Listener> {
        let Self { protocol, address, port, takes_connections, inode } = *self;
        let address = SocketAddr::new(address, port);
        takes_connections.then_some(Listener { protocol, address, inode })
    }
}

/// A snapshot of the listeners in the calling thread's network namespace.
pub fn listeners() -> Vec<Listener> {
    sockets().iter().filter_map(Socket::listener).collect()
}

/// The UDP sockets among [`listeners`]. Its cost does not grow with the host's TCP connections.
pub fn udp_listeners() -> Vec<Listener> {
    let lists = LISTS.into_iter().filter(|(_, protocol)| *protocol == protocol::UDP);
    lists.flat_map(read_list).filter_map(|socket| socket.listener()).collect()
}

/// The ports at which there are sockets, each with its protocol.
pub fn ports() -> BTreeSet<(u8, u16)> {
    sockets().into_iter().map(|socket| (socket.protocol, socket.port)).collect()
}

/// The program that listens to a port, by its name and process: `nginx (pid 67)`. `None` if nobody does, or this
/// process may not know.
pub fn owner(protocol: u8, port: u16) -> Option<String> {
    let is_it = |socket: &Socket| {
        (socket.protocol, socket.port) == (protocol, port)
            && (protocol != protocol::TCP || socket.takes_connections)
    };
    owner_of_inode(sockets().into_iter().find(is_it)?.inode)
}

fn owner_of_inode(inode: u64) -> Option<String> {
    let link = format!("socket:[{inode}]");
    let is_process = |entry: &fs::DirEntry| {
        entry.file_name().to_str().is_some_and(|id| id.parse::<u32>().is_ok())
    };
    let processes = fs::read_dir("/proc").ok()?.flatten().filter(is_process);
    let mut owners = processes.filter(|process| {
        let files = fs::read_dir(process.path().join("fd")).into_iter().flatten().flatten();
        files.filter_map(|file| fs::read_link(file.path()).ok()).any(|to| to.as_os_str() == &*link)
    });
    let process = owners.next()?;
    let name = fs::read_to_string(process.path().join("comm")).ok()?;
    Some(format!("{} (pid {})", name.trim(), process.file_name().to_string_lossy()))
}

/// Why heddle can't reserve these ports, if it can't: a process uses one, or they overlap the
/// ephemeral port range.
pub fn port_conflict(ports: RangeInclusive<u16>) -> Option<String> {
    const OWN: &str = "net/ipv4/ip_local_port_range";
    let range = fs::read_to_string(format!("/proc/sys/{OWN}")).unwrap_or_default();
    let last = range.split_whitespace().nth(1).and_then(|last| last.parse::<u16>().ok());
    if last.is_some_and(|last| last >= *ports.start()) {
        return Some(format!("{OWN} is {}, and should end below {}", range.trim(), ports.start()));
    }
    let socket = sockets().into_iter().find(|socket| ports.contains(&socket.port))?;
    let Socket { protocol, port, .. } = socket;
    let program = owner(protocol, port).unwrap_or_else(|| "a program".to_owned());
    Some(format!("{program} uses port {port}"))
}

fn sockets() -> Vec<Socket> {
    LISTS.into_iter().flat_map(read_list).collect()
}

fn read_list((list, protocol): (&str, u8)) -> Vec<Socket> {
    let text = fs::read_to_string(format!("/proc/thread-self/net/{list}")).unwrap_or_default();
    text.lines().filter_map(|line| read(line, protocol)).collect()
}

/// `0: 0100007F:1F90 00000000:0000 0A 00000000:00000000 00:00000000 00000000 0 0 12345 …`
fn read(line: &str, protocol: u8) -> Option<Socket> {
    let mut words = line.split_ascii_whitespace();
    let (address, port) = words.nth(1)?.rsplit_once(':')?;
    let (address, port) = (read_address(address)?, u16::from_str_radix(port, 16).ok()?);
    let open = if protocol == protocol::TCP { LISTENING } else { UNCONNECTED };
    let takes_connections = words.nth(1)? == open;
    Some(Socket { protocol, address, port, takes_connections, inode: words.nth(5)?.parse().ok()? })
}

/// The kernel prints an address as 32-bit words in host byte order.
fn read_address(hex: &str) -> Option<IpAddr> {
    let word = |index: usize| {
        u32::from_str_radix(hex.get(index * 8..index * 8 + 8)?, 16).ok().map(u32::to_ne_bytes)
    };
    if hex.len() == 8 {
        return word(0).map(IpAddr::from);
    }
    let octets: [u8; 16] = [word(0)?, word(1)?, word(2)?, word(3)?].concat().try_into().ok()?;
    Some(IpAddr::from(octets).to_canonical())
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, UdpSocket};

    use super::*;

    #[test]
    fn listeners_have_their_addresses_and_exclude_connected_sockets() {
        let tcp = TcpListener::bind("127.0.0.67:0").unwrap();
        let udp = UdpSocket::bind("[::1]:0").unwrap();
        let connected = UdpSocket::bind("[::1]:0").unwrap();
        connected.connect(udp.local_addr().unwrap()).unwrap();
        let all = listeners();
        let find = |key| all.iter().find(|found| (found.protocol, found.address) == key);
        let owner = find((protocol::TCP, tcp.local_addr().unwrap())).unwrap().owner().unwrap();
        assert!(owner.ends_with(&format!("(pid {})", std::process::id())), "{owner}");
        assert!(find((protocol::UDP, udp.local_addr().unwrap())).is_some());
        assert_eq!(find((protocol::UDP, connected.local_addr().unwrap())), None);
    }

    #[test]
    fn a_port_is_its_programs() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let socket = UdpSocket::bind("[::1]:0").unwrap();
        let doors = [
            (protocol::TCP, listener.local_addr().unwrap().port()),
            (protocol::UDP, socket.local_addr().unwrap().port()),
        ];
        let ports = ports();
        for (protocol, port) in doors {
            assert!(ports.contains(&(protocol, port)));
            let owner = owner(protocol, port).unwrap();
            assert!(owner.ends_with(&format!("(pid {})", std::process::id())), "{owner}");
        }
        drop(listener);
        assert_eq!(owner(doors[0].0, doors[0].1), None);
        let port = doors[1].1;
        let reason = port_conflict(port..=port).unwrap();
        // New connections may get it as well.
        assert!(reason.contains("ip_local_port_range"), "{reason}");
    }
}
