//! Removes the endpoints of a [silent](super::data_paths) host whose address or name another
//! endpoint takes. That host cannot withdraw them, and a task that has moved must not wait for it.

use std::collections::BTreeSet;

use cluster::records::EndpointRecord;
use config::service::BackendTarget;
use dataplane::ids::{MacAddr, SegmentId};
use model::objects::Model;
use serde_json::Value;

use super::endpoints::{EndpointKey, is_imported};
use super::state::ClusterState;
use super::{ClusterSync, swarm_ipv6};
use crate::kind::network_with_vni;
use crate::reconcile::LocalState;

impl ClusterSync {
    /// Removes the silent hosts' endpoints that have an address of the new local endpoint with this
    /// body.
    pub(crate) fn claim_addresses(&mut self, local: &mut LocalState, body: &Value) {
        if self.state.hosts.data_paths.is_empty() {
            return;
        }
        let Ok(endpoint) = config::PortConfig::from_json(body.clone()) else { return };
        let model = local.model();
        let Some(network) = model.networks.get(&endpoint.network) else { return };
        let addresses = endpoint.addresses.iter();
        let claims = addresses.map(|address| BackendTarget::Address(address.ip, None));
        let replaced = owners(model, network.id, claims)
            .filter_map(|mac| self.state.silent_endpoint(model, network.id, mac))
            .collect();
        self.state.mark_replaced(&replaced);
        self.topology.apply_endpoints(local, &mut self.state, replaced);
    }
}

impl ClusterState {
    /// Marks and returns the silent hosts' endpoints that conflict with the live hosts' endpoints
    /// among `keys`.
    pub(super) fn replace_silent_endpoints(
        &mut self,
        local: &LocalState,
        keys: &BTreeSet<EndpointKey>,
    ) -> BTreeSet<EndpointKey> {
        let mut replaced = BTreeSet::new();
        if self.hosts.data_paths.is_empty() {
            return replaced;
        }
        for key @ (host, name) in keys.iter().filter(|(host, _)| !self.hosts.is_dead(*host)) {
            let Some(records) = self.hosts.records.get(host) else { continue };
            for record in records.endpoints_called(name) {
                replaced.extend(self.conflicts(local.model(), record, !is_imported(local, key)));
            }
        }
        self.mark_replaced(&replaced);
        replaced
    }

    /// The silent hosts' endpoints that have an address of this one. Hosts may share a name, so
    /// only a new endpoint takes that over.
    fn conflicts(&self, model: &Model, record: &EndpointRecord, is_new: bool) -> Vec<EndpointKey> {
        let Some(network) = network_with_vni(model, record.vni) else { return Vec::new() };
        let addresses = swarm_ipv6::unclaimed(model, self, network, &record.mac, &record.addresses);
        let claims = addresses.iter().map(|net| BackendTarget::Address(net.addr(), None));
        let name = is_new.then(|| BackendTarget::Endpoint(record.name.clone()));
        let macs = owners(model, network.id, claims.chain(name)).chain(record.mac.parse().ok());
        macs.filter_map(|mac| self.silent_endpoint(model, network.id, mac)).collect()
    }

    /// The endpoint with this MAC address, if it is on a silent host.
    fn silent_endpoint(
        &self,
        model: &Model,
        segment: SegmentId,
        mac: MacAddr,
    ) -> Option<EndpointKey> {
        let remote = &model.remotes.get(&(segment, mac))?.spec;
        let mut members = self.shared.view.members.iter();
        let (&host, _) = members.find(|(_, member)| member.name == remote.peer)?;
        self.hosts.is_silent(host).then_some((host, remote.name.clone()?))
    }

    fn mark_replaced(&mut self, endpoints: &BTreeSet<EndpointKey>) {
        for (host, name) in endpoints.iter() {
            self.hosts.data_paths.mark_replaced(*host, name);
        }
    }
}

/// The MAC addresses of the endpoints that have these addresses or names.
fn owners(
    model: &Model,
    segment: SegmentId,
    claims: impl Iterator<Item = BackendTarget>,
) -> impl Iterator<Item = MacAddr> {
    claims.filter_map(move |claim| Some(model.address_owner(segment, &claim)?.mac))
}
