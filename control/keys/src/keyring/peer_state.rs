//! The key state for one peer: its SAs, the phases of a key exchange, SA rekeying by time, packets
//! and bytes, retry backoff, and the fallback to ESP in UDP.

use std::net::IpAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::epochs::{self, Epochs};
use super::{Action, ConnectionId, Context};
use crate::message::{Message, SaParameters};
use crate::secret::{Role, Secret};
use crate::{Command, KeyExchangeError, Peer, Status, Usage};

/// The timeout of a key exchange, from its first packet.
pub(crate) const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(10);
/// The delay after the first failure. It doubles with each further one, up to [`MAX_BACKOFF`].
const INITIAL_BACKOFF: Duration = Duration::from_millis(250);
/// The longest delay, which bounds how long a returning peer waits for new keys.
const MAX_BACKOFF: Duration = Duration::from_secs(30);
/// SAs that reach a volume limit sooner are rekeyed only after this time, because only a few old
/// epochs can be kept.
const MIN_REKEY_INTERVAL: Duration = Duration::from_secs(4);
/// This many packets sent and none received, for [`UDP_FALLBACK_DELAY`], suggest that plain ESP is blocked.
const UDP_FALLBACK_PACKETS: u64 = 16;
const UDP_FALLBACK_DELAY: Duration = Duration::from_secs(2);
/// Consecutive failures that are not logged: hosts start at different times, or connect to each
/// other at once.
const MAX_UNLOGGED_FAILURES: u32 = 3;

/// A peer, its SAs and its current key exchange.
#[derive(Debug)]
pub(crate) struct PeerState {
    peer: Peer,
    epochs: Epochs,
    exchange: Option<Exchange>,
    /// When the next exchange begins, if there is none.
    renewal: Duration,
    /// In a row.
    failures: u32,
    /// How many of the last failures were all refusals, or all other errors. Each such run is logged once.
    similar_failures: u32,
    /// Whether people know that the present keys come to their end.
    alarmed: bool,
    /// Whether packets are to be in UDP, since nothing has come back otherwise.
    needs_udp: bool,
    failure: Option<KeyExchangeError>,
}

/// The same for another process that goes on with it.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Saved {
    epochs: epochs::Saved,
    renewal: Duration,
    needs_udp: bool,
}

/// A connection in which an epoch is taken up.
#[derive(Debug)]
struct Exchange {
    link: ConnectionId,
    phase: Phase,
    /// What the peer is told of this host's SAs.
    ours: SaParameters,
    until: Duration,
}

/// What comes next, and the secret for as long as there are keys to be made from it.
#[derive(Debug)]
enum Phase {
    /// Initiator: the connection is being made.
    Connecting,
    /// Initiator: `Accept` is to come.
    Proposed(Secret),
    /// Initiator: the inbound SAs are to be in force, and then `Installed` is said.
    Preparing(Secret),
    /// Initiator: `Installed` is to come.
    Offered(Secret),
    /// Initiator: the outbound SAs are to be in force, and then `Sending` is said.
    Switching,
    /// Responder: `Propose` is to come.
    Greeted(Secret),
    /// Responder: `Installed` is to come.
    Accepted(Secret, SaParameters),
    /// Responder: all SAs are to be in force, and then `Installed` is said.
    Completing,
    /// Responder: `Sending` is to come.
    Completed,
}

impl PeerState {
    /// Nothing yet; the first try is at `start`.
    pub(crate) fn new(peer: Peer, start: Duration) -> Self {
        let epochs = Epochs::new(peer.id);
        Self {
            peer,
            epochs,
            exchange: None,
            renewal: start,
            failures: 0,
            similar_failures: 0,
            alarmed: false,
            needs_udp: false,
            failure: None,
        }
    }

    /// What another process has had with this peer.
    pub(crate) fn restored(peer: Peer, saved: Saved, cx: &mut Context<'_>) -> Self {
        let Saved { epochs, renewal, needs_udp } = saved;
        let epochs = Epochs::restored(peer.id, epochs, cx);
        Self { epochs, needs_udp, ..Self::new(peer, renewal) }
    }

    /// Ends what is under way, so that another process can go on.
    pub(crate) fn save(&mut self, cx: &mut Context<'_>) -> Saved {
        self.leave(cx);
        Saved { epochs: self.epochs.save(), renewal: self.renewal, needs_udp: self.needs_udp }
    }

