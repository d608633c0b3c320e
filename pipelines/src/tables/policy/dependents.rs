//! The service flows whose verdicts were derived from one endpoint's resolved addresses.
//!
//! The kernel repeats such a verdict without reading those addresses, so a change for the server's
//! address has to revoke the flow before DNS responds. No worker takes the lock.
//!
//! | thread | order of its steps |
//! |---|---|
//! | DNS | changes a pair; under the lock, raises the version and revokes flows; responds |
//! | control | reads the version; evaluates the rules; under the lock, compares it and adds a flow |

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use dataplane::flows::{Fields, ServiceFlow, Table};

use crate::packet::address::Address;

/// A clone refers to the same flows.
#[derive(Clone, Default)]
pub(super) struct Dependents(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    version: u64,
    next_id: u64,
    /// By the server's address, and an ID.
    flows: BTreeMap<(Address, u64), DependentFlow>,
}

/// Identifies a service flow.
pub(crate) struct DependentFlow {
    pub(crate) table: Arc<Table>,
    pub(crate) matched: Fields,
    pub(crate) kind: ServiceFlow,
}

/// The version of the resolved addresses from which a verdict for one address was derived.
#[derive(Clone)]
pub(crate) struct Dependency {
    dependents: Dependents,
    address: Address,
    version: u64,
}

/// While this exists, a change for its address revokes its flow.
pub(crate) struct Registration {
    dependents: Dependents,
    key: (Address, u64),
}

impl Dependents {
    /// Call this before the rules are evaluated.
    pub(super) fn dependency(&self, address: Address) -> Dependency {
        let version = self.lock().version;
        Dependency { dependents: self.clone(), address, version }
    }

    /// Call this after a pair with `address` has changed.
    pub(super) fn revoke(&self, address: Address) {
        let mut state = self.lock();
        state.version += 1;
        for (_, flow) in state.flows.extract_if((address, 0)..=(address, u64::MAX), |_, _| true) {
            flow.table.retire_service_flow(&flow.matched, flow.kind);
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Dependency {
    /// Calls `insert_flow` unless the verdict may be outdated. `None` if `flow` was not inserted.
    pub(crate) fn register(
        &self,
        flow: DependentFlow,
        insert_flow: impl FnOnce() -> bool,
    ) -> Option<Registration> {
        let mut state = self.dependents.lock();
        if state.version != self.version || !insert_flow() {
            return None;
        }
        let key = (self.address, state.next_id);
        state.next_id += 1;
        state.flows.insert(key, flow);
        Some(Registration { dependents: self.dependents.clone(), key })
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.dependents.lock().flows.remove(&self.key);
    }
}

#[cfg(test)]
mod tests {
    use zerocopy::FromZeros;

    use super::*;

    const SERVER: Address = Address::v4([203, 0, 113, 1]);

    fn flow() -> DependentFlow {
        let table = Arc::new(Table::without_programs(67).unwrap());
        DependentFlow { table, matched: Fields::new_zeroed(), kind: ServiceFlow::Stateless }
    }

    #[test]
    fn a_verdict_from_before_a_change_gets_no_flow() {
        let dependents = Dependents::default();
        let dependency = dependents.dependency(SERVER);
        dependents.revoke(SERVER);
        assert!(dependency.register(flow(), || panic!("the flow was inserted")).is_none());
    }

    #[test]
    fn only_inserted_flows_are_kept_and_only_while_they_are_registered() {
        let dependents = Dependents::default();
        let dependency = dependents.dependency(SERVER);
        let registrations =
            [true, false, true].map(|result| dependency.register(flow(), || result));
        assert_eq!(dependents.lock().flows.len(), 2);
        drop(registrations);
        assert!(dependents.lock().flows.is_empty());
    }
}
