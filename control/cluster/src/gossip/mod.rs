//! The failure detector: SWIM gossip (Das, Gupta, Motivala 2002) as implemented by `foca`, with
//! heddle's own timing.
//!
//! The managers decide membership; this only determines which members are alive. It does no I/O and
//! reads no clock: the gossip thread feeds it [messages](Detector::receive) and
//! [time](Detector::handle_timeout), and collects [messages](Detector::take_outgoing) and
//! [changes](Detector::take_changes).
//!
//! Every [`PROBE_INTERVAL`], a host probes another, and does so indirectly if there is no prompt
//! reply. A host that replies to no probe is announced as suspect, and declared dead unless it
//! refutes that within [`SUSPICION_TIMEOUT`], which allows for CPU starvation. Two additions follow
//! Lifeguard (Dadgar, Phillips, Currey 2017):
//!
//! - A host discounts time during which it was not running itself.
//! - Every message carries the sender's view of the receiver, which can refute it at once.
//!
//! A host that answers only indirect probes stays suspect here, and alive for the others: see
//! [`direct`].
//!
//! The timing assumes round trips below 100 ms. Above [`PROBE_INTERVAL`], no host is declared dead
//! because of the delay, but hosts are suspected intermittently and traffic increases.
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

const PROBE_INTERVAL: Duration = Duration::from_millis(200);
/// The probe interval of a host on which [slow probing](Detector::set_slow_probing) is enabled.
const SLOW_PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// With at least this many peers, all alive, a host delays its probe by up to
/// [`MAX_PROBE_DEFERRAL`], to send it when an incoming probe wakes the thread anyway. This halves
/// the wake-ups, and delays failure detection by 0.15 s on average.
const MIN_PEERS_TO_DEFER_PROBES: usize = 16;
const MAX_PROBE_DEFERRAL: Duration = Duration::from_millis(200);
const DIRECT_PROBE_TIMEOUT: Duration = Duration::from_millis(60);
/// The SWIM fanout: how many hosts are asked for an indirect probe, and how many receive each round
/// of gossip.
const FANOUT: NonZeroUsize = NonZeroUsize::new(5).expect("it is not zero");
/// How long a host stays suspect before it is declared dead. A host that stalls for two seconds can
/// still refute the suspicion.
const SUSPICION_TIMEOUT: Duration = Duration::from_millis(2_800);
const GOSSIP_INTERVAL: Duration = Duration::from_millis(100);
/// How often each host forwards an update: enough to reach all of 1,000 hosts.
const MAX_TRANSMISSIONS: NonZeroU8 = NonZeroU8::new(20).expect("it is not zero");
/// The maximum size of a gossip message. With encryption it stays below 1,200 bytes, which fits the
/// MTU of any path.
pub(crate) const MAX_MESSAGE_BYTES: usize = 1_160;
/// The interval between rounds of hello messages to unresponsive hosts. Each round covers a
/// fraction of these hosts.
const HELLO_INTERVAL: Duration = Duration::from_millis(200);
const HELLO_ROUNDS_PER_CYCLE: usize = 10;
/// If a timer fires more than this late, this host is considered to have stalled.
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
    /// The state's name in the API.
    pub fn name(self) -> &'static str {
        match self {
            Self::Alive => "alive",
            Self::Suspect => "suspect",
            Self::Dead => "dead",
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct LivenessChange {
    pub(crate) host: HostId,
    pub(crate) liveness: Liveness,
    /// Whether the host has restarted or was dead, so that connections to it may be stale.
    pub(crate) has_returned: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Rejection {
    Malformed,
    UnknownSender,
    /// The message is a duplicate, or too old for the replay window.
    Replay,
}

pub(crate) struct Detector {
    foca: Foca<GossipId, GossipCodec, Random, NoCustomBroadcast>,
    runtime: SwimRuntime,
    hosts: BTreeMap<HostId, Host>,
    changes: Vec<LivenessChange>,
    /// The total time for which this process was not running, for example because of CPU starvation
    /// or a suspend.
    stall_time: Duration,
    next_hello_at: Duration,
    /// The last recipient in the previous round of hello messages. The next round continues after
    /// it.
    last_hello_to: HostId,
    sequence: u64,
    /// The host that has acknowledged this host's latest probe, if any.
    acked_by: Option<GossipId>,
    /// Whether all hosts are alive and no update is waiting to be gossiped, so that no hello
    /// messages are needed.
    is_stable: bool,
    may_probe_slowly: bool,
}

#[derive(Debug)]
struct Host {
    /// The host's ID with its latest known boot epoch, which is zero until one is known.
    id: GossipId,
    liveness: Liveness,
    /// The SWIM state that this host has recorded for the peer. Every message to the peer carries
    /// it, so that the peer can refute it.
    state: MemberState,
    /// The boot epoch in the host's last message, and the anti-replay window for that epoch.
    replay_window: (u64, Window),
    /// Whether the peer has already been sent a hello reply in the current round. At most one is
    /// sent per round.
    is_hello_answered: bool,
}

/// Collects the outgoing messages and timers of the SWIM library `foca`. Its clock stops while this
/// process is not running.
#[derive(Debug, Default)]
struct SwimRuntime {
    now: Duration,
    outgoing: Vec<(HostId, Vec<u8>)>,
    timers: BTreeMap<(Duration, u64), Timer<GossipId>>,
    /// A counter that orders timers with the same deadline.
    timer_sequence: u64,
    has_changes: bool,
    incarnation: u16,
    path_checks: PathChecks,
    probes_slowly: bool,
}

impl Runtime<GossipId> for SwimRuntime {
    fn notify(&mut self, _: Notification<'_, GossipId>) {
        self.has_changes = true;
    }

    fn send_to(&mut self, to: GossipId, message: &[u8]) {
        if let Ok((header, _)) = MessageHeader::ref_from_prefix(message) {
            self.incarnation = header.incarnation.get();
            if let Some(target) = header.indirect_target() {
                self.path_checks.start(target, self.now);
            }
        }
        self.outgoing.push((to.host(), message.to_vec()));
    }

    fn submit_after(&mut self, timer: Timer<GossipId>, after: Duration) {
        self.timer_sequence += 1;
        let is_slow_probe = self.probes_slowly && matches!(timer, Timer::ProbeRandomMember(_));
        let after = if is_slow_probe { SLOW_PROBE_INTERVAL } else { after };
        self.timers.insert((self.now + after, self.timer_sequence), timer);
    }
}

impl Detector {
    /// Creates a failure detector without members. If `boot_epoch` is not higher than at the
    /// previous start, peers make the host raise it.
    pub(crate) fn new(host: HostId, boot_epoch: u64, now: Duration) -> Self {
        // Boot epoch zero is reserved to mean "unknown".
        let id = GossipId::new(host, boot_epoch.max(1));
        Self {
            foca: Foca::new(id, swim_config(), Random, GossipCodec),
            runtime: SwimRuntime { now, ..SwimRuntime::default() },
            hosts: BTreeMap::new(),
            changes: Vec::new(),
            stall_time: Duration::ZERO,
            next_hello_at: now,
            last_hello_to: host,
            sequence: 0,
            acked_by: None,
            is_stable: false,
            may_probe_slowly: false,
        }
    }

    pub(crate) fn set_members(&mut self, hosts: &BTreeSet<HostId>, now: Duration) {
        self.advance_clock(now);
        let removed = self.hosts.extract_if(.., |host, _| !hosts.contains(host));
        let removed: Vec<_> = removed.map(|(_, host)| Member::down(host.id)).collect();
        // Removed hosts are no longer probed. That is not gossiped, because the managers announce
        // removals.
        let _ = self.foca.apply_many(removed.into_iter(), false, &mut self.runtime);
        let local_host = self.foca.identity().host();
        for &host in hosts.iter().filter(|&&host| host != local_host) {
            self.hosts.entry(host).or_insert_with(|| {
                let liveness = Liveness::Suspect;
                let has_returned = false;
                self.changes.push(LivenessChange { host, liveness, has_returned });
                let id = GossipId::new(host, 0);
                let state = MemberState::new(State::Alive, 0);
                let replay_window = (0, Window::new(DEFAULT_SIZE));
                Host { id, liveness, state, replay_window, is_hello_answered: false }
            });
        }
        self.next_hello_at = self.runtime.now;
        self.is_stable = false;
        self.flush_changes();
    }

    /// Allows this host to probe less often while all hosts are alive. Failure detection stays as
    /// fast, provided that many other hosts keep the normal probe interval.
    pub(crate) fn set_slow_probing(&mut self, is_allowed: bool) {
        self.may_probe_slowly = is_allowed;
    }

    /// Handles a decrypted message from another host.
    pub(crate) fn receive(&mut self, message: &[u8], now: Duration) -> Result<(), Rejection> {
        self.advance_clock(now);
        let (header, updates) = message::parse(message).map_err(|_| Rejection::Malformed)?;
        let local_id = *self.foca.identity();
        let sender = self.hosts.get_mut(&header.from.host()).ok_or(Rejection::UnknownSender)?;
        if header.to.host() != local_id.host() {
            return Err(Rejection::Malformed);
        }
        if header.to != local_id || sender.id.win_addr_conflict(&header.from) {
            self.reply_with_hello(header.from, header.to);
        } else {
            sender.check_replay(header)?;
            self.runtime.has_changes |=
                header.is_ack() && self.runtime.path_checks.stop(header.from.host());
            if let Some(origin) = header.indirect_origin() {
                self.runtime.path_checks.start(origin, self.runtime.now);
            }
            let is_dead = sender.liveness == Liveness::Dead && sender.id == header.from;
            let state = header.state.to_member(local_id).map_err(|_| Rejection::Malformed)?;
            let suspects_us = state.state() != State::Alive;
            // A suspicion with an older incarnation number is already refuted, and needs no further
            // gossip.
            let incarnation = self.runtime.incarnation;
            if header.state.needs_refutation(incarnation) {
                self.refute(state);
            }
            if !is_dead {
                let message = message::filter_updates(header, updates, |Update { id, state }| {
                    let is_about_self = *id == local_id && state.needs_refutation(incarnation);
                    is_about_self || self.hosts.contains_key(&id.host())
                });
                let result = self.foca.handle_data(&message, &mut self.runtime);
                result.map_err(|_| Rejection::Malformed)?;
                self.acked_by = header.is_ack().then_some(header.from).or(self.acked_by);
            }
            if is_dead || suspects_us {
                self.reply_with_hello(header.from, header.to);
            }
        }
        self.flush_changes();
        Ok(())
    }

    /// When [`handle_timeout`](Self::handle_timeout) must be called next. Timers that would have no
    /// effect are ignored, to save wake-ups.
    pub(crate) fn next_deadline(&self) -> Duration {
        let is_idle =
            self.is_stable && self.acked_by.is_some() && self.runtime.path_checks.is_empty();
        let may_defer_probe = is_idle && self.hosts.len() >= MIN_PEERS_TO_DEFER_PROBES;
        let mut deadlines =
            self.runtime.timers.iter().filter_map(|(&(at, _), timer)| match timer {
                Timer::PeriodicGossip(_) if self.foca.updates_backlog() == 0 => None,
                Timer::SendIndirectProbe { probed_id: id, .. } if self.acked_by == Some(*id) => {
                    None
                }
                Timer::ProbeRandomMember(_) if may_defer_probe => Some(at + MAX_PROBE_DEFERRAL),
                _ => Some(at),
            });
        let next_due = match if may_defer_probe { deadlines.min() } else { deadlines.next() } {
            Some(deadline) if self.is_stable => deadline,
            Some(deadline) => self.next_hello_at.min(deadline),
            None => self.next_hello_at,
        };
        // The deadline is never in the past, so that a deliberately deferred timer is not mistaken
        // for a process stall.
        self.stall_time + next_due.max(self.runtime.now)
    }

    pub(crate) fn handle_timeout(&mut self, now: Duration) {
        self.advance_clock(now);
        // Slow probing stops after an unanswered probe: this host may itself be partitioned, and
        // must then probe all other hosts.
        self.runtime.probes_slowly =
            self.may_probe_slowly && self.is_stable && self.acked_by.is_some();
        while let Some(timer) = self.runtime.pop_expired_timer() {
            self.acked_by.take_if(|_| matches!(timer, Timer::ProbeRandomMember(_)));
            // Errors are ignored: they only mean that the timer fired late, or belongs to a removed
            // host.
            let _ = self.foca.handle_timer(timer, &mut self.runtime);
        }
        self.send_path_probes();
        self.flush_changes();
        if self.next_hello_at <= self.runtime.now {
            self.next_hello_at = self.runtime.now + HELLO_INTERVAL;
            if !self.is_stable {
                self.update_liveness();
                self.send_hellos();
                self.is_stable = self.foca.updates_backlog() == 0
                    && self.hosts.values().all(|host| host.liveness == Liveness::Alive);
            }
        }
    }

    pub(crate) fn take_outgoing(&mut self) -> Vec<(HostId, Vec<u8>)> {
        let mut messages = mem::take(&mut self.runtime.outgoing);
        messages.retain_mut(|(host, message)| {
            // Messages to non-members are dropped. They arise when a peer requests an indirect
            // probe of a host that is unknown here.
            let Some(host) = self.hosts.get(host) else { return false };
            let Ok((header, _)) = MessageHeader::mut_from_prefix(message) else { return false };
            self.sequence += 1;
            header.sequence = self.sequence.into();
            if host.id == header.to {
                header.state = host.state;
            }
            true
        });
        messages
    }

    pub(crate) fn take_changes(&mut self) -> Vec<LivenessChange> {
        mem::take(&mut self.changes)
    }

    /// Advances the detector's clock, except for time in which this process was stalled and so
    /// could not read probe replies.
    fn advance_clock(&mut self, now: Duration) {
        self.stall_time += now.saturating_sub(self.next_deadline() + MAX_TIMER_LAG);
        self.runtime.now = now.saturating_sub(self.stall_time);
    }

    /// Refutes another host's claim that this host is suspect or dead.
    fn refute(&mut self, state: Member<GossipId>) {
        let incarnation = match state.state() {
            State::Alive => return,
            State::Suspect => state.incarnation().saturating_add(1),
            // A host that was declared dead rejoins with the next boot epoch, where its incarnation
            // number restarts at zero.
            State::Down => 0,
        };
        let _ = self.foca.apply_many(iter::once(state), false, &mut self.runtime);
        self.runtime.incarnation = incarnation;
    }

    /// Sends a hello message to a peer that has a wrong boot epoch for this host, suspects this
    /// host, or is itself considered dead. The peer's message may have been a replay, which only a
    /// fresh exchange can reveal.
    fn reply_with_hello(&mut self, from: GossipId, to: GossipId) {
        self.is_stable = false;
        // The sender remembers a higher boot epoch for this host, which happens if this host's
        // clock was set back.
        if to.win_addr_conflict(self.foca.identity())
            && let Some(new_id) = to.renew()
        {
            let _ = self.foca.change_identity(new_id, &mut self.runtime);
        }
        let local_id = *self.foca.identity();
        if let Some(sender) = self.hosts.get_mut(&from.host())
            && !mem::replace(&mut sender.is_hello_answered, true)
        {
            let is_superseded = sender.id.win_addr_conflict(&from);
            self.runtime.send_hello(local_id, if is_superseded { sender.id } else { from });
        }
    }

    fn send_path_probes(&mut self) {
        let Self { foca, hosts, runtime, .. } = self;
        while let Some(id) = runtime.path_checks.next_due_host(runtime.now) {
            let Some(host) = hosts.get(&id).filter(|host| host.liveness != Liveness::Dead) else {
                runtime.path_checks.stop(id);
                continue;
            };
            let header = MessageHeader::ping(*foca.identity(), runtime.incarnation, host.id);
            runtime.outgoing.push((id, header.as_bytes().to_vec()));
            runtime.has_changes |=
                host.liveness == Liveness::Alive && runtime.path_checks.is_broken(id);
        }
    }

    /// Finishes the handling of a message or timer, and records the resulting changes of liveness.
    fn flush_changes(&mut self) {
        // `foca` starts or stops probing after a membership change only inside `apply_many`, so it
        // is called without updates.
        let _ = self.foca.apply_many(iter::empty(), false, &mut self.runtime);
        self.is_stable &= !self.runtime.has_changes && self.foca.updates_backlog() == 0;
        if mem::take(&mut self.runtime.has_changes) {
            self.update_liveness();
        }
    }

    /// Copies each host's liveness from `foca`. A host that has never answered stays suspect,
    /// because a firewall may block only gossip.
    fn update_liveness(&mut self) {
        let Self { foca, hosts, changes, runtime, .. } = self;
        for member in foca.iter_membership_state() {
            let id = *member.id();
            let Some(host) = hosts.get_mut(&id.host()) else { continue };
            let has_restarted = host.id != id && host.id.boot_epoch != 0;
            host.id = id;
            host.state = MemberState::new(member.state(), member.incarnation());
            if has_restarted || member.state() == State::Down {
                runtime.path_checks.stop(id.host());
            }
            let liveness = match member.state() {
                State::Alive if runtime.path_checks.is_broken(id.host()) => Liveness::Suspect,
                State::Alive => Liveness::Alive,
                State::Suspect => Liveness::Suspect,
                State::Down => Liveness::Dead,
            };
            changes.extend(host.set_liveness(liveness, has_restarted));
        }
    }

    /// Sends hello messages to suspect hosts, and to a fraction of the hosts that are dead or have
    /// never answered. Each message carries the receiver's recorded state, so that the receiver can
    /// refute it.
    fn send_hellos(&mut self) {
        let local_id = *self.foca.identity();
        self.hosts.values_mut().for_each(|host| host.is_hello_answered = false);
        // A suspect host gets a hello message only from the host that first suspected it, not from
        // those that learned of it by gossip.
        let suspects = self.runtime.timers.values().filter_map(|timer| match timer {
            Timer::ChangeSuspectToDown { member_id, .. } => Some(member_id.host()),
            _ => None,
        });
        let suspects =
            suspects.collect::<BTreeSet<_>>().into_iter().filter_map(|id| self.hosts.get(&id));
        for host in suspects.filter(|host| host.liveness == Liveness::Suspect) {
            self.runtime.send_hello(local_id, host.id);
        }
        let is_unresponsive =
            |host: &&Host| host.id.boot_epoch == 0 || host.liveness == Liveness::Dead;
        let unresponsive_count = self.hosts.values().filter(is_unresponsive).count();
        let last_host = self.last_hello_to;
        let before = self.hosts.range(..=last_host);
        let after = self.hosts.range(last_host..);
        let round_robin = after.skip_while(|(host, _)| **host == last_host).chain(before);
        let unresponsive_hosts = round_robin.map(|(_, host)| host).filter(is_unresponsive);
        for host in unresponsive_hosts.take(unresponsive_count.div_ceil(HELLO_ROUNDS_PER_CYCLE)) {
            self.runtime.send_hello(local_id, host.id);
            self.last_hello_to = host.id.host();
        }
    }
}

impl SwimRuntime {
    fn pop_expired_timer(&mut self) -> Option<Timer<GossipId>> {
        let entry = self.timers.first_entry()?;
        (entry.key().0 <= self.now).then(|| entry.remove())
    }

    fn send_hello(&mut self, from: GossipId, to: GossipId) {
        let header = MessageHeader::hello(from, self.incarnation, to);
        self.outgoing.push((to.host(), header.as_bytes().to_vec()));
    }
}

impl Host {
    fn check_replay(&mut self, header: &MessageHeader) -> Result<(), Rejection> {
        let boot_epoch = header.from.boot_epoch.get();
        let (window_epoch, window) = &mut self.replay_window;
        if boot_epoch > *window_epoch {
            *window_epoch = boot_epoch;
            *window = Window::new(DEFAULT_SIZE);
        }
        let is_replay =
            boot_epoch < *window_epoch || window.advance(header.sequence.get()).is_err();
        if is_replay { Err(Rejection::Replay) } else { Ok(()) }
    }

    fn set_liveness(&mut self, liveness: Liveness, has_restarted: bool) -> Option<LivenessChange> {
        let old_liveness = mem::replace(&mut self.liveness, liveness);
        let has_returned =
            liveness != Liveness::Dead && (has_restarted || old_liveness == Liveness::Dead);
        let change = LivenessChange { host: self.id.host(), liveness, has_returned };
        (old_liveness != liveness || has_returned).then_some(change)
    }
}

fn swim_config() -> Config {
    let gossip_params = PeriodicParams { frequency: GOSSIP_INTERVAL, num_members: FANOUT };
    Config {
        probe_period: PROBE_INTERVAL,
        probe_rtt: DIRECT_PROBE_TIMEOUT,
        num_indirect_probes: FANOUT,
        max_transmissions: MAX_TRANSMISSIONS,
        suspect_to_down_after: SUSPICION_TIMEOUT,
        remove_down_after: None,
        max_packet_size: NonZeroUsize::new(MAX_MESSAGE_BYTES).expect("it is not zero"),
        // Disabled, because `foca` would also notify hosts that have since rejoined. Every message
        // carries the receiver's state anyway.
        notify_down_members: false,
        periodic_announce: None,
        periodic_announce_to_down_members: None,
        periodic_gossip: Some(gossip_params),
    }
}

#[cfg(test)]
mod simulation;
#[cfg(test)]
mod tests;
