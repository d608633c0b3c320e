//! The hosts that must learn of an address's release before another endpoint takes it. Their rules
//! would otherwise apply the previous owner's permissions to that endpoint. The switch fences off
//! dead hosts instead.

use std::collections::BTreeSet;
use std::net::IpAddr;

use cluster::HostId;
use config::container::RESERVATION_PREFIX;
use model::access::Member;
use model::ipam::Lease;
use model::objects::Model;

use super::state::ClusterState;
use crate::Daemon;
use crate::kind::vni_of;

impl Daemon {
    /// If one of `addresses` is quarantined: the network's VNI, and the live hosts that have rules
    /// about containers there.
    pub fn hosts_to_inform_of_reuse(
        &self,
        network: &str,
        addresses: &[IpAddr],
    ) -> Option<(u32, BTreeSet<HostId>)> {
        let ipam = self.local.switch.inventory.ipam();
        let mut leases = addresses.iter().filter_map(|address| ipam.lease(network, *address));
        // A reservation has no permissions, and has itself waited for the owner before it.
        if !leases.any(|lease| {
            lease.rests_until.is_some() && !lease.owner.starts_with(RESERVATION_PREFIX)
        }) {
            return None;
        }
        hosts_with_rules(self.local.model(), &self.cluster.state, network)
    }

    /// The quarantined addresses of one IP version in this host's blocks, the oldest first.
    pub fn quarantined_addresses(&self, network: &str, is_v6: bool) -> Vec<(IpAddr, Lease)> {
        let mut blocks = self.cluster.state.address_blocks();
        blocks.retain(|block| block.network == network && block.first.is_ipv6() == is_v6);
        let leases = self.local.switch.inventory.ipam().leases_of(network);
        let leases = leases.filter(|(address, lease)| {
            lease.rests_until.is_some() && blocks.iter().any(|block| block.contains(*address))
        });
        let mut leases = Vec::from_iter(leases.map(|(address, lease)| (address, lease.clone())));
        leases.sort_by_key(|(_, lease)| lease.rests_until);
        leases
    }

    /// Frees the first of these [quarantined addresses](Self::quarantined_addresses) whose lease is
    /// unchanged. Nothing may still refer to their previous owners.
    pub fn end_oldest_quarantine(&mut self, network: &str, leases: &[(IpAddr, Lease)]) {
        let inventory = &mut self.local.switch.inventory;
        let is_unchanged = |(address, lease): &&(IpAddr, Lease)| {
            inventory.ipam().lease(network, *address) == Some(lease)
        };
        if let Some((address, _)) = leases.iter().find(is_unchanged) {
            inventory.end_quarantine(network, *address);
        }
    }

    /// Whether too many of the cluster's managers are known to be dead for any request to succeed.
    pub fn lacks_quorum(&self) -> bool {
        self.cluster.state.lacks_quorum()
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
