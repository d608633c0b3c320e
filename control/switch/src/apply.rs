//! Applies a plan. This file alone states the order of the phases, and of the parts within each.

use model::objects::Plan;

use crate::part::{Part, Phase, Transition};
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

    pub(crate) fn apply_plan_if_any(&mut self, plan: Option<Plan>) -> Result<(), SwitchError> {
        plan.map_or(Ok(()), |plan| self.execute_plan(plan))
    }

    fn run_phase(&mut self, phase: Phase, plan: &mut Transition) -> Result<(), SwitchError> {
        let (Parts { access, devices, lans, host, tunnels, services }, mut context) = self.split();
        // 1. `access` is first, because the log names connections by the routes that they have used.
        // 2. All later parts read the state of the ports, which `devices` and `lans` set.
        // 3. The rules of `host` cover only the devices that are open.
        // 4. In `tunnels`, the underlay's I/O mode depends on the published ports that `host` has chosen.
        // 5. A health check of `services` needs its backend's port and path.
        let order: [&mut dyn Part; 6] = [access, devices, lans, host, tunnels, services];
        order.into_iter().try_for_each(|part| part.follow(phase, plan, &mut context))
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
