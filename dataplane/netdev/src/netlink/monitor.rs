//! Netlink events about the devices of a namespace: those that were added, changed, removed or
//! readdressed, and those that have lost a tc filter or a route.

use std::collections::BTreeSet;

use libc::sock_filter;
use netlink_packet_core::NetlinkPayload;
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::route::RouteAttribute;
use netlink_packet_route::tc::TcHandle;
use rustix::io::Errno;
use rustix::net::RecvFlags;
use rustix::net::netlink::SocketAddrNetlink;

use super::{Error, Netlink, decode_messages};
use crate::sockopt::attach_filter;

const GROUPS: i32 = libc::RTMGRP_LINK
    | libc::RTMGRP_TC
    | libc::RTMGRP_IPV4_IFADDR
    | libc::RTMGRP_IPV6_IFADDR
    | libc::RTMGRP_IPV4_ROUTE
    | libc::RTMGRP_IPV6_ROUTE;

/// The maximum number of datagrams read per call, so that the call returns even if events arrive
/// faster than they are read.
const MAX_DATAGRAMS: usize = 4096;

/// A subscription to the events of the namespace in which it was opened.
#[derive(Debug)]
pub struct Monitor(Netlink);

/// The events since the last read.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Events {
    /// The devices that were added, changed or removed, or whose addresses changed.
    pub links: LinkEvents,
    /// The devices that have lost a tc filter, or their `clsact` qdisc with all filters.
    pub filters: LinkEvents,
    /// The devices that have lost a route of the protocol `static` or `kernel`; 0 for a route
    /// without a device. The kernel does not report the IPv4 routes that it deletes itself.
    pub routes: LinkEvents,
}

/// The devices that have had one kind of event.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LinkEvents {
    /// Their indices.
    Of(BTreeSet<u32>),
    /// Events were lost: any device may have changed.
    OfAny,
}

impl Events {
    /// Any device may have changed, but none is known to have lost a filter or a route.
    pub fn of_any_link() -> Self {
        Self { links: LinkEvents::OfAny, ..Self::default() }
    }

    /// Whether the device with this index may have had an event of any kind.
    pub fn concern(&self, index: u32) -> bool {
        self.kinds().iter().any(|events| events.concern(index))
    }

    /// Whether there were no events.
    pub fn is_empty(&self) -> bool {
        self.kinds().iter().all(|events| events.is_empty())
    }

    const fn kinds(&self) -> [&LinkEvents; 3] {
        [&self.links, &self.filters, &self.routes]
    }

    fn record(&mut self, event: RouteNetlinkMessage) {
        use RouteNetlinkMessage::*;
        let (devices, index) = match event {
            NewLink(link) | DelLink(link) => (&mut self.links, link.header.index),
            NewAddress(address) | DelAddress(address) => (&mut self.links, address.header.index),
            DelQdisc(qdisc) if qdisc.header.parent != TcHandle::CLSACT => return,
            DelQdisc(tc) | DelFilter(tc) => (&mut self.filters, tc.header.index.cast_unsigned()),
            DelRoute(route) => {
                let device = route.attributes.iter().find_map(|attribute| match attribute {
                    RouteAttribute::Oif(index) => Some(*index),
                    _ => None,
                });
                (&mut self.routes, device.unwrap_or(0))
            }
            _ => return,
        };
        if let LinkEvents::Of(devices) = devices {
            devices.insert(index);
        }
    }
}

impl Default for LinkEvents {
    fn default() -> Self {
        Self::Of(BTreeSet::new())
    }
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

impl std::os::fd::AsFd for Monitor {
    fn as_fd(&self) -> std::os::fd::BorrowedFd<'_> {
        self.0.socket.as_fd()
    }
}

impl Monitor {
    /// Subscribes in the calling thread's namespace.
    pub fn open() -> Result<Self, Error> {
        let netlink = Netlink::subscribe(GROUPS.cast_unsigned())?;
        attach_filter(&netlink.socket, &event_filter())
            .and_then(|()| rustix::io::ioctl_fionbio(&netlink.socket, true))
            .map_err(|errno| Error::Open(errno.into()))?;
        Ok(Self(netlink))
    }

    /// Takes the events since the last call, without blocking.
    pub fn take(&mut self) -> Events {
        use LinkEvents::OfAny;
        let mut events = Events::default();
        let is_complete = self.0.read_events(|datagram| {
            for message in decode_messages(datagram).flatten() {
                if let NetlinkPayload::InnerMessage(event) = message.payload {
                    events.record(event);
                }
            }
        });
        if is_complete { events } else { Events { links: OfAny, filters: OfAny, routes: OfAny } }
    }
}

