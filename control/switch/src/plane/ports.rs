//! The set of all ports (endpoints, uplinks, underlay): adds, changes and removes them for the
//! switch.

use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::thread::{self, JoinHandle};

use base::systemd::feed_watchdog;
use dataplane::counters::PortCounters;
use dataplane::ids::PortId;
use dataplane::worker::WorkerError;
use model::device_location::DeviceLocation;
use model::objects::{Endpoint, Model};
use model::{Underlay, Uplink};
use netdev::netlink::Events;

use super::attach_batch::attach_all;
use super::derive_spec::{parent_spec, spec_in, underlay_spec};
use super::device::{DeviceError, remove_devices};
use super::device_settings::DevicesInUse;
use super::io_backend::IoBackend;
use super::port::{Device, Port, PortOwner, UnderlayPort, readers};
use super::port_spec::PortSpec;
use super::reserved::{PortReservations, PublishedPort};
use super::session::PortSession;
use super::{Plane, carrier};

/// How many ports are removed together. Their descriptors are open twice meanwhile.
const REMOVAL_BATCH: usize = 256;
/// How many threads close the queues of one batch.
const CLOSING_THREADS: usize = 64;

/// All ports with a device, by port number.
#[derive(Default)]
pub struct Ports {
    pub(super) ports: BTreeMap<PortId, Port>,
    /// Leftover devices that belong to no port and whose removal has to be retried.
    orphan_devices: Vec<DeviceLocation>,
    /// The sessions of the guests that are between two ports, by name.
    moving_sessions: BTreeMap<String, Box<dyn PortSession>>,
    pub(crate) reservations: PortReservations,
    /// The published ports that AF_XDP redirects, if the underlay uses it. A change takes effect
    /// with the next update of the underlay.
    pub(crate) xdp_ports: BTreeSet<PublishedPort>,
}

impl Ports {
    /// Every port, by number.
    pub fn iter(&self) -> impl Iterator<Item = (&PortId, &Port)> + Clone {
        self.ports.iter()
    }

    /// The port with this number.
    pub fn port(&self, port: PortId) -> Option<&Port> {
        self.ports.get(&port)
    }

    /// Updates an endpoint's port, or adds it: opens its device and gives every worker a queue. The
    /// carrier stays off until [`Ports::raise_carriers`]. If the container does not exist yet, the
    /// port waits for it. A device error is not returned, but recorded in the port.
    pub(crate) fn put_endpoint(
        &mut self,
        plane: &Plane,
        instance: &str,
        model: &Model,
        endpoint: &Arc<Endpoint>,
    ) -> Result<(), WorkerError> {
        let Some(spec) = spec_in(instance, model, endpoint) else { return Ok(()) };
        let owner = PortOwner::Endpoint(Arc::clone(endpoint));
        if self.ports.contains_key(&endpoint.id) {
            self.update(plane, owner, spec)
        } else {
            self.add(plane, owner, spec)
        }
    }

    /// Makes [`Ports::put_endpoint`] leave the queues that it adopts from the descriptor store to
    /// [`Ports::finish_batch`].
    pub(crate) fn begin_batch(plane: &Plane) {
        plane.workers.batch.replace(Some(Vec::new()));
    }

    /// Gives the workers the queues of the batch, and closes the ports that they refuse.
    pub(crate) fn finish_batch(&mut self, plane: &Plane) -> Result<(), WorkerError> {
        let errors = attach_all(plane.workers(), plane.workers.batch.take().unwrap_or_default());
        errors.into_iter().try_for_each(|(id, error)| {
            self.ports.get_mut(&id).map_or(Ok(()), |port| port.close_on_error(plane, Err(error)))
        })
    }

    /// Adds an uplink's port: opens the parent device and gives every worker a queue. If the device
    /// does not exist yet, the port waits for it.
    /// A device error is not returned, but recorded in the port.
    pub fn add_uplink(
        &mut self,
        plane: &Plane,
        uplink: &Arc<Uplink>,
        model: &Model,
    ) -> Result<(), WorkerError> {
        self.add(plane, PortOwner::Uplink(Arc::clone(uplink)), parent_spec(uplink, model))
    }

