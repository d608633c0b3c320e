//! Tests of the path MTU search over simulated paths.

use std::collections::VecDeque;

use proptest::prelude::*;
use rand::SeedableRng as _;
use rand::rngs::SmallRng;

use super::*;
use crate::pmtu::in_flight::MAX_IN_FLIGHT;

const ROUND_TRIP: Duration = Duration::from_millis(1);
const LIMITS: Limits = Limits { base: 1200, most: 9216 };

/// The longest time that the reported MTU may be too large: the confirmation interval, four minimum
/// timeouts and a round trip.
const MAX_OVERESTIMATE: Duration = Duration::from_millis(1500 + 4 * 250 + 10);

struct Simulation {
    search: Search,
    now: Instant,
    path_mtu: u16,
    sends_too_big: bool,
    answers_probes: bool,
    /// The loss rate, per 1,000 probes.
    loss_per_mille: u64,
    replies: VecDeque<(Instant, Probe)>,
    random: SmallRng,
    too_high_since: Option<Instant>,
    max_overestimate: Duration,
}

impl Simulation {
    fn new(path_mtu: u16, limits: Limits) -> Self {
        let now = Instant::now();
        Self {
            search: Search::new(limits, Timing::default(), now),
            now,
            path_mtu,
            sends_too_big: false,
            answers_probes: true,
            loss_per_mille: 0,
            replies: VecDeque::new(),
            random: SmallRng::seed_from_u64(67),
            too_high_since: None,
            max_overestimate: Duration::ZERO,
        }
    }

    /// Creates a simulation on an Ethernet device, and runs it until the search has completed.
    fn converged(path_mtu: u16) -> Self {
        let mut sim = Self::new(path_mtu, Limits { base: 1200, most: 1500 });
        sim.run_to_completion();
        sim
    }

    fn send(&mut self, probe: Probe) {
        if probe.size > self.path_mtu {
            if self.sends_too_big {
                let quoted = QuotedPacket::Probe(probe.sequence);
                self.search.too_big(quoted, self.path_mtu.into(), self.now);
            }
        } else if self.answers_probes && self.random.next_u64() % 1000 >= self.loss_per_mille {
            self.replies.push_back((self.now + ROUND_TRIP, probe));
        }
    }

    /// Advances the clock to the next event, if that is before `end`.
    fn run_next_event(&mut self, end: Instant) -> bool {
        let reply_time = self.replies.front().map(|(arrival, _)| *arrival);
        let next_event =
            reply_time.map_or(self.search.due(), |arrival| arrival.min(self.search.due()));
        self.now = self.now.max(next_event.min(end));
        self.track_overestimate();
        if next_event > end {
            return false;
        }
        while let Some((_, probe)) = self.replies.pop_front_if(|(arrival, _)| *arrival <= self.now)
        {
            let Probe { size, sequence, token } = probe;
            assert!(self.search.answered(sequence, token, size.into(), self.now));
        }
        for probe in self.search.poll(self.now, &mut || self.random.next_u64()) {
            self.send(probe);
        }
        self.track_overestimate();
        true
    }

    fn track_overestimate(&mut self) {
        if self.search.mtu() <= self.path_mtu || !self.answers_probes {
            self.too_high_since = None;
            return;
        }
        let too_high_since = *self.too_high_since.get_or_insert(self.now);
        self.max_overestimate = self.max_overestimate.max(self.now - too_high_since);
    }

    /// Advances the clock, and returns the number of probes sent.
    fn run_for(&mut self, time: Duration) -> u64 {
        let (end, sent_before) = (self.now + time, self.search.counts().sent);
        while self.run_next_event(end) {}
        self.search.counts().sent - sent_before
    }

    fn run_to_completion(&mut self) -> Duration {
        let (start, end) = (self.now, self.now + Duration::from_secs(60));
        while self.run_next_event(end) {
            if self.search.state() == State::Complete {
                return self.now - start;
            }
        }
        panic!("the search does not complete: {:?}", self.search);
    }

    fn datagram_was_too_big(&mut self, length: usize, mtu: u32) -> bool {
        self.search.too_big(QuotedPacket::Datagram(length), mtu, self.now)
    }

    fn mtu_and_state(&self) -> (u16, State) {
        (self.search.mtu(), self.search.state())
    }
}

