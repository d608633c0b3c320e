//! Path MTU search for one peer, a state machine without I/O: datagram packetization layer path MTU
//! discovery (DPLPMTUD, RFC 8899). Probes are echo requests, which any host answers, or notices
//! in a tunnel; ICMP errors are hints.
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

use netdev::icmp::MIN_SIZE;

use super::in_flight::{Probe, ProbesInFlight};
use super::sizes;
use super::status::{Counts, State};
use super::trial::{Purpose, Trial};

/// The bounds of a path MTU.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// The MTU that every path is assumed to have (`BASE_PLPMTU`): 1,200 for IPv4, 1,280 for IPv6.
    pub base: u16,
    /// The device's MTU (`MAX_PLPMTU`).
    pub most: u16,
}

/// The intervals and timeouts of a search.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Timing {
    /// The interval between confirmations of the reported MTU.
    pub confirm: Duration,
    /// The time from the end of a search to the next probe for a larger MTU (`PMTU_RAISE_TIMER`).
    pub(crate) raise: Duration,
    /// The minimum probe timeout.
    pub least: Duration,
    /// The maximum probe timeout, which is also used until the round-trip time is known.
    pub(crate) most: Duration,
}

/// The packet that an ICMP error quotes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum QuotedPacket {
    /// The probe with this sequence number.
    Probe(u16),
    /// A tunnel datagram of this size, including its IP header.
    Datagram(usize),
}

/// The number of common MTUs that are probed after a confirmation probe is lost, in addition to the
/// minimum, base and current MTU.
const FALLBACK_SIZE_COUNT: usize = 8;
/// After an ICMP "packet too big" for a tunnel packet proves false, further ones cannot lower the
/// MTU for this long.
const TOO_BIG_HOLDDOWN: Duration = Duration::from_secs(60);

/// The search for one host's path MTU.
#[derive(Debug)]
pub struct Search {
    limits: Limits,
    timing: Timing,
    state: State,
    mtu: u16,
    /// The smallest size known to fail; the device's MTU plus one if there is none.
    failing_size: u16,
    /// The last value of `failing_size` that was rechecked, or that needs no recheck.
    rechecked_size: u16,
    trial: Option<Trial>,
    due: Instant,
    next_raise_probe: Instant,
    ignore_icmp_until: Option<Instant>,
    /// Whether `failing_size` comes only from an ICMP error about a datagram, which could be
    /// forged.
    is_bound_unverified: bool,
    confirmed_at: Option<Instant>,
    in_flight: ProbesInFlight,
}

impl Search {
    /// Starts a search. The reported MTU is the device's until probes or ICMP errors show a smaller
    /// one.
    pub fn new(limits: Limits, timing: Timing, now: Instant) -> Self {
        let mut search = Self {
            limits,
            timing,
            state: State::Base,
            mtu: limits.most,
            failing_size: limits.most.saturating_add(1),
            rechecked_size: 0,
            trial: None,
            due: now,
            next_raise_probe: now + timing.raise,
            ignore_icmp_until: None,
            is_bound_unverified: false,
            confirmed_at: None,
            in_flight: ProbesInFlight::default(),
        };
        search.start_trial(Purpose::Confirm, vec![MIN_SIZE, limits.most], now);
        search
    }

    /// The path MTU in bytes, IP header included.
    pub fn mtu(&self) -> u16 {
        self.mtu
    }

    /// The state of the search.
    pub fn state(&self) -> State {
        self.state
    }

    /// Whether the peer has answered, and no probe is due but the next confirmation.
    pub(super) fn has_result(&self) -> bool {
        self.trial.is_none() && matches!(self.state, State::Complete | State::Error)
    }

    /// When the MTU was last confirmed.
    pub fn confirmed(&self) -> Option<Instant> {
        self.confirmed_at
    }

    /// The smoothed round-trip time.
    pub fn round_trip(&self) -> Option<Duration> {
        self.in_flight.round_trip()
    }

    /// The probe and ICMP error counters.
    pub fn counts(&self) -> Counts {
        self.in_flight.counts
    }

    /// The next deadline of [`Search::poll`].
    pub fn due(&self) -> Instant {
        self.due
    }

    /// Sets the interval between confirmations of the MTU. It takes effect after the next
    /// confirmation.
    pub fn confirm_every(&mut self, confirm: Duration) {
        self.timing.confirm = confirm;
    }

    /// Like [`Search::confirm_every`], and also moves the next confirmation forward if it is later.
    pub(super) fn confirm_within(&mut self, confirm: Duration, now: Instant) {
        self.confirm_every(confirm);
        if self.trial.is_none() {
            self.due = self.due.min(self.confirmed_at.map_or(now, |last| now.max(last + confirm)));
        }
    }