    pub(crate) fn peer(&self) -> &Peer {
        &self.peer
    }

    /// Whether the last exchange came to nothing.
    pub(crate) fn has_failed(&self) -> bool {
        self.failures > 0
    }

    /// When there is something to do.
    pub(crate) fn due(&self) -> Duration {
        let next = self.exchange.as_ref().map_or(self.renewal, |exchange| exchange.until);
        self.epochs.due().map_or(next, |due| due.min(next))
    }

    /// The peer has this address from now on.
    pub(crate) fn move_to(&mut self, address: IpAddr, cx: &mut Context<'_>) {
        self.peer.address = address;
        self.leave(cx);
    }

    /// Begins the next exchange when the policy says so, but not before `start`, at which it begins if
    /// other keys are wanted.
    pub(crate) fn reconsider(&mut self, start: Duration, others: bool, cx: &mut Context<'_>) {
        let since = self.epochs.since().filter(|_| !others);
        let wanted = since.map_or(start, |since| start.max(since + cx.policy().time));
        self.renewal = self.renewal.min(wanted);
    }

    /// Ends everything, since no encrypted network is shared any more.
    pub(crate) fn end(&mut self, cx: &mut Context<'_>) {
        self.leave(cx);
        self.epochs.clear(cx);
    }

    pub(crate) fn accepted(&mut self, link: ConnectionId, secret: Secret, cx: &mut Context<'_>) {
        if self.prevails(cx) || self.epochs.are_too_many() {
            return cx.close(link);
        }
        self.leave(cx);
        self.exchange = Some(self.exchange(link, Phase::Greeted(secret), cx));
    }

    pub(crate) fn connected(&mut self, link: ConnectionId, secret: Secret, cx: &mut Context<'_>) {
        let exchange = self.exchange.as_mut().filter(|exchange| exchange.goes_on(link, cx.now));
        if let Some(exchange) = exchange {
            exchange.phase = Phase::Proposed(secret);
            cx.act(Action::Send { link, message: Message::Propose(exchange.ours) });
        }
    }

    pub(crate) fn received(&mut self, link: ConnectionId, message: Message, cx: &mut Context<'_>) {
        // It is put back with its next phase.
        let exchange = self.exchange.take_if(|exchange| exchange.goes_on(link, cx.now));
        let Some(Exchange { phase, mut ours, until, .. }) = exchange else { return };
        let phase = match (phase, message) {
            (Phase::Greeted(secret), Message::Propose(theirs)) => {
                let message = Message::Accept { terms: ours, sending: self.epochs.sending() };
                cx.act(Action::Send { link, message });
                ours.udp_encap |= theirs.udp_encap;
                Phase::Accepted(secret, theirs)
            }
            (Phase::Proposed(secret), Message::Accept { terms, sending }) => {
                self.epochs.retire(link, sending, cx.now);
                ours.udp_encap |= terms.udp_encap;
                let keys = (&secret, Role::Responder);
                let commands = self.epochs.receive_by(link, keys, terms, EXCHANGE_TIMEOUT, cx);
                cx.act(Action::Apply { peer: self.peer.id, commands, link: Some(link) });
                Phase::Preparing(secret)
            }
            (Phase::Accepted(secret, theirs), Message::Installed { spis, sending })
                if ours.fits(&spis) =>
            {
                self.epochs.retire(link, sending, cx.now);
                let keys = (&secret, Role::Initiator);
                let mut commands = self.epochs.receive_by(link, keys, theirs, EXCHANGE_TIMEOUT, cx);
                let keys = (secret, Role::Responder);
                commands.extend(self.epochs.send_by(spis, keys, ours, cx));
                self.succeed(commands, link, cx);
                Phase::Completing
            }
            (Phase::Offered(secret), Message::Installed { spis, sending }) if ours.fits(&spis) => {
                self.epochs.retire(link, sending, cx.now);
                let keys = (secret, Role::Initiator);
                let commands = self.epochs.send_by(spis, keys, ours, cx);
                self.succeed(commands, link, cx);
                Phase::Switching
            }
            (Phase::Completed, Message::Sending(spi)) => {
                self.epochs.retire(link, Some(spi), cx.now);
                return cx.close(link);
            }
            (phase, _) => {
                self.exchange = Some(Exchange { link, phase, ours, until });
                return self.fail(KeyExchangeError::Confused, cx);
            }
        };
        self.exchange = Some(Exchange { link, phase, ours, until });
    }

