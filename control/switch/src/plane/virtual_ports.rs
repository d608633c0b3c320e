//! Ports without a device: the host stack's port (the gateway) in each network, and the tunnel to
//! each peer.

use std::collections::BTreeMap;
use std::sync::Arc;

use dataplane::counters::PortCounters;
use dataplane::drops::Reason;
use dataplane::engine::Placement;
use dataplane::ids::PortId;
use dataplane::worker::WorkerError;
use model::Network;
use protocols::host_stack::{Counters, GatewayConfig, HealthWatch, MembershipEvent, ProbeEvent};
use protocols::snooping::Outgoing;
use tokio::sync::Notify;

use super::workers::Workers;
use super::{CountersByWorker, Plane, sum};

#[derive(Default)]
pub(super) struct VirtualPorts(BTreeMap<PortId, CountersByWorker>);

impl VirtualPorts {
    pub(super) fn iter(&self) -> impl Iterator<Item = (&PortId, &CountersByWorker)> {
        self.0.iter()
    }

    pub(super) fn counters_mut(&mut self, port: PortId) -> Option<&mut CountersByWorker> {
        self.0.get_mut(&port)
    }

    /// Gives each port one more set of counters, for its offloaded packets, and keeps `offloaded` in
    /// step with the ports.
    pub(super) fn share_counters(&mut self, offloaded: &mut BTreeMap<PortId, Arc<PortCounters>>) {
        offloaded.retain(|port, counters| {
            self.0
                .get(port)
                .is_some_and(|by_worker| by_worker.iter().any(|other| Arc::ptr_eq(other, counters)))
        });
        for (port, by_worker) in &mut self.0 {
            offloaded
                .entry(*port)
                .or_insert_with(|| Arc::clone(by_worker.push_mut(Arc::default())));
        }
    }

    fn attach_gateway(&mut self, workers: &Workers, port: PortId) -> Result<(), WorkerError> {
        let by_worker = workers.new_counters();
        for (worker, counters) in workers.handles().iter().zip(&by_worker) {
            worker.attach(port, Placement::Host, Arc::clone(counters))?;
        }
        self.0.insert(port, by_worker);
        Ok(())
    }

    fn attach_tunnel(
        &mut self,
        workers: &Workers,
        peer: PortId,
        underlay: PortId,
    ) -> Result<(), WorkerError> {
        let counters = self.0.entry(peer).or_insert_with(|| workers.new_counters());
        for (worker, counters) in workers.handles().iter().zip(counters) {
            worker.detach(peer)?;
            worker.attach(peer, Placement::Through(underlay), Arc::clone(counters))?;
        }
        Ok(())
    }

    fn detach(&mut self, workers: &Workers, port: PortId) -> Result<(), WorkerError> {
        self.0.remove(&port);
        workers.detach(port)
    }
}

impl Plane {
    /// Attaches the host stack to a network. Call it before the tables refer to its port.
    pub fn join(&mut self, network: &Network) -> Result<(), WorkerError> {
        self.gateways.attach_gateway(&self.workers, network.host)?;
        self.host.join(network.host, GatewayConfig::of(network));
        Ok(())
    }

    /// Updates the host stack's configuration for a network.
    pub fn rejoin(&mut self, network: &Network) {
        self.host.join(network.host, GatewayConfig::of(network));
    }

    /// Detaches the host stack from a network. The tables must no longer refer to its port.
    pub fn leave(&mut self, network: &Network) -> Result<(), WorkerError> {
        self.host.leave(network.host);
        self.gateways.detach(&self.workers, network.host)
    }

    /// The next IGMP or MLD message that the host stack has received.
    pub fn hear(&mut self) -> Option<MembershipEvent> {
        self.host.hear()
    }

    /// Notified when [`Plane::hear`] has a message.
    pub fn news(&self) -> Arc<Notify> {
        self.host.news()
    }

    /// The convergence probes received from other hosts since the last call.
    pub fn greeted(&mut self) -> Vec<ProbeEvent> {
        self.host.greeted()
    }

    /// Notified when [`Plane::greeted`] has probes.
    pub fn greetings(&self) -> Arc<Notify> {
        self.host.greetings()
    }

    /// Sends frames from the host stack's ports.
    pub fn say(&self, frames: Vec<Outgoing>) {
        self.host.send(frames);
    }

    /// Sets a service's health checks in the network whose host stack port is `host`.
    pub fn watch(&self, host: PortId, watch: HealthWatch) {
        self.host.watch(host, watch);
    }

    /// The host stack's counters for a network.
    pub fn host_counters(&self, network: &Network) -> Option<&Arc<Counters>> {
        self.host.counters(network.host)
    }

    /// The drops at a network's gateway: by the host stack on receive, and by workers on transmit.
    pub fn gateway_drops(&self, network: &Network, reason: Reason) -> u64 {
        let by_worker = self.gateways.0.get(&network.host).map_or(&[][..], Vec::as_slice);
        let by_workers = sum(by_worker, |counters| counters.drops.of(reason).read());
        let host = self.host_counters(network);
        by_workers + host.map_or(0, |counters| counters.drops.of(reason).read())
    }

    /// Attaches a peer's tunnel port, which transmits through the underlay. Call it before the
    /// tables refer to the port. Existing counters are kept.
    pub fn tunnel(&mut self, peer: PortId, underlay: PortId) -> Result<(), WorkerError> {
        self.tunnels.attach_tunnel(&self.workers, peer, underlay)
    }

    /// Detaches a peer's tunnel port. The tables must no longer refer to it.
    pub fn fill_in(&mut self, peer: PortId) -> Result<(), WorkerError> {
        self.tunnels.detach(&self.workers, peer)
    }

    /// The counters of the tunnel to a peer.
    pub fn tunnel_counters(&self, peer: PortId) -> Option<&CountersByWorker> {
        self.tunnels.0.get(&peer)
    }
}
