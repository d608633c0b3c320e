//! One port (endpoint, uplink or underlay): opens its device, attaches the queues to the workers,
//! and releases them.

use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use config::Io;
use dataplane::device::netlink::{self, Link, Netlink};
use dataplane::device::netns::{self, Identity, Netns};
use dataplane::device::xdp::InheritedPins;
use dataplane::engine::Placement;
use dataplane::ids::PortId;
use dataplane::offload::Capabilities;
use dataplane::port::limited::Limits;
use dataplane::port::memory::{FarEnd, Memory};
use dataplane::port::tap::{Tap, device as tap_device};
use dataplane::worker::WorkerError;
use model::{Endpoint, Underlay, Uplink};
use thiserror::Error;

use super::device::{self, DeviceError, Wanted};
use super::frame_match::{FrameMatch, MissingAddress};
use super::io_backend::{self, IoBackend, IoBackendError, OpenRequest};
use super::mirror::MirrorTarget;
use super::mtu_mismatch::MtuMismatch;
use super::offload::{PortOffload, vxlan};
use super::port_spec::PortSpec;
use super::xdp_stats::XskStats;
use super::{CountersByWorker, Plane, engine_device, limits, only_owner, tap, veth};

/// One port.
pub struct Port {
    /// Whose it is.
    pub owner: Owner,
    /// What it has counted.
    pub counters: CountersByWorker,
    /// How it is served.
    pub device: Device,
    /// What its device is too small for.
    pub narrow: Option<MtuMismatch>,
    /// How often it was served.
    times_served: u32,
    pub(super) wish: PortSpec,
    /// What its queues keep to, once there was something.
    pub(super) limits: Option<Arc<Limits>>,
    /// Where copies of its packets go.
    pub(super) aim: Option<MirrorTarget>,
    /// What happened at AF_XDP sockets that it has no more.
    pub(super) closed: Option<XskStats>,
    /// Of an underlay: a peer whose route AF_XDP cannot follow, with the reason.
    pub(super) detour: Option<String>,
    pub(super) offload: PortOffload,
}

/// Whose a port is.
#[derive(Debug, Clone)]
pub enum Owner {
    /// An endpoint's.
    Endpoint(Arc<Endpoint>),
    /// That of networks which are plugged into the same device.
    Uplink(Arc<Uplink>),
    /// That of the packets of all peers.
    Underlay(Arc<Underlay>),
}

impl Owner {
    /// The number of its port.
    pub fn id(&self) -> PortId {
        match self {
            Self::Endpoint(endpoint) => endpoint.id,
            Self::Uplink(uplink) => uplink.id,
            Self::Underlay(underlay) => underlay.id,
        }
    }

    /// The endpoint's name, or the device's.
    pub fn name(&self) -> &str {
        match self {
            Self::Endpoint(endpoint) => &endpoint.spec.name,
            Self::Uplink(uplink) => &uplink.name,
            Self::Underlay(underlay) => &underlay.spec.device,
        }
    }
}

/// How a port is served.
#[expect(clippy::large_enum_variant, reason = "one per port, and its fields are public")]
pub enum Device {
    /// By the queues of a TAP in this namespace.
    Tap {
        /// The namespace that it was found in.
        netns: Identity,
        /// One more descriptor of its first queue, to turn its carrier on and off.
        carrier: OwnedFd,
        /// Whether an earlier heddle has served it.
        adopted: bool,
    },
    /// By sockets on a device of the kernel's.
    Driven {
        /// The device: the near end of a veth, or one that was there.
        link: Link,
        /// The namespace that the far end of a veth was found in, or the other device.
        netns: Identity,
        /// The sockets.
        drive: IoBackend,
        /// Whether an earlier heddle has served it.
        adopted: bool,
    },
    /// By rings whose far end is kept here; nobody takes frames from it.
    Memory(FarEnd),
    /// Not yet, or no longer: the container is not there, or its device can't be had.
    Waiting {
        /// What was last tried, and how it failed.
        reason: String,
        /// When: tried again after a while, or as soon as there is another namespace.
        tried: Instant,
        /// The namespace in which it failed.
        netns: Option<Identity>,
        /// Whether that was for want of a device or an address: one that comes is tried at once.
        missing: bool,
        /// What an earlier heddle's program goes on dropping on its device.
        left: Option<InheritedPins>,
    },
}

