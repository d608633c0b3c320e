//! One port (endpoint, uplink or underlay): its state, and how its queues are attached to the workers
//! and released.

use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use dataplane::device::netlink::{Link, Netlink};
use dataplane::device::netns::{self, Identity, Netns};
use dataplane::device::xdp::InheritedPins;
use dataplane::engine::Placement;
use dataplane::ids::PortId;
use dataplane::port::limited::Limits;
use dataplane::port::memory::FarEnd;
use dataplane::port::tap::device as tap_device;
use dataplane::worker::WorkerError;
use model::{Endpoint, Underlay, Uplink};

use super::device::{self, DeviceError};
use super::io_backend::IoBackend;
use super::mirror::MirrorTarget;
use super::mtu_mismatch::MtuMismatch;
use super::offload::{PortOffload, vxlan};
use super::port_error::PortError;
use super::port_spec::PortSpec;
use super::xdp_stats::XskStats;
use super::{CountersByWorker, Plane, engine_device, limits};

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

    /// Its name in reports.
    pub fn label(&self, model: &model::Model) -> String {
        match &self.owner {
            Owner::Endpoint(endpoint) => model.port_name(endpoint).to_owned(),
            owner => owner.name().to_owned(),
        }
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

    pub(super) fn in_container(&self, work: impl FnOnce(&Netns, &str) -> Result<(), DeviceError>) {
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

pub(super) fn open_or_own(path: Option<&Path>) -> Result<Netns, netns::Error> {
    path.map_or_else(Netns::current, Netns::open)
}
