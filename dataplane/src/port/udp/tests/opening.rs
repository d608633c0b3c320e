//! Binding the UDP port, and conflicts over it.

use std::net::UdpSocket;
use std::process::Command;
use std::time::Instant;

use rustix::io::Errno;
use rustix::net::RecvFlags;

use super::socket::Error;
use super::*;

fn run(guard: &Guard, command: &str) {
    let mut words = command.split(' ');
    let program = words.next().unwrap();
    let status = guard.netns.run(|| Command::new(program).args(words).status().unwrap()).unwrap();
    assert!(status.success(), "{command}");
}

/// Opens a port that was just closed. A forked child of another test may hold the socket until it
/// calls exec.
fn open_again(guard: &Guard, options: &Options) -> Vec<Sockets> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        match open(guard, options) {
            Err(Error::Taken(_)) if Instant::now() < deadline => std::thread::yield_now(),
            result => return result.unwrap(),
        }
    }
}

#[test]
fn open_fails_if_a_kernel_vxlan_device_has_the_port() {
    for address in LOOPBACK {
        let guard = Guard::new();
        let options = Options::on(address, PORT);
        run(&guard, &format!("ip link add vx type vxlan id 7 dstport 4789 local {address} dev lo"));
        run(&guard, "ip link set vx up");
        let error = open(&guard, &options).unwrap_err();
        assert_eq!(error, Error::Taken(SocketAddr::new(address, PORT)));
        let text = format!("UDP port 4789 of {address} is taken: by a VXLAN device of the kernel");
        assert!(error.to_string().starts_with(&text));
        run(&guard, "ip link delete vx");
        open_again(&guard, &options);
    }
}

#[test]
fn open_fails_if_the_port_is_bound_even_with_reuseport() {
    let guard = Guard::new();
    let options = Options { workers: 3, ..Options::on(LOOPBACK[0], PORT) };
    let expected = Error::Taken(SocketAddr::new(LOOPBACK[0], PORT));
    let blocker = guard.netns.run(|| UdpSocket::bind(("0.0.0.0", PORT)).unwrap()).unwrap();
    assert_eq!(open(&guard, &options).unwrap_err(), expected);
    drop(blocker);
    let sockets = open_again(&guard, &options);
    assert_eq!((sockets.len(), sockets[0].sending.len()), (3, 8));
    assert_eq!(open(&guard, &options).unwrap_err(), expected);
    // The same port is free on another address, and in the other family.
    open(&guard, &Options::on("127.0.0.2".parse().unwrap(), PORT)).unwrap();
    open(&guard, &Options::on(LOOPBACK[1], PORT)).unwrap();
    drop(sockets);
    open_again(&guard, &options);
}

#[test]
fn open_rejects_a_foreign_address_and_zero_sockets() {
    let guard = Guard::new();
    for address in ["192.0.2.1", "2001:db8::1"] {
        let address: IpAddr = address.parse().unwrap();
        let error = open(&guard, &Options::on(address, PORT)).unwrap_err();
        assert_eq!(error, Error::NoAddress(address));
    }
    let no_senders = Options { sending: 0, ..Options::on(LOOPBACK[0], PORT) };
    assert_eq!(open(&guard, &no_senders).unwrap_err(), Error::None { workers: 1, sending: 0 });
}

#[test]
fn transmit_sockets_receive_nothing() {
    let guard = Guard::new();
    let sockets = open(&guard, &Options::on(LOOPBACK[0], PORT)).unwrap().remove(0);
    let peer = guard.netns.run(|| UdpSocket::bind((LOOPBACK[0], 0)).unwrap()).unwrap();
    let receive = |socket| rustix::net::recv(socket, &mut [0; 8][..], RecvFlags::empty());
    for socket in &sockets.sending {
        let sender = UdpSocket::from(socket.try_clone().unwrap());
        peer.send_to(&[7], sender.local_addr().unwrap()).unwrap();
        assert_eq!(receive(socket).unwrap_err(), Errno::AGAIN);
    }
    peer.send_to(&[7], sockets.local).unwrap();
    assert!(receive(&sockets.receiving).is_ok());
}