    /// Rounds a distant confirmation time up to a multiple of `period` after `origin`, so that the
    /// probes of many peers are batched.
    pub(super) fn align_deadline(&mut self, origin: Instant, period: Duration, now: Instant) {
        if self.trial.is_none() && self.due > now + 4 * period {
            let periods = self.due.duration_since(origin).div_duration_f64(period).ceil();
            self.due = origin + period.mul_f64(periods);
        }
    }

    /// Returns the probes to send now. `random` must be unpredictable.
    pub fn poll(&mut self, now: Instant, random: &mut impl FnMut() -> u64) -> Vec<Probe> {
        self.in_flight.expire(now, self.timing);
        // This loop runs at most three times: each iteration either waits, or starts a trial whose
        // probes the next iteration sends.
        while self.due <= now {
            match self.trial.as_mut() {
                None => self.start_next_trial(now),
                Some(trial) if trial.is_answered() || trial.is_finished() => {
                    self.finish_trial(now, random)
                }
                Some(_) => return self.send_round(now, random),
            }
        }
        Vec::new()
    }

    /// Processes an echo reply of `size` bytes. Returns whether it matches a probe; others are
    /// ignored.
    pub fn answered(&mut self, sequence: u16, token: u64, size: usize, now: Instant) -> bool {
        let Some(size) = self.in_flight.on_reply(sequence, token, size, now) else { return false };
        if size >= self.mtu {
            self.confirmed_at = Some(now);
        }
        let timeout = self.in_flight.timeout(self.timing);
        match &mut self.trial {
            Some(trial) => {
                trial.largest_answered = trial.largest_answered.max(size);
                // The new round-trip time may shorten the timeout.
                let due = self.due.min(trial.sent_at + timeout);
                self.due = if trial.is_answered() { now } else { due };
            }
            // A late reply from a peer that was considered down.
            None if self.state == State::Unanswered => self.due = now,
            None => {}
        }
        true
    }

    /// Records that the device refused a packet of `size` bytes.
    pub fn refused(&mut self, size: u16, now: Instant) {
        let Some(trial) = &mut self.trial else { return };
        trial.smallest_failed = trial.smallest_failed.min(size);
        if trial.purpose == Purpose::Confirm && trial.rounds_sent == 1 && size <= self.mtu {
            self.failing_size = self.failing_size.min(size);
            self.rechecked_size = self.failing_size;
            // The probe was not sent, so there is no reply to wait for.
            self.due = now;
        } else if trial.is_answered() {
            self.due = now;
        }
    }

    /// Processes an ICMP "packet too big" that reports `mtu` (RFC 8899, 4.6.2). Returns whether
    /// `mtu` is plausible: at least the base MTU, and below the current limit. Probes then verify
    /// it.
    pub fn too_big(&mut self, quoted: QuotedPacket, mtu: u32, now: Instant) -> bool {
        let (length, quotes_probe) = match quoted {
            QuotedPacket::Datagram(length) => (length, false),
            QuotedPacket::Probe(sequence) => {
                (self.in_flight.on_error(sequence).map_or(0, usize::from), true)
            }
        };
        let upper_bound = if quotes_probe { self.failing_size } else { self.mtu };
        let plausible_mtu = u16::try_from(mtu).ok().filter(|&mtu| {
            self.base_mtu() <= mtu && usize::from(mtu) < length && mtu < upper_bound
        });
        let Some(mtu) = plausible_mtu else {
            self.in_flight.counts.unbelieved += 1;
            return false;
        };
        self.in_flight.counts.too_big += 1;
        if mtu >= self.mtu {
            self.probe_link_mtu(mtu, now);
        } else if quotes_probe || self.trusts_icmp(now) {
            self.lower_mtu(mtu, !quotes_probe, now);
        } else {
            self.confirm_early(now);
        }
        true
    }

    /// Counts an ICMP "destination unreachable" error other than "packet too big".
    pub fn unreachable(&mut self) {
        self.in_flight.counts.unreachable += 1;
    }

    /// Sets the device's MTU.
    pub fn limit(&mut self, device_mtu: u16, now: Instant) {
        if device_mtu == self.limits.most {
            return;
        }
        self.limits.most = device_mtu;
        self.failing_size = device_mtu.saturating_add(1);
        self.rechecked_size = 0;
        // Until the peer has answered, the device's MTU is the best estimate.
        let is_unmeasured = matches!(self.state, State::Base | State::Unanswered);
        self.mtu =
            if is_unmeasured { device_mtu } else { self.mtu.clamp(self.base_mtu(), device_mtu) };
        self.start_confirmation(now);
    }

