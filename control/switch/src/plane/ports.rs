//! The set of all ports (endpoints, uplinks, underlay): adds, changes and removes them for the switch.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use dataplane::counters::PortCounters;
use dataplane::ids::PortId;
use dataplane::worker::WorkerError;
use model::device_location::DeviceLocation;
use model::{Endpoint, Model, Network, Underlay, Uplink};

use super::derive_spec::{endpoint_spec, parent, transport, underlay_spec};
use super::port::{Owner, Port};
use super::port_spec::PortSpec;
use super::reserved::{PortReservations, PublishedPort};
use super::{CountersByWorker, Plane, engine_device};

/// The ports that there are, by number.
#[derive(Default)]
pub struct Ports {
    pub(super) ports: BTreeMap<PortId, Port>,
    /// Devices without a port that could not be removed yet.
    orphans: Vec<DeviceLocation>,
    pub(crate) reserved: PortReservations,
    /// The published ports that AF_XDP takes, where it drives the underlay. A change applies from
    /// the next change of the underlay on.
    pub(crate) bypassed: BTreeSet<PublishedPort>,
}

impl Ports {
    /// Every port, by number.
    pub fn iter(&self) -> impl Iterator<Item = (&PortId, &Port)> + Clone {
        self.ports.iter()
    }

    /// One endpoint's port.
    pub fn port(&self, port: PortId) -> Option<&Port> {
        self.ports.get(&port)
    }

    /// What one port has counted.
    pub(super) fn counters(&mut self, port: PortId) -> Option<&mut CountersByWorker> {
        self.ports.get_mut(&port).map(|port| &mut port.counters)
    }

    /// Serves an endpoint: opens its device and puts a queue of it on every worker. The carrier
    /// stays off until [`Ports::raise`]. A container that is not there yet is waited for.
    ///
    /// # Errors
    ///
    /// [`WorkerError`] when a worker is gone; a device that can't be had is noted in the port.
    pub fn attach(
        &mut self,
        plane: &Plane,
        instance: &str,
        endpoint: &Arc<Endpoint>,
        network: &Network,
    ) -> Result<(), WorkerError> {
        let spec = endpoint_spec(instance, endpoint, network);
        let adopted = spec.site();
        self.orphans.retain(|orphan| Some(orphan) != adopted.as_ref());
        self.add(plane, Owner::Endpoint(Arc::clone(endpoint)), spec)
    }

    /// Plugs networks into a device: opens it and puts a queue of it on every worker. One that is
    /// not there yet is waited for.
    ///
    /// # Errors
    ///
    /// [`WorkerError`] when a worker is gone; a device that can't be had is noted in the port.
    pub fn plug(
        &mut self,
        plane: &Plane,
        uplink: &Arc<Uplink>,
        model: &Model,
    ) -> Result<(), WorkerError> {
        self.add(plane, Owner::Uplink(Arc::clone(uplink)), parent(uplink, model))
    }

    /// Opens the way to other hosts. A device that is not there yet is waited for.
    ///
    /// # Errors
    ///
    /// [`WorkerError`] when a worker is gone; what can't be had is noted in the port.
    pub fn lay(
        &mut self,
        plane: &Plane,
        underlay: &Arc<Underlay>,
        model: &Model,
    ) -> Result<(), WorkerError> {
        let spec = self.reserve(underlay_spec(underlay, model));
        self.add(plane, Owner::Underlay(Arc::clone(underlay)), spec)
    }

    /// Changes the way to other hosts, or which networks use it: without a pause, unless it is to
    /// be another one.
    ///
    /// # Errors
    ///
    /// [`WorkerError`] when a worker is gone.
    pub fn relay(
        &mut self,
        plane: &Plane,
        underlay: &Arc<Underlay>,
        model: &Model,
    ) -> Result<(), WorkerError> {
        let spec = self.reserve(underlay_spec(underlay, model));
        self.alter(plane, Owner::Underlay(Arc::clone(underlay)), spec)
    }

    /// Adds the ports that AF_XDP takes from the host.
    fn reserve(&self, mut spec: PortSpec) -> PortSpec {
        if let PortSpec::Underlay { tunnels, .. } = &mut spec {
            let port = |&(protocol, port): &PublishedPort| (transport(protocol), port);
            tunnels.published = self.bypassed.iter().map(port).collect();
        }
        spec
    }

    /// Lets the proxy serve new published ports. The tables and the DNAT rules have to be in place.
    pub fn open(&mut self) {
        self.reserved.open();
    }

    /// The program of the host that has a port of this protocol that is published, and keeps it.
    pub fn program_at(&self, protocol: u8, port: u16) -> Option<&str> {
        self.reserved.owner((protocol, port))
    }

    fn add(&mut self, plane: &Plane, owner: Owner, spec: PortSpec) -> Result<(), WorkerError> {
        let id = owner.id();
        let mut port = Port::new(plane, owner, spec);
        port.serve(plane)?;
        self.ports.insert(id, port);
        Ok(())
    }

