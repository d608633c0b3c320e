//! Tests of next-hop resolution against a mock kernel.

mod host;
mod random;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use dataplane::ids::{MacAddr, PortId};
use netdev::netlink::neighbor::Resolution;
use netdev::netlink::paths::{Changes, RouteEvents};
use netdev::netlink::route::{NextHop, NextHopState, NoRoute, Route};
use netdev::netlink::{Error, Link};
use netdev::testing::parse_ip as ip;

use super::{Hop, Kernel, NextHopError, NextHopResolver, PeerRoute, address_range};

const ETH0: u32 = 2;
const ETH1: u32 = 3;
const LOCAL_MAC: MacAddr = MacAddr([2, 0, 0, 0, 0, 1]);

#[derive(Default, Clone)]
struct MockKernel {
    links: BTreeMap<u32, Link>,
    routes: BTreeMap<IpAddr, Result<Route, NoRoute>>,
    neighbors: BTreeMap<IpAddr, Resolution>,
    managed_neighbors: BTreeSet<(u32, IpAddr)>,
    /// The number of requests that the mock still answers before it starts to time out.
    remaining_requests: Option<usize>,
    route_lookups: usize,
    neighbor_lookups: usize,
}

impl MockKernel {
    fn new() -> Self {
        let mut kernel = Self::default();
        kernel.set_link(ETH0, "eth0", true);
        kernel.set_link(ETH1, "eth1", true);
        kernel
    }

    fn set_link(&mut self, index: u32, name: &str, carrier: bool) {
        let (name, mac) = (name.to_owned(), LOCAL_MAC);
        self.links.insert(index, Link { index, name, mac, up: true, carrier, ..Link::default() });
    }

    fn add_route(&mut self, to: &str, hops: &[(u32, Option<&str>)]) {
        let to_next_hop = |&(device, gateway): &(u32, Option<&str>)| NextHop {
            device,
            gateway: gateway.map(ip),
            weight: 1,
            state: NextHopState::Usable,
        };
        let hops = hops.iter().map(to_next_hop).collect();
        self.routes.insert(ip(to), Ok(Route { hops, ..Route::default() }));
    }

    fn add_neighbor(&mut self, neighbor: &str, last_octet: u8) {
        self.neighbors.insert(ip(neighbor), Resolution::At(mac(last_octet)));
    }

    fn count_request(&mut self) -> Result<(), Error> {
        if self.remaining_requests == Some(0) {
            let (device, source) = ("anything".to_owned(), std::io::ErrorKind::WouldBlock.into());
            return Err(Error::NoAnswer { operation: "ask", device, source });
        }
        self.remaining_requests = self.remaining_requests.map(|count| count - 1);
        Ok(())
    }
}

impl Kernel for MockKernel {
    fn links(&mut self) -> Result<Vec<Link>, Error> {
        self.count_request()?;
        Ok(self.links.values().cloned().collect())
    }

    fn link_at(&mut self, index: u32) -> Result<Option<Link>, Error> {
        self.count_request()?;
        Ok(self.links.get(&index).cloned())
    }

    fn route(&mut self, to: IpAddr, from: Option<IpAddr>) -> Result<Result<Route, NoRoute>, Error> {
        self.count_request()?;
        assert!(from.is_none_or(|from| from.is_ipv4() == to.is_ipv4()));
        self.route_lookups += 1;
        Ok(self.routes.get(&to).cloned().unwrap_or(Err(NoRoute::NoRoute)))
    }

    fn keep(&mut self, device: u32, address: IpAddr) -> Result<Resolution, Error> {
        self.count_request()?;
        self.neighbor_lookups += 1;
        self.managed_neighbors.insert((device, address));
        Ok(self.neighbors.get(&address).copied().unwrap_or(Resolution::Pending))
    }

    fn release(&mut self, device: u32, address: IpAddr) -> Result<(), Error> {
        self.count_request()?;
        self.managed_neighbors.remove(&(device, address));
        Ok(())
    }

    fn kept(&mut self, device: u32) -> Result<Vec<IpAddr>, Error> {
        self.count_request()?;
        let on_device = self.managed_neighbors.iter().filter(|(index, _)| *index == device);
        Ok(on_device.map(|(_, address)| *address).collect())
    }
}

fn mac(last_octet: u8) -> MacAddr {
    MacAddr([2, 0, 0, 0, 1, last_octet])
}

fn resolver() -> NextHopResolver {
    NextHopResolver::new("eth0".to_owned(), vec![ip("192.0.2.100"), ip("2001:db8::100")])
}

