//! The failure detector: SWIM gossip (Das, Gupta, Motivala 2002) as implemented by `foca`, with
//! heddle's own timing.
//!
//! The managers decide membership; this only determines which members are alive. It does no I/O and
//! reads no clock: the gossip thread feeds it [messages](Detector::hear) and
//! [time](Detector::pass), and collects [messages](Detector::sent) and
//! [changes](Detector::changes).
//!
//! Every [`PROBE_INTERVAL`], a host probes another, and does so indirectly if there is no prompt reply. A
//! host that replies to no probe is announced as suspect, and declared dead unless it refutes that
//! within [`SUSPICION_TIMEOUT`], which allows for CPU starvation. Two additions follow Lifeguard (Dadgar,
//! Phillips, Currey 2017):
//!
//! - A host discounts time during which it was not running itself.
//! - Every message carries the sender's view of the receiver, which can refute it at once.
//!
//! A host that answers only indirect probes stays suspect here, and alive for the others: see [`direct`].
//!
//! The timing assumes round trips below 100 ms. Above [`PROBE_INTERVAL`], no host is declared dead because
//! of the delay, but hosts are suspected intermittently and traffic increases.
//!
//! Replayed messages are ignored: each names the boot epochs of sender and receiver and has a
//! sequence number. Dead hosts are never forgotten.

mod direct;
mod message;

use std::collections::{BTreeMap, BTreeSet};
use std::num::{NonZeroU8, NonZeroUsize};
use std::time::Duration;
use std::{iter, mem};

use foca::{
    Config, Foca, Identity, Member, NoCustomBroadcast, Notification, PeriodicParams, Runtime,
    State, Timer,
};
use pipelines::tables::sa::{DEFAULT_SIZE, Window};
use serde::{Deserialize, Serialize};
use zerocopy::{FromBytes, IntoBytes};

use super::HostId;
use crate::raft::types::Random;
use direct::PathChecks;
use message::{GossipCodec, GossipId, MemberState, MessageHeader, Update};

/// The interval between probes.
const PROBE_INTERVAL: Duration = Duration::from_millis(200);
/// The interval for a host that [probes slowly](Detector::set_slow_probing).
const SLOW_PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// How long to wait for a reply before probing indirectly.
const DIRECT_PROBE_TIMEOUT: Duration = Duration::from_millis(60);
/// How many hosts probe indirectly, and how many receive each round of gossip.
const FANOUT: NonZeroUsize = NonZeroUsize::new(5).expect("it is not zero");
/// How long a host may be suspect. One that stalls for two seconds still has time to refute.
const SUSPICION_TIMEOUT: Duration = Duration::from_millis(2_800);
/// The interval between rounds of gossip.
const GOSSIP_INTERVAL: Duration = Duration::from_millis(100);
/// How often each host forwards an update: enough to reach all of 1,000 hosts.
const MAX_TRANSMISSIONS: NonZeroU8 = NonZeroU8::new(20).expect("it is not zero");
/// The longest message. Encrypted, it stays below 1,200 bytes, which fits every path.
pub(crate) const MAX_MESSAGE_BYTES: usize = 1_160;
/// The interval between rounds of hellos to silent hosts. Each round covers a fraction of them.
const HELLO_INTERVAL: Duration = Duration::from_millis(200);
const HELLO_ROUNDS: usize = 10;
/// A timer that fires later than this means that this host has stalled.
const MAX_TIMER_LAG: Duration = Duration::from_millis(50);

/// The state of a host according to the failure detector.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Liveness {
    /// The host responds to probes.
    Alive,
    /// The host has missed recent probes, or has not been heard from yet.
    Suspect,
    /// The host did not respond within the suspicion timeout.
    Dead,
}

impl Liveness {
    /// The word for it.
    pub fn name(self) -> &'static str {
        match self {
            Self::Alive => "alive",
            Self::Suspect => "suspect",
            Self::Dead => "dead",
        }
    }
}

/// Somebody is taken for something else than before.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Change {
    pub(crate) host: HostId,
    pub(crate) liveness: Liveness,
    /// Whether it has started anew, or was dead: connections to it may be of no use.
    pub(crate) is_back: bool,
}

