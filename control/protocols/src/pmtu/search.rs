//! Path MTU search for one peer, a state machine without I/O: datagram packetization layer path MTU
//! discovery (DPLPMTUD, RFC 8899). Probes are echo requests, which any host answers; ICMP errors
//! are hints.
//!
//! A *trial* sends several sizes at once, in up to three rounds. An answered size passes. A size
//! lost three times fails if a smaller one was answered meanwhile; otherwise the peer is considered
//! down.
//!
//! Let `T` be the probe timeout (RFC 8899's PROBE_TIMER, from the round-trip time) and `C` the
//! confirmation interval. The reported MTU exceeds the real one for at most the larger of `C` + 4
//! `T` and 8 `T`, unless all smaller probes of a trial are lost too. For a peer that has never
//! answered, the bound is `C` + 3 `T` plus the longest `T`, from when it starts to answer.
//!
//! Deviations from RFC 8899: the first reported value is the device MTU and not the base (5.2),
//! since nearly every path carries it and inner senders would be told to shrink their packets; `T`
//! may be below a second (5.1.1), since round-trip times are known; confirmation (5.1.1) never
//! stops, since nothing else reports lost datagrams; a size that failed only by loss is tried once
//! more before a search ends.

use std::time::{Duration, Instant};

use dataplane::device::icmp::MIN_SIZE;

use super::in_flight::{Probe, ProbesInFlight};
use super::sizes;
use super::status::{Counts, State};
use super::trial::{Purpose, Trial};

/// What a path may carry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// What any path is taken to carry (`BASE_PLPMTU`): 1,200 over IPv4, 1,280 over IPv6.
    pub base: u16,
    /// What the device carries (`MAX_PLPMTU`).
    pub most: u16,
}

/// How long things take.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Timing {
    /// From one confirmation of what is reported to the next.
    pub confirm: Duration,
    /// From the end of a search to a look at whether more passes (`PMTU_RAISE_TIMER`).
    pub raise: Duration,
    /// The least time that an answer is waited for, whatever the round-trip time.
    pub least: Duration,
    /// The most, and the time while no round trip is known.
    pub most: Duration,
}

/// The packet that an ICMP error quotes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum QuotedPacket {
    /// The probe of this number.
    Probe(u16),
    /// A datagram of so many bytes, its IP header included.
    Datagram(usize),
}

/// Sizes of a wide trial besides the least, the base, and what is reported.
const WIDE: usize = 8;
/// After a false ICMP error about a datagram, such errors only trigger early probes for this long.
const DISTRUST_PERIOD: Duration = Duration::from_secs(60);

/// The search for one host's path MTU.
#[derive(Debug)]
pub struct Search {
    limits: Limits,
    timing: Timing,
    state: State,
    /// What is reported.
    mtu: u16,
    /// The smallest size that is known not to pass; one more than the device takes if none is.
    high: u16,
    /// The last `high` that was tried once more, or that needs not be.
    settled: u16,
    trial: Option<Trial>,
    due: Instant,
    raise: Instant,
    distrust: Option<Instant>,
    /// Whether `high` is only what an error about a datagram says.
    hearsay: bool,
    confirmed: Option<Instant>,
    flight: ProbesInFlight,
}

impl Search {
    /// Begins at `now`, with what the device takes as long as nothing else is known.
    pub fn new(limits: Limits, timing: Timing, now: Instant) -> Self {
        let mut search = Self {
            limits,
            timing,
            state: State::Base,
            mtu: limits.most,
            high: limits.most.saturating_add(1),
            settled: 0,
            trial: None,
            due: now,
            raise: now + timing.raise,
            distrust: None,
            hearsay: false,
            confirmed: None,
            flight: ProbesInFlight::default(),
        };
        search.begin(Purpose::Confirm, vec![MIN_SIZE, limits.most], now);
        search
    }

    /// The path MTU in bytes, IP header included.
    pub fn mtu(&self) -> u16 {
        self.mtu
    }

    /// What is known of it.
    pub fn state(&self) -> State {
        self.state
    }

    /// When it was last confirmed.
    pub fn confirmed(&self) -> Option<Instant> {
        self.confirmed
    }

