//! Path probes: find out whether VXLAN and ESP reach a peer, and at the network's full MTU.
//!
//! A probe is a [`Greeting`] for one of the peer's endpoints, sent through the tunnel. The peer's
//! heddle answers it and ignores padding, in every release. An answer proves both directions, but
//! the MTU only towards the peer, because answers are short.
//!
//! Answers do not identify their request, so the two sizes are never mixed: full-size probes come
//! first, and short ones only after all of those were lost. A peer that may not be a heddle also
//! gets ARP probes (RFC 5227), which its endpoints answer without changing their caches.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use dataplane::ids::{MacAddr, PortId, SegmentId};
use dataplane::wire::greeting::Greeting;
use dataplane::wire::{arp, ethernet};
use model::Remote;
use model::objects::{Model, Network, Peer};
use pipelines::bridge::multicast::SNOOPING_MAC;
use serde::{Deserialize, Serialize};
use zerocopy::IntoBytes;

/// The interval between calls of [`Probes::tick`].
pub const TICK: Duration = Duration::from_millis(10);

/// The number of ticks over which a round's probes are spread, to avoid a burst with many peers.
/// Each path is probed once per round.
const TICKS_PER_ROUND: usize = 20;
/// The number of probe rounds per packet size. One extra round at the end waits for the last
/// replies.
const ROUNDS_PER_SIZE: usize = 7;
/// The number of replies that confirm the full MTU. One is not enough, because it may be a late
/// reply to another probe.
const FULL_SIZE_ANSWERS: usize = 2;
/// A peer that may not run heddle is assumed to answer the ARP probes if it sends at least this
/// many frames during a run.
const MIN_FOREIGN_FRAMES: u64 = 5;
/// The maximum number of a peer's endpoints that are probed in turn; several are used in case one
/// has just been removed.
const MAX_PROBED_REMOTES: usize = 3;

/// The cleartext or the encrypted path to a peer.
#[derive(Debug, Clone)]
pub struct Path {
    to: Arc<Peer>,
    through: Arc<Network>,
    local_mac: Option<MacAddr>,
    /// The peer's endpoints to which probes are addressed. There is at least one.
    remotes: Vec<Arc<Remote>>,
}

/// The result for one [`Path`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct PathResult {
    /// The peer's name.
    pub peer: String,
    /// The network in which the probes were sent.
    pub network: String,
    /// Whether the path is ESP rather than cleartext VXLAN.
    pub encrypted: bool,
    /// The network's MTU, in bytes.
    pub mtu: u16,
    /// What the probes showed.
    pub outcome: Outcome,
}

/// What the probes of a path showed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    /// Probes of the network's MTU were answered.
    FullSize,
    /// Only short probes were answered.
    ShortOnly,
    /// No probe was answered.
    Lost,
    /// No probe was answered, but frames arrive from the peer, which may not be a heddle.
    Unconfirmed,
    /// An ICMP error reported that the port or the host is unreachable.
    Rejected,
    /// No probe was sent: the peer has no route or next hop.
    NoRoute,
    /// No probe was sent: there is no outbound SA.
    NoSa,
}

/// One run of probes over a set of paths. It does no I/O.
#[derive(Debug, Default)]
pub struct Probes {
    paths: BTreeMap<(PortId, SegmentId), Progress>,
    tick_count: usize,
}

#[derive(Debug)]
struct Progress {
    path: Path,
    answer_count: usize,
    sent_short_probe: bool,
    outcome: Option<Outcome>,
}

impl Path {
    /// The paths that can be probed. A peer accepts frames only in a network in which both hosts
    /// have endpoints, and passes probes to its control plane only if the network has a gateway.
    pub fn all(model: &Model) -> Vec<Self> {
        Self::in_networks(model, |_| true, |_| false)
    }

    /// Like [`Path::all`], but only in the selected networks. A cluster member has the same
    /// services as this host, so it can also be probed in a network that has a published port but
    /// no local endpoint.
    pub fn in_networks(
        model: &Model,
        is_selected: impl Fn(&Network) -> bool,
        is_member: impl Fn(&Peer) -> bool,
    ) -> Vec<Self> {
        let with_local_mac = |network: &Arc<Network>| {
            network.spec.subnets.iter().find(|subnet| subnet.gateway.is_some())?;
            let first_key = (network.id, MacAddr::default());
            let first_endpoint = model.endpoints_by_mac.from(&first_key).next();
            let local_mac = first_endpoint
                .and_then(|(&(segment, mac), _)| (segment == network.id).then_some(mac));
            is_selected(network).then(|| (network.id, (Arc::clone(network), local_mac)))
        };
        let networks: BTreeMap<_, _> = model.networks.values().filter_map(with_local_mac).collect();
        if networks.is_empty() {
            return Vec::new();
        }
        let mut remotes: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for remote in model.remotes.values() {
            let probed_remotes = remotes.entry((remote.peer, remote.segment)).or_default();
            if probed_remotes.len() < MAX_PROBED_REMOTES {
                probed_remotes.push(Arc::clone(remote));
            }
        }
        let best_path = |peer: &Arc<Peer>, encrypted: bool| {
            let is_usable = |(network, local_mac): &&(Arc<Network>, Option<MacAddr>)| {
                (local_mac.is_some() || network.publishes && is_member(peer))
                    && network.spec.is_encrypted() == encrypted
            };
            let candidates = peer.segments.iter().filter_map(|segment| networks.get(segment));
            let (network, local_mac) =
                candidates.filter(is_usable).max_by_key(|(network, _)| network.spec.mtu)?.clone();
            let remotes = remotes.get(&(peer.id, network.id))?.clone();
            Some(Self { to: Arc::clone(peer), through: network, local_mac, remotes })
        };
        let both_paths = |peer| [best_path(peer, false), best_path(peer, true)];
        model.peers.values().flat_map(both_paths).flatten().collect()
    }

