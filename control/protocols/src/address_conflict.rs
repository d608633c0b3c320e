//! Address conflict detection for one gateway address or VIP on a LAN (RFC 5227; RFC 4862, 5.4):
//! when to probe, and whether heddle has the address. Nothing here does I/O or reads a clock.
//!
//! Deviations from RFC 5227:
//!
//! - 2.1.1: the probes take 0.6 s instead of up to 7 s, and another host's probe is no conflict.
//! - 2.1: an address that is in use is probed for until it is free.
//! - 2.4: a conflict after the probes is reported, and the address is kept without a defence. The
//!   exceptions are an address that was taken without a link, and the return of its former owner.

use std::time::{Duration, Instant};

use dataplane::ids::MacAddr;

/// An address counts as free after this many unanswered probes.
const PROBE_COUNT: u8 = 3;
/// The time between the probes for an address that is not verified.
const SHORT_PAUSE: Duration = Duration::from_millis(200);
/// The time between other probes, and from a claim to the next probe. A host that gives up a VIP in
/// a takeover is silent by then.
const LONG_PAUSE: Duration = Duration::from_secs(2);
/// How long a new address waits for a link. Then it is taken, because local endpoints need it.
const LINK_TIMEOUT: Duration = Duration::from_millis(550);
/// How long probing continues after a late link. With STP, a switch's port forwards after 30 s.
const PROVISIONAL_TIME: Duration = Duration::from_secs(60);

/// The state of one address.
#[derive(Debug, Clone, Copy)]
pub struct Detector {
    stage: Stage,
    /// The other machine that has the address now.
    owner: Option<MacAddr>,
    /// The machine that had the address before heddle took it, such as a router that reboots.
    former_owner: Option<MacAddr>,
    next_probe: Option<Instant>,
    unanswered: u8,
    /// Whether the last poll could send no probe.
    is_suspended: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// heddle does not have the address.
    Tentative {
        link_deadline: Instant,
    },
    /// heddle has taken the address without a link, and leaves it to any owner. The stage has no
    /// end while there is no link.
    Provisional {
        end: Option<Instant>,
    },
    Held,
}

/// What the caller knows when it polls.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Link {
    /// No card of the network has a link.
    Down,
    /// Probes can be sent.
    Up,
    /// Probes can be sent, but by failover another host answers for the address.
    Standby,
}

impl Detector {
    /// For an address that heddle does not have. `owner` is from an earlier process.
    pub fn tentative(owner: Option<MacAddr>, now: Instant) -> Self {
        let stage = Stage::Tentative { link_deadline: now + LINK_TIMEOUT };
        Self { stage, ..Self::held(owner, now) }
    }

    /// For an address that an earlier process had. It is probed for only to report a conflict.
    pub const fn held(owner: Option<MacAddr>, now: Instant) -> Self {
        Self {
            stage: Stage::Held,
            owner,
            former_owner: None,
            next_probe: Some(now),
            unanswered: 0,
            is_suspended: false,
        }
    }

    /// Whether heddle has the address.
    pub const fn is_held(&self) -> bool {
        !matches!(self.stage, Stage::Tentative { .. })
    }

    /// Whether heddle has the address, but must not send it to the LAN yet.
    pub const fn is_unverified(&self) -> bool {
        matches!(self.stage, Stage::Provisional { .. }) && self.unanswered <= PROBE_COUNT
    }

    /// Whether further probes are planned.
    pub const fn is_probing(&self) -> bool {
        self.next_probe.is_some()
    }

    /// When [`Self::poll`] has to be called, unless the link changes earlier.
    pub const fn deadline(&self) -> Option<Instant> {
        match self.stage {
            _ if !self.is_suspended => self.next_probe,
            Stage::Tentative { link_deadline } if self.owner.is_none() => Some(link_deadline),
            _ => None,
        }
    }

    /// The other machine that has the address.
    pub const fn owner(&self) -> Option<MacAddr> {
        self.owner
    }

    /// Records that another machine has claimed the address.
    pub fn on_claim(&mut self, mac: MacAddr, now: Instant) {
        if self.stage != Stage::Held || self.former_owner == Some(mac) {
            *self = Self::tentative(Some(mac), now);
        } else if self.unanswered > 0 {
            self.owner = Some(mac);
        } else if self.is_probing() {
            return;
        }
        self.pause_until(now + LONG_PAUSE);
    }

    /// Whether a probe is due, which then counts as sent.
    pub fn poll(&mut self, link: Link, now: Instant) -> bool {
        self.is_suspended =
            link == Link::Down || link == Link::Standby && self.stage == Stage::Held;
        if self.is_suspended {
            self.suspend(link, now);
            return false;
        }
        if let Stage::Provisional { end } = &mut self.stage
            && now >= *end.get_or_insert(now + PROVISIONAL_TIME)
        {
            self.conclude();
        }
        if self.next_probe.is_none_or(|due| now < due) {
            return false;
        }
        if self.unanswered >= PROBE_COUNT && !matches!(self.stage, Stage::Provisional { .. }) {
            self.conclude();
            return false;
        }
        self.unanswered = self.unanswered.saturating_add(1);
        let is_urgent = !self.is_held() || self.is_unverified();
        self.next_probe = Some(now + if is_urgent { SHORT_PAUSE } else { LONG_PAUSE });
        true
    }