    /// The smoothed round-trip time.
    pub fn round_trip(&self) -> Option<Duration> {
        self.flight.round_trip()
    }

    /// What was sent and heard.
    pub fn counts(&self) -> Counts {
        self.flight.counts
    }

    /// When [`Search::poll`] has something to do.
    pub fn due(&self) -> Instant {
        self.due
    }

    /// Sets the time between confirmations, from the next one on.
    pub fn confirm_every(&mut self, confirm: Duration) {
        self.timing.confirm = confirm;
    }

    /// The same, and brings the next one forward if it would come later than that.
    pub(super) fn confirm_within(&mut self, confirm: Duration, now: Instant) {
        self.confirm_every(confirm);
        if self.trial.is_none() {
            self.due = self.due.min(self.confirmed.map_or(now, |last| now.max(last + confirm)));
        }
    }

    /// Delays a distant confirmation to a multiple of `period` after `origin`.
    pub(super) fn align(&mut self, origin: Instant, period: Duration, now: Instant) {
        if self.trial.is_none() && self.due > now + 4 * period {
            let periods = self.due.duration_since(origin).div_duration_f64(period).ceil();
            self.due = origin + period.mul_f64(periods);
        }
    }

    /// What is to be sent now. `random` gives numbers that nobody can guess.
    pub fn poll(&mut self, now: Instant, random: &mut impl FnMut() -> u64) -> Vec<Probe> {
        self.flight.forget(now, self.timing);
        // Each step ends in a wait or in a trial that sends: at most three follow each other.
        while self.due <= now {
            match self.trial.as_mut() {
                None => self.wake(now),
                Some(trial) if trial.is_answered() || trial.is_over() => self.conclude(now, random),
                Some(_) => return self.round(now, random),
            }
        }
        Vec::new()
    }

    /// An echo reply of `size` bytes has come. Whether it answers a probe: any other changes
    /// nothing.
    pub fn answered(&mut self, sequence: u16, token: u64, size: usize, now: Instant) -> bool {
        let Some(size) = self.flight.land(sequence, token, size, now) else { return false };
        if size >= self.mtu {
            self.confirmed = Some(now);
        }
        let timeout = self.flight.timeout(self.timing);
        match &mut self.trial {
            Some(trial) => {
                trial.answered = trial.answered.max(size);
                // What is known of the round trip may be news.
                let due = self.due.min(trial.began + timeout);
                self.due = if trial.is_answered() { now } else { due };
            }
            // A silent host's late answer.
            None if self.state == State::Unanswered => self.due = now,
            None => {}
        }
        true
    }

    /// The device does not take packets of `size` bytes.
    pub fn refused(&mut self, size: u16, now: Instant) {
        let Some(trial) = &mut self.trial else { return };
        trial.refused = trial.refused.min(size);
        if trial.purpose == Purpose::Confirm && trial.rounds == 1 && size <= self.mtu {
            self.high = self.high.min(size);
            self.settled = self.high;
            // No need to wait for what was not sent.
            self.due = now;
        } else if trial.is_answered() {
            self.due = now;
        }
    }

    /// A router says that a packet was too big for a link of `mtu` bytes (RFC 8899, 4.6.2).
    /// Whether that is believed, until probes show it. What is below the base, or not below what
    /// passes, is not.
    pub fn too_big(&mut self, about: QuotedPacket, mtu: u32, now: Instant) -> bool {
        let (length, authentic) = match about {
            QuotedPacket::Datagram(length) => (length, false),
            QuotedPacket::Probe(sequence) => {
                (self.flight.lose(sequence).map_or(0, usize::from), true)
            }
        };
        let below = if authentic { self.high } else { self.mtu };
        let believable = u16::try_from(mtu)
            .ok()
            .filter(|&mtu| self.base() <= mtu && usize::from(mtu) < length && mtu < below);
        let Some(mtu) = believable else {
            self.flight.counts.unbelieved += 1;
            return false;
        };
        self.flight.counts.too_big += 1;
        if mtu >= self.mtu {
            self.cap(mtu, now);
        } else if authentic || self.trusts(now) {
            self.lower(mtu, !authentic, now);
        } else {
            self.hasten(now);
        }
        true
    }

