//! The networks in which a swarm service exists, and those through which its ports are published.

use std::collections::BTreeSet;

use super::{Index, Source};
use crate::docker::engine_objects::Network;
use crate::docker::swarm_objects::Task;

/// A swarm network with heddle's driver. Networks sort by their suitability for published ports: those that are not internal come first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct HeddleNetwork<'a> {
    is_internal: bool,
    pub(super) id: &'a str,
    /// The network's name in heddle.
    pub(super) name: &'a str,
}

type Networks<'a> = BTreeSet<HeddleNetwork<'a>>;

impl<'a> HeddleNetwork<'a> {
    /// `None` if the network has another driver.
    pub(super) fn of(network: &'a Network) -> Option<Self> {
        let name = network.heddle_name()?;
        Some(Self { is_internal: network.internal, id: &network.id, name })
    }

    pub(super) fn short_id(self) -> &'a str {
        self.id.get(..12).unwrap_or(self.id)
    }
}

pub(super) struct Placement<'a> {
    pub(super) networks: Networks<'a>,
    /// Those of `networks` through which published ports reach the tasks. There are several only after an update has removed one.
    pub(super) publishing: Networks<'a>,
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

        // While a service moves from or to networks of other drivers only, Docker's ingress network has the tasks that can serve its ports.
        let running_tasks = source.live_tasks.iter().copied().filter(|task| task.is_running());
        let are_outside: BTreeSet<_> =
            running_tasks.map(|task| networks_of(task).is_empty()).collect();
        if of_new_tasks.is_empty() || are_outside == BTreeSet::from([true]) {
            return Self { networks, publishing: Networks::new() };
        }

        // A network keeps the ports while any task has it, because connections may go through it.
        let has_ports = |network: &HeddleNetwork<'_>| {
            source.definition_in(*network).is_some_and(|old| !old.published.is_empty())
        };
        let mut publishing: Networks<'_> = networks.iter().copied().filter(has_ports).collect();
        if !index.context.has_shared_ports {
            let network = publishing.intersection(&of_new_tasks).chain(&of_new_tasks).next();
            return Self { publishing: network.copied().into_iter().collect(), networks };
        }
        for required in [&of_new_tasks].into_iter().chain(&of_live_tasks) {
            if publishing.is_disjoint(required) {
                publishing.extend(required.intersection(&networks).next());
            }
        }
        Self { networks, publishing }
    }
}