    /// Makes the probes begin again when they can be sent.
    fn suspend(&mut self, link: Link, now: Instant) {
        match self.stage {
            Stage::Tentative { link_deadline } if self.owner.is_some() || now < link_deadline => {}
            Stage::Tentative { .. } | Stage::Provisional { .. } => {
                self.stage = Stage::Provisional { end: None };
            }
            Stage::Held => self.owner = None,
        }
        self.pause_until(if link == Link::Standby { now + LONG_PAUSE } else { now });
    }

    fn pause_until(&mut self, next_probe: Instant) {
        self.next_probe = Some(next_probe);
        self.unanswered = 0;
    }

    /// Ends the probes, which nobody has answered.
    fn conclude(&mut self) {
        let former_owner = if self.is_held() { self.former_owner } else { self.owner };
        (self.stage, self.owner, self.former_owner) = (Stage::Held, None, former_owner);
        (self.next_probe, self.unanswered) = (None, 0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROUTER: MacAddr = MacAddr([2, 0, 0, 0, 0, 1]);
    const OTHER: MacAddr = MacAddr([2, 0, 0, 0, 0, 67]);
    const TICK: Duration = Duration::from_millis(200);

    struct Lan {
        detector: Detector,
        now: Instant,
    }

    impl Lan {
        fn new(detector: fn(Option<MacAddr>, Instant) -> Detector) -> Self {
            let now = Instant::now();
            Self { detector: detector(None, now), now }
        }

        /// Polls for a time, while `owner` answers every probe. Returns the number of probes.
        fn run(&mut self, millis: u128, link: Link, owner: Option<MacAddr>) -> usize {
            let mut probes = 0;
            for _ in 0..millis / TICK.as_millis() {
                let is_due = self.detector.poll(link, self.now);
                self.now += TICK;
                probes += usize::from(is_due);
                if let Some(owner) = owner.filter(|_| is_due) {
                    self.detector.on_claim(owner, self.now);
                }
            }
            probes
        }

        fn state(&self) -> (bool, Option<MacAddr>) {
            (self.detector.is_held(), self.detector.owner())
        }
    }

    #[test]
    fn free_address_is_taken_after_three_probes_and_then_nothing_is_sent() {
        for link in [Link::Up, Link::Standby] {
            let mut lan = Lan::new(Detector::tentative);
            assert_eq!((lan.run(600, link, None), lan.state()), (3, (false, None)));
            assert_eq!((lan.run(200, link, None), lan.state()), (0, (true, None)));
            assert_eq!(lan.run(600_000, link, None), 0);
            assert_eq!(lan.detector.deadline(), None);
        }
    }

    #[test]
    fn polls_at_the_deadlines_suffice_to_take_an_address() {
        for (link, expected) in [(Link::Up, (3, 600)), (Link::Down, (0, 550))] {
            let start = Instant::now();
            let (mut detector, mut now, mut probes) = (Detector::tentative(None, start), start, 0);
            for _ in 0..9 {
                now = detector.deadline().unwrap_or(now);
                probes += usize::from(detector.poll(link, now));
            }
            assert!(detector.is_held());
            assert_eq!((probes, (now - start).as_millis()), expected);
        }
    }

    #[test]
    fn address_in_use_is_left_until_it_is_free_and_returns_only_to_its_former_owner() {
        let mut lan = Lan::new(Detector::tentative);
        assert_eq!(lan.run(22_000, Link::Up, Some(ROUTER)), 10);
        lan.run(10_000, Link::Down, None);
        assert_eq!(lan.state(), (false, Some(ROUTER)));
        lan.run(3_000, Link::Up, None);
        lan.detector.on_claim(OTHER, lan.now);
        lan.run(60_000, Link::Up, None);
        assert_eq!(lan.state(), (true, None));
        lan.detector.on_claim(ROUTER, lan.now);
        assert_eq!(lan.state(), (false, Some(ROUTER)));
    }

    #[test]
    fn held_address_stays_and_its_conflict_is_reported_while_it_lasts() {
        let mut lan = Lan::new(Detector::held);
        for _ in 0..2 {
            lan.run(10_000, Link::Up, Some(OTHER));
            assert_eq!(lan.state(), (true, Some(OTHER)));
            lan.run(10_000, Link::Up, None);
            assert!(!lan.detector.is_probing());
            lan.detector.on_claim(OTHER, lan.now);
            assert_eq!(lan.state(), (true, None), "a claim counts only after a probe");
        }
    }

    #[test]
    fn takeover_does_not_wait_and_the_last_holder_is_no_conflict() {
        let mut lan = Lan::new(Detector::held);
        assert_eq!(lan.run(10_000, Link::Standby, Some(OTHER)), 0);
        assert_eq!(lan.run(1_600, Link::Up, None), 0);
        lan.detector.on_claim(OTHER, lan.now);
        assert_eq!(lan.state(), (true, None));
    }

    #[test]
    fn address_without_a_link_is_taken_and_left_to_an_owner_behind_a_slow_switch() {
        for (silence, expected) in [(30_000, (false, Some(ROUTER))), (61_000, (true, None))] {
            let mut lan = Lan::new(Detector::tentative);
            assert_eq!((lan.run(800, Link::Down, None), lan.state()), (0, (true, None)));
            lan.run(100_000, Link::Down, None);
            assert_eq!(lan.detector.deadline(), None);
            lan.run(600, Link::Up, None);
            assert!(lan.detector.is_unverified());
            lan.run(200, Link::Up, None);
            assert!(!lan.detector.is_unverified());
            lan.run(silence, Link::Up, None);
            lan.run(3_000, Link::Up, Some(ROUTER));
            assert_eq!(lan.state(), expected);
        }
    }
}
