//! Takes this host out of service: for `heddle drain`, for a swarm's drain, and before a stop.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::Path;

use base::state_files::DRAINED;
use cluster::Liveness;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{Daemon, Error};

#[derive(Debug)]
pub(crate) struct Drain {
    is_requested: bool,
    is_stopping: bool,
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
        Ok(Self { is_requested: DRAINED.load(state_dir)?.unwrap_or(false), is_stopping: false })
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
        self.drain.is_requested = is_drained;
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
        self.drain.is_stopping = true;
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
        let (is_drained, is_leaving) = (self.is_drained(), self.is_leaving());
        self.cluster.state.set_drained(&mut self.local, is_drained);
        self.local.switch.set_leaving(is_leaving);
    }

    fn is_drained_by_swarm(&self) -> bool {
        let shared = self.cluster.shared();
        shared.has_drained_nodes()
            && shared.local_id(&self.local).is_some_and(|it| shared.is_drained(it))
    }
}
