//! Injects raw frames on a device through a packet socket.

use std::os::fd::AsFd;

use dataplane::offload::Offload;
use dataplane::port::af_packet::socket::{self, Options, Socket};
use dataplane::wire::vnet::Header;
use netdev::netlink::Netlink;
use netdev::netns::Netns;
use zerocopy::IntoBytes;

use crate::lab::bridge::index_of;
use crate::lab::{Error, Result};

/// Sends raw Ethernet frames on a device.
#[derive(Debug)]
pub struct Injector {
    socket: Socket,
}

impl Injector {
    /// Opens a device of a namespace.
    pub fn open(netns: &Netns, device: &str) -> Result<Self> {
        let open = || {
            let index = index_of(&mut Netlink::open()?, device)?;
            Ok::<_, Error>(socket::open(index, &Options::default())?)
        };
        let socket = netns.run(open)??.into_iter().next();
        let socket = socket.ok_or_else(|| Error::Unavailable("no packet socket".to_owned()))?;
        Ok(Self { socket })
    }

    /// Sends a frame on a best-effort basis.
    pub fn send(&self, frame: &[u8]) {
        let header = Header::from_offload(Offload::PLAIN, frame);
        // A failed send counts as a loss, which the receiver detects.
        let _ = rustix::io::write(self.socket.as_fd(), &[header.as_bytes(), frame].concat());
    }
}
