//! Property test: after any sequence of events and interruptions, the incremental results equal
//! those of a fresh resolver.

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;

use super::*;

#[derive(Debug, Clone)]
enum Event {
    Set(u16, &'static str),
    Remove(u16),
    /// A route through these next hops; an empty list removes the route.
    Route(&'static str, Vec<(u32, Option<&'static str>)>),
    Answer(&'static str, Resolution),
    /// Sets the name and carrier of the device with this index, or removes it.
    Link(u32, Option<(&'static str, bool)>),
    /// The netlink socket overruns, and events are lost.
    Overrun,
    /// A tick in which the kernel answers this many requests.
    RunTimers(usize),
}

const PEERS: [&str; 4] = ["198.51.100.1", "198.51.100.2", "203.0.113.1", "192.0.2.1"];
const GATEWAYS: [&str; 3] = ["192.0.2.1", "192.0.2.2", "192.0.2.3"];

fn any_event() -> impl Strategy<Value = Event> {
    let any_ifindex = || select(vec![ETH0, ETH1, 4]);
    let any_gateway = || select(GATEWAYS.to_vec());
    let any_hop = (any_ifindex(), proptest::option::of(any_gateway()));
    let any_resolution = prop_oneof![
        Just(Resolution::Pending),
        Just(Resolution::Silent),
        (1..4u8).prop_map(|last| Resolution::At(mac(last)))
    ];
    let any_link = (select(vec!["eth0", "eth1", "eth9"]), any::<bool>());
    prop_oneof![
        (1..6u16, select(PEERS.to_vec())).prop_map(|(id, to)| Event::Set(id, to)),
        (1..6u16).prop_map(Event::Remove),
        (select(PEERS.to_vec()), vec(any_hop, 0..4)).prop_map(|(to, hops)| Event::Route(to, hops)),
        (any_gateway(), any_resolution)
            .prop_map(|(address, answer)| Event::Answer(address, answer)),
        (any_ifindex(), proptest::option::of(any_link))
            .prop_map(|(index, link)| Event::Link(index, link)),
        Just(Event::Overrun),
        (0..20usize).prop_map(Event::RunTimers),
    ]
}

/// The mock kernel, the resolver, and the routes that it has reported.
struct Simulation {
    kernel: MockKernel,
    resolver: NextHopResolver,
    peers: BTreeMap<PortId, IpAddr>,
    reported_routes: BTreeMap<PortId, PeerRoute>,
}

impl Simulation {
    fn apply(&mut self, event: Event) {
        match event {
            Event::Set(id, to) => {
                // Ignore the event if another peer already has this address.
                let (id, to) = (PortId(id), ip(to));
                if self.peers.iter().all(|(peer, address)| *peer == id || *address != to) {
                    if self.peers.insert(id, to) != Some(to) {
                        self.reported_routes.remove(&id);
                    }
                    self.resolver.set(id, to);
                }
            }
            Event::Remove(id) => {
                self.resolver.remove(PortId(id));
                self.peers.remove(&PortId(id));
                self.reported_routes.remove(&PortId(id));
            }
            Event::Route(to, hops) => {
                self.kernel.add_route(to, &hops);
                if hops.is_empty() {
                    self.kernel.routes.remove(&ip(to));
                }
                self.resolver.hear(&route_events(|changes| changes.routes.extend([(ip(to), 32)])));
            }
            Event::Answer(address, answer) => {
                self.kernel.neighbors.insert(ip(address), answer);
                let neighbors = [ETH0, ETH1, 4].map(|index| (index, ip(address)));
                self.resolver.hear(&route_events(|changes| changes.neighbors.extend(neighbors)));
            }
            Event::Link(index, link) => self.set_link(index, link),
            Event::Overrun => self.resolver.hear(&RouteEvents::OfAny),
            Event::RunTimers(remaining_requests) => self.run_resolver(Some(remaining_requests)),
        }
    }

    fn set_link(&mut self, index: u32, link: Option<(&'static str, bool)>) {
        let links = &mut self.kernel.links;
        match link {
            None => {
                links.remove(&index);
                // The device's neighbours are removed too, with events.
                let (remaining, removed) =
                    self.kernel.managed_neighbors.iter().partition(|(device, _)| *device != index);
                self.kernel.managed_neighbors = remaining;
                self.resolver.hear(&route_events(|changes| changes.neighbors = removed));
            }
            Some((name, _))
                if links.values().any(|link| link.name == name && link.index != index) =>
            {
                return;
            }
            Some((name, carrier)) => self.kernel.set_link(index, name, carrier),
        }
        self.resolver.hear(&route_events(|changes| changes.links.extend([index])));
    }

    fn run_resolver(&mut self, remaining_requests: Option<usize>) {
        self.kernel.remaining_requests = remaining_requests;
        self.reported_routes.extend(self.resolver.tend(&mut self.kernel).into_iter().flatten());
        self.kernel.remaining_requests = None;
    }
}

proptest! {
    #[test]
    fn incremental_routes_equal_those_of_a_fresh_resolver(events in vec(any_event(), 1..67)) {
        let (peers, reported_routes) = Default::default();
        let mut simulation = Simulation { kernel: MockKernel::new(), resolver: resolver(), peers, reported_routes };
        for event in events {
            simulation.apply(event);
        }
        simulation.run_resolver(None);
        let (mut kernel, mut fresh_resolver) = (simulation.kernel.clone(), resolver());
        for (id, address) in &simulation.peers {
            fresh_resolver.set(*id, *address);
        }
        let mut expected: BTreeMap<_, _> = fresh_resolver.tend(&mut kernel).unwrap().into_iter().collect();
        // A fresh resolver reports a failed neighbour as pending, because it has not seen the
        // failure.
        for (id, route) in &mut expected {
            if let (Err(NextHopError::Pending(address)), Some(Err(NextHopError::Silent(silent)))) =
                (&*route, simulation.reported_routes.get(id)) && address == silent
            {
                *route = Err(NextHopError::Silent(*silent));
            }
        }
        prop_assert_eq!(&simulation.reported_routes, &expected);
        prop_assert_eq!(&simulation.kernel.managed_neighbors, &kernel.managed_neighbors);
        simulation.resolver.clear(&mut simulation.kernel).unwrap();
        prop_assert!(simulation.kernel.managed_neighbors.is_empty(), "{:?}", simulation.kernel.managed_neighbors);
    }
}
