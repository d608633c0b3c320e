//! Elects the holder of a floating address, or of the VIPs that move together, by claims on their
//! LAN, which need no quorum. Nothing here does I/O or reads a clock.
//!
//! The holder repeats its claim. When the claims stop, the other hosts wait the longer the less fit
//! they are, probe for another owner, and take the address. Of two holders, the less fit one yields.
//! So a planned move has no gap: the next holder takes the address before the previous one yields.

use std::cmp::Reverse;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use crate::HostId;

const CLAIM_INTERVAL: Duration = Duration::from_millis(200);
/// How long a claim holds. It outlasts a restart of one second, and leaves time for the longest
/// [`Fitness::delay`] and the probes within three.
pub const CLAIM_LIFETIME: Duration = Duration::from_millis(1_700);
/// The limit for the lifetime that another host states in a claim.
pub const MAX_CLAIM_LIFETIME: Duration = Duration::from_secs(30);
const PROBE_INTERVAL: Duration = Duration::from_millis(100);
/// The probes before a takeover. An address that the cluster has not held gets twice as many.
const PROBE_COUNT: u8 = 3;
/// How long a host with a backend listens for a holder of an address that is new to it. The others
/// listen for [`CLAIM_LIFETIME`], so it comes first even if it learns of the service later.
const SHORT_LISTENING: Duration = Duration::from_millis(500);
/// How long a host must be fitter than a holder that is not leaving. Health checks have filtered
/// short faults, so hosts with a place wait only for two claims.
const PREEMPTION_DELAY: Duration = Duration::from_secs(3);
/// How long a holder that has restarted may take to reach its backends again.
const RESTART_GRACE: Duration = Duration::from_secs(10);
/// How long another owner is reported after it was last seen.
const OWNER_LIFETIME: Duration = Duration::from_secs(10);

/// How well a host can serve an address.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fitness {
    /// The number of the address's services of which it reaches a backend.
    pub served: u16,
    /// Whether it runs a backend.
    pub has_backend: bool,
    /// Whether it is drained or stopping, and so holds the address only while no other host can.
    #[serde(default)]
    pub is_leaving: bool,
    /// Its index in `failover_hosts`. The hosts of a floating address have none.
    #[serde(skip)]
    pub place: Option<u8>,
    /// The results of its own health checks.
    #[serde(skip)]
    pub health: Health,
}

/// The backends that get a host's new connections.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Health {
    /// Whether a backend has no result yet.
    pub is_pending: bool,
    /// Their number.
    pub count: u32,
    /// Their hash.
    pub digest: u64,
}

/// What a host says about an address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Stage {
    /// It is about to take the address.
    Probing,
    /// It answers for the address.
    Holding,
    /// It has given the address up.
    Resigned,
    /// The machine with this MAC address has answered its probe.
    Refused([u8; 6]),
}

/// A host's message to the others.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Claim {
    /// The sender.
    pub host: HostId,
    /// What it says.
    pub stage: Stage,
    /// How well it can serve.
    pub fitness: Fitness,
    /// How long the claim holds.
    pub lifetime: Duration,
}

/// What the caller has to send.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Actions {
    /// A claim for the other hosts.
    pub claim: Option<Claim>,
    /// Whether to probe for another owner.
    pub probes: bool,
    /// Whether to begin the announcements of the address again, because the LAN may know another
    /// host. A holder repeats them without end.
    pub announces: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    /// `vacant_at` is when the latest claim expires.
    Standby {
        vacant_at: Instant,
    },
    Probing {
        remaining: u8,
        due: Instant,
    },
    Holding {
        due: Instant,
    },
}

/// One host's part in the election.
#[derive(Debug, Clone)]
pub struct Election {
    host: HostId,
    /// `None` if this host may not hold the address.
    fitness: Option<Fitness>,
    state: State,
    /// Whether a member has held the address since another owner was last found.
    is_in_service: bool,
    /// The other host that has last claimed to hold it, and when that claim expires.
    holder: Option<(Claim, Instant)>,
    /// Another machine that has the address, and when that was seen.
    owner: Option<([u8; 6], Instant)>,
    /// The end of [`SHORT_LISTENING`], until this host has heard of another.
    early_start: Option<Instant>,
    fitter_since: Option<Instant>,
    grace_end: Instant,
    last_poll: Instant,
    pending_stage: Option<Stage>,
    announces: bool,
}

impl Fitness {
    /// Whether a host may take the address from this `holder`: it is known to serve more, or it
    /// loses nothing and the holder is leaving or has a later place.
    pub fn may_replace(self, holder: Self) -> bool {
        let is_successor = match holder.is_leaving {
            true => self.served >= holder.served,
            false => self.place < holder.place && self.health.digest == holder.health.digest,
        };
        self.serves_more_than(holder) || is_successor && !self.is_leaving && !self.health.is_pending
    }

    /// Whether a host is known to serve more than another.
    pub const fn serves_more_than(self, other: Self) -> bool {
        self.served > other.served && !self.health.is_pending && !other.health.is_pending
    }

