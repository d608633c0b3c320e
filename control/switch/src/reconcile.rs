//! Periodic maintenance, and reconciliation with changes of devices and routes on the host.

use base::clock::since_epoch;

use crate::devices::Devices;
use crate::underlay_link::{look_at, may_have_changed};
use crate::{Parts, Switch, SwitchError};

impl Switch {
    /// Does the periodic maintenance. Call it about once a second.
    pub fn maintain(&mut self) -> Result<(), SwitchError> {
        self.plane.sweep()?;
        self.plane.count_slow_path_drops();
        self.ports.count_unread_frames();
        self.access.maintain(&self.plane);
        self.apply_plan_if_any(self.inventory.plan_expired_drains(since_epoch()))?;
        self.spoofing.sample(&self.ports, self.inventory.objects(), self.plane.now().tick());
        let (Parts { lans, tunnels, services, .. }, mut context) = self.split();
        services.maintain(&mut context)?;
        tunnels.maintain(&context);
        lans.maintain(&mut context)?;
        self.apply_remote_failures()
    }

    /// Handles the requests on the ports' sessions. Returns false if there were none, after which
    /// the caller waits for [more](crate::plane::Plane::session_readiness).
    pub fn serve_sessions(&mut self) -> Result<bool, SwitchError> {
        let had_requests = self.ports.serve_sessions(&self.plane)?;
        if self.plane.mac_table.has_pending_flush() {
            self.plane.sweep()?;
        }
        Ok(had_requests)
    }

    /// Adds readers to a saturated veth. Call it after each
    /// [signal](crate::plane::Plane::saturation_signal).
    pub fn rebalance_readers(&mut self) -> Result<(), SwitchError> {
        Ok(self.ports.rebalance_readers(&self.plane, self.inventory.objects())?)
    }

    /// Whether [`Switch::reconcile_devices`] must be called several times a second, even without
    /// model changes or netlink events.
    pub fn needs_polling(&self) -> bool {
        self.lans.needs_polling(&self.plane)
            || self.plane.offloaded().is_some_and(|sweeper| sweeper.has_active_flows())
            || self.connection_log().is_busy()
            || self.ports.iter().any(|(_, port)| port.needs_polling())
    }

    /// Reconciles ports, the host's configuration and next hops with the kernel's state. Returns
    /// true if the model must be planned again, because a link event has changed the underlay's
    /// device.
    pub fn reconcile_devices(&mut self) -> Result<bool, SwitchError> {
        let (Parts { access, devices, lans, host, tunnels, .. }, mut context) = self.split();
        let context = &mut context;
        let (events, opened) = devices.reconcile(context)?;
        let has_link_events = !events.is_empty();
        lans.update_link_states(context)?;
        Devices::activate(&opened, context);
        context.plane.age_flows();
        access.reconcile(has_link_events, context)?;
        host.updater(context).maintain()?;
        devices.repair(has_link_events, context);
        context.ports.open();
        tunnels.reconcile(has_link_events, context)?;
        lans.update_snooped_ports(context)?;
        let device = context.model().underlay.as_ref().map(|underlay| &*underlay.spec.device);
        let device = device.filter(|device| has_link_events && may_have_changed(device, &events));
        Ok(device.is_some_and(|device| look_at(device) != *context.inventory.link()))
    }
}