#[test]
fn device_mtu_is_confirmed_with_two_probes() {
    let mut sim = Simulation::new(9216, LIMITS);
    assert_eq!(sim.mtu_and_state(), (9216, State::Base));
    assert_eq!(sim.run_to_completion(), ROUND_TRIP);
    assert_eq!(sim.mtu_and_state(), (9216, State::Complete));
    assert_eq!(sim.search.counts().sent, 2);
    assert_eq!(sim.search.confirmed(), Some(sim.now));
    assert_eq!(sim.search.round_trip(), Some(ROUND_TRIP));
    // Once the search is complete, one probe is sent per confirmation interval.
    let sent_count = sim.run_for(Duration::from_secs(150));
    assert!((100..=115).contains(&sent_count), "{sent_count}");
}

#[test]
fn smaller_path_mtu_is_found_exactly() {
    for (path_mtu, device_mtu) in
        [(1450, 1500), (1483, 1500), (1499, 1500), (1280, 9216), (8951, 9000)]
    {
        for sends_too_big in [false, true] {
            let limits = Limits { most: device_mtu, ..LIMITS };
            let mut sim = Simulation { sends_too_big, ..Simulation::new(path_mtu, limits) };
            let elapsed = sim.run_to_completion();
            assert_eq!(sim.mtu_and_state(), (path_mtu, State::Complete));
            let (max_millis, max_probes) = if sends_too_big { (10, 30) } else { (7000, 250) };
            assert!(elapsed < Duration::from_millis(max_millis), "{path_mtu}: {elapsed:?}");
            assert!(sim.search.counts().sent < max_probes, "{:?}", sim.search.counts());
            assert!(sim.max_overestimate <= MAX_OVERESTIMATE, "{:?}", sim.max_overestimate);
        }
    }
}

#[test]
fn only_plausible_icmp_too_big_errors_lower_the_mtu() {
    let mut sim = Simulation::converged(1500);
    // Rejected: below the base, not below the current MTU, for a packet that fits, or above 64 KiB.
    for (length, mtu) in [(1500, 1199), (1500, 68), (1500, 0), (1500, 1500), (1400, 1400)] {
        assert!(!sim.datagram_was_too_big(length, mtu), "{length}, {mtu}");
    }
    assert!(!sim.datagram_was_too_big(70_000, 66_000));
    assert!(!sim.search.too_big(QuotedPacket::Probe(1), 1400, sim.now), "no such probe");
    assert_eq!(sim.search.counts().unbelieved, 7);
    assert_eq!(sim.mtu_and_state(), (1500, State::Complete));
    sim.path_mtu = 1400;
    assert!(sim.datagram_was_too_big(1500, 1400));
    assert_eq!(sim.search.mtu(), 1400, "at once");
    sim.run_to_completion();
    assert_eq!(sim.mtu_and_state(), (1400, State::Complete));
}

#[test]
fn after_a_forged_icmp_too_big_later_ones_do_not_lower_the_mtu() {
    let mut sim = Simulation::converged(1500);
    assert!(sim.datagram_was_too_big(1500, 1300));
    assert_eq!(sim.search.mtu(), 1300);
    let sent_count = sim.run_for(10 * ROUND_TRIP);
    assert_eq!(sim.mtu_and_state(), (1500, State::Complete));
    assert!(sent_count < 30, "{sent_count}");
    let mut sent_count = 0;
    for _ in 0..50_000 {
        assert!(sim.datagram_was_too_big(1500, 1301));
        sent_count += sim.run_for(Duration::from_millis(1));
        assert_eq!(sim.search.mtu(), 1500);
    }
    // At most one probe per minimum timeout.
    assert!(sent_count <= 50 * 4, "{sent_count}");
}

#[test]
fn continuous_icmp_too_big_errors_do_not_stall_the_search() {
    let mut sim = Simulation::converged(1500);
    for mtu in (1210..1490).rev() {
        sim.datagram_was_too_big(1500, mtu);
        sim.run_for(Duration::from_micros(100));
    }
    sim.run_for(10 * ROUND_TRIP);
    assert_eq!(sim.mtu_and_state(), (1500, State::Complete));
}

