//! heddle's embedded DNS at 127.0.0.11:53 coexists with a container's own server on port 53.

use netdev::sk_lookup::Redirect;
use rustix::net::sockopt::{self, Timeout};
use rustix::net::{self, AddressFamily, SocketType};

use super::*;

/// The sockets of a DNS server on all addresses of container `a`.
struct Server(UdpSocket, TcpListener);

impl Server {
    fn bind(testbed: &Testbed, address: &str, reuse: bool) -> Self {
        let address: SocketAddr = address.parse().unwrap();
        let family = if address.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
        let bind = |kind| -> OwnedFd {
            let flags = net::SocketFlags::CLOEXEC;
            let socket = testbed.netns("a").inside(|| net::socket_with(family, kind, flags, None));
            sockopt::set_socket_reuseaddr(&socket, reuse).unwrap();
            sockopt::set_socket_timeout(&socket, Timeout::Recv, Some(QUERY_TIMEOUT)).unwrap();
            // Retries because, without `SO_REUSEADDR`, `bind` fails until heddle has closed its end
            // of the last query's connection.
            eventually("the port is free", || net::bind(&socket, &address).ok());
            socket
        };
        let listener = bind(SocketType::STREAM);
        net::listen(&listener, 8).unwrap();
        Self(bind(SocketType::DGRAM).into(), listener.into())
    }

    /// Sends a datagram and opens a connection from `client` to port 53 of `ip`, and asserts that
    /// this server receives both.
    fn assert_reached(&self, testbed: &Testbed, client: &str, ip: IpAddr) {
        let (netns, address) = (testbed.netns(client), SocketAddr::new(ip, 53));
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

    fn assert_coexists(&self, testbed: &Testbed) {
        assert_resolves(testbed);
        self.assert_reached(testbed, "a", Ipv4Addr::LOCALHOST.into());
        self.assert_reached(testbed, "b", testbed.address("a", V4));
    }
}

fn assert_resolves(testbed: &Testbed) {
    wait_until_served(testbed, 2);
    let expected = Some(testbed.address("b", V4).to_string());
    assert_eq!(resolve_udp(testbed.netns("a"), EMBEDDED_DNS, "b.").unwrap(), expected);
    assert_eq!(
        resolve_tcp(&mut connect(testbed.netns("a"), EMBEDDED_DNS), "b.").unwrap(),
        expected
    );
}

#[test]
fn a_container_can_bind_port_53_on_all_addresses() {
    let testbed = Testbed::start(Plan::pair(""));
    wait_until_served(&testbed, 2);
    // heddle closes this connection first, which must not leave the port in use.
    let mut stream = connect(testbed.netns("a"), EMBEDDED_DNS);
    stream.write_all(&[0, 1, 0]).unwrap();
    assert_eq!(stream.read(&mut [0]).unwrap_err().kind(), ErrorKind::ConnectionReset);
    for reuse in [false, true] {
        Server::bind(&testbed, "0.0.0.0:53", reuse).assert_coexists(&testbed);
        Server::bind(&testbed, "[::]:53", reuse).assert_coexists(&testbed);
    }
}

#[test]
fn embedded_dns_and_a_container_server_coexist_across_restarts() {
    let mut testbed = Testbed::prepare(Plan::pair(""));
    let server = Server::bind(&testbed, "[::]:53", false);
    testbed.launch_and_wait();
    server.assert_coexists(&testbed);
    for exit in [Exit::Killed, Exit::Stopped] {
        testbed.restart(exit);
        testbed.wait_until_running();
        server.assert_coexists(&testbed);
    }
    testbed.upgrade(&[]).unwrap();
    server.assert_coexists(&testbed);
}

/// A process without the `sk_lookup` program binds 127.0.0.11:53, and holds it during a handoff.
#[test]
fn dns_works_while_a_previous_heddle_process_still_holds_port_53() {
    let mut testbed = Testbed::prepare(Plan::pair(""));
    let _previous_sockets = Server::bind(&testbed, "127.0.0.11:53", false);
    testbed.launch_and_wait();
    assert_resolves(&testbed);
}

#[test]
fn the_dns_socket_redirect_is_removed_with_the_endpoint() {
    let mut testbed = Testbed::start(Plan::new().network("web", "").port("b", "").port("a", ""));
    let server = Server::bind(&testbed, "0.0.0.0:53", false);
    server.assert_coexists(&testbed);
    let socket = testbed.netns("a").bind_udp("0.0.0.0:0");
    testbed.reload(Plan::new().network("web", "").port("b", ""));
    wait_until_served(&testbed, 1);
    socket.send_to(&query("b."), EMBEDDED_DNS).unwrap();
    server.0.recv(&mut [0; 512]).unwrap();
}

/// Simulates a kernel without `sk_lookup` by filling the namespace's limit of 64 attached programs.
#[test]
fn without_sk_lookup_heddle_binds_port_53() {
    let mut testbed = Testbed::prepare(Plan::pair(""));
    let server = Server::bind(&testbed, "127.0.0.1:5300", false);
    let address = "127.0.0.1:5301".parse().unwrap();
    let attach =
        |_| Redirect::attach(testbed.netns("a"), address, server.0.as_fd(), server.1.as_fd());
    let _programs: Vec<Redirect> = (0..64).map(attach).map(Result::unwrap).collect();
    testbed.launch_and_wait();
    assert_resolves(&testbed);
    let result = testbed.netns("a").run(|| UdpSocket::bind("0.0.0.0:53")).unwrap();
    assert_eq!(result.unwrap_err().kind(), ErrorKind::AddrInUse);
    eventually("a warning", || testbed.switch().log_tail().find("sk_lookup"));
}

#[test]
fn heddle_brings_the_loopback_device_up_for_dns() {
    let mut testbed = Testbed::prepare(Plan::pair(""));
    testbed.container("a").netlink(|netlink| netlink.set_down(1)).unwrap();
    testbed.launch_and_wait();
    assert_resolves(&testbed);
}