/// Why a gossip message is ignored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MessageRejection {
    /// It makes no sense.
    Nonsense,
    /// Its sender does not belong to the cluster.
    Stranger,
    /// It has come before, or much later than others.
    Copy,
}

/// What this host knows of the others.
pub(crate) struct Detector {
    foca: Foca<GossipId, GossipCodec, Random, NoCustomBroadcast>,
    effects: Effects,
    hosts: BTreeMap<HostId, Host>,
    changes: Vec<Change>,
    /// For how long this host has not run when it should have.
    missed: Duration,
    /// When others are greeted next.
    greeting: Duration,
    /// Who was greeted last.
    greeted: HostId,
    /// Counts messages.
    sequence: u64,
    /// The host that has replied since the last probe.
    acked: Option<GossipId>,
    /// Whether all hosts are alive and there is nothing to spread, so that no hellos are needed.
    is_stable: bool,
    may_probe_slowly: bool,
}

/// Another host of the cluster.
#[derive(Debug)]
struct Host {
    /// Since its last start of which anybody has heard; zero before that.
    name: GossipId,
    liveness: Liveness,
    /// What it is told that it is taken for since that start.
    opinion: MemberState,
    /// Which of its messages have come, since the start that said the last one.
    heard: (u64, Window),
    /// Whether it was told this host's name lately.
    is_answered: bool,
}

/// What `foca` wants, in the time that this host has lived.
#[derive(Debug, Default)]
struct Effects {
    now: Duration,
    sent: Vec<(HostId, Vec<u8>)>,
    timers: BTreeMap<(Duration, u64), Timer<GossipId>>,
    /// Counts timers.
    serial: u64,
    /// Whether somebody has come or gone.
    is_news: bool,
    /// How often this host has said that it is not dead.
    incarnation: u16,
    paths: PathChecks,
    probes_slowly: bool,
}

impl Runtime<GossipId> for Effects {
    fn notify(&mut self, _: Notification<'_, GossipId>) {
        self.is_news = true;
    }

    fn send_to(&mut self, to: GossipId, message: &[u8]) {
        if let Ok((head, _)) = MessageHeader::ref_from_prefix(message) {
            self.incarnation = head.incarnation.get();
            head.indirect_target().into_iter().for_each(|host| self.paths.start(host, self.now));
        }
        self.sent.push((to.host(), message.to_vec()));
    }

    fn submit_after(&mut self, timer: Timer<GossipId>, after: Duration) {
        self.serial += 1;
        let is_slow = self.probes_slowly && matches!(timer, Timer::ProbeRandomMember(_));
        let after = if is_slow { SLOW_PROBE_INTERVAL } else { after };
        self.timers.insert((self.now + after, self.serial), timer);
    }
}

impl Detector {
    /// Knows nobody yet. `start` is higher than at this host's last start: if it is not, others say so.
    pub(crate) fn new(own: HostId, start: u64, now: Duration) -> Self {
        Self {
            // Zero is for hosts that have not been heard.
            foca: Foca::new(GossipId::new(own, start.max(1)), config(), Random, GossipCodec),
            effects: Effects { now, ..Effects::default() },
            hosts: BTreeMap::new(),
            changes: Vec::new(),
            missed: Duration::ZERO,
            greeting: now,
            greeted: own,
            sequence: 0,
            acked: None,
            is_stable: false,
            may_probe_slowly: false,
        }
    }

    /// These hosts belong to the cluster, and no others.
    pub(crate) fn know(&mut self, hosts: &BTreeSet<HostId>, now: Duration) {
        self.run(now);
        let gone = self.hosts.extract_if(.., |host, _| !hosts.contains(host));
        let gone: Vec<_> = gone.map(|(_, host)| Member::down(host.name)).collect();
        // They are not probed any more. What others are told of them is for managers to say.
        let _ = self.foca.apply_many(gone.into_iter(), false, &mut self.effects);
        let own = self.foca.identity().host();
        for &host in hosts.iter().filter(|&&host| host != own) {
            self.hosts.entry(host).or_insert_with(|| {
                let (liveness, is_back) = (Liveness::Suspect, false);
                self.changes.push(Change { host, liveness, is_back });
                let (name, opinion) = (GossipId::new(host, 0), MemberState::new(State::Alive, 0));
                let heard = (0, Window::new(DEFAULT_SIZE));
                Host { name, liveness, opinion, heard, is_answered: false }
            });
        }
        (self.greeting, self.is_stable) = (self.effects.now, false);
        self.settle();
    }

