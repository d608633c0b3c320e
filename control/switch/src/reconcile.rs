//! Periodic maintenance, and reconciliation with changes of devices and routes on the host.

use std::sync::Arc;
use std::time::Duration;

use base::clock::since_epoch;
use tokio::sync::Notify;

use crate::Switch;
use crate::SwitchError;
use crate::plane::Device;
use crate::underlay_link::look_at;

impl Switch {
    /// What is done every second or so.
    ///
    /// # Errors
    ///
    /// [`SwitchError`] when a worker is gone or stuck.
    pub fn tend(&mut self) -> Result<(), SwitchError> {
        self.plane.sweep()?;
        if let Some(plan) = self.inventory.pass(since_epoch()) {
            self.carry_out(plan)?;
        }
        self.plane.end_adoption();
        self.plane.follow_return_paths()?;
        if !self.inventory.model().services.is_empty() {
            self.plane.expire_connections(self.begun());
        }
        self.sounder.note_traffic(self.inventory.model(), &self.plane);
        self.weigh();
        self.restrain()?;
        let now = self.plane.now().tick();
        self.duplicates.follow(self.plane.duplicates(), self.inventory.model(), now);
        self.spoofing.sample(&self.ports, self.inventory.model(), now);
        Ok(())
    }

    /// Is notified of each change of the model.
    pub fn changes(&self) -> Arc<Notify> {
        Arc::clone(&self.changes)
    }

    /// Whether any peer was sent a packet in the last five seconds, as far as [`Switch::tend`] has seen.
    pub fn has_sent_to_peers(&self) -> bool {
        self.sounder.last_traffic().is_some_and(|at| at.elapsed() < Duration::from_secs(5))
    }

    /// Whether [`Switch::look_after`] is needed several times a second, even without a change of the
    /// model or a netlink event of the host.
    pub fn needs_polling(&self) -> bool {
        let soon = Duration::from(self.plane.now()) + Duration::from_secs(1);
        self.snooper.has_member_timer_before(soon)
            || self.plane.offloaded().is_some()
            || self.ports.iter().any(|(_, port)| port.needs_polling())
    }

    /// Looks after containers that came and went, and ways to peers that are others now. Answers
    /// whether the underlay's device is another than what there is was planned for; as long as that
    /// is so, with any news of the host's devices.
    ///
    /// # Errors
    ///
    /// [`SwitchError`] when a worker is gone or stuck.
    pub fn look_after(&mut self) -> Result<bool, SwitchError> {
        let heard = self.ports.look_after(&self.plane)?;
        self.plane.follow_ports(&mut self.ports, heard)?;
        if self.plane.has_lost_ports() {
            self.plane.sweep()?;
        }
        self.plane.sweep_flows();
        self.maintain_host()?;
        if heard {
            self.follow_parents(&self.inventory.model().clone(), true);
        }
        self.ports.open();
        self.sound_anew();
        let model = self.inventory.model();
        let device = model.underlay.as_ref().map(|underlay| &*underlay.spec.device);
        let is_another =
            heard && device.is_some_and(|device| look_at(device) != *self.inventory.link());
        let underlay = model.underlay.as_ref().map(|underlay| underlay.id);
        self.find_ways()?;
        self.take_in_published()?;
        self.attend_served(underlay)?;
        Ok(is_another)
    }

    /// Has the underlay be driven as direct server return needs it, after the tables say by which frames packets leave.
    pub(crate) fn take_in_published(&mut self) -> Result<(), SwitchError> {
        let model = self.inventory.model();
        let Some(underlay) = &model.underlay else { return Ok(()) };
        self.ports.set_detour(underlay.id, self.scout.detour(model));
        if self.ports.take_in_published(&self.plane, underlay.id)? {
            self.find_ways()?;
        }
        Ok(())
    }

    /// Finds out what paths carry from an address that is here by now.
    fn sound_anew(&mut self) {
        let model = self.inventory.model();
        let port = model.underlay.as_ref().and_then(|underlay| self.ports.port(underlay.id));
        let is_laid = port.is_some_and(|port| matches!(port.device, Device::Driven { .. }));
        if is_laid && !self.is_laid && self.sounder.prober().is_none() {
            self.sounder.follow(model);
        }
        self.is_laid = is_laid;
    }
}
