//! Runs the parts: for a plan, and in the passes between plans. This file alone states the order of
//! the phases and steps, and of the parts within each.

use std::time::Instant;

use base::clock::since_epoch;
use model::check::Warning;
use model::objects::Plan;

use crate::part::{Part, Pass, Phase, Step, Transition};
use crate::underlay_link::has_changed;
use crate::{Parts, Switch, SwitchError, compile};

impl Switch {
    /// Applies a plan whose records have been stored. Removed objects leave the tables before their
    /// devices are deleted. Deletions precede creations, which may reuse a name. New devices are
    /// open before the tables refer to them. Unaffected ports lose no packets.
    pub fn execute_plan(&mut self, plan: Plan) -> Result<(), SwitchError> {
        self.process.change_signal.notify_one();
        let Plan { next, changes, retired, .. } = plan;
        let is_first = !std::mem::replace(&mut self.process.has_applied_plan, true);
        let plan = &mut Transition::new(changes, next.objects().clone(), is_first);
        self.run_phase(Phase::Prepare, plan)?;
        if !plan.removals.is_empty() {
            self.run_phase(Phase::Withdraw, plan)?;
            self.publish_removals(plan)?;
            self.run_phase(Phase::Remove, plan)?;
        }
        self.run_phase(Phase::Add, plan)?;
        if !plan.additions.is_empty() {
            self.publish_additions(plan)?;
        }
        self.run_phase(Phase::Activate, plan)?;
        self.inventory = next;
        self.run_phase(Phase::Settle, plan)?;
        if let Err(error) = self.inventory.release(&retired) {
            tracing::error!(%error, "an identifier was released twice");
        }
        self.run_phase(Phase::Release, plan)?;
        self.apply_plan_if_any(plan.follow_up.take())?;
        self.ports.open();
        Ok(())
    }

    /// Repairs what other programs have changed in the kernel, and follows what they may change.
    /// Call it after a netlink event, at the [deadline](Self::deadline), and once a second. Returns
    /// true if the model must be planned again, because the underlay's device has changed.
    pub fn reconcile_devices(&mut self) -> Result<bool, SwitchError> {
        let pass = self.run_pass(&[Step::Repair, Step::Settle])?;
        self.ports.open();
        Ok(has_changed(&self.inventory, &pass.events.links))
    }

    /// Does the periodic maintenance. Call it about once a second.
    pub fn maintain(&mut self) -> Result<(), SwitchError> {
        self.apply_plan_if_any(self.inventory.plan_expired_drains(since_epoch()))?;
        self.spoofing.sample(&self.ports, self.inventory.objects(), self.plane.now().tick());
        self.run_pass(&[Step::Maintain]).map(drop)
    }

    /// When the next timer is due. The result is at most `next_poll` while the switch waits for
    /// something that has no event, such as a container's namespace.
    pub fn deadline(&self, next_poll: Instant) -> Option<Instant> {
        self.parts().iter().filter_map(|part| part.deadline(next_poll, self.view())).min()
    }

    /// What does not work, including other programs' changes that heddle must not or cannot undo.
    /// This queries the kernel.
    pub fn problems(&self) -> Vec<Warning> {
        self.parts().iter().flat_map(|part| part.problems(self.view())).collect()
    }

    pub(crate) fn apply_plan_if_any(&mut self, plan: Option<Plan>) -> Result<(), SwitchError> {
        plan.map_or(Ok(()), |plan| self.execute_plan(plan))
    }

    fn run_phase(&mut self, phase: Phase, plan: &mut Transition) -> Result<(), SwitchError> {
        let (parts, mut context) = self.split();
        parts.in_order().into_iter().try_for_each(|part| part.follow(phase, plan, &mut context))
    }

    fn run_pass(&mut self, steps: &[Step]) -> Result<Pass, SwitchError> {
        let mut pass = Pass::default();
        for &step in steps {
            let (parts, mut context) = self.split();
            for part in parts.in_order() {
                part.reconcile(step, &mut pass, &mut context)?;
            }
        }
        self.apply_plan_if_any(pass.follow_up.take())?;
        Ok(pass)
    }

    fn publish_removals(&mut self, plan: &Transition) -> Result<(), SwitchError> {
        let tables =
            compile::apply_changes(&self.plane.tables(), &plan.removals, &plan.next, &self.paths);
        Ok(self.plane.publish(compile::listen(&tables, &plan.groups))?)
    }

    fn publish_additions(&mut self, plan: &Transition) -> Result<(), SwitchError> {
        let Transition { additions, next, rerouted, .. } = plan;
        let tables = compile::apply_changes(&self.plane.tables(), additions, next, &self.paths);
        Ok(self.plane.publish(compile::reroute(&tables, rerouted, next, &self.paths))?)
    }
}

impl<'a> Parts<'a> {
    /// 1. `access` is first, because the log names connections by the routes that they have used.
    /// 2. All later parts read the state of the ports, which `devices` and `lans` set.
    /// 3. The rules of `host` cover only the devices that are open.
    /// 4. In `tunnels`, the underlay's I/O mode depends on the published ports that `host` has chosen.
    /// 5. A health check of `services` needs its backend's port and path.
    fn in_order(self) -> [&'a mut dyn Part; 6] {
        [self.access, self.devices, self.lans, self.host, self.tunnels, self.services]
    }
}