    /// Lets this host probe less often while all hosts are alive. Failures are detected as soon as before,
    /// provided that many other hosts keep the normal interval.
    pub(crate) fn set_slow_probing(&mut self, is_allowed: bool) {
        self.may_probe_slowly = is_allowed;
    }

    /// Takes what another host says.
    pub(crate) fn hear(&mut self, message: &[u8], now: Duration) -> Result<(), MessageRejection> {
        self.run(now);
        let (head, updates) = message::parse(message).map_err(|_| MessageRejection::Nonsense)?;
        let own = *self.foca.identity();
        let sender = self.hosts.get_mut(&head.from.host()).ok_or(MessageRejection::Stranger)?;
        if head.to.host() != own.host() {
            return Err(MessageRejection::Nonsense);
        }
        if head.to != own || sender.name.win_addr_conflict(&head.from) {
            self.introduce(head.from, head.to);
        } else {
            sender.take(head)?;
            self.effects.is_news |= head.is_ack() && self.effects.paths.stop(head.from.host());
            if let Some(origin) = head.indirect_origin() {
                self.effects.paths.start(origin, self.effects.now);
            }
            let is_dead = sender.liveness == Liveness::Dead && sender.name == head.from;
            let opinion = head.opinion.of(own).map_err(|_| MessageRejection::Nonsense)?;
            let is_doubted = opinion.state() != State::Alive;
            // To what is older, it has objected, and others need not hear that again each time.
            let objected = self.effects.incarnation;
            if head.opinion.is_news(objected) {
                self.object(opinion);
            }
            if !is_dead {
                let message = message::filter_updates(head, updates, |Update { name, opinion }| {
                    let is_own = *name == own && opinion.is_news(objected);
                    is_own || self.hosts.contains_key(&name.host())
                });
                let heard = self.foca.handle_data(&message, &mut self.effects);
                heard.map_err(|_| MessageRejection::Nonsense)?;
                self.acked = head.is_ack().then_some(head.from).or(self.acked);
            }
            if is_dead || is_doubted {
                self.introduce(head.from, head.to);
            }
        }
        self.settle();
        Ok(())
    }

    /// When [`pass`](Self::pass) is to be called. A timer that would have no effect waits for the next call.
    pub(crate) fn due(&self) -> Duration {
        let has_effect = |timer: &Timer<GossipId>| match timer {
            Timer::PeriodicGossip(_) => self.foca.updates_backlog() > 0,
            Timer::SendIndirectProbe { probed_id, .. } => self.acked != Some(*probed_id),
            _ => true,
        };
        let due = match self.effects.timers.iter().find(|(_, timer)| has_effect(timer)) {
            Some(((first, _), _)) if self.is_stable => *first,
            Some(((first, _), _)) => self.greeting.min(*first),
            None => self.greeting,
        };
        // That a timer has waited is no stall.
        self.missed + due.max(self.effects.now)
    }

    /// Does what is due.
    pub(crate) fn pass(&mut self, now: Duration) {
        self.run(now);
        // A host whose probe went unanswered may itself be cut off, and then has to probe all others.
        self.effects.probes_slowly =
            self.may_probe_slowly && self.is_stable && self.acked.is_some();
        while let Some(timer) = self.effects.expired() {
            self.acked.take_if(|_| matches!(timer, Timer::ProbeRandomMember(_)));
            // What it says is that it was late, or about whom nobody cares any more.
            let _ = self.foca.handle_timer(timer, &mut self.effects);
        }
        self.check_paths();
        self.settle();
        if self.greeting <= self.effects.now {
            self.greeting = self.effects.now + HELLO_INTERVAL;
            if !self.is_stable {
                self.look_around();
                self.greet();
                self.is_stable = self.foca.updates_backlog() == 0
                    && self.hosts.values().all(|host| host.liveness == Liveness::Alive);
            }
        }
    }

