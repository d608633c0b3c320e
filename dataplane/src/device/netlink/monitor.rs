//! Netlink link events: devices of a namespace that were added, changed, removed or readdressed.

use std::collections::BTreeSet;
use std::os::fd::OwnedFd;

use netlink_packet_core::{NetlinkMessage, NetlinkPayload};
use netlink_packet_route::RouteNetlinkMessage;
use rustix::io::Errno;
use rustix::net::RecvFlags;

use super::{Error, RECEIVE_BYTES};
#[doc(hidden)]
pub use crate::released::device::netlink::monitor::*;

/// The groups that hear of links and of their addresses (`RTMGRP_LINK`, `RTMGRP_IPV4_IFADDR` and
/// `RTMGRP_IPV6_IFADDR`, `linux/rtnetlink.h`).
const LINKS: u32 = 1 | 0x10 | 0x100;

/// Hears of the devices of the namespace in which it was opened, wherever it is used.
#[derive(Debug)]
pub struct Monitor {
    socket: OwnedFd,
    buffer: Vec<u8>,
}

/// The link events since the last read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LinkEvents {
    /// These devices came, changed or went, or addresses of theirs did, by their indices; often none.
    Of(BTreeSet<u32>),
    /// There was more than could be kept: any device may have changed.
    OfAny,
}

impl LinkEvents {
    /// Whether a device may have changed.
    pub fn concern(&self, index: u32) -> bool {
        match self {
            Self::Of(devices) => devices.contains(&index),
            Self::OfAny => true,
        }
    }

    /// Whether nothing has happened.
    pub fn is_empty(&self) -> bool {
        matches!(self, Self::Of(devices) if devices.is_empty())
    }
}

impl Monitor {
    /// Listens in the calling thread's namespace from now on.
    ///
    /// # Errors
    /// [`Error::Open`].
    pub fn open() -> Result<Self, Error> {
        let socket = super::listen(LINKS)?;
        Ok(Self { socket, buffer: vec![0; RECEIVE_BYTES] })
    }

    /// What happened since the last call. It never waits.
    pub fn take(&mut self) -> LinkEvents {
        let mut devices = BTreeSet::new();
        loop {
            match rustix::net::recv(&self.socket, &mut self.buffer[..], RecvFlags::TRUNC) {
                Ok((_, received)) => match self.buffer.get(..received) {
                    Some(datagram) => devices.extend(indices(datagram)),
                    None => return LinkEvents::OfAny,
                },
                Err(Errno::AGAIN) => return LinkEvents::Of(devices),
                Err(Errno::INTR) => {}
                // ENOBUFS above all: messages are lost. What is left is read at the next call.
                Err(_) => return LinkEvents::OfAny,
            }
        }
    }
}

/// The devices that a datagram's messages are about.
fn indices(mut datagram: &[u8]) -> Vec<u32> {
    let mut found = Vec::new();
    while let Ok(message) = NetlinkMessage::<RouteNetlinkMessage>::deserialize(datagram) {
        use RouteNetlinkMessage::{DelAddress, DelLink, NewAddress, NewLink};
        if let NetlinkPayload::InnerMessage(inner) = &message.payload {
            match inner {
                NewLink(link) | DelLink(link) => found.push(link.header.index),
                NewAddress(address) | DelAddress(address) => found.push(address.header.index),
                _ => {}
            }
        }
        // Messages begin on 4 bytes (`NLMSG_ALIGN`).
        let length = usize::try_from(message.header.length).unwrap_or(usize::MAX);
        match datagram.get(length.next_multiple_of(4)..) {
            Some(rest) if length > 0 && !rest.is_empty() => datagram = rest,
            _ => break,
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use super::super::Netlink;
    use super::*;
    use crate::device::netns::tests::Guard;

    #[test]
    fn what_comes_changes_and_goes_is_heard_of() {
        let guard = Guard::new();
        let work = || {
            let (mut netlink, mut monitor) = (Netlink::open().unwrap(), Monitor::open().unwrap());
            assert!(monitor.take().is_empty());
            netlink.add_veth("a0", "a1", 3, None).unwrap();
            let link = |netlink: &mut Netlink, name| netlink.link(name).unwrap().unwrap();
            let [near, far] = ["a0", "a1"].map(|name| link(&mut netlink, name));
            assert_eq!((near.rx_queues, far.rx_queues), (3, 3));
            assert_eq!(monitor.take(), LinkEvents::Of([near.index, far.index].into()));
            netlink.set_mtu(near.index, 9000).unwrap();
            netlink.rename(near.index, "b0").unwrap();
            let news = monitor.take();
            assert!(news.concern(near.index) && !news.concern(far.index));
            netlink.delete(far.index).unwrap();
            assert_eq!(monitor.take(), LinkEvents::Of([near.index, far.index].into()));
            assert!(monitor.take().is_empty());
        };
        guard.netns.run(work).unwrap();
    }

    #[test]
    fn addresses_that_come_and_go_are_heard_of() {
        let guard = Guard::new();
        let work = || {
            let (mut netlink, mut monitor) = (Netlink::open().unwrap(), Monitor::open().unwrap());
            netlink.add_veth("a0", "a1", 1, None).unwrap();
            let index = netlink.link("a0").unwrap().unwrap().index;
            netlink.set_up(index).unwrap();
            monitor.take();
            // The kernel tells of IPv6 addresses some time later, when it has looked for duplicates.
            let mut next = |what: &str| {
                let deadline = Instant::now() + Duration::from_secs(10);
                while !monitor.take().concern(index) {
                    assert!(Instant::now() < deadline, "nothing was heard of {what}");
                    std::thread::yield_now();
                }
            };
            for address in ["192.0.2.67".parse().unwrap(), "2001:db8::67".parse().unwrap()] {
                netlink.add_address(index, (address, 24)).unwrap();
                next(&format!("{address}, which came"));
                netlink.remove_address(index, (address, 24)).unwrap();
                next(&format!("{address}, which went"));
            }
        };
        guard.netns.run(work).unwrap();
    }

    #[test]
    fn more_news_than_can_be_kept_are_about_any_device() {
        let guard = Guard::new();
        let work = || {
            let (mut netlink, mut monitor) = (Netlink::open().unwrap(), Monitor::open().unwrap());
            netlink.add_veth("a0", "a1", 1, None).unwrap();
            let index = netlink.link("a0").unwrap().unwrap().index;
            for mtu in 1000..2000 {
                netlink.set_mtu(index, mtu).unwrap();
            }
            assert_eq!(monitor.take(), LinkEvents::OfAny);
            while !monitor.take().is_empty() {}
            netlink.set_mtu(index, 68).unwrap();
            assert_eq!(monitor.take(), LinkEvents::Of([index].into()));
        };
        guard.netns.run(work).unwrap();
    }
}
