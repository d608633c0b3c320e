//! The liveness of each peer: a state machine without I/O.
//!
//! Once a round, `tunnels` passes it the counters of the peer's tunnels, and sends the probes that
//! it asks for. Everything else reads it: routes, load balancing, rekeying, path MTU discovery and
//! the lookups of host names. A round is a second, and time is counted in rounds, so that a stalled
//! control thread reports no fault.

#[cfg(test)]
mod tests;
mod tunnel;

use model::Avoidance;
use protocols::guest::notice::Notice;
use serde::{Deserialize, Serialize};

pub use tunnel::Fault;
use tunnel::Meter;
pub(crate) use tunnel::{Probes, Schedule, Tunnel};

/// The rounds for which a peer that has returned is still avoided. A hub that has restarted needs
/// that long to get keys from its other offices too.
const RECOVERY_ROUNDS: u32 = 10;
/// A drained peer repeats its notice before it has answered this many queries for its role.
const MAX_ANSWERS_IN_DRAIN: u32 = 4;

/// Whether a peer can take packets. Of several peers, the one with the lowest state gets them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum State {
    /// Nothing has shown a fault.
    Up,
    /// It has returned, and is up after this many rounds.
    Recovering(u32),
    /// It has said that it is drained or stopping.
    Drained,
    /// Its keepalives arrive, and this host's get no reply.
    OneWay,
    /// It answers no probes, or lacks keys.
    Down,
}

/// What this host knows about one peer. A hot restart keeps it.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Liveness {
    /// The cleartext and the encrypted tunnel. The counters of the first include the second's.
    tunnels: [Tunnel; 2],
    bytes: Meter,
    /// Whether the peer is down for a reason that needs no probe.
    is_unusable: bool,
    /// The peer's answers since it last said that it is drained. Traffic is no sign of a daemon,
    /// since the kernel of a stopped host forwards its offloaded flows.
    drain: Option<u32>,
    recovery_rounds: u32,
}

impl Liveness {
    /// Whether the peer can take packets.
    pub fn state(&self) -> State {
        match self.tunnels.iter().find(|tunnel| tunnel.is_down()) {
            _ if self.is_unusable => State::Down,
            Some(tunnel) if tunnel.receives_keepalives() => State::OneWay,
            Some(_) => State::Down,
            None if self.drain.is_some() => State::Drained,
            None if self.recovery_rounds > 0 => State::Recovering(self.recovery_rounds),
            None => State::Up,
        }
    }

    /// How the tunnel to a static peer with negotiated keys fails, if it does.
    pub fn site_fault(&self) -> Option<Fault> {
        let tunnel = self.tunnel(true);
        tunnel.fault().filter(|_| matches!(tunnel.schedule.probes, Probes::Keepalives { .. }))
    }

    /// The rounds since a packet has arrived from the peer; `u32::MAX` if none has.
    pub fn silent_rounds(&self) -> u32 {
        self.tunnels[0].silent_rounds()
    }

    /// Whether the peer may have left its address. It has been silent for `rounds`, and rare
    /// keepalives do not explain that; or it answers none, while its own may come from a new address.
    pub fn is_missing_for(&self, rounds: u32) -> bool {
        self.silent_rounds() >= rounds && !self.tunnels[1].is_quiet(rounds)
            || self.site_fault().is_some()
    }

    pub(crate) const fn is_drained(&self) -> bool {
        self.drain.is_some()
    }

    pub(crate) fn tunnel(&self, is_encrypted: bool) -> &Tunnel {
        &self.tunnels[usize::from(is_encrypted)]
    }

    /// Why load balancing avoids the peer's backends.
    pub(crate) fn avoidance(&self) -> Option<Avoidance> {
        let [vxlan, esp] =
            self.tunnels.map(|it| it.schedule.probes == Probes::Paths && it.fault().is_some());
        let blocked = (vxlan || esp).then_some(Avoidance::Tunnels { vxlan, esp });
        self.drain.map(|_| Avoidance::IfPossible).or(blocked)
    }

    /// Begins a round with the packets that each tunnel has sent and received so far. Returns how
    /// many of the new `sent_bytes` are user traffic.
    pub(crate) fn tick(&mut self, tunnels: [([u64; 2], Schedule); 2], sent_bytes: u64) -> u64 {
        for (tunnel, (counts, schedule)) in self.tunnels.iter_mut().zip(tunnels) {
            tunnel.tick(counts, schedule);
        }
        self.recovery_rounds = self.recovery_rounds.saturating_sub(1);
        self.restart_recovery();
        self.bytes.sample(sent_bytes)
    }

    /// Records one of heddle's own frames. It is no traffic, or two hosts would probe each other
    /// forever.
    pub(crate) fn on_own_frame(&mut self, is_encrypted: bool, bytes: u64) {
        self.bytes.own[0] += bytes;
        for tunnel in &mut self.tunnels[..=usize::from(is_encrypted)] {
            tunnel.sent.own[0] += 1;
        }
    }

    /// Records a notice. Every kind of reply counts as that to a probe.
    pub(crate) fn on_notice(&mut self, is_encrypted: bool, notice: &Notice) {
        self.tunnels[0].on_packet();
        match *notice {
            Notice::Keepalive => self.tunnels[usize::from(is_encrypted)].on_keepalive(),
            Notice::KeepaliveReply | Notice::MtuProbeReply(_) | Notice::HealthReply(_) => {
                self.on_reply(is_encrypted);
            }
            Notice::Role { is_reply: true, .. } => {
                self.on_reply(is_encrypted);
                self.drain = self.drain.filter(|it| *it < MAX_ANSWERS_IN_DRAIN).map(|it| it + 1);
            }
            Notice::Drain { is_drained, .. } => {
                self.drain = is_drained.then_some(0);
                self.restart_recovery();
            }
            _ => {}
        }
    }

    /// Records the reply to a probe. Returns whether one of this round was still unanswered.
    pub(crate) fn on_reply(&mut self, is_encrypted: bool) -> bool {
        self.tunnels[usize::from(is_encrypted)].on_reply()
    }

    pub(crate) fn set_unusable(&mut self, is_unusable: bool) {
        self.is_unusable = is_unusable;
        self.restart_recovery();
    }

    fn restart_recovery(&mut self) {
        if self.state() >= State::Drained {
            self.recovery_rounds = RECOVERY_ROUNDS;
        }
    }
}
