//! What the parts of the switch share: the state that all of them use, the phases in which each
//! takes a plan, and the steps in which each follows the kernel and the time.

use std::time::Instant;

use config::Firewall;
use dataplane::ids::PortId;
use model::Inventory;
use model::check::Warning;
use model::objects::{Change, Model, Plan};
use netdev::netlink::Events;
use protocols::snooping::GroupUpdates;

use crate::adjacency::{PeerPaths, Rerouted};
use crate::plane::{Plane, Ports};
use crate::sa::static_keys::StaticSa;
use crate::{SwitchError, compile};

/// A part of the switch, which owns its state and keeps it in step with the model and the kernel.
pub(crate) trait Part {
    /// Does this part's work in one phase of a plan.
    fn follow(
        &mut self,
        phase: Phase,
        plan: &mut Transition,
        context: &mut Context<'_>,
    ) -> Result<(), SwitchError>;

    /// Does this part's work in one step of a pass: it undoes what other programs have changed,
    /// follows what they may change, and runs its timers.
    fn reconcile(
        &mut self,
        step: Step,
        pass: &mut Pass,
        context: &mut Context<'_>,
    ) -> Result<(), SwitchError>;

    /// When this part needs the next pass, apart from that after an event and that of each second.
    /// It returns `next_poll` while it waits for something that has no event.
    fn deadline(&self, _next_poll: Instant, _view: View<'_>) -> Option<Instant> {
        None
    }

    /// What does not work, such as a change by another program that this part must not or cannot
    /// undo. It may query the kernel.
    fn problems(&self, _view: View<'_>) -> Vec<Warning> {
        Vec::new()
    }
}

/// The steps of a pass between plans, in order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Step {
    /// The ports follow their devices. Those that are opened pass no packets yet.
    Repair,
    /// The tables have the ports' states, and the pass has the kernel's events.
    Settle,
    /// Ageing and sampling, in a pass of their own once a second.
    Maintain,
}

/// A pass while it runs.
#[derive(Default)]
pub(crate) struct Pass {
    /// The events of the host's namespace since the last pass.
    pub events: Events,
    /// The ports that [`Step::Repair`] has opened.
    pub opened: Vec<PortId>,
    /// A plan that has to follow the pass.
    pub follow_up: Option<Plan>,
}

/// The phases of a plan, in order. `apply` says what happens between them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Phase {
    /// Nothing has changed yet.
    Prepare,
    /// The removed objects are about to leave the tables. Only a plan with removals has this phase.
    Withdraw,
    /// No worker refers to the removed objects, so their devices can be deleted. Their numbers are
    /// not reused yet.
    Remove,
    /// The tables are about to refer to the added objects, so their devices must be opened.
    Add,
    /// The workers forward by the next model.
    Activate,
    /// The next model is the current one.
    Settle,
    /// The removed objects' numbers are free.
    Release,
}

/// A plan while it is applied.
pub(crate) struct Transition {
    pub next: Model,
    pub changes: Vec<Change>,
    pub removals: Vec<Change>,
    /// The changes that are no removals.
    pub additions: Vec<Change>,
    /// Whether it is the first plan of this process.
    pub is_first: bool,
    /// The group memberships that are published with the removals.
    pub groups: GroupUpdates,
    /// The peers whose rows are published again with the additions.
    pub rerouted: Rerouted,
    /// A plan that has to follow this one.
    pub follow_up: Option<Plan>,
}

impl Transition {
    pub(crate) fn new(changes: Vec<Change>, next: Model, is_first: bool) -> Self {
        let (removals, additions) = changes.iter().cloned().partition(Change::is_removal);
        let rerouted = Rerouted::Peers([].into());
        let (groups, follow_up) = Default::default();
        Self { next, changes, removals, additions, is_first, groups, rerouted, follow_up }
    }
}

/// Whether changes can affect ports. Changes of remote endpoints and services cannot: if one
/// affects a peer, the plan also contains a change of that peer.
pub(crate) fn affects_ports(changes: &[Change]) -> bool {
    changes.iter().any(|change| !change.concerns_remote() && !change.concerns_service())
}

/// The state that no part owns.
pub(crate) struct Context<'a> {
    /// Until [`Phase::Settle`], it has the model from before the plan.
    pub inventory: &'a Inventory,
    pub plane: &'a mut Plane,
    pub ports: &'a mut Ports,
    /// The compiler's input beside the model.
    pub paths: &'a mut PeerPaths,
    pub static_sas: &'a [StaticSa],
    /// The prefix of the aliases of all devices that this instance creates.
    pub instance: &'a str,
    pub firewall: Firewall,
}

/// The shared state, for queries.
#[derive(Clone, Copy)]
pub(crate) struct View<'a> {
    pub model: &'a Model,
    pub plane: &'a Plane,
    pub ports: &'a Ports,
    pub paths: &'a PeerPaths,
    pub instance: &'a str,
}

impl<'a> Context<'a> {
    pub(crate) fn model(&self) -> &'a Model {
        self.inventory.objects()
    }

    /// Publishes the rows of the peers whose paths have changed.
    pub(crate) fn reroute(&mut self, rerouted: &Rerouted) -> Result<(), SwitchError> {
        if rerouted.is_empty() {
            return Ok(());
        }
        let tables = compile::reroute(&self.plane.tables(), rerouted, self.model(), self.paths);
        Ok(self.plane.publish(tables)?)
    }
}
