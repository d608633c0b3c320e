//! Which hosts have applied this host's records. A host sends its next sync request only after it
//! has applied the last response, so a request that has to wait acknowledges the whole store.

use std::collections::BTreeSet;
use std::rc::Rc;

use super::ReplicaStore;
use crate::HostId;
use crate::records::LocalRecords;
use crate::records::relays::RELAY_THRESHOLD;
use crate::records::signed_set::RecordSetId;

impl ReplicaStore {
    pub(super) fn record_up_to_date(&self, host: HostId) {
        let mut state = self.state.borrow_mut();
        let number = state.version.number;
        state.scope.applied_versions.insert(host, number);
    }

    /// Those of `hosts` that may not have applied the `latest` local records of a network. In a
    /// network with relays that is not known, and the result is empty.
    pub(crate) fn lagging_hosts(
        &self,
        latest: &Rc<LocalRecords>,
        vni: u32,
        mut hosts: BTreeSet<HostId>,
    ) -> BTreeSet<HostId> {
        let state = self.state.borrow();
        let scope = &state.scope;
        let peers = scope.peers.as_ref().and_then(|peers| peers.get(&vni));
        if peers.is_some_and(|peers| peers.len() > RELAY_THRESHOLD) {
            return BTreeSet::new();
        }
        if Rc::ptr_eq(latest, &scope.local_records) {
            let own_set = state.sets.get(&RecordSetId { host: scope.host, vni });
            let version = own_set.map(|stored| &stored.set.version.number);
            hosts.retain(|host| scope.applied_versions.get(host) < version);
        }
        hosts
    }
}
