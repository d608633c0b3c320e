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
const MAX_INBOUND_EPOCHS: usize = 16;

#[derive(Debug)]
pub(crate) struct Epochs {
    peer: PeerId,
    /// Oldest first.
    inbound: Vec<Inbound>,
    outbound: Option<Outbound>,
}

/// [`Epochs`] as passed on in a hot restart. It has no secrets.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Saved {
    inbound: Vec<Inbound>,
    outbound: Option<Outbound>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
struct Inbound {
    #[serde(rename = "link")]
    conn: ConnectionId,
    /// Indexed by the peer's worker.
    spis: Vec<Spi>,
    #[serde(rename = "until")]
    expires_at: Duration,
    /// How long they are kept after the peer has stopped using them.
    grace: Duration,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
struct Outbound {
    /// Indexed by this host's worker.
    spis: Vec<Spi>,
    cipher: Cipher,
    in_udp: bool,
    #[serde(rename = "since")]
    installed_at: Duration,
    #[serde(rename = "until")]
    expires_at: Duration,
}

impl Epochs {
    pub(crate) fn new(peer: PeerId) -> Self {
        Self { peer, inbound: Vec::new(), outbound: None }
    }

    /// Restores a previous process's SAs and reserves their SPIs, until [`expire`](Self::expire) frees them.
    pub(crate) fn restored(peer: PeerId, saved: Saved, cx: &mut Context<'_>) -> Self {
        let Saved { inbound, outbound } = saved;
        inbound.iter().flat_map(|epoch| &epoch.spis).for_each(|spi| cx.reserve_spi(*spi));
        Self { peer, inbound, outbound }
    }

    pub(crate) fn save(&self) -> Saved {
        Saved { inbound: self.inbound.clone(), outbound: self.outbound.clone() }
    }

    /// Creates an inbound SA for each of the peer's workers. The peer starts to use them within
    /// `exchange_timeout`.
    pub(crate) fn install_inbound(
        &mut self,
        conn: ConnectionId,
        secret: &Secret,
        sender: Role,
        params: SaParameters,
        exchange_timeout: Duration,
        cx: &mut Context<'_>,
    ) -> Vec<Command> {
        let cipher = params.cipher;
        let sa = |worker| {
            let spi = cx.allocate_spi();
            let material = secret.material(sender, worker, spi, cipher);
            Sa { worker, spi, cipher, material, in_udp: params.udp_encap }
        };
        let sas: Vec<Sa> = params.workers().map(sa).collect();
        let spis = sas.iter().map(|sa| sa.spi).collect();
        let grace = MAX_GRACE_PERIOD.min(params.lifetime() / GRACE_DIVISOR);
        let expires_at = cx.now + exchange_timeout + params.lifetime() + grace;
        self.inbound.push(Inbound { conn, spis, expires_at, grace });
        sas.into_iter().map(Command::InstallInbound).collect()
    }

    /// Creates an outbound SA for each local worker. It consumes the secret, so that no key is derived twice.
    pub(crate) fn install_outbound(
        &mut self,
        spis: Vec<Spi>,
        secret: Secret,
        sender: Role,
        params: SaParameters,
        cx: &Context<'_>,
    ) -> Vec<Command> {
        let cipher = params.cipher;
        let sa = |(worker, &spi): (WorkerId, &Spi)| {
            let material = secret.material(sender, worker, spi, cipher);
            Command::InstallOutbound(Sa { worker, spi, cipher, material, in_udp: params.udp_encap })
        };
        let commands = params.workers().zip(&spis).map(sa).collect();
        let (installed_at, expires_at) = (cx.now, cx.now + params.lifetime());
        self.outbound =
            Some(Outbound { spis, cipher, in_udp: params.udp_encap, installed_at, expires_at });
        commands
    }

    pub(crate) fn sends_plain_esp(&self) -> bool {
        self.outbound.as_ref().is_some_and(|outbound| !outbound.in_udp)
    }

    /// The SPI of the first worker's outbound SA.
    pub(crate) fn outbound_spi(&self) -> Option<Spi> {
        self.outbound.as_ref().and_then(|outbound| outbound.spis.first().copied())
    }

