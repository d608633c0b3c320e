//! Tests of traffic shaping.

use super::*;
use crate::counters::PortCounters;
use crate::ids::PortId;
use crate::memory::{Arena, Geometry};
use crate::offload::{Checksum, Gso, Offload};
use crate::port::memory::{FarEnd, Memory};

/// 1 kB per millisecond, with a burst of 2 kB.
const RATES: Rates = Rates {
    bytes: Rate { per_second: 1_000_000, burst: 2_000 },
    packets: Rate { per_second: 0, burst: 0 },
};

struct Fixture {
    pool: Pool,
    port: Limited,
    far: FarEnd,
    counters: PortCounters,
}

impl Fixture {
    fn new(set_limits: impl Fn(&Limits)) -> Self {
        let pool = Arena::create(Geometry { owners: 1, small: 2048, runs: 2 }).unwrap().remove(0);
        let (port, far) = Memory::pair(PortId(3), 2048, Capabilities::default());
        let limits = Arc::new(Limits::default());
        set_limits(&limits);
        // An origin in the past, so that a full burst is available.
        let origin = Instant::now().checked_sub(Duration::from_secs(1)).unwrap();
        let port = Limited::new(Box::new(port), limits, Timer::new().unwrap(), origin);
        Self { pool, port, far, counters: PortCounters::default() }
    }

    fn packet(&mut self, number: u16) -> Packet {
        let mut bytes = [0; 1_000];
        bytes[..2].copy_from_slice(&number.to_be_bytes());
        Packet::holding(&mut self.pool, PortId(3), &bytes).unwrap()
    }

    fn receive(&mut self, now: Nanos) -> Vec<u16> {
        let mut batch = Vec::new();
        self.port.receive(&mut self.pool, &mut batch, 256, now, &self.counters);
        batch.into_iter().map(|packet| self.number(packet)).collect()
    }

    fn number(&mut self, packet: Packet) -> u16 {
        let number = u16::from_be_bytes([packet.data()[0], packet.data()[1]]);
        self.pool.give(packet.into_frame());
        number
    }
}

#[test]
fn received_packets_above_the_rate_are_delayed_in_order() {
    let mut fixture = Fixture::new(|limits| limits.received.set(RATES));
    for number in 0..600 {
        let packet = fixture.packet(number);
        fixture.far.tx.push(packet).unwrap();
    }
    let start = 5_000_000_000;
    let mut received = Vec::new();
    // Steps of 257 µs.
    for step in 0..389 {
        received.extend(fixture.receive(Nanos(start + step * 257_000)));
    }
    assert!(received.is_sorted(), "{received:?}");
    let dropped = fixture.counters.drops.of(drops::OVER_LIMIT).read();
    let held = u64::try_from(fixture.port.received.0.len()).unwrap();
    assert_eq!(received.len(), 2 + 100, "a burst and 99.7 ms");
    assert_eq!(received.len() as u64 + dropped + held, 600);
}

#[test]
fn delayed_packets_are_counted_when_transmitted() {
    let mut fixture = Fixture::new(|limits| limits.transmitted.set(RATES));
    let mut packets: Vec<_> = (0..8).map(|number| fixture.packet(number)).collect();
    let refused = fixture.port.transmit(&mut fixture.pool, &mut packets);
    assert!(packets.is_empty());
    let undelayed = fixture.far.rx.slots() as u64;
    assert_eq!((refused.limited, refused.held), (0, 8 - undelayed));
    assert!((2..8).contains(&undelayed), "{undelayed}");
    refused.count(8, 8_000, &fixture.counters);
    assert_eq!(fixture.counters.tx_packets.read(), undelayed);
    fixture.receive(Nanos(67_000_000_000));
    assert_eq!((fixture.counters.tx_packets.read(), fixture.counters.tx_bytes.read()), (8, 8_000));
    let numbers: Vec<_> = std::iter::from_fn(|| fixture.far.rx.pop().ok()).collect();
    let numbers = numbers.into_iter().map(|packet| fixture.number(packet));
    assert_eq!(numbers.collect::<Vec<_>>(), (0..8).collect::<Vec<_>>());
}

#[test]
fn removing_the_limit_keeps_packet_order() {
    let mut fixture = Fixture::new(|limits| limits.received.set(RATES));
    let now = Nanos(5_000_000_000);
    for number in 0..9 {
        let packet = fixture.packet(number);
        fixture.far.tx.push(packet).unwrap();
    }
    let mut received = fixture.receive(now);
    fixture.port.limits.received.set(Rates::default());
    let last_packet = fixture.packet(9);
    fixture.far.tx.push(last_packet).unwrap();
    received.extend(fixture.receive(Nanos(now.0 + 1)));
    received.extend(fixture.receive(Nanos(now.0 + 50_000_000)));
    assert_eq!(received, (0..10).collect::<Vec<_>>());
}

#[test]
fn gso_packet_is_charged_as_its_segments() {
    let mut fixture = Fixture::new(|_| ());
    let payload = 2 * 1_000 + 67;
    let headers = 14 + 20 + 20;
    let mut bytes = vec![0; headers + payload];
    bytes[12..14].copy_from_slice(&[8, 0]);
    bytes[14] = 0x45;
    bytes[16..18].copy_from_slice(&u16::try_from(40 + payload).unwrap().to_be_bytes());
    bytes[23] = 6;
    bytes[14 + 20 + 12] = 0x50;
    let mut packet = Packet::holding(&mut fixture.pool, PortId(3), &bytes).unwrap();
    assert_eq!(wire_size(&packet), ((headers + payload) as u64, 1));
    packet.offload = Offload {
        checksum: Checksum::Partial,
        csum_start: 34,
        csum_offset: 16,
        gso: Gso::Tcp4,
        gso_size: 1_000,
    };
    assert_eq!(wire_size(&packet), ((3 * headers + payload) as u64, 3));
    fixture.pool.give(packet.into_frame());
}

/// A busy worker may keep transmitting on the port before it sees the timer's readiness.
#[test]
fn transmit_does_not_rearm_an_expired_timer() {
    let mut fixture = Fixture::new(|limits| limits.transmitted.set(RATES));
    let mut packets: Vec<_> = (0..67).map(|number| fixture.packet(number)).collect();
    fixture.port.transmit(&mut fixture.pool, &mut packets);
    while rustix::io::read(&fixture.port.timer.0, &mut [0; 8]).is_err() {
        assert!(fixture.port.origin.elapsed() < Duration::from_secs(15), "the timer is not set");
    }
    let deadline = fixture.port.deadline;
    packets.push(fixture.packet(67));
    fixture.port.transmit(&mut fixture.pool, &mut packets);
    assert_eq!(fixture.port.deadline, deadline);
}

#[test]
fn packets_dropped_by_a_full_queue_consume_no_rate() {
    // All packets would take 19 ms; those that fit the queue take 5.12 ms.
    let bytes = Rate { per_second: 100_000_000, burst: 0 };
    let mut fixture = Fixture::new(|limits| limits.transmitted.set(Rates { bytes, ..RATES }));
    let mut packets: Vec<_> = (0..1_900).map(|number| fixture.packet(number)).collect();
    let refused = fixture.port.transmit(&mut fixture.pool, &mut packets);
    assert_eq!((refused.held, refused.limited), (512, 1_900 - 513));
    let now = Nanos::from(fixture.port.origin.elapsed());
    let departure = fixture.port.limits.transmitted.reserve((1_000, 1), now).unwrap();
    assert!(departure.since(now) <= Nanos(5_130_000), "{:?}", departure.since(now));
}
