//! Tests of the path MTU search over simulated paths.

use std::collections::VecDeque;

use proptest::prelude::*;
use proptest::test_runner::TestCaseError;

use super::*;
use crate::pmtu::in_flight::MAX_IN_FLIGHT;

const TIMING: Timing = Timing {
    confirm: Duration::from_millis(1500),
    raise: Duration::from_secs(600),
    least: Duration::from_millis(250),
    most: Duration::from_secs(1),
};
const LIMITS: Limits = Limits { base: 1200, most: 9216 };

/// How long more may be reported than passes: four times the least wait after a confirmation, and a
/// round trip.
const BOUND: Duration = Duration::from_millis(1500 + 4 * 250 + 10);

/// A path with a host at its end, and a clock that is turned by hand.
struct World {
    search: Search,
    now: Instant,
    /// What the narrowest link carries.
    path: u16,
    /// Whether its router says so when a packet is too big.
    tells: bool,
    /// Whether the host answers.
    answers: bool,
    /// Of 1,000 probes, so many are lost, or their answers.
    loss: u64,
    /// On the way back: when, and the probe.
    answering: VecDeque<(Instant, Probe)>,
    seed: u64,
    /// Since when more is reported than passes.
    excess: Option<Instant>,
    longest_excess: Duration,
    round_trip: Duration,
}

