//! Takes this host out of service: for `heddle drain`, for a swarm's drain, and before a stop.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::Path;
use std::time::{Duration, Instant};

use base::state_files::DRAINED;
use cluster::Liveness;
use protocols::guest::Event;
use protocols::guest::notice::Notice;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{Daemon, Error};

const NOTICE_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(crate) struct Drain {
    is_requested: bool,
    is_stopping: bool,
    /// The static peers whose last notice said that they are drained.
    drained_peers: BTreeSet<String>,
    next_notices: Instant,
}

/// The body of `/v1/drain`.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct DrainProgress {
    /// Whether this host is out of service.
    pub drained: bool,
    /// Whether its swarm node is drained, which `heddle activate` does not change.
    pub by_swarm: bool,
    /// The floating addresses and the VIPs with failover that it holds.
    pub addresses: BTreeSet<IpAddr>,
    /// The open TCP connections and active UDP flows that it serves for such VIPs, also for those
    /// that have moved.
    pub connections: usize,
}

impl Drain {
    pub(crate) fn restore(state_dir: &Path) -> Result<Self, Error> {
        Ok(Self {
            is_requested: DRAINED.load(state_dir)?.unwrap_or(false),
            is_stopping: false,
            drained_peers: BTreeSet::new(),
            next_notices: Instant::now(),
        })
    }
}

impl Daemon {
    /// Stores whether this host is drained, and begins to move its addresses if so.
    pub fn set_drained(&mut self, is_drained: bool) -> Result<(), Error> {
        let state_dir = &self.local.host().state;
        DRAINED.store(state_dir, &is_drained).map_err(|source| model::store::Error::Directory {
            path: state_dir.join(DRAINED.name),
            source,
        })?;
        (self.drain.is_requested, self.drain.next_notices) = (is_drained, Instant::now());
        self.reconcile_devices().map_err(Error::Switch)
    }

    /// Whether `heddle drain` or a swarm has taken this host out of service.
    pub fn is_drained(&self) -> bool {
        self.drain.is_requested || self.is_drained_by_swarm()
    }

    /// What this host still serves of the addresses that can move.
    pub fn drain_progress(&self) -> DrainProgress {
        let model = self.local.model();
        let state = model.lan_state();
        let finishing = state.handovers.iter().filter(|(_, it)| it.is_finishing).map(|it| it.0);
        let vips_of = |name| model.services.get(name).into_iter().flat_map(|it| it.vips.clone());
        let held_vips = state.held_services.iter().flat_map(vips_of);
        let served_vips = held_vips.clone().chain(finishing.flat_map(vips_of));
        let connections = self.switch().connections_to(served_vips);
        let now = self.switch().plane.now().tick();
        DrainProgress {
            drained: self.is_drained(),
            by_swarm: self.is_drained_by_swarm(),
            addresses: held_vips.chain(self.floating.held_addresses().clone()).collect(),
            connections: connections.filter(|entry| entry.is_in_use(now)).count(),
        }
    }

    /// Offers this host's addresses to the other hosts before a stop. It fails when a worker is gone
    /// or stuck.
    pub fn begin_stop(&mut self) -> Result<(), switch::SwitchError> {
        (self.drain.is_stopping, self.drain.next_notices) = (true, Instant::now());
        self.follow_drain();
        self.maintain_floating();
        self.maintain_lans()
    }

    /// Whether this host still has an address that another host may take over.
    pub fn awaits_successor(&self) -> bool {
        let own = self.cluster.shared().local_id(&self.local);
        let mut others = self.cluster_view().members.keys().filter(|host| Some(**host) != own);
        let is_alive = |host: &_| matches!(self.liveness(*host), Some((Liveness::Alive, _)));
        self.has_vip_successor()
            || !self.floating.held_addresses().is_empty() && others.any(is_alive)
    }

    /// Lets the other hosts take this host's addresses without waiting for its claims to expire.
    pub fn resign(&mut self) {
        self.floating.resign();
        self.resign_vips();
    }

    /// Whether this host should hold an address only while no other host can.
    pub(crate) fn is_leaving(&self) -> bool {
        self.drain.is_stopping || self.is_drained()
    }

    /// Makes this host, the other members and the static peers avoid its backends while it is drained.
    pub(crate) fn follow_drain(&mut self) {
        let is_drained = self.is_drained();
        self.drain.drained_peers.retain(|name| self.local.model().peers.contains_key(name));
        self.cluster.state.set_drained(&mut self.local, is_drained, &self.drain.drained_peers);
        let has_news = self.is_leaving() || !self.drain.drained_peers.is_empty();
        if has_news && Instant::now() >= self.drain.next_notices {
            self.drain.next_notices = Instant::now() + NOTICE_INTERVAL;
            self.send_drain_notices(self.is_leaving());
        }
    }

    /// Handles a notice, if it has come through the tunnel of a static peer.
    pub(crate) fn on_drain_notice(&mut self, event: &Event, is_drained: bool, asks: bool) {
        let peer = self.local.model().peers.values().find(|peer| peer.id == event.from);
        let peer =
            peer.map(|peer| peer.spec.name.clone()).filter(|name| !self.cluster.owns_peer(name));
        let Some((peer, network)) = peer.zip(self.network_at(event.subject)) else { return };
        if asks && !self.is_leaving() {
            let answer = Notice::Drain { is_drained: false, asks: false };
            self.local.switch.send_to_peer((network.id, event.from), &answer);
        }
        let peers = &mut self.drain.drained_peers;
        let has_changed = if is_drained { peers.insert(peer) } else { peers.remove(&peer) };
        if has_changed {
            self.follow_drain();
        }
    }

    fn send_drain_notices(&mut self, is_drained: bool) {
        let model = self.local.model().clone();
        let networks = model.networks.values();
        let listed =
            networks.flat_map(|network| network.spec.peers.iter().map(|name| (name, network.id)));
        let of_remotes =
            model.remotes.iter().map(|((segment, _), remote)| (&remote.spec.peer, *segment));
        for (name, segment) in BTreeMap::from_iter(listed.chain(of_remotes)) {
            let asks = self.drain.drained_peers.contains(name);
            let peer = model.peers.get(name).filter(|_| !self.cluster.owns_peer(name));
            if let Some(peer) = peer.filter(|_| is_drained || asks) {
                self.local
                    .switch
                    .send_to_peer((segment, peer.id), &Notice::Drain { is_drained, asks });
            }
        }
    }

    fn is_drained_by_swarm(&self) -> bool {
        let shared = self.cluster.shared();
        shared.has_drained_nodes()
            && shared.local_id(&self.local).is_some_and(|it| shared.is_drained(it))
    }
}