    fn start_next_trial(&mut self, now: Instant) {
        let is_raise_due = self.next_raise_probe <= now;
        if is_raise_due {
            self.next_raise_probe = now + self.timing.raise;
        }
        match self.state {
            State::Unanswered => {
                if is_raise_due {
                    // The peer answers no probes, so discard any MTU learned from an old ICMP error
                    // and return to the device's MTU.
                    self.mtu = self.limits.most;
                    self.failing_size = self.limits.most.saturating_add(1);
                }
                self.start_trial(Purpose::Liveness, vec![MIN_SIZE], now);
            }
            State::Complete if is_raise_due && self.mtu < self.limits.most => {
                self.failing_size = self.limits.most.saturating_add(1);
                self.rechecked_size = self.mtu + 1;
                self.start_trial(Purpose::Raise, vec![self.mtu, self.mtu + 1], now);
            }
            _ => self.start_confirmation(now),
        }
    }

    fn start_confirmation(&mut self, now: Instant) {
        self.start_trial(Purpose::Confirm, vec![self.mtu], now);
        if self.state == State::Error {
            self.add_smaller_sizes();
        }
    }

    /// Rechecks the reported MTU after three losses, together with smaller sizes.
    fn recheck_mtu(&mut self, now: Instant) {
        self.start_trial(Purpose::Confirm, vec![self.mtu], now);
        if let Some(trial) = &mut self.trial {
            trial.rounds_sent = 1;
        }
    }

    fn send_round(&mut self, now: Instant, random: &mut impl FnMut() -> u64) -> Vec<Probe> {
        let is_second_round =
            |trial: &Trial| trial.purpose == Purpose::Confirm && trial.rounds_sent == 1;
        if self.trial.as_ref().is_some_and(is_second_round) {
            self.add_smaller_sizes();
        }
        let Some(trial) = &mut self.trial else { return Vec::new() };
        trial.rounds_sent += 1;
        trial.sent_at = now;
        let needs_probe =
            |size: &u16| trial.largest_answered < *size && *size < trial.smallest_failed;
        let sizes: Vec<u16> = trial.sizes.iter().copied().filter(needs_probe).collect();
        self.due = now + self.in_flight.timeout(self.timing);
        sizes.into_iter().map(|size| self.in_flight.new_probe(size, now, random)).collect()
    }

    fn start_trial(&mut self, purpose: Purpose, sizes: Vec<u16>, now: Instant) {
        self.trial = Some(Trial::new(purpose, sizes, now));
        self.due = now;
    }

    /// Adds smaller probe sizes to the current set, so that a fallback MTU is known if the reported
    /// MTU fails.
    fn add_smaller_sizes(&mut self) {
        let mut trial_sizes =
            sizes::common_mtus(self.base_mtu(), self.mtu.saturating_sub(1), FALLBACK_SIZE_COUNT);
        trial_sizes.extend([MIN_SIZE, self.base_mtu(), self.mtu]);
        trial_sizes.sort_unstable();
        trial_sizes.dedup();
        if let Some(trial) = &mut self.trial {
            trial.sizes = trial_sizes;
        }
    }

    fn finish_trial(&mut self, now: Instant, random: &mut impl FnMut() -> u64) {
        let Some(trial) = self.trial.take() else { return };
        let Trial { purpose, largest_answered: answered_size, .. } = trial;
        match purpose {
            Purpose::Liveness if answered_size > 0 => {
                self.start_confirmation(now);
                self.add_smaller_sizes();
            }
            Purpose::Confirm if answered_size >= self.mtu => self.continue_search(now, random),
            Purpose::Confirm if answered_size >= self.base_mtu() => {
                self.apply_trial_result(&trial, now, random)
            }
            Purpose::Confirm if answered_size > 0 => self.abandon_search(State::Error, now, random),
            Purpose::Liveness | Purpose::Confirm => {
                self.abandon_search(State::Unanswered, now, random)
            }
            // The path MTU has shrunk: not even a probe of the reported MTU was answered.
            Purpose::Raise | Purpose::Recheck if answered_size < self.mtu => self.recheck_mtu(now),
            Purpose::Raise => self.apply_trial_result(&trial, now, random),
            Purpose::Recheck => self.finish_recheck(answered_size, now, random),
        }
    }

    fn finish_recheck(&mut self, size: u16, now: Instant, random: &mut impl FnMut() -> u64) {
        self.rechecked_size = self.failing_size;
        let has_unverified_ptb = std::mem::take(&mut self.is_bound_unverified);
        if size >= self.failing_size {
            self.mtu = size;
            self.failing_size = self.limits.most.saturating_add(1);
            self.ignore_icmp_until =
                has_unverified_ptb.then_some(now + TOO_BIG_HOLDDOWN).or(self.ignore_icmp_until);
        }
        self.continue_search(now, random);
    }

