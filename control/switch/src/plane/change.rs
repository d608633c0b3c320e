//! Applies a changed spec to a port: reconfigures its device in place, or reopens it.

use std::path::Path;

use dataplane::device::netns::Netns;
use dataplane::worker::WorkerError;

use super::device::{self, DeviceError, Wanted};
use super::frame_match::FrameMatch;
use super::io_backend::{BackendReason, IoBackend, IoBackendError};
use super::port::{Device, Port};
use super::port_spec::PortSpec;
use super::{Plane, engine_device, veth};

impl Port {
    /// Changes what the port is to be made of. The device that it has follows; one that is to be
    /// driven otherwise is opened anew.
    pub(super) fn change(&mut self, plane: &Plane, wish: PortSpec) -> Result<(), WorkerError> {
        if self.wish == wish {
            return Ok(());
        }
        let before = std::mem::replace(&mut self.wish, wish);
        if let (PortSpec::Handover(_, old, _), PortSpec::Handover(_, new, _)) =
            (&before, &self.wish)
            && old == new
            && !matches!(self.device, Device::Waiting { .. })
        {
            // An engine has said where it takes the device, which is served wherever that is.
            return Ok(());
        }
        if before.is_driven_otherwise_than(&self.wish) || self.has_outgrown_af_xdp(&before) {
            if matches!(self.device, Device::Waiting { .. }) {
                return self.try_again(plane);
            }
            self.lose(plane, "reopening the device with new I/O settings")?;
            return self.serve(plane);
        }
        self.take_in_esp(plane)?;
        self.check_published(plane);
        self.adapt(plane);
        self.measure();
        Ok(())
    }

    /// Whether AF_XDP, as `auto` has set it up, no longer suits the port's traffic: a parent has got its first veth,
    /// or an underlay that diverts UDP to sockets has to send for clients.
    fn has_outgrown_af_xdp(&self, before: &PortSpec) -> bool {
        let is_chosen =
            |drive: &&IoBackend| drive.is_xdp() && *drive.why() == BackendReason::Hardware;
        self.driven().filter(is_chosen).is_some_and(|drive| {
            let sends_for_clients = self.wish.claim().is_some_and(|own| own.sends_for_clients());
            self.wish.has_veths() && !before.has_veths()
                || drive.has_kernel_vxlan() && sends_for_clients
        })
    }

    /// Has the device follow the wish.
    pub(super) fn adapt(&mut self, plane: &Plane) {
        if let Device::Waiting { netns, .. } = &mut self.device {
            // What is wanted now may be had.
            *netns = None;
            return;
        }
        let changed = match &self.wish {
            PortSpec::Tap(path, wanted) => Netns::open(path)
                .map_err(DeviceError::from)
                .and_then(|netns| device::change(&netns, wanted)),
            PortSpec::Handover(taken_to, wanted, io) => {
                let near = io.map_or(Ok(()), |_| resize_near(plane, wanted));
                near.and_then(|()| {
                    engine_device::resize(taken_to.as_deref(), &wanted.alias, wanted.mtu)
                })
            }
            PortSpec::Veth(path, wanted, _) => change_veth(plane, path, wanted),
            PortSpec::Parent { io, stations, .. } => {
                reclaim(&mut self.device, &FrameMatch::Stations(*io, stations))
            }
            PortSpec::Underlay { io, tunnels, .. } => {
                reclaim(&mut self.device, &FrameMatch::Tunnels(*io, tunnels))
            }
            PortSpec::Existing { .. } | PortSpec::Memory => Ok(()),
        };
        if let Err(error) = changed {
            tracing::warn!(port = self.name(), %error, "cannot reconfigure the device");
        }
    }
}

/// Has a device follow what is heddle's of it.
fn reclaim(device: &mut Device, claim: &FrameMatch<'_>) -> Result<(), DeviceError> {
    match device {
        Device::Driven { drive, .. } => Ok(drive.set_claim(claim)?),
        _ => Ok(()),
    }
}

fn change_veth(plane: &Plane, path: &Path, wanted: &Wanted) -> Result<(), DeviceError> {
    let backstage = plane.backstage().netns().map_err(IoBackendError::from)?;
    veth::change(&Netns::open(path)?, backstage, wanted)
}

fn resize_near(plane: &Plane, wanted: &Wanted) -> Result<(), DeviceError> {
    veth::resize_near(plane.backstage().netns().map_err(IoBackendError::from)?, wanted)
}
