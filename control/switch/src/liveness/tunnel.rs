//! The traffic and the probes of a peer's cleartext or encrypted tunnel.
//!
//! Received traffic does not replace a probe, since it proves only one direction.

use serde::{Deserialize, Serialize};

/// The fewest rounds between the probes of a working tunnel without an alternative.
const MIN_INTERVAL: u32 = 2;
/// With a longer interval, a host that gets the peer's keepalives waits this much longer with its
/// own.
const FOLLOWER_DELAY: u32 = 3;
/// The rounds of sending without receiving after which a keepalive tests the tunnel.
const ONE_WAY_ROUNDS: u32 = 3;
/// How many rounds a reply vouches for a path without NAT.
const REPLY_LIFETIME: u32 = 10;
/// The rounds between requests for new keys while keepalives show a fault.
const REKEY_INTERVAL: u32 = 5;
/// Without keepalives, a peer gets new keys after this many rounds of sending without receiving.
/// Its traffic may just be one-way, so the number doubles each time.
const ONE_WAY_REKEY_ROUNDS: u32 = 8;
/// After this many lost keepalives, they are sent only every [`SLOW_INTERVAL`] rounds.
const MAX_FAST_RETRIES: u32 = 60;
const SLOW_INTERVAL: u32 = 5;
/// The path probes per round after a loss. Each is for another endpoint, if the peer has enough.
const PROBES_PER_RETRY: usize = 3;
/// A tunnel is in use if it has traffic in two rounds at most this far apart. A retransmitted SYN
/// meets this condition, and a periodic multicast report does not.
const IN_USE_WINDOW: u32 = 5;

/// How a tunnel fails to carry packets both ways.
#[derive(Debug, Clone, Copy, PartialEq, Eq, derive_more::Display)]
pub enum Fault {
    /// The peer's keepalives arrive, and this host's get no reply.
    #[display(
        "carries packets one way only: the peer's arrive here, but this host's do not reach it"
    )]
    ReceivesOnly,
    /// Nothing arrives, so it is unknown whether the peer receives.
    #[display(
        "carries packets one way at most: this host sends, but nothing arrives from the peer"
    )]
    ReceivesNothing,
}

/// When a tunnel is probed, apart from the repetition of a lost probe.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Schedule {
    pub probes: Probes,
    /// Whether another peer can take the packets. The tunnel is then probed when it is new, and in
    /// each round with traffic.
    pub has_alternative: bool,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Probes {
    #[default]
    None,
    /// For a static peer with negotiated keys: while either host sends and receives nothing, and
    /// with NAT every `interval` rounds. If that is long, only one of the two hosts sends them.
    Keepalives { has_nat: bool, interval: u32 },
    /// For a cluster member: when the tunnel is new, and while it is in use.
    Paths,
}

#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Tunnel {
    #[serde(skip)]
    pub schedule: Schedule,
    /// Whether any packet was sent in the last round.
    pub has_sent: bool,
    /// The probes of this round that have no reply yet.
    pub open_probes: usize,
    /// The rounds since the first probe without a reply, including that round.
    pub unanswered_rounds: u32,
    pub(super) sent: Meter,
    received: u64,
    /// The rounds since user traffic was sent.
    traffic_age: Option<u32>,
    receive_age: Option<u32>,
    reply_age: Option<u32>,
    /// The rounds since the peer's last keepalive.
    request_age: Option<u32>,
    /// Whether that keepalive closely followed another, as when its replies are lost.
    is_request_repeated: bool,
    /// The rounds since this host began to send without receiving.
    one_way_rounds: u32,
    /// Those of them in which it has sent.
    sending_rounds: u32,
}

/// Separates user traffic from heddle's own frames in a transmit counter.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(super) struct Meter {
    total: u64,
    /// The own frames of this round, and those of the last one that the counter lacked.
    pub own: [u64; 2],
}

impl Tunnel {
    /// How many probes in a row a tunnel without a fault may lose.
    pub(crate) fn max_lost(&self) -> u32 {
        if self.schedule.probes == Probes::Paths { 3 } else { 4 }
    }

    pub(crate) fn fault(&self) -> Option<Fault> {
        let fault =
            if self.receives_keepalives() { Fault::ReceivesOnly } else { Fault::ReceivesNothing };
        (self.unanswered_rounds > self.max_lost()).then_some(fault)
    }

    /// Whether either host may have lost its keys, as after a restart or a restored snapshot.
    pub(crate) fn needs_keys(&self) -> bool {
        let Probes::Keepalives { has_nat, .. } = self.schedule.probes else {
            let rounds = self.sending_rounds;
            return self.has_sent && rounds >= ONE_WAY_REKEY_ROUNDS && rounds.is_power_of_two();
        };
        let rounds = self.unanswered_rounds;
        // Without NAT, a restarted peer starts an exchange itself, so the requests become rarer.
        let is_due = has_nat || (rounds / REKEY_INTERVAL).is_power_of_two();
        self.fault().is_some() && rounds.is_multiple_of(REKEY_INTERVAL) && is_due
    }

