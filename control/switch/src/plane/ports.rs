//! The set of all ports (endpoints, uplinks, underlay): adds, changes and removes them for the switch.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Instant;

use base::descriptors::{FdIndex, FdList};
use dataplane::counters::PortCounters;
use dataplane::ids::PortId;
use dataplane::worker::WorkerError;
use hostnet::Publication;
use model::device_location::DeviceLocation;
use model::{Endpoint, Model, Network, Underlay, Uplink};

use super::derive_spec::{endpoint_spec, parent, transport, underlay_spec};
use super::port::{Owner, Port};
use super::port_spec::PortSpec;
use super::reserved::{PortReservations, PublishedPort, Reservation};
use super::{CountersByWorker, Plane, engine_device};

/// The ports that there are, by number.
#[derive(Default)]
pub struct Ports {
    pub(super) ports: BTreeMap<PortId, Port>,
    /// Devices without a port that could not be removed yet.
    orphans: Vec<DeviceLocation>,
    reserved: PortReservations,
    /// The published ports that AF_XDP takes, where it drives the underlay.
    bypassed: BTreeSet<PublishedPort>,
}

impl Ports {
    /// None yet, but sockets at published ports that the heddle before this one has had.
    pub(super) fn with_doors(sockets: Vec<(Reservation, OwnedFd)>) -> Self {
        let mut ports = Self::default();
        ports.reserved.inherit(sockets);
        ports
    }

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
        let wish = endpoint_spec(instance, endpoint, network);
        let adopted = wish.site();
        self.orphans.retain(|orphan| Some(orphan) != adopted.as_ref());
        self.add(plane, Owner::Endpoint(Arc::clone(endpoint)), wish)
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
        let wish = self.reserve(underlay_spec(underlay, model));
        self.add(plane, Owner::Underlay(Arc::clone(underlay)), wish)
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
        let wish = self.reserve(underlay_spec(underlay, model));
        self.alter(plane, Owner::Underlay(Arc::clone(underlay)), wish)
    }

    /// Adds the ports that AF_XDP takes from the host.
    fn reserve(&self, mut wish: PortSpec) -> PortSpec {
        if let PortSpec::Underlay { tunnels, .. } = &mut wish {
            let port = |&(protocol, port): &PublishedPort| (transport(protocol), port);
            tunnels.published = self.bypassed.iter().map(port).collect();
        }
        wish
    }

    /// Names the published ports that Docker's swarm has too, for the next [`Ports::publish`].
    pub(crate) fn share_with_swarm(&mut self, ports: BTreeSet<PublishedPort>) {
        self.reserved.shared_with_swarm = ports;
    }

    /// Reserves the published ports.
    pub(crate) fn publish(&mut self, forwards: Vec<hostnet::Forward>) {
        self.reserved.hold(forwards);
    }

    /// Tries again to reserve those that programs had. Returns whether anything has changed.
    pub(crate) fn retry_published(&mut self, now: Instant) -> bool {
        self.reserved.retry(now)
    }

    /// The sockets of local programs at published ports.
    pub(crate) fn exempt(&self) -> Vec<(u8, SocketAddr)> {
        self.reserved.exempt()
    }

    /// The long ranges that the proxy serves at their first port.
    pub(crate) fn redirected(&self) -> Vec<Publication> {
        self.reserved.redirected()
    }

    /// The published ports that AF_XDP takes at the underlay's address, past the host's firewall. Only
    /// direct server return needs that.
    pub(crate) fn bypassable(&self, underlay: &Underlay) -> BTreeSet<PublishedPort> {
        self.reserved.held_everywhere().filter(|_| underlay.spec.direct_return).collect()
    }

    /// Those that it takes.
    pub(crate) fn bypassed(&self) -> &BTreeSet<PublishedPort> {
        &self.bypassed
    }

    /// Sets them, from the next change of the underlay on.
    pub(crate) fn bypass(&mut self, ports: BTreeSet<PublishedPort>) {
        self.bypassed = ports;
    }

    /// Lets the proxy serve new published ports. The tables and the DNAT rules have to be in place.
    pub fn open(&mut self) {
        self.reserved.open();
    }

    /// The program of the host that has a port of this protocol that is published, and keeps it.
    pub fn program_at(&self, protocol: u8, port: u16) -> Option<&str> {
        self.reserved.owner((protocol, port))
    }

    fn add(&mut self, plane: &Plane, owner: Owner, wish: PortSpec) -> Result<(), WorkerError> {
        let id = owner.id();
        let mut port = Port::new(plane, owner, wish);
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

    fn alter(&mut self, plane: &Plane, owner: Owner, wish: PortSpec) -> Result<(), WorkerError> {
        let Some(port) = self.ports.get_mut(&owner.id()) else { return Ok(()) };
        port.owner = owner;
        port.restrain(plane)?;
        port.change(plane, wish)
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
        let wish = endpoint_spec(instance, endpoint, network);
        self.alter(plane, Owner::Endpoint(Arc::clone(endpoint)), wish)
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
        if let PortSpec::Handover(taken_to, wanted, _) = &port.wish
            && let Err(error) = engine_device::clear(taken_to.as_deref(), &wanted.alias)
        {
            tracing::warn!(port = port.name(), %error, "cannot remove the device");
        }
        if let Some(site) = port.wish.site() {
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

    /// Copies of the sockets at published ports, for a successor.
    pub(super) fn doors(&self, files: &mut FdList) -> io::Result<Vec<(Reservation, FdIndex)>> {
        let copies = self.reserved.copies();
        copies.map(|copy| copy.map(|(door, socket)| (door, files.add(socket)))).collect()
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
