//! Reachability (convergence) probes: they measure the time from an endpoint's creation on another
//! host until the first packet from this host reaches it.
//!
//! A host that learns of a new endpoint sends it a [`Greeting`] along the path of container
//! traffic: tables, tunnel and SAs. The endpoint's host replies with the endpoint's age on arrival,
//! so no clocks are compared. One endpoint per host and network is probed at a time; those that
//! appear meanwhile are skipped.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::time::{Duration, Instant};

use cluster::HostId;
use cluster::raft::view::View;
use cluster::records::EndpointRecord;
use config::Remote;
use dataplane::ids::{MacAddr, PortId};
use dataplane::pipeline::Egress;
use dataplane::wire::greeting::Greeting;
use model::objects::{Change, Network};
use pipelines::bridge::multicast::SNOOPING_MAC;
use protocols::host_stack::ProbeEvent;
use protocols::snooping::Outgoing;
use switch::Switch;

use super::ClusterSync;
use super::endpoints::Topology;
use super::local_records::host_mac;
use super::state::{ClusterState, WarnOnce};
use crate::kind::network_with_vni;
use crate::path_probes::check_tunnel;
use crate::reconcile::LocalState;

const MAX_SAMPLES: usize = 256;
/// A probe is repeated after a quarter of the time elapsed so far, but no sooner than this.
const MIN_PROBE_INTERVAL: Duration = Duration::from_millis(5);
/// How long to wait for a reply: longer than it takes to detect a dead host.
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);

/// The pending reachability probes, and the convergence times measured so far.
#[derive(Debug, Default)]
pub(crate) struct ConvergenceProbes {
    /// Creation times of the local endpoints that were created while this host was a member.
    created_at: HashMap<String, Instant>,
    /// When this host joined each network, by VNI.
    joined_at: BTreeMap<u32, Instant>,
    /// The probes that await a reply, by host and VNI.
    pending_probes: BTreeMap<(HostId, u32), PendingProbe>,
    pub(crate) next_send: Option<Instant>,
    /// Convergence times, newest first.
    pub(crate) convergence_times: VecDeque<Duration>,
    pub(crate) timeout_count: u64,
}

/// A reachability probe to a remote endpoint that awaits its reply.
#[derive(Debug)]
struct PendingProbe {
    endpoint_name: String,
    mac: MacAddr,
    learned_at: Instant,
    next_send: Instant,
}

/// The switch and cluster state that is needed to send reachability probes and match their replies.
struct ProbeContext<'a> {
    switch: &'a Switch,
    view: &'a View,
    topology: &'a Topology,
}

impl ClusterSync {
    /// Handles received reachability probes and replies, and sends the probes that are due. Returns
    /// the replies that match neither a convergence measurement nor a tunnel check.
    pub(crate) fn poll_probes(
        &mut self,
        local: &mut LocalState,
        now: Instant,
    ) -> Vec<(ProbeEvent, MacAddr)> {
        let probe_events = local.switch.plane.take_reachability_probes();
        let ClusterState { shared, probes, warnings, .. } = &mut self.state;
        let (view, topology) = (&shared.view, &self.topology);
        let mut frames = Vec::new();
        let mut unmatched = Vec::new();
        let mut has_answers = false;
        for event in probe_events {
            match event.greeting {
                Greeting::Hello { to } => {
                    let is_for_host = to == host_mac(local.fingerprint());
                    frames.extend(probes.build_reply(&local.switch, &event, to, is_for_host));
                }
                Greeting::Answer { of, age } => {
                    let context = ProbeContext { switch: &local.switch, view, topology };
                    let was_pending = probes.on_reply(&context, &event, of, age).is_some();
                    if !local.switch.receive_probe_answer(&event) && !was_pending {
                        unmatched.push((event, of));
                    }
                    has_answers = true;
                }
            }
        }
        let context = ProbeContext { switch: &local.switch, view, topology };
        probes.send_due(&context, warnings, now, &mut frames);
        local.switch.send_to_peers(frames);
        if has_answers {
            self.state.avoid_unreachable(local, now);
        }
        unmatched
    }
}

impl ConvergenceProbes {
    /// Records `started` as the creation time of the local endpoints that `changes` add.
    pub(super) fn on_changes(&mut self, changes: &[Change], started: Instant) {
        let created_at = &mut self.created_at;
        for change in changes {
            match change {
                Change::EndpointAdded(new) => _ = created_at.insert(new.spec.name.clone(), started),
                Change::EndpointRemoved(old) => _ = created_at.remove(&old.spec.name),
                // After a VNI change, other hosts treat existing endpoints as new, so forget the
                // creation times to avoid false measurements.
                Change::NetworkChanged { old, new } if old.vni != new.vni => created_at.clear(),
                _ => {}
            }
        }
    }

    pub(super) fn set_joined_vnis(&mut self, vnis: &BTreeSet<u32>) {
        self.joined_at.retain(|vni, _| vnis.contains(vni));
        for vni in vnis.iter() {
            self.joined_at.entry(*vni).or_insert_with(Instant::now);
        }
    }

    /// Starts probing a new endpoint, unless its host has a pending probe in that network.
    pub(super) fn start_probe(&mut self, host: HostId, record: &EndpointRecord) {
        let Ok(mac) = record.mac.parse() else { return };
        if let Entry::Vacant(entry) = self.pending_probes.entry((host, record.vni)) {
            let endpoint_name = record.name.clone();
            let now = Instant::now();
            entry.insert(PendingProbe { endpoint_name, mac, learned_at: now, next_send: now });
            self.next_send = Some(now);
        }
    }