    /// The data plane has done what it was told in this exchange.
    pub(crate) fn applied(&mut self, link: ConnectionId, cx: &mut Context<'_>) {
        let exchange = self.exchange.take_if(|exchange| exchange.goes_on(link, cx.now));
        let Some(mut exchange) = exchange else { return };
        let sending = self.epochs.sending();
        let installed = Message::Installed { spis: self.epochs.offered(link), sending };
        let (phase, message) = match (exchange.phase, sending) {
            (Phase::Preparing(secret), _) => (Phase::Offered(secret), installed),
            (Phase::Completing, _) => (Phase::Completed, installed),
            (Phase::Switching, Some(spi)) => {
                cx.act(Action::Send { link, message: Message::Sending(spi) });
                return cx.close(link);
            }
            // It has come to its end meanwhile.
            (_, _) => return cx.close(link),
        };
        cx.act(Action::Send { link, message });
        exchange.phase = phase;
        self.exchange = Some(exchange);
    }

    pub(crate) fn closed(
        &mut self,
        link: ConnectionId,
        failure: KeyExchangeError,
        cx: &mut Context<'_>,
    ) {
        if self.exchange.as_ref().is_some_and(|exchange| exchange.goes_on(link, cx.now)) {
            self.fail(failure, cx);
        }
    }

    pub(crate) fn used(&mut self, usage: Usage, cx: &mut Context<'_>) {
        if !self.epochs.sends_by(usage.spi) {
            return;
        }
        let policy = cx.policy();
        let since = self.epochs.since().unwrap_or_default();
        // Some networks let nothing but TCP and UDP through, and don't say so.
        let is_silent = usage.packets >= UDP_FALLBACK_PACKETS && usage.received == 0;
        let may_change = policy.udp_encap.is_none() && !self.needs_udp && self.epochs.sends_bare();
        if is_silent && may_change && since + UDP_FALLBACK_DELAY <= cx.now {
            self.needs_udp = true;
            cx.act(Action::Detour(self.peer));
            self.renew(cx);
        }
        let has_carried = |halves: u64| {
            let most = |limit: u64| limit.saturating_mul(halves) / 2;
            usage.packets >= most(policy.packets) || usage.bytes >= most(policy.bytes)
        };
        if self.failures == 0 {
            if has_carried(2) {
                self.renewal = self.renewal.min(cx.now.max(since + MIN_REKEY_INTERVAL));
            }
        } else if has_carried(4) {
            self.epochs.stop(cx);
        } else if has_carried(3) {
            self.alarm(cx);
        }
    }

    /// Tells people once that the present keys come to their end.
    fn alarm(&mut self, cx: &mut Context<'_>) {
        if !std::mem::replace(&mut self.alarmed, true) {
            cx.act(Action::Alarm(self.peer));
        }
    }

    pub(crate) fn renew(&mut self, cx: &mut Context<'_>) {
        self.renewal = self.renewal.min(cx.now);
    }

    /// Does what is due.
    pub(crate) fn tend(&mut self, cx: &mut Context<'_>) {
        self.epochs.expire(cx);
        // Whoever can't renew them tries often enough to be here in time.
        if self.epochs.since().is_some_and(|since| since + cx.policy().time * 3 / 2 <= cx.now) {
            self.alarm(cx);
        }
        match &self.exchange {
            Some(exchange) if exchange.until <= cx.now => self.fail(KeyExchangeError::Silent, cx),
            None if self.renewal <= cx.now => self.begin(cx),
            _ => {}
        }
    }

    pub(crate) fn status(&self, now: Duration) -> Status {
        Status {
            peer: self.peer.id,
            sending: self.epochs.outbound(now),
            inbound: self.epochs.inbound(),
            renewal: self.exchange.is_none().then(|| self.renewal.saturating_sub(now)),
            failure: self.failure.clone(),
        }
    }