#[test]
fn mtu_of_an_unresponsive_peer_comes_from_the_device_or_icmp_errors() {
    let mut sim = Simulation { answers_probes: false, ..Simulation::new(1500, LIMITS) };
    sim.run_for(Duration::from_secs(10));
    assert_eq!(sim.mtu_and_state(), (9216, State::Unanswered));
    assert!(sim.datagram_was_too_big(9216, 4000));
    assert!(!sim.datagram_was_too_big(9216, 4000), "the MTU is already that low");
    sim.run_for(Duration::from_secs(10));
    assert!(sim.datagram_was_too_big(4000, 1500), "the next router");
    sim.run_for(Duration::from_secs(30));
    assert_eq!(sim.mtu_and_state(), (1500, State::Unanswered));
    let sent_count = sim.run_for(Duration::from_secs(100));
    assert!(sent_count <= 100, "{sent_count} small probes, or fewer than one in a second");
    // An unconfirmed MTU expires.
    sim.run_for(Timing::default().raise);
    assert_eq!(sim.mtu_and_state(), (9216, State::Unanswered));
    (sim.answers_probes, sim.path_mtu) = (true, 1450);
    sim.run_for(MAX_OVERESTIMATE + Timing::default().most);
    assert!(sim.search.mtu() <= 1450);
    sim.run_to_completion();
    assert_eq!(sim.mtu_and_state(), (1450, State::Complete));
}

#[test]
fn peer_outage_keeps_the_last_path_mtu() {
    let mut sim = Simulation::converged(1450);
    sim.answers_probes = false;
    sim.run_for(Duration::from_secs(30));
    assert_eq!(sim.mtu_and_state(), (1450, State::Unanswered));
    sim.answers_probes = true;
    sim.run_for(Duration::from_secs(2));
    assert_eq!(sim.mtu_and_state(), (1450, State::Complete));
}

#[test]
fn state_is_error_while_the_path_mtu_is_below_the_base_mtu() {
    let mut sim = Simulation::new(1000, LIMITS);
    sim.run_for(Duration::from_secs(10));
    assert_eq!(sim.mtu_and_state(), (1200, State::Error));
    sim.path_mtu = 1450;
    sim.run_for(Duration::from_secs(2));
    sim.run_to_completion();
    assert_eq!(sim.mtu_and_state(), (1450, State::Complete));
}

#[test]
fn larger_mtu_is_found_after_the_raise_timer() {
    let mut sim = Simulation::converged(1450);
    sim.path_mtu = 1500;
    sim.run_for(Timing::default().raise - Duration::from_secs(2));
    assert_eq!(sim.search.mtu(), 1450);
    sim.run_for(Duration::from_secs(4));
    assert_eq!(sim.mtu_and_state(), (1500, State::Complete));
    // A raise attempt that finds no larger MTU costs three lost probes.
    sim.path_mtu = 1450;
    sim.run_for(Duration::from_secs(20));
    assert_eq!(sim.mtu_and_state(), (1450, State::Complete));
    let lost_before = sim.search.counts().lost;
    sim.run_for(2 * Timing::default().raise);
    let lost_count = sim.search.counts().lost - lost_before;
    assert!((3..=6).contains(&lost_count), "{lost_count}");
}

#[test]
fn replies_that_match_no_probe_are_ignored() {
    let mut sim = Simulation::new(9216, LIMITS);
    let probes = sim.search.poll(sim.now, &mut || sim.random.next_u64());
    let Probe { size, sequence, token } = *probes.last().unwrap();
    let now = sim.now;
    for (sequence, token, size) in [
        (sequence.wrapping_add(1), token, size),
        (sequence, token ^ 1, size),
        (sequence, token, size - 1),
        (sequence, token, size + 1),
    ] {
        assert!(!sim.search.answered(sequence, token, size.into(), now));
    }
    assert_eq!((sim.search.counts().answered, sim.search.state()), (0, State::Base));
    assert!(sim.search.answered(sequence, token, size.into(), now));
    assert!(!sim.search.answered(sequence, token, size.into(), now), "a duplicate");
}