    /// Sends the due probes whose tunnels are ready. Drops the probes that have timed out or whose
    /// endpoint is gone.
    fn send_due(
        &mut self,
        context: &ProbeContext<'_>,
        warnings: &mut WarnOnce,
        now: Instant,
        frames: &mut Vec<Outgoing>,
    ) {
        if self.next_send.is_none_or(|due| due > now) {
            return;
        }
        let model = context.switch.inventory.objects();
        self.pending_probes.retain(|&(host, vni), probe| {
            if probe.next_send > now {
                return true;
            }
            let network = network_with_vni(model, vni).filter(|network| context.can_probe(network));
            let Some(network) = network else { return false };
            let remote = model.remotes.get(&(network.id, probe.mac));
            let remote = remote.filter(|remote| context.is_peer_port(host, remote.peer));
            let endpoint_key = (host, probe.endpoint_name.clone());
            if remote.is_none() && !context.topology.rejected_endpoints.contains_key(&endpoint_key)
            {
                // The endpoint was removed, or its host died.
                return false;
            }
            let elapsed = now.saturating_duration_since(probe.learned_at);
            if elapsed >= PROBE_TIMEOUT {
                // The timeout is not logged for a rejected endpoint, because its rejection has
                // already been logged.
                if let Some(Remote { peer, network, .. }) = remote.map(|remote| &*remote.spec) {
                    warnings.warn(format!(
                        "peer `{peer}` is alive but does not answer probes in network `{network}`: \
                         see `heddle show peers`, and check whether the underlay drops VXLAN or ESP"
                    ));
                }
                self.timeout_count += 1;
                return false;
            }
            let egress = remote.map(|remote| Egress { port: remote.peer, segment: network.id });
            if egress.is_some_and(|egress| check_tunnel(context.switch, egress).is_ok()) {
                let frame = Greeting::Hello { to: probe.mac }.frame(SNOOPING_MAC).into();
                frames.push(Outgoing { host: network.host, to: None, frame });
            }
            probe.next_send = now + MIN_PROBE_INTERVAL.max(elapsed / 4);
            true
        });
        self.next_send = self.pending_probes.values().map(|probe| probe.next_send).min();
    }

    /// Builds the reply to a reachability probe, if `mac` belongs to a local endpoint or, with
    /// `is_host`, to this host itself.
    fn build_reply(
        &self,
        switch: &Switch,
        probe: &ProbeEvent,
        mac: MacAddr,
        is_host: bool,
    ) -> Option<Outgoing> {
        let segment = switch.plane.tables().port(probe.host).role.segment();
        let endpoint = switch.inventory.objects().endpoints_by_mac.get(&(segment, mac));
        if !(is_host || endpoint.is_some()) {
            return None;
        }
        let created_at = endpoint.and_then(|endpoint| self.created_at.get(&endpoint.spec.name));
        let endpoint_age =
            created_at.map(|created_at| probe.came.saturating_duration_since(*created_at));
        let frame = Greeting::Answer { of: mac, age: endpoint_age }.frame(SNOOPING_MAC).into();
        let egress = Egress { port: probe.from, segment };
        let reply = Outgoing { host: probe.host, to: Some(egress), frame };
        check_tunnel(switch, egress).is_ok().then_some(reply)
    }

    /// Handles the reply to a reachability probe. Returns `None` if it matches no pending probe.
    fn on_reply(
        &mut self,
        context: &ProbeContext<'_>,
        reply: &ProbeEvent,
        mac: MacAddr,
        age: Option<Duration>,
    ) -> Option<()> {
        let mut networks = context.switch.inventory.objects().networks.values();
        let vni = networks.find(|network| network.host == reply.host)?.vni?.to_u32();
        let (&key, _) = self.pending_probes.iter().find(|&(&(host, probed_vni), probe)| {
            (probed_vni, probe.mac) == (vni, mac) && context.is_peer_port(host, reply.from)
        })?;
        self.pending_probes.remove(&key);
        // Skip endpoints created before this host joined the network: their age does not measure
        // propagation delay.
        let membership_age = self.joined_at.get(&vni).map(Instant::elapsed);
        if let Some(age) = age.filter(|age| membership_age >= Some(*age)) {
            self.convergence_times.truncate(MAX_SAMPLES - 1);
            self.convergence_times.push_front(age);
        }
        Some(())
    }
}

impl ProbeContext<'_> {
    /// Whether probes can be sent in a network. They need a gateway as their source, and a local
    /// endpoint, without which peers drop this host's packets.
    fn can_probe(&self, network: &Network) -> bool {
        let mut endpoints = self
            .switch
            .inventory
            .objects()
            .endpoints_by_mac
            .from(&(network.id, MacAddr::default()));
        network.spec.subnets.iter().any(|subnet| subnet.gateway.is_some())
            && endpoints.next().is_some_and(|((segment, _), _)| *segment == network.id)
    }

    fn is_peer_port(&self, host: HostId, port: PortId) -> bool {
        let peers = &self.switch.inventory.objects().peers;
        let peer = self.view.members.get(&host).and_then(|member| peers.get(&member.name));
        peer.is_some_and(|peer| peer.id == port)
    }
}
