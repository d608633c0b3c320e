//! Convergence probes: they measure the time from an endpoint's creation on another host until the
//! first packet from this host reaches it.
//!
//! A host that learns of a new endpoint sends it a [`Greeting`] along the path of container
//! traffic: tables, tunnel and SAs. The endpoint's host replies with the endpoint's age on arrival,
//! so no clocks are compared. One endpoint per host and network is probed at a time; those that
//! appear meanwhile are skipped.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::time::{Duration, Instant};

use cluster::HostId;
use cluster::records::EndpointRecord;
use config::Remote;
use dataplane::ids::{MacAddr, PortId};
use dataplane::pipeline::Egress;
use dataplane::wire::greeting::Greeting;
use model::{Change, Network};
use pipelines::bridge::multicast::SNOOPING_MAC;
use pipelines::tables::Role;
use protocols::host_stack::ProbeEvent;
use protocols::snooping::Outgoing;

use super::Daemon;

/// How many convergence times are kept.
const MAX_SAMPLES: usize = 256;
/// A probe is repeated after a quarter of the time elapsed so far, but no sooner than this.
const MIN_PROBE_INTERVAL: Duration = Duration::from_millis(5);
/// How long to wait for a reply: longer than it takes to detect a dead host.
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);

/// The outstanding probes and the results of earlier ones.
#[derive(Debug, Default)]
pub(super) struct ConvergenceProbes {
    /// When endpoints of this host were made, by name: those that were while it has been a member.
    made: HashMap<String, Instant>,
    /// Since when this host hears of each network, by its number on the wire.
    since: BTreeMap<u32, Instant>,
    /// By host and network.
    open: BTreeMap<(HostId, u32), PendingProbe>,
    /// When the next of them is to be sent.
    due: Option<Instant>,
    /// The latest first.
    delays: VecDeque<Duration>,
    unanswered: u64,
}

/// An endpoint whose probe has no reply yet.
#[derive(Debug)]
struct PendingProbe {
    name: String,
    mac: MacAddr,
    heard: Instant,
    due: Instant,
}

impl ConvergenceProbes {
    /// Notes which endpoints of this host come and go by changes that began then.
    pub(super) fn note(&mut self, changes: &[Change], begun: Instant) {
        for change in changes {
            match change {
                Change::EndpointAdded(one) => _ = self.made.insert(one.spec.name.clone(), begun),
                Change::EndpointRemoved(one) => _ = self.made.remove(&one.spec.name),
                // Others hear of old endpoints as if they were new.
                Change::NetworkChanged { old, new } if old.vni != new.vni => self.made.clear(),
                _ => {}
            }
        }
    }

    /// Notes which networks this host hears of from now on.
    pub(super) fn attend(&mut self, networks: &BTreeSet<u32>) {
        self.since.retain(|vni, _| networks.contains(vni));
        networks.iter().for_each(|vni| _ = self.since.entry(*vni).or_insert_with(Instant::now));
    }

    /// Has a new endpoint of a host greeted, unless another one is.
    pub(super) fn expect(&mut self, host: HostId, record: &EndpointRecord) {
        if let (Entry::Vacant(entry), Ok(mac)) =
            (self.open.entry((host, record.vni)), record.mac.parse())
        {
            let now = Instant::now();
            entry.insert(PendingProbe { name: record.name.clone(), mac, heard: now, due: now });
            self.due = Some(now);
        }
    }
}

impl Daemon {
    /// How long it took until a first packet got through to each of other hosts' last endpoints: the latest first.
    pub fn delays_of_cluster(&self) -> impl Iterator<Item = Duration> {
        self.cluster.greetings.delays.iter().copied()
    }

    /// To how many none got through, although their hosts were alive.
    pub fn unreached_in_cluster(&self) -> u64 {
        self.cluster.greetings.unanswered
    }

    /// When [`greet`](Self::greet) has something to send.
    pub fn next_greeting(&self) -> Option<Instant> {
        self.cluster.greetings.due
    }

    /// Answers greetings that have come, takes up answers, and sends what is due.
    pub fn greet(&mut self, now: Instant) {
        let mut frames = Vec::new();
        for greeted in self.switch.plane.greeted() {
            match greeted.greeting {
                Greeting::Hello { to } => frames.extend(self.answer(&greeted, to)),
                Greeting::Answer { of, age } => {
                    if self.take_answer(&greeted, of, age).is_none() {
                        self.take_path_answer(&greeted, of);
                    }
                }
            }
        }
        if self.next_greeting().is_some_and(|due| due <= now) {
            let mut open = std::mem::take(&mut self.cluster.greetings.open);
            open.retain(|&whose, open| {
                open.due > now || self.try_again(whose, open, now, &mut frames)
            });
            self.cluster.greetings.due = open.values().map(|open| open.due).min();
            self.cluster.greetings.open = open;
        }
        self.switch.plane.say(frames);
    }