    /// The peer.
    pub fn peer(&self) -> &Peer {
        &self.to
    }

    /// The shared network with the largest MTU.
    pub fn network(&self) -> &Network {
        &self.through
    }

    /// An endless sequence of unpadded probes, for the peer's endpoints in turn.
    pub fn short_probes(&self) -> impl Iterator<Item = Vec<u8>> {
        let probes = self.remotes.iter().map(|remote| Greeting::Hello { to: remote.mac });
        probes.cycle().map(|probe| probe.frame(SNOOPING_MAC))
    }

    fn is_peer_known_to_run_heddle(&self) -> bool {
        self.to.spec.fingerprint.is_some()
    }

    /// Builds an ARP probe for a remote endpoint. Its source is a local endpoint's MAC address,
    /// which the peer accepts and can reply to.
    fn arp_probe(&self, remote: &Remote) -> Option<Vec<u8>> {
        let target = remote.addresses.iter().find_map(|address| match address.addr() {
            IpAddr::V4(address) => Some(address),
            IpAddr::V6(_) => None,
        })?;
        let source = self.local_mac?;
        let ethertype = ethernet::ARP.into();
        let header = ethernet::Header { destination: remote.mac, source, ethertype };
        let request = arp::Packet::request(source, Ipv4Addr::UNSPECIFIED, target);
        Some([header.as_bytes(), request.as_bytes()].concat())
    }
}

impl PathResult {
    /// The peer's name and whether the path is encrypted, which identify a result in a run.
    pub fn key(&self) -> (&str, bool) {
        (&self.peer, self.encrypted)
    }
}

impl Probes {
    /// Creates a probe run over these paths. Nothing is sent until the first tick.
    pub fn new(paths: impl IntoIterator<Item = Path>) -> Self {
        let to_entry = |path: Path| {
            let key = (path.peer().id, path.network().id);
            (key, Progress { path, answer_count: 0, sent_short_probe: false, outcome: None })
        };
        Self { paths: paths.into_iter().map(to_entry).collect(), tick_count: 0 }
    }

    /// Calls `send` for each probe frame that is due; an error from `send` stops the probing of
    /// that path. Returns whether the run continues. A run takes at most 300 ticks.
    pub fn tick(&mut self, mut send: impl FnMut(&Path, Vec<u8>) -> Result<(), Outcome>) -> bool {
        let round = self.tick_count / TICKS_PER_ROUND;
        let slot = self.tick_count % TICKS_PER_ROUND;
        self.tick_count += 1;
        let paths = self.paths.values_mut().skip(slot).step_by(TICKS_PER_ROUND);
        let is_sending = round < 2 * ROUNDS_PER_SIZE;
        for progress in paths.filter(|progress| is_sending && progress.outcome.is_none()) {
            let mut frames = progress.probe_frames(round).into_iter();
            progress.outcome = frames.try_for_each(|frame| send(&progress.path, frame)).err();
        }
        self.tick_count < (2 * ROUNDS_PER_SIZE + 1) * TICKS_PER_ROUND
            && self.paths.values().any(|progress| progress.outcome.is_none())
    }

    /// Records that a peer has answered a probe that was addressed to `endpoint`.
    pub fn answered(&mut self, peer: PortId, segment: SegmentId, endpoint: MacAddr) {
        let Some(progress) = self.paths.get_mut(&(peer, segment)) else { return };
        if progress.path.remotes.iter().any(|remote| remote.mac == endpoint) {
            progress.answer_count += 1;
            if progress.sent_short_probe {
                progress.outcome.get_or_insert(Outcome::ShortOnly);
            } else if progress.answer_count >= FULL_SIZE_ANSWERS {
                progress.outcome.get_or_insert(Outcome::FullSize);
            }
        }
    }

