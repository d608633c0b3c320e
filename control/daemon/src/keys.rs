//! The handle of the key exchange thread: tells it which peers share an encrypted network, and
//! reports SA usage for rekeying.

mod busy_peers;
mod previous_sas;
mod replacement;

use std::collections::{BTreeSet, HashMap};
use std::path::Path;
use std::time::{Duration, Instant};
use std::{iter, thread};

use config::{Configuration, Direction, Fingerprint, PeerAddress, PeerConfig, Transport};
use keys::{
    Batch, Identity, KeyingConfig, KeyingSpec, LinkIdentity, Links, Peer, PeerId, Reachability,
    Saved, Status, Thread,
};
use model::objects::Model;
use switch::nat_traversal::NegotiatedPath;
use switch::{Switch, SwitchError};
use tokio::sync::mpsc::UnboundedReceiver;

use crate::Error;
use busy_peers::BusyPeers;
pub(crate) use previous_sas::PreviousSas;

/// How long a restart waits for the keys of a peer that had traffic before, and of any other. An
/// exchange takes four round trips.
const BUSY_PEER_TIMEOUT: Duration = Duration::from_secs(1);
const PEER_TIMEOUT: Duration = Duration::from_millis(200);
const STATUS_INTERVAL: Duration = Duration::from_millis(2);

/// The key exchange thread and the peer set that it was last given.
pub(crate) struct KeyExchange {
    pub(crate) fingerprint: Fingerprint,
    link_identity: LinkIdentity,
    /// Why the replacement of this host's key does not advance.
    replacement_error: Option<String>,
    pub(crate) thread: Thread,
    /// The receiver of negotiated SAs; `None` once the event loop has taken it.
    pub(crate) sa_batches: Option<UnboundedReceiver<Batch>>,
    pub(crate) busy_peers: BusyPeers,
    pub(crate) previous_sas: PreviousSas,
    /// Whether the thread confirms its SAs itself: see [`negotiate_early`](Self::negotiate_early).
    is_early: bool,
    spec: KeyingConfig,
    /// The peers of `spec`, the busiest first.
    peers: Vec<Peer>,
    /// The thread's state when it was stopped, for the rollback of a hot restart.
    saved_state: Saved,
}

impl KeyExchange {
    /// Starts the thread without peers. Peers that are added later resume from `saved`.
    pub(crate) fn start(
        identity: &Identity,
        workers: usize,
        saved: Saved,
        state_dir: &Path,
    ) -> Result<Self, Error> {
        let workers = u8::try_from(workers).unwrap_or(u8::MAX);
        let (thread, sa_batches) = Thread::start(identity, workers, saved)?;
        let link_identity = LinkIdentity::load(state_dir, identity)?;
        thread.set_link_identity(link_identity.clone());
        Ok(Self {
            fingerprint: identity.fingerprint(),
            link_identity,
            replacement_error: None,
            thread,
            sa_batches: Some(sa_batches),
            busy_peers: BusyPeers::load(state_dir),
            previous_sas: PreviousSas::default(),
            is_early: false,
            spec: KeyingConfig::default(),
            peers: Vec::new(),
            saved_state: Saved::default(),
        })
    }

    /// Lets exchanges complete while the control thread is busy with a cold start. No worker may
    /// receive packets until [`install_early_sas`](Self::install_early_sas) has returned.
    pub(crate) fn negotiate_early(&mut self) {
        self.is_early = true;
        self.thread.skip_confirmations();
    }

    /// Ends [`negotiate_early`](Self::negotiate_early), and installs the SAs for the packets that
    /// have waited: the new ones, and the inbound ones of the previous process.
    pub(crate) fn install_early_sas(&mut self, switch: &mut Switch) -> Result<(), SwitchError> {
        if !std::mem::take(&mut self.is_early) {
            return Ok(());
        }
        self.previous_sas.install(&self.peers, switch)?;
        // Without the store, no packet has waited for this process.
        if switch.plane.descriptor_store().is_persistent() {
            self.wait_for_first_exchanges();
        }
        self.thread.require_confirmations();
        let batches = iter::from_fn(|| self.sa_batches.as_mut()?.try_recv().ok());
        switch.install_negotiated_sas(batches.collect())
    }

    /// Waits until the exchange with each peer has succeeded, failed or timed out.
    fn wait_for_first_exchanges(&self) {
        let started = Instant::now();
        let timeout_of = |peer: &Peer| {
            let is_busy = self.busy_peers.contains(peer.fingerprint);
            (peer.id, if is_busy { BUSY_PEER_TIMEOUT } else { PEER_TIMEOUT })
        };
        let timeouts: HashMap<_, _> = self.peers.iter().map(timeout_of).collect();
        let has_time =
            |peer: &PeerId| timeouts.get(peer).is_some_and(|limit| started.elapsed() < *limit);
        let mut pending = self.pending_peers();
        if !pending.is_empty() {
            tracing::info!(peers = pending.len(), "waiting for keys");
        }
        while pending.iter().any(has_time) {
            thread::sleep(STATUS_INTERVAL);
            pending = self.pending_peers();
        }
        if !pending.is_empty() {
            tracing::info!(peers = pending.len(), "forwarding without the keys of some peers");
        }
    }