    fn delay(self) -> Duration {
        let ms = match self {
            Self { is_leaving: true, .. } => 600,
            Self { served: 0, .. } => 400,
            Self { has_backend: false, place: None, .. } => 200,
            Self { .. } => 0,
        };
        Duration::from_millis(ms + 50 * u64::from(self.place.unwrap_or(0).min(4)))
    }
}

impl Claim {
    /// Of two holders, the one with the greater rank stays.
    fn rank(self) -> impl Ord {
        let Fitness { served, has_backend, is_leaving, place, health } = self.fitness;
        (served, !is_leaving, has_backend, health.count, Reverse((place, self.host)))
    }
}

impl Election {
    /// Begins by listening for a holder.
    pub fn new(host: HostId, is_in_service: bool, now: Instant) -> Self {
        Self {
            host,
            fitness: None,
            state: State::Standby { vacant_at: now + CLAIM_LIFETIME },
            is_in_service,
            holder: None,
            owner: None,
            early_start: (!is_in_service).then(|| now + SHORT_LISTENING),
            fitter_since: None,
            grace_end: now,
            last_poll: now,
            pending_stage: None,
            announces: false,
        }
    }

    /// For an address that this host's previous process held. It is taken unless another host has
    /// done so.
    pub fn resumed(host: HostId, now: Instant) -> Self {
        let state = State::Probing { remaining: PROBE_COUNT, due: now };
        Self { state, grace_end: now + RESTART_GRACE, ..Self::new(host, true, now) }
    }

    /// For an address that this host has held until now, in a hot restart.
    pub fn inherited(host: HostId, now: Instant) -> Self {
        Self { state: State::Holding { due: now }, ..Self::resumed(host, now) }
    }

    /// Sets how well this host can serve; `None` if it may not hold the address.
    pub const fn set_fitness(&mut self, fitness: Option<Fitness>) {
        self.fitness = fitness;
    }

    /// Whether this host answers for the address.
    pub const fn is_held(&self) -> bool {
        matches!(self.state, State::Holding { .. })
    }

    /// Whether this host holds the address, or probes for it.
    pub const fn is_claimed(&self) -> bool {
        !matches!(self.state, State::Standby { .. })
    }

    /// Whether the address is the cluster's, and no other machine's.
    pub const fn is_in_service(&self) -> bool {
        self.is_in_service
    }

    /// The host that holds the address.
    pub fn holder(&self, now: Instant) -> Option<HostId> {
        if self.is_held() {
            Some(self.host)
        } else {
            self.other_holder(now).map(|claim| claim.host)
        }
    }

    /// The MAC address of another machine that has the address.
    pub fn owner(&self, now: Instant) -> Option<[u8; 6]> {
        self.owner.filter(|(_, seen)| now < *seen + OWNER_LIFETIME).map(|(mac, _)| mac)
    }

    /// Handles another host's claim.
    pub fn on_claim(&mut self, claim: Claim, now: Instant) {
        if claim.host == self.host {
            return;
        }
        let is_stronger = claim.rank() > self.claim(claim.stage, now).rank();
        match (claim.stage, self.state) {
            (Stage::Holding, State::Holding { .. }) if is_stronger => self.follow(claim, now),
            (stage, State::Holding { .. }) => {
                self.state = State::Holding { due: now };
                self.announces |= stage != Stage::Probing;
            }
            (Stage::Holding, _) => self.follow(claim, now),
            (Stage::Probing, State::Probing { .. }) if !is_stronger => {}
            (Stage::Probing, _) => self.stand_by(now),
            (Stage::Resigned, State::Standby { .. }) => {
                if self.holder.take_if(|(holder, _)| holder.host == claim.host).is_some() {
                    self.state = State::Standby { vacant_at: now };
                }
            }
            (Stage::Resigned, State::Probing { .. }) => {}
            (Stage::Refused(_), _) if self.other_holder(now).is_some() => {}
            (Stage::Refused(mac), _) => self.leave_to(mac, now),
        }
    }

    /// Ends the wait for a holder, because all other hosts have said that they are none.
    pub fn on_vacancy(&mut self, now: Instant) {
        if let State::Standby { vacant_at } = &mut self.state {
            *vacant_at = now.min(*vacant_at);
        }
    }

    /// Handles ARP or neighbour discovery by which another machine says that it has the address.
    /// `is_member` if that machine has sent claims.
    pub fn on_owner(&mut self, mac: [u8; 6], is_member: bool, now: Instant) {
        match self.state {
            State::Probing { .. } if is_member => self.stand_by(now),
            State::Probing { .. } => {
                self.pending_stage = Some(Stage::Refused(mac));
                self.leave_to(mac, now);
            }
            State::Holding { .. } if !is_member => self.owner = Some((mac, now)),
            State::Holding { .. } | State::Standby { .. } => {}
        }
    }

    /// When this host takes its next step towards the address.
    pub fn deadline(&self, now: Instant) -> Option<Instant> {
        match self.state {
            State::Standby { vacant_at } => {
                let takeover = vacant_at + self.candidate()?.delay();
                Some(self.preemption_due(now).map_or(takeover, |due| due.min(takeover)))
            }
            State::Probing { due, .. } => Some(due),
            State::Holding { .. } => None,
        }
    }

