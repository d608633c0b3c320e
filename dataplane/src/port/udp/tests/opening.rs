//! Binding the UDP port, and conflicts over it.

use std::net::UdpSocket;
use std::time::Instant;

use rustix::io::Errno;
use rustix::net::RecvFlags;

use super::socket::Error;
use super::*;

/// Reopens a UDP port that was just closed, with retries: a forked child of another test may hold
/// the socket until it calls exec.
fn reopen(namespace: &TempNetns, options: &Options) -> Vec<Sockets> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        match open(namespace, options) {
            Err(Error::Taken(_)) if Instant::now() < deadline => std::thread::yield_now(),
            result => return result.unwrap(),
        }
    }
}

#[test]
fn open_fails_if_a_kernel_vxlan_device_has_the_port() {
    netdev::require_root!();
    for address in LOOPBACK {
        let namespace = TempNetns::create();
        let options = Options::on(address, PORT);
        namespace.ip(&format!("link add vx type vxlan id 7 dstport 4789 local {address} dev lo"));
        namespace.ip("link set vx up");
        let error = open(&namespace, &options).unwrap_err();
        assert_eq!(error, Error::Taken(SocketAddr::new(address, PORT)));
        let text = format!("UDP port 4789 of {address} is taken: by a VXLAN device of the kernel");
        assert!(error.to_string().starts_with(&text));
        namespace.ip("link delete vx");
        reopen(&namespace, &options);
    }
}

#[test]
fn open_fails_if_the_port_is_bound_even_with_reuseport() {
    netdev::require_root!();
    let namespace = TempNetns::create();
    let options = Options { workers: 3, ..Options::on(LOOPBACK[0], PORT) };
    let expected = Error::Taken(SocketAddr::new(LOOPBACK[0], PORT));
    let other_socket = namespace.run(|| UdpSocket::bind(("0.0.0.0", PORT))).unwrap();
    assert_eq!(open(&namespace, &options).unwrap_err(), expected);
    drop(other_socket);
    let sockets = reopen(&namespace, &options);
    assert_eq!((sockets.len(), sockets[0].send_fds.len()), (3, 8));
    assert_eq!(open(&namespace, &options).unwrap_err(), expected);
    // The same port can still be opened on another address, and for the other IP version.
    open(&namespace, &Options::on("127.0.0.2".parse().unwrap(), PORT)).unwrap();
    open(&namespace, &Options::on(LOOPBACK[1], PORT)).unwrap();
    drop(sockets);
    reopen(&namespace, &options);
}

#[test]
fn open_rejects_a_non_local_address_or_a_socket_count_of_zero() {
    netdev::require_root!();
    let namespace = TempNetns::create();
    for address in ["192.0.2.1", "2001:db8::1"] {
        let address: IpAddr = address.parse().unwrap();
        let error = open(&namespace, &Options::on(address, PORT)).unwrap_err();
        assert_eq!(error, Error::NoAddress(address));
    }
    let no_senders = Options { sending: 0, ..Options::on(LOOPBACK[0], PORT) };
    assert_eq!(open(&namespace, &no_senders).unwrap_err(), Error::None { workers: 1, sending: 0 });
}

#[test]
fn transmit_sockets_receive_nothing() {
    netdev::require_root!();
    let namespace = TempNetns::create();
    let sockets = open(&namespace, &Options::on(LOOPBACK[0], PORT)).unwrap().remove(0);
    let peer = namespace.run(|| UdpSocket::bind((LOOPBACK[0], 0))).unwrap();
    let try_recv = |socket| rustix::net::recv(socket, &mut [0; 8][..], RecvFlags::empty());
    for socket in &sockets.send_fds {
        let sender = UdpSocket::from(socket.try_clone().unwrap());
        peer.send_to(&[7], sender.local_addr().unwrap()).unwrap();
        assert_eq!(try_recv(socket).unwrap_err(), Errno::AGAIN);
    }
    peer.send_to(&[7], sockets.local).unwrap();
    assert!(try_recv(&sockets.receive_fd).is_ok());
}