    /// Greets an endpoint as soon as its tunnel is ready. Answers whether it is still waited for.
    fn try_again(
        &mut self,
        (host, vni): (HostId, u32),
        open: &mut PendingProbe,
        now: Instant,
        frames: &mut Vec<Outgoing>,
    ) -> bool {
        let model = self.switch.inventory.model();
        let Some(network) = self.numbered(vni).filter(|network| self.greets_in(network)) else {
            return false;
        };
        let remote = model.remotes.get(&(network.id, open.mac));
        let remote = remote.filter(|remote| self.is_behind(host, remote.peer));
        // It may have gone, or its host died.
        if remote.is_none() && !self.cluster.unfit.contains_key(&(host, open.name.clone())) {
            return false;
        }
        let waited = now.saturating_duration_since(open.heard);
        if waited >= PROBE_TIMEOUT {
            // People know of one that does not fit.
            if let Some(Remote { peer, network, .. }) = remote.map(|remote| &*remote.spec) {
                self.warn_once(format!(
                    "peer `{peer}` is alive but does not answer probes in network `{network}`: see \
                     `heddle show peers`, and check whether the underlay drops VXLAN or ESP"
                ));
            }
            self.cluster.greetings.unanswered += 1;
            return false;
        }
        if remote.is_some_and(|one| self.is_ready(Egress { port: one.peer, segment: network.id })) {
            let frame = Greeting::Hello { to: open.mac }.frame(SNOOPING_MAC).into();
            frames.push(Outgoing { host: network.host, to: None, frame });
        }
        open.due = now + MIN_PROBE_INTERVAL.max(waited / 4);
        true
    }

    fn answer(&self, greeted: &ProbeEvent, mac: MacAddr) -> Option<Outgoing> {
        let segment = self.switch.plane.tables().port(greeted.host).role.segment();
        let endpoint = self.switch.inventory.model().residents.get(&(segment, mac))?;
        let made = self.cluster.greetings.made.get(&endpoint.spec.name);
        let age = made.map(|made| greeted.came.saturating_duration_since(*made));
        let frame = Greeting::Answer { of: mac, age }.frame(SNOOPING_MAC).into();
        let back = Egress { port: greeted.from, segment };
        self.is_ready(back).then_some(Outgoing { host: greeted.host, to: Some(back), frame })
    }

    /// `None` if nobody has waited for it.
    fn take_answer(
        &mut self,
        greeted: &ProbeEvent,
        mac: MacAddr,
        age: Option<Duration>,
    ) -> Option<()> {
        let mut networks = self.switch.inventory.model().networks.values();
        let vni = networks.find(|network| network.host == greeted.host)?.vni?.to_u32();
        let is_it = |&(&(host, own), open): &(&(HostId, u32), &PendingProbe)| {
            (own, open.mac) == (vni, mac) && self.is_behind(host, greeted.from)
        };
        let (&whose, _) = self.cluster.greetings.open.iter().find(is_it)?;
        let ConvergenceProbes { open, since, delays, .. } = &mut self.cluster.greetings;
        open.remove(&whose);
        // One that was there before this host has not waited for it.
        if let Some(age) =
            age.filter(|age| since.get(&vni).is_some_and(|since| since.elapsed() >= *age))
        {
            delays.truncate(MAX_SAMPLES - 1);
            delays.push_front(age);
        }
        Some(())
    }

    /// Whether heddle is a host in a network, and others take this one's packets there, since it has an endpoint.
    fn greets_in(&self, network: &Network) -> bool {
        let mut residents =
            self.switch.inventory.model().residents.from(&(network.id, MacAddr::default()));
        network.spec.subnets.iter().any(|subnet| subnet.gateway.is_some())
            && residents.next().is_some_and(|((segment, _), _)| *segment == network.id)
    }

    /// Whether a port is that of a host's peer.
    fn is_behind(&self, host: HostId, port: PortId) -> bool {
        let peers = &self.switch.inventory.model().peers;
        let peer = self.cluster.known.members.get(&host).and_then(|member| peers.get(&member.name));
        peer.is_some_and(|peer| peer.id == port)
    }

    /// Whether a frame would leave for a peer, which has a next hop, and keys if it needs some.
    fn is_ready(&self, way: Egress) -> bool {
        let tables = self.switch.plane.tables();
        let Role::Tunnel(tunnel) = &tables.port(way.port).role else { return false };
        let network = tunnel.network(way.segment).filter(|_| !tunnel.hops.is_empty());
        network.is_some_and(|network| !network.sealed || tunnel.sealing.is_some())
    }
}
