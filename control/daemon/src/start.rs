//! Startup: restores stored objects and address leases, except those that conflict with the
//! configuration file, and removes stale devices.

use std::collections::HashSet;

use base::clock::since_epoch;
use config::OUTSIDE;
use model::device_location::DeviceLocation;
use model::ipam::{self, Ipam};
use model::store::State;
use model::{IdTable, Inventory, ListenerKey, Model, PlanError};
use switch::egress_nat;
use switch::plane::site;

use super::{Daemon, Error, list};

impl Daemon {
    /// The first plan. What was made at run time, and addresses that others had, never keep the
    /// file's objects from what they name.
    pub(crate) fn take_up(&mut self, kept: State, register: Option<IdTable>) -> Result<(), Error> {
        let State { mut leases, mut published, vnis, drains, .. } = kept;
        let (mut plan, census, skipped) = loop {
            let ipam = Ipam::restore(ipam::QUARANTINE, leases.iter().cloned(), since_epoch());
            let inventory = Inventory::new(ipam).numbered(vnis.iter().cloned());
            let inventory = inventory.publishing(published.iter().cloned());
            let inventory = inventory.draining(drains.iter().cloned());
            self.switch.inventory = match &register {
                Some(register) => inventory.registered(register.clone()),
                None => inventory,
            };
            self.follow_slices();
            let objects = self.stored.values().cloned().collect();
            match self.plan_around(&self.config, objects, |_| true) {
                Err(Error::Plan(errors)) => {
                    let before = (leases.len(), published.len());
                    leases.retain(|lease| !errors.iter().any(|e| is_held(e, lease)));
                    published.retain(|one| !errors.iter().any(|e| is_chosen(e, one)));
                    if (leases.len(), published.len()) == before {
                        return Err(Error::Plan(errors));
                    }
                    tracing::error!(
                        error = list(&errors),
                        "releasing stored addresses or published ports that conflict with the \
                         configuration"
                    );
                }
                planned => {
                    let planned = planned?;
                    // Its host's other heddle may have had another configuration.
                    if !self.leave_out_of_cluster(planned.0.next.model()) {
                        break planned;
                    }
                }
            }
        };
        (self.census, self.skipped) = (census, skipped);
        self.warn_of_skipped();
        plan.next.forget_owners();
        if !self.switch.plane.is_heir() {
            self.clear_stale(plan.next.model());
        }
        self.carry_out(plan, &[])
    }

    /// Removes devices of endpoints that are no more: they went while heddle was down, or just
    /// before it died.
    pub(crate) fn clear_stale(&mut self, model: &Model) {
        let wanted = model.endpoints.values().filter_map(|e| site(self.switch.instance(), e));
        let wanted: HashSet<DeviceLocation> = wanted.collect();
        for site in self.sites.difference(&wanted) {
            if site.alias == format!("{}{OUTSIDE}", self.switch.instance()) {
                egress_nat::clear(site);
            }
            self.switch.ports.clear(site.clone());
            self.leaving.push(site.clone());
        }
    }
}

/// Whether an address is not to be had because of this lease.
fn is_held(error: &PlanError, lease: &ipam::Record) -> bool {
    let source = match error {
        PlanError::RemoteAddress { network, address, .. } => {
            return (network, address) == (&lease.network, &lease.address);
        }
        PlanError::Address { source, .. } | PlanError::Vip { source, .. } => source,
        _ => return false,
    };
    match source {
        ipam::Error::Taken { network, address, .. }
        | ipam::Error::Resting { network, address, .. } => {
            (network, address) == (&lease.network, &lease.address)
        }
        _ => false,
    }
}

/// Whether a published port is not to be had because it was chosen for this.
fn is_chosen(error: &PlanError, ((name, ..), chosen): &(ListenerKey, u16)) -> bool {
    matches!(error, PlanError::Published { port, owner, .. } if (owner, port) == (name, chosen))
}