/// A socket filter that discards new routes, qdiscs and filters, and all routes of routing daemons.
/// Those can change faster than the socket is read.
fn event_filter() -> [sock_filter; 10] {
    // The opcodes of `linux/bpf_common.h`.
    const LOAD_HALF_WORD: u16 = 0x28;
    const LOAD_BYTE: u16 = 0x30;
    const JUMP_IF_EQUAL: u16 = 0x15;
    const RETURN: u16 = 0x06;
    // The offsets of `nlmsg_type` and `rtm_protocol`.
    const TYPE: u32 = 4;
    const PROTOCOL: u32 = 21;
    let statement = |code, k| sock_filter { code, jt: 0, jf: 0, k };
    let jump = |k: u16, jt, jf| sock_filter { code: JUMP_IF_EQUAL, jt, jf, k: k.into() };
    [
        // A load is big-endian, and netlink has the host's byte order.
        statement(LOAD_HALF_WORD, TYPE),
        jump(libc::RTM_NEWROUTE.to_be(), 7, 0),
        jump(libc::RTM_NEWQDISC.to_be(), 6, 0),
        jump(libc::RTM_NEWTFILTER.to_be(), 5, 0),
        jump(libc::RTM_DELROUTE.to_be(), 0, 3),
        statement(LOAD_BYTE, PROTOCOL),
        jump(libc::RTPROT_KERNEL.into(), 1, 0),
        jump(libc::RTPROT_STATIC.into(), 0, 1),
        statement(RETURN, u32::MAX),
        statement(RETURN, 0),
    ]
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
    use crate::testing::{TempNetns, host_with_veth, parse_ip, wait_until};

    #[test]
    fn added_changed_and_deleted_links_are_reported() {
        crate::require_root!();
        TempNetns::create().with_netlink(|netlink| {
            let mut monitor = Monitor::open().unwrap();
            assert!(monitor.take().is_empty());
            netlink.add_veth("a0", "a1", 3, None).unwrap();
            let [near, far] = ["a0", "a1"].map(|name| netlink.expect_link(name));
            assert_eq!((near.rx_queues, far.rx_queues), (3, 3));
            assert_eq!(monitor.take().links, LinkEvents::Of([near.index, far.index].into()));
            netlink.set_mtu(near.index, 9000).unwrap();
            netlink.rename(near.index, "b0").unwrap();
            let events = monitor.take();
            assert!(events.concern(near.index) && !events.concern(far.index));
            netlink.delete(far.index).unwrap();
            assert_eq!(monitor.take().links, LinkEvents::Of([near.index, far.index].into()));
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
                wait_until(&format!("{address} is added"), || monitor.take().links.concern(index));
                netlink.remove_address(index, (address, 24)).unwrap();
                wait_until(&format!("{address} is removed"), || {
                    monitor.take().links.concern(index)
                });
            }
        });
    }

    #[test]
    fn removed_filters_are_reported_and_added_ones_are_not() {
        crate::require_root!();
        TempNetns::create().with_netlink(|netlink| {
            let index = netlink.add_veth_pair();
            let mut monitor = Monitor::open().unwrap();
            for _ in 0..2 {
                crate::isolate::attach(netlink, index, 67).unwrap();
            }
            netlink.add_queue(index).unwrap();
            netlink.remove_queue(index).unwrap();
            assert!(monitor.take().filters.is_empty());
            netlink.remove_classifiers(index, 67).unwrap();
            assert_eq!(monitor.take().filters, LinkEvents::Of([index].into()));
        });
    }

    #[test]
    fn removed_routes_are_reported_except_those_of_routing_daemons() {
        crate::require_root!();
        let (namespace, index) = host_with_veth();
        let mut monitor = namespace.run(Monitor::open).unwrap();
        for (route, devices) in [
            ("198.51.100.0/24 dev a0 proto static", vec![index]),
            ("2001:db8:1::/64 dev a0 proto kernel", vec![index]),
            ("unreachable 198.51.100.0/24 proto kernel", vec![0]),
            ("198.51.100.0/24 dev a0 proto bgp", vec![]),
        ] {
            namespace.ip(&format!("route add {route}"));
            assert!(monitor.take().routes.is_empty(), "{route}");
            namespace.ip(&format!("route del {route}"));
            assert_eq!(monitor.take().routes, LinkEvents::Of(BTreeSet::from_iter(devices)));
        }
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
            assert_eq!(monitor.take().links, LinkEvents::OfAny);
            while !monitor.take().is_empty() {}
            netlink.set_mtu(index, 68).unwrap();
            assert_eq!(monitor.take().links, LinkEvents::Of([index].into()));
        });
    }
}