    /// Messages to be sent, each to its host.
    pub(crate) fn sent(&mut self) -> Vec<(HostId, Vec<u8>)> {
        let mut sent = mem::take(&mut self.effects.sent);
        sent.retain_mut(|(host, message)| {
            // Others may ask to probe somebody who does not belong to the cluster, as far as is known here.
            let Some(host) = self.hosts.get(host) else { return false };
            let Ok((head, _)) = MessageHeader::mut_from_prefix(message) else { return false };
            self.sequence += 1;
            head.sequence = self.sequence.into();
            if host.name == head.to {
                head.opinion = host.opinion;
            }
            true
        });
        sent
    }

    /// What has changed.
    pub(crate) fn changes(&mut self) -> Vec<Change> {
        mem::take(&mut self.changes)
    }

    /// Takes up what time it is. Answers may have come in vain while this host did not run: others get that time back.
    fn run(&mut self, now: Duration) {
        self.missed += now.saturating_sub(self.due() + MAX_TIMER_LAG);
        self.effects.now = now.saturating_sub(self.missed);
    }

    /// Objects to what somebody takes this host for.
    fn object(&mut self, opinion: Member<GossipId>) {
        let next = match opinion.state() {
            State::Alive => return,
            State::Suspect => opinion.incarnation().saturating_add(1),
            // It comes back as another start.
            State::Down => 0,
        };
        let _ = self.foca.apply_many(iter::once(opinion), false, &mut self.effects);
        self.effects.incarnation = next;
    }

    /// Says who this host is to somebody who knows another start of it, or doubts that it is there, or is taken for dead
    /// himself. That may have been a copy of an old message: a new one tells the one from the other.
    fn introduce(&mut self, from: GossipId, to: GossipId) {
        self.is_stable = false;
        // This start's number is too low: the clock was set back.
        if to.win_addr_conflict(self.foca.identity())
            && let Some(next) = to.renew()
        {
            let _ = self.foca.change_identity(next, &mut self.effects);
        }
        let own = *self.foca.identity();
        if let Some(other) = self.hosts.get_mut(&from.host())
            && !mem::replace(&mut other.is_answered, true)
        {
            let is_over = other.name.win_addr_conflict(&from);
            self.effects.greet(own, if is_over { other.name } else { from });
        }
    }

    /// Sends the direct probes that are due.
    fn check_paths(&mut self) {
        let Self { foca, hosts, effects, .. } = self;
        while let Some(id) = effects.paths.next_probe(effects.now) {
            let Some(host) = hosts.get(&id).filter(|host| host.liveness != Liveness::Dead) else {
                effects.paths.stop(id);
                continue;
            };
            let head = MessageHeader::ping(*foca.identity(), effects.incarnation, host.name);
            effects.sent.push((id, head.as_bytes().to_vec()));
            effects.is_news |= host.liveness == Liveness::Alive && effects.paths.is_broken(id);
        }
    }

    /// Ends whatever was done.
    fn settle(&mut self) {
        // Only this begins to probe when there is somebody, and ends it.
        let _ = self.foca.apply_many(iter::empty(), false, &mut self.effects);
        self.is_stable &= !self.effects.is_news && self.foca.updates_backlog() == 0;
        if mem::take(&mut self.effects.is_news) {
            self.look_around();
        }
    }