    /// A packet was not delivered for another reason: the path may be another soon.
    pub fn unreachable(&mut self) {
        self.flight.counts.unreachable += 1;
    }

    /// The device now takes so much, or so little.
    pub fn limit(&mut self, most: u16, now: Instant) {
        if most == self.limits.most {
            return;
        }
        self.limits.most = most;
        (self.high, self.settled) = (most.saturating_add(1), 0);
        // Before the host has answered nothing is known but this.
        let optimistic = matches!(self.state, State::Base | State::Unanswered);
        self.mtu = if optimistic { most } else { self.mtu.clamp(self.base(), most) };
        self.confirm(now);
    }

    /// Begins with what to do after a wait.
    fn wake(&mut self, now: Instant) {
        let raise = self.raise <= now;
        if raise {
            self.raise = now + self.timing.raise;
        }
        match self.state {
            State::Unanswered => {
                if raise {
                    // What was heard is old, and nothing confirms it.
                    self.mtu = self.limits.most;
                    self.high = self.limits.most.saturating_add(1);
                }
                self.begin(Purpose::Knock, vec![MIN_SIZE], now);
            }
            State::Complete if raise && self.mtu < self.limits.most => {
                self.high = self.limits.most.saturating_add(1);
                self.settled = self.mtu + 1;
                self.begin(Purpose::Widen, vec![self.mtu, self.mtu + 1], now);
            }
            _ => self.confirm(now),
        }
    }

    fn confirm(&mut self, now: Instant) {
        self.begin(Purpose::Confirm, vec![self.mtu], now);
        if self.state == State::Error {
            self.add_smaller();
        }
    }

    /// Confirms what has just been lost three times, with all that is smaller.
    fn suspect(&mut self, now: Instant) {
        self.begin(Purpose::Confirm, vec![self.mtu], now);
        if let Some(trial) = &mut self.trial {
            trial.rounds = 1;
        }
    }

    /// Sends a trial's next round.
    fn round(&mut self, now: Instant, random: &mut impl FnMut() -> u64) -> Vec<Probe> {
        let suspect = |trial: &Trial| trial.purpose == Purpose::Confirm && trial.rounds == 1;
        if self.trial.as_ref().is_some_and(suspect) {
            self.add_smaller();
        }
        let Some(trial) = &mut self.trial else { return Vec::new() };
        (trial.rounds, trial.began) = (trial.rounds + 1, now);
        let wanted = |size: &u16| trial.answered < *size && *size < trial.refused;
        let sizes: Vec<u16> = trial.sizes.iter().copied().filter(wanted).collect();
        self.due = now + self.flight.timeout(self.timing);
        sizes.into_iter().map(|size| self.flight.probe(size, now, random)).collect()
    }

    fn begin(&mut self, purpose: Purpose, sizes: Vec<u16>, now: Instant) {
        self.trial = Some(Trial::new(purpose, sizes, now));
        self.due = now;
    }

    /// Adds smaller sizes to a trial, so that its end tells what passes instead.
    fn add_smaller(&mut self) {
        let mut smaller = sizes::common(self.base(), self.mtu.saturating_sub(1), WIDE);
        smaller.extend([MIN_SIZE, self.base(), self.mtu]);
        smaller.sort_unstable();
        smaller.dedup();
        if let Some(trial) = &mut self.trial {
            trial.sizes = smaller;
        }
    }

    /// Ends a trial, if it is not to go on with more sizes.
    fn conclude(&mut self, now: Instant, random: &mut impl FnMut() -> u64) {
        let Some(trial) = self.trial.take() else { return };
        let Trial { purpose, answered, .. } = trial;
        match purpose {
            Purpose::Knock if answered > 0 => {
                self.confirm(now);
                self.add_smaller();
            }
            Purpose::Confirm if answered >= self.mtu => self.advance(now, random),
            Purpose::Confirm if answered >= self.base() => {
                self.fail_above(&trial);
                self.mtu = answered;
                self.advance(now, random);
            }
            Purpose::Confirm if answered > 0 => self.give_up(State::Error, now, random),
            Purpose::Knock | Purpose::Confirm => self.give_up(State::Unanswered, now, random),
            // Not even what is reported passes any more.
            Purpose::Widen | Purpose::Doubt if answered < self.mtu => self.suspect(now),
            Purpose::Widen => {
                self.fail_above(&trial);
                self.mtu = answered;
                self.advance(now, random);
            }
            Purpose::Doubt => self.decide(answered, now, random),
        }
    }

