//! Strangers who send a manager whatever they like.

use std::io::{ErrorKind, Read, Write};
use std::net::{Ipv4Addr, TcpStream, UdpSocket};

use super::*;
use crate::cluster::line::STRANGERS;

#[test]
fn strangers_get_little_room_and_keep_nobody_out() {
    let [mut first, second] = [1, 2].map(Host::start);
    first.found(16);
    let to = first.own(16).address;
    let datagrams = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    // Half of them talk nonsense, the others begin the longest record of a handshake and never end it.
    let stranger = |number: usize| {
        let mut stream = TcpStream::connect(to).unwrap();
        let said = [&[0x43; 257][..], &[0x16, 3, 1, 0x40, 0, 1]][number % 2];
        stream.write_all(said).unwrap();
        stream.set_nonblocking(true).unwrap();
        for length in 0..67 {
            datagrams.send_to(&[0x43; 1_500][..length * 22], to).unwrap();
        }
        stream
    };
    let streams: Vec<_> = (0..4 * STRANGERS + 1).map(stranger).collect();
    second.join(16, first.token(Role::Worker), &first).unwrap();
    // The manager has met all of them before the one who has joined.
    let is_kept = |mut stream: &TcpStream| {
        let end = stream.read_to_end(&mut Vec::new());
        end.is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
    };
    let kept = streams.iter().filter(|stream| is_kept(stream)).count();
    assert!(kept <= STRANGERS, "{kept} connections");
    first.waits("datagrams are counted", |host| host.refused > 0);
    first.waits("the other one answers", |host| {
        host.liveness.get(&HostId(2)) == Some(&Liveness::Alive)
    });
}
