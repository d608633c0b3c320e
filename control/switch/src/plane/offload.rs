//! Flow offload on the control thread: attaches the tc programs to the ports that can have them,
//! tells the workers which those are, and runs the sweeper.

pub(super) mod card;
mod transit;
pub(super) mod vxlan;

use std::cell::{Ref, RefCell};
use std::os::fd::AsFd;
use std::sync::Arc;

use config::{OUTSIDE, Outside};
use dataplane::counters::PortCounters;
use dataplane::device::netlink::{Link, Netlink};
use dataplane::flows::{self, DeviceId, Hook, Programs};
use dataplane::memory::{Arena, Geometry};
use dataplane::port::tap::device as tap_device;
use dataplane::time::Nanos;
use dataplane::worker::WorkerError;
use model::Model;
use pipelines::context::state::WorkerState;
use pipelines::offload::{self, Devices, Installer, Prober, Sweeper};
use pipelines::tables::Tables;

use super::frame_match::FrameMatch;
use super::io_backend::BackendReason;
use super::port::{Device, Owner, Port};
use super::port_spec::PortSpec;
use super::private_netns::PortResourcesError;
use super::{IoBackend, Plane, PlaneError, Ports, monotonic};

/// The state of offload, once a port has a program.
pub(super) struct Offload {
    sweeper: RefCell<Sweeper>,
    /// Present while the underlay has a VXLAN device.
    lost_misses: RefCell<Option<vxlan::LostMisses>>,
    /// Whether the transit veth is ready; `None` if that has to be found out.
    has_transit: Option<bool>,
}

/// A port's part in offload.
#[derive(Debug, Default)]
pub(super) struct PortOffload {
    /// Which [serving](Port::served) of the port the program was attached for, and its device. That
    /// is `None` if the kernel refused, or an underlay has no VXLAN device.
    attached: Option<(u32, Option<DeviceId>)>,
    /// It is among the port's counters.
    counters: Option<Arc<PortCounters>>,
}

