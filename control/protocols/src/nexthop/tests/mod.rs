//! Tests of next-hop resolution against a mock kernel.

mod host;
mod random;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use dataplane::device::netlink::neighbor::Resolution;
use dataplane::device::netlink::paths::{Changes, RouteEvents};
use dataplane::device::netlink::route::{NextHop, NextHopState, NoRoute, Route};
use dataplane::device::netlink::{Error, Link};
use dataplane::ids::{MacAddr, PortId};

use super::{Hop, Kernel, NextHopError, NextHopResolver, PeerRoute, span};

/// The underlay's device, and another one.
const ETH0: u32 = 2;
const ETH1: u32 = 3;
const OWN: MacAddr = MacAddr([2, 0, 0, 0, 0, 1]);

/// A kernel that answers what the test wants, and counts.
#[derive(Default, Clone)]
struct Fake {
    links: BTreeMap<u32, Link>,
    routes: BTreeMap<IpAddr, Result<Route, NoRoute>>,
    answers: BTreeMap<IpAddr, Resolution>,
    kept: BTreeSet<(u32, IpAddr)>,
    /// How many questions it answers before it falls silent.
    patience: Option<usize>,
    asked_routes: usize,
    asked_neighbors: usize,
}

impl Fake {
    fn new() -> Self {
        let mut fake = Self::default();
        for (index, name) in [(ETH0, "eth0"), (ETH1, "eth1")] {
            let (up, carrier) = (true, true);
            let name = name.to_owned();
            fake.links
                .insert(index, Link { index, name, mac: OWN, up, carrier, ..Link::default() });
        }
        fake
    }

    fn route_by(&mut self, to: &str, hops: &[(u32, Option<&str>)]) {
        let hop = |&(device, gateway): &(u32, Option<&str>)| NextHop {
            device,
            gateway: gateway.map(ip),
            weight: 1,
            standing: NextHopState::Usable,
        };
        let hops = hops.iter().map(hop).collect();
        self.routes.insert(ip(to), Ok(Route { hops, ..Route::default() }));
    }

    fn answer_with(&mut self, neighbor: &str, last: u8) {
        self.answers.insert(ip(neighbor), Resolution::At(mac(last)));
    }

    fn listen(&mut self) -> Result<(), Error> {
        match &mut self.patience {
            Some(0) => {
                let (operation, device) = ("ask", "anything".to_owned());
                let source = std::io::ErrorKind::WouldBlock.into();
                Err(Error::NoAnswer { operation, device, source })
            }
            Some(left) => {
                *left -= 1;
                Ok(())
            }
            None => Ok(()),
        }
    }
}

impl Kernel for Fake {
    fn links(&mut self) -> Result<Vec<Link>, Error> {
        self.listen()?;
        Ok(self.links.values().cloned().collect())
    }

    fn link_at(&mut self, index: u32) -> Result<Option<Link>, Error> {
        self.listen()?;
        Ok(self.links.get(&index).cloned())
    }

    fn route(&mut self, to: IpAddr, from: Option<IpAddr>) -> Result<Result<Route, NoRoute>, Error> {
        self.listen()?;
        assert!(from.is_none_or(|from| from.is_ipv4() == to.is_ipv4()));
        self.asked_routes += 1;
        Ok(self.routes.get(&to).cloned().unwrap_or(Err(NoRoute::NoRoute)))
    }

    fn keep(&mut self, device: u32, address: IpAddr) -> Result<Resolution, Error> {
        self.listen()?;
        self.asked_neighbors += 1;
        self.kept.insert((device, address));
        Ok(self.answers.get(&address).copied().unwrap_or(Resolution::Pending))
    }

    fn release(&mut self, device: u32, address: IpAddr) -> Result<(), Error> {
        self.listen()?;
        self.kept.remove(&(device, address));
        Ok(())
    }

    fn kept(&mut self, device: u32) -> Result<Vec<IpAddr>, Error> {
        self.listen()?;
        Ok(self.kept.iter().filter(|(at, _)| *at == device).map(|(_, address)| *address).collect())
    }
}

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

fn mac(last: u8) -> MacAddr {
    MacAddr([2, 0, 0, 0, 1, last])
}

fn hops() -> NextHopResolver {
    NextHopResolver::new("eth0".to_owned(), vec![ip("192.0.2.100"), ip("2001:db8::100")])
}

/// A way by these stations.
fn by(stations: &[u8]) -> PeerRoute {
    let hop = |last: &u8| Hop { source_mac: OWN, destination_mac: mac(*last) };
    Ok(stations.iter().map(hop).collect())
}

fn words(told: &[(PortId, PeerRoute)]) -> Vec<(u16, String)> {
    let reason = |way: &PeerRoute| {
        way.as_ref().map_or_else(NextHopError::to_string, |hops| format!("{hops:?}"))
    };
    told.iter().map(|(id, way)| (id.0, reason(way))).collect()
}

