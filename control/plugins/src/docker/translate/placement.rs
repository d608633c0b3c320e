//! The networks in which a swarm service exists, and those through which its ports are published.

use std::collections::BTreeSet;

use dataplane::wire::protocol::UDP;

use super::{Index, Source};
use crate::docker::engine_objects::Network;
use crate::docker::swarm_objects::Task;

/// A swarm network with heddle's driver. Of a task's networks, the first in this type's order has
/// its default route, unless that is internal (moby, `Endpoint.Less`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct HeddleNetwork<'a> {
    is_internal: bool,
    swarm_name: &'a str,
    pub(super) id: &'a str,
    /// The network's name in heddle.
    pub(super) name: &'a str,
}

type Networks<'a> = BTreeSet<HeddleNetwork<'a>>;

impl<'a> HeddleNetwork<'a> {
    /// `None` if the network has another driver.
    pub(super) fn of(network: &'a Network) -> Option<Self> {
        let name = network.heddle_name()?;
        Some(Self {
            is_internal: network.internal,
            swarm_name: &network.name,
            id: &network.id,
            name,
        })
    }

    pub(super) fn short_id(self) -> &'a str {
        self.id.get(..12).unwrap_or(self.id)
    }
}

pub(super) struct Placement<'a> {
    pub(super) networks: Networks<'a>,
    /// Those of `networks` through which published TCP ports reach the tasks. There are several
    /// only after an update has removed one.
    tcp: Networks<'a>,
    /// The same for UDP, which follows the tasks' default routes: a server that is bound to all
    /// addresses replies from that address.
    udp: Networks<'a>,
}

impl<'a> Placement<'a> {
    pub(super) fn of(index: &Index<'a>, source: &Source<'a>) -> Self {
        let networks_of =
            |task: &'a Task| index.heddle_networks(task.addresses().map(|(id, _)| id));
        let of_new_tasks = index.heddle_networks(source.service.network_ids());
        let of_live_tasks: BTreeSet<_> =
            source.live_tasks.iter().copied().map(networks_of).collect();
        let is_defined = |network: &HeddleNetwork<'_>| source.definition_in(*network).is_some();
        let mut networks = of_new_tasks.clone();
        networks.extend(of_live_tasks.iter().flatten().copied().filter(is_defined));

        // While a service moves from or to networks of other drivers only, Docker's ingress network
        // has the tasks that can serve its ports.
        let running_tasks = source.live_tasks.iter().copied().filter(|task| task.is_running());
        let are_outside: BTreeSet<_> =
            running_tasks.map(|task| networks_of(task).is_empty()).collect();
        if of_new_tasks.is_empty() || are_outside == BTreeSet::from([true]) {
            return Self { networks, tcp: Networks::new(), udp: Networks::new() };
        }

        // A network keeps the TCP ports while any task has it, because connections may go through
        // it.
        let has_ports = |network: &HeddleNetwork<'_>| {
            source.definition_in(*network).is_some_and(|old| !old.published.is_empty())
        };
        let mut tcp: Networks<'_> = networks.iter().copied().filter(has_ports).collect();
        if !index.context.has_shared_ports {
            let tcp =
                tcp.intersection(&of_new_tasks).chain(&of_new_tasks).take(1).copied().collect();
            return Self { networks, tcp, udp: of_new_tasks.into_iter().take(1).collect() };
        }
        let mut udp = Networks::new();
        for required in [&of_new_tasks].into_iter().chain(&of_live_tasks) {
            let first = required.intersection(&networks).next();
            udp.extend(first);
            if tcp.is_disjoint(required) {
                tcp.extend(first);
            }
        }
        Self { networks, tcp, udp }
    }

    pub(super) fn publishes(&self, network: HeddleNetwork<'a>, protocol: u8) -> bool {
        let networks = if protocol == UDP { &self.udp } else { &self.tcp };
        networks.contains(&network)
    }
}
