//! Netlink events that can change a next hop: routes, rules, neighbours, devices, addresses.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::os::fd::{AsFd, BorrowedFd};

use netlink_packet_core::NetlinkPayload;
use netlink_packet_route::route::{RouteAttribute, RouteMessage};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};

use super::address::{Prefix, default_prefix};
use super::{Error, Netlink, decode_messages, neighbor, route};
use crate::sockopt::set_receive_buffer;

/// The multicast groups (`enum rtnetlink_groups`, `linux/rtnetlink.h`): links, neighbours;
/// addresses, routes and rules for IPv4 and IPv6; next-hop objects.
const RTNL_GROUPS: [u32; 9] = [1, 3, 5, 7, 8, 9, 11, 19, 32];

/// The socket's receive buffer size, including the kernel's overhead: enough for a few thousand
/// events.
const RECV_BUFFER_BYTES: usize = 4 << 20;

/// A subscription to the routing events of the namespace in which it was opened.
#[derive(Debug)]
pub struct Monitor(Netlink);

/// The routing events since the last read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RouteEvents {
    /// The changes, which may be empty.
    Of(Changes),
    /// Events were lost: anything may have changed.
    OfAny,
}

/// The objects that have changed.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Changes {
    /// The indices of devices that were added, changed or removed.
    pub links: BTreeSet<u32>,
    /// Changed neighbour entries, by device index and address.
    pub neighbors: BTreeSet<(u32, IpAddr)>,
    /// Prefixes whose routes have changed.
    pub routes: BTreeSet<Prefix>,
    /// Whether any route may have changed: after a change of a rule or a next-hop object, or the
    /// removal of an address, which deletes its routes without events.
    pub any_route: bool,
}

impl RouteEvents {
    /// Whether there were no events.
    pub fn is_empty(&self) -> bool {
        matches!(self, Self::Of(changes) if *changes == Changes::default())
    }
}

impl Monitor {
    /// Subscribes in the calling thread's namespace.
    pub fn open() -> Result<Self, Error> {
        let groups = RTNL_GROUPS.iter().fold(0, |groups, group| groups | 1 << (group - 1));
        let netlink = Netlink::subscribe(groups)?;
        let result = set_receive_buffer(&netlink.socket, RECV_BUFFER_BYTES);
        result.map(|()| Self(netlink)).map_err(|error| Error::Open(error.into()))
    }

    /// Takes the events since the last call, without blocking. A large backlog takes several calls.
    pub fn take(&mut self) -> RouteEvents {
        let mut changes = Changes::default();
        let is_complete = self.0.read_events(|datagram| changes.record_events(datagram));
        if is_complete { RouteEvents::Of(changes) } else { RouteEvents::OfAny }
    }
}

impl AsFd for Monitor {
    /// The netlink socket, which becomes readable when events are pending.
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.socket.as_fd()
    }
}

impl Changes {
    /// Records the changes in a netlink datagram. A message that cannot be decoded or has an unknown
    /// type, such as `RTM_NEWNEXTHOP`, marks every route as possibly changed.
    fn record_events(&mut self, datagram: &[u8]) {
        for message in decode_messages(datagram) {
            match message {
                Ok(message) => self.record_event(message.payload),
                Err(_) => self.any_route = true,
            }
        }
    }

    fn record_event(&mut self, payload: NetlinkPayload<RouteNetlinkMessage>) {
        use RouteNetlinkMessage::*;
        let NetlinkPayload::InnerMessage(message) = payload else { return };
        match message {
            NewLink(link) | DelLink(link) => {
                self.links.insert(link.header.index);
            }
            NewNeighbour(entry) | DelNeighbour(entry) => {
                let neighbor = neighbor::destination(&entry);
                self.neighbors.extend(neighbor.map(|address| (entry.header.ifindex, address)));
            }
            NewRoute(route) | DelRoute(route) => match prefix(&route) {
                Some(prefix) => drop(self.routes.insert(prefix)),
                None => self.any_route = true,
            },
            NewRule(_) | DelRule(_) | DelAddress(_) | Other(_) => self.any_route = true,
            _ => {}
        }
    }
}

