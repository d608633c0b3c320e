//! 127.0.0.11:53 and a container's own use of port 53.

use std::io::{ErrorKind, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::os::fd::{AsFd, OwnedFd};

use dataplane::device::sk_lookup::Redirect;
use rustix::net::{self, AddressFamily, SocketType, sockopt};
use tests::{End, Family, PATIENCE, Plan, World, eventually};

use super::{LOOPBACK, TIMEOUT, connect, query, resolve_tcp, resolve_udp, wait_until_served};

/// The sockets of a DNS server on all addresses of container `a`.
struct Server(UdpSocket, TcpListener);

impl Server {
    fn bind(world: &World, address: &str, reuse: bool) -> Self {
        let address: SocketAddr = address.parse().unwrap();
        let family = if address.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
        let bind = |kind| -> OwnedFd {
            let open = || net::socket_with(family, kind, net::SocketFlags::CLOEXEC, None);
            let socket = world.netns("a").run(open).unwrap().unwrap();
            sockopt::set_socket_reuseaddr(&socket, reuse).unwrap();
            sockopt::set_socket_timeout(&socket, sockopt::Timeout::Recv, Some(TIMEOUT)).unwrap();
            // Without `reuse`, heddle must first have closed its end of the last query's connection.
            eventually("the port is free", PATIENCE, || net::bind(&socket, &address).ok());
            socket
        };
        let listener = bind(SocketType::STREAM);
        net::listen(&listener, 8).unwrap();
        Self(bind(SocketType::DGRAM).into(), listener.into())
    }

    /// Checks that the next datagram and connection that arrive are those from `client` to `ip`.
    fn assert_reached(&self, world: &World, client: &str, ip: std::net::IpAddr) {
        let (netns, address) = (world.netns(client), SocketAddr::new(ip, 53));
        let socket = netns.run(|| UdpSocket::bind("0.0.0.0:0")).unwrap().unwrap();
        socket.send_to(client.as_bytes(), address).unwrap();
        let mut bytes = [0; 512];
        let length = self.0.recv(&mut bytes).unwrap();
        assert_eq!(&bytes[..length], client.as_bytes());
        let stream = connect(netns, address);
        let (accepted, from) = self.1.accept().unwrap();
        assert_eq!(from.port(), stream.local_addr().unwrap().port());
        // Leaves no TIME_WAIT on port 53.
        sockopt::set_socket_linger(&accepted, Some(std::time::Duration::ZERO)).unwrap();
    }

    fn assert_coexists(&self, world: &World) {
        assert_resolves(world);
        self.assert_reached(world, "a", Ipv4Addr::LOCALHOST.into());
        self.assert_reached(world, "b", world.plan().address("a", Family::V4));
    }
}

fn assert_resolves(world: &World) {
    wait_until_served(world, 2);
    let expected = Some(world.plan().address("b", Family::V4).to_string());
    assert_eq!(resolve_udp(world.netns("a"), LOOPBACK, "b.").unwrap(), expected);
    assert_eq!(resolve_tcp(&mut connect(world.netns("a"), LOOPBACK), "b.").unwrap(), expected);
}

fn launch(world: &mut World) {
    world.launch();
    world.wait_until_running();
}

#[test]
fn a_server_binds_all_addresses() {
    let world = World::start(Plan::pair(""));
    wait_until_served(&world, 2);
    // heddle closes this connection first, which must not leave the port in use.
    let mut stream = connect(world.netns("a"), LOOPBACK);
    stream.write_all(&[0, 1, 0]).unwrap();
    assert_eq!(stream.read(&mut [0]).unwrap_err().kind(), ErrorKind::ConnectionReset);
    for (address, reuse) in
        [("0.0.0.0:53", false), ("[::]:53", false), ("0.0.0.0:53", true), ("[::]:53", true)]
    {
        Server::bind(&world, address, reuse).assert_coexists(&world);
    }
}

#[test]
fn both_work_after_restarts_and_upgrades() {
    let mut world = World::prepare(Plan::pair(""));
    let server = Server::bind(&world, "[::]:53", false);
    launch(&mut world);
    server.assert_coexists(&world);
    for end in [End::Killed, End::Stopped] {
        world.restart(end);
        world.wait_until_running();
        server.assert_coexists(&world);
    }
    world.upgrade(&[]).unwrap();
    server.assert_coexists(&world);
}

/// Earlier releases bind 127.0.0.11:53, and still have it while their successor starts.
#[test]
fn the_sockets_of_a_previous_process_are_overridden() {
    let mut world = World::prepare(Plan::pair(""));
    let _previous = Server::bind(&world, "127.0.0.11:53", false);
    launch(&mut world);
    assert_resolves(&world);
}

#[test]
fn the_redirect_is_removed_with_the_endpoint() {
    let mut world = World::start(Plan::new().network("web", "").port("b", "").port("a", ""));
    let server = Server::bind(&world, "0.0.0.0:53", false);
    server.assert_coexists(&world);
    let socket = world.netns("a").run(|| UdpSocket::bind("0.0.0.0:0")).unwrap().unwrap();
    world.reload(Plan::new().network("web", "").port("b", ""));
    wait_until_served(&world, 1);
    socket.send_to(&query("b."), LOOPBACK).unwrap();
    server.0.recv(&mut [0; 512]).unwrap();
}

/// The kernel refuses a 65th program in a namespace, which stands in for a kernel without support.
#[test]
fn without_sk_lookup_the_port_is_bound() {
    let mut world = World::prepare(Plan::pair(""));
    let other = Server::bind(&world, "127.0.0.1:5300", false);
    let address = "127.0.0.1:5301".parse().unwrap();
    let attach = |_| Redirect::attach(world.netns("a"), address, other.0.as_fd(), other.1.as_fd());
    let _programs: Vec<Redirect> = (0..64).map(attach).map(Result::unwrap).collect();
    launch(&mut world);
    assert_resolves(&world);
    let bound = world.netns("a").run(|| UdpSocket::bind("0.0.0.0:53")).unwrap();
    assert_eq!(bound.unwrap_err().kind(), ErrorKind::AddrInUse);
    eventually("a warning", PATIENCE, || world.switch().log_tail().find("sk_lookup"));
}

#[test]
fn the_loopback_device_is_set_up() {
    let mut world = World::prepare(Plan::pair(""));
    world.container("a").netlink(|netlink| netlink.set_down(1)).unwrap();
    launch(&mut world);
    assert_resolves(&world);
}
