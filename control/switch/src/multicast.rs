//! Connects IGMP and MLD snooping to the switch: feeds received messages to the snooper, publishes
//! its table updates, and sends its frames.

use std::collections::BTreeMap;
use std::time::Duration;

use dataplane::ids::{PortId, SegmentId};
use model::objects::Model;
use pipelines::tables::{Role, Tables};
use protocols::snooping::{PortKind, SnoopedNetwork, Snooper};

use crate::{Switch, SwitchError, compile};

/// Messages processed before yielding to other tasks on the thread.
const POLL_BUDGET: usize = 256;

impl Switch {
    /// The multicast group memberships.
    pub fn snooper(&self) -> &Snooper {
        &self.snooper
    }

    /// Processes received IGMP and MLD messages and expired timers. Returns whether more messages
    /// may be waiting.
    pub fn process_multicast_events(&mut self) -> Result<bool, SwitchError> {
        let now = Duration::from(self.plane.now());
        let mut message_count = 0;
        while message_count < POLL_BUDGET
            && let Some(event) = self.plane.next_multicast_message()
        {
            self.snooper.hear(event.host, event.from, &event.heard, now);
            message_count += 1;
        }
        self.snooper.tend(now);
        let updates = self.snooper.news();
        if !updates.is_empty() {
            self.plane.publish(compile::listen(&self.plane.tables(), &updates))?;
        }
        self.plane.send_from_host_stack(self.snooper.outgoing());
        Ok(message_count == POLL_BUDGET)
    }

    pub(crate) fn update_snooped_networks(&mut self, model: &Model) {
        self.snooper.follow(&snooped_networks(model), self.plane.now().into());
    }

    /// Tells the snooper which ports are open and which peers are reachable.
    pub(crate) fn update_snooped_ports(
        &mut self,
        underlay: Option<PortId>,
    ) -> Result<(), SwitchError> {
        let tables = self.plane.tables();
        let open_count = |port| self.ports.port(port)?.open_generation();
        let underlay = underlay.and_then(open_count);
        let port_state = |port, kind| match kind {
            PortKind::Endpoint => open_count(port),
            PortKind::Peer => underlay.filter(|_| has_next_hop(&tables, port)),
        };
        self.snooper.attend(underlay, port_state, self.plane.now().into());
        self.process_multicast_events().map(drop)
    }
}

fn has_next_hop(tables: &Tables, peer: PortId) -> bool {
    matches!(&tables.port(peer).role, Role::Tunnel(tunnel) if !tunnel.hops.is_empty())
}

fn snooped_networks(model: &Model) -> BTreeMap<SegmentId, SnoopedNetwork> {
    let networks = model.networks.values().filter(|network| model.snoops_multicast(network));
    let mut networks: BTreeMap<_, _> = networks
        .map(|network| (network.id, SnoopedNetwork { host: network.host, ports: BTreeMap::new() }))
        .collect();
    let mut add_port = |segment, port, kind| {
        networks.get_mut(&segment).map(|network| network.ports.insert(port, kind));
    };
    for endpoint in model.endpoints.values() {
        add_port(endpoint.segment, endpoint.id, PortKind::Endpoint);
    }
    for peer in model.peers.values() {
        for segment in &peer.segments {
            add_port(*segment, peer.id, PortKind::Peer);
        }
    }
    networks
}
