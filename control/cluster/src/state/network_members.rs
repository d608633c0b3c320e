//! Which hosts are in which overlay networks, as part of the replicated state. Hosts that share a
//! network become peers.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::HostId;

/// The other hosts in each of a host's networks, by VNI.
pub type NetworkPeers = BTreeMap<u32, BTreeSet<HostId>>;

/// Distinguishes a host's current membership of a network from earlier ones, so that its old
/// records do not return when it rejoins.
///
/// The managers number the occasions on which hosts leave networks. A host writes its latest such
/// number into its record sets, and a set is valid only if that number is at least what it was when
/// the host joined the network.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MembershipEpochs {
    /// The epoch that the receiving host writes into its record sets; zero if it has never left a
    /// network.
    pub own: u64,
    /// By VNI, the epoch that each other host had when it joined the network. Zeros are omitted.
    pub others: BTreeMap<u32, BTreeMap<HostId, u64>>,
}

/// The networks of every host.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkMembers {
    hosts: BTreeMap<HostId, HostNetworks>,
    /// For each VNI, the value of `count` when a host last joined or left the network.
    changed: BTreeMap<u32, u64>,
    count: u64,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct HostNetworks {
    networks: BTreeSet<u32>,
    #[serde(rename = "since")]
    changed_at: u64,
    /// The value of the global change counter when the host last left a network.
    #[serde(default, rename = "left")]
    left_at: u64,
    /// The value of `left_at` when the host joined each network. Zeros are omitted.
    #[serde(default, rename = "stays")]
    epochs: BTreeMap<u32, u64>,
}

impl MembershipEpochs {
    /// The lowest membership epoch with which a host's record set is valid in a network.
    pub fn of(&self, host: HostId, vni: u32) -> u64 {
        self.others.get(&vni).and_then(|hosts| hosts.get(&host)).copied().unwrap_or_default()
    }
}

impl NetworkMembers {
    /// Sets the networks that a host is in.
    pub fn attend(&mut self, host: HostId, networks: BTreeSet<u32>) {
        if self.hosts.get(&host).is_some_and(|entry| entry.networks == networks) {
            return;
        }
        self.count += 1;
        let HostNetworks { networks: previous, left_at, mut epochs, .. } =
            self.hosts.remove(&host).unwrap_or_default();
        epochs.retain(|vni, _| networks.contains(vni));
        let joined_vnis = networks.difference(&previous).filter(|_| left_at > 0);
        epochs.extend(joined_vnis.map(|vni| (*vni, left_at)));
        let left_at = if previous.is_subset(&networks) { left_at } else { self.count };
        let changed_vnis: Vec<_> = previous.symmetric_difference(&networks).copied().collect();
        self.hosts.insert(host, HostNetworks { networks, changed_at: self.count, left_at, epochs });
        for network in changed_vnis {
            if self.hosts.values().any(|entry| entry.networks.contains(&network)) {
                self.changed.insert(network, self.count);
            } else {
                self.changed.remove(&network);
            }
        }
    }

    /// Removes a host from all networks.
    pub fn forget(&mut self, host: HostId) {
        self.attend(host, BTreeSet::new());
        self.hosts.remove(&host);
    }

    /// After a recovery, sets the change counter and the revision of each of `hosts` to `count`, so
    /// that they all receive an update.
    pub(super) fn raise_revision(&mut self, count: u64, hosts: impl Iterator<Item = HostId>) {
        self.count = count;
        hosts.for_each(|host| self.hosts.entry(host).or_default().changed_at = count);
    }

    /// The total number of network membership changes so far.
    pub fn count(&self) -> u64 {
        self.count
    }

    /// The value of the change counter at the last membership change in any of a host's networks.
    pub fn revision(&self, host: HostId) -> u64 {
        let Some(entry) = self.hosts.get(&host) else { return 0 };
        let revisions = entry.networks.iter().filter_map(|network| self.changed.get(network));
        revisions.copied().fold(entry.changed_at, u64::max)
    }

    /// The other hosts in each of a host's networks.
    pub fn around(&self, host: HostId) -> NetworkPeers {
        let Some(local) = self.hosts.get(&host) else { return NetworkPeers::new() };
        let mut peers: NetworkPeers =
            local.networks.iter().map(|vni| (*vni, BTreeSet::new())).collect();
        for (other, entry) in self.hosts.iter().filter(|(other, _)| **other != host) {
            for vni in entry.networks.intersection(&local.networks) {
                peers.entry(*vni).or_default().insert(*other);
            }
        }
        peers
    }

    /// The [`MembershipEpochs`] of a host and of the hosts that share a network with it.
    pub fn stays(&self, host: HostId) -> MembershipEpochs {
        let Some(local) = self.hosts.get(&host) else { return MembershipEpochs::default() };
        let mut epochs = MembershipEpochs { own: local.left_at, ..MembershipEpochs::default() };
        for (other, entry) in self.hosts.iter().filter(|(other, _)| **other != host) {
            for (vni, epoch) in entry.epochs.iter().filter(|(v, _)| local.networks.contains(v)) {
                epochs.others.entry(*vni).or_default().insert(*other, *epoch);
            }
        }
        epochs
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_is_notified_only_of_changes_in_its_own_networks() {
        let mut members = NetworkMembers::default();
        let mut set_networks = |host, networks: &[u32]| {
            let hosts = [1, 2, 3].map(HostId);
            let old_revisions = hosts.map(|host| members.revision(host));
            members.attend(HostId(host), networks.iter().copied().collect());
            let peers = hosts.map(|host| {
                let peers: BTreeSet<_> = members.around(host).into_values().flatten().collect();
                peers.iter().map(|h| h.0).collect()
            });
            let is_notified = |(host, old): &(HostId, u64)| members.revision(*host) > *old;
            let notified_hosts = hosts.into_iter().zip(old_revisions).filter(is_notified);
            (peers, notified_hosts.map(|(host, _)| host.0).collect::<Vec<_>>())
        };
        let no_hosts = Vec::<u64>::new;
        assert_eq!(set_networks(1, &[5000, 6000]), ([no_hosts(), no_hosts(), no_hosts()], vec![1]));
        assert_eq!(set_networks(2, &[5000]), ([vec![2], vec![1], no_hosts()], vec![1, 2]));
        assert_eq!(set_networks(3, &[7000]), ([vec![2], vec![1], no_hosts()], vec![3]));
        assert_eq!(set_networks(3, &[7000, 6000]), ([vec![2, 3], vec![1], vec![1]], vec![1, 3]));
        assert_eq!(set_networks(3, &[7000, 6000]).1, no_hosts());
        assert_eq!(set_networks(1, &[5000]), ([vec![2], vec![1], no_hosts()], vec![1, 3]));
        members.forget(HostId(2));
        assert!(members.around(HostId(1)).values().all(BTreeSet::is_empty));
        assert_eq!(members.changed.keys().copied().collect::<Vec<_>>(), [5000, 6000, 7000]);
    }
}
