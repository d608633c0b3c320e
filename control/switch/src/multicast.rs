//! Connects IGMP and MLD snooping to the switch: feeds received messages to the snooper, publishes
//! its table updates, and sends its frames.

use std::collections::BTreeMap;
use std::time::Duration;

use dataplane::ids::{PortId, SegmentId};
use model::Model;
use pipelines::tables::{Role, Tables};
use protocols::snooping::{PortKind, SnoopedNetwork, Snooper};

use crate::plane::{Plane, Ports};
use crate::{Switch, SwitchError, compile};

/// Messages processed before yielding to other tasks on the thread.
const POLL_BUDGET: usize = 256;

pub(crate) struct Multicast {
    snooper: Snooper,
}

impl Switch {
    /// The multicast group memberships.
    pub fn snooper(&self) -> &Snooper {
        &self.multicast.snooper
    }

    /// Processes received IGMP and MLD messages and expired timers. Returns whether more messages may
    /// be waiting.
    pub fn listen(&mut self) -> Result<bool, SwitchError> {
        self.multicast.poll(&mut self.plane)
    }
}

impl Multicast {
    pub(crate) fn new(seed: u64) -> Self {
        Self { snooper: Snooper::new(seed) }
    }

    /// Returns `tables` without the memberships of removed networks and ports.
    pub(crate) fn remove_stale(&mut self, tables: &Tables, model: &Model, plane: &Plane) -> Tables {
        self.snooper.follow(&snooped_networks(model), plane.now().into());
        compile::listen(tables, &self.snooper.news())
    }

    pub(crate) fn update_networks(
        &mut self,
        plane: &mut Plane,
        ports: &Ports,
        model: &Model,
    ) -> Result<(), SwitchError> {
        self.snooper.follow(&snooped_networks(model), plane.now().into());
        self.update_port_states(plane, ports, model)
    }

    /// Tells the snooper which ports are open and which peers are reachable.
    pub(crate) fn update_port_states(
        &mut self,
        plane: &mut Plane,
        ports: &Ports,
        model: &Model,
    ) -> Result<(), SwitchError> {
        let tables = plane.tables();
        let open_count = |port| ports.port(port)?.served();
        let underlay = model.underlay.as_ref().and_then(|underlay| open_count(underlay.id));
        let state = |port, kind| match kind {
            PortKind::Endpoint => open_count(port),
            PortKind::Peer => underlay.filter(|_| has_next_hop(&tables, port)),
        };
        self.snooper.attend(underlay, state, plane.now().into());
        self.poll(plane).map(drop)
    }

    fn poll(&mut self, plane: &mut Plane) -> Result<bool, SwitchError> {
        let now = Duration::from(plane.now());
        let mut processed = 0;
        while processed < POLL_BUDGET
            && let Some(event) = plane.hear()
        {
            self.snooper.hear(event.host, event.from, &event.heard, now);
            processed += 1;
        }
        self.snooper.tend(now);
        let updates = self.snooper.news();
        if !updates.is_empty() {
            plane.publish(compile::listen(&plane.tables(), &updates))?;
        }
        plane.say(self.snooper.outgoing());
        Ok(processed == POLL_BUDGET)
    }
}

fn has_next_hop(tables: &Tables, peer: PortId) -> bool {
    matches!(&tables.port(peer).role, Role::Tunnel(tunnel) if !tunnel.hops.is_empty())
}

fn snooped_networks(model: &Model) -> BTreeMap<SegmentId, SnoopedNetwork> {
    let snooped_networks =
        model.networks.values().filter(|network| network.spec.multicast_snooping);
    let mut networks: BTreeMap<SegmentId, SnoopedNetwork> = snooped_networks
        .map(|network| (network.id, SnoopedNetwork { host: network.host, ports: BTreeMap::new() }))
        .collect();
    for endpoint in model.endpoints.values() {
        if let Some(network) = networks.get_mut(&endpoint.segment) {
            network.ports.insert(endpoint.id, PortKind::Endpoint);
        }
    }
    for peer in model.peers.values() {
        for segment in &peer.segments {
            if let Some(network) = networks.get_mut(segment) {
                network.ports.insert(peer.id, PortKind::Peer);
            }
        }
    }
    networks
}
