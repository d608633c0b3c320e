//! The inbound and outbound SAs with one peer, grouped by epoch, with their installation and
//! expiry.

use std::time::Duration;

use dataplane::aead::Cipher;
use dataplane::ids::{Spi, WorkerId};
use serde::{Deserialize, Serialize};

use super::{Action, ConnectionId, Context};
use crate::message::SaParameters;
use crate::secret::{Role, Secret};
use crate::{Command, Direction, OutboundStatus, PeerId, Sa};

/// How long old SAs are kept for packets in flight and for workers that have not switched yet.
pub(crate) const MAX_GRACE_PERIOD: Duration = Duration::from_secs(30);
/// The grace period is also limited to the peer's SA lifetime divided by this.
const GRACE_DIVISOR: u32 = 8;
/// Maximum inbound epochs per peer, current and recently retired.
const MAX_INBOUND_EPOCHS: usize = 16;

/// All SAs with a peer.
#[derive(Debug)]
pub(crate) struct Epochs {
    peer: PeerId,
    /// Oldest first.
    inbound: Vec<Inbound>,
    outbound: Option<Outbound>,
}

/// The same for another process that goes on with them. No secrets.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Saved {
    inbound: Vec<Inbound>,
    outbound: Option<Outbound>,
}

/// The SAs of one epoch by which this host receives.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct Inbound {
    /// The connection in which they were made.
    link: ConnectionId,
    /// By the peer's workers.
    spis: Vec<Spi>,
    /// When they are removed.
    until: Duration,
    /// How long they are kept once the peer no longer sends by them.
    grace: Duration,
}

/// The SAs of one epoch by which this host sends.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct Outbound {
    /// By this host's workers.
    spis: Vec<Spi>,
    cipher: Cipher,
    in_udp: bool,
    since: Duration,
    until: Duration,
}

impl Epochs {
    pub(crate) fn new(peer: PeerId) -> Self {
        Self { peer, inbound: Vec::new(), outbound: None }
    }

    /// Those that another process has had, of which the indices are given back by [`expire`](Self::expire).
    pub(crate) fn restored(peer: PeerId, saved: Saved, cx: &mut Context<'_>) -> Self {
        let Saved { inbound, outbound } = saved;
        inbound.iter().flat_map(|epoch| &epoch.spis).for_each(|spi| cx.keep_spi(*spi));
        Self { peer, inbound, outbound }
    }

    /// What another process needs to go on with them.
    pub(crate) fn save(&self) -> Saved {
        Saved { inbound: self.inbound.clone(), outbound: self.outbound.clone() }
    }

    /// Makes inbound SAs for the peer's workers, of which it begins to send by them within `exchange`.
    pub(crate) fn receive_by(
        &mut self,
        link: ConnectionId,
        (secret, sender): (&Secret, Role),
        theirs: SaParameters,
        exchange: Duration,
        cx: &mut Context<'_>,
    ) -> Vec<Command> {
        let cipher = theirs.cipher;
        let sa = |worker| {
            let spi = cx.take_spi();
            let material = secret.material(sender, worker, spi, cipher);
            Sa { worker, spi, cipher, material, in_udp: theirs.udp_encap }
        };
        let sas: Vec<Sa> = theirs.workers().map(sa).collect();
        let spis = sas.iter().map(|sa| sa.spi).collect();
        let grace = MAX_GRACE_PERIOD.min(theirs.lifetime() / GRACE_DIVISOR);
        let until = cx.now + exchange + theirs.lifetime() + grace;
        self.inbound.push(Inbound { link, spis, until, grace });
        sas.into_iter().map(Command::InstallInbound).collect()
    }

    /// Makes outbound SAs for this host's workers, by which they send from now on. The secret goes with
    /// this: no key is made twice.
    pub(crate) fn send_by(
        &mut self,
        spis: Vec<Spi>,
        (secret, sender): (Secret, Role),
        ours: SaParameters,
        cx: &Context<'_>,
    ) -> Vec<Command> {
        let cipher = ours.cipher;
        let sa = |(worker, &spi): (WorkerId, &Spi)| {
            let material = secret.material(sender, worker, spi, cipher);
            Command::InstallOutbound(Sa { worker, spi, cipher, material, in_udp: ours.udp_encap })
        };
        let commands = ours.workers().zip(&spis).map(sa).collect();
        let (since, until) = (cx.now, cx.now + ours.lifetime());
        self.outbound = Some(Outbound { spis, cipher, in_udp: ours.udp_encap, since, until });
        commands
    }