#[test]
fn probe_sizes_that_the_device_refuses_fail_without_waiting_for_a_timeout() {
    let mut sim = Simulation::new(9216, LIMITS);
    sim.run_to_completion();
    let end = sim.now + Duration::from_millis(1510);
    let device_mtu = 1500;
    while sim.now < end {
        sim.now = sim.search.due().min(end);
        let (now, mut random) = (sim.now, || sim.random.next_u64());
        for probe in sim.search.poll(now, &mut random) {
            if probe.size > device_mtu {
                sim.search.refused(probe.size, now);
            } else {
                sim.search.answered(probe.sequence, probe.token, probe.size.into(), now);
            }
        }
    }
    assert_eq!(sim.mtu_and_state(), (1500, State::Complete));
    // The device's MTU is lowered, and then raised.
    for new_mtu in [1400, 1450] {
        sim.path_mtu = new_mtu;
        sim.search.limit(new_mtu, sim.now);
        sim.run_for(Duration::from_secs(1));
        assert_eq!(sim.mtu_and_state(), (new_mtu, State::Complete));
    }
}

/// A sequence of path changes: the new MTU, whether routers send ICMP errors, and the duration.
fn path_changes() -> impl Strategy<Value = Vec<(u16, bool, u64)>> {
    let sizes = prop_oneof![1280..=9216u16, 1280..=1500u16, Just(1500), Just(1450)];
    prop::collection::vec((sizes, any::<bool>(), 0..20_000u64), 1..8)
}

fn check(sim: &mut Simulation, path_changes: &[(u16, bool, u64)]) -> Result<(), TestCaseError> {
    for &(path_mtu, sends_too_big, milliseconds) in path_changes {
        (sim.path_mtu, sim.sends_too_big) = (path_mtu, sends_too_big);
        sim.too_high_since = None;
        sim.run_for(Duration::from_millis(milliseconds));
        prop_assert!(sim.search.in_flight.sent_probes.len() <= MAX_IN_FLIGHT + 16);
        if sim.loss_per_mille == 0 {
            prop_assert!(sim.max_overestimate <= MAX_OVERESTIMATE, "{:?}", sim.max_overestimate);
        }
    }
    // Lost probes can make a search end below the real MTU, so allow later searches to correct it.
    for _ in 0..20 {
        sim.run_for(Timing::default().raise + Duration::from_secs(10));
        if sim.search.mtu() == sim.path_mtu {
            return Ok(());
        }
    }
    prop_assert_eq!(sim.search.mtu(), sim.path_mtu, "{:?}", sim.search);
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    #[test]
    fn search_finds_any_path_mtu_exactly_and_overestimates_only_briefly(
        path_changes in path_changes(), seed in any::<u64>(),
    ) {
        let mut sim = Simulation { random: SmallRng::seed_from_u64(seed), ..Simulation::new(9216, LIMITS) };
        check(&mut sim, &path_changes)?;
    }

    #[test]
    fn search_converges_despite_packet_loss(
        path_changes in path_changes(), seed in any::<u64>(), loss_per_mille in 1..150u64,
    ) {
        let random = SmallRng::seed_from_u64(seed);
        let mut sim = Simulation { random, loss_per_mille, ..Simulation::new(9216, LIMITS) };
        check(&mut sim, &path_changes)?;
        // Losing all probes of a confirmation three times in a row is very rare.
        prop_assert!(sim.max_overestimate <= 3 * MAX_OVERESTIMATE, "{:?}", sim.max_overestimate);
    }

    #[test]
    fn arbitrary_events_keep_the_mtu_within_its_limits(
        events in prop::collection::vec((0..6u8, any::<u32>(), any::<u16>(), 0..2000u64), 1..257),
    ) {
        let mut sim = Simulation::new(1450, LIMITS);
        for (kind, value, size, milliseconds) in events {
            let (search, now) = (&mut sim.search, sim.now);
            match kind {
                0 => { search.too_big(QuotedPacket::Datagram(size.into()), value % 10_000, now); }
                1 => { search.too_big(QuotedPacket::Probe(size), value, now); }
                2 => search.refused(size, now),
                3 => { search.answered(size, value.into(), size.into(), now); }
                4 => search.limit(size.max(68), now),
                _ => search.unreachable(),
            }
            sim.run_for(Duration::from_millis(milliseconds));
            let device_mtu = sim.search.limits.most;
            prop_assert!(sim.search.mtu() <= device_mtu && sim.search.mtu() >= 1200.min(device_mtu));
            prop_assert!(sim.search.in_flight.sent_probes.len() <= MAX_IN_FLIGHT + 16);
        }
    }
}