fn random(seed: &mut u64) -> u64 {
    // SplitMix64 (Steele, Lea, Flood: Fast splittable pseudorandom number generators, 2014).
    *seed = seed.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let mut word = *seed;
    word = (word ^ (word >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    word = (word ^ (word >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    word ^ (word >> 31)
}

impl World {
    fn new(path: u16, limits: Limits) -> Self {
        let now = Instant::now();
        Self {
            search: Search::new(limits, TIMING, now),
            now,
            path,
            tells: false,
            answers: true,
            loss: 0,
            answering: VecDeque::new(),
            seed: 67,
            excess: None,
            longest_excess: Duration::ZERO,
            round_trip: Duration::from_millis(1),
        }
    }

    fn send(&mut self, probe: Probe) {
        if probe.size > self.path {
            if self.tells {
                let about = QuotedPacket::Probe(probe.sequence);
                self.search.too_big(about, self.path.into(), self.now);
            }
        } else if self.answers && random(&mut self.seed) % 1000 >= self.loss {
            self.answering.push_back((self.now + self.round_trip, probe));
        }
    }

    /// Turns the clock to the next thing that happens, if that is before `end`.
    fn step(&mut self, end: Instant) -> bool {
        let answer = self.answering.front().map(|(at, _)| *at);
        let next = answer.map_or(self.search.due(), |at| at.min(self.search.due()));
        self.turn(next.min(end));
        if next > end {
            return false;
        }
        while let Some((_, probe)) = self.answering.pop_front_if(|(at, _)| *at <= self.now) {
            let Probe { size, sequence, token } = probe;
            assert!(self.search.answered(sequence, token, size.into(), self.now));
        }
        for probe in self.search.poll(self.now, &mut || random(&mut self.seed)) {
            self.send(probe);
        }
        self.watch();
        true
    }

    fn turn(&mut self, to: Instant) {
        self.now = self.now.max(to);
        self.watch();
    }

    fn watch(&mut self) {
        if self.search.mtu() <= self.path || !self.answers {
            self.excess = None;
            return;
        }
        let since = *self.excess.get_or_insert(self.now);
        self.longest_excess = self.longest_excess.max(self.now - since);
    }

    fn run(&mut self, time: Duration) {
        let end = self.now + time;
        while self.step(end) {}
    }

    /// Runs until the search is over.
    fn settle(&mut self) -> Duration {
        let (start, end) = (self.now, self.now + Duration::from_secs(60));
        while self.step(end) {
            if self.search.state() == State::Complete {
                return self.now - start;
            }
        }
        panic!("no end: {:?}", self.search);
    }

    fn datagram_was_too_big(&mut self, length: usize, mtu: u32) -> bool {
        self.search.too_big(QuotedPacket::Datagram(length), mtu, self.now)
    }

    fn reported(&self) -> (u16, State) {
        (self.search.mtu(), self.search.state())
    }
}

#[test]
fn what_the_device_takes_passes_mostly_and_costs_two_packets() {
    let mut world = World::new(9216, LIMITS);
    assert_eq!(world.reported(), (9216, State::Base));
    assert_eq!(world.settle(), world.round_trip);
    assert_eq!(world.reported(), (9216, State::Complete));
    assert_eq!(world.search.counts().sent, 2);
    assert_eq!(world.search.confirmed(), Some(world.now));
    assert_eq!(world.search.round_trip(), Some(world.round_trip));
    // Then one for each confirmation, of which none takes longer than said.
    world.run(Duration::from_secs(150));
    let sent = world.search.counts().sent - 2;
    assert!((100..=115).contains(&sent), "{sent}");
}

#[test]
fn a_narrow_path_is_known_to_the_byte() {
    for (path, most) in [(1450, 1500), (1483, 1500), (1499, 1500), (1280, 9216), (8951, 9000)] {
        for tells in [false, true] {
            let mut world = World { tells, ..World::new(path, Limits { base: 1200, most }) };
            let took = world.settle();
            assert_eq!(world.reported(), (path, State::Complete));
            let (most, sent) = if tells { (10, 30) } else { (7000, 250) };
            assert!(took < Duration::from_millis(most), "{path}: {took:?}");
            assert!(world.search.counts().sent < sent, "{:?}", world.search.counts());
            assert!(world.longest_excess <= BOUND, "{:?}", world.longest_excess);
        }
    }
}

#[test]
fn a_router_is_believed_if_it_may_be_right() {
    let mut world = World::new(1500, Limits { base: 1200, most: 1500 });
    world.settle();
    // Not below the base, not what passes, not of a packet that fits; nothing of 64 KiB and more.
    for (length, mtu) in [(1500, 1199), (1500, 68), (1500, 0), (1500, 1500), (1400, 1400)] {
        assert!(!world.datagram_was_too_big(length, mtu), "{length}, {mtu}");
    }
    assert!(!world.datagram_was_too_big(70_000, 66_000));
    assert!(!world.search.too_big(QuotedPacket::Probe(1), 1400, world.now), "no such probe");
    assert_eq!(world.search.counts().unbelieved, 7);
    assert_eq!(world.reported(), (1500, State::Complete));
    world.path = 1400;
    assert!(world.datagram_was_too_big(1500, 1400));
    assert_eq!(world.search.mtu(), 1400, "at once");
    world.settle();
    assert_eq!(world.reported(), (1400, State::Complete));
}

#[test]
fn a_forged_error_is_found_out_and_the_next_ones_change_nothing() {
    let mut world = World::new(1500, Limits { base: 1200, most: 1500 });
    world.settle();
    let before = world.search.counts().sent;
    assert!(world.datagram_was_too_big(1500, 1300));
    assert_eq!(world.search.mtu(), 1300);
    world.run(10 * world.round_trip);
    assert_eq!(world.reported(), (1500, State::Complete));
    let sent = world.search.counts().sent - before;
    assert!(sent < 30, "{sent}");
    let (before, end) = (world.search.counts().sent, world.now + Duration::from_secs(50));
    while world.now < end {
        assert!(world.datagram_was_too_big(1500, 1301));
        world.run(Duration::from_millis(1));
        assert_eq!(world.search.mtu(), 1500);
    }
    // No more than one for each of the shortest waits.
    let sent = world.search.counts().sent - before;
    assert!(sent <= 50 * 4, "{sent}");
}

#[test]
fn errors_without_end_do_not_keep_a_search_from_its_end() {
    let mut world = World::new(1500, Limits { base: 1200, most: 1500 });
    world.settle();
    for mtu in (1210..1490).rev() {
        world.datagram_was_too_big(1500, mtu);
        world.run(Duration::from_micros(100));
    }
    world.run(10 * world.round_trip);
    assert_eq!(world.reported(), (1500, State::Complete));
}

#[test]
fn a_host_that_never_answers_has_what_the_device_takes_and_routers_say() {
    let mut world = World { answers: false, ..World::new(1500, LIMITS) };
    world.run(Duration::from_secs(10));
    assert_eq!(world.reported(), (9216, State::Unanswered));
    assert!(world.datagram_was_too_big(9216, 4000));
    assert!(!world.datagram_was_too_big(9216, 4000), "it is no news");
    world.run(Duration::from_secs(10));
    assert!(world.datagram_was_too_big(4000, 1500), "the next router");
    world.run(Duration::from_secs(30));
    assert_eq!(world.reported(), (1500, State::Unanswered));
    let before = world.search.counts().sent;
    world.run(Duration::from_secs(100));
    let sent = world.search.counts().sent - before;
    assert!(sent <= 100, "{sent} small probes, or fewer than one in a second");
    // What nobody confirms is not kept for ever.
    world.run(TIMING.raise);
    assert_eq!(world.reported(), (9216, State::Unanswered));
    (world.answers, world.path) = (true, 1450);
    world.run(BOUND + TIMING.most);
    assert!(world.search.mtu() <= 1450);
    world.settle();
    assert_eq!(world.reported(), (1450, State::Complete));
}

#[test]
fn a_host_that_is_away_for_a_while_keeps_its_path() {
    let mut world = World::new(1450, Limits { base: 1200, most: 1500 });
    world.settle();
    world.answers = false;
    world.run(Duration::from_secs(30));
    assert_eq!(world.reported(), (1450, State::Unanswered));
    world.answers = true;
    world.run(Duration::from_secs(2));
    assert_eq!(world.reported(), (1450, State::Complete));
}

#[test]
fn less_than_the_base_is_an_error_until_it_passes() {
    let mut world = World::new(1000, LIMITS);
    world.run(Duration::from_secs(10));
    assert_eq!(world.reported(), (1200, State::Error));
    world.path = 1450;
    world.run(Duration::from_secs(2));
    world.settle();
    assert_eq!(world.reported(), (1450, State::Complete));
}

#[test]
fn more_is_found_again() {
    let mut world = World::new(1450, Limits { base: 1200, most: 1500 });
    world.settle();
    world.path = 1500;
    world.run(TIMING.raise - Duration::from_secs(2));
    assert_eq!(world.search.mtu(), 1450);
    world.run(Duration::from_secs(4));
    assert_eq!(world.reported(), (1500, State::Complete));
    // And where there is no more, that costs three probes besides the usual.
    world.path = 1450;
    world.run(Duration::from_secs(20));
    assert_eq!(world.reported(), (1450, State::Complete));
    let before = world.search.counts().lost;
    world.run(2 * TIMING.raise);
    let lost = world.search.counts().lost - before;
    assert!((3..=6).contains(&lost), "{lost}");
}

#[test]
fn what_answers_no_probe_changes_nothing() {
    let mut world = World::new(9216, LIMITS);
    let probes = world.search.poll(world.now, &mut || random(&mut world.seed));
    let Probe { size, sequence, token } = *probes.last().unwrap();
    let now = world.now;
    for (sequence, token, size) in [
        (sequence.wrapping_add(1), token, size),
        (sequence, token ^ 1, size),
        (sequence, token, size - 1),
        (sequence, token, size + 1),
    ] {
        assert!(!world.search.answered(sequence, token, size.into(), now));
    }
    assert_eq!((world.search.counts().answered, world.search.state()), (0, State::Base));
    assert!(world.search.answered(sequence, token, size.into(), now));
    assert!(!world.search.answered(sequence, token, size.into(), now), "once");
}

#[test]
fn what_the_device_refuses_needs_no_wait() {
    let mut world = World::new(9216, LIMITS);
    world.settle();
    let end = world.now + Duration::from_millis(1510);
    let device = 1500;
    while world.now < end {
        world.now = world.search.due().min(end);
        let (now, mut random) = (world.now, || random(&mut world.seed));
        for probe in world.search.poll(now, &mut random) {
            if probe.size > device {
                world.search.refused(probe.size, now);
            } else {
                world.search.answered(probe.sequence, probe.token, probe.size.into(), now);
            }
        }
    }
    assert_eq!(world.reported(), (1500, State::Complete));
    // The device is known to take less, and then more.
    for most in [1400, 1450] {
        world.path = most;
        world.search.limit(most, world.now);
        world.run(Duration::from_secs(1));
        assert_eq!(world.reported(), (most, State::Complete));
    }
}

/// What may happen on a path: what it carries from now on, whether routers say so, for how long.
fn happenings() -> impl Strategy<Value = Vec<(u16, bool, u64)>> {
    let sizes = prop_oneof![1280..=9216u16, 1280..=1500u16, Just(1500), Just(1450)];
    prop::collection::vec((sizes, any::<bool>(), 0..20_000u64), 1..8)
}

fn check(world: &mut World, happenings: &[(u16, bool, u64)]) -> Result<(), TestCaseError> {
    for &(path, tells, milliseconds) in happenings {
        (world.path, world.tells) = (path, tells);
        world.excess = None;
        world.run(Duration::from_millis(milliseconds));
        prop_assert!(world.search.flight.sent.len() <= MAX_IN_FLIGHT + 16);
        if world.loss == 0 {
            prop_assert!(world.longest_excess <= BOUND, "{:?}", world.longest_excess);
        }
    }
    // Errors of a search are left for the next: with losses it may take some.
    for _ in 0..20 {
        world.run(TIMING.raise + Duration::from_secs(10));
        if world.search.mtu() == world.path {
            return Ok(());
        }
    }
    prop_assert_eq!(world.search.mtu(), world.path, "{:?}", world.search);
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    #[test]
    fn any_path_is_known_to_the_byte_and_never_overrated_for_long(
        happenings in happenings(), seed in any::<u64>(),
    ) {
        let mut world = World { seed, ..World::new(9216, LIMITS) };
        check(&mut world, &happenings)?;
    }

    #[test]
    fn losses_delay_but_do_not_mislead(
        happenings in happenings(), seed in any::<u64>(), loss in 1..150u64,
    ) {
        let mut world = World { seed, loss, ..World::new(9216, LIMITS) };
        check(&mut world, &happenings)?;
        // Losing three times in a row what confirms, and all that is smaller, is very rare.
        prop_assert!(world.longest_excess <= 3 * BOUND, "{:?}", world.longest_excess);
    }

    #[test]
    fn no_news_are_too_wrong(
        news in prop::collection::vec((0..6u8, any::<u32>(), any::<u16>(), 0..2000u64), 1..257),
    ) {
        let mut world = World::new(1450, LIMITS);
        for (kind, value, size, milliseconds) in news {
            let (search, now) = (&mut world.search, world.now);
            match kind {
                0 => { search.too_big(QuotedPacket::Datagram(size.into()), value % 10_000, now); }
                1 => { search.too_big(QuotedPacket::Probe(size), value, now); }
                2 => search.refused(size, now),
                3 => { search.answered(size, value.into(), size.into(), now); }
                4 => search.limit(size.max(68), now),
                _ => search.unreachable(),
            }
            world.run(Duration::from_millis(milliseconds));
            let most = world.search.limits.most;
            prop_assert!(world.search.mtu() <= most && world.search.mtu() >= 1200.min(most));
            prop_assert!(world.search.flight.sent.len() <= MAX_IN_FLIGHT + 16);
        }
    }
}
