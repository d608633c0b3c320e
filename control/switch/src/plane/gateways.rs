//! Attaches the host stack's port (the gateway) to each network, and exposes the host stack's
//! messages and counters to the switch.

use std::sync::Arc;

use dataplane::drops::Reason;
use dataplane::engine::Placement;
use dataplane::ids::PortId;
use dataplane::worker::WorkerError;
use model::Network;
use protocols::host_stack::{Counters, GatewayConfig, HealthWatch, MembershipEvent, ProbeEvent};
use protocols::snooping::Outgoing;
use tokio::sync::Notify;

use super::{CountersByWorker, Plane, sum};

impl Plane {
    /// Puts the host stack on a network, before tables name its port there.
    ///
    /// # Errors
    ///
    /// [`WorkerError`] when a worker is gone.
    pub fn join(&mut self, network: &Network) -> Result<(), WorkerError> {
        let mut by_worker = CountersByWorker::new();
        for worker in &self.workers {
            let counters = Arc::default();
            worker.attach(network.host, Placement::Host, Arc::clone(&counters))?;
            by_worker.push(counters);
        }
        self.gateways.insert(network.host, by_worker);
        self.host.join(network.host, GatewayConfig::of(network));
        Ok(())
    }

    /// Changes what the host stack is on a network.
    pub fn rejoin(&mut self, network: &Network) {
        self.host.join(network.host, GatewayConfig::of(network));
    }

    /// Takes the host stack off a network, when no tables name its port any more.
    ///
    /// # Errors
    ///
    /// [`WorkerError`] when a worker is gone.
    pub fn leave(&mut self, network: &Network) -> Result<(), WorkerError> {
        self.host.leave(network.host);
        self.gateways.remove(&network.host);
        self.workers.iter().try_for_each(|worker| worker.detach(network.host))
    }

    /// What somebody said of listeners to multicast, if there is more.
    pub fn hear(&mut self) -> Option<MembershipEvent> {
        self.host.hear()
    }

    /// What is notified when there is something to hear.
    pub fn news(&self) -> Arc<Notify> {
        self.host.news()
    }

    /// The greetings of other heddles that have come since the last time.
    pub fn greeted(&mut self) -> Vec<ProbeEvent> {
        self.host.greeted()
    }

    /// What is notified when there are some.
    pub fn greetings(&self) -> Arc<Notify> {
        self.host.greetings()
    }

    /// Sends frames in networks.
    pub fn say(&self, frames: Vec<Outgoing>) {
        self.host.send(frames);
    }

    /// Waits until workers have taken those frames.
    pub(crate) fn flush_frames(&self) {
        self.host.flush();
    }

    /// Has backends of a service asked whether they work, in the network with this port of the host stack.
    pub fn watch(&self, host: PortId, watch: HealthWatch) {
        self.host.watch(host, watch);
    }

    /// What the host stack has counted for a network.
    pub fn host_counters(&self, network: &Network) -> Option<&Arc<Counters>> {
        self.host.counters(network.host)
    }

    /// Drops of what the host stack was given from a network, made by itself, and of what it sent
    /// there, made by workers.
    pub fn gateway_drops(&self, network: &Network, reason: Reason) -> u64 {
        let by_workers = self.gateways.get(&network.host).map_or(&[][..], Vec::as_slice);
        let by_workers = sum(by_workers, |counters| counters.drops.of(reason).read());
        let own = self.host_counters(network);
        by_workers + own.map_or(0, |counters| counters.drops.of(reason).read())
    }
}
