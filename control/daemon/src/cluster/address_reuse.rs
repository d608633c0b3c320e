//! The hosts that must learn of an address's release before another endpoint takes it. Their rules
//! would otherwise apply the previous owner's permissions to that endpoint. The switch fences off
//! dead hosts instead.

use std::collections::BTreeSet;

use cluster::HostId;
use config::container::RESERVATION_PREFIX;
use model::access::Member;
use model::objects::Model;

use super::state::ClusterState;
use crate::Daemon;
use crate::kind::vni_of;

impl Daemon {
    /// If `endpoint` takes a quarantined address: its network's VNI, and the live hosts that have
    /// rules about containers there.
    pub fn hosts_to_inform_of_reuse(
        &self,
        endpoint: &config::PortConfig,
    ) -> Option<(u32, BTreeSet<HostId>)> {
        let network = &endpoint.network;
        let ipam = self.local.switch.inventory.ipam();
        let mut leases =
            endpoint.addresses.iter().filter_map(|address| ipam.lease(network, address.ip));
        // A reservation has no permissions, and has itself waited for the owner before it.
        if !leases.any(|lease| {
            lease.rests_until.is_some() && !lease.owner.starts_with(RESERVATION_PREFIX)
        }) {
            return None;
        }
        hosts_with_rules(self.local.model(), &self.cluster.state, network)
    }
}

/// A network's VNI, and the other live hosts that have rules about containers in it, if any.
pub(super) fn hosts_with_rules(
    model: &Model,
    state: &ClusterState,
    network: &str,
) -> Option<(u32, BTreeSet<HostId>)> {
    let vni = vni_of(model, network)?;
    let members = model.members_of(model.networks.get(network)?.id);
    let peers: BTreeSet<_> =
        members.filter(Member::identifies_clients).filter_map(|member| member.peer()).collect();
    let mut hosts = BTreeSet::new();
    for (host, member) in &state.shared.view.members {
        if peers.contains(member.name.as_str()) && !state.hosts.is_dead(*host) {
            hosts.insert(*host);
        }
    }
    (!hosts.is_empty()).then_some((vni, hosts))
}
