//! Delivers UDP and TCP for one IPv4 address and port to sockets that are bound elsewhere, with a BPF
//! `sk_lookup` program (Linux 5.9, `Documentation/bpf/prog_sk_lookup.rst`).
//!
//! The port stays free for other sockets. Packets are not rewritten, so the namespace's firewall
//! sees the original port, and the program does not run for established connections.

use std::io;
use std::net::SocketAddrV4;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use super::netns::Netns;
use crate::bpf::{
    self, Assembler, EXIT, Instruction, JUMP_IF_EQUAL, MOVE, MOVE_CONSTANT, ProgramType, R0, R1,
};
use crate::wire::protocol;

/// An attached program. The kernel removes it when this value is dropped or the process ends.
#[derive(Debug)]
pub struct Redirect {
    _link: OwnedFd,
}

impl Redirect {
    /// Delivers what arrives for `address` in `netns` to a bound UDP socket and a listening TCP
    /// socket of that namespace. This overrides sockets bound to the port, and earlier redirects.
    ///
    /// Accepted connections have `address` as their local address. Datagrams sent through `udp` do
    /// not: they have the port that it is bound to.
    ///
    /// # Errors
    ///
    /// Those of bpf(2): the kernel lacks the feature, the caller lacks privileges, or the namespace
    /// has 64 programs.
    pub fn attach(
        netns: &Netns,
        address: SocketAddrV4,
        udp: BorrowedFd<'_>,
        tcp: BorrowedFd<'_>,
    ) -> io::Result<Self> {
        let sockets = bpf::socket_map(&[(protocol::UDP.into(), udp), (protocol::TCP.into(), tcp)])?;
        let code = program(address, sockets.as_fd());
        let program = bpf::load(ProgramType::SkLookup, "heddle_lookup", &code)?;
        Ok(Self { _link: bpf::link_sk_lookup(program.as_fd(), netns.as_fd())? })
    }
}

/// If the destination is `address`, assigns `sockets[protocol]`.
fn program(address: SocketAddrV4, sockets: BorrowedFd<'_>) -> Vec<Instruction> {
    let mut code = Assembler::new();
    code.push(MOVE, CONTEXT, R1, 0);
    let conditions = [
        (LOCAL_PORT, address.port().into()),
        (FAMILY, libc::AF_INET),
        (LOCAL_IP4, i32::from_ne_bytes(address.ip().octets())),
    ];
    for (field, value) in conditions {
        code.load_word(CONTEXT, field);
        code.jump(JUMP_IF_WORD_DIFFERS, value, Pass);
    }

    code.load_word(CONTEXT, PROTOCOL);
    code.store_word(FRAME, KEY);
    code.load_map(R1, sockets);
    code.push(MOVE, R2, FRAME, 0);
    code.push(ADD_CONSTANT, R2, 0, KEY.into());
    code.push(CALL, 0, 0, MAP_LOOKUP_ELEM);
    code.jump(JUMP_IF_EQUAL, 0, Pass);

    code.push(MOVE, SOCKET, R0, 0);
    code.push(MOVE, R1, CONTEXT, 0);
    code.push(MOVE, R2, SOCKET, 0);
    code.push(MOVE_CONSTANT, R3, 0, SK_LOOKUP_F_REPLACE);
    code.push(CALL, 0, 0, SK_ASSIGN);
    code.push(MOVE, R1, SOCKET, 0);
    code.push(CALL, 0, 0, SK_RELEASE);

    code.here(Pass);
    code.push(MOVE_CONSTANT, R0, 0, SK_PASS);
    code.push(EXIT, 0, 0, 0);
    code.finish()
}

/// The label of the program's end.
#[derive(PartialEq)]
struct Pass;

const R2: u8 = 2;
const R3: u8 = 3;
const CONTEXT: u8 = 6;
const SOCKET: u8 = 7;
const FRAME: u8 = 10;
/// Offset of the map key from the frame pointer.
const KEY: i16 = -4;

// Operations, helper functions and their constants (`linux/bpf.h`).
const ADD_CONSTANT: u8 = 0x07;
const JUMP_IF_WORD_DIFFERS: u8 = 0x56;
const CALL: u8 = 0x85;
const MAP_LOOKUP_ELEM: i32 = 1;
const SK_RELEASE: i32 = 86;
const SK_ASSIGN: i32 = 124;
const SK_LOOKUP_F_REPLACE: i32 = 1;
const SK_PASS: i32 = 1;

// Offsets in `struct bpf_sk_lookup`. The address is in network order, the rest in host order.
const FAMILY: i16 = 8;
const PROTOCOL: i16 = 12;
const LOCAL_IP4: i16 = 40;
const LOCAL_PORT: i16 = 60;
