//! Tests of traffic shaping.

use super::*;
use crate::ids::PortId;
use crate::port::memory::{FarEnd, Memory};
use crate::test_packets::{gso_packet, pool};

/// 1 kB per millisecond, with a burst of 2 kB.
const RATES: Rates = Rates {
    bytes: Rate { per_second: 1_000_000, burst: 2_000 },
    packets: Rate { per_second: 0, burst: 0 },
};

struct Fixture {
    pool: Pool,
    port: Limited,
    far_end: FarEnd,
    counters: PortCounters,
}

impl Fixture {
    fn new(set_limits: impl Fn(&Limits)) -> Self {
        let (port, far_end) = Memory::pair(PortId(3), 2048, Capabilities::default());
        let limits = Arc::new(Limits::default());
        set_limits(&limits);
        // Start the clock one second in the past, so that the full burst allowance is available.
        let origin = Instant::now().checked_sub(Duration::from_secs(1)).unwrap();
        let port = Limited::new(Box::new(port), limits, Timer::new().unwrap(), origin);
        Self { pool: pool(2048, 2), port, far_end, counters: PortCounters::default() }
    }

    fn numbered_packet(&mut self, number: u16) -> Packet {
        let mut bytes = [0; 1_000];
        bytes[..2].copy_from_slice(&number.to_be_bytes());
        Packet::holding(&mut self.pool, PortId(3), &bytes).unwrap()
    }

    fn inject(&mut self, numbers: std::ops::Range<u16>) {
        for number in numbers {
            let packet = self.numbered_packet(number);
            self.far_end.tx.push(packet).unwrap();
        }
    }

    fn transmit(&mut self, numbers: std::ops::Range<u16>) -> Refused {
        let mut packets = numbers.map(|number| self.numbered_packet(number)).collect();
        let refused = self.port.transmit(&mut self.pool, &mut packets);
        assert!(packets.is_empty());
        refused
    }

    fn receive(&mut self, now: Nanos) -> Vec<u16> {
        let mut batch = Vec::new();
        self.port.receive(&mut self.pool, &mut batch, 256, now, &self.counters);
        batch.into_iter().map(|packet| self.consume_packet(packet)).collect()
    }

    fn consume_packet(&mut self, packet: Packet) -> u16 {
        let number = u16::from_be_bytes([packet.data()[0], packet.data()[1]]);
        self.pool.give(packet.into_frame());
        number
    }
}

#[test]
fn received_packets_above_the_rate_are_delayed_in_order() {
    let mut fixture = Fixture::new(|limits| limits.received.set(RATES));
    fixture.inject(0..600);
    let start = 5_000_000_000;
    // Poll the port every 257 µs.
    let received: Vec<_> =
        (0..389).flat_map(|step| fixture.receive(Nanos(start + step * 257_000))).collect();
    assert!(received.is_sorted(), "{received:?}");
    let dropped = fixture.counters.drops.of(drops::OVER_LIMIT).read();
    let delayed_count = u64::try_from(fixture.port.rx_queue.0.len()).unwrap();
    assert_eq!(received.len(), 2 + 100, "a burst and 99.7 ms");
    assert_eq!(received.len() as u64 + dropped + delayed_count, 600);
}

#[test]
fn delayed_packets_are_counted_when_transmitted() {
    let mut fixture = Fixture::new(|limits| limits.transmitted.set(RATES));
    let refused = fixture.transmit(0..8);
    let sent_at_once = fixture.far_end.rx.slots() as u64;
    assert_eq!((refused.limited, refused.held), (0, 8 - sent_at_once));
    assert!((2..8).contains(&sent_at_once), "{sent_at_once}");
    refused.update_counters(8, 8_000, &fixture.counters);
    assert_eq!(fixture.counters.tx_packets.read(), sent_at_once);
    fixture.receive(Nanos(67_000_000_000));
    assert_eq!((fixture.counters.tx_packets.read(), fixture.counters.tx_bytes.read()), (8, 8_000));
    let numbers: Vec<_> = std::iter::from_fn(|| fixture.far_end.rx.pop().ok()).collect();
    let numbers = numbers.into_iter().map(|packet| fixture.consume_packet(packet));
    assert_eq!(numbers.collect::<Vec<_>>(), (0..8).collect::<Vec<_>>());
}

#[test]
fn removing_the_limit_keeps_packet_order() {
    let mut fixture = Fixture::new(|limits| limits.received.set(RATES));
    let now = Nanos(5_000_000_000);
    fixture.inject(0..9);
    let mut received = fixture.receive(now);
    fixture.port.limits.received.set(Rates::default());
    fixture.inject(9..10);
    received.extend(fixture.receive(Nanos(now.0 + 1)));
    received.extend(fixture.receive(Nanos(now.0 + 50_000_000)));
    assert_eq!(received, (0..10).collect::<Vec<_>>());
}

#[test]
fn gso_packet_counts_against_the_rate_limit_per_segment() {
    let (mut pool, (frame, offload)) = (pool(1, 1), gso_packet(2_067, 1_000));
    let mut packet = Packet::holding(&mut pool, PortId(3), &frame).unwrap();
    assert_eq!(wire_size(&packet), (54 + 2_067, 1));
    packet.offload = offload;
    assert_eq!(wire_size(&packet), (3 * 54 + 2_067, 3));
    pool.give(packet.into_frame());
}

/// A busy worker may transmit on the port again before it polls the timer, and must not lose the
/// timer's readiness by that.
#[test]
fn transmit_does_not_rearm_an_expired_timer() {
    let mut fixture = Fixture::new(|limits| limits.transmitted.set(RATES));
    fixture.transmit(0..67);
    while rustix::io::read(&fixture.port.timer.0, &mut [0; 8]).is_err() {
        assert!(fixture.port.origin.elapsed() < Duration::from_secs(15), "the timer is not set");
    }
    let deadline = fixture.port.deadline;
    fixture.transmit(67..68);
    assert_eq!(fixture.port.deadline, deadline);
}

#[test]
fn packets_dropped_by_a_full_queue_do_not_count_against_the_rate_limit() {
    // At this rate, sending all packets would take 19 ms, and sending those that fit the delay
    // queue takes 5.12 ms.
    let bytes = Rate { per_second: 100_000_000, burst: 0 };
    let mut fixture = Fixture::new(|limits| limits.transmitted.set(Rates { bytes, ..RATES }));
    let refused = fixture.transmit(0..1_900);
    assert_eq!((refused.held, refused.limited), (512, 1_900 - 513));
    let now = Nanos::from(fixture.port.origin.elapsed());
    let departure = fixture.port.limits.transmitted.reserve((1_000, 1), now).unwrap();
    assert!(departure.since(now) <= Nanos(5_130_000), "{:?}", departure.since(now));
}
