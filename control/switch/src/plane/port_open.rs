//! Opens a port's device, by its kind, and attaches its queues to the workers.

use std::sync::Arc;

use config::Io;
use dataplane::device::netlink::Link;
use dataplane::device::netns::{Identity, Netns};
use dataplane::device::xdp::InheritedPins;
use dataplane::engine::Placement;
use dataplane::offload::Capabilities;
use dataplane::port::memory::Memory;
use dataplane::port::tap::Tap;
use dataplane::worker::WorkerError;

use super::device::{DeviceError, Wanted, connect};
use super::frame_match::FrameMatch;
use super::io_backend::{self, IoBackend, IoBackendError, OpenRequest};
use super::port::{Device, Port};
use super::port_error::PortError;
use super::port_spec::PortSpec;
use super::{Plane, engine_device, only_owner, tap, veth};

/// Packets in flight on each ring of a memory port.
const MEMORY_DEPTH: usize = 1024;

impl Port {
    /// Opens the device and attaches its queues; what can't be had is noted.
    pub(super) fn serve(&mut self, plane: &Plane) -> Result<(), WorkerError> {
        // Whoever goes on with it has to hold it.
        let left = match &mut self.device {
            Device::Waiting { left, .. } => left.take(),
            _ => None,
        };
        let was_left = left.map(drop).is_some();
        let served = match plane.heritage() {
            Some(heritage) if self.spec != PortSpec::Memory => self.inherit(plane, heritage),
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
                error.wait(self.spec.netns())
            }
        };
        if was_left && let Ok(pins) = plane.backstage().pins() {
            // The device may be another one now, or be served without a program.
            self.log_removal(pins.sweep());
        }
        self.take_in_published(plane)?;
        self.take_in_esp(plane)?;
        self.measure();
        Ok(())
    }

    /// Gives each worker its place. Queues that none gets are closed.
    pub(super) fn attach(
        &self,
        plane: &Plane,
        placements: Vec<Placement>,
    ) -> Result<(), WorkerError> {
        let mut placements = placements.into_iter().zip(plane.workers()).zip(&self.counters);
        let attached = placements.by_ref().try_for_each(|((place, worker), counters)| {
            let place = self.limit(plane, worker, place)?;
            worker.attach(self.id(), place, Arc::clone(counters))
        });
        for ((place, worker), _) in placements {
            if let Placement::Here(queue) = place {
                worker.close(queue);
            }
        }
        attached?;
        if self.aim.is_some() { self.reflect(plane) } else { Ok(()) }
    }

    fn open(&self, plane: &Plane) -> Result<Device, PortError> {
        let (spec, workers) = (&self.spec, plane.workers().len());
        match spec {
            PortSpec::Tap(path, wanted) => {
                let netns = Netns::open(path)?;
                self.serve_tap(plane, netns.identity()?, tap::open(&netns, wanted, workers)?)
            }
            PortSpec::Handover(taken_to, wanted, None) => {
                let opened = engine_device::open(taken_to.as_deref(), wanted, workers)?;
                self.serve_tap(plane, Netns::current()?.identity()?, opened)
            }
            PortSpec::Handover(_, wanted, Some(io)) => {
                self.serve_veth(plane, &Netns::current()?, wanted, *io)
            }
            PortSpec::Veth(path, wanted, io) => {
                self.serve_veth(plane, &Netns::open(path)?, wanted, *io)
            }
            _ => match spec.finds().zip(spec.frame_match()) {
                Some((name, frame_match)) => self.serve_existing(plane, name, frame_match),
                None => self.serve_memory(plane),
            },
        }
    }

    pub(super) fn serve_tap(
        &self,
        plane: &Plane,
        netns: Identity,
        tap::Opened { queues, adopted }: tap::Opened,
    ) -> Result<Device, PortError> {
        let first = queues.first().ok_or_else(|| DeviceError::Vanished(self.name().to_owned()));
        let carrier = first?.try_clone()?;
        let here = |queue| Placement::Here(Box::new(Tap::new(self.id(), queue)));
        self.attach(plane, queues.into_iter().map(here).collect())?;
        Ok(Device::Tap { netns, carrier, adopted })
    }

    /// A container engine sets its far end up itself, and may have moved an adopted one out of `netns`.
    fn serve_veth(
        &self,
        plane: &Plane,
        netns: &Netns,
        wanted: &Wanted,
        io: Io,
    ) -> Result<Device, PortError> {
        let (identity, is_engine_managed) =
            (netns.identity()?, matches!(self.spec, PortSpec::Handover(..)));
        let private = plane.backstage().netns().map_err(IoBackendError::from)?;
        let queues = u32::try_from(plane.workers().len()).unwrap_or(1);
        let open = if is_engine_managed { veth::open_handed } else { veth::open };
        let veth::Opened { near, adopted } = open(netns, private, wanted, queues)?;
        if plane.has_big_tcp && !adopted {
            veth::enable_big_tcp(netns, wanted);
        }
        if is_engine_managed && adopted {
            self.in_container(veth::restrict_features);
        } else if io == Io::AfXdp {
            veth::keep_tags(netns, wanted)?;
        }
        let drive = self.open_backend(plane, private, &near, FrameMatch::All(io))?;
        if !is_engine_managed {
            if let Err(error) = veth::set_up(netns, private, wanted, &near) {
                return self.abandon(plane, private, drive).and(Err(error.into()));
            }
            if !adopted && matches!(drive, IoBackend::Packet(_)) {
                plane.prepare_veth(&near);
            }
        }
        Ok(Device::Driven { link: near, netns: identity, drive, adopted })
    }

    fn serve_existing(
        &self,
        plane: &Plane,
        name: &str,
        frame_match: FrameMatch<'_>,
    ) -> Result<Device, PortError> {
        let home = self.home(plane).map_err(IoBackendError::from)?;
        let Some(link) = connect(&home)?.link(name).map_err(DeviceError::from)? else {
            let netns = if let PortSpec::Existing { netns, .. } = &self.spec {
                netns.clone()
            } else {
                None
            };
            return Err(PortError::NoDevice { name: name.to_owned(), netns });
        };
        if let FrameMatch::Tunnels(_, tunnels) = frame_match
            && let Some(missing) = tunnels.missing()
        {
            return Err(missing.into());
        }
        let (netns, drive) =
            (home.identity()?, self.open_backend(plane, &home, &link, frame_match)?);
        Ok(Device::Driven { link, netns, drive, adopted: false })
    }

    fn open_backend(
        &self,
        plane: &Plane,
        netns: &Netns,
        link: &Link,
        frame_match: FrameMatch<'_>,
    ) -> Result<IoBackend, PortError> {
        let request = self.request(plane, netns, link, frame_match);
        let io_backend::Opened { placements, backend } =
            io_backend::open(&request).map_err(|error| {
                let left =
                    if frame_match.excludes_xdp() { None } else { left_on(plane, netns, link) };
                let advice = frame_match.advice().filter(|_| !error.is_transient());
                PortError::Undriven { error: error.into(), advice, left }
            })?;
        match self.attach(plane, placements) {
            Ok(()) => Ok(backend),
            Err(error) => self.abandon(plane, netns, backend).and(Err(error.into())),
        }
    }

    /// Closes a backend that the port does not get.
    fn abandon(&self, plane: &Plane, netns: &Netns, backend: IoBackend) -> Result<(), PortError> {
        self.retire(plane)?;
        Ok(backend.stop(Some(netns))?)
    }

    /// What is to be done with a device.
    pub(super) fn request<'a>(
        &self,
        plane: &'a Plane,
        netns: &'a Netns,
        link: &'a Link,
        frame_match: FrameMatch<'a>,
    ) -> OpenRequest<'a> {
        let (resources, port, workers) = (plane.backstage(), self.id(), plane.workers());
        let made = matches!(self.spec, PortSpec::Veth(..) | PortSpec::Handover(..));
        OpenRequest { resources, netns, link, port, workers, frame_match, made }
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