    /// The end of a trial of `high`.
    fn decide(&mut self, answered: u16, now: Instant, random: &mut impl FnMut() -> u64) {
        self.settled = self.high;
        let hearsay = std::mem::take(&mut self.hearsay);
        if answered >= self.high {
            self.mtu = answered;
            self.high = self.limits.most.saturating_add(1);
            self.distrust = hearsay.then_some(now + DISTRUST_PERIOD).or(self.distrust);
        }
        self.advance(now, random);
    }

    /// What a trial has lost above the largest answer fails.
    fn fail_above(&mut self, trial: &Trial) {
        let lost = trial.sizes.iter().copied().find(|&size| size > trial.answered);
        let high = lost.unwrap_or(u16::MAX).min(trial.refused);
        if high < self.high {
            (self.high, self.hearsay) = (high, false);
        }
    }

    /// What is reported passes: goes on to what is above it.
    fn advance(&mut self, now: Instant, random: &mut impl FnMut() -> u64) {
        if self.high <= self.mtu {
            self.high = self.limits.most.saturating_add(1);
        }
        let mut sizes = sizes::between(self.mtu, self.high);
        let known = self.high == self.settled || self.high > self.limits.most;
        if !sizes.is_empty() {
            sizes.insert(0, self.mtu);
            self.begin(Purpose::Widen, sizes, now);
            self.state = State::Searching;
        } else if known {
            if self.state != State::Complete {
                self.raise = now + self.timing.raise;
            }
            self.state = State::Complete;
            self.rest(now, random);
        } else {
            self.begin(Purpose::Doubt, vec![self.mtu, self.high], now);
            self.state = State::Searching;
        }
    }

    fn give_up(&mut self, state: State, now: Instant, random: &mut impl FnMut() -> u64) {
        (self.state, self.hearsay) = (state, false);
        if state == State::Error {
            self.mtu = self.base();
            self.high = self.limits.most.saturating_add(1);
        }
        self.rest(now, random);
    }

    /// Waits for the next confirmation, a little less each time, so that hosts don't fall into step.
    fn rest(&mut self, now: Instant, random: &mut impl FnMut() -> u64) {
        let part = u32::try_from(random() % 128).unwrap_or(0);
        let confirm = self.timing.confirm - self.timing.confirm / 1024 * part;
        // A search has confirmed it, too, but may have gone on for a while.
        let last = self.confirmed.filter(|_| self.state == State::Complete);
        self.due = (last.unwrap_or(now) + confirm).max(now);
        if self.mtu < self.limits.most && self.state != State::Error {
            self.due = self.due.min(self.raise.max(now));
        }
    }

    /// Whether an error about a datagram is worth something: not while another is being checked.
    fn trusts(&self, now: Instant) -> bool {
        !self.hearsay && self.distrust.is_none_or(|until| until <= now)
    }

    /// Confirms now what would be confirmed later, if it was not just confirmed.
    fn hasten(&mut self, now: Instant) {
        let fresh = self.confirmed.is_some_and(|at| now < at + self.timing.least);
        if self.trial.is_none() && !fresh {
            self.due = now;
        }
    }

    fn base(&self) -> u16 {
        self.limits.base.min(self.limits.most)
    }

    /// Reports less at once, and has it confirmed.
    fn lower(&mut self, mtu: u16, hearsay: bool, now: Instant) {
        (self.mtu, self.high, self.hearsay) = (mtu, mtu + 1, hearsay);
        self.raise = now + self.timing.raise;
        self.settled = if hearsay { 0 } else { self.high };
        self.begin(Purpose::Confirm, vec![MIN_SIZE, mtu], now);
    }

    /// A probe came no further than a link of `mtu` bytes, which is not less than is reported.
    fn cap(&mut self, mtu: u16, now: Instant) {
        (self.high, self.settled, self.hearsay) = (mtu + 1, mtu + 1, false);
        self.begin(Purpose::Widen, vec![self.mtu, mtu], now);
    }
}

#[cfg(test)]
mod tests;