pub(super) fn prefix(route: &RouteMessage) -> Option<Prefix> {
    let length = route.header.destination_prefix_length;
    let destination = route.attributes.iter().find_map(|attribute| match attribute {
        RouteAttribute::Destination(address) => route::to_ip_addr(address),
        _ => None,
    });
    match (destination, length, route.header.address_family) {
        (None, 0, AddressFamily::Inet) => Some(default_prefix(false)),
        (None, 0, AddressFamily::Inet6) => Some(default_prefix(true)),
        (destination, length, _) => destination.map(|address| (address, length)),
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;
    use crate::testing::{host_with_veth, parse_ip};

    fn take_changes(monitor: &mut Monitor) -> Changes {
        match monitor.take() {
            RouteEvents::Of(changes) => changes,
            RouteEvents::OfAny => panic!("events were lost"),
        }
    }

    #[test]
    fn route_rule_neighbour_and_link_changes_are_reported() {
        crate::require_root!();
        let (namespace, index) = host_with_veth();
        let mut monitor = namespace.run(Monitor::open).unwrap();
        for (arguments, prefix) in [
            ("route add 198.51.100.0/24 via 192.0.2.2", ("198.51.100.0", 24)),
            ("route del 198.51.100.0/24", ("198.51.100.0", 24)),
            ("route add default via 192.0.2.2", ("0.0.0.0", 0)),
            ("-6 route add 2001:db8:1::/64 via 2001:db8::2", ("2001:db8:1::", 64)),
            ("-6 route add default via 2001:db8::2", ("::", 0)),
        ] {
            namespace.ip(arguments);
            let routes = take_changes(&mut monitor).routes;
            assert!(routes.contains(&(parse_ip(prefix.0), prefix.1)), "{arguments}: {routes:?}");
        }
        namespace.ip("neigh add 192.0.2.3 lladdr 02:00:00:00:00:03 dev a0");
        let neighbor = (index, parse_ip("192.0.2.3"));
        assert!(take_changes(&mut monitor).neighbors.contains(&neighbor));
        namespace.ip("neigh del 192.0.2.3 dev a0");
        assert!(take_changes(&mut monitor).neighbors.contains(&neighbor));
        for arguments in [
            "rule add from 192.0.2.1 table 67",
            "rule del from 192.0.2.1 table 67",
            "nexthop add id 67 via 192.0.2.2 dev a0",
            "nexthop del id 67",
            "address del 192.0.2.1/24 dev a0",
        ] {
            namespace.ip(arguments);
            assert!(take_changes(&mut monitor).any_route, "{arguments}");
        }
        namespace.ip("link set a0 mtu 9000");
        assert!(take_changes(&mut monitor).links.contains(&index));
        namespace.ip("link del a0");
        assert!(take_changes(&mut monitor).links.contains(&index));
    }

    #[test]
    fn netlink_overflow_marks_all_routes_as_changed() {
        crate::require_root!();
        let (namespace, index) = host_with_veth();
        namespace.with_netlink(|netlink| {
            let mut monitor = Monitor::open().unwrap();
            for mtu in (1000..9000).cycle().take(16_000) {
                netlink.set_mtu(index, mtu).unwrap();
            }
            let mut event_batches = (0..100).map(|_| monitor.take());
            assert!(event_batches.any(|events| events == RouteEvents::OfAny));
            while !monitor.take().is_empty() {}
            netlink.set_mtu(index, 9999).unwrap();
            assert!(take_changes(&mut monitor).links.contains(&index));
        });
    }

    /// Generates a netlink message of a subscribed type, with arbitrary content.
    fn any_message() -> impl Strategy<Value = Vec<u8>> {
        let kind = prop_oneof![0u16..120, 16..34u16, 103..107u16];
        let contents = prop_oneof![vec(any::<u8>(), 0..67), vec(0..9u8, 0..257)];
        (kind, contents, -20..20i32).prop_map(|(kind, content, length_error)| {
            let length = i32::try_from(content.len() + 16).unwrap();
            let length = if length_error.abs() < 5 { length + length_error } else { length };
            [&length.to_ne_bytes()[..], &kind.to_ne_bytes(), &[0; 10], &content].concat()
        })
    }

    proptest! {
        #[test]
        fn arbitrary_event_datagrams_are_parsed_safely(messages in vec(any_message(), 0..9)) {
            let mut changes = Changes::default();
            let datagram = messages.concat();
            changes.record_events(&datagram);
            let change_count = changes.links.len() + changes.neighbors.len() + changes.routes.len();
            prop_assert!(change_count <= datagram.len() / 16);
        }
    }
}