    /// Adds the underlay's port. If the device does not exist yet, the port waits for it.
    /// A device error is not returned, but recorded in the port.
    pub fn add_underlay(
        &mut self,
        plane: &Plane,
        underlay: &Arc<Underlay>,
        model: &Model,
    ) -> Result<(), WorkerError> {
        let spec = underlay_spec(underlay, model, &self.xdp_ports);
        self.add(plane, PortOwner::Underlay(Arc::clone(underlay)), spec)
    }

    /// Updates the underlay's port. It is reopened only if its device, address, UDP port or I/O
    /// mode changes.
    pub fn update_underlay(
        &mut self,
        plane: &Plane,
        underlay: &Arc<Underlay>,
        model: &Model,
    ) -> Result<(), WorkerError> {
        let spec = underlay_spec(underlay, model, &self.xdp_ports);
        self.update(plane, PortOwner::Underlay(Arc::clone(underlay)), spec)
    }

    /// Lets the proxy accept clients on new published ports. The tables and DNAT rules must be in
    /// place.
    pub fn open(&mut self) {
        self.reservations.start_accepting();
    }

    /// The name of the local program that has bound a published port.
    pub fn program_at(&self, protocol: u8, port: u16) -> Option<&str> {
        self.reservations.owning_program((protocol, port))
    }

    pub(super) fn add(
        &mut self,
        plane: &Plane,
        owner: PortOwner,
        spec: PortSpec,
    ) -> Result<(), WorkerError> {
        let location = spec.location();
        self.orphan_devices.retain(|orphan| Some(orphan) != location.as_ref());
        let id = owner.id();
        let mut port = Port::new(plane, owner, spec);
        port.session.replace(self.moving_sessions.remove(port.name()));
        port.open(plane)?;
        self.ports.insert(id, port);
        Ok(())
    }

    /// Updates an uplink's port. It is reopened only if its I/O backend must change.
    pub fn update_uplink(
        &mut self,
        plane: &Plane,
        uplink: &Arc<Uplink>,
        model: &Model,
    ) -> Result<(), WorkerError> {
        self.update(plane, PortOwner::Uplink(Arc::clone(uplink)), parent_spec(uplink, model))
    }

    pub(super) fn update(
        &mut self,
        plane: &Plane,
        owner: PortOwner,
        spec: PortSpec,
    ) -> Result<(), WorkerError> {
        let Some(port) = self.ports.get_mut(&owner.id()) else { return Ok(()) };
        port.update_spec(plane, owner, spec)
    }

    /// Raises the carrier of these endpoints' devices.
    pub fn raise_carriers(&self, plane: &Plane, ports: &[PortId]) {
        // A device whose queues come from the descriptor store has kept its carrier, and its
        // neighbour requests have waited.
        let ports = ports.iter().filter_map(|port| self.ports.get(port));
        let ports: Vec<_> = ports.filter(|port| !port.is_stored()).collect();
        carrier::raise_carriers(&plane.resources, &ports);
    }

    /// Adds the queues that were opened or changed since the last call to systemd's descriptor
    /// store.
    pub(crate) fn store_queues(&mut self, plane: &Plane) {
        // Until a hot restart is complete, a device may still have the old process's configuration.
        if !plane.is_taking_over() && plane.resources.store.is_persistent() {
            for port in self.ports.values_mut() {
                port.store_queues(plane);
            }
        }
    }

    /// Serves the sessions that are readable. Returns whether there were any.
    pub(crate) fn serve_sessions(&self, plane: &Plane) -> Result<bool, WorkerError> {
        let ready = plane.session_sockets.ready_ports();
        for port in ready.iter().filter_map(|id| self.ports.get(id)) {
            port.serve_session(plane)?;
        }
        Ok(!ready.is_empty())
    }

    /// Counts a frame that a worker has punted from a port, and the control thread has refused.
    pub fn count_drop(&mut self, port: PortId, reason: dataplane::drops::Reason) {
        if let Some(port) = self.ports.get_mut(&port) {
            port.count_drops(reason, 1);
        }
    }