impl Device {
    pub(super) fn waiting(reason: String, netns: Option<Identity>) -> Self {
        Self::Waiting { reason, tried: Instant::now(), netns, missing: true, left: None }
    }
}

/// Why a port can't be served.
#[derive(Debug, Error)]
pub(super) enum PortError {
    /// No device.
    #[error(transparent)]
    Device(#[from] DeviceError),
    /// Nothing to drive it with.
    #[error(transparent)]
    Drive(#[from] IoBackendError),
    /// Its device can't be opened in the way that is configured.
    #[error("{error}{}", advice.map(|advice| format!("; {advice}")).unwrap_or_default())]
    Undriven {
        /// Why.
        error: Box<IoBackendError>,
        /// The configuration that would work.
        advice: Option<&'static str>,
        /// The program of an earlier process, which stays on the device meanwhile.
        left: Option<InheritedPins>,
    },
    /// The heddle before this one has not left it.
    #[error("the old process holds the device until it exits")]
    Held,
    /// No worker.
    #[error(transparent)]
    Worker(#[from] WorkerError),
    /// No descriptor left.
    #[error("cannot duplicate the TAP descriptor for carrier control: {0}")]
    Descriptor(#[from] std::io::Error),
    /// No address.
    #[error(transparent)]
    Address(#[from] MissingAddress),
    /// An existing device does not exist.
    #[error("there is no device `{name}` {}", place(netns.as_deref()))]
    NoDevice {
        /// Its name.
        name: String,
        /// Where it was looked for.
        netns: Option<PathBuf>,
    },
}

/// Packets in flight on each ring of a memory port.
const MEMORY_DEPTH: usize = 1024;

impl Port {
    /// A port that is not served yet.
    pub(super) fn new(plane: &Plane, owner: Owner, wish: PortSpec) -> Self {
        Self {
            limits: limits::of(&owner),
            aim: None,
            owner,
            counters: plane.workers().iter().map(|_| Arc::default()).collect(),
            device: Device::waiting("not tried yet".to_owned(), None),
            narrow: None,
            times_served: 0,
            wish,
            closed: None,
            detour: None,
            offload: PortOffload::default(),
        }
    }

    /// The port's name.
    pub fn name(&self) -> &str {
        self.owner.name()
    }

    /// How often it has been served, if it is now: each time somebody else may be behind it.
    pub fn served(&self) -> Option<u32> {
        (!matches!(self.device, Device::Waiting { .. })).then_some(self.times_served)
    }

    pub(super) fn id(&self) -> PortId {
        self.owner.id()
    }

    /// Opens the device and attaches its queues; what can't be had is noted.
    pub(super) fn serve(&mut self, plane: &Plane) -> Result<(), WorkerError> {
        // Whoever goes on with it has to hold it.
        let left = match &mut self.device {
            Device::Waiting { left, .. } => left.take(),
            _ => None,
        };
        let was_left = left.map(drop).is_some();
        let served = match plane.heritage() {
            Some(heritage) if self.wish != PortSpec::Memory => self.inherit(plane, heritage),
            _ => self.open(plane),
        };
        self.device = match served {
            Ok(device) => {
                self.times_served += 1;
                device
            }
            Err(PortError::Worker(error @ WorkerError::Ended(_))) => return Err(error),
            Err(error) => {
                // Some workers may have theirs already.
                self.retire(plane)?;
                error.wait(self.wish.netns())
            }
        };
        if was_left {
            self.end_unheld(plane);
        }
        self.take_in_published(plane)?;
        self.take_in_esp(plane)?;
        self.measure();
        Ok(())
    }

    fn open(&self, plane: &Plane) -> Result<Device, PortError> {
        match &self.wish {
            PortSpec::Tap(netns, wanted) => self.serve_tap(plane, netns, wanted),
            PortSpec::Handover(taken_to, wanted, None) => {
                self.serve_handover(plane, taken_to.as_deref(), wanted)
            }
            PortSpec::Handover(_, wanted, Some(io)) => self.serve_handed_veth(plane, wanted, *io),
            PortSpec::Veth(netns, wanted, io) => self.serve_veth(plane, netns, wanted, *io),
            PortSpec::Existing { netns, name, io, .. } => {
                self.serve_existing(plane, netns.as_deref(), name, FrameMatch::All(*io))
            }
            PortSpec::Parent { name, io, stations, .. } => {
                self.serve_existing(plane, None, name, FrameMatch::Stations(*io, stations))
            }
            PortSpec::Underlay { name, io, tunnels, .. } => {
                self.serve_existing(plane, None, name, FrameMatch::Tunnels(*io, tunnels))
            }
            PortSpec::Memory => self.serve_memory(plane),
        }
    }

    /// Removes what was left on a device that is another's now, or is served without a program.
    fn end_unheld(&self, plane: &Plane) {
        let swept = plane.backstage().pins().map(|pins| pins.sweep());
        if let Ok(Err(error)) = swept {
            tracing::warn!(
                port = self.name(),
                %error,
                "cannot remove the XDP program from the device"
            );
        }
    }

    fn end(&self, left: InheritedPins) {
        if let Err(error) = left.remove() {
            tracing::warn!(
                port = self.name(),
                %error,
                "cannot remove the XDP program from the device"
            );
        }
    }

    fn serve_tap(&self, plane: &Plane, netns: &Path, wanted: &Wanted) -> Result<Device, PortError> {
        let netns = Netns::open(netns).map_err(DeviceError::from)?;
        let opened = tap::open(&netns, wanted, plane.workers().len())?;
        self.serve_queues(plane, &netns, wanted, opened)
    }

    fn serve_handover(
        &self,
        plane: &Plane,
        taken_to: Option<&Path>,
        wanted: &Wanted,
    ) -> Result<Device, PortError> {
        let opened = engine_device::open(taken_to, wanted, plane.workers().len())?;
        self.serve_queues(plane, &Netns::current().map_err(DeviceError::from)?, wanted, opened)
    }

    fn serve_queues(
        &self,
        plane: &Plane,
        netns: &Netns,
        wanted: &Wanted,
        tap::Opened { queues, adopted }: tap::Opened,
    ) -> Result<Device, PortError> {
        let identity = netns.identity().map_err(DeviceError::from)?;
        let carrier = match queues.first() {
            Some(queue) => queue.try_clone()?,
            None => return Err(DeviceError::Vanished(wanted.name.clone()).into()),
        };
        let here = |queue| Placement::Here(Box::new(Tap::new(self.id(), queue)));
        self.attach(plane, queues.into_iter().map(here).collect())?;
        Ok(Device::Tap { netns: identity, carrier, adopted })
    }

    fn serve_veth(
        &self,
        plane: &Plane,
        netns: &Path,
        wanted: &Wanted,
        io: Io,
    ) -> Result<Device, PortError> {
        let netns = Netns::open(netns).map_err(DeviceError::from)?;
        let identity = netns.identity().map_err(DeviceError::from)?;
        let backstage = plane.backstage().netns().map_err(IoBackendError::from)?;
        let queues = u32::try_from(plane.workers().len()).unwrap_or(1);
        let veth::Opened { near, adopted } = veth::open(&netns, backstage, wanted, queues)?;
        if plane.has_big_tcp && !adopted {
            veth::enable_big_tcp(&netns, wanted);
        }
        if io == Io::AfXdp {
            veth::keep_tags(&netns, wanted)?;
        }
        let drive = self.drive(plane, backstage, &near, FrameMatch::All(io))?;
        if let Err(error) = veth::set_up(&netns, backstage, wanted, &near) {
            self.retire(plane)?;
            drive.stop(backstage)?;
            return Err(error.into());
        }
        if !adopted && matches!(drive, IoBackend::Packet(_)) {
            plane.prepare_veth(&near);
        }
        Ok(Device::Driven { link: near, netns: identity, drive, adopted })
    }

    /// The engine sets the far end up, wherever it takes it.
    fn serve_handed_veth(
        &self,
        plane: &Plane,
        wanted: &Wanted,
        io: Io,
    ) -> Result<Device, PortError> {
        let here = Netns::current().map_err(DeviceError::from)?;
        let backstage = plane.backstage().netns().map_err(IoBackendError::from)?;
        let queues = u32::try_from(plane.workers().len()).unwrap_or(1);
        let veth::Opened { near, adopted } = veth::open_handed(&here, backstage, wanted, queues)?;
        if plane.has_big_tcp && !adopted {
            veth::enable_big_tcp(&here, wanted);
        }
        if io == Io::AfXdp && !adopted {
            veth::keep_tags(&here, wanted)?;
        }
        if adopted {
            self.in_container(veth::restrict_features);
        }
        let drive = self.drive(plane, backstage, &near, FrameMatch::All(io))?;
        let netns = here.identity().map_err(DeviceError::from)?;
        Ok(Device::Driven { link: near, netns, drive, adopted })
    }

    fn serve_existing(
        &self,
        plane: &Plane,
        path: Option<&Path>,
        name: &str,
        claim: FrameMatch<'_>,
    ) -> Result<Device, PortError> {
        let netns = open_or_own(path).map_err(DeviceError::from)?;
        let identity = netns.identity().map_err(DeviceError::from)?;
        let link = find(&netns, path, name)?;
        if let FrameMatch::Tunnels(_, tunnels) = claim
            && let Some(missing) = tunnels.missing()
        {
            return Err(missing.into());
        }
        let drive = self.drive(plane, &netns, &link, claim)?;
        Ok(Device::Driven { link, netns: identity, drive, adopted: false })
    }

    fn drive(
        &self,
        plane: &Plane,
        netns: &Netns,
        link: &Link,
        claim: FrameMatch<'_>,
    ) -> Result<IoBackend, PortError> {
        let task = self.task(plane, netns, link, claim);
        let io_backend::Opened { places, drive } = io_backend::open(&task).map_err(|error| {
            let left = if claim.excludes_xdp() { None } else { left_on(plane, netns, link) };
            let advice = claim.advice().filter(|_| !error.is_transient());
            PortError::Undriven { error: error.into(), advice, left }
        })?;
        match self.attach(plane, places) {
            Ok(()) => Ok(drive),
            Err(error) => {
                self.retire(plane)?;
                drive.stop(netns)?;
                Err(error.into())
            }
        }
    }

    /// What is to be done with a device.
    pub(super) fn task<'a>(
        &self,
        plane: &'a Plane,
        netns: &'a Netns,
        link: &'a Link,
        claim: FrameMatch<'a>,
    ) -> OpenRequest<'a> {
        let (backstage, port, workers) = (plane.backstage(), self.id(), plane.workers());
        let made = matches!(self.wish, PortSpec::Veth(..) | PortSpec::Handover(..));
        let has_veths = self.wish.has_veths();
        OpenRequest { backstage, netns, link, port, workers, claim, made, has_veths }
    }

    /// A memory port has one queue: the other workers hand what is for it to its owner.
    fn serve_memory(&self, plane: &Plane) -> Result<Device, PortError> {
        let owner = only_owner(self.id(), plane.workers().len());
        let (port, far_end) = Memory::pair(self.id(), MEMORY_DEPTH, Capabilities::default());
        let mut port = Some(port);
        let place = |worker| match port.take_if(|_| worker == owner) {
            Some(port) => Placement::Here(Box::new(port) as _),
            None => Placement::At(owner),
        };
        self.attach(plane, plane.workers().iter().map(|worker| worker.id()).map(place).collect())?;
        Ok(Device::Memory(far_end))
    }

    /// Gives each worker its place. Queues that none gets are closed.
    pub(super) fn attach(&self, plane: &Plane, places: Vec<Placement>) -> Result<(), WorkerError> {
        let mut places = places.into_iter().zip(plane.workers()).zip(&self.counters);
        let attached = places.by_ref().try_for_each(|((place, worker), counters)| {
            let place = self.limit(plane, worker, place)?;
            worker.attach(self.id(), place, Arc::clone(counters))
        });
        for ((place, worker), _) in places {
            if let Placement::Here(queue) = place {
                worker.close(queue);
            }
        }
        attached?;
        if self.aim.is_some() { self.reflect(plane) } else { Ok(()) }
    }

    /// Tells the container that its device is served. One that is gone meanwhile is noticed by
    /// [`Port::look_after`].
    pub(super) fn raise(&self, plane: &Plane) {
        match (&self.device, &self.wish) {
            (Device::Tap { carrier, .. }, _) => {
                let _ = tap_device::set_carrier(carrier.as_fd(), true);
            }
            (Device::Driven { link, .. }, PortSpec::Veth(..)) => {
                if let Ok(backstage) = plane.backstage().netns() {
                    let _ = backstage.run(|| Netlink::open()?.set_up(link.index));
                }
            }
            _ => {}
        }
    }

    /// Waits until the container's device sends packets.
    pub(super) fn wait_until_running(&self) {
        if self.served().is_some() {
            self.in_container(device::wait_until_running);
        }
    }

    /// Removes the neighbours that an adopted device could not resolve while it was not served.
    pub(super) fn forget_neighbors(&self) {
        if let Device::Tap { adopted: true, .. } | Device::Driven { adopted: true, .. } =
            self.device
        {
            self.in_container(device::forget_neighbors);
        }
    }

    fn in_container(&self, work: impl FnOnce(&Netns, &str) -> Result<(), DeviceError>) {
        let place = match &self.wish {
            PortSpec::Tap(path, wanted) | PortSpec::Veth(path, wanted, _) => {
                Some((path.clone(), wanted.name.clone()))
            }
            PortSpec::Handover(taken_to, wanted, _) => {
                engine_device::locate(taken_to.as_deref(), &wanted.alias)
            }
            _ => None,
        };
        let Some((path, name)) = place else { return };
        let done =
            Netns::open(path).map_err(DeviceError::from).and_then(|netns| work(&netns, &name));
        if let Err(error) = done {
            tracing::warn!(
                port = self.name(),
                %error,
                "cannot refresh the container's device; traffic may stall"
            );
        }
    }

    /// Takes the port off all workers.
    pub(super) fn retire(&self, plane: &Plane) -> Result<(), WorkerError> {
        plane.workers().iter().try_for_each(|worker| worker.detach(self.id()))
    }

    /// Lets the device go, whose queues are closed. It stays, but for what heddle put on it.
    pub(super) fn release(&mut self, plane: &Plane, reason: &str) {
        let device = std::mem::replace(&mut self.device, Device::waiting(reason.to_owned(), None));
        let drive = match device {
            Device::Driven { drive, .. } => drive,
            Device::Waiting { left, .. } => {
                return left.into_iter().for_each(|left| self.end(left));
            }
            Device::Tap { .. } | Device::Memory(_) => return,
        };
        self.stop(plane, drive);
    }

    /// Takes off the device what has driven it.
    pub(super) fn stop(&mut self, plane: &Plane, drive: IoBackend) {
        if drive.is_xdp() {
            self.closed = Some(self.closed.unwrap_or_default().with(drive.meters()));
        }
        // The backend that has replaced it may use the same device.
        if drive.has_kernel_vxlan() && !self.has_kernel_vxlan() {
            vxlan::remove(plane.backstage());
            self.offload.reset();
        }
        let stopped = match self.home(plane) {
            Ok(netns) => drive.stop(&netns),
            Err(_) => drive.abandon(),
        };
        if let Err(error) = stopped {
            tracing::warn!(
                port = self.name(),
                %error,
                "cannot remove the XDP program from the device"
            );
        }
    }
}

/// What an earlier heddle has left on a device that can't be served.
pub(super) fn left_on(plane: &Plane, netns: &Netns, link: &Link) -> Option<InheritedPins> {
    let pins = plane.backstage().pins().ok()?;
    // What can't be held is swept: nothing better is to be had.
    netns.run(|| InheritedPins::hold(pins, link.index)).ok()?.ok()?
}

/// A device of that name.
fn find(netns: &Netns, path: Option<&Path>, name: &str) -> Result<Link, PortError> {
    let found = netns.run(|| Netlink::open()?.link(name)).map_err(DeviceError::from)??;
    let netns = || path.map(Path::to_owned);
    found.ok_or_else(|| PortError::NoDevice { name: name.to_owned(), netns: netns() })
}

pub(super) fn open_or_own(path: Option<&Path>) -> Result<Netns, netns::Error> {
    path.map_or_else(Netns::current, Netns::open)
}

fn place(netns: Option<&Path>) -> String {
    netns.map_or_else(|| "here".to_owned(), |netns| format!("in {}", netns.display()))
}

impl PortError {
    /// A port that waits until this is over.
    fn wait(self, netns: Option<Identity>) -> Device {
        let (reason, tried) = (self.to_string(), Instant::now());
        let missing = matches!(self, Self::NoDevice { .. } | Self::Address(_));
        let left = if let Self::Undriven { left, .. } = self { left } else { None };
        Device::Waiting { reason, tried, netns, missing, left }
    }
}

impl From<netlink::Error> for PortError {
    fn from(error: netlink::Error) -> Self {
        Self::Device(error.into())
    }
}