    pub(crate) fn installed_at(&self) -> Option<Duration> {
        self.outbound.as_ref().map(|outbound| outbound.installed_at)
    }

    pub(crate) fn has_outbound_spi(&self, spi: Spi) -> bool {
        self.outbound.as_ref().is_some_and(|outbound| outbound.spis.contains(&spi))
    }

    /// The inbound SPIs that a connection has negotiated.
    pub(crate) fn inbound_spis(&self, conn: ConnectionId) -> Vec<Spi> {
        let epoch = self.inbound.iter().find(|epoch| epoch.conn == conn);
        epoch.map_or(Vec::new(), |epoch| epoch.spis.clone())
    }

    pub(crate) fn is_full(&self) -> bool {
        self.inbound.len() >= MAX_INBOUND_EPOCHS
    }

    /// Starts the grace period of all inbound epochs except that of this connection and the one with
    /// `sending`, the SPI that the peer reports using.
    pub(crate) fn retire(&mut self, conn: ConnectionId, sending: Option<Spi>, now: Duration) {
        for epoch in &mut self.inbound {
            let is_in_use = sending.is_some_and(|spi| epoch.spis.contains(&spi));
            if !is_in_use && epoch.conn != conn {
                epoch.expires_at = epoch.expires_at.min(now + epoch.grace);
            }
        }
    }

    /// Removes a connection's inbound SAs, which were never announced to the peer.
    pub(crate) fn withdraw(&mut self, conn: ConnectionId, cx: &mut Context<'_>) {
        let epochs = self.inbound.iter_mut().filter(|epoch| epoch.conn == conn);
        epochs.for_each(|epoch| epoch.expires_at = cx.now);
        self.expire(cx);
    }

    pub(crate) fn expire(&mut self, cx: &mut Context<'_>) {
        let mut commands = Vec::new();
        self.inbound.retain(|epoch| {
            let is_valid = epoch.expires_at > cx.now;
            if !is_valid {
                epoch.spis.iter().for_each(|spi| cx.free_spi(*spi));
                commands.extend(removals(Direction::Inbound, &epoch.spis));
            }
            is_valid
        });
        if !commands.is_empty() {
            cx.push_action(Action::Apply { peer: self.peer, commands, conn: None });
        }
        if self.outbound.as_ref().is_some_and(|outbound| outbound.expires_at <= cx.now) {
            self.remove_outbound(cx);
        }
    }

    pub(crate) fn remove_outbound(&mut self, cx: &mut Context<'_>) {
        if let Some(outbound) = self.outbound.take() {
            let commands = removals(Direction::Outbound, &outbound.spis).collect();
            cx.push_action(Action::Apply { peer: self.peer, commands, conn: None });
        }
    }

    pub(crate) fn clear(&mut self, cx: &mut Context<'_>) {
        self.inbound.iter_mut().for_each(|epoch| epoch.expires_at = cx.now);
        self.expire(cx);
        self.remove_outbound(cx);
    }

    pub(crate) fn next_timeout(&self) -> Option<Duration> {
        let inbound = self.inbound.iter().map(|epoch| epoch.expires_at);
        inbound.chain(self.outbound.iter().map(|outbound| outbound.expires_at)).min()
    }

    pub(crate) fn inbound_count(&self) -> usize {
        self.inbound.iter().map(|epoch| epoch.spis.len()).sum()
    }

    pub(crate) fn outbound_status(&self, now: Duration) -> Option<OutboundStatus> {
        self.outbound.as_ref().map(|outbound| OutboundStatus {
            spis: outbound.spis.clone(),
            cipher: outbound.cipher,
            age: now.saturating_sub(outbound.installed_at),
            left: outbound.expires_at.saturating_sub(now),
        })
    }
}

fn removals(direction: Direction, spis: &[Spi]) -> impl Iterator<Item = Command> {
    let remove = move |(worker, &spi)| Command::Remove { direction, worker: WorkerId(worker), spi };
    (0..).zip(spis).map(remove)
}
