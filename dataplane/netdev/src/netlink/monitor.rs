//! Netlink link events: devices of a namespace that were added, changed, removed or readdressed.

use std::collections::BTreeSet;

use netlink_packet_core::NetlinkPayload;
use netlink_packet_route::RouteNetlinkMessage;
use rustix::io::Errno;
use rustix::net::RecvFlags;
use rustix::net::netlink::SocketAddrNetlink;

use super::{Error, Netlink, decode_messages};

/// The multicast groups for link and address events (`RTMGRP_LINK`, `RTMGRP_IPV4_IFADDR` and
/// `RTMGRP_IPV6_IFADDR`, `linux/rtnetlink.h`).
const LINK_GROUPS: u32 = 1 | 0x10 | 0x100;

/// The maximum number of datagrams read per call, so that the call returns even if events arrive
/// faster than they are read.
const MAX_DATAGRAMS: usize = 4096;

/// A subscription to the link events of the namespace in which it was opened.
#[derive(Debug)]
pub struct Monitor(Netlink);

/// The link events since the last read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LinkEvents {
    /// The indices of the devices that were added, changed or removed, or whose addresses changed.
    Of(BTreeSet<u32>),
    /// Events were lost: any device may have changed.
    OfAny,
}

impl LinkEvents {
    /// Whether the device with this index may have changed.
    pub fn concern(&self, index: u32) -> bool {
        match self {
            Self::Of(devices) => devices.contains(&index),
            Self::OfAny => true,
        }
    }

    /// Whether there were no events.
    pub fn is_empty(&self) -> bool {
        matches!(self, Self::Of(devices) if devices.is_empty())
    }
}

impl std::os::fd::AsRawFd for Monitor {
    fn as_raw_fd(&self) -> std::os::fd::RawFd {
        self.0.socket.as_raw_fd()
    }
}

impl Monitor {
    /// Subscribes in the calling thread's namespace.
    pub fn open() -> Result<Self, Error> {
        let netlink = Netlink::subscribe(LINK_GROUPS)?;
        rustix::io::ioctl_fionbio(&netlink.socket, true)
            .map_err(|errno| Error::Open(errno.into()))?;
        Ok(Self(netlink))
    }

    /// Takes the events since the last call, without blocking.
    pub fn take(&mut self) -> LinkEvents {
        use RouteNetlinkMessage::{DelAddress, DelLink, NewAddress, NewLink};
        let mut devices = BTreeSet::new();
        let is_complete = self.0.read_events(|datagram| {
            for message in decode_messages(datagram).flatten() {
                let NetlinkPayload::InnerMessage(event) = message.payload else { continue };
                devices.extend(match event {
                    NewLink(link) | DelLink(link) => Some(link.header.index),
                    NewAddress(address) | DelAddress(address) => Some(address.header.index),
                    _ => None,
                });
            }
        });
        if is_complete { LinkEvents::Of(devices) } else { LinkEvents::OfAny }
    }
}

impl Netlink {
    /// Opens an rtnetlink socket that is subscribed to the multicast groups in the bit mask
    /// `groups`.
    pub(super) fn subscribe(groups: u32) -> Result<Self, Error> {
        let netlink = Self::open()?;
        let result = rustix::net::bind(&netlink.socket, &SocketAddrNetlink::new(0, groups));
        result.map(|()| netlink).map_err(|errno| Error::Open(errno.into()))
    }

    /// Passes the datagrams that have arrived to `read`, without waiting. Returns false if events
    /// were lost.
    pub(super) fn read_events(&mut self, mut read: impl FnMut(&[u8])) -> bool {
        let flags = RecvFlags::TRUNC | RecvFlags::DONTWAIT;
        for _ in 0..MAX_DATAGRAMS {
            match rustix::net::recv(&self.socket, &mut self.buffer[..], flags) {
                Ok((_, length)) if length <= self.buffer.len() => read(&self.buffer[..length]),
                Err(Errno::AGAIN) => break,
                Err(Errno::INTR) => {}
                // Events were lost, usually to a buffer overflow (ENOBUFS). The next call reads the
                // remaining ones.
                _ => return false,
            }
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{TempNetns, parse_ip, wait_until};

    #[test]
    fn added_changed_and_deleted_links_are_reported() {
        crate::require_root!();
        TempNetns::create().with_netlink(|netlink| {
            let mut monitor = Monitor::open().unwrap();
            assert!(monitor.take().is_empty());
            netlink.add_veth("a0", "a1", 3, None).unwrap();
            let [near, far] = ["a0", "a1"].map(|name| netlink.expect_link(name));
            assert_eq!((near.rx_queues, far.rx_queues), (3, 3));
            assert_eq!(monitor.take(), LinkEvents::Of([near.index, far.index].into()));
            netlink.set_mtu(near.index, 9000).unwrap();
            netlink.rename(near.index, "b0").unwrap();
            let events = monitor.take();
            assert!(events.concern(near.index) && !events.concern(far.index));
            netlink.delete(far.index).unwrap();
            assert_eq!(monitor.take(), LinkEvents::Of([near.index, far.index].into()));
            assert!(monitor.take().is_empty());
        });
    }

    #[test]
    fn added_and_removed_addresses_are_reported() {
        crate::require_root!();
        TempNetns::create().with_netlink(|netlink| {
            let mut monitor = Monitor::open().unwrap();
            let index = netlink.add_veth_pair();
            netlink.set_up(index).unwrap();
            monitor.take();
            // The kernel reports IPv6 addresses later, after duplicate address detection.
            for address in ["192.0.2.67", "2001:db8::67"].map(parse_ip) {
                netlink.add_address(index, (address, 24)).unwrap();
                wait_until(&format!("{address} is added"), || monitor.take().concern(index));
                netlink.remove_address(index, (address, 24)).unwrap();
                wait_until(&format!("{address} is removed"), || monitor.take().concern(index));
            }
        });
    }

    #[test]
    fn netlink_overflow_marks_all_links_as_changed() {
        crate::require_root!();
        TempNetns::create().with_netlink(|netlink| {
            let mut monitor = Monitor::open().unwrap();
            let index = netlink.add_veth_pair();
            for mtu in 1000..2000 {
                netlink.set_mtu(index, mtu).unwrap();
            }
            assert_eq!(monitor.take(), LinkEvents::OfAny);
            while !monitor.take().is_empty() {}
            netlink.set_mtu(index, 68).unwrap();
            assert_eq!(monitor.take(), LinkEvents::Of([index].into()));
        });
    }
}
