//! heddle's embedded DNS at 127.0.0.11:53 coexists with a container's own server on port 53.

use netdev::sk_lookup::Redirect;
use rustix::net::sockopt::{self, Timeout};
use rustix::net::{self, AddressFamily, SocketType};

use super::*;

/// The sockets of a DNS server on all addresses of container `a`.
struct Server(UdpSocket, TcpListener);

impl Server {
    fn bind(bed: &Testbed, address: &str, reuse: bool) -> Self {
        let address: SocketAddr = address.parse().unwrap();
        let family = if address.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
        let bind = |kind| -> OwnedFd {
            let flags = net::SocketFlags::CLOEXEC;
            let socket = bed.netns("a").inside(|| net::socket_with(family, kind, flags, None));
            sockopt::set_socket_reuseaddr(&socket, reuse).unwrap();
            sockopt::set_socket_timeout(&socket, Timeout::Recv, Some(QUERY_TIMEOUT)).unwrap();
            // Retries because, without `SO_REUSEADDR`, `bind` fails until heddle has closed its end of the last query's connection.
            eventually("the port is free", || net::bind(&socket, &address).ok());
            socket
        };
        let listener = bind(SocketType::STREAM);
        net::listen(&listener, 8).unwrap();
        Self(bind(SocketType::DGRAM).into(), listener.into())
    }

    /// Sends a datagram and opens a connection from `client` to port 53 of `ip`, and asserts that this server receives both.
    fn assert_reached(&self, bed: &Testbed, client: &str, ip: IpAddr) {
        let (netns, address) = (bed.netns(client), SocketAddr::new(ip, 53));
        let socket = netns.bind_udp("0.0.0.0:0");
        socket.send_to(client.as_bytes(), address).unwrap();
        let mut bytes = [0; 512];
        let length = self.0.recv(&mut bytes).unwrap();
        assert_eq!(&bytes[..length], client.as_bytes());
        let stream = connect(netns, address);
        let (connection, from) = self.1.accept().unwrap();
        assert_eq!(from.port(), stream.local_addr().unwrap().port());
        // Closes with a reset, so that no TIME_WAIT socket remains on port 53.
        sockopt::set_socket_linger(&connection, Some(Duration::ZERO)).unwrap();
    }

    fn assert_coexists(&self, bed: &Testbed) {
        assert_resolves(bed);
        self.assert_reached(bed, "a", Ipv4Addr::LOCALHOST.into());
        self.assert_reached(bed, "b", bed.address("a", V4));
    }
}

fn assert_resolves(bed: &Testbed) {
    wait_until_served(bed, 2);
    let expected = Some(bed.address("b", V4).to_string());
    assert_eq!(resolve_udp(bed.netns("a"), EMBEDDED_DNS, "b.").unwrap(), expected);
    assert_eq!(resolve_tcp(&mut connect(bed.netns("a"), EMBEDDED_DNS), "b.").unwrap(), expected);
}

#[test]
fn a_container_can_bind_port_53_on_all_addresses() {
    let bed = Testbed::start(Plan::pair(""));
    wait_until_served(&bed, 2);
    // heddle closes this connection first, which must not leave the port in use.
    let mut stream = connect(bed.netns("a"), EMBEDDED_DNS);
    stream.write_all(&[0, 1, 0]).unwrap();
    assert_eq!(stream.read(&mut [0]).unwrap_err().kind(), ErrorKind::ConnectionReset);
    for reuse in [false, true] {
        Server::bind(&bed, "0.0.0.0:53", reuse).assert_coexists(&bed);
        Server::bind(&bed, "[::]:53", reuse).assert_coexists(&bed);
    }
}

#[test]
fn embedded_dns_and_a_container_server_coexist_across_restarts() {
    let mut bed = Testbed::prepare(Plan::pair(""));
    let server = Server::bind(&bed, "[::]:53", false);
    bed.launch_and_wait();
    server.assert_coexists(&bed);
    for exit in [Exit::Killed, Exit::Stopped] {
        bed.restart(exit);
        bed.wait_until_running();
        server.assert_coexists(&bed);
    }
    bed.upgrade(&[]).unwrap();
    server.assert_coexists(&bed);
}

/// Earlier releases bind 127.0.0.11:53, and still hold it while the new process starts.
#[test]
fn dns_works_while_a_previous_heddle_process_still_holds_port_53() {
    let mut bed = Testbed::prepare(Plan::pair(""));
    let _previous_sockets = Server::bind(&bed, "127.0.0.11:53", false);
    bed.launch_and_wait();
    assert_resolves(&bed);
}

#[test]
fn the_dns_socket_redirect_is_removed_with_the_endpoint() {
    let mut bed = Testbed::start(Plan::new().network("web", "").port("b", "").port("a", ""));
    let server = Server::bind(&bed, "0.0.0.0:53", false);
    server.assert_coexists(&bed);
    let socket = bed.netns("a").bind_udp("0.0.0.0:0");
    bed.reload(Plan::new().network("web", "").port("b", ""));
    wait_until_served(&bed, 1);
    socket.send_to(&query("b."), EMBEDDED_DNS).unwrap();
    server.0.recv(&mut [0; 512]).unwrap();
}

/// Simulates a kernel without `sk_lookup` by filling the namespace's limit of 64 attached programs.
#[test]
fn without_sk_lookup_heddle_binds_port_53() {
    let mut bed = Testbed::prepare(Plan::pair(""));
    let server = Server::bind(&bed, "127.0.0.1:5300", false);
    let address = "127.0.0.1:5301".parse().unwrap();
    let attach = |_| Redirect::attach(bed.netns("a"), address, server.0.as_fd(), server.1.as_fd());
    let _programs: Vec<Redirect> = (0..64).map(attach).map(Result::unwrap).collect();
    bed.launch_and_wait();
    assert_resolves(&bed);
    let result = bed.netns("a").run(|| UdpSocket::bind("0.0.0.0:53")).unwrap();
    assert_eq!(result.unwrap_err().kind(), ErrorKind::AddrInUse);
    eventually("a warning", || bed.switch().log_tail().find("sk_lookup"));
}

#[test]
fn heddle_brings_the_loopback_device_up_for_dns() {
    let mut bed = Testbed::prepare(Plan::pair(""));
    bed.container("a").netlink(|netlink| netlink.set_down(1)).unwrap();
    bed.launch_and_wait();
    assert_resolves(&bed);
}
