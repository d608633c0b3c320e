//! Hot restart: serves a port from the queues that the old process handed over.

use std::os::fd::OwnedFd;

use dataplane::worker::WorkerError;

use super::device::{DeviceError, connect};
use super::handoff::Queue;
use super::io_backend::{self, IoBackendError};
use super::port::{Device, Port};
use super::port_error::PortError;
use super::takeover::{Inherited, InheritedState};
use super::{Plane, tap};

impl Port {
    /// Goes on with queues that were left; what was not is served when the heddle before has ended. Nothing of a device
    /// is changed until then.
    pub(super) fn inherit(
        &self,
        plane: &Plane,
        heritage: &InheritedState,
    ) -> Result<Device, PortError> {
        heritage.give(self.id(), &self.spec, |inherited| match inherited.given.link {
            None => self.inherit_tap(plane, inherited.queues),
            Some(index) => self.inherit_sockets(plane, index, inherited),
        })
    }

    fn inherit_tap(&self, plane: &Plane, queues: Vec<Queue<OwnedFd>>) -> Result<Device, PortError> {
        let netns = self.spec.netns().ok_or(PortError::Held)?;
        let queues: Vec<OwnedFd> = queues.into_iter().flat_map(|queue| queue.files).collect();
        if queues.len() != plane.workers().len() {
            return Err(PortError::Held);
        }
        self.serve_tap(plane, netns, tap::Opened { queues, adopted: false })
    }

    fn inherit_sockets(
        &self,
        plane: &Plane,
        index: u32,
        inherited: Inherited,
    ) -> Result<Device, PortError> {
        let frame_match = self.spec.frame_match().ok_or(PortError::Held)?;
        let netns = self.spec.netns().ok_or(PortError::Held)?;
        let home = self.home(plane).map_err(IoBackendError::from)?;
        let link = connect(&home)?.link_at(index).map_err(DeviceError::from)?;
        let link = link.ok_or(PortError::Held)?;
        let request = self.request(plane, &home, &link, frame_match);
        let opened = io_backend::take_over(&request, inherited)?.ok_or(PortError::Held)?;
        self.attach(plane, opened.placements)?;
        Ok(Device::Driven { link, netns, drive: opened.backend, adopted: false })
    }

    /// The heddle before this one has ended: takes up what it had for itself, and has the device follow what is wished
    /// of it by now.
    pub(super) fn settle_in(
        &mut self,
        plane: &Plane,
        heritage: &InheritedState,
    ) -> Result<(), WorkerError> {
        if matches!(self.device, Device::Waiting { .. }) {
            return self.try_again(plane);
        }
        if let Err(error) = self.take_program(plane) {
            tracing::warn!(
                port = self.name(),
                %error,
                "cannot adopt the XDP program; reopening the port"
            );
            self.lose(plane, "its XDP program could not be adopted after the upgrade")?;
            return self.try_again(plane);
        }
        if heritage.has_changed(self.id()) {
            self.adapt(plane);
            self.take_in_esp(plane)?;
            self.measure();
        }
        Ok(())
    }

    /// Takes up the XDP program of its device, if it has one.
    fn take_program(&mut self, plane: &Plane) -> Result<(), IoBackendError> {
        let home = self.home(plane)?;
        let Device::Driven { link, .. } = &self.device else { return Ok(()) };
        let link = link.clone();
        // The request borrows the spec, while the backend changes.
        let spec = self.spec.clone();
        let Some(frame_match) = spec.frame_match() else { return Ok(()) };
        let request = self.request(plane, &home, &link, frame_match);
        match &mut self.device {
            Device::Driven { drive, .. } => drive.settle_in(&request),
            _ => Ok(()),
        }
    }
}
