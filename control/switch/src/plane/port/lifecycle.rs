//! Opens, changes, reconciles and closes a port.

use std::fmt::Display;

use dataplane::worker::WorkerError;
use netdev::xdp::InheritedPins;

use super::device_check::DeviceCheck;
use super::queues::hold_previous_program;
use super::{Device, Port, PortOwner, PortQueues, RETRY_INTERVAL, UnderlayPort};
use crate::plane::device::DeviceError;
use crate::plane::io_backend::{BackendReason, IoBackend, IoBackendError, OpenRequest};
use crate::plane::offload::vxlan;
use crate::plane::port_error::PortError;
use crate::plane::port_spec::PortSpec;
use crate::plane::private_netns::PortEvents;
use crate::plane::takeover::InheritedState;
use crate::plane::{Plane, carrier};

impl Port {
    /// Opens the device and attaches its queues. If the device fails, the port records why and
    /// waits.
    pub(in crate::plane) fn open(&mut self, plane: &Plane) -> Result<(), WorkerError> {
        // Release a previous process's XDP program, so that the new backend can adopt it.
        let had_program = match &mut self.device {
            Device::Waiting { left, .. } => left.take().is_some(),
            _ => false,
        };
        self.prepare_device(plane);
        let result = match &plane.inherited {
            Some(inherited) if self.spec != PortSpec::Memory => {
                inherited.adopt(&self.spec, PortQueues::new(plane, self))
            }
            _ => match self.adopt_stored_queues(plane) {
                Some(device) => Ok(device),
                None => self.open_device(plane),
            },
        };
        self.device = match result {
            Ok(device) => {
                self.open_count += 1;
                device
            }
            Err(PortError::Worker(error @ WorkerError::Ended(_))) => return Err(error),
            Err(error) => {
                // Detach the port from all workers, since some may have received their queue before
                // the failure.
                plane.workers.detach(self.id())?;
                error.into_waiting(self.spec.netns())
            }
        };
        if plane.is_taking_over() {
            self.claim_inherited_queues(plane);
        }
        if had_program && let Ok(pins) = plane.resources.pins() {
            // Clean up unused BPF pins: the port may now have another device, or a backend without
            // XDP.
            log_detach_error(self.name(), pins.sweep());
        }
        self.refresh(plane)
    }

    /// The port has a session already if its guest has moved from another network.
    fn open_device(&self, plane: &Plane) -> Result<Device, PortError> {
        let queues = PortQueues::new(plane, self);
        let Some(moved) = self.session.take() else { return self.spec.open(queues) };
        self.spec.reconfigure(&plane.resources)?;
        self.spec.resume(moved.handoff(), queues)
    }

    /// Tries to open a closed port, and raises its carrier.
    pub(in crate::plane) fn retry(&mut self, plane: &Plane) -> Result<(), WorkerError> {
        self.reopen(plane)?;
        carrier::raise_carriers(&plane.resources, &[self]);
        Ok(())
    }

    /// Tries to open a closed port, and logs the outcome. The carrier of a new device stays down.
    pub(in crate::plane) fn reopen(&mut self, plane: &Plane) -> Result<(), WorkerError> {
        if self.is_abandoned {
            return Ok(());
        }
        let old_reason = self.reason().map(str::to_owned);
        self.open(plane)?;
        match self.reason() {
            None => tracing::info!(port = self.name(), "device is available"),
            Some(reason) if old_reason.as_deref() != Some(reason) => {
                tracing::warn!(port = self.name(), reason, "waiting for its device");
            }
            Some(_) => {}
        }
        Ok(())
    }

    /// Applies a new owner and spec. The device is reopened only if its I/O backend must change.
    pub(in crate::plane) fn update_spec(
        &mut self,
        plane: &Plane,
        owner: PortOwner,
        spec: PortSpec,
    ) -> Result<(), WorkerError> {
        self.owner = owner;
        if self.limits.update(&self.owner) && self.open_generation().is_some() {
            let result = PortQueues::new(plane, self).add_limiters();
            self.close_on_error(plane, result)?;
        }
        if self.spec == spec {
            return Ok(());
        }
        // The key of any other device's queues covers its whole spec.
        if self.spec.host_device().is_none() {
            self.unstore_queues(plane);
        }
        let old_spec = std::mem::replace(&mut self.spec, spec);
        if let (PortSpec::Engine(old), PortSpec::Engine(new)) = (&old_spec, &self.spec)
            && old.config == new.config
            && self.open_generation().is_some()
        {
            // A container engine has only moved the device to another namespace. Open queues keep
            // working, so there is nothing to do.
            return Ok(());
        }
        if self.must_reopen(&old_spec, &self.spec) {
            if self.open_generation().is_none() {
                return self.retry(plane);
            }
            self.close(plane, "reopening the device with new I/O settings")?;
            return self.open(plane);
        }
        if let Some(mut underlay) = UnderlayPort::of(self, plane) {
            underlay.open_esp_sockets()?;
            underlay.check_xdp_support();
        }
        self.reconfigure(plane);
        self.check_mtu();
        Ok(())
    }