    /// Whether an alternative should get the packets: two probes are lost, or one while nothing else
    /// has arrived either.
    pub(super) fn is_down(&self) -> bool {
        self.unanswered_rounds > 2 || self.unanswered_rounds == 2 && self.silent_rounds() > 0
    }

    pub(super) fn receives_keepalives(&self) -> bool {
        self.request_age.is_some_and(|age| age < self.unanswered_rounds.min(2 * SLOW_INTERVAL))
    }

    pub(super) fn silent_rounds(&self) -> u32 {
        self.receive_age.unwrap_or(u32::MAX)
    }

    /// Whether keepalives are rare, and none has been unanswered for `rounds`.
    pub(super) fn is_quiet(&self, rounds: u32) -> bool {
        let Probes::Keepalives { has_nat, interval } = self.schedule.probes else { return false };
        has_nat && interval > MIN_INTERVAL && self.unanswered_rounds < rounds
    }

    /// Begins a round with the packets sent and received so far.
    pub(super) fn tick(&mut self, counts: [u64; 2], schedule: Schedule) {
        self.schedule = schedule;
        let has_traffic = self.sample(counts);
        let is_in_use =
            has_traffic && self.traffic_age.replace(0).is_some_and(|age| age <= IN_USE_WINDOW);
        if schedule == Schedule::default() {
            (self.reply_age, self.unanswered_rounds) = (None, 0);
        }
        let is_wanted = match schedule.probes {
            Probes::None => false,
            Probes::Keepalives { has_nat, interval } => self.needs_keepalive(has_nat, interval),
            Probes::Paths => self.reply_age.is_none_or(|age| is_in_use && age >= MIN_INTERVAL),
        };
        let needs_reply = is_wanted
            || self.unanswered_rounds > 0
            || schedule.has_alternative && (has_traffic || self.reply_age.is_none());
        self.unanswered_rounds = self.unanswered_rounds.saturating_add(needs_reply.into());
        self.open_probes = match self.unanswered_rounds {
            0 => 0,
            2.. if schedule.probes == Probes::Paths => PROBES_PER_RETRY,
            rounds => (rounds <= MAX_FAST_RETRIES || rounds.is_multiple_of(SLOW_INTERVAL)).into(),
        };
    }

    pub(super) fn on_packet(&mut self) {
        (self.receive_age, self.one_way_rounds, self.sending_rounds) = (Some(0), 0, 0);
    }

    pub(super) fn on_keepalive(&mut self) {
        self.is_request_repeated =
            self.request_age.replace(0).is_some_and(|age| age <= MIN_INTERVAL);
    }

    pub(super) fn on_reply(&mut self) -> bool {
        let was_expected = self.open_probes > 0;
        self.open_probes -= usize::from(was_expected);
        (self.reply_age, self.unanswered_rounds) = (Some(0), 0);
        was_expected
    }

    /// Returns whether user traffic was sent. The counts fall when SAs are removed.
    fn sample(&mut self, [sent, received]: [u64; 2]) -> bool {
        let Self { traffic_age, receive_age, reply_age, request_age, .. } = self;
        for age in [traffic_age, receive_age, reply_age, request_age].into_iter().flatten() {
            *age = age.saturating_add(1);
        }
        self.has_sent = sent > self.sent.total;
        if received > std::mem::replace(&mut self.received, received) {
            self.on_packet();
        } else if self.has_sent || self.one_way_rounds > 0 {
            self.one_way_rounds = self.one_way_rounds.saturating_add(1);
            self.sending_rounds = self.sending_rounds.saturating_add(self.has_sent.into());
        }
        self.sent.sample(sent) > 0
    }

    fn needs_keepalive(&self, has_nat: bool, interval: u32) -> bool {
        let is_reply_older = |rounds| self.reply_age.is_none_or(|age| age >= rounds);
        let is_rare = interval > MIN_INTERVAL;
        let is_follower =
            is_rare && self.request_age.is_some_and(|age| age < interval + FOLLOWER_DELAY);
        let is_asked = self.request_age == Some(1) && (self.is_request_repeated || !is_rare);
        let is_doubtful = self.one_way_rounds >= ONE_WAY_ROUNDS || is_asked;
        // Rare keepalives would find a restarted peer too late for the packets that are being sent.
        let reply_lifetime = if is_rare { ONE_WAY_ROUNDS } else { REPLY_LIFETIME };
        has_nat && is_reply_older(interval.max(MIN_INTERVAL)) && !is_follower
            || is_doubtful && is_reply_older(reply_lifetime)
    }
}

impl Meter {
    /// Returns the user traffic since the last sample.
    pub(super) fn sample(&mut self, total: u64) -> u64 {
        let [current, previous] = self.own;
        let new = total.saturating_sub(std::mem::replace(&mut self.total, total));
        let new = new.saturating_sub(previous);
        self.own = [0, current.saturating_sub(new)];
        new.saturating_sub(current)
    }
}
