//! The probes that `heddle doctor` sends itself: TCP connections and, while no daemon runs, VXLAN
//! probes and ICMP echo requests.

use std::collections::HashMap;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr, UdpSocket};

use dataplane::ids::PortId;
use dataplane::wire::greeting::Greeting;
use dataplane::wire::vxlan;
use netdev::icmp::{self, Message, Probe};
use protocols::path_probe::{Outcome, Path, PathResult, Probes, TICK};
use rustix::io::Errno;
use rustix::net::sockopt::{self, Ipv4PathMtuDiscovery, Ipv6PathMtuDiscovery};
use rustix::net::{self, AddressFamily, SocketType, ipproto};
use tokio::net::TcpSocket;
use tokio::time::{sleep, timeout};
use zerocopy::{FromBytes, IntoBytes};

use crate::PROBE_TIMEOUT;

/// Datagrams read per tick, so that a peer's traffic cannot prolong the run.
const MAX_READS_PER_TICK: usize = 4096;
const SHORT_ECHO_BYTES: u16 = 64;
/// The number of timer ticks between two rounds of ICMP echo requests to the same peer.
const ECHO_INTERVAL_TICKS: usize = 50;
const ECHO_ROUNDS: usize = 4;

/// Tests a TCP connection to `to`. It binds to `source`, if given, because the peer identifies this
/// host by that address.
pub(crate) async fn connect(source: Option<IpAddr>, to: SocketAddr) -> io::Result<()> {
    let socket = if to.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    if let Some(source) = source.filter(|source| source.is_ipv4() == to.is_ipv4()) {
        socket.bind(SocketAddr::new(source, 0))?;
    }
    timeout(PROBE_TIMEOUT, socket.connect(to)).await.map_err(|_| ErrorKind::TimedOut)?.map(drop)
}

/// Sends the daemon's VXLAN probes over unencrypted `paths`. `local` is the daemon's underlay
/// address and VXLAN port.
pub(crate) async fn vxlan(local: SocketAddr, paths: Vec<Path>) -> io::Result<Vec<PathResult>> {
    let receiver = Receiver::open(local)?;
    let mut senders = HashMap::new();
    let mut by_address = HashMap::new();
    for path in &paths {
        senders.insert(path.peer().id, open_sender(local.ip())?);
        by_address.insert(path.peer().address, (path.peer().id, path.network().id));
    }
    let send_probe = |path: &Path, frame: Vec<u8>| {
        let header = vxlan::Header::new(path.network().vni.ok_or(Outcome::NoRoute)?);
        // The socket is connected, so that an ICMP error is reported by the next send.
        let socket = &senders[&path.peer().id];
        let address = path.peer().known_address().ok_or(Outcome::NoRoute)?;
        socket.connect((address, local.port())).map_err(|_| Outcome::NoRoute)?;
        match socket.send(&[header.as_bytes(), &frame].concat()).map_err(|error| error.kind()) {
            Err(ErrorKind::ConnectionRefused) => Err(Outcome::Rejected),
            _ => Ok(()),
        }
    };
    let (mut probes, mut rx_counts) = (Probes::new(paths), HashMap::<PortId, u64>::new());
    let mut buffer = [0; 160];
    while probes.tick(send_probe) {
        sleep(TICK).await;
        for _ in 0..MAX_READS_PER_TICK {
            let Ok((length, from)) = receiver.socket.recv_from(&mut buffer) else { break };
            let Some(&(peer, segment)) = by_address.get(&from.ip()) else { continue };
            let payload = receiver.udp_payload(&buffer[..length]).unwrap_or_default();
            let Ok((_, frame)) = vxlan::Header::ref_from_prefix(payload) else {
                continue;
            };
            *rx_counts.entry(peer).or_default() += 1;
            if let Some(Greeting::Answer { of, .. }) = Greeting::of(frame) {
                probes.answered(peer, segment, of);
            }
        }
    }
    Ok(probes.results(|peer| rx_counts.get(&peer).copied().unwrap_or_default()))
}