    /// Whether a change of the port's spec from `old` to `new` closes its queues.
    pub(in crate::plane) fn must_reopen(&self, old: &PortSpec, new: &PortSpec) -> bool {
        old.needs_reopening(new) || must_leave_af_xdp(self, old, new)
    }

    /// Repairs, closes or rebinds the port after changes of its device or namespace.
    pub(in crate::plane) fn reconcile(
        &mut self,
        plane: &Plane,
        events: &PortEvents,
    ) -> Result<(), WorkerError> {
        let current_netns = self.spec.netns();
        if let Device::Tap { netns, .. } | Device::Socket { netns, .. } = &self.device {
            self.is_abandoned =
                current_netns != Some(*netns) && config::container::is_attachment(self.name());
        }
        let had_carrier = self.has_carrier();
        let check = DeviceCheck { plane, spec: &self.spec, events };
        if let Some(reason) = check.close_reason(&mut self.device, current_netns, &self.offload) {
            self.close(plane, &reason)?;
        } else if check.has_changed_queues(&self.device) {
            self.rebind(plane, "the queue count of its device has changed")?;
        }
        self.repair(plane, events);
        if self.has_lost_carrier(plane, events) {
            plane.mac_table.schedule_flush(self.id());
        } else if had_carrier && !self.has_carrier() {
            plane.mac_table.flush_while_down(self.id(), || !self.has_carrier_now(plane));
        }
        self.count_overruns(plane);
        self.leave_lost_netns();
        self.serve_session(plane)?;
        self.refresh(plane)
    }

    /// Serves the port's session, if it has one.
    pub(in crate::plane) fn serve_session(&self, plane: &Plane) -> Result<(), WorkerError> {
        match &mut *self.session.borrow_mut() {
            // Until a hot restart is complete, the old process may resume the session.
            Some(session) if !plane.is_taking_over() => session.serve(PortQueues::new(plane, self)),
            _ => Ok(()),
        }
    }

    /// Whether the port is closed, and the next attempt to open it is due.
    pub(in crate::plane) fn is_due(&self, events: &PortEvents) -> bool {
        let Device::Waiting { netns, tried, missing, .. } = &self.device else { return false };
        let current_netns = self.spec.netns();
        let may_have_appeared = *missing
            && self.spec.host_device().is_some()
            && !self.spec.events(events).links.is_empty();
        let is_due =
            *netns != current_netns || tried.elapsed() >= RETRY_INTERVAL || may_have_appeared;
        current_netns.is_some() && is_due
    }

    /// Binds sockets to the device's current queues. The XDP program stays attached meanwhile:
    /// detaching it resets the link of many NICs, and the host would reset published connections.
    pub(in crate::plane) fn rebind(
        &mut self,
        plane: &Plane,
        reason: &str,
    ) -> Result<(), WorkerError> {
        let Some(IoBackend::Xdp { .. }) = self.backend() else { return self.close(plane, reason) };
        plane.workers.detach(self.id())?;
        tracing::info!(port = self.name(), "{reason}");
        self.closed_stats = self.sockets();
        let old_device =
            std::mem::replace(&mut self.device, Device::waiting(reason.to_owned(), None));
        let Device::Socket { link, drive: IoBackend::Xdp { program, fill, .. }, .. } = old_device
        else {
            return Ok(());
        };
        drop((program, fill));
        let Ok(netns) = self.spec.socket_netns(&plane.resources) else { return Ok(()) };
        if let Device::Waiting { left, .. } = &mut self.device {
            *left = hold_previous_program(&plane.resources, &netns, &link);
        }
        self.retry(plane)
    }

    /// Completes a hot restart after the old process has exited: adopts the XDP program, and
    /// applies any change of the spec.
    pub(in crate::plane) fn finish_takeover(
        &mut self,
        plane: &Plane,
        inherited: &InheritedState,
    ) -> Result<(), WorkerError> {
        if self.open_generation().is_none() {
            return self.retry(plane);
        }
        if let Err(error) = adopt_programs(self, plane) {
            tracing::warn!(
                port = self.name(),
                %error,
                "cannot adopt the XDP program; reopening the port"
            );
            self.close(plane, "its XDP program could not be adopted after the upgrade")?;
            return self.retry(plane);
        }
        if inherited.has_changed(self.id()) {
            self.reconfigure(plane);
            UnderlayPort::of(self, plane)
                .map_or(Ok(()), |mut underlay| underlay.open_esp_sockets())?;
            self.check_mtu();
        }
        Ok(())
    }

    /// Closes the queues and removes heddle's XDP program. The device itself stays.
    pub(in crate::plane) fn release_queues(
        &mut self,
        plane: &Plane,
        reason: &str,
    ) -> Result<(), WorkerError> {
        self.unstore_queues(plane);
        plane.workers.detach(self.id())?;
        if let Some(session) = self.session.take().filter(|_| !plane.is_taking_over()) {
            session.remove();
        }
        match std::mem::replace(&mut self.device, Device::waiting(reason.to_owned(), None)) {
            Device::Socket { drive, .. } => self.stop_backend(plane, drive),
            Device::Waiting { left, .. } => {
                log_detach_error(self.name(), left.map_or(Ok(()), InheritedPins::remove));
            }
            Device::Tap { .. } | Device::Memory(_) => {}
        }
        Ok(())
    }