    /// Notes what has become of the others. Who was never heard stays suspect: perhaps something lets no datagrams through
    /// between them, and all else.
    fn look_around(&mut self) {
        let Self { foca, hosts, changes, effects, .. } = self;
        for member in foca.iter_membership_state() {
            let name = *member.id();
            let Some(host) = hosts.get_mut(&name.host()) else { continue };
            let has_restarted = host.name != name && host.name.start != 0;
            host.name = name;
            host.opinion = MemberState::new(member.state(), member.incarnation());
            if has_restarted || member.state() == State::Down {
                effects.paths.stop(name.host());
            }
            let liveness = match member.state() {
                State::Alive if effects.paths.is_broken(name.host()) => Liveness::Suspect,
                State::Alive => Liveness::Alive,
                State::Suspect => Liveness::Suspect,
                State::Down => Liveness::Dead,
            };
            changes.extend(host.turn(liveness, has_restarted));
        }
    }

    /// Tells those who are suspect, and some of those who are dead or were never heard, what they are taken for: it may be
    /// the first that they hear of it, and they answer.
    fn greet(&mut self) {
        let own = *self.foca.identity();
        self.hosts.values_mut().for_each(|host| host.is_answered = false);
        // Whoever has found it out says so, and not everybody who has heard of it.
        let judged = self.effects.timers.values().filter_map(|timer| match timer {
            Timer::ChangeSuspectToDown { member_id, .. } => Some(member_id.host()),
            _ => None,
        });
        for host in judged.collect::<BTreeSet<_>>() {
            if let Some(host) =
                self.hosts.get(&host).filter(|host| host.liveness == Liveness::Suspect)
            {
                self.effects.greet(own, host.name);
            }
        }
        let is_absent = |host: &&Host| host.name.start == 0 || host.liveness == Liveness::Dead;
        let absent = self.hosts.values().filter(is_absent).count();
        let last = self.greeted;
        let (before, after) = (self.hosts.range(..=last), self.hosts.range(last..));
        let next = after.skip_while(|(host, _)| **host == last).chain(before);
        let next = next.map(|(_, host)| host).filter(is_absent).take(absent.div_ceil(HELLO_ROUNDS));
        for host in next {
            self.effects.greet(own, host.name);
            self.greeted = host.name.host();
        }
    }
}

impl Effects {
    fn expired(&mut self) -> Option<Timer<GossipId>> {
        let first = self.timers.first_entry()?;
        (first.key().0 <= self.now).then(|| first.remove())
    }

    fn greet(&mut self, own: GossipId, other: GossipId) {
        let head = MessageHeader::hello(own, self.incarnation, other);
        self.sent.push((other.host(), head.as_bytes().to_vec()));
    }
}

impl Host {
    /// Takes up that a message has come.
    fn take(&mut self, head: &MessageHeader) -> Result<(), MessageRejection> {
        let start = head.from.start.get();
        if start > self.heard.0 {
            self.heard = (start, Window::new(DEFAULT_SIZE));
        }
        let is_old = start < self.heard.0 || self.heard.1.advance(head.sequence.get()).is_err();
        if is_old { Err(MessageRejection::Copy) } else { Ok(()) }
    }

    /// Is taken for something; `None` if that is what it was taken for.
    fn turn(&mut self, liveness: Liveness, has_restarted: bool) -> Option<Change> {
        let before = mem::replace(&mut self.liveness, liveness);
        let is_back = liveness != Liveness::Dead && (has_restarted || before == Liveness::Dead);
        let change = Change { host: self.name.host(), liveness, is_back };
        (before != liveness || is_back).then_some(change)
    }
}

fn config() -> Config {
    let gossip = PeriodicParams { frequency: GOSSIP_INTERVAL, num_members: FANOUT };
    Config {
        probe_period: PROBE_INTERVAL,
        probe_rtt: DIRECT_PROBE_TIMEOUT,
        num_indirect_probes: FANOUT,
        max_transmissions: MAX_TRANSMISSIONS,
        suspect_to_down_after: SUSPICION_TIMEOUT,
        remove_down_after: None,
        max_packet_size: NonZeroUsize::new(MAX_MESSAGE_BYTES).expect("it is not zero"),
        // This would also tell those who have objected. Whoever is talked to hears what it is taken for in any case.
        notify_down_members: false,
        periodic_announce: None,
        periodic_announce_to_down_members: None,
        periodic_gossip: Some(gossip),
    }
}

#[cfg(test)]
mod simulation;
#[cfg(test)]
mod tests;