    /// The result for each path. `received` returns the number of frames that a peer has sent
    /// during the run.
    pub fn results(&self, received: impl Fn(PortId) -> u64) -> Vec<PathResult> {
        let responders = self.paths.values().filter(|progress| progress.answer_count > 0);
        let responders: BTreeSet<_> = responders.map(|progress| progress.path.peer().id).collect();
        let path_result = |Progress { path, answer_count, outcome, .. }: &Progress| {
            let peer_runs_heddle =
                path.is_peer_known_to_run_heddle() || responders.contains(&path.peer().id);
            let outcome = match outcome {
                Some(outcome) => *outcome,
                None if *answer_count > 0 => Outcome::ShortOnly,
                None if peer_runs_heddle || received(path.peer().id) < MIN_FOREIGN_FRAMES => {
                    Outcome::Lost
                }
                None => Outcome::Unconfirmed,
            };
            let peer = path.peer().spec.name.clone();
            let network = &path.network().spec;
            let encrypted = network.is_encrypted();
            let mtu = network.mtu.bytes();
            PathResult { peer, network: network.name.clone(), encrypted, mtu, outcome }
        };
        self.paths.values().map(path_result).collect()
    }
}

impl Progress {
    fn probe_frames(&mut self, round: usize) -> Vec<Vec<u8>> {
        let path = &self.path;
        let remote = &path.remotes[round % path.remotes.len()];
        let mut frame = Greeting::Hello { to: remote.mac }.frame(SNOOPING_MAC);
        if round < ROUNDS_PER_SIZE || self.answer_count > 0 {
            frame.resize(ethernet::HEADER_LEN + usize::from(path.network().spec.mtu.bytes()), 0);
            return vec![frame];
        }
        self.sent_short_probe = true;
        let arp = path.arp_probe(remote).filter(|_| !path.is_peer_known_to_run_heddle());
        [frame].into_iter().chain(arp).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::fmt::Write;

    use super::*;

    const LOCAL_PORT_TOML: &str = "[[port]]\nnetwork = \"far\"\nname = \"a\"\nkind = \"memory\"\n";

    fn paths(peers: u16, port_table: &str) -> Vec<Path> {
        let mut toml = format!(
            "[underlay]\ndevice = \"eth0\"\naddress = \"198.18.255.1\"\n[[network]]\n\
             name = \"far\"\ndriver = \"overlay\"\nvni = 4096\nsubnets = [\"10.7.0.0/16\"]\n{port_table}"
        );
        for number in 256..256 + peers {
            let [high, low] = number.to_be_bytes();
            let peer_toml = format!("name = \"p{number}\"\naddress = \"198.18.{high}.{low}\"");
            let remote_toml = format!("peer = \"p{number}\"\naddress = \"10.7.{high}.{low}\"");
            writeln!(toml, "[[peer]]\n{peer_toml}\n[[remote]]\nnetwork = \"far\"\n{remote_toml}")
                .unwrap();
        }
        Path::all(&crate::testing::model_of(&toml))
    }

    /// Runs probes against peers that answer the probe frames for which `passes` is true.
    fn run(peers: u16, received: u64, mut passes: impl FnMut(&[u8]) -> bool) -> Vec<Outcome> {
        let mut probes = Probes::new(paths(peers, LOCAL_PORT_TOML));
        for _ in 0..300 {
            let mut answers = Vec::new();
            let is_running = probes.tick(|path, frame| {
                if let Some(Greeting::Hello { to }) = Greeting::of(&frame) {
                    answers.extend(passes(&frame).then_some((
                        path.peer().id,
                        path.network().id,
                        to,
                    )));
                }
                Ok(())
            });
            assert!(answers.len() <= usize::from(peers).div_ceil(TICKS_PER_ROUND), "a burst");
            answers.into_iter().for_each(|(peer, segment, to)| probes.answered(peer, segment, to));
            if !is_running {
                return probes.results(|_| received).iter().map(|path| path.outcome).collect();
            }
        }
        panic!("the run does not end");
    }

    #[test]
    fn probe_outcome_reflects_the_largest_frame_size_that_the_path_carries() {
        for (largest, outcome) in
            [(1464, Outcome::FullSize), (1463, Outcome::ShortOnly), (0, Outcome::Lost)]
        {
            assert_eq!(run(67, 0, |frame| frame.len() <= largest), [outcome; 67]);
        }
    }

    #[test]
    fn a_single_probe_reply_does_not_confirm_the_mtu() {
        let mut is_first = true;
        assert_eq!(run(1, 0, |_| std::mem::take(&mut is_first)), [Outcome::ShortOnly]);
    }

    #[test]
    fn path_is_unconfirmed_if_the_peer_sends_traffic_but_ignores_probes() {
        assert_eq!(run(1, MIN_FOREIGN_FRAMES, |_| false), [Outcome::Unconfirmed]);
    }

    #[test]
    fn a_network_without_a_local_endpoint_is_not_probed() {
        assert!(paths(1, "").is_empty());
    }
}
