//! Flow offload on the control thread: attaches the tc programs to the ports that support them,
//! tells the workers which ports those are, and ages and revalidates the offloaded flows.

mod failures;
pub(super) mod parent;
mod port;
mod transit;
pub(super) mod vxlan;

use std::cell::RefCell;
use std::sync::Arc;

use dataplane::flows::{Hook, Programs};
use dataplane::memory::{Arena, Geometry};
use dataplane::time::Nanos;
use dataplane::worker::WorkerError;
use model::objects::Model;
use netdev::netlink::Link;
use pipelines::context::state::WorkerState;
use pipelines::offload::{self, Devices, Installer, Prober, Scope, Sweeper};
use pipelines::tables::Tables;

use super::host_device::HostDevice;
use super::port::Port;
use super::port_spec::PortSpec;
use super::private_netns::PortResources;
use super::virtual_ports::{VirtualPorts, share_counters};
use super::workers::Workers;
use super::{Plane, PlaneError, Ports, monotonic};

pub use failures::Unoffloaded;
pub(super) use port::PortOffload;

pub(super) struct FlowOffload {
    pub sweeper: RefCell<Sweeper>,
    /// Counts drops on the way from the kernel VXLAN device to the workers; `None` if the underlay
    /// has no such device.
    slow_path_drops: RefCell<Option<vxlan::SlowPathDrops>>,
    transit: TransitVeth,
    is_first_update: bool,
}

/// The veth that carries offloaded packets into the host's namespace.
#[derive(PartialEq)]
enum TransitVeth {
    Unchecked,
    /// Setting it up has failed with this error.
    Unavailable(String),
    /// It is set up, and its end in the host's namespace has this index.
    Ready(u32),
}

/// The parts of the data plane that are needed to attach the tc programs.
pub(super) struct OffloadContext<'a> {
    pub resources: &'a PortResources,
    pub programs: &'a Programs,
    pub workers: &'a Workers,
    pub tables: &'a Tables,
    pub has_big_tcp: bool,
}

/// An error in attaching a tc program. It is only reported, since workers then forward the port's
/// flows.
type AttachError = Box<dyn std::error::Error + Send + Sync>;

const DEVICE_GONE: &str = "the device is gone";

impl FlowOffload {
    /// Creates the [`Sweeper`], which revalidates flows by running the pipeline with `state`, and
    /// gives each worker a flow installer.
    pub(super) fn start(
        programs: &Programs,
        workers: &mut Workers,
        state: WorkerState,
    ) -> Result<Self, PlaneError> {
        let pool_count = u16::try_from(workers.handles.len() + 1).unwrap_or(u16::MAX);
        let pools = Arena::create(Geometry { owners: pool_count, small: 1, runs: 1 })?;
        let mut probers: Vec<_> = pools.into_iter().map(Prober::new).collect();
        workers.balance_counters.push(Arc::clone(&state.balancing));
        let sweeper = Sweeper::new(Arc::clone(programs.table()), probers.remove(0), state);
        for (worker, prober) in workers.handles.iter().zip(probers) {
            let installer = Box::new(Installer::new(Arc::clone(programs.table()), prober));
            worker.ask(move |worker| *worker.engine().pipeline().installer() = Some(installer))?;
        }
        Ok(Self {
            sweeper: RefCell::new(sweeper),
            slow_path_drops: RefCell::default(),
            transit: TransitVeth::Unchecked,
            is_first_update: true,
        })
    }

    pub(super) fn sweep(&self, tables: &Tables, now: Nanos) {
        self.sweeper.borrow_mut().sweep(tables, now, monotonic().into());
    }

    pub(super) fn admit_waiting(&self) {
        self.sweeper.borrow().admit_waiting();
    }

    /// Updates the underlay's drop counter, with a netlink query.
    pub(super) fn count_slow_path_drops(&self) {
        self.slow_path_drops.borrow_mut().iter_mut().for_each(vxlan::SlowPathDrops::poll);
    }

    /// Revokes the offloaded flows in `scope` whose forwarding decision differs under the new
    /// `tables`.
    pub(super) fn revalidate(&self, scope: &Scope, tables: &Tables, now: Nanos) {
        self.sweeper.borrow_mut().revalidate_in(scope, tables, now, monotonic().into());
    }

