//! Servers and checks for a load balancer on a [`BalancedLan`], which may be heddle or IPVS.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::net::{IpAddr, TcpStream, UdpSocket};
use std::sync::Mutex;
use std::time::Duration;

use perf::lab::balanced_lan::{self, BalancedLan, FIRST_MACHINE, Site, VIP};
use perf::lab::host::Container;

use crate::echo::{Greeting, connect, parse_banner, read_banner, serve, tcp_banner};
use crate::{Namespace, TIMEOUT, serve_udp};

/// The port of the [echo server](serve) for TCP.
pub const TCP_PORT: u16 = 80;
/// The port at which a machine answers a datagram with its banner, padded to the datagram's length.
pub const UDP_PORT: u16 = 81;
/// A UDP port of the service at which no machine listens.
pub const CLOSED_PORT: u16 = 82;
/// The service's ports in a configuration file.
pub const PORTS_TOML: &str = "ports = [80, \"81/udp\", \"82/udp\"]";

/// A survey makes at least this many connections, and gives up after the second number.
const SURVEY_CONNECTIONS: [usize; 2] = [12, 257];

/// How packets reach the machines, as in IPVS.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// DNAT and SNAT.
    Masquerade,
    /// DNAT, with the balancer as the machines' default route.
    Gateway,
    /// Direct routing.
    Direct,
}

impl Mode {
    /// The keys of a service in this mode.
    pub const fn keys(self) -> &'static str {
        match self {
            Self::Masquerade => "masquerade = true",
            Self::Gateway => "",
            Self::Direct => "forwarding = \"direct\"",
        }
    }

    /// Configures the machines of the LAN and starts their servers, which have their indexes as
    /// numbers. In gateway mode they route through the host with the number `balancer`.
    pub fn prepare(self, lan: &BalancedLan, balancer: u8) {
        for (index, machine) in (0..).zip(&lan.machines) {
            let mut addresses = Site::Lan.addresses(FIRST_MACHINE + index).to_vec();
            match self {
                Self::Masquerade => {}
                Self::Gateway => balanced_lan::route_through(machine, balancer).unwrap(),
                Self::Direct => {
                    balanced_lan::hold_vips(machine).unwrap();
                    addresses.extend(vips());
                }
            }
            serve_machine(machine, index.into(), &addresses);
        }
    }
}

/// The IPv4 and the IPv6 VIP.
pub fn vips() -> [IpAddr; 2] {
    Site::Lan.addresses(VIP)
}

/// Both addresses of the machines with these indexes.
pub fn machine_addresses(indexes: impl IntoIterator<Item = u8>) -> Vec<IpAddr> {
    indexes.into_iter().flat_map(|index| Site::Lan.addresses(FIRST_MACHINE + index)).collect()
}

/// Starts the servers. UDP has a socket for each address, so that replies come from it.
pub fn serve_machine(machine: &impl Namespace, number: usize, addresses: &[IpAddr]) {
    serve(machine, TCP_PORT, number);
    for &address in addresses {
        serve_udp(machine.wait_for_udp_socket((address, UDP_PORT)), move |request, client| {
            let banner = format!("{number} {}", client.ip());
            Some(format!("{banner:length$}", length = request.len()).into())
        });
    }
}

/// The greetings of new TCP connections and UDP flows, which go on until `count` servers have
/// answered both.
#[track_caller]
pub fn survey(client: &impl Namespace, vip: IpAddr, count: usize) -> BTreeSet<Greeting> {
    let [mut tcp, mut udp] = [BTreeSet::new(), BTreeSet::new()];
    for round in 0..SURVEY_CONNECTIONS[1] {
        if round >= SURVEY_CONNECTIONS[0] && tcp.len().min(udp.len()) >= count {
            break;
        }
        tcp.insert(tcp_banner(client, (vip, TCP_PORT)));
        udp.insert(exchange_datagram(client, vip, 67));
    }
    assert_eq!(tcp, udp, "TCP and UDP to {vip}");
    tcp
}

/// Sends a datagram, and returns the greeting in a reply of the same length.
#[track_caller]
pub fn exchange_datagram(client: &impl Namespace, vip: IpAddr, length: usize) -> Greeting {
    let socket = open_new_flow(client, vip);
    let mut bytes = vec![b' '; length];
    socket.send(&bytes).unwrap();
    let received = socket.recv(&mut bytes).map_err(|error| error.kind());
    assert_eq!(received, Ok(length), "a datagram from {} to {vip}", client.path());
    parse_banner(&bytes)
}

/// A socket whose port no earlier one had. The kernel picks ports at random, and a balancer would
/// continue the earlier flow, also on a drained backend.
fn open_new_flow(client: &impl Namespace, vip: IpAddr) -> UdpSocket {
    static USED_PORTS: Mutex<BTreeSet<u16>> = Mutex::new(BTreeSet::new());
    loop {
        let socket = client.connect_udp((vip, UDP_PORT).into(), TIMEOUT);
        if USED_PORTS.lock().unwrap().insert(socket.local_addr().unwrap().port()) {
            return socket;
        }
    }
}

/// Whether a backend's ICMP error for [`CLOSED_PORT`] reaches the client's socket.
pub fn gets_port_unreachable(client: &impl Namespace, vip: IpAddr) -> bool {
    // Linux limits the rate of ICMP errors.
    (0..TIMEOUT.as_secs()).any(|_| {
        let socket = client.connect_udp((vip, CLOSED_PORT).into(), Duration::from_secs(1));
        socket.send(b"?").unwrap();
        socket.recv(&mut [0]).is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused)
    })
}

/// Opens connections until the server of this number has one.
#[track_caller]
pub fn connect_to(client: &impl Namespace, vip: IpAddr, number: usize) -> TcpStream {
    let attempt = |_| {
        let mut stream = connect(client, (vip, TCP_PORT)).unwrap();
        (read_banner(&mut stream).0 == number).then_some(stream)
    };
    (0..SURVEY_CONNECTIONS[1]).find_map(attempt).expect("the server gets a connection")
}

/// Lowers the MTU of the router's routes to the far client, which still announces the MSS of 1500.
/// Large replies then pass only if the router's ICMP error reaches their backend.
pub fn narrow_far_path(lan: &BalancedLan) {
    for address in Site::FarClient.addresses(7) {
        lan.router.exec(&format!("ip route add {address} dev far mtu lock 1280"));
    }
}

/// Makes a machine drop all TCP and UDP, as if it had crashed.
pub fn silence(machine: &Container) {
    machine.drop_packets("input", "meta l4proto { tcp, udp }");
}