/// The expected route through next hops whose MAC addresses end in these bytes.
fn via(macs: &[u8]) -> PeerRoute {
    let to_hop = |last_octet: &u8| Hop { source_mac: LOCAL_MAC, destination_mac: mac(*last_octet) };
    Ok(macs.iter().map(to_hop).collect())
}

fn error_messages(updates: Vec<(PortId, PeerRoute)>) -> Vec<(u16, String)> {
    updates.into_iter().map(|(id, route)| (id.0, route.unwrap_err().to_string())).collect()
}

fn route_events(change: impl FnOnce(&mut Changes)) -> RouteEvents {
    let mut changes = Changes::default();
    change(&mut changes);
    RouteEvents::Of(changes)
}

fn neighbor_event(address: &str) -> RouteEvents {
    route_events(|changes| changes.neighbors.extend([(ETH0, ip(address))]))
}

#[test]
fn next_hop_is_the_peer_itself_if_on_link_and_otherwise_its_gateways() {
    let (mut kernel, mut resolver) = (MockKernel::new(), resolver());
    kernel.add_route("192.0.2.1", &[(ETH0, None)]);
    kernel.add_route("2001:db8:1::1", &[(ETH0, Some("2001:db8::3")), (ETH0, Some("2001:db8::2"))]);
    kernel.add_route("198.51.100.1", &[(ETH1, Some("203.0.113.1")), (ETH0, Some("2001:db8::2"))]);
    for (address, last_octet) in [("192.0.2.1", 1), ("2001:db8::2", 2), ("2001:db8::3", 3)] {
        kernel.add_neighbor(address, last_octet);
    }
    for (id, address) in [(7, "192.0.2.1"), (8, "2001:db8:1::1"), (9, "198.51.100.1")] {
        resolver.set(PortId(id), ip(address));
    }
    let updates = resolver.tend(&mut kernel).unwrap();
    let expected = [(PortId(7), via(&[1])), (PortId(8), via(&[2, 3])), (PortId(9), via(&[2]))];
    assert_eq!(updates, expected);
    let gateways = ["192.0.2.1", "2001:db8::2", "2001:db8::3"];
    assert_eq!(kernel.managed_neighbors, gateways.map(|gateway| (ETH0, ip(gateway))).into());
    // Without events there are no lookups and no changes.
    kernel.remaining_requests = Some(0);
    assert_eq!(resolver.tend(&mut kernel).unwrap(), []);
    kernel.remaining_requests = None;
    resolver.clear(&mut kernel).unwrap();
    assert!(kernel.managed_neighbors.is_empty());
}

#[test]
fn unreachable_peer_reports_the_reason() {
    let (mut kernel, mut resolver) = (MockKernel::new(), resolver());
    (1..=5).for_each(|id| resolver.set(PortId(id), ip(&format!("192.0.2.{id}"))));
    kernel.routes.insert(ip("192.0.2.2"), Err(NoRoute::Blackhole));
    kernel.add_route("192.0.2.3", &[(ETH1, None)]);
    kernel.add_route("192.0.2.4", &[(ETH0, Some("192.0.2.9"))]);
    kernel.neighbors.insert(ip("192.0.2.9"), Resolution::Silent);
    kernel.add_route("192.0.2.5", &[(ETH0, None)]);
    let updates = error_messages(resolver.tend(&mut kernel).unwrap());
    let expected = [
        "there is no route",
        "its route is a blackhole",
        "the route uses another device, eth1",
        "next hop 192.0.2.9 does not answer",
        "next hop 192.0.2.5 is not resolved yet",
    ];
    assert_eq!(updates, (1..).zip(expected.map(str::to_owned)).collect::<Vec<_>>());
    // The kernel's retry of a failed neighbour is not reported.
    kernel.neighbors.insert(ip("192.0.2.9"), Resolution::Pending);
    resolver.hear(&neighbor_event("192.0.2.9"));
    assert_eq!(resolver.tend(&mut kernel).unwrap(), []);
    kernel.add_neighbor("192.0.2.9", 9);
    resolver.hear(&neighbor_event("192.0.2.9"));
    assert_eq!(resolver.tend(&mut kernel).unwrap(), [(PortId(4), via(&[9]))]);
    // The device disappears.
    kernel.links.remove(&ETH0);
    resolver.hear(&route_events(|changes| changes.links.extend([ETH0])));
    let updates = error_messages(resolver.tend(&mut kernel).unwrap());
    assert_eq!(updates.len(), 5);
    assert!(updates.iter().all(|(_, message)| message == "there is no device eth0"), "{updates:?}");
}