    /// Counts the frames that guests have not read. Call it about once a second.
    pub(crate) fn count_unread_frames(&mut self) {
        let mut netlink = None;
        for port in self.ports.values_mut() {
            port.count_unread_frames(&mut netlink);
        }
    }

    /// Adds readers to a veth whose worker is saturated.
    pub(crate) fn rebalance_readers(
        &mut self,
        plane: &Plane,
        model: &Model,
    ) -> Result<(), WorkerError> {
        // Until a hot restart is complete, the old process may resume with the sockets that it has.
        if plane.is_taking_over() {
            return Ok(());
        }
        readers::rebalance(self.ports.values_mut(), plane, model)
    }

    /// Restores the settings of the host's devices that no port needs any more.
    pub(crate) fn restore_unused_devices(&self, plane: &Plane) {
        let settings = &plane.resources.device_settings;
        // Until a hot restart is complete, the old process holds the XDP programs.
        if plane.is_taking_over() || settings.is_empty() {
            return;
        }
        let mut in_use = DevicesInUse::default();
        for port in self.ports.values() {
            port.list_devices(&mut in_use);
        }
        settings.restore_unused(&in_use);
    }

    /// Removes an endpoint's port without its TAP or socket, if `next` has the same guest or port of
    /// kind `host` in another network or VLAN: a hypervisor cannot open a replacement, and the host
    /// would lose what its own programs have configured.
    pub(crate) fn release_if_moving(
        &mut self,
        plane: &Plane,
        instance: &str,
        next: &Model,
        endpoint: &Endpoint,
    ) -> Result<(), WorkerError> {
        let name = &endpoint.spec.name;
        let successor =
            next.endpoints.get(name).filter(|new| new.spec.is_guest || new.spec.is_host());
        let next_key = successor.and_then(|new| spec_in(instance, next, new)?.queue_key());
        let is_moving =
            |_: &_, port: &mut Port| next_key.is_some() && port.spec.queue_key() == next_key;
        let moving = self.ports.extract_if(endpoint.id..=endpoint.id, is_moving).next();
        let Some((_, mut port)) = moving else { return Ok(()) };
        self.moving_sessions.extend(port.session.take().map(|session| (name.clone(), session)));
        port.release_queues(plane, "the port has moved")
    }

    /// Removes ports, and the devices that heddle has created for them. A failed removal is retried.
    /// The tables must no longer refer to the ports.
    ///
    /// The last close of a packet socket or a TAP's queue waits about 10 ms for an RCU grace period.
    /// So other threads close duplicates: those of many ports at the same time, and those of a
    /// container's port while its engine gets the answer.
    pub(crate) fn detach(&mut self, plane: &Plane, ports: &[PortId]) -> Result<(), WorkerError> {
        let is_bulk = ports.len() > 1;
        for batch in ports.chunks(REMOVAL_BATCH) {
            let (mut queues, mut devices) = (Vec::new(), Vec::new());
            for mut port in batch.iter().filter_map(|id| self.ports.remove(id)) {
                feed_watchdog();
                if closes_on_thread(&port, is_bulk) {
                    queues.extend(plane.workers.duplicate_fds(port.id()));
                }
                port.release_queues(plane, "the port was removed")?;
                if let PortSpec::Engine(device) = &port.spec
                    && let Err(error) = device.remove(&plane.resources)
                {
                    tracing::warn!(port = port.name(), %error, "cannot remove the device");
                }
                devices.extend(port.spec.location());
            }
            for thread in close_on_threads(queues).into_iter().filter(|_| is_bulk) {
                // Closing a descriptor does not panic.
                _ = thread.join();
            }
            self.clear_all(devices);
        }
        Ok(())
    }

    /// Removes a device that has no port. A failed removal is retried.
    pub fn clear(&mut self, device: DeviceLocation) {
        self.clear_all(vec![device]);
    }

    /// Like [`Ports::clear`], with one request for the devices of each namespace.
    pub fn clear_all(&mut self, devices: Vec<DeviceLocation>) {
        self.remove_or_keep(devices, |DeviceLocation { netns, name, .. }, error| {
            tracing::warn!(netns = %netns.display(), name, %error, "cannot remove the device");
        });
    }

