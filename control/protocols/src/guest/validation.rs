//! Decides which IPv6 addresses the guests of one LAN may use, first come, first served (RFC 6620).
//!
//! A guest claims an address by duplicate address detection or by using it. It gets one in a prefix
//! of the link if the LAN answers no probe for it, and loses it if it does not answer another node's
//! probe. The caller holds the resulting bindings, and passes the time.

use std::net::Ipv6Addr;
use std::time::{Duration, Instant};

use dataplane::ids::MacAddr;
use ipnet::Ipv6Net;

/// T_WAIT. Two probes take TENT_LT, which is half of a guest's own wait.
const PROBE_INTERVAL: Duration = Duration::from_millis(250);
const PROBE_COUNT: u8 = 2;
/// A router may delay its answer by 3.5 s (RFC 4861, 6.2.6).
const SOLICITATION_INTERVAL: Duration = Duration::from_secs(4);
/// How long a claim waits for its prefix: for three solicitations, as a host sends (RFC 4861, 10).
/// The guest repeats no probe, and the advertisement that it got may have been unicast.
const PREFIX_TIMEOUT: Duration = SOLICITATION_INTERVAL.saturating_mul(3);
/// For this long, an address that another node has defended is refused without a probe.
const REFUSAL_TIME: Duration = Duration::from_secs(10);
const MAX_PREFIXES: usize = 16;
const MAX_TESTS_PER_GUEST: usize = 32;

/// The prefixes of a LAN, and the addresses whose owner is being found out.
#[derive(Debug, Default)]
pub struct Validator {
    /// Each with the end of its lifetime.
    prefixes: Vec<(Ipv6Net, Instant)>,
    tests: Vec<Test>,
    /// The earliest time of the next solicitation.
    next_solicitation: Option<Instant>,
}

#[derive(Debug)]
struct Test {
    guest: MacAddr,
    address: Ipv6Addr,
    state: State,
    due: Instant,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    /// No known prefix has the address, and the routers have been asked.
    AwaitingPrefix,
    /// The guest claims the address, and the LAN has got this many probes.
    Tentative(u8),
    /// The guest has the address, and has got this many probes.
    Challenged(u8),
    Refused,
}

/// What the caller has to do for the guest with a MAC address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// Send a router solicitation to the LAN.
    SolicitRouters,
    /// Send a probe for the address to the LAN.
    ProbeLan(Ipv6Addr),
    /// Send a probe for the address to the guest.
    ProbeGuest(Ipv6Addr),
    /// Let the guest use the address.
    Bind(Ipv6Addr),
    /// Take the address from the guest.
    Unbind(Ipv6Addr),
}

impl Validator {
    /// Records a prefix of a router advertisement. A lifetime of zero withdraws it.
    pub fn on_prefix(&mut self, prefix: Ipv6Net, lifetime: Duration, now: Instant) {
        self.prefixes.retain(|(known, end)| *known != prefix && *end > now);
        if lifetime.is_zero() || self.prefixes.len() == MAX_PREFIXES {
            return;
        }
        self.prefixes.push((prefix, now + lifetime));
        for test in &mut self.tests {
            if test.state == State::AwaitingPrefix && prefix.contains(&test.address) {
                test.state = State::Tentative(0);
                test.due = now;
            }
        }
    }

    /// Handles a guest's claim to an address that nothing on this host has. Returns whether it may
    /// get the address in a moment.
    pub fn on_claim(&mut self, guest: MacAddr, address: Ipv6Addr, now: Instant) -> bool {
        if let Some(test) = self.tests.iter().find(|test| test.address == address) {
            return test.guest == guest && matches!(test.state, State::Tentative(_));
        }
        let is_known = |(prefix, end): &(Ipv6Net, Instant)| *end > now && prefix.contains(&address);
        let is_on_link = address.is_unicast_link_local() || self.prefixes.iter().any(is_known);
        let (state, due) = if is_on_link {
            (State::Tentative(0), now)
        } else {
            (State::AwaitingPrefix, now + PREFIX_TIMEOUT)
        };
        !address.is_multicast() && self.add(Test { guest, address, state, due }) && is_on_link
    }

