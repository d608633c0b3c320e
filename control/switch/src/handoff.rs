//! The switch's part of a hot restart: path MTUs, NAT mappings, IVs of static keys and port counters.

use std::collections::BTreeMap;

use dataplane::ids::PortId;
use keys::{Direction, Sa};

use crate::nat_traversal::NegotiatedPath;
use crate::plane::{SavedCounters, saved_counters};
use crate::sa::handoff::HandoffSa;
use crate::{Switch, SwitchError};

impl Switch {
    /// Restores the path MTUs and the IVs of static keys from the old process.
    pub fn restore_peer_state(&mut self, associations: &[HandoffSa], mtus: &BTreeMap<u16, u16>) {
        for (peer, mtu) in mtus.iter() {
            self.peers.paths.set_mtu(PortId(*peer), *mtu);
        }
        let is_outbound = |sa: &&HandoffSa| sa.direction() == Direction::Outbound;
        let static_sas = associations.iter().filter(|sa| sa.is_given).filter(is_outbound);
        let ivs = static_sas.filter_map(|sa| {
            let Sa { spi, material, .. } = sa.sa()?;
            Some(((PortId(sa.peer), spi), (material, sa.first_iv)))
        });
        self.peers.paths.inherit_ivs(ivs.collect());
    }

    /// Restores the negotiated paths from the old process, before the first plan.
    pub fn restore_paths(&mut self, paths: BTreeMap<u16, NegotiatedPath>) {
        for (peer, path) in paths {
            self.peers.paths.restore_path(PortId(peer), path);
        }
    }

    /// Discards the inherited paths of the peers that no longer negotiate keys.
    pub fn retain_paths(&mut self, peers: &[keys::Peer]) {
        let mut ports = self.peers.paths.negotiated_paths().clone();
        for peer in peers {
            ports.remove(&peer.id.port);
        }
        for port in ports.into_keys() {
            self.peers.paths.set_path(port, None);
        }
    }

    /// Discards the IVs inherited from the old process, so that static keys installed later start
    /// with a fresh IV.
    pub fn discard_inherited_ivs(&mut self) {
        self.peers.paths.discard_inherited_ivs();
    }

    /// The counters of all ports.
    pub fn export_counters(&self) -> SavedCounters {
        saved_counters::save(&self.plane, &self.ports)
    }

    /// Adds the old process's counters to those of the ports.
    pub fn import_counters(&mut self, counted: &SavedCounters) {
        saved_counters::restore(&mut self.plane, &mut self.ports, counted);
        self.dropping.skip_counted(&self.plane, &self.ports, self.inventory.objects());
    }

    /// Takes over the offloaded flows once the old process no longer maintains them, and revokes
    /// those that this process would forward differently.
    pub fn adopt_flows(&mut self) -> Result<(), SwitchError> {
        Ok(self.plane.update_offload(&mut self.ports, false)?)
    }

    /// Completes a hot restart after the old process has exited.
    pub fn complete_hot_restart(&mut self) -> Result<(), SwitchError> {
        self.ports.complete_hot_restart(&mut self.plane)?;
        self.parents.apply(self.inventory.objects(), &self.plane, &self.ports, true);
        self.update_isolation();
        self.plane.update_offload_ports(&mut self.ports, false)?;
        self.ports.open();
        Ok(())
    }
}
