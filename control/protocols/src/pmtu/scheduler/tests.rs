//! Tests of probe scheduling and ICMP dispatch across peers.

use std::net::Ipv4Addr;

use super::*;
use crate::pmtu::{State, Timing};

const OURS: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 11));
const IDENTIFIER: u16 = 7;

fn address(peer: u16) -> IpAddr {
    let [high, low] = peer.to_be_bytes();
    Ipv4Addr::new(10, 0, high, low).into()
}

struct World {
    fleet: PathScheduler,
    now: Instant,
    seed: u64,
    /// How many probes were sent, and the most in one call.
    sent: u64,
}

impl World {
    fn new(peers: u16) -> Self {
        let options = Options { address: OURS, port: 4789, mtu: 1500, timing: Timing::default() };
        let now = Instant::now();
        let mut fleet = PathScheduler::new(options, IDENTIFIER, now);
        for peer in 0..peers {
            fleet.insert(PortId(peer), address(peer), now);
        }
        Self { fleet, now, seed: 0, sent: 0 }
    }

    /// All peers answer what is no longer than `path`.
    fn run(&mut self, time: Duration, path: u16) {
        let end = self.now + time;
        while let Some(due) = self.fleet.due().filter(|due| *due <= end) {
            self.now = self.now.max(due);
            self.turn(path);
        }
        self.now = end;
    }

    fn turn(&mut self, path: u16) {
        let (now, seed) = (self.now, &mut self.seed);
        let mut random = || {
            *seed = seed.wrapping_add(0x9e37_79b9_7f4a_7c15);
            *seed ^ *seed >> 29
        };
        let Some((_, from, probes)) = self.fleet.poll(now, &mut random) else { return };
        for icmp::Probe { size, identifier, sequence, token } in probes {
            self.sent += 1;
            if size <= path {
                let size = size.into();
                let reply = Message::Reply { from, size, identifier, sequence, token };
                self.fleet.take(Ok(reply), now);
            }
        }
    }

    fn changes(&mut self) -> Vec<PathChange> {
        std::iter::from_fn(|| self.fleet.change()).collect()
    }
}

fn quote(destination: IpAddr, destination_port: u16) -> Quote {
    let quoted = Quoted::Datagram { source_port: 50_000, destination_port };
    Quote { source: OURS, destination, length: 1500, quoted }
}

#[test]
fn two_thousand_peers_are_probed_a_thousand_times_in_a_second() {
    let mut world = World::new(2000);
    world.run(Duration::from_secs(3), 1500);
    let changes = world.changes();
    assert_eq!(changes.len(), 2000);
    assert!(changes.iter().all(|c| (c.mtu, c.state) == (1500, State::Complete)));
    for _ in 0..20 {
        let before = world.sent;
        world.run(Duration::from_secs(1), 1500);
        let sent = world.sent - before;
        // Intervals are up to an eighth shorter.
        assert!((900..=1200).contains(&sent), "{sent} in a second");
    }
    assert!(world.changes().is_empty());
    // All paths become narrower, without a word.
    world.run(Duration::from_millis(2000 + 3 * 250 + 1), 1400);
    assert!((0..2000).all(|peer| world.fleet.mtu(PortId(peer)) == Some(1400)));
}

#[test]
fn idle_paths_are_probed_rarely_and_confirmed_when_they_are_used() {
    let mut world = World::new(100);
    for peer in 0..100 {
        assert!(!world.fleet.note_traffic(PortId(peer), 67, world.now));
    }
    world.run(Duration::from_secs(3), 1500);
    let before = world.sent;
    world.run(Duration::from_secs(600), 1500);
    assert!((1000..=1150).contains(&(world.sent - before)), "{}", world.sent - before);
    for peer in 0..100 {
        assert!(world.fleet.note_traffic(PortId(peer), 67 + 1400, world.now));
    }
    world.run(Duration::from_millis(1500 + 3 * 250 + 1), 1400);
    assert!((0..100).all(|peer| world.fleet.mtu(PortId(peer)) == Some(1400)));
}

#[test]
fn an_error_is_for_the_path_that_it_is_about() {
    let mut world = World::new(67);
    world.run(Duration::from_secs(1), 1500);
    world.changes();
    let too_big = |quote| Ok(Message::TooBig { mtu: 1400, quote });
    // Another port; not a peer; not from here; nothing that can be read.
    let mut foreign = quote(address(3), 4789);
    foreign.source = address(4);
    for quote in [quote(address(3), 53), quote(address(67), 4789), foreign] {
        world.fleet.take(too_big(quote), world.now);
    }
    world.fleet.take(Err(icmp::Ignored::Quote), world.now);
    world.fleet.take(Err(icmp::Ignored::Checksum), world.now);
    assert_eq!(world.fleet.ignored(), Ignored { replies: 0, quotes: 4, damaged: 1 });
    assert!(world.changes().is_empty());
    world.fleet.take(too_big(quote(address(3), 4789)), world.now);
    let [PathChange { peer: PortId(3), mtu: 1400, .. }] = world.changes()[..] else { panic!() };
    let refused = Message::Unreachable { code: 3, quote: quote(address(5), 4789) };
    world.fleet.take(Ok(refused), world.now);
    let status = world.fleet.status(PortId(5), world.now).unwrap();
    assert_eq!((status.counts.unreachable, status.mtu), (1, 1500));
}

#[test]
fn an_answer_from_elsewhere_or_for_others_is_none() {
    let mut world = World::new(2);
    let (_, _, probes) = world.fleet.poll(world.now, &mut || 9).unwrap();
    let icmp::Probe { size, identifier, sequence, token } = probes[0];
    let size = size.into();
    for (from, identifier) in [(address(1), identifier), (address(0), 8), (address(9), 7)] {
        let reply = Message::Reply { from, size, identifier, sequence, token };
        world.fleet.take(Ok(reply), world.now);
    }
    assert_eq!(world.fleet.ignored().replies, 3);
    let reply = Message::Reply { from: address(0), size, identifier, sequence, token };
    world.fleet.take(Ok(reply), world.now);
    assert_eq!(world.fleet.ignored().replies, 3);
}

#[test]
fn peers_come_move_and_go() {
    let mut world = World::new(3);
    world.run(Duration::from_secs(1), 1400);
    world.run(Duration::from_secs(5), 1400);
    world.changes();
    let now = world.now;
    // The same again changes nothing, another address begins anew.
    world.fleet.insert(PortId(0), address(0), now);
    assert_eq!(world.fleet.mtu(PortId(0)), Some(1400));
    world.fleet.insert(PortId(0), address(9), now);
    assert_eq!(world.fleet.mtu(PortId(0)), Some(1500));
    // An address that is another peer's now.
    world.fleet.insert(PortId(2), address(1), now);
    assert_eq!(world.fleet.mtu(PortId(1)), None);
    world.fleet.remove(PortId(1));
    assert_eq!(world.fleet.peer(address(1)), Some(PortId(2)));
    world.fleet.remove(PortId(0));
    world.fleet.remove(PortId(2));
    assert!(world.fleet.due().is_none() && world.fleet.addresses.is_empty());
    assert!(world.changes().is_empty());
}