    /// An exchange that has just begun.
    fn exchange(&self, link: ConnectionId, phase: Phase, cx: &Context<'_>) -> Exchange {
        let policy = cx.policy();
        let mut ours = SaParameters::new(policy.cipher, cx.host().workers, 2 * policy.time);
        ours.udp_encap = policy.udp_encap.unwrap_or(self.needs_udp);
        Exchange { link, phase, ours, until: cx.now + EXCHANGE_TIMEOUT }
    }

    /// Begins an exchange.
    fn begin(&mut self, cx: &mut Context<'_>) {
        if !cx.online() {
            self.put_off(KeyExchangeError::Offline, cx);
        } else if self.epochs.are_too_many() {
            self.put_off(KeyExchangeError::Crowded, cx);
        } else {
            let link = cx.connect(self.peer);
            self.exchange = Some(self.exchange(link, Phase::Connecting, cx));
        }
    }

    /// Whether an exchange that this host has begun goes on when the peer begins one too: if the peer
    /// knows of it, or is about to, since its connection is there. The peer decides by the same rule.
    fn prevails(&self, cx: &Context<'_>) -> bool {
        let phase = self.exchange.as_ref().map(|exchange| &exchange.phase);
        let known = phase
            .is_some_and(|phase| !phase.is_responders() && !matches!(phase, Phase::Connecting));
        known && cx.host().fingerprint.0 < self.peer.fingerprint.0
    }

    /// This host sends by new keys, once the data plane has done what it is told.
    fn succeed(&mut self, commands: Vec<Command>, link: ConnectionId, cx: &mut Context<'_>) {
        cx.act(Action::Apply { peer: self.peer.id, commands, link: Some(link) });
        if self.failures > MAX_UNLOGGED_FAILURES {
            cx.act(Action::Relieve(self.peer));
        }
        (self.failures, self.failure, self.alarmed) = (0, None, false);
        self.renewal = cx.now + cx.spread(cx.policy().time, 0.1);
    }

    /// Ends the exchange, done or not.
    fn leave(&mut self, cx: &mut Context<'_>) -> Option<Phase> {
        let Exchange { link, phase, .. } = self.exchange.take()?;
        cx.close(link);
        if matches!(phase, Phase::Preparing(_) | Phase::Completing) {
            self.epochs.withdraw(link, cx);
        }
        Some(phase)
    }

    /// Ends the exchange before its time. Who began it tries again, unless he sends by new keys already.
    fn fail(&mut self, failure: KeyExchangeError, cx: &mut Context<'_>) {
        match self.leave(cx) {
            None | Some(Phase::Switching) => {}
            Some(phase) if phase.is_responders() => {
                let soon = cx.now + cx.spread(INITIAL_BACKOFF, 0.5);
                self.renewal = self.renewal.max(soon);
            }
            Some(_) => self.put_off(failure, cx),
        }
    }

    fn put_off(&mut self, failure: KeyExchangeError, cx: &mut Context<'_>) {
        let patience = INITIAL_BACKOFF * (1 << self.failures.min(16));
        self.renewal = cx.now + cx.spread(patience.min(MAX_BACKOFF), 0.5);
        self.failures = self.failures.saturating_add(1);
        let is_refusal = |failure: &KeyExchangeError| *failure == KeyExchangeError::Refused;
        let is_similar = self.failure.as_ref().map(is_refusal) == Some(is_refusal(&failure));
        self.similar_failures =
            if is_similar { self.similar_failures.saturating_add(1) } else { 1 };
        if self.similar_failures == MAX_UNLOGGED_FAILURES + 1 {
            cx.act(Action::Warn { peer: self.peer, failure: failure.clone() });
        }
        self.failure = Some(failure);
    }
}

impl Exchange {
    /// Whether this is what a connection is for, and its time is not over: what a host hears when it
    /// wakes may be days old.
    fn goes_on(&self, link: ConnectionId, now: Duration) -> bool {
        self.link == link && now < self.until
    }
}

impl Phase {
    /// Whether the peer has begun the exchange.
    fn is_responders(&self) -> bool {
        match self {
            Self::Greeted(_) | Self::Accepted(..) | Self::Completing | Self::Completed => true,
            Self::Connecting
            | Self::Proposed(_)
            | Self::Preparing(_)
            | Self::Offered(_)
            | Self::Switching => false,
        }
    }
}
