//! Takes a port's queues off the workers, and removes what heddle has put on its device.

use std::fmt::Display;

use dataplane::device::xdp::InheritedPins;
use dataplane::worker::WorkerError;

use super::Plane;
use super::io_backend::IoBackend;
use super::offload::vxlan;
use super::port::{Device, Port};

impl Port {
    /// Closes the queues of a device that is no more; with them its namespace can go.
    pub(super) fn lose(&mut self, plane: &Plane, reason: &str) -> Result<(), WorkerError> {
        self.retire(plane)?;
        self.release(plane, reason);
        plane.lost_ports.borrow_mut().insert(self.id());
        tracing::info!(port = self.name(), "{reason}");
        Ok(())
    }

    /// Closes the port if a worker has refused a queue. It is reopened as soon as possible.
    pub(super) fn lose_on_error(
        &mut self,
        plane: &Plane,
        result: Result<(), WorkerError>,
    ) -> Result<(), WorkerError> {
        match result {
            Ok(()) | Err(WorkerError::Ended(_)) => result,
            Err(error) => self.lose(plane, &error.to_string()),
        }
    }

    /// Takes the port off all workers.
    pub(super) fn retire(&self, plane: &Plane) -> Result<(), WorkerError> {
        plane.workers().iter().try_for_each(|worker| worker.detach(self.id()))
    }

    /// Releases the device, whose queues are closed. It stays, but for what heddle put on it.
    pub(super) fn release(&mut self, plane: &Plane, reason: &str) {
        match std::mem::replace(&mut self.device, Device::waiting(reason.to_owned(), None)) {
            Device::Driven { drive, .. } => self.stop(plane, drive),
            Device::Waiting { left, .. } => {
                self.log_removal(left.map_or(Ok(()), InheritedPins::remove))
            }
            Device::Tap { .. } | Device::Memory(_) => {}
        }
    }

    /// Stops a backend that the port no longer has.
    pub(super) fn stop(&mut self, plane: &Plane, backend: IoBackend) {
        if backend.is_xdp() {
            self.closed = Some(self.closed.unwrap_or_default().with(backend.meters()));
        }
        // The backend that has replaced it may use the same device.
        if backend.has_kernel_vxlan() && !self.has_kernel_vxlan() {
            vxlan::remove(plane.backstage());
            self.offload.reset();
        }
        self.log_removal(backend.stop(self.home(plane).ok().as_ref()));
    }

    pub(super) fn log_removal<T>(&self, result: Result<T, impl Display>) {
        if let Err(error) = result {
            tracing::warn!(port = self.name(), %error, "cannot remove the XDP program from the device");
        }
    }
}
