//! The path of every change: plan it, store its records, then apply it to the switch.

use std::time::Instant;

use base::clock::since_epoch;
use base::host_listeners;
use config::{Config, ObjectValidator};
use model::store::Edit;
use model::{Change, Desired, Plan, Skipped, Stored, ipam};
use switch::SwitchError;
use switch::plane::site;

use crate::Error;
use crate::shutdown::ShutdownMode;
use crate::{Daemon, cluster, kind};

impl Daemon {
    /// Forgets addresses that have rested enough, and devices that are gone.
    ///
    /// # Errors
    ///
    /// [`Error::Store`]; after a restart they rest again, and are forgotten then.
    pub fn expire(&mut self) -> Result<(), Error> {
        let records = self.switch.inventory.expire(since_epoch());
        self.write(&records, Vec::new())
    }

    /// Plans for what the file and `wished` say, without those objects that can't have what they
    /// need, where `may_go` lets them go.
    pub(crate) fn plan_around(
        &self,
        config: &Config,
        mut wished: Vec<Stored>,
        may_go: impl Fn(&Stored) -> bool,
    ) -> Result<(Plan, ObjectValidator, Vec<Skipped>), Error> {
        let mut unplaced = Vec::new();
        loop {
            let (mut desired, mut skipped) = Desired::new(config, &wished);
            if let Some(underlay) = &config.underlay {
                let advertise = underlay.advertise.or(self.swarm_address());
                desired.set_underlay(config::Underlay { advertise, ..underlay.clone() });
            }
            desired.number(&self.numbers());
            desired.route(&self.routings);
            desired.lead_out(&config.outside, &mut skipped);
            if desired.chooses_ports() {
                desired.leave_out(host_listeners::ports());
            }
            let errors = match self.plan(&desired) {
                Err(Error::Plan(errors)) => errors,
                planned => {
                    skipped.append(&mut unplaced);
                    return planned.map(|plan| (plan, desired.into_census(), skipped));
                }
            };
            let before = wished.len();
            wished.retain(|object| {
                let error = errors.iter().find(|e| kind::concerns(e, object) && may_go(object));
                unplaced.extend(error.map(|error| Skipped::Unplaced {
                    object: object.clone(),
                    reason: error.to_string(),
                }));
                error.is_none()
            });
            if wished.len() == before {
                return Err(Error::Plan(errors));
            }
        }
    }

    /// Whether an object was left out, as it is, for want of something: it may go on waiting.
    pub(crate) fn is_unplaced(&self, object: &Stored) -> bool {
        let waits = |skipped: &Skipped| matches!(skipped, Skipped::Unplaced { object: o, .. } if o == object);
        self.skipped.iter().any(waits)
    }

    fn plan(&self, desired: &Desired) -> Result<Plan, Error> {
        self.switch.plan(desired).map_err(|error| match error {
            SwitchError::Plan(errors) => Error::Plan(errors),
            other => Error::Switch(other),
        })
    }

    /// Stores what a plan comes to, and then does it. A device is known to the store before it is
    /// made, and until it is gone.
    pub(crate) fn carry_out(&mut self, plan: Plan, edits: &[Edit]) -> Result<(), Error> {
        let (begun, mut coming, mut going) = (Instant::now(), Vec::new(), Vec::new());
        for change in &plan.changes {
            match change {
                Change::EndpointAdded(e) => coming.extend(site(self.switch.instance(), e)),
                Change::EndpointRemoved(e) => going.extend(site(self.switch.instance(), e)),
                _ => {}
            }
        }
        let new = coming.iter().filter(|&site| !self.sites.contains(site)).cloned();
        let edits = edits.iter().cloned().chain(new.map(Edit::Occupy));
        let edits = edits.chain(plan.vnis.iter().cloned().map(Edit::Number));
        let drains = plan.drains.iter().filter(|record| self.is_own_drain(&plan, record));
        let edits = edits.chain(drains.cloned().map(Edit::Drain));
        let edits = edits.chain(plan.published.iter().cloned().map(Edit::Publish)).collect();
        // What comes back in the same place is not to be forgotten, whether it went before or goes now.
        self.leaving.retain(|site| !coming.contains(site));
        self.write(&plan.records, edits)?;
        self.leaving.extend(going.into_iter().filter(|site| !coming.contains(site)));
        self.sites.extend(coming);
        self.enact(plan, begun)
    }

    /// Does what a plan says, with which it has begun then, and of which all is stored that has to be.
    pub(crate) fn enact(&mut self, plan: Plan, begun: Instant) -> Result<(), Error> {
        let concerns_keys = plan.changes.iter().any(|change| {
            let is_own = matches!(change, Change::EndpointAdded(_) | Change::EndpointRemoved(_));
            change.is_of_sharing() || change.is_of_service() || is_own
        });
        let concerns_others = !plan.changes.iter().all(cluster::is_of_others);
        // Backends that fail here may be those of another host's service.
        let concerns_records = concerns_others || plan.changes.iter().any(Change::is_of_service);
        let removes_network =
            plan.changes.iter().any(|one| matches!(one, Change::NetworkRemoved(_)));
        self.cluster.note(&plan.changes, begun);
        self.cluster.are_own_others |= concerns_others;
        let done = self.switch.carry_out(plan);
        self.followed(done)?;
        if removes_network {
            self.prune_records();
        }
        if concerns_keys {
            self.follow_sharing();
        }
        if concerns_records {
            self.tell_cluster();
        }
        Ok(())
    }

    /// What it comes to that the switch did not follow: a worker is gone or stuck. What is stored is
    /// right, and a new start does it.
    pub(crate) fn followed(&self, done: Result<(), SwitchError>) -> Result<(), Error> {
        done.map_err(|error| {
            self.ending.wish(ShutdownMode::Failed);
            Error::Switch(error)
        })
    }

    /// Writes, if there is anything to write, and forgets the devices that are gone.
    pub(crate) fn write(
        &mut self,
        records: &[ipam::Record],
        edits: Vec<Edit>,
    ) -> Result<(), Error> {
        let ports = &self.switch.ports;
        let gone: Vec<_> =
            self.leaving.iter().filter(|site| !ports.is_orphan(site)).cloned().collect();
        let edits: Vec<_> = gone.iter().cloned().map(Edit::Vacate).chain(edits).collect();
        if records.is_empty() && edits.is_empty() {
            return Ok(());
        }
        self.store.write(records, &edits)?;
        self.leaving.retain(|site| !gone.contains(site));
        gone.iter().for_each(|site| _ = self.sites.remove(site));
        Ok(())
    }
}