fn changes(change: impl FnOnce(&mut Changes)) -> RouteEvents {
    let mut changes = Changes::default();
    change(&mut changes);
    RouteEvents::Of(changes)
}

fn neighbor(address: &str) -> RouteEvents {
    changes(|changes| changes.neighbors.extend([(ETH0, ip(address))]))
}

#[test]
fn a_way_leads_to_the_peer_itself_or_its_gateways_in_order() {
    let (mut kernel, mut hops) = (Fake::new(), hops());
    kernel.route_by("192.0.2.1", &[(ETH0, None)]);
    kernel.route_by("2001:db8:1::1", &[(ETH0, Some("2001:db8::3")), (ETH0, Some("2001:db8::2"))]);
    kernel.route_by("198.51.100.1", &[(ETH1, Some("203.0.113.1")), (ETH0, Some("2001:db8::2"))]);
    for (address, last) in [("192.0.2.1", 1), ("2001:db8::2", 2), ("2001:db8::3", 3)] {
        kernel.answer_with(address, last);
    }
    for (id, address) in [(7, "192.0.2.1"), (8, "2001:db8:1::1"), (9, "198.51.100.1")] {
        hops.set(PortId(id), ip(address));
    }
    let told = hops.tend(&mut kernel).unwrap();
    assert_eq!(told, [(PortId(7), by(&[1])), (PortId(8), by(&[2, 3])), (PortId(9), by(&[2]))]);
    let gateways = ["192.0.2.1", "2001:db8::2", "2001:db8::3"];
    assert_eq!(kernel.kept, gateways.map(|gateway| (ETH0, ip(gateway))).into());
    // Nothing has happened: nothing is asked, and nothing told.
    kernel.patience = Some(0);
    assert_eq!(hops.tend(&mut kernel).unwrap(), []);
    kernel.patience = None;
    hops.clear(&mut kernel).unwrap();
    assert!(kernel.kept.is_empty());
}

#[test]
fn where_there_is_no_way_it_is_said_why() {
    let (mut kernel, mut hops) = (Fake::new(), hops());
    for (id, address) in
        (1..).zip(["192.0.2.1", "192.0.2.2", "192.0.2.3", "192.0.2.4", "192.0.2.5"])
    {
        hops.set(PortId(id), ip(address));
    }
    kernel.routes.insert(ip("192.0.2.2"), Err(NoRoute::Blackhole));
    kernel.route_by("192.0.2.3", &[(ETH1, None)]);
    kernel.route_by("192.0.2.4", &[(ETH0, Some("192.0.2.9"))]);
    kernel.answers.insert(ip("192.0.2.9"), Resolution::Silent);
    kernel.route_by("192.0.2.5", &[(ETH0, None)]);
    let told = words(&hops.tend(&mut kernel).unwrap());
    let expected = [
        "there is no route",
        "its route is a blackhole",
        "the route uses another device, eth1",
        "next hop 192.0.2.9 does not answer",
        "next hop 192.0.2.5 is not resolved yet",
    ];
    assert_eq!(told, (1..).zip(expected.map(str::to_owned)).collect::<Vec<_>>());
    // It is asked again, which is no news.
    kernel.answers.insert(ip("192.0.2.9"), Resolution::Pending);
    hops.hear(&neighbor("192.0.2.9"));
    assert_eq!(hops.tend(&mut kernel).unwrap(), []);
    kernel.answer_with("192.0.2.9", 9);
    hops.hear(&neighbor("192.0.2.9"));
    assert_eq!(hops.tend(&mut kernel).unwrap(), [(PortId(4), by(&[9]))]);
    // Neither device nor route.
    kernel.links.remove(&ETH0);
    hops.hear(&changes(|changes| changes.links.extend([ETH0])));
    let told = words(&hops.tend(&mut kernel).unwrap());
    assert_eq!(told.len(), 5);
    assert!(told.iter().all(|(_, words)| words == "there is no device eth0"), "{told:?}");
}

#[test]
fn of_several_gateways_those_that_answer_count() {
    let (mut kernel, mut hops) = (Fake::new(), hops());
    kernel.route_by("198.51.100.1", &[(ETH0, Some("192.0.2.2")), (ETH0, Some("192.0.2.3"))]);
    kernel.answer_with("192.0.2.2", 2);
    kernel.answer_with("192.0.2.3", 3);
    hops.set(PortId(1), ip("198.51.100.1"));
    assert_eq!(hops.tend(&mut kernel).unwrap(), [(PortId(1), by(&[2, 3]))]);
    for (answer, way) in [(Resolution::Silent, by(&[3])), (Resolution::At(mac(77)), by(&[77, 3]))] {
        kernel.answers.insert(ip("192.0.2.2"), answer);
        hops.hear(&neighbor("192.0.2.2"));
        assert_eq!(hops.tend(&mut kernel).unwrap(), [(PortId(1), way)]);
    }
}