    /// Attaches the missing tc programs, and tells the [`Sweeper`] and the workers which devices
    /// have a program.
    pub(super) fn update(
        &mut self,
        context: &OffloadContext<'_>,
        ports: &mut Ports,
        tunnels: &mut VirtualPorts,
        transit_has_changed: bool,
    ) -> Result<(), WorkerError> {
        let OffloadContext { resources, programs, workers, tables, .. } = *context;
        let is_first = std::mem::take(&mut self.is_first_update);
        if transit_has_changed && !matches!(self.transit, TransitVeth::Unavailable(_)) {
            self.transit = TransitVeth::Unchecked;
        }
        let devices = self.attach_programs(context, ports);
        let sweeper = self.sweeper.get_mut();
        let is_unchanged = sweeper.devices().rows() == devices;
        let hook_of = |device: &offload::Device| ports.port(device.port).and_then(port::tc_hook);
        let tunnel = devices.iter().find(|device| hook_of(device) == Some(Hook::Tunnel));
        if !is_unchanged {
            let open_counter = |device: &offload::Device| {
                vxlan::SlowPathDrops::open(resources, Arc::clone(&device.counters)).ok()
            };
            *self.slow_path_drops.get_mut() = tunnel.and_then(open_counter);
        }
        if tunnel.is_some() {
            share_counters(tunnels, sweeper.peer_counters());
        } else if is_first {
            vxlan::remove(resources);
        }
        if is_unchanged && !is_first {
            return Ok(());
        }
        let validates_checksums = programs.validates_checksums();
        let devices = Arc::new(Devices::new(devices).with_checksum_validation(validates_checksums));
        let scope = Scope::between_devices(sweeper.devices(), &devices);
        sweeper.set_devices(Arc::clone(&devices));
        if is_first {
            sweeper.retire_templates();
        }
        for worker in &workers.handles {
            let devices = Arc::clone(&devices);
            worker.ask(move |worker| {
                if let Some(installer) = worker.engine().pipeline().installer() {
                    installer.set_devices(devices);
                }
            })?;
        }
        self.revalidate(&scope, tables, workers.now());
        let parents = devices.rows().iter().filter_map(|device| device.id.parent_index());
        parent::release_old_parents(resources.offload(), &Vec::from_iter(parents));
        Ok(())
    }

    /// Returns the devices that have a program.
    fn attach_programs(
        &mut self,
        context: &OffloadContext<'_>,
        ports: &mut Ports,
    ) -> Vec<offload::Device> {
        let attach_port = |port: &mut Port| {
            let hook = port::tc_hook(port)?;
            if !port.offload.is_attached() && port::has_no_flows(port, context.tables) {
                return None;
            }
            let needs_transit = matches!(hook, Hook::HostLink | Hook::Parent | Hook::Device);
            if needs_transit && self.transit == TransitVeth::Unchecked {
                let index = transit::ensure_veth(context.resources, context.programs);
                self.transit = index.map_or_else(TransitVeth::Unavailable, TransitVeth::Ready);
            }
            if needs_transit && matches!(self.transit, TransitVeth::Unavailable(_)) {
                return None;
            }
            port::attach(context, port, hook)
        };
        ports.ports.values_mut().filter_map(attach_port).collect()
    }
}

impl Plane {
    /// The index of the transit veth's end in the host's namespace, if it is in use.
    pub(crate) fn transit_index(&self) -> Option<u32> {
        let TransitVeth::Ready(index) = self.offload.as_ref()?.transit else { return None };
        Some(index)
    }

    /// Loads the programs once a device of the host with packet sockets can have flows: a port of
    /// kind `device`, or a parent that leads to external backends or to the host. Returns whether it
    /// has done so now.
    pub(crate) fn prepare_offload(&self, ports: &Ports, model: &Model) -> bool {
        let programs = self.resources.offload();
        let tables = self.tables.current();
        let has_backends = |device: &String| {
            let mut networks = model.networks.values();
            networks.any(|network| {
                network.spec.parent.as_ref().is_some_and(|parent| parent.device == *device)
                    && model.paths_in(network).next().is_some()
            })
        };
        let needs_programs = |port: &Port| match &port.spec {
            _ if port::tc_hook(port).is_none() => false,
            PortSpec::Host(HostDevice::Parent { name, prefers_offload, .. }) => {
                *prefers_offload || has_backends(name)
            }
            PortSpec::Host(HostDevice::Existing { .. }) => !port::has_no_flows(port, &tables),
            _ => false,
        };
        programs.loaded().is_none()
            && programs.unavailable_reason().is_none()
            && ports.ports.values().any(needs_programs)
            && programs.load().is_some()
    }

    /// Makes the underlay use a VXLAN device once an endpoint can benefit from it. If UDP sockets
    /// already have the port, the underlay is reopened, which loses packets briefly. A hot restart
    /// keeps the sockets.
    pub fn prepare_tunnels(&self, ports: &mut Ports, model: &Model) -> Result<(), WorkerError> {
        let programs = self.resources.offload();
        if programs.has_tunnels.get() || !vxlan::needs_device(model) {
            return Ok(());
        }
        programs.has_tunnels.set(true);
        let underlay = ports.ports.values_mut().find(|port| port::can_have_vxlan_device(port));
        if let Some(port) = underlay.filter(|_| !self.is_taking_over() && programs.load().is_some())
        {
            port.rebind(self, "a VXLAN device takes its port, for flow offload")?;
            if port.open_generation().is_none() {
                port.retry(self)?;
            }
        }
        Ok(())
    }
}

/// Attaches the tc program to heddle's end of a new veth while that end is still down: a device
/// drops outgoing packets while the kernel adds a qdisc. [`Plane::update_offload_ports`] repeats
/// this, and reports a failure.
pub(super) fn prepare_veth(resources: &PortResources, near: &Link) {
    if let Some(programs) = resources.offload().loaded() {
        let _ = attach_to_veth(resources, programs, near);
    }
}

fn attach_to_veth(
    resources: &PortResources,
    programs: &Programs,
    near: &Link,
) -> Result<(), AttachError> {
    let mut netlink = resources.netlink()?;
    Ok(programs.attach(&mut netlink, near.index, Hook::Veth)?)
}