    /// Reports the largest answered probe size as the MTU, and continues the search below the
    /// smallest size that was lost.
    fn apply_trial_result(
        &mut self,
        trial: &Trial,
        now: Instant,
        random: &mut impl FnMut() -> u64,
    ) {
        let lost_size = trial.sizes.iter().copied().find(|&size| size > trial.largest_answered);
        let new_bound = lost_size.unwrap_or(u16::MAX).min(trial.smallest_failed);
        if new_bound < self.failing_size {
            self.failing_size = new_bound;
            self.is_bound_unverified = false;
        }
        self.mtu = trial.largest_answered;
        self.continue_search(now, random);
    }

    /// Probes sizes above the reported MTU, which was just confirmed, or completes the search if no
    /// sizes remain.
    fn continue_search(&mut self, now: Instant, random: &mut impl FnMut() -> u64) {
        if self.failing_size <= self.mtu {
            self.failing_size = self.limits.most.saturating_add(1);
        }
        let mut sizes = sizes::sizes_between(self.mtu, self.failing_size);
        let is_bound_known =
            self.failing_size == self.rechecked_size || self.failing_size > self.limits.most;
        if !sizes.is_empty() {
            sizes.insert(0, self.mtu);
            self.start_trial(Purpose::Raise, sizes, now);
            self.state = State::Searching;
        } else if is_bound_known {
            if self.state != State::Complete {
                self.next_raise_probe = now + self.timing.raise;
            }
            self.state = State::Complete;
            self.schedule_confirmation(now, random);
        } else {
            self.start_trial(Purpose::Recheck, vec![self.mtu, self.failing_size], now);
            self.state = State::Searching;
        }
    }

    fn abandon_search(&mut self, state: State, now: Instant, random: &mut impl FnMut() -> u64) {
        self.state = state;
        self.is_bound_unverified = false;
        if state == State::Error {
            self.mtu = self.base_mtu();
            self.failing_size = self.limits.most.saturating_add(1);
        }
        self.schedule_confirmation(now, random);
    }

    /// Schedules the next confirmation, with jitter so that hosts do not synchronise.
    fn schedule_confirmation(&mut self, now: Instant, random: &mut impl FnMut() -> u64) {
        let jitter = u32::try_from(random() % 128).unwrap_or(0);
        let interval = self.timing.confirm - self.timing.confirm / 1024 * jitter;
        // Count from the last confirmation, since the search may have taken a while.
        let confirmed_at = self.confirmed_at.filter(|_| self.state == State::Complete);
        self.due = (confirmed_at.unwrap_or(now) + interval).max(now);
        if self.mtu < self.limits.most && self.state != State::Error {
            self.due = self.due.min(self.next_raise_probe.max(now));
        }
    }

    /// Whether an ICMP error for a tunnel packet may lower the MTU: not while another is being
    /// verified, nor soon after a false one.
    fn trusts_icmp(&self, now: Instant) -> bool {
        !self.is_bound_unverified && self.ignore_icmp_until.is_none_or(|until| until <= now)
    }

    /// Confirms the MTU now, unless it was just confirmed.
    fn confirm_early(&mut self, now: Instant) {
        let just_confirmed = self.confirmed_at.is_some_and(|time| now < time + self.timing.least);
        if self.trial.is_none() && !just_confirmed {
            self.due = now;
        }
    }

    fn base_mtu(&self) -> u16 {
        self.limits.base.min(self.limits.most)
    }

    /// Lowers the reported MTU at once, and starts a confirmation.
    fn lower_mtu(&mut self, mtu: u16, has_unverified_ptb: bool, now: Instant) {
        self.mtu = mtu;
        self.failing_size = mtu + 1;
        self.is_bound_unverified = has_unverified_ptb;
        self.next_raise_probe = now + self.timing.raise;
        self.rechecked_size = if has_unverified_ptb { 0 } else { self.failing_size };
        self.start_trial(Purpose::Confirm, vec![MIN_SIZE, mtu], now);
    }

    /// Probes the exact link MTU that an ICMP error reported for a probe. `mtu` is at least the
    /// currently reported MTU.
    fn probe_link_mtu(&mut self, mtu: u16, now: Instant) {
        self.failing_size = mtu + 1;
        self.rechecked_size = mtu + 1;
        self.is_bound_unverified = false;
        self.start_trial(Purpose::Raise, vec![self.mtu, mtu], now);
    }
}

#[cfg(test)]
mod tests;
