//! Clean-up of the endpoints and networks that Docker Engine was creating when it was killed. The
//! restarted engine has no record of them, and creates them again under other IDs.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use client::objects::{EndpointKind, Port, PortState};
use ipnet::IpNet;

use super::driver::{DEVICE_PREFIX, Driver, NAME_PREFIX, object_name};
use super::engine::{Engine, EngineError};
use super::engine_objects::NetworkEndpoints;
use super::error::Result;
use super::services::SyncError;
use super::state::Entry;

/// How long the engine may take to store an endpoint after `CreateEndpoint`.
const STORE_DELAY: Duration = Duration::from_secs(5);

impl Driver {
    /// Removes the endpoints that the engine does not list. It drops its record of one that it
    /// could not delete, as while heddle was down.
    pub(super) async fn remove_unlisted_endpoints(&self, engine: &Engine) -> Result<(), SyncError> {
        let suspects = self.unlisted_endpoints(engine).await?;
        if suspects.is_empty() {
            return Ok(());
        }
        tokio::time::sleep(STORE_DELAY).await;
        let unlisted = &suspects & &self.unlisted_endpoints(engine).await?;
        // One that is in a container belongs to a second engine.
        let is_orphan = |port: &&Port| {
            unlisted.contains(&port.name)
                && (port.state != PortState::Serving || is_unattached(port))
        };
        for Port { name, .. } in self.api().await.ports().await?.iter().filter(is_orphan) {
            match self.remove_endpoint(name).await {
                Ok(()) => tracing::info!(name, "removed an endpoint that Docker does not have"),
                Err(error) => {
                    tracing::warn!(name, %error, "cannot remove an orphaned Docker endpoint")
                }
            }
        }
        Ok(())
    }

    async fn unlisted_endpoints(&self, engine: &Engine) -> Result<BTreeSet<String>, SyncError> {
        let mut unlisted = BTreeSet::new();
        for network in self.state.network_names() {
            let ids = Vec::from_iter(
                self.state.owner(&network).into_iter().chain(self.state.docker_ids_using(&network)),
            );
            let mut names = self.api().await.network(&network).await?.unwrap_or_default().endpoints;
            names.retain(|name| name.starts_with(NAME_PREFIX) && !ids.is_empty());
            for id in &ids {
                match engine.get_json::<NetworkEndpoints>(&format!("/networks/{id}")).await {
                    Ok(listed) => names.retain(|name| {
                        listed
                            .containers
                            .values()
                            .all(|endpoint| object_name(&endpoint.id) != *name)
                    }),
                    // The network is a second engine's.
                    Err(EngineError::Rejected(_)) => names.clear(),
                    Err(error) => return Err(error.into()),
                }
            }
            unlisted.extend(names);
        }
        Ok(unlisted)
    }

    /// Schedules the removal of orphaned endpoints and networks, after Docker Engine has exited or
    /// restarted.
    pub(super) fn schedule_orphan_cleanup(&self) {
        self.creation_times.take();
        self.needs_orphan_cleanup.set(true);
        self.cleanup_wakeup.notify_one();
    }

    /// Removes the endpoints and networks that a previous Docker Engine left behind. It runs once
    /// after each restart of the engine.
    pub(super) async fn clean_up_once(&self) -> Result<()> {
        // Other requests wait here, so that their objects are not mistaken for orphans.
        let _guard = self.cleanup_lock.lock().await;
        if self.needs_orphan_cleanup.take() {
            self.remove_orphans().await.inspect_err(|_| self.needs_orphan_cleanup.set(true))?;
        }
        Ok(())
    }

    async fn remove_orphans(&self) -> Result<()> {
        self.pools.reservations.borrow_mut().clear();
        self.pools.pending_pools.borrow_mut().clear();
        let ports = self.api().await.ports().await?;
        // Endpoints on other networks may belong to a second engine on this host.
        let networks = self.state.network_names();
        let is_orphan = |port: &&Port| {
            port.name.starts_with(NAME_PREFIX)
                && is_unattached(port)
                && networks.contains(&port.network)
        };
        for Port { name, .. } in ports.iter().filter(is_orphan) {
            if let Err(error) = self.remove_endpoint(name).await {
                tracing::warn!(name, %error, "cannot remove an orphaned Docker endpoint");
            }
        }
        for network in self.state.unused_ipam_networks() {
            self.release_network(&network).await?;
        }
        self.update_direct_routing().await;
        Ok(())
    }

    /// Removes networks of previous engines that overlap the subnets of the network `new`. An
    /// engine never has overlapping networks, so these are orphans. A network with endpoints stays:
    /// it must belong to a second engine.
    pub(super) async fn remove_conflicting_networks(
        &self,
        new: &str,
        subnets: &[IpNet],
    ) -> Result<()> {
        for network in self.api().await.networks().await? {
            let name = network.name.as_str();
            let is_orphan =
                network.endpoints == Some(0) && subnets.iter().any(|net| network.overlaps(net));
            let owner =
                self.state.owner(name).filter(|id| id != new && self.is_from_previous_engine(id));
            if let Some(id) = owner.filter(|_| is_orphan)
                && self.api().await.delete_network(name).await.is_ok()
            {
                tracing::info!(
                    name,
                    "removed an orphaned Docker network with a conflicting subnet"
                );
                self.state.write(&id, None)?;
            }
        }
        Ok(())
    }

    /// Whether the network was created before Docker Engine last started. Only such a network can
    /// be an orphan.
    pub(super) fn is_from_previous_engine(&self, network: &str) -> bool {
        !self.created_networks.borrow().contains(network)
    }

    /// Recreates the missing state file entry of the Docker network `id`, which Docker does not
    /// announce again after it was killed. The heddle network is identified by the reservation for
    /// one of `addresses`.
    pub(super) fn restore_entry(&self, id: &str, addresses: &[IpNet]) -> Result<()> {
        let is_requested = |address: &IpAddr| addresses.iter().any(|net| net.addr() == *address);
        let reservations = self.pools.reservations.borrow();
        let mut reserved = reservations.keys().filter(|(_, address)| is_requested(address));
        if let (None, Some((name, _)), None) =
            (self.state.find(id), reserved.next(), reserved.next())
        {
            self.state.write(id, Some(Entry { name: name.clone(), ..Entry::default() }))?;
        }
        Ok(())
    }
}

/// Whether an endpoint is in no container: Docker renames the device while it is in one, and an
/// endpoint without a device is an address reservation.
pub(super) fn is_unattached(port: &Port) -> bool {
    let is_on_host = port.device.as_ref().is_some_and(|device| device.starts_with(DEVICE_PREFIX));
    port.kind == EndpointKind::Memory || port.state == PortState::Serving && is_on_host
}