    /// Advances the timers. Call it five times a second, at the [deadline](Self::deadline), and
    /// before answering for the address.
    pub fn poll(&mut self, now: Instant) -> Actions {
        let has_stalled = now > std::mem::replace(&mut self.last_poll, now) + CLAIM_LIFETIME;
        self.change_state(has_stalled, now);
        let fitnesses = self.fitness.zip(self.other_holder(now));
        let is_fitter = fitnesses.is_some_and(|(own, holder)| own.may_replace(holder.fitness));
        self.fitter_since = is_fitter.then(|| self.fitter_since.unwrap_or(now));
        let should_preempt = self.preemption_due(now).is_some_and(|due| now >= due);
        let mut probes = false;
        let mut stage = self.pending_stage.take();
        match self.state {
            State::Probing { remaining: 0, due } if now >= due => stage = Some(self.hold(now)),
            State::Probing { remaining, due } if now >= due => {
                self.state = State::Probing { remaining: remaining - 1, due: now + PROBE_INTERVAL };
                (stage, probes) = (Some(Stage::Probing), true);
            }
            State::Holding { due } if now >= due => {
                self.state = State::Holding { due: now + CLAIM_INTERVAL };
                stage = Some(Stage::Holding);
            }
            State::Standby { .. } if should_preempt => stage = Some(self.hold(now)),
            _ => {}
        }
        let announces = std::mem::take(&mut self.announces) && self.is_held();
        Actions { claim: stage.map(|stage| self.claim(stage, now)), probes, announces }
    }

    /// An address is first taken once a backend serves, so that its host can be preferred.
    fn candidate(&self) -> Option<Fitness> {
        self.fitness.filter(|it| self.is_in_service || it.served > 0)
    }

    fn change_state(&mut self, has_stalled: bool, now: Instant) {
        let fitness = self.candidate();
        let is_early = self.early_start.is_some_and(|start| now >= start)
            && fitness.is_some_and(|it| it.has_backend && !it.is_leaving);
        match (self.state, fitness) {
            (State::Standby { vacant_at }, None) => {
                self.state = State::Standby { vacant_at: vacant_at.max(now) };
            }
            (_, None) => {
                self.pending_stage = Some(Stage::Resigned);
                self.stand_by(now);
            }
            (State::Standby { .. }, Some(_)) if has_stalled => self.stand_by(now),
            (State::Standby { vacant_at }, Some(fitness))
                if now < vacant_at + fitness.delay() && !is_early => {}
            // The claims for a VIP go on while the caller stalls.
            (State::Probing { .. } | State::Holding { .. }, Some(fitness))
                if !has_stalled || fitness.place.is_some() => {}
            (_, Some(_)) => {
                let remaining = if self.is_in_service { PROBE_COUNT } else { 2 * PROBE_COUNT };
                self.state = State::Probing { remaining, due: now };
            }
        }
    }

    fn preemption_due(&self, now: Instant) -> Option<Instant> {
        let own = self.fitness?;
        let wait = match own.place {
            _ if self.other_holder(now)?.fitness.is_leaving => Duration::ZERO,
            Some(_) => 2 * CLAIM_INTERVAL,
            None => PREEMPTION_DELAY,
        };
        Some(self.fitter_since? + own.delay() + wait)
    }

    fn other_holder(&self, now: Instant) -> Option<Claim> {
        self.holder.filter(|(_, expiry)| now < *expiry).map(|(claim, _)| claim)
    }

    fn claim(&self, stage: Stage, now: Instant) -> Claim {
        let mut fitness = self.fitness.unwrap_or_default();
        // A host with a place says instead that its health is pending.
        if now < self.grace_end && fitness.place.is_none() && !fitness.is_leaving {
            fitness.served = u16::MAX;
        }
        Claim { host: self.host, stage, fitness, lifetime: CLAIM_LIFETIME }
    }

    fn hold(&mut self, now: Instant) -> Stage {
        self.state = State::Holding { due: now + CLAIM_INTERVAL };
        (self.holder, self.owner, self.fitter_since) = (None, None, None);
        (self.is_in_service, self.announces) = (true, true);
        Stage::Holding
    }

    fn stand_by(&mut self, now: Instant) {
        self.state = State::Standby { vacant_at: now + CLAIM_LIFETIME };
        (self.grace_end, self.early_start) = (now, None);
    }

    fn follow(&mut self, holder: Claim, now: Instant) {
        // The other holder may not have heard of this one, whose announcement the LAN can still know.
        if self.is_held() {
            self.pending_stage = Some(Stage::Resigned);
        }
        self.stand_by(now);
        let vacant_at = now + holder.lifetime.min(MAX_CLAIM_LIFETIME);
        self.state = State::Standby { vacant_at };
        (self.holder, self.owner, self.is_in_service) = (Some((holder, vacant_at)), None, true);
    }

    fn leave_to(&mut self, mac: [u8; 6], now: Instant) {
        self.stand_by(now);
        (self.owner, self.is_in_service) = (Some((mac, now)), false);
    }
}