/// Why a device gets no program.
#[derive(Debug, thiserror::Error)]
pub(super) enum AttachError {
    #[error(transparent)]
    Program(#[from] flows::Error),
    #[error(transparent)]
    Namespace(#[from] PortResourcesError),
    #[error(transparent)]
    Netns(#[from] dataplane::device::netns::Error),
    #[error(transparent)]
    Netlink(#[from] dataplane::device::netlink::Error),
    #[error(transparent)]
    Tap(#[from] tap_device::TapError),
    #[error(transparent)]
    Io(#[from] std::io::Error),
    #[error(transparent)]
    Worker(#[from] WorkerError),
    #[error("the device is gone")]
    Gone,
}

impl PortOffload {
    /// Has the program attached again.
    pub(super) fn reset(&mut self) {
        self.attached = None;
    }
}

impl Plane {
    /// Has the underlay use a VXLAN device from the first endpoint that can profit. If sockets have
    /// the port by then, the underlay is opened again, which loses what arrives meanwhile. A hot
    /// restart keeps them.
    ///
    /// # Errors
    ///
    /// [`WorkerError`] when a worker is gone.
    pub fn prepare_tunnels(&self, ports: &mut Ports, model: &Model) -> Result<(), WorkerError> {
        let programs = self.backstage.offload();
        if programs.has_tunnels.get() || !vxlan::is_wanted(model) {
            return Ok(());
        }
        programs.has_tunnels.set(true);
        let underlay = ports.ports.values_mut().find(|port| port.can_have_vxlan_device());
        if let Some(port) = underlay.filter(|_| !self.is_heir() && programs.load().is_some()) {
            port.rebind(self, "a VXLAN device takes its port, for flow offload")?;
            if port.served().is_none() {
                port.try_again(self)?;
            }
        }
        Ok(())
    }

    /// Attaches the program to a new veth's near end before that is up: a device drops what it sends
    /// while the kernel adds a qdisc. [`Plane::follow_ports`] repeats this, and reports a failure.
    pub(super) fn prepare_veth(&self, near: &Link) {
        if let Some(programs) = self.backstage.offload().loaded() {
            let _ = self.attach_to_veth(programs, near);
        }
    }

    fn attach_to_veth(&self, programs: &Programs, near: &Link) -> Result<(), AttachError> {
        let mut netlink = self.backstage.netns()?.run(Netlink::open)??;
        Ok(programs.attach(&mut netlink, near.index, Hook::Veth)?)
    }

    /// Offloads the flows of the ports as they are now, and revokes those of all others.
    /// `has_link_events` says that devices of the host have changed.
    ///
    /// # Errors
    ///
    /// [`PlaneError`] when a worker is gone, or there is no memory for probes.
    pub fn follow_ports(
        &mut self,
        ports: &mut Ports,
        has_link_events: bool,
    ) -> Result<(), PlaneError> {
        // The old process of a hot restart still sweeps.
        if self.is_heir() {
            return Ok(());
        }
        let Some(programs) = self.backstage.offload().loaded() else { return Ok(()) };
        let (programs, is_first) = (Arc::clone(programs), self.offload.is_none());
        let mut offload = match self.offload.take() {
            Some(offload) => offload,
            None => self.start_offload(&programs)?,
        };
        offload.has_transit.take_if(|is_ready| *is_ready && has_link_events);
        let devices = self.attach_programs(&programs, ports, &mut offload.has_transit);
        let is_same = offload.sweeper.get_mut().devices().rows() == devices;
        let is_tunnel =
            |own: &offload::Device| ports.port(own.port).and_then(Port::hook) == Some(Hook::Tunnel);
        let tunnel = devices.iter().find(|own| is_tunnel(own));
        if !is_same {
            let open = |own: &offload::Device| {
                vxlan::LostMisses::open(&self.backstage, Arc::clone(&own.counters)).ok()
            };
            *offload.lost_misses.get_mut() = tunnel.and_then(open);
        }
        if tunnel.is_some() {
            self.count_peers(offload.sweeper.get_mut());
        } else if is_first {
            vxlan::remove(&self.backstage);
        }
        let sweeper = self.offload.insert(offload).sweeper.get_mut();
        if is_same && !is_first {
            return Ok(());
        }
        let devices = Arc::new(
            Devices::new(devices).with_checksum_validation(programs.validates_checksums()),
        );
        sweeper.set_devices(Arc::clone(&devices));
        if is_first {
            self.with_sweeper(Sweeper::restore_connections);
        }
        for worker in &self.workers {
            let devices = Arc::clone(&devices);
            worker.ask(move |worker| {
                let installer = worker.engine().pipeline().installer();
                installer.iter_mut().for_each(|own| own.set_devices(Arc::clone(&devices)));
            })?;
        }
        self.revalidate_flows();
        let parents = devices.rows().iter().filter_map(|own| own.id.parent_index());
        card::release_others(self.backstage.offload(), &Vec::from_iter(parents));
        Ok(())
    }

    /// Brings counters and conntrack up to date with the offloaded packets, and expires flows.
    pub fn sweep_flows(&self) {
        if let Some(Offload { sweeper, lost_misses, .. }) = &self.offload {
            lost_misses.borrow_mut().iter_mut().for_each(vxlan::LostMisses::count);
            sweeper.borrow_mut().sweep(&self.tables(), self.now(), Nanos::from(monotonic()));
        }
    }

    /// What keeps the offloaded flows, if any port can have some.
    pub fn offloaded(&self) -> Option<Ref<'_, Sweeper>> {
        self.offload.as_ref().map(|offload| offload.sweeper.borrow())
    }

    /// Revokes the flows that the tables in force decide differently.
    pub(super) fn revalidate_flows(&self) {
        self.with_sweeper(|sweeper, tables, now| {
            sweeper.revalidate(tables, now, monotonic().into())
        });
    }

    /// Calls the sweeper, if there is one, with the tables in force and the workers' time.
    pub(super) fn with_sweeper(&self, work: impl FnOnce(&mut Sweeper, &Tables, Nanos)) {
        if let Some(Offload { sweeper, .. }) = &self.offload {
            work(&mut sweeper.borrow_mut(), &self.tables(), self.now());
        }
    }

    fn start_offload(&mut self, programs: &Programs) -> Result<Offload, PlaneError> {
        let owners = u16::try_from(self.workers.len() + 1).unwrap_or(u16::MAX);
        let pools = Arena::create(Geometry { owners, small: 1, runs: 1 })?;
        let mut probers: Vec<_> = pools.into_iter().map(Prober::new).collect();
        let [connections, flows] = self.conntrack.current();
        let state = WorkerState { connections, flows, ..WorkerState::new(Arc::clone(&self.fdb)) };
        self.balancing.push(Arc::clone(&state.balancing));
        let sweeper = Sweeper::new(Arc::clone(programs.table()), probers.remove(0), state);
        for (worker, prober) in self.workers.iter().zip(probers) {
            let installer = Box::new(Installer::new(Arc::clone(programs.table()), prober));
            worker.ask(move |worker| *worker.engine().pipeline().installer() = Some(installer))?;
        }
        Ok(Offload {
            sweeper: RefCell::new(sweeper),
            lost_misses: RefCell::default(),
            has_transit: None,
        })
    }

    /// Gives each peer counters for its offloaded packets.
    fn count_peers(&mut self, sweeper: &mut Sweeper) {
        let own = sweeper.peer_counters();
        own.retain(|peer, counters| {
            self.tunnels
                .get(peer)
                .is_some_and(|all| all.iter().any(|one| Arc::ptr_eq(one, counters)))
        });
        for (peer, all) in &mut self.tunnels {
            own.entry(*peer).or_insert_with(|| Arc::clone(all.push_mut(Arc::default())));
        }
    }

    /// Attaches the programs that are missing, and returns the devices that have one.
    fn attach_programs(
        &self,
        programs: &Programs,
        ports: &mut Ports,
        has_transit: &mut Option<bool>,
    ) -> Vec<offload::Device> {
        let (tables, mut devices) = (self.tables(), Vec::new());
        for (&id, port) in &mut ports.ports {
            let Some((hook, served)) = port.hook().zip(port.served()) else { continue };
            let mut has_transit =
                || *has_transit.get_or_insert_with(|| transit::prepare(&self.backstage, programs));
            if matches!(hook, Hook::HostLink | Hook::Parent) && !has_transit() {
                continue;
            }
            if port.offload.attached.is_none_or(|(known, _)| known != served) {
                let attached = port.attach_program(self, programs, hook).inspect_err(|error| {
                    tracing::warn!(port = port.name(), %error, "workers forward all its flows");
                });
                port.offload.attached = Some((served, attached.ok().flatten()));
            }
            let Some((_, Some(device))) = port.offload.attached else { continue };
            let counters = port
                .offload
                .counters
                .get_or_insert_with(|| port.counters.push_mut(Arc::default()).clone());
            let (counters, generation) = (Arc::clone(counters), tables.port(id).generation);
            let is_open = !port.needs_workers();
            devices.push(offload::Device { port: id, generation, id: device, is_open, counters });
        }
        devices
    }
}

impl Port {
    /// The program that the port's device can have.
    fn hook(&self) -> Option<Hook> {
        match (&self.device, &self.spec) {
            (
                Device::Driven { drive: IoBackend::Packet(_), .. },
                PortSpec::Veth(..) | PortSpec::Handover(..),
            ) => Some(Hook::Veth),
            (Device::Driven { drive: IoBackend::Packet(_), .. }, PortSpec::Parent { .. }) => {
                Some(Hook::Parent)
            }
            (Device::Driven { drive, .. }, _) if drive.has_kernel_vxlan() => Some(Hook::Tunnel),
            (Device::Tap { .. }, _)
                if self.name() == OUTSIDE || Outside::is_host_port(self.name()) =>
            {
                Some(Hook::HostLink)
            }
            _ => None,
        }
    }

    /// Whether it is an underlay on UDP sockets, or on AF_XDP that `auto` has chosen for its tunnels alone.
    fn can_have_vxlan_device(&self) -> bool {
        let Some(frame_match @ FrameMatch::Tunnels(..)) = self.spec.frame_match() else {
            return false;
        };
        self.driven().is_some_and(|drive| {
            drive.has_kernel_vxlan()
                || *drive.why() == BackendReason::Hardware && !frame_match.sends_for_clients()
        })
    }

    /// Whether it is an underlay whose VXLAN device has been deleted.
    pub(super) fn has_lost_vxlan_device(&self, plane: &Plane) -> bool {
        let PortSpec::Underlay { tunnels, .. } = &self.spec else { return false };
        matches!(self.offload.attached, Some((_, Some(_))))
            && !vxlan::has_vxlan_device(plane.backstage.offload().owner(), tunnels.port)
    }

    /// Whether it is rate-limited or mirrored, or a parent whose driver would get packets above its MTU.
    fn needs_workers(&self) -> bool {
        self.aim.is_some()
            || match &self.owner {
                Owner::Endpoint(own) => {
                    own.spec.limits.egress.is_some() || own.spec.limits.ingress.is_some()
                }
                Owner::Uplink(_) => self.narrow.is_some(),
                Owner::Underlay(_) => false,
            }
    }

    fn attach_program(
        &self,
        plane: &Plane,
        programs: &Programs,
        hook: Hook,
    ) -> Result<Option<DeviceId>, AttachError> {
        if let PortSpec::Underlay { tunnels, .. } = &self.spec {
            return vxlan::attach(&plane.backstage, programs, tunnels.local());
        }
        match &self.device {
            Device::Driven { link, .. } if hook == Hook::Parent => {
                card::attach_parent(plane, programs, (self.id(), link))
            }
            Device::Driven { link, .. } => {
                plane.attach_to_veth(programs, link)?;
                Ok(Some(DeviceId::private(link.index)))
            }
            Device::Tap { carrier, .. } => {
                let name = tap_device::name(carrier.as_fd()).ok_or(AttachError::Gone)?;
                let mut netlink = Netlink::open()?;
                let index = netlink.link(&name)?.ok_or(AttachError::Gone)?.index;
                programs.attach(&mut netlink, index, hook)?;
                Ok(Some(DeviceId::on_host(index)))
            }
            Device::Memory(_) | Device::Waiting { .. } => Err(AttachError::Gone),
        }
    }
}