    /// Handles another node's probe for an address that the guest `owner` has.
    pub fn on_challenge(&mut self, owner: MacAddr, address: Ipv6Addr, now: Instant) {
        if self.tests.iter().all(|test| test.address != address) {
            self.add(Test { guest: owner, address, state: State::Challenged(0), due: now });
        }
    }

    /// Handles a probe or an advertisement from the LAN, whose sender wants or has the address.
    pub fn on_lan_claim(&mut self, address: Ipv6Addr, now: Instant) {
        for test in self.tests.iter_mut().filter(|test| test.address == address) {
            if matches!(test.state, State::Tentative(_) | State::AwaitingPrefix) {
                test.state = State::Refused;
                test.due = now + REFUSAL_TIME;
            }
        }
    }

    /// Handles a guest's advertisement of an address that it has.
    pub fn on_defence(&mut self, guest: MacAddr, address: Ipv6Addr) {
        self.tests.retain(|test| (test.guest, test.address) != (guest, address));
    }

    /// When [`Self::poll`] has to be called next.
    pub fn next_timer(&self) -> Option<Instant> {
        let is_waiting = self.tests.iter().any(|test| test.state == State::AwaitingPrefix);
        let solicitation = self.next_solicitation.filter(|_| is_waiting);
        self.tests.iter().map(|test| test.due).chain(solicitation).min()
    }

    /// The actions that are due. Call it after each event too.
    pub fn poll(&mut self, now: Instant) -> Vec<(MacAddr, Action)> {
        let mut actions = Vec::new();
        let may_solicit = self.next_solicitation.is_none_or(|due| now >= due);
        // A guest's first address is the link-local one, and it is about to need a prefix.
        let needs_prefix = |test: &&Test| {
            test.state == State::AwaitingPrefix && test.due > now
                || test.state == State::Tentative(0) && self.prefixes.is_empty()
        };
        if let Some(test) = self.tests.iter().find(needs_prefix).filter(|_| may_solicit) {
            self.next_solicitation = Some(now + SOLICITATION_INTERVAL);
            actions.push((test.guest, Action::SolicitRouters));
        }
        self.tests.retain_mut(|test| {
            if test.due > now {
                return true;
            }
            let (next_state, action) = match test.state {
                State::AwaitingPrefix | State::Refused => return false,
                State::Tentative(PROBE_COUNT) => (None, Action::Bind(test.address)),
                State::Challenged(PROBE_COUNT) => (None, Action::Unbind(test.address)),
                State::Tentative(count) => {
                    (Some(State::Tentative(count + 1)), Action::ProbeLan(test.address))
                }
                State::Challenged(count) => {
                    (Some(State::Challenged(count + 1)), Action::ProbeGuest(test.address))
                }
            };
            actions.push((test.guest, action));
            test.due = now + PROBE_INTERVAL;
            next_state.inspect(|state| test.state = *state).is_some()
        });
        actions
    }

    /// Returns false if the guest has too many claims. A challenge has no limit, since the guest
    /// could otherwise prevent it.
    fn add(&mut self, test: Test) -> bool {
        let count = self.tests.iter().filter(|other| other.guest == test.guest).count();
        let has_room = count < MAX_TESTS_PER_GUEST || test.state == State::Challenged(0);
        if has_room {
            self.tests.push(test);
        }
        has_room
    }
}

#[cfg(test)]
mod tests {
    use super::Action::*;
    use super::*;

