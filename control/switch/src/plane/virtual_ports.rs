//! Ports without a device: the host stack's port (the gateway) in each network, and the tunnel to
//! each peer.

use std::collections::BTreeMap;
use std::sync::Arc;

use dataplane::counters::PortCounters;
use dataplane::drops::Reason;
use dataplane::engine::Placement;
use dataplane::ids::PortId;
use dataplane::worker::WorkerError;
use model::objects::Network;
use protocols::host_stack::{Counters, GatewayConfig, MembershipEvent, ProbeEvent};
use protocols::snooping::Outgoing;
use tokio::sync::Notify;

use super::{CountersByWorker, Plane, sum};

pub(super) type VirtualPorts = BTreeMap<PortId, CountersByWorker>;

/// Gives each virtual port an extra set of counters for its offloaded packets, and keeps the map
/// `offloaded` in sync with the ports.
pub(super) fn share_counters(
    ports: &mut VirtualPorts,
    offloaded: &mut BTreeMap<PortId, Arc<PortCounters>>,
) {
    offloaded.retain(|port, counters| {
        ports.get(port).into_iter().flatten().any(|other| Arc::ptr_eq(other, counters))
    });
    for (port, by_worker) in ports {
        offloaded.entry(*port).or_insert_with(|| Arc::clone(by_worker.push_mut(Arc::default())));
    }
}

impl Plane {
    /// Attaches the host stack to a network. Call it before the tables refer to its port.
    pub fn attach_gateway(&mut self, network: &Network) -> Result<(), WorkerError> {
        let port_counters = self.workers.new_counters();
        for (worker, counters) in self.workers().iter().zip(&port_counters) {
            worker.attach(network.host, Placement::Host, Arc::clone(counters))?;
        }
        self.gateways.insert(network.host, port_counters);
        self.host_stack.join(network.host, GatewayConfig::of_network(network));
        Ok(())
    }

    /// Updates the host stack's configuration for a network.
    pub fn update_gateway(&mut self, network: &Network) {
        self.host_stack.join(network.host, GatewayConfig::of_network(network));
    }

    /// Detaches the host stack from a network. The tables must no longer refer to its port.
    pub fn detach_gateway(&mut self, network: &Network) -> Result<(), WorkerError> {
        self.host_stack.leave(network.host);
        self.gateways.remove(&network.host);
        self.workers.detach(network.host)
    }

    /// The next IGMP or MLD message that the host stack has received.
    pub fn next_multicast_message(&mut self) -> Option<MembershipEvent> {
        self.host_stack.hear()
    }

    /// A signal that is notified when an IGMP or MLD message is waiting for
    /// [`Plane::next_multicast_message`].
    pub fn multicast_signal(&self) -> Arc<Notify> {
        self.host_stack.news()
    }

    /// The reachability probes and replies received from other hosts since the last call.
    pub fn take_reachability_probes(&mut self) -> Vec<ProbeEvent> {
        self.host_stack.greeted()
    }

    /// Notified when reachability probes from other hosts are waiting in
    /// [`Plane::take_reachability_probes`].
    pub fn reachability_signal(&self) -> Arc<Notify> {
        self.host_stack.greetings()
    }

    /// The frames of guests and the notices of hosts that have arrived since the last call.
    pub fn take_guest_events(&mut self) -> Vec<protocols::guest::Event> {
        self.host_stack.take_guest_events()
    }

    /// Notified when [`Plane::take_guest_events`] has something to return.
    pub fn guest_signal(&self) -> Arc<Notify> {
        self.host_stack.guest_signal()
    }

    /// Sends frames from the host stack's ports.
    pub fn send_from_host_stack(&self, frames: Vec<Outgoing>) {
        self.host_stack.send(frames);
    }

    /// Replaces the frames that the host stack repeats while the control thread is busy.
    pub fn set_heartbeats(&self, frames: Vec<Outgoing>) {
        self.host_stack.set_heartbeats(frames);
    }

    /// Like [`Self::set_health_checks`], with all kinds of checks.
    pub(crate) fn set_service_checks(
        &self,
        host: PortId,
        checks: protocols::health::ServiceChecks,
    ) {
        self.host_stack.set_checks(host, checks);
    }

    /// The host stack's counters for a network.
    pub fn host_stack_counters(&self, network: &Network) -> Option<&Arc<Counters>> {
        self.host_stack.counters(network.host)
    }

    /// The drops at a network's gateway: by the host stack on receive, and by workers on transmit.
    pub fn drops_at_gateway(&self, network: &Network, reason: Reason) -> u64 {
        let worker_counters = self.gateways.get(&network.host).map_or(&[][..], Vec::as_slice);
        let worker_drops = sum(worker_counters, |counters| counters.drops.of(reason).read());
        let host_counters = self.host_stack_counters(network);
        worker_drops + host_counters.map_or(0, |counters| counters.drops.of(reason).read())
    }

    /// Attaches a peer's tunnel port, which transmits through the underlay. Call it before the
    /// tables refer to the port. Existing counters are kept.
    pub fn attach_tunnel(&mut self, peer: PortId, underlay: PortId) -> Result<(), WorkerError> {
        let counters = self.tunnels.entry(peer).or_insert_with(|| self.workers.new_counters());
        for (worker, counters) in self.workers.handles.iter().zip(counters) {
            worker.detach(peer)?;
            worker.attach(peer, Placement::Through(underlay), Arc::clone(counters))?;
        }
        Ok(())
    }

    /// Detaches a peer's tunnel port. The tables must no longer refer to it.
    pub fn detach_tunnel(&mut self, peer: PortId) -> Result<(), WorkerError> {
        self.tunnels.remove(&peer);
        self.workers.detach(peer)
    }

    /// The counters of the tunnel to a peer.
    pub fn tunnel_counters(&self, peer: PortId) -> Option<&CountersByWorker> {
        self.tunnels.get(&peer)
    }
}
