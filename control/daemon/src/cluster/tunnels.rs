//! Detects tunnels to other members that are blocked although gossip works, for example by a
//! firewall that drops VXLAN or ESP. Load balancing avoids the backends behind such tunnels.
//!
//! A tunnel is probed until its first reply, while it carries traffic, and while its probes are
//! lost, so an idle one costs nothing. Received traffic does not replace a probe: it proves only
//! one direction, and a peer's counters combine its cleartext and its encrypted tunnel.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use cluster::raft::view::View;
use dataplane::ids::PortId;
use dataplane::pipeline::Egress;
use model::Avoidance;
use model::objects::{Model, Network, Peer};
use pipelines::tables::Role;
use protocols::host_stack::ProbeEvent;
use protocols::path_probe::Path;
use protocols::snooping::Outgoing;
use switch::Switch;

use super::hosts::RemoteHosts;
use crate::path_probes::{path_egress, tunnel_counter};

/// A tunnel is blocked when the probes of this many consecutive ticks are lost.
const MAX_LOST_ROUNDS: u32 = 3;
/// The number of probes per tick after a loss. Each targets a different endpoint, if the peer has
/// enough of them.
const PROBES_PER_RETRY: usize = 3;
/// How long a probe reply stays valid. With this value, a tunnel in use is probed at every second
/// tick.
const REPLY_LIFETIME: Duration = Duration::from_millis(1500);
/// A tunnel counts as in use if it has transmitted in two ticks at most this far apart. A
/// retransmitted SYN meets this condition, and a periodic multicast report does not.
const IN_USE_WINDOW: Duration = Duration::from_secs(5);

/// Monitors the tunnels to live cluster members, in the networks that have services.
#[derive(Debug, Default)]
pub(super) struct TunnelMonitor {
    /// The monitored tunnels, keyed by the peer's port and whether the tunnel is encrypted.
    tunnels: BTreeMap<(PortId, bool), (Path, ProbeState)>,
    /// Whether `tunnels` has to be derived from the model again.
    is_outdated: bool,
    /// Whether the last tick has sent probes.
    is_probing: bool,
}

/// The probe schedule of one tunnel. It does no I/O.
#[derive(Debug, Default)]
struct ProbeState {
    /// The peer's transmit counter if no user traffic was sent: its value at the last tick, plus
    /// the probes and replies sent since.
    tx_baseline: u64,
    last_traffic: Option<Instant>,
    last_reply: Option<Instant>,
    /// The number of probe rounds since the last reply, including the current round.
    unanswered_rounds: u32,
    /// The number of probes in the current round that have no reply yet.
    unanswered_probes: usize,
}

impl TunnelMonitor {
    /// Marks the set of monitored tunnels as outdated. Call it when the model, the members or their
    /// liveness change.
    pub(super) fn invalidate(&mut self) {
        self.is_outdated = true;
    }

    /// Sends the probes that are due. Call it once a second.
    pub(super) fn tick(&mut self, switch: &Switch, view: &View, hosts: &RemoteHosts, now: Instant) {
        if std::mem::take(&mut self.is_outdated) {
            self.set_paths(monitored_paths(switch.inventory.objects(), view, hosts));
        } else if !self.is_probing && !switch.tunnels.has_sent_to_peers() {
            return;
        }
        self.is_probing = false;
        let mut frames = Vec::new();
        for (path, state) in self.tunnels.values_mut() {
            let tx_packets =
                tunnel_counter(switch, path.peer().id, |worker| worker.tx_packets.read());
            let was_blocked = state.is_blocked();
            let count = state.tick(tx_packets, now);
            self.is_probing |= count > 0;
            if state.is_blocked() && !was_blocked {
                log_blocked(path);
            }
            // Without a next hop or an SA, the probes count as lost.
            if let Ok(egress) = path_egress(switch, path) {
                let host = path.network().host;
                let to = Some(egress);
                let probes = path.short_probes().take(count);
                frames.extend(probes.map(|frame| Outgoing { host, to, frame: frame.into() }));
            }
        }
        self.send(switch, frames);
    }

    /// Sends probes or probe replies, and excludes them from the traffic count: otherwise two hosts
    /// would probe each other forever.
    pub(super) fn send(&mut self, switch: &Switch, frames: Vec<Outgoing>) {
        for Egress { port, .. } in frames.iter().filter_map(|frame| frame.to) {
            let tunnels = self.tunnels.range_mut((port, false)..=(port, true));
            for (_, (_, state)) in tunnels {
                state.tx_baseline += 1;
            }
        }
        if !frames.is_empty() {
            switch.plane.send_from_host_stack(frames);
        }
    }

    /// Records a probe reply from a peer. Returns whether this monitor had a probe outstanding on
    /// that tunnel.
    pub(super) fn on_answer(&mut self, switch: &Switch, answer: &ProbeEvent, now: Instant) -> bool {
        let tables = switch.plane.tables();
        let Role::Tunnel(tunnel) = &tables.port(answer.from).role else { return false };
        let network = tunnel.network(tables.port(answer.host).role.segment());
        let tunnel_key = network.map(|network| (answer.from, network.encrypted));
        let Some((path, state)) = tunnel_key.and_then(|key| self.tunnels.get_mut(&key)) else {
            return false;
        };
        if state.is_blocked() {
            tracing::info!(name = path.peer().spec.name, "{} tunnel works again", protocol(path));
        }
        state.on_answer(now)
    }