    /// Changes an uplink, or what is behind it; without a pause, unless it is to be driven
    /// otherwise.
    ///
    /// # Errors
    ///
    /// [`WorkerError`] when a worker is gone.
    pub fn replug(
        &mut self,
        plane: &Plane,
        uplink: &Arc<Uplink>,
        model: &Model,
    ) -> Result<(), WorkerError> {
        self.alter(plane, Owner::Uplink(Arc::clone(uplink)), parent(uplink, model))
    }

    fn alter(&mut self, plane: &Plane, owner: Owner, spec: PortSpec) -> Result<(), WorkerError> {
        let Some(port) = self.ports.get_mut(&owner.id()) else { return Ok(()) };
        port.owner = owner;
        port.restrain(plane)?;
        port.change(plane, spec)
    }

    /// Tells endpoints' devices that they are served. All must let packets
    /// through before the first asks for its neighbours again, so that these can answer.
    pub fn raise(&self, plane: &Plane, ports: &[PortId]) {
        let ports = || ports.iter().filter_map(|port| self.ports.get(port));
        ports().for_each(|port| port.raise(plane));
        ports().for_each(Port::wait_until_running);
        ports().for_each(Port::forget_neighbors);
    }

    /// Changes an endpoint that keeps its port and device.
    ///
    /// # Errors
    ///
    /// [`WorkerError`] when a worker is gone.
    pub fn change(
        &mut self,
        plane: &Plane,
        instance: &str,
        endpoint: &Arc<Endpoint>,
        network: &Network,
    ) -> Result<(), WorkerError> {
        let spec = endpoint_spec(instance, endpoint, network);
        self.alter(plane, Owner::Endpoint(Arc::clone(endpoint)), spec)
    }

    /// Stops serving an endpoint and removes its device, now or as soon as that can be done. One
    /// that heddle has not made stays. Nothing may refer to the port any more.
    ///
    /// # Errors
    ///
    /// [`WorkerError`] when a worker is gone.
    pub fn detach(&mut self, plane: &Plane, port: PortId) -> Result<(), WorkerError> {
        let Some(mut port) = self.ports.remove(&port) else { return Ok(()) };
        port.retire(plane)?;
        port.release(plane, "the port was removed");
        if let PortSpec::Handover(taken_to, wanted, _) = &port.spec
            && let Err(error) = engine_device::clear(taken_to.as_deref(), &wanted.alias)
        {
            tracing::warn!(port = port.name(), %error, "cannot remove the device");
        }
        if let Some(site) = port.spec.site() {
            self.clear(site);
        }
        Ok(())
    }

    /// Removes a device that has no port, now or as soon as that can be done.
    pub fn clear(&mut self, site: DeviceLocation) {
        if let Err(error) = super::device::remove_at(&site) {
            let (netns, name) = (site.netns.display(), &site.name);
            tracing::warn!(%netns, name, %error, "cannot remove the device");
            self.orphans.push(site);
        }
    }

    /// Whether a device without a port is still to be removed.
    pub fn is_orphan(&self, site: &DeviceLocation) -> bool {
        self.orphans.contains(site)
    }

    /// Takes up what the heddle before this one had for itself, now that it has ended.
    ///
    /// # Errors
    ///
    /// [`WorkerError`] when a worker is gone.
    pub fn settle_in(&mut self, plane: &mut Plane) -> Result<(), WorkerError> {
        let Some(heritage) = plane.settle_in()? else { return Ok(()) };
        self.reserved.settle_in();
        self.ports.values_mut().try_for_each(|port| port.settle_in(plane, &heritage))
    }

    /// Records a peer whose route AF_XDP on the underlay cannot follow, with the reason, or that there is none.
    pub(crate) fn set_detour(&mut self, underlay: PortId, detour: Option<String>) {
        if let Some(port) = self.ports.get_mut(&underlay) {
            port.set_detour(detour);
        }
    }

    /// Has the underlay be driven as published ports need it now, once it is known by which frames packets leave. Answers
    /// whether that was to be done.
    ///
    /// # Errors
    ///
    /// [`WorkerError`] when a worker is gone.
    pub fn take_in_published(
        &mut self,
        plane: &Plane,
        underlay: PortId,
    ) -> Result<bool, WorkerError> {
        let port = self.ports.get_mut(&underlay).filter(|port| port.is_behind());
        let Some(port) = port else { return Ok(false) };
        port.take_in_published(plane)?;
        port.take_in_esp(plane)?;
        Ok(true)
    }

    /// Looks after containers and devices that came, went, or were replaced by others of the same
    /// name. Answers whether anything was heard of the host's own devices.
    ///
    /// # Errors
    ///
    /// [`WorkerError`] when a worker is gone.
    pub fn look_after(&mut self, plane: &Plane) -> Result<bool, WorkerError> {
        self.orphans.retain(|site| super::device::remove_at(site).is_err());
        let heard = plane.backstage().listen();
        self.ports.values_mut().try_for_each(|port| port.look_after(plane, &heard))?;
        Ok(!heard.host.is_empty())
    }
}

/// Sums one counter over all workers.
pub fn sum(counters: &[Arc<PortCounters>], of: impl Fn(&PortCounters) -> u64) -> u64 {
    counters.iter().map(|counters| of(counters)).sum()
}
