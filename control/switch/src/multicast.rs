//! Connects IGMP and MLD snooping to the switch: feeds received messages to the snooper, publishes
//! its table updates, and sends its frames.

use std::collections::BTreeMap;
use std::time::Duration;

use dataplane::ids::{PortId, SegmentId};
use model::Model;
use pipelines::tables::{Role, Tables};
use protocols::snooping::{PortKind, SnoopedNetwork, Snooper};

use super::{Switch, SwitchError};
use crate::compile;
use crate::plane::Ports;

/// Messages processed before yielding to other tasks on the thread.
const POLL_BUDGET: usize = 256;

impl Switch {
    /// What is known of listeners.
    pub fn snooper(&self) -> &Snooper {
        &self.snooper
    }

    /// Takes up what listeners have said, and does what is due for them. Answers whether there may be
    /// more.
    ///
    /// # Errors
    ///
    /// [`SwitchError`] when a worker is gone or stuck.
    pub fn listen(&mut self) -> Result<bool, SwitchError> {
        let now = Duration::from(self.plane.now());
        let mut taken = 0;
        while taken < POLL_BUDGET
            && let Some(said) = self.plane.hear()
        {
            self.snooper.hear(said.host, said.from, &said.heard, now);
            taken += 1;
        }
        self.snooper.tend(now);
        self.heed()?;
        Ok(taken == POLL_BUDGET)
    }

    /// Takes networks and ports that are no more out of the tables.
    pub(crate) fn follow_listeners(&mut self, tables: Tables, model: &Model) -> Tables {
        self.snooper.follow(&sites(model), self.plane.now().into());
        compile::listen(&tables, &self.snooper.news())
    }

    /// Takes up which networks and ports there are, and which of them are served now.
    pub(crate) fn attend_listeners(&mut self, model: &Model) -> Result<(), SwitchError> {
        self.snooper.follow(&sites(model), self.plane.now().into());
        let underlay = model.underlay.as_ref().map(|underlay| underlay.id);
        self.attend_served(underlay)
    }

    /// Takes up which ports are served now.
    pub(crate) fn attend_served(&mut self, underlay: Option<PortId>) -> Result<(), SwitchError> {
        let now = Duration::from(self.plane.now());
        let tables = self.plane.tables();
        let underlay = underlay.and_then(|underlay| served(&self.ports, underlay));
        let served = |port, behind| match behind {
            PortKind::Endpoint => served(&self.ports, port),
            PortKind::Peer => underlay.filter(|_| has_way(&tables, port)),
        };
        self.snooper.attend(underlay, served, now);
        self.listen().map(drop)
    }

    /// Puts what is new of listeners into the tables, and sends what they are to be told.
    fn heed(&mut self) -> Result<(), SwitchError> {
        let news = self.snooper.news();
        if !news.is_empty() {
            let tables = compile::listen(&self.plane.tables(), &news);
            self.plane.publish(tables)?;
        }
        self.plane.say(self.snooper.outgoing());
        Ok(())
    }
}

fn served(ports: &Ports, port: PortId) -> Option<u32> {
    ports.port(port).and_then(|port| port.served())
}

fn has_way(tables: &Tables, peer: PortId) -> bool {
    matches!(&tables.port(peer).role, Role::Tunnel(tunnel) if !tunnel.hops.is_empty())
}

/// The networks that are snooped, with their ports.
fn sites(model: &Model) -> BTreeMap<SegmentId, SnoopedNetwork> {
    let snooped = model.networks.values().filter(|network| network.spec.multicast_snooping);
    let mut sites: BTreeMap<SegmentId, SnoopedNetwork> = snooped
        .map(|network| (network.id, SnoopedNetwork { host: network.host, ports: BTreeMap::new() }))
        .collect();
    for endpoint in model.endpoints.values() {
        if let Some(site) = sites.get_mut(&endpoint.segment) {
            site.ports.insert(endpoint.id, PortKind::Endpoint);
        }
    }
    for peer in model.peers.values() {
        for segment in &peer.segments {
            if let Some(site) = sites.get_mut(segment) {
                site.ports.insert(peer.id, PortKind::Peer);
            }
        }
    }
    sites
}
