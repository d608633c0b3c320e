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
    /// By a set of gateways; by none: no route.
    Route(&'static str, Vec<(u32, Option<&'static str>)>),
    Answer(&'static str, Resolution),
    /// The device with this index has this name and carrier, or goes.
    Link(u32, Option<(&'static str, bool)>),
    /// News are lost.
    Overrun,
    /// The kernel answers this often.
    Tend(usize),
}

const PEERS: [&str; 4] = ["198.51.100.1", "198.51.100.2", "203.0.113.1", "192.0.2.1"];
const GATEWAYS: [&str; 3] = ["192.0.2.1", "192.0.2.2", "192.0.2.3"];

fn event() -> impl Strategy<Value = Event> {
    let index = || select(vec![ETH0, ETH1, 4]);
    let gateway = || select(GATEWAYS.to_vec());
    let hop = (index(), proptest::option::of(gateway()));
    let answer = prop_oneof![
        Just(Resolution::Pending),
        Just(Resolution::Silent),
        (1..4u8).prop_map(|last| Resolution::At(mac(last)))
    ];
    let link = (select(vec!["eth0", "eth1", "eth9"]), any::<bool>());
    prop_oneof![
        (1..6u16, select(PEERS.to_vec())).prop_map(|(id, to)| Event::Set(id, to)),
        (1..6u16).prop_map(Event::Remove),
        (select(PEERS.to_vec()), vec(hop, 0..4)).prop_map(|(to, hops)| Event::Route(to, hops)),
        (gateway(), answer).prop_map(|(who, answer)| Event::Answer(who, answer)),
        (index(), proptest::option::of(link)).prop_map(|(index, link)| Event::Link(index, link)),
        Just(Event::Overrun),
        (0..20usize).prop_map(Event::Tend),
    ]
}

/// The kernel, who listens to it, and what it was told.
struct Scene {
    kernel: Fake,
    hops: NextHopResolver,
    peers: BTreeMap<PortId, IpAddr>,
    told: BTreeMap<PortId, PeerRoute>,
}

impl Scene {
    fn happen(&mut self, event: Event) {
        match event {
            Event::Set(id, to) => {
                // One peer per address.
                let (id, to) = (PortId(id), ip(to));
                if self.peers.iter().all(|(other, address)| *other == id || *address != to) {
                    if self.peers.insert(id, to) != Some(to) {
                        self.told.remove(&id);
                    }
                    self.hops.set(id, to);
                }
            }
            Event::Remove(id) => {
                self.hops.remove(PortId(id));
                self.peers.remove(&PortId(id));
                self.told.remove(&PortId(id));
            }
            Event::Route(to, hops) => {
                self.kernel.route_by(to, &hops);
                if hops.is_empty() {
                    self.kernel.routes.remove(&ip(to));
                }
                self.hops.hear(&changes(|changes| changes.routes.extend([(ip(to), 32)])));
            }
            Event::Answer(who, answer) => {
                self.kernel.answers.insert(ip(who), answer);
                let everywhere = [ETH0, ETH1, 4].map(|index| (index, ip(who)));
                self.hops.hear(&changes(|changes| changes.neighbors.extend(everywhere)));
            }
            Event::Link(index, link) => self.link(index, link),
            Event::Overrun => self.hops.hear(&RouteEvents::OfAny),
            Event::Tend(patience) => self.tend(Some(patience)),
        }
    }

    fn link(&mut self, index: u32, link: Option<(&'static str, bool)>) {
        let links = &mut self.kernel.links;
        match link {
            None => {
                links.remove(&index);
                // What was behind it goes as well, of which there are news.
                let (stay, go) = self.kernel.kept.iter().partition(|(at, _)| *at != index);
                self.kernel.kept = stay;
                self.hops.hear(&changes(|changes| changes.neighbors = go));
            }
            Some((name, _)) if links.values().any(|l| l.name == name && l.index != index) => return,
            Some((name, carrier)) => {
                let (name, up) = (name.to_owned(), true);
                let mac = OWN;
                links.insert(index, Link { index, name, mac, up, carrier, ..Link::default() });
            }
        }
        self.hops.hear(&changes(|changes| changes.links.extend([index])));
    }

    fn tend(&mut self, patience: Option<usize>) {
        self.kernel.patience = patience;
        self.told.extend(self.hops.tend(&mut self.kernel).into_iter().flatten());
        self.kernel.patience = None;
    }
}

proptest! {
    #[test]
    fn what_was_told_is_what_is_told_to_one_who_begins_now(events in vec(event(), 1..67)) {
        let (peers, told) = Default::default();
        let mut scene = Scene { kernel: Fake::new(), hops: hops(), peers, told };
        for event in events {
            scene.happen(event);
        }
        scene.tend(None);
        let (mut kernel, mut fresh) = (scene.kernel.clone(), hops());
        for (id, address) in &scene.peers {
            fresh.set(*id, *address);
        }
        let mut anew: BTreeMap<_, _> = fresh.tend(&mut kernel).unwrap().into_iter().collect();
        // One who begins does not know yet who never answers.
        for (id, way) in &mut anew {
            if let (Err(NextHopError::Pending(who)), Some(Err(NextHopError::Silent(silent)))) =
                (&*way, scene.told.get(id)) && who == silent
            {
                *way = Err(NextHopError::Silent(*silent));
            }
        }
        prop_assert_eq!(&scene.told, &anew);
        prop_assert_eq!(&scene.kernel.kept, &kernel.kept);
        scene.hops.clear(&mut scene.kernel).unwrap();
        prop_assert!(scene.kernel.kept.is_empty(), "{:?}", scene.kernel.kept);
    }
}
