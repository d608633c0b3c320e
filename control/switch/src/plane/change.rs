//! Applies a changed spec to a port: reconfigures its device in place, or reopens it.

use dataplane::device::netns::Netns;
use dataplane::worker::WorkerError;

use super::device::{self, DeviceError};
use super::io_backend::{BackendReason, IoBackend, IoBackendError};
use super::port::{Device, Port};
use super::port_spec::PortSpec;
use super::{Plane, engine_device, veth};

impl Port {
    /// Changes what the port is to be made of. The device that it has follows; one that is to be
    /// driven otherwise is opened anew.
    pub(super) fn change(&mut self, plane: &Plane, spec: PortSpec) -> Result<(), WorkerError> {
        if self.spec == spec {
            return Ok(());
        }
        let before = std::mem::replace(&mut self.spec, spec);
        if let (PortSpec::Handover(_, old, _), PortSpec::Handover(_, new, _)) =
            (&before, &self.spec)
            && old == new
            && !matches!(self.device, Device::Waiting { .. })
        {
            // An engine has said where it takes the device, which is served wherever that is.
            return Ok(());
        }
        if before.is_driven_otherwise_than(&self.spec) || self.has_outgrown_af_xdp(&before) {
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
        let has_veths = |spec: &PortSpec| matches!(spec, PortSpec::Parent { has_veths: true, .. });
        let is_chosen =
            |drive: &&IoBackend| drive.is_xdp() && *drive.why() == BackendReason::Hardware;
        self.driven().filter(is_chosen).is_some_and(|drive| {
            let sends_for_clients =
                self.spec.frame_match().is_some_and(|own| own.sends_for_clients());
            has_veths(&self.spec) && !has_veths(before)
                || drive.has_kernel_vxlan() && sends_for_clients
        })
    }

    /// Applies the spec to the device.
    pub(super) fn adapt(&mut self, plane: &Plane) {
        if let Device::Waiting { netns, .. } = &mut self.device {
            // What is wanted now may be had.
            *netns = None;
        } else if let Err(error) = self.reconfigure(plane) {
            tracing::warn!(port = self.name(), %error, "cannot reconfigure the device");
        }
    }

    fn reconfigure(&mut self, plane: &Plane) -> Result<(), DeviceError> {
        if let PortSpec::Veth(_, wanted, _) | PortSpec::Handover(_, wanted, Some(_)) = &self.spec {
            veth::resize_near(plane.backstage().netns().map_err(IoBackendError::from)?, wanted)?;
        }
        match (&self.spec, self.spec.frame_match(), &mut self.device) {
            (PortSpec::Tap(path, wanted) | PortSpec::Veth(path, wanted, _), ..) => {
                device::change(&Netns::open(path)?, wanted)
            }
            (PortSpec::Handover(taken_to, wanted, _), ..) => {
                engine_device::resize(taken_to.as_deref(), &wanted.alias, wanted.mtu)
            }
            (_, Some(frame_match), Device::Driven { drive, .. }) => {
                Ok(drive.set_frame_match(&frame_match)?)
            }
            _ => Ok(()),
        }
    }
}