/// Receives the datagrams for a UDP port. If a stopped heddle's VXLAN device still holds the port,
/// it reads copies from a raw socket.
struct Receiver {
    socket: UdpSocket,
    local: SocketAddr,
    is_raw: bool,
}

impl Receiver {
    fn open(local: SocketAddr) -> io::Result<Self> {
        let open_raw = || {
            let family = if local.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
            let socket = net::socket(family, SocketType::RAW, Some(ipproto::UDP))?;
            net::bind(&socket, &SocketAddr::new(local.ip(), 0)).map(|()| UdpSocket::from(socket))
        };
        let (socket, is_raw) = match UdpSocket::bind(local) {
            Err(error) if error.kind() == ErrorKind::AddrInUse => {
                (open_raw().or(Err(error))?, true)
            }
            socket => (socket?, false),
        };
        socket.set_nonblocking(true)?;
        Ok(Self { socket, local, is_raw })
    }

    /// Extracts the UDP payload; `None` for another port's datagram. Packets from a raw socket
    /// include the UDP and IPv4 headers.
    fn udp_payload<'p>(&self, packet: &'p [u8]) -> Option<&'p [u8]> {
        if !self.is_raw {
            return Some(packet);
        }
        let ip_header_len = if self.local.is_ipv4() { (packet.first()? & 0xf) * 4 } else { 0 };
        let (udp, payload) = packet.get(ip_header_len.into()..)?.split_first_chunk::<8>()?;
        (udp[2..4] == self.local.port().to_be_bytes()).then_some(payload)
    }
}

/// Opens a UDP socket that never fragments its packets, like the daemon's probe sockets.
fn open_sender(address: IpAddr) -> io::Result<UdpSocket> {
    let socket = UdpSocket::bind((address, 0))?;
    socket.set_nonblocking(true)?;
    match address {
        IpAddr::V4(_) => sockopt::set_ip_mtu_discover(&socket, Ipv4PathMtuDiscovery::PROBE)?,
        IpAddr::V6(_) => sockopt::set_ipv6_mtu_discover(&socket, Ipv6PathMtuDiscovery::PROBE)?,
    }
    Ok(socket)
}

/// Pings `peers` with small and with `mtu`-sized echo requests. Returns, for each peer that
/// replies, whether the large requests got replies.
pub(crate) async fn ping_peers(
    source: IpAddr,
    peers: &[IpAddr],
    mtu: u16,
) -> Result<HashMap<IpAddr, bool>, icmp::OpenError> {
    let socket = icmp::Socket::open(source)?;
    let token = u64::from(std::process::id());
    let mut answers = HashMap::new();
    let mut buffer = vec![0; icmp::MAX_PACKET_LEN];
    for tick in 0..ECHO_ROUNDS * ECHO_INTERVAL_TICKS {
        let lacks_full_size_reply = |peer: &&IpAddr| answers.get(*peer) != Some(&true);
        if !peers.iter().any(|peer| lacks_full_size_reply(&peer)) {
            break;
        }
        let due_peers = peers.iter().skip(tick % ECHO_INTERVAL_TICKS).step_by(ECHO_INTERVAL_TICKS);
        for peer in due_peers.filter(lacks_full_size_reply) {
            for size in [mtu, SHORT_ECHO_BYTES] {
                // A request that cannot be sent counts as lost.
                let _ = socket.send(*peer, Probe { size, identifier: 0, sequence: 0, token });
            }
        }
        sleep(TICK).await;
        let messages = std::iter::from_fn(|| socket.receive(&mut buffer));
        for message in messages.take(MAX_READS_PER_TICK).flatten() {
            if let Message::Reply { from, size, token: echoed, .. } = message
                && echoed == token
            {
                *answers.entry(from).or_default() |= size == usize::from(mtu);
            }
        }
    }
    Ok(answers)
}

/// Whether an error is due to a resource limit of this process rather than to the network path.
pub(crate) fn is_local_resource_error(error: &io::Error) -> bool {
    matches!(Errno::from_io_error(error), Some(Errno::MFILE | Errno::NFILE | Errno::ADDRNOTAVAIL))
}
