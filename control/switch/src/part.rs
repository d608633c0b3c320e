//! What the parts of the switch share: the state that all of them use, and the phases in which
//! each takes a plan.

use config::Firewall;
use model::Inventory;
use model::objects::{Change, Model, Plan};
use protocols::snooping::GroupUpdates;

use crate::adjacency::{PeerPaths, Rerouted};
use crate::plane::{Plane, Ports};
use crate::sa::static_keys::StaticSa;
use crate::{SwitchError, compile};

/// A part of the switch, which owns its state and keeps it in step with the model.
pub(crate) trait Part {
    /// Does this part's work in one phase of a plan.
    fn follow(
        &mut self,
        phase: Phase,
        plan: &mut Transition,
        context: &mut Context<'_>,
    ) -> Result<(), SwitchError>;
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
