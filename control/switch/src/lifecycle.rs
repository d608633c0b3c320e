//! The start and the end of a process: the readiness gate, a hot restart, and the removal of
//! heddle's devices.
//!
//! Behind the gate, a process that lacks state holds or drops a packet, but never rejects it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use config::service::BackendTarget;
use config::{Configuration, OUTSIDE};
use dataplane::ids::PortId;
use model::device_location::DeviceLocation;
use netdev::netlink::Netlink;

use crate::liveness::Liveness;
use crate::nat_traversal::NegotiatedPath;
use crate::plane::{HOST_NETNS, SavedCounters, remove_forgotten, saved_counters};
use crate::services::StoredHealth;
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
        self.plane.retire_orphaned_service_flows();
        self.plane.recover_acl_flows(&self.ports);
        let incomplete_vnis = self.paths.incomplete_vnis.clone();
        self.recover_service_connections(|vni| {
            vni.is_none_or(|vni| !incomplete_vnis.contains(&vni))
        });
        self.plane.open_gate()?;
        self.plane.prepare_offload(&self.ports, self.inventory.objects());
        self.plane.update_offload_ports(&mut self.ports, false)?;
        self.ports.store_queues(&self.plane);
        self.plane.dns_server().wait_for_listeners();
        Ok(())
    }

    /// Sets the VNIs of the networks in which endpoints and services of other hosts may still be
    /// unknown. There, the pipeline drops what it would reject, and DNS holds queries for unknown
    /// names.
    pub fn set_incomplete_networks(&mut self, vnis: BTreeSet<u32>) -> Result<(), SwitchError> {
        self.plane.dns_server().set_incomplete_networks(vnis.clone());
        let has_new_fences =
            vnis.is_empty() && self.plane.fences.end_recovery(self.inventory.objects());
        if self.paths.incomplete_vnis == vnis && !has_new_fences {
            return Ok(());
        }
        let completed_vnis = &self.paths.incomplete_vnis - &vnis;
        self.recover_service_connections(|vni| {
            vni.is_some_and(|vni| completed_vnis.contains(&vni))
        });
        self.paths.incomplete_vnis = vnis;
        let mut tables = (*self.plane.tables()).clone();
        compile::mark_incomplete(&mut tables, self.inventory.objects(), &self.paths);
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

    /// Restores what an earlier process has observed. Call it before the first plan. Only a hot
    /// restart keeps the VIPs that were held.
    pub fn restore_lan_state(&mut self, state_dir: &Path) {
        let (parts, context) = self.split();
        let state = parts.lans.restore(state_dir, &context);
        if let Some(plan) = self.inventory.observe_lans(state) {
            self.inventory = plan.next;
        }
        self.inventory.set_inherited_health(self.services.inherited_health());
    }

    /// Loads what an earlier process knew about the health of backends, or takes `failing` from it
    /// in a hot restart. That applies from [`Switch::restore_lan_state`] until
    /// [`Switch::restore_failing_backends`].
    pub fn inherit_health(&mut self, state_dir: &Path, failing: &BTreeSet<(String, String)>) {
        let failing = self.plane.is_taking_over().then(|| failing.clone());
        self.services.stored = StoredHealth::load(state_dir, failing);
    }

    /// Takes the backends that were failing before a hot restart out of service, until a health
    /// check succeeds.
    pub fn restore_failing_backends(
        &mut self,
        failing: &BTreeSet<(String, String)>,
    ) -> Result<(), SwitchError> {
        self.services.stored.inherited = None;
        self.inventory.set_inherited_health(None);
        let services = failing.iter().map(|(service, _)| service.clone()).collect();
        let is_failing = |service: &str, backend: &BackendTarget| {
            failing.contains(&(service.to_owned(), backend.to_string())).then_some(true)
        };
        let plan = self.inventory.plan_health(&services, is_failing);
        self.apply_plan_if_any(plan)
    }

    /// Reapplies the host's rules and routes for egress and published ports.
    pub fn reapply_host_rules(&mut self) {
        self.host_network.keeps_previous_rules = false;
        self.update_host(|host| host.apply());
        self.host_network.reapply();
    }

    /// Leaves the previous process's rules in the host's kernel until
    /// [`Switch::replace_host_rules`]. They have the published ports of other hosts' services, at
    /// which the kernel would refuse connections if the rules were replaced before those services
    /// are known.
    pub fn keep_host_rules(&mut self) {
        self.host_network.keeps_previous_rules = true;
    }

    /// Ends [`Switch::keep_host_rules`], if that is in effect.
    pub fn replace_host_rules(&mut self) {
        if std::mem::take(&mut self.host_network.keeps_previous_rules) {
            self.update_host(|host| host.apply());
        }
    }

    /// Restores the path MTUs from the old process.
    pub fn restore_path_mtus(&mut self, mtus: &BTreeMap<u16, u16>) {
        for (peer, mtu) in mtus.iter() {
            self.paths.set_mtu(PortId(*peer), *mtu);
        }
    }

    /// Restores the negotiated paths from the old process, before the first plan.
    pub fn restore_paths(&mut self, paths: BTreeMap<u16, NegotiatedPath>) {
        for (peer, path) in paths {
            self.paths.restore_path(PortId(peer), path);
        }
    }

    /// Restores the peers' liveness from the old process. Call it once they have their SAs.
    pub fn import_liveness(&mut self, saved: &BTreeMap<u16, Liveness>) {
        let (parts, context) = self.split();
        for peer in context.model().peers.values() {
            *context.paths.liveness_mut(peer.id) =
                saved.get(&peer.id.0).copied().unwrap_or_default();
        }
        parts.tunnels.list_avoided(&context);
    }

    /// Discards the inherited paths of the peers that no longer negotiate keys.
    pub fn retain_paths(&mut self, peers: &[keys::Peer]) {
        let mut ports = self.paths.negotiated_paths().clone();
        for peer in peers {
            ports.remove(&peer.id.port);
        }
        for port in ports.into_keys() {
            self.paths.set_path(port, None);
        }
    }

    /// Stores the static SAs' sequence numbers for the next boot. The workers must stay paused.
    pub fn store_static_sas(&mut self) {
        self.tunnels.static_sas.close();
    }

    /// The counters of all ports.
    pub fn export_counters(&self) -> SavedCounters {
        saved_counters::save(&self.plane, &self.ports)
    }

    /// Adds the old process's counters to those of the ports.
    pub fn import_counters(&mut self, counted: &SavedCounters) {
        saved_counters::restore(&mut self.plane, &mut self.ports, counted);
        self.lans.dropping.skip_counted(&self.plane, &self.ports, self.inventory.objects());
    }

    /// Takes over the offloaded flows once the old process no longer maintains them, and revokes
    /// those that this process would forward differently.
    pub fn adopt_flows(&mut self) -> Result<(), SwitchError> {
        Ok(self.plane.update_offload(&mut self.ports, false)?)
    }

    /// Completes a hot restart after the old process has exited.
    pub fn complete_hot_restart(&mut self) -> Result<(), SwitchError> {
        self.ports.complete_hot_restart(&mut self.plane)?;
        let (parts, context) = self.split();
        parts.devices.complete_hot_restart(&context);
        self.plane.update_offload_ports(&mut self.ports, false)?;
        self.ports.open();
        Ok(())
    }

    /// Removes all of heddle's devices and its state in the kernel, and restores the host's devices.
    pub fn remove_devices(&mut self) -> Result<(), SwitchError> {
        self.host_network.close();
        self.ports.reservations.set_forwards(Vec::new());
        let (parts, mut context) = self.split();
        parts.devices.remove_all(&mut context)?;
        parts.tunnels.close(&context);
        self.tunnels.static_sas.flush();
        self.plane.conntrack.tables.discard();
        if let Err(error) = self.plane.port_resources_mut().remove() {
            tracing::warn!(%error, "cannot remove heddle's private namespace");
        }
        Ok(())
    }

    /// Like [`Switch::remove_devices`], for what a process with the host settings of `config` has
    /// left. `devices` are those that its store lists. That process must not be running.
    pub fn remove_leftovers(
        config: &Configuration,
        devices: &[DeviceLocation],
    ) -> Result<(), SwitchError> {
        let mut switch = Self::launch(config, None)?;
        let shared_link_alias = format!("{}{OUTSIDE}", switch.process.alias_prefix);
        let shared_link = find_in_host(&shared_link_alias);
        let devices = Vec::from_iter(devices.iter().cloned().chain(shared_link));
        for device in devices.iter().filter(|device| device.alias == shared_link_alias) {
            switch.host_network.clear(device);
        }
        switch.ports.clear_all(devices);
        if let Err(error) = remove_forgotten(&switch.process.alias_prefix, |_| false) {
            tracing::warn!(%error, "cannot remove heddle's devices");
        }
        if let Err(error) = switch.plane.port_resources_mut().sweep() {
            tracing::warn!(%error, "cannot remove heddle's XDP programs");
        }
        switch.remove_devices()
    }
}

/// Finds a device that a damaged store does not list.
fn find_in_host(alias: &str) -> Option<DeviceLocation> {
    let links = Netlink::open().and_then(|mut netlink| netlink.links()).ok()?;
    let link = links.into_iter().find(|link| link.alias.as_deref() == Some(alias))?;
    Some(DeviceLocation { netns: HOST_NETNS.into(), name: link.name, alias: alias.to_owned() })
}
