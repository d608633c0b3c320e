//! Tests of probe scheduling and ICMP dispatch across peers.

use std::net::Ipv4Addr;

use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};

use super::*;
use crate::pmtu::{State, Timing};

const LOCAL_IP: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 11));
const ECHO_ID: u16 = 7;

fn address(peer: u16) -> IpAddr {
    let [high, low] = peer.to_be_bytes();
    Ipv4Addr::new(10, 0, high, low).into()
}

struct Simulation {
    scheduler: PathScheduler,
    now: Instant,
    random: SmallRng,
}

impl Simulation {
    fn new(peers: u16) -> Self {
        let options =
            Options { address: LOCAL_IP, port: 4789, mtu: 1500, timing: Timing::default() };
        let now = Instant::now();
        let mut scheduler = PathScheduler::new(options, ECHO_ID, now);
        for peer in 0..peers {
            scheduler.insert(PortId(peer), address(peer), now);
        }
        Self { scheduler, now, random: SmallRng::seed_from_u64(0) }
    }

    /// Advances the clock and counts the probes. Every peer answers those of at most `path_mtu`
    /// bytes.
    fn run_for(&mut self, time: Duration, path_mtu: u16) -> usize {
        let (end, mut sent_count) = (self.now + time, 0);
        while let Some(due) = self.scheduler.next_deadline().filter(|due| *due <= end) {
            self.now = self.now.max(due);
            let (_, from, probes) =
                self.scheduler.poll(self.now, &mut || self.random.next_u64()).unwrap();
            sent_count += probes.len();
            for probe in probes.into_iter().filter(|probe| probe.size <= path_mtu) {
                self.reply(from, probe);
            }
        }
        self.now = end;
        sent_count
    }

    fn reply(&mut self, from: IpAddr, probe: icmp::Probe) {
        let icmp::Probe { size, identifier, sequence, token } = probe;
        let reply = Message::Reply { from, size: size.into(), identifier, sequence, token };
        self.scheduler.on_message(Ok(reply), self.now);
    }

    fn changes(&mut self) -> Vec<PathChange> {
        std::iter::from_fn(|| self.scheduler.next_change()).collect()
    }
}

fn quote(destination: IpAddr, destination_port: u16) -> Quote {
    let quoted = Quoted::Datagram { source_port: 50_000, destination_port };
    Quote { source: LOCAL_IP, destination, length: 1500, quoted }
}

#[test]
fn probe_rate_is_capped_at_1000_per_second_with_2000_peers() {
    let mut sim = Simulation::new(2000);
    sim.run_for(Duration::from_secs(3), 1500);
    let changes = sim.changes();
    assert_eq!(changes.len(), 2000);
    assert!(changes.iter().all(|change| (change.mtu, change.state) == (1500, State::Complete)));
    for _ in 0..20 {
        let sent_count = sim.run_for(Duration::from_secs(1), 1500);
        // Jitter shortens the confirmation intervals by up to an eighth.
        assert!((900..=1200).contains(&sent_count), "{sent_count} in a second");
    }
    assert!(sim.changes().is_empty());
    // All paths shrink without an ICMP error.
    sim.run_for(Duration::from_millis(2000 + 3 * 250 + 1), 1400);
    assert!((0..2000).all(|peer| sim.scheduler.mtu(PortId(peer)) == Some(1400)));
}

#[test]
fn idle_paths_are_probed_rarely_and_rechecked_when_traffic_resumes() {
    let mut sim = Simulation::new(100);
    for peer in 0..100 {
        assert!(!sim.scheduler.note_traffic(PortId(peer), 67, sim.now));
    }
    sim.run_for(Duration::from_secs(3), 1500);
    let sent_count = sim.run_for(Duration::from_secs(600), 1500);
    assert!((1000..=1150).contains(&sent_count), "{sent_count}");
    for peer in 0..100 {
        assert!(sim.scheduler.note_traffic(PortId(peer), 1400, sim.now));
    }
    sim.run_for(Duration::from_millis(1500 + 3 * 250 + 1), 1400);
    assert!((0..100).all(|peer| sim.scheduler.mtu(PortId(peer)) == Some(1400)));
}

#[test]
fn icmp_error_affects_only_the_peer_whose_packet_it_quotes() {
    let mut sim = Simulation::new(67);
    sim.run_for(Duration::from_secs(1), 1500);
    sim.changes();
    let too_big = |quote| Ok(Message::TooBig { mtu: 1400, quote });
    // A wrong port, an unknown peer, a foreign source, and unparsable messages.
    let foreign_quote = Quote { source: address(4), ..quote(address(3), 4789) };
    for quote in [quote(address(3), 53), quote(address(67), 4789), foreign_quote] {
        sim.scheduler.on_message(too_big(quote), sim.now);
    }
    sim.scheduler.on_message(Err(icmp::Ignored::Quote), sim.now);
    sim.scheduler.on_message(Err(icmp::Ignored::Checksum), sim.now);
    assert_eq!(sim.scheduler.ignored_icmp, Ignored { replies: 0, quotes: 4, damaged: 1 });
    assert!(sim.changes().is_empty());
    sim.scheduler.on_message(too_big(quote(address(3), 4789)), sim.now);
    let [PathChange { peer: PortId(3), mtu: 1400, .. }] = sim.changes()[..] else { panic!() };
    let unreachable = Message::Unreachable { code: 3, quote: quote(address(5), 4789) };
    sim.scheduler.on_message(Ok(unreachable), sim.now);
    let status = sim.scheduler.status(PortId(5), sim.now).unwrap();
    assert_eq!((status.counts.unreachable, status.mtu), (1, 1500));
}

#[test]
fn replies_with_a_wrong_source_or_identifier_are_ignored() {
    let mut sim = Simulation::new(2);
    let (_, _, probes) = sim.scheduler.poll(sim.now, &mut || 9).unwrap();
    for (peer, identifier) in [(1, ECHO_ID), (0, ECHO_ID + 1), (9, ECHO_ID)] {
        sim.reply(address(peer), icmp::Probe { identifier, ..probes[0] });
    }
    assert_eq!(sim.scheduler.ignored_icmp.replies, 3);
    sim.reply(address(0), probes[0]);
    assert_eq!(sim.scheduler.ignored_icmp.replies, 3);
}

#[test]
fn peers_can_be_added_readdressed_and_removed() {
    let mut sim = Simulation::new(3);
    sim.run_for(Duration::from_secs(6), 1400);
    sim.changes();
    let now = sim.now;
    // The same address changes nothing; a new one restarts the search.
    sim.scheduler.insert(PortId(0), address(0), now);
    assert_eq!(sim.scheduler.mtu(PortId(0)), Some(1400));
    sim.scheduler.insert(PortId(0), address(9), now);
    assert_eq!(sim.scheduler.mtu(PortId(0)), Some(1500));
    // An address moves to another peer.
    sim.scheduler.insert(PortId(2), address(1), now);
    assert_eq!(sim.scheduler.mtu(PortId(1)), None);
    sim.scheduler.remove(PortId(1));
    assert_eq!(sim.scheduler.peer_at(address(1)), Some(PortId(2)));
    sim.scheduler.remove(PortId(0));
    sim.scheduler.remove(PortId(2));
    assert!(sim.scheduler.next_deadline().is_none() && sim.scheduler.peers_by_address.is_empty());
    assert!(sim.changes().is_empty());
}
