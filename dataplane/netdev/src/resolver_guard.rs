//! Keeps a container from Docker Engine's resolver, which listens on random ports of 127.0.0.11
//! (`dataplane/xdp/resolver.c`).
//!
//! The program recognises heddle's socket by its cookie: with Docker's default capabilities, a
//! container can forge addresses, ports, marks and user IDs. It stays attached when heddle exits.

use std::os::fd::{AsFd, BorrowedFd};

use aya::include_bytes_aligned;

use super::bpf::Object;
use super::netlink::Netlink;
pub use super::tc::Error;

static BPF_OBJECT: &[u8] = include_bytes_aligned!("../../xdp/resolver.o");
const PROGRAM_NAME: &str = "heddle_resolver";
const LOOPBACK_INDEX: u32 = 1;
const HANDLE: u32 = 53;

/// Lets only `socket` send to the ports of 127.0.0.11 other than 53, in the namespace of `netlink`.
pub fn attach(netlink: &mut Netlink, socket: BorrowedFd<'_>) -> Result<(), Error> {
    let cookie = rustix::net::sockopt::socket_cookie(socket)?;
    let program = Object::with_entries(BPF_OBJECT, &[(cookie, 0_u32)])?.load(PROGRAM_NAME, &[]);
    let program = program.map_err(|error| error.source)?;
    Ok(netlink.set_last_classifier(
        (LOOPBACK_INDEX, false),
        HANDLE,
        program.as_fd(),
        PROGRAM_NAME,
    )?)
}

/// Removes the program, if it is attached.
pub fn detach(netlink: &mut Netlink) -> Result<(), Error> {
    Ok(netlink.remove_last_classifiers(LOOPBACK_INDEX, HANDLE)?)
}