    /// The peers with a blocked tunnel, by name.
    pub(super) fn peers_to_avoid(&self) -> impl Iterator<Item = (String, Avoidance)> {
        let is_blocked = |key| self.tunnels.get(&key).is_some_and(|(_, state)| state.is_blocked());
        // A blocked tunnel is probed at every tick, so the scan is skipped if the last tick sent no
        // probes.
        let tunnels = self.tunnels.values().take_while(|_| self.is_probing);
        tunnels.filter(|(_, state)| state.is_blocked()).map(move |(path, _)| {
            let peer = path.peer();
            let vxlan = is_blocked((peer.id, false));
            let esp = is_blocked((peer.id, true));
            (peer.spec.name.clone(), Avoidance::Tunnels { vxlan, esp })
        })
    }

    fn set_paths(&mut self, paths: Vec<Path>) {
        let mut old_tunnels = std::mem::take(&mut self.tunnels);
        for path in paths {
            let tunnel_key = (path.peer().id, path.network().spec.is_encrypted());
            let is_same =
                |old: &Peer| old.spec == path.peer().spec && old.address == path.peer().address;
            let old_tunnel = old_tunnels.remove(&tunnel_key).filter(|(old, _)| is_same(old.peer()));
            self.tunnels
                .insert(tunnel_key, (path, old_tunnel.map(|(_, state)| state).unwrap_or_default()));
        }
    }
}

impl ProbeState {
    /// Returns the number of probes to send. `sent_packets` is the peer's transmit counter.
    fn tick(&mut self, sent_packets: u64, now: Instant) -> usize {
        let has_traffic = sent_packets > std::mem::replace(&mut self.tx_baseline, sent_packets);
        let is_in_use = has_traffic
            && self.last_traffic.replace(now).is_some_and(|last| now - last <= IN_USE_WINDOW);
        self.unanswered_probes = match self.last_reply {
            _ if self.unanswered_rounds > 0 => PROBES_PER_RETRY,
            Some(answered_at) => usize::from(is_in_use && now - answered_at >= REPLY_LIFETIME),
            None => 1,
        };
        self.unanswered_rounds =
            self.unanswered_rounds.saturating_add((self.unanswered_probes > 0).into());
        self.unanswered_probes
    }

    /// Records a probe reply. Returns whether an unanswered probe was outstanding.
    fn on_answer(&mut self, now: Instant) -> bool {
        let was_expected = self.unanswered_probes > 0;
        self.unanswered_probes -= usize::from(was_expected);
        self.unanswered_rounds = 0;
        self.last_reply = Some(now);
        was_expected
    }

    fn is_blocked(&self) -> bool {
        self.unanswered_rounds > MAX_LOST_ROUNDS
    }
}

fn monitored_paths(model: &Model, view: &View, hosts: &RemoteHosts) -> Vec<Path> {
    let members = view.members.iter().map(|(host, member)| (&member.name, *host));
    let members = BTreeMap::from_iter(members);
    let is_monitored =
        |peer: &Peer| members.get(&peer.spec.name).is_some_and(|host| !hosts.is_dead(*host));
    let has_service = |network: &Network| model.services_of(network.id).next().is_some();
    let mut paths = Path::in_networks(model, has_service, is_monitored);
    paths.retain(|path| is_monitored(path.peer()));
    paths
}

fn log_blocked(path: &Path) {
    let name = &path.peer().spec.name;
    let address = path.peer().address;
    tracing::warn!(
        name, %address,
        "{} tunnel does not answer probes, so the backends behind it are avoided: run `heddle doctor`",
        protocol(path)
    );
}

fn protocol(path: &Path) -> &'static str {
    if path.network().spec.is_encrypted() { "ESP" } else { "VXLAN" }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates one tick per character: `t` in `traffic` means that packets are sent, and `+` in
    /// `path` that the peer replies. Returns one character per tick: the number of probes, or `B`
    /// while the tunnel is blocked.
    fn simulate_probes(traffic: &str, path: &str) -> String {
        let (mut state, mut sent, start) = (ProbeState::default(), 0, Instant::now());
        let tick = |(second, (traffic, path))| {
            let now = start + Duration::from_secs(second);
            sent += u64::from(traffic == 't');
            let probes = state.tick(sent, now);
            sent += probes as u64;
            state.tx_baseline += probes as u64;
            if path == '+' {
                (0..probes).for_each(|_| assert!(state.on_answer(now)));
            }
            if state.is_blocked() { "B".to_owned() } else { probes.to_string() }
        };
        (0..).zip(traffic.chars().zip(path.chars())).map(tick).collect()
    }

    #[test]
    fn working_tunnel_is_probed_once_and_then_only_while_in_use() {
        assert_eq!(simulate_probes("...........", "+++++++++++"), "10000000000");
        assert_eq!(simulate_probes("..t......t.", "+++++++++++"), "10000000000");
        assert_eq!(simulate_probes("..tttttt...", "+++++++++++"), "10010101000");
    }

    #[test]
    fn tunnel_is_marked_blocked_after_three_lost_probe_rounds_until_a_reply() {
        assert_eq!(simulate_probes("...........", "------+++++"), "133BBB30000");
        assert_eq!(simulate_probes("..t.t......", "+--------++"), "1000133BB30");
        assert_eq!(simulate_probes("ttttttttttt", "+---+++++++"), "10133010101");
    }
}