    /// The peers whose first exchange is running or due.
    fn pending_peers(&self) -> Vec<PeerId> {
        let is_pending = |status: &Status| {
            let is_due = status.renewal.is_none_or(|delay| delay.is_zero());
            is_due && status.sending.is_none() && status.failure.is_none()
        };
        self.thread.status().into_iter().filter(is_pending).map(|status| status.peer).collect()
    }

    /// Removes the previous process's inbound SAs once they have expired. Call it once a second.
    pub(crate) fn expire_previous_sas(&mut self, switch: &mut Switch) -> Result<(), SwitchError> {
        self.previous_sas.expire(&self.peers, switch)
    }

    /// Stores the inbound SAs for the next process. The workers must be paused.
    pub(crate) fn store_inbound_sas(&self, switch: &Switch) {
        if let Err(error) = self.previous_sas.store_current(&self.peers, switch) {
            tracing::warn!(%error, "cannot store the inbound SAs: a restart will lose packets");
        }
    }

    pub(crate) fn stop(&mut self) -> Saved {
        self.saved_state = self.thread.save();
        self.saved_state.clone()
    }

    /// Starts a new thread from the state that [`stop`](Self::stop) saved.
    pub(crate) fn restart(
        &mut self,
        identity: &Identity,
        workers: usize,
        state_dir: &Path,
    ) -> Result<(), Error> {
        *self = Self::start(identity, workers, self.saved_state.clone(), state_dir)?;
        Ok(())
    }

    pub(crate) fn report_usage(&self, switch: &Switch) {
        let usage: Vec<_> = switch.peer_paths().usage().collect();
        if !usage.is_empty() {
            self.thread.used(usage);
        }
    }

    /// Sends the thread the current peers and policy, if they have changed.
    pub(crate) fn update(&mut self, config: &Configuration, model: &Model, switch: &Switch) {
        let mut spec = keying_spec(config, model, switch);
        self.busy_peers.move_to_front(&mut spec.peers);
        self.peers.clone_from(&spec.peers);
        spec.taken.extend(self.previous_sas.spis());
        let paths = switch.peer_paths();
        let destinations =
            paths.negotiated_paths().values().filter_map(NegotiatedPath::destination);
        spec.hosts.extend(destinations.map(|destination| destination.ip()));
        let reachability = |peer: &PeerConfig| match peer.address {
            PeerAddress::Any => Reachability::AnyAddress,
            _ if paths.is_cluster_member(&peer.name) => Reachability::Direct,
            _ => Reachability::Unknown,
        };
        let by_port: HashMap<_, _> =
            model.peers.values().map(|peer| (peer.id, reachability(&peer.spec))).collect();
        let mut spec = KeyingConfig::new(spec, |peer| by_port[&peer.id.port]);
        spec.answers_any_address = model.answers_any_address;
        let sites = model.peers.values().filter(|peer| is_site(peer, switch));
        spec.links = Links::new(model, sites.map(|peer| &**peer), self.link_identity.fingerprint());
        if spec != self.spec {
            self.thread.configure(spec.clone());
            self.spec = spec;
        }
    }
}

/// Whether a peer is static, and has a fingerprint.
fn is_site(peer: &model::objects::Peer, switch: &Switch) -> bool {
    peer.spec.fingerprint.is_some() && !switch.peer_paths().is_cluster_member(&peer.spec.name)
}

/// The peers to negotiate keys with, and the policy. Peers with static SAs are excluded.
pub(crate) fn keying_spec(config: &Configuration, model: &Model, switch: &Switch) -> KeyingSpec {
    let static_sas = &switch.static_sas;
    let networks = model.networks.values().filter(|network| network.spec.is_encrypted());
    let networks: Vec<_> = networks.collect();
    let encrypted_ids: BTreeSet<_> = networks.iter().map(|network| network.id).collect();
    // In a network with published ports every member of the cluster needs keys: even one without an
    // endpoint there may relay external clients.
    let mut with_published_ports = networks.iter().filter(|network| network.publishes);
    let needs_all_members =
        with_published_ports.any(|network| model.endpoints_of(&network.spec.name).next().is_some());
    let peers = model.peers.values();
    let peers = peers.filter(|peer| {
        !peer.segments.is_disjoint(&encrypted_ids)
            || needs_all_members && switch.peer_paths().is_cluster_member(&peer.spec.name)
    });
    let peers = peers.filter(|peer| !static_sas.iter().any(|sa| sa.spec.peer == peer.spec.name));
    let peers = peers.filter_map(|peer| {
        let fingerprint = peer.spec.fingerprint?;
        Some(Peer { id: PeerId::from(&**peer), address: peer.address, fingerprint })
    });
    let address = model.underlay.as_ref().map(|underlay| underlay.address);
    let inbound_sas = static_sas.iter().filter(|sa| sa.spec.direction == Direction::In);
    // With socket I/O on the underlay, ESP can be received only with UDP encapsulation.
    let uses_sockets = config.underlay.as_ref().is_some_and(|spec| spec.io != Transport::AfXdp);
    let mut policy = config.encryption.policy;
    policy.udp_encap = policy.udp_encap.or(uses_sockets.then_some(true));
    KeyingSpec {
        // Without an encrypted network, the thread does not listen.
        address: address.filter(|address| !address.is_unspecified() && !encrypted_ids.is_empty()),
        port: config.encryption.port,
        hosts: model.peers.values().filter_map(|peer| peer.known_address()).collect(),
        peers: peers.collect(),
        policy,
        taken: inbound_sas.map(|sa| sa.spec.spi).collect(),
    }
}