#[test]
fn changing_a_peer_address_replaces_its_managed_neighbour_entry() {
    let (mut kernel, mut resolver) = (MockKernel::new(), resolver());
    for (address, last_octet) in [("192.0.2.1", 1), ("192.0.2.2", 2)] {
        kernel.add_route(address, &[(ETH0, None)]);
        kernel.add_neighbor(address, last_octet);
    }
    resolver.set(PortId(1), ip("192.0.2.1"));
    assert_eq!(resolver.tend(&mut kernel).unwrap(), [(PortId(1), via(&[1]))]);
    resolver.set(PortId(1), ip("192.0.2.1"));
    assert_eq!(resolver.tend(&mut kernel).unwrap(), []);
    resolver.set(PortId(1), ip("192.0.2.2"));
    assert_eq!(resolver.tend(&mut kernel).unwrap(), [(PortId(1), via(&[2]))]);
    assert_eq!(kernel.managed_neighbors, [(ETH0, ip("192.0.2.2"))].into());
    resolver.remove(PortId(1));
    assert_eq!(resolver.tend(&mut kernel).unwrap(), []);
    assert!(kernel.managed_neighbors.is_empty());
}

#[test]
fn managed_neighbours_of_a_previous_process_are_adopted_or_released() {
    let mut kernel = MockKernel::new();
    kernel.add_route("192.0.2.1", &[(ETH0, None)]);
    kernel.managed_neighbors =
        [(ETH0, ip("192.0.2.1")), (ETH0, ip("192.0.2.2")), (ETH1, ip("192.0.2.3"))].into();
    let mut resolver = resolver();
    resolver.set(PortId(1), ip("192.0.2.1"));
    resolver.tend(&mut kernel).unwrap();
    assert_eq!(kernel.managed_neighbors, [(ETH0, ip("192.0.2.1")), (ETH1, ip("192.0.2.3"))].into());
}

#[test]
fn each_peer_route_and_each_gateway_is_looked_up_only_once() {
    let (mut kernel, mut resolver) = (MockKernel::new(), resolver());
    kernel.add_neighbor("192.0.2.1", 1);
    for id in 1..=2000 {
        let address = format!("198.51.{}.{}", id / 250, id % 250);
        kernel.add_route(&address, &[(ETH0, Some("192.0.2.1"))]);
        resolver.set(PortId(id), ip(&address));
    }
    assert_eq!(resolver.tend(&mut kernel).unwrap().len(), 2000);
    assert_eq!((kernel.route_lookups, kernel.neighbor_lookups), (2000, 1));
    // A new route causes one lookup for each peer in its prefix.
    let new_route = route_events(|changes| changes.routes.extend([(ip("198.51.3.7"), 24)]));
    resolver.hear(&new_route);
    resolver.hear(&new_route);
    assert_eq!(resolver.tend(&mut kernel).unwrap(), []);
    assert_eq!((kernel.route_lookups, kernel.neighbor_lookups), (2250, 1));
    // A gateway's new MAC address changes all routes with one lookup.
    kernel.add_neighbor("192.0.2.1", 2);
    resolver.hear(&neighbor_event("192.0.2.1"));
    let updates = resolver.tend(&mut kernel).unwrap();
    assert!(updates.len() == 2000 && updates.iter().all(|(_, route)| *route == via(&[2])));
    assert_eq!((kernel.route_lookups, kernel.neighbor_lookups), (2250, 2));
    // A new device causes no lookups; a loss of carrier does.
    for (carrier, lookups) in [(true, 2250), (false, 4250)] {
        kernel.set_link(9, "eth9", carrier);
        resolver.hear(&route_events(|changes| changes.links.extend([9])));
        assert_eq!(resolver.tend(&mut kernel).unwrap(), []);
        assert_eq!(kernel.route_lookups, lookups);
    }
}

#[test]
fn address_range_of_a_prefix_spans_its_first_and_last_address() {
    let range_of = |text: &str, length| address_range((ip(text), length));
    assert_eq!(range_of("192.0.2.77", 24), (ip("192.0.2.0"), ip("192.0.2.255")));
    assert_eq!(range_of("192.0.2.77", 32), (ip("192.0.2.77"), ip("192.0.2.77")));
    assert_eq!(range_of("192.0.2.77", 255), (ip("192.0.2.77"), ip("192.0.2.77")));
    assert_eq!(range_of("0.0.0.0", 0), (ip("0.0.0.0"), ip("255.255.255.255")));
    assert_eq!(range_of("2001:db8::1", 127), (ip("2001:db8::"), ip("2001:db8::1")));
    let last_address = ip("ffff:ffff:ffff:ffff:ffff:ffff:ffff:ffff");
    assert_eq!(range_of("2001:db8::1", 0), (ip("::"), last_address));
    assert_eq!(range_of("2001:db8::1", 128), (ip("2001:db8::1"), ip("2001:db8::1")));
}
