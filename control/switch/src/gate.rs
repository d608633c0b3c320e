//! The switch's part of the readiness gate: a process that lacks state holds or drops a packet, but
//! never rejects it.

use std::collections::BTreeSet;

use crate::{Switch, SwitchError, compile};

impl Switch {
    /// Leaves packets in the ports' queues until [`Switch::open_gate`], instead of until the first
    /// plan is applied. Call it before that.
    pub fn close_gate(&mut self) {
        self.plane.close_gate();
    }

    /// Lets the workers receive packets. Then it does what they can forward without: it takes over
    /// flow offload, stores new queues, and waits for the DNS listeners.
    pub fn open_gate(&mut self) -> Result<(), SwitchError> {
        self.plane.recover_offloaded_connections(&self.ports);
        self.plane.recover_acl_flows(&self.ports);
        let incomplete_vnis = self.peers.paths.incomplete_vnis.clone();
        self.recover_service_connections(|vni| {
            vni.is_none_or(|vni| !incomplete_vnis.contains(&vni))
        });
        self.plane.open_gate()?;
        self.plane.update_offload_ports(&mut self.ports, false)?;
        self.ports.store_queues(&self.plane);
        self.plane.dns_server().wait_for_listeners();
        Ok(())
    }

    /// Leaves the previous process's rules in the host's kernel until
    /// [`Switch::replace_host_rules`]. They have the published ports of other hosts' services, at
    /// which the kernel would refuse connections if the rules were replaced before those services
    /// are known.
    pub fn keep_host_rules(&mut self) {
        // The rules of version 0.1.0 have no published ports, and do not suit this version's
        // egress.
        self.host_network.keeps_previous_rules = self.host_network.host.has_record();
    }

    /// Ends [`Switch::keep_host_rules`], if that is in effect.
    pub fn replace_host_rules(&mut self) {
        if std::mem::take(&mut self.host_network.keeps_previous_rules) {
            self.host_updater().apply();
        }
    }

    /// Sets the VNIs of the networks in which endpoints and services of other hosts may still be
    /// unknown. There, the pipeline drops what it would reject, and DNS holds queries for unknown
    /// names.
    pub fn set_incomplete_networks(&mut self, vnis: BTreeSet<u32>) -> Result<(), SwitchError> {
        self.plane.dns_server().set_incomplete_networks(vnis.clone());
        let has_new_fences =
            vnis.is_empty() && self.plane.fences.end_recovery(self.inventory.objects());
        if self.peers.paths.incomplete_vnis == vnis && !has_new_fences {
            return Ok(());
        }
        let completed_vnis = &self.peers.paths.incomplete_vnis - &vnis;
        self.recover_service_connections(|vni| {
            vni.is_some_and(|vni| completed_vnis.contains(&vni))
        });
        self.peers.paths.incomplete_vnis = vnis;
        let mut tables = (*self.plane.tables()).clone();
        compile::mark_incomplete(&mut tables, self.inventory.objects(), &self.peers.paths);
        Ok(self.plane.publish(tables)?)
    }

    /// Recovers the connections to services in the networks that `is_selected` accepts by their
    /// VNIs.
    fn recover_service_connections(&mut self, is_selected: impl Fn(Option<u32>) -> bool) {
        for network in self.inventory.objects().networks.values() {
            if is_selected(network.vni.map(|vni| vni.to_u32())) {
                self.plane.recover_service_connections(&self.ports, network.id);
            }
        }
    }
}
