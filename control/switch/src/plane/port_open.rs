//! Opens a port's device, by its kind, and attaches its queues to the workers.

use std::path::Path;

use config::Io;
use dataplane::device::netlink::{Link, Netlink};
use dataplane::device::netns::Netns;
use dataplane::device::xdp::InheritedPins;
use dataplane::engine::Placement;
use dataplane::offload::Capabilities;
use dataplane::port::memory::Memory;
use dataplane::port::tap::Tap;

use super::device::{DeviceError, Wanted};
use super::frame_match::FrameMatch;
use super::io_backend::{self, IoBackend, IoBackendError, OpenRequest};
use super::port::{Device, Port, open_or_own};
use super::port_error::PortError;
use super::port_spec::PortSpec;
use super::{Plane, engine_device, only_owner, tap, veth};

/// Packets in flight on each ring of a memory port.
const MEMORY_DEPTH: usize = 1024;

impl Port {
    pub(super) fn open(&self, plane: &Plane) -> Result<Device, PortError> {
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