    fn remove_or_keep(
        &mut self,
        mut devices: Vec<DeviceLocation>,
        report: impl Fn(&DeviceLocation, &DeviceError),
    ) {
        devices.sort_by(|a, b| a.netns.cmp(&b.netns));
        for devices in devices.chunk_by(|a, b| a.netns == b.netns) {
            feed_watchdog();
            let aliases = devices.iter().map(|device| &*device.alias).collect();
            if let Err(error) = remove_devices(&devices[0].netns, &aliases) {
                devices.iter().for_each(|device| report(device, &error));
                self.orphan_devices.extend_from_slice(devices);
            }
        }
    }

    /// Whether a device without a port is still to be removed.
    pub fn is_orphan(&self, location: &DeviceLocation) -> bool {
        self.orphan_devices.contains(location)
    }

    /// Completes a hot restart after the old process has exited.
    pub fn complete_hot_restart(&mut self, plane: &mut Plane) -> Result<(), WorkerError> {
        let Some(inherited) = plane.finish_takeover()? else { return Ok(()) };
        self.reservations.finish_takeover();
        self.ports.values_mut().try_for_each(|port| port.finish_takeover(plane, &inherited))
    }

    /// Tells the underlay's port about a peer that AF_XDP cannot reach; `None` if AF_XDP reaches
    /// all peers.
    pub(crate) fn set_xdp_unreachable_peer(&mut self, underlay: PortId, peer: Option<String>) {
        if let Some(port) = self.ports.get_mut(&underlay) {
            port.set_xdp_unreachable_peer(peer);
        }
    }

    /// Switches the underlay between UDP sockets and AF_XDP as published ports require. The tables
    /// must already have the next hops. Returns whether a switch was due.
    pub fn update_underlay_io(
        &mut self,
        plane: &Plane,
        underlay: PortId,
    ) -> Result<bool, WorkerError> {
        let port = self.ports.get_mut(&underlay).filter(|port| port.has_pending_io_change());
        let underlay = port.and_then(|port| UnderlayPort::of(port, plane));
        underlay.map_or(Ok(false), |mut underlay| underlay.update_sockets().map(|()| true))
    }

    /// Reconciles all ports with containers and devices that have appeared, disappeared or changed.
    /// Returns the events of the host's namespace, and the ports that it has opened. The caller
    /// raises their carriers and stores their queues.
    pub(crate) fn reconcile(
        &mut self,
        plane: &Plane,
    ) -> Result<(Events, Vec<PortId>), WorkerError> {
        let orphans = std::mem::take(&mut self.orphan_devices);
        self.remove_or_keep(orphans, |_, _| {});
        let events = plane.resources.poll_links();
        let mut opened = Vec::new();
        for port in self.ports.values_mut() {
            port.reconcile(plane, &events)?;
            if port.is_due(&events) {
                port.reopen(plane)?;
                opened.extend(port.open_generation().map(|_| port.id()));
            }
        }
        Ok((events.host_netns, opened))
    }
}

fn closes_on_thread(port: &Port, is_bulk: bool) -> bool {
    let has_packet_sockets = matches!(port.backend(), Some(IoBackend::Packet(_)));
    has_packet_sockets && (is_bulk || matches!(port.spec, PortSpec::Engine(_)))
        || is_bulk && matches!(port.device, Device::Tap { .. })
        || port.has_several_readers()
}

/// If a thread cannot be spawned, its share is closed here.
fn close_on_threads(mut queues: Vec<OwnedFd>) -> Vec<JoinHandle<()>> {
    let share = queues.len().div_ceil(CLOSING_THREADS);
    let mut threads = Vec::new();
    while !queues.is_empty() {
        let own = queues.split_off(queues.len().saturating_sub(share));
        threads.extend(thread::Builder::new().spawn(move || drop(own)));
    }
    threads
}

/// Sums one counter over all workers.
pub fn sum(counters: &[Arc<PortCounters>], counter: impl Fn(&PortCounters) -> u64) -> u64 {
    counters.iter().map(|counters| counter(counters)).sum()
}