    /// Whether this host sends ESP that is not in UDP.
    pub(crate) fn sends_bare(&self) -> bool {
        self.outbound.as_ref().is_some_and(|outbound| !outbound.in_udp)
    }

    /// What this host sends by: the SA of its first worker.
    pub(crate) fn sending(&self) -> Option<Spi> {
        self.outbound.as_ref().and_then(|outbound| outbound.spis.first().copied())
    }

    /// Since when this host sends by what it sends by.
    pub(crate) fn since(&self) -> Option<Duration> {
        self.outbound.as_ref().map(|outbound| outbound.since)
    }

    /// Whether this host sends by an SA.
    pub(crate) fn sends_by(&self, spi: Spi) -> bool {
        self.outbound.as_ref().is_some_and(|outbound| outbound.spis.contains(&spi))
    }

    /// What the peer's workers send by once they know of the epoch of this connection.
    pub(crate) fn offered(&self, link: ConnectionId) -> Vec<Spi> {
        let epoch = self.inbound.iter().find(|epoch| epoch.link == link);
        epoch.map_or(Vec::new(), |epoch| epoch.spis.clone())
    }

    /// Whether there are too many for one more.
    pub(crate) fn are_too_many(&self) -> bool {
        self.inbound.len() >= MAX_INBOUND_EPOCHS
    }

    /// The peer sends by this SA, or by none, and later by those of the connection in which it says so.
    /// Others are kept for what is on its way.
    pub(crate) fn retire(&mut self, link: ConnectionId, sending: Option<Spi>, now: Duration) {
        for epoch in &mut self.inbound {
            let used = sending.is_some_and(|spi| epoch.spis.contains(&spi));
            if !used && epoch.link != link {
                epoch.until = epoch.until.min(now + epoch.grace);
            }
        }
    }

    /// Removes the inbound SAs of a connection, of which the peer was not told.
    pub(crate) fn withdraw(&mut self, link: ConnectionId, cx: &mut Context<'_>) {
        let epochs = self.inbound.iter_mut().filter(|epoch| epoch.link == link);
        epochs.for_each(|epoch| epoch.until = cx.now);
        self.expire(cx);
    }

    /// Removes what has come to its end.
    pub(crate) fn expire(&mut self, cx: &mut Context<'_>) {
        let mut commands = Vec::new();
        self.inbound.retain(|epoch| {
            let goes_on = epoch.until > cx.now;
            if !goes_on {
                epoch.spis.iter().for_each(|spi| cx.free_spi(*spi));
                commands.extend(removals(Direction::Inbound, &epoch.spis));
            }
            goes_on
        });
        if !commands.is_empty() {
            cx.act(Action::Apply { peer: self.peer, commands, link: None });
        }
        if self.outbound.as_ref().is_some_and(|outbound| outbound.until <= cx.now) {
            self.stop(cx);
        }
    }

    /// Sends by nothing any more.
    pub(crate) fn stop(&mut self, cx: &mut Context<'_>) {
        if let Some(outbound) = self.outbound.take() {
            let commands = removals(Direction::Outbound, &outbound.spis).collect();
            cx.act(Action::Apply { peer: self.peer, commands, link: None });
        }
    }

    /// Removes everything.
    pub(crate) fn clear(&mut self, cx: &mut Context<'_>) {
        self.inbound.iter_mut().for_each(|epoch| epoch.until = cx.now);
        self.expire(cx);
        self.stop(cx);
    }

    /// When the next SAs come to their end.
    pub(crate) fn due(&self) -> Option<Duration> {
        let inbound = self.inbound.iter().map(|epoch| epoch.until);
        inbound.chain(self.outbound.iter().map(|outbound| outbound.until)).min()
    }

    /// How many SAs this host receives by.
    pub(crate) fn inbound(&self) -> usize {
        self.inbound.iter().map(|epoch| epoch.spis.len()).sum()
    }

    /// What this host sends by.
    pub(crate) fn outbound(&self, now: Duration) -> Option<OutboundStatus> {
        self.outbound.as_ref().map(|outbound| OutboundStatus {
            spis: outbound.spis.clone(),
            cipher: outbound.cipher,
            age: now.saturating_sub(outbound.since),
            left: outbound.until.saturating_sub(now),
        })
    }
}

fn removals(direction: Direction, spis: &[Spi]) -> impl Iterator<Item = Command> {
    let remove = move |(worker, &spi)| Command::Remove { direction, worker: WorkerId(worker), spi };
    (0..).zip(spis).map(remove)
}