#[test]
fn a_peer_that_moves_takes_its_neighbour_along() {
    let (mut kernel, mut hops) = (Fake::new(), hops());
    for (address, last) in [("192.0.2.1", 1), ("192.0.2.2", 2)] {
        kernel.route_by(address, &[(ETH0, None)]);
        kernel.answer_with(address, last);
    }
    hops.set(PortId(1), ip("192.0.2.1"));
    assert_eq!(hops.tend(&mut kernel).unwrap(), [(PortId(1), by(&[1]))]);
    hops.set(PortId(1), ip("192.0.2.1"));
    assert_eq!(hops.tend(&mut kernel).unwrap(), []);
    hops.set(PortId(1), ip("192.0.2.2"));
    assert_eq!(hops.tend(&mut kernel).unwrap(), [(PortId(1), by(&[2]))]);
    assert_eq!(kernel.kept, [(ETH0, ip("192.0.2.2"))].into());
    hops.remove(PortId(1));
    assert_eq!(hops.tend(&mut kernel).unwrap(), []);
    assert!(kernel.kept.is_empty());
}

#[test]
fn what_an_earlier_heddle_kept_is_taken_over_or_given_back() {
    let mut kernel = Fake::new();
    kernel.route_by("192.0.2.1", &[(ETH0, None)]);
    kernel.kept =
        [(ETH0, ip("192.0.2.1")), (ETH0, ip("192.0.2.2")), (ETH1, ip("192.0.2.3"))].into();
    let mut hops = hops();
    hops.set(PortId(1), ip("192.0.2.1"));
    hops.tend(&mut kernel).unwrap();
    assert_eq!(kernel.kept, [(ETH0, ip("192.0.2.1")), (ETH1, ip("192.0.2.3"))].into());
}

#[test]
fn thousands_of_peers_cost_a_question_each_and_their_gateways_one() {
    let (mut kernel, mut hops) = (Fake::new(), hops());
    kernel.answer_with("192.0.2.1", 1);
    for id in 1..=2000 {
        let address = format!("198.51.{}.{}", id / 250, id % 250);
        kernel.route_by(&address, &[(ETH0, Some("192.0.2.1"))]);
        hops.set(PortId(id), ip(&address));
    }
    assert_eq!(hops.tend(&mut kernel).unwrap().len(), 2000);
    assert_eq!((kernel.asked_routes, kernel.asked_neighbors), (2000, 1));
    // A new route concerns those inside, and once.
    let route = changes(|changes| changes.routes.extend([(ip("198.51.3.7"), 24)]));
    hops.hear(&route);
    hops.hear(&route);
    assert_eq!(hops.tend(&mut kernel).unwrap(), []);
    assert_eq!((kernel.asked_routes, kernel.asked_neighbors), (2250, 1));
    // A gateway with another MAC address concerns all of them, and is one question.
    kernel.answer_with("192.0.2.1", 2);
    hops.hear(&neighbor("192.0.2.1"));
    let told = hops.tend(&mut kernel).unwrap();
    assert!(told.len() == 2000 && told.iter().all(|(_, way)| *way == by(&[2])));
    assert_eq!((kernel.asked_routes, kernel.asked_neighbors), (2250, 2));
    // A device that comes is no reason to ask; one that loses its carrier is.
    let link =
        |carrier| Link { index: 9, name: "eth9".into(), up: true, carrier, ..Link::default() };
    for (carrier, asked) in [(true, 2250), (false, 4250)] {
        kernel.links.insert(9, link(carrier));
        hops.hear(&changes(|changes| changes.links.extend([9])));
        assert_eq!(hops.tend(&mut kernel).unwrap(), []);
        assert_eq!(kernel.asked_routes, asked);
    }
}

#[test]
fn a_prefix_spans_its_addresses() {
    let of = |text: &str, length| span((ip(text), length));
    assert_eq!(of("192.0.2.77", 24), (ip("192.0.2.0"), ip("192.0.2.255")));
    assert_eq!(of("192.0.2.77", 32), (ip("192.0.2.77"), ip("192.0.2.77")));
    assert_eq!(of("192.0.2.77", 255), (ip("192.0.2.77"), ip("192.0.2.77")));
    assert_eq!(of("0.0.0.0", 0), (ip("0.0.0.0"), ip("255.255.255.255")));
    assert_eq!(of("2001:db8::1", 127), (ip("2001:db8::"), ip("2001:db8::1")));
    let all = ip("ffff:ffff:ffff:ffff:ffff:ffff:ffff:ffff");
    assert_eq!(of("2001:db8::1", 0), (ip("::"), all));
    assert_eq!(of("2001:db8::1", 128), (ip("2001:db8::1"), ip("2001:db8::1")));
}