    const GUEST: MacAddr = MacAddr([2, 0, 0, 0, 0, 1]);
    const OTHER_GUEST: MacAddr = MacAddr([2, 0, 0, 0, 0, 2]);
    const ADDRESS: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 0x67);
    const HOUR: Duration = Duration::from_secs(3600);

    fn with_prefix(now: Instant) -> Validator {
        let mut validator = Validator::default();
        validator.on_prefix(Ipv6Net::new_assert(ADDRESS, 64), HOUR, now);
        validator
    }

    /// Runs all timers, and returns the actions for [`GUEST`].
    fn finish(validator: &mut Validator) -> Vec<Action> {
        let mut actions = Vec::new();
        while let Some(due) = validator.next_timer() {
            actions.extend(validator.poll(due));
        }
        assert!(actions.iter().all(|(guest, _)| *guest == GUEST));
        actions.into_iter().map(|(_, action)| action).collect()
    }

    #[test]
    fn first_claim_is_bound_after_two_unanswered_probes() {
        let now = Instant::now();
        let mut validator = with_prefix(now);
        assert!(validator.on_claim(GUEST, ADDRESS, now));
        assert!(!validator.on_claim(OTHER_GUEST, ADDRESS, now));
        assert_eq!(finish(&mut validator), [ProbeLan(ADDRESS), ProbeLan(ADDRESS), Bind(ADDRESS)]);
    }

    #[test]
    fn address_that_the_lan_defends_is_refused() {
        let now = Instant::now();
        let mut validator = with_prefix(now);
        validator.on_claim(GUEST, ADDRESS, now);
        validator.poll(now);
        validator.on_lan_claim(ADDRESS, now);
        assert!(!validator.on_claim(GUEST, ADDRESS, now));
        assert_eq!(finish(&mut validator), []);
    }

    #[test]
    fn address_needs_a_valid_prefix() {
        let start = Instant::now();
        let mut validator = with_prefix(start);
        let now = start + HOUR;
        assert!(!validator.on_claim(GUEST, ADDRESS, now));
        assert_eq!(validator.poll(now), [(GUEST, SolicitRouters)]);
        assert_eq!(finish(&mut validator), [SolicitRouters, SolicitRouters]);

        validator.on_claim(GUEST, ADDRESS, now);
        validator.on_prefix(Ipv6Net::new_assert(ADDRESS, 64), HOUR, now);
        assert_eq!(finish(&mut validator).last(), Some(&Bind(ADDRESS)));
        validator.on_prefix(Ipv6Net::new_assert(ADDRESS, 64), Duration::ZERO, now);
        assert!(!validator.on_claim(GUEST, ADDRESS, now));
    }

    #[test]
    fn claim_just_after_an_unanswered_solicitation_gets_another_one() {
        let start = Instant::now();
        let mut validator = Validator::default();
        validator.on_claim(GUEST, "fe80::1".parse().unwrap(), start);
        assert!(finish(&mut validator).contains(&SolicitRouters));
        let now = start + Duration::from_secs(2);
        validator.on_claim(GUEST, ADDRESS, now);
        assert_eq!(validator.poll(now), []);

        let now = validator.next_timer().unwrap();
        assert_eq!(validator.poll(now), [(GUEST, SolicitRouters)]);
        validator.on_prefix(Ipv6Net::new_assert(ADDRESS, 64), HOUR, now);
        assert_eq!(finish(&mut validator).last(), Some(&Bind(ADDRESS)));
    }

    #[test]
    fn owner_keeps_a_challenged_address_only_if_it_answers() {
        let now = Instant::now();
        let mut validator = Validator::default();
        validator.on_challenge(GUEST, ADDRESS, now);
        validator.on_defence(OTHER_GUEST, ADDRESS);
        let probe = ProbeGuest(ADDRESS);
        assert_eq!(finish(&mut validator), [probe, probe, Unbind(ADDRESS)]);
        validator.on_challenge(GUEST, ADDRESS, now);
        validator.on_defence(GUEST, ADDRESS);
        assert_eq!(finish(&mut validator), []);
    }

    #[test]
    fn claims_and_prefixes_are_bounded() {
        let now = Instant::now();
        let mut validator = with_prefix(now);
        for number in 0..257 {
            let address = Ipv6Addr::from_bits(ADDRESS.to_bits() + number);
            validator.on_claim(GUEST, address, now);
            validator.on_prefix(Ipv6Net::new_assert(address, 128), HOUR, now);
        }
        assert_eq!(validator.tests.len(), MAX_TESTS_PER_GUEST);
        assert_eq!(validator.prefixes.len(), MAX_PREFIXES);
        assert!(validator.on_claim(OTHER_GUEST, "fe80::1".parse().unwrap(), now));
    }
}