    /// Closes the port if a worker has refused a queue. Reconciliation reopens it.
    pub(in crate::plane) fn close_on_error(
        &mut self,
        plane: &Plane,
        result: Result<(), WorkerError>,
    ) -> Result<(), WorkerError> {
        match result {
            Ok(()) | Err(WorkerError::Ended(_)) => result,
            Err(error) => self.close(plane, &error.to_string()),
        }
    }

    pub(super) fn stop_backend(&mut self, plane: &Plane, backend: IoBackend) {
        if backend.is_xdp() {
            self.closed_stats =
                Some(self.closed_stats.unwrap_or_default().plus_sockets(backend.socket_stats()));
        }
        // Keep the kernel VXLAN device if the port's new backend also uses it.
        if backend.has_kernel_vxlan() && !self.has_kernel_vxlan() {
            vxlan::remove(&plane.resources);
            self.offload.reset();
        }
        let netns = self.spec.socket_netns(&plane.resources).ok();
        log_detach_error(self.name(), backend.stop(netns.as_ref()));
    }

    /// Closes a port that has lost its device. Open queues would keep the device's network
    /// namespace alive.
    fn close(&mut self, plane: &Plane, reason: &str) -> Result<(), WorkerError> {
        self.release_queues(plane, reason)?;
        plane.mac_table.schedule_flush(self.id());
        tracing::info!(port = self.name(), "{reason}");
        Ok(())
    }

    fn refresh(&mut self, plane: &Plane) -> Result<(), WorkerError> {
        UnderlayPort::of(self, plane).map_or(Ok(()), |mut underlay| underlay.update_sockets())?;
        self.check_mtu();
        Ok(())
    }

    /// Applies the spec to the device without closing it.
    fn reconfigure(&mut self, plane: &Plane) {
        let result = match (&mut self.device, &self.spec) {
            (Device::Waiting { netns, .. }, _) => {
                // The new spec may work, so retry at the next reconciliation.
                *netns = None;
                Ok(())
            }
            (Device::Socket { drive, .. }, PortSpec::Host(device)) => {
                drive.set_frame_match(&device.matched_frames()).map_err(DeviceError::from)
            }
            (_, spec) => spec.reconfigure(&plane.resources),
        };
        if let Err(error) = result {
            tracing::warn!(port = self.name(), %error, "cannot reconfigure the device");
        }
    }

    /// Compares the device's MTU with that of its networks, and logs changes.
    fn check_mtu(&mut self) {
        let mismatch = match (&self.device, self.spec.host_device()) {
            (Device::Socket { link, .. }, Some(device)) => device.mtu_mismatch(link.mtu),
            _ => None,
        };
        let old_mismatch = std::mem::replace(&mut self.mtu_mismatch, mismatch);
        match &self.mtu_mismatch {
            Some(mismatch) if old_mismatch.as_ref() != Some(mismatch) => {
                tracing::warn!(port = self.name(), "{mismatch}");
            }
            None if old_mismatch.is_some() && self.reason().is_none() => {
                tracing::info!(port = self.name(), "its MTU is large enough now");
            }
            _ => {}
        }
    }
}

/// Whether a port for which `io = "auto"` chose AF_XDP must be reopened: a card has got its first
/// veth or TAP to exchange frames with, or an underlay that passes VXLAN to the kernel now needs direct server return.
fn must_leave_af_xdp(port: &Port, old_spec: &PortSpec, new_spec: &PortSpec) -> bool {
    let prefers_offload =
        |spec: &PortSpec| spec.frame_match().is_some_and(|frames| frames.prefers_offload());
    let is_auto_xdp =
        |backend: &&IoBackend| backend.is_xdp() && *backend.reason() == BackendReason::Hardware;
    let has_direct_return = new_spec.tunnels().is_some_and(|tunnels| tunnels.direct_return);
    port.backend().filter(is_auto_xdp).is_some_and(|backend| {
        prefers_offload(new_spec) && !prefers_offload(old_spec)
            || backend.has_kernel_vxlan() && has_direct_return
    })
}

fn adopt_programs(port: &mut Port, plane: &Plane) -> Result<(), IoBackendError> {
    let id = port.id();
    let netns = port.spec.socket_netns(&plane.resources)?;
    match (&mut port.device, port.spec.frame_match()) {
        (Device::Socket { link, drive, .. }, Some(frame_match)) => drive
            .adopt_programs(&OpenRequest::new(plane, id, &port.spec, &netns, link, frame_match)),
        _ => Ok(()),
    }
}

fn log_detach_error<T>(port: &str, result: Result<T, impl Display>) {
    if let Err(error) = result {
        tracing::warn!(port, %error, "cannot remove the XDP program from the device");
    }
}
