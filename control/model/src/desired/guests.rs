//! Adds guests and remotes to the desired state where they were last observed.

use std::sync::Arc;

use config::{Mobility, NetworkConfig, PortConfig, Problem, Remote};

use super::Desired;
use crate::{Location, Origin};

/// A guest, and whether it is elsewhere.
#[derive(Debug, Clone)]
pub(crate) struct DesiredGuest {
    pub(crate) origin: Origin,
    pub(crate) config: Arc<PortConfig>,
    pub(crate) is_standby: bool,
}

impl Desired {
    /// Lets guests keep the default MAC addresses that they had in an earlier model.
    pub fn keep_guest_macs(&mut self, macs: crate::GuestMacs) {
        self.guest_macs = macs;
    }

    pub(super) fn add_guest(
        &mut self,
        origin: Origin,
        config: Arc<PortConfig>,
    ) -> Result<(), Vec<Problem>> {
        let mut port = PortConfig::clone(&config);
        let mut is_standby = false;
        if let Some(network) = self.network(&port.network).filter(|_| port.is_movable()) {
            let mac = port.guest_mac(network);
            is_standby = match self.guest_states.get(&port.network, mac).location {
                None => port.mobility == Mobility::Standby,
                Some(location) => location != Location::Here,
            };
            port.mac = Some(mac);
            port.reuse = true;
        }
        if is_standby {
            self.validator.add_standby_config(&config)?;
            self.ports.push((origin, Arc::new(config.standby_port())));
        } else {
            self.add_port(origin, Arc::new(port))?;
        }
        self.guests.insert(config.name.clone(), DesiredGuest { origin, config, is_standby });
        Ok(())
    }

    /// Adds a remote on the peer to which it has migrated, if it has.
    pub(super) fn add_remote_as_observed(
        &mut self,
        origin: Origin,
        remote: Arc<Remote>,
    ) -> Result<(), Vec<Problem>> {
        match self.observed_peer(&remote) {
            Some(peer) => self.add_remote(origin, Arc::new(Remote { peer, ..(*remote).clone() })),
            None => self.add_remote(origin, remote),
        }
    }

    /// Whether a remote has migrated to this host, where one of `guests` takes its place.
    pub(super) fn has_arrived(&self, remote: &Remote, guests: &[PortConfig]) -> bool {
        let is_same = |guest: &PortConfig| {
            let network = self.network(&guest.network).filter(|n| n.name == remote.network);
            network.is_some_and(|network| guest.guest_mac(network) == remote.mac_in(network))
        };
        self.observed_location(remote) == Some(Location::Here) && guests.iter().any(is_same)
    }

    /// Adds a remote for each guest that is on a static peer.
    pub(super) fn add_departed_guests(&mut self) {
        let to_remote = |guest: &DesiredGuest| {
            let network = self.network(&guest.config.network)?;
            let peer = self.observed_peer(&guest.config.remote_on(network, ""))?;
            Some((guest.origin, guest.config.remote_on(network, &peer)))
        };
        let departed = self.guests.values().filter(|guest| guest.is_standby);
        for (origin, remote) in Vec::from_iter(departed.filter_map(to_remote)) {
            // It fails if the guest is configured as a remote too, which has the same effect.
            _ = self.add_remote(origin, Arc::new(remote));
        }
    }

    fn observed_peer(&self, remote: &Remote) -> Option<String> {
        let Location::Peer(peer) = self.observed_location(remote)? else { return None };
        let is_allowed = self.network(&remote.network)?.peers.contains(&peer);
        let exists = self.peers.iter().any(|(_, known)| known.name == peer);
        (is_allowed && exists).then_some(peer)
    }

    fn observed_location(&self, remote: &Remote) -> Option<Location> {
        if self.guest_states.is_empty() {
            return None;
        }
        let mac = remote.mac_in(self.network(&remote.network)?);
        self.guest_states.get(&remote.network, mac).location
    }

    fn network(&self, name: &str) -> Option<&NetworkConfig> {
        self.network_configs().find(|network| network.name == name)
    }
}
