//! The view of the cluster that hosts long-poll managers for. A host receives all of it after a
//! start or a long absence, and incremental updates otherwise.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::ipam::allocator::NetworkDefinition;
use crate::pki::certificate::HostClaims;
use crate::state::gossip_keys::GossipKeyring;
use crate::state::members::Member;
use crate::state::network_members::{MembershipEpochs, NetworkPeers};
use crate::state::seal::Seal;
use crate::{HostId, Role};

/// After an update of its network peers, a host delays its next poll by this much per peer in its
/// largest network, to batch updates.
const POLL_DELAY_PER_PEER: Duration = Duration::from_millis(1);

/// The version of a view.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Revision {
    /// The view's revision, which rises with each change and is the same on all managers.
    pub general: u64,
    /// The revision of the list of hosts that share a network with the requester.
    pub(crate) neighbours: u64,
    /// Whether the requester has the complete view of this revision, and can take an incremental
    /// update.
    #[serde(default)]
    pub is_whole: bool,
}

impl Revision {
    /// Whether both components are at least those of `other`, and one is higher. A lagging manager
    /// may be behind in either.
    pub(crate) fn is_newer_than(self, other: Self) -> bool {
        let is_newer = self.general > other.general || self.neighbours > other.neighbours;
        is_newer && self.general >= other.general && self.neighbours >= other.neighbours
    }
}

/// A host's view of the cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct View {
    /// The view's revision, a Raft log index. It rises with each change, and is the same on all
    /// managers.
    pub revision: u64,
    /// The leader as of this revision.
    pub leader: Option<HostId>,
    /// All members.
    pub members: BTreeMap<HostId, Member>,
    /// The Raft voters. They differ from the managers during a promotion or demotion.
    pub deciding: BTreeSet<HostId>,
    /// The Raft voters and learners, all of which must keep their logs.
    pub keeping: BTreeSet<HostId>,
    /// All networks.
    pub networks: Vec<NetworkDefinition>,
    /// The networks that have a service with a published port.
    #[serde(default)]
    pub publishing: BTreeSet<String>,
    /// The gossip keys.
    #[serde(default)]
    pub ring: GossipKeyring,
    /// The other hosts in each of the receiving host's networks, if known.
    #[serde(default)]
    pub present: Option<NetworkPeers>,
    /// The revision of `present`, the list of hosts in each network.
    #[serde(default)]
    pub presence: u64,
    /// The epochs that determine which record sets of the hosts in `present` are still valid.
    #[serde(default)]
    pub stays: MembershipEpochs,
    /// The proof that the managers have issued this view.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub seal: Option<Seal>,
    /// Whether this process received the view from a manager, instead of loading it from disk.
    #[serde(skip)]
    pub is_whole: bool,
    /// A field that the previous version lacks, for the mixed-version test.
    #[cfg(feature = "next")]
    #[serde(default)]
    pub more: Vec<u64>,
}

impl View {
    /// Each member's identity fingerprint with its host ID and role, by which TLS peers are
    /// authenticated.
    pub(crate) fn identities(&self) -> impl Iterator<Item = ([u8; 32], HostClaims)> {
        self.members.iter().map(|(&host, member)| {
            // A demoted manager still counts as a manager until it has been removed from the Raft
            // membership.
            let role = if self.keeping.contains(&host) { Role::Manager } else { member.role };
            (member.fingerprint.0, HostClaims { host, role })
        })
    }

    /// The version of this view.
    pub fn edition(&self) -> Revision {
        Revision { general: self.revision, neighbours: self.presence, is_whole: self.is_whole }
    }

    /// Applies an update. Returns the delay before the next poll, which batches updates while many
    /// hosts join a network.
    pub fn take(&mut self, update: Update) -> Duration {
        match update {
            Update::View(view) => {
                *self = Self { is_whole: true, ..*view }.unpack_seal();
                Duration::ZERO
            }
            Update::Changes { mut view, hosts, networks } => {
                let mut members = std::mem::take(&mut self.members);
                members.retain(|host, _| !hosts.contains(host));
                members.append(&mut view.members);
                self.networks.retain(|network| !networks.contains(&network.name));
                view.networks.append(&mut self.networks);
                view.networks.sort_by(|a, b| a.name.cmp(&b.name));
                self.take(Update::View(Box::new(Self { members, ..*view })))
            }
            Update::Neighbours { present, presence, stays } => {
                let peer_count = present.values().map(BTreeSet::len).max().unwrap_or_default();
                self.present = Some(present);
                self.presence = presence;
                self.stays = stays;
                POLL_DELAY_PER_PEER * u32::try_from(peer_count).unwrap_or(u32::MAX)
            }
        }
    }

    pub(crate) fn changes_since(mut self, before: &Self) -> Update {
        let removed_hosts = before.members.keys().filter(|host| !self.members.contains_key(host));
        let hosts = removed_hosts.copied().collect();
        self.members.retain(|host, member| before.members.get(host) != Some(member));
        let mut old: BTreeMap<_, _> = before.networks.iter().map(|net| (&net.name, net)).collect();
        self.networks
            .retain(|net| old.get(&net.name) != Some(&net) || old.remove(&net.name).is_none());
        let networks = old.into_keys().cloned().collect();
        Update::Changes { view: Box::new(self), hosts, networks }
    }

    /// Whether a host shares a network with this one. True if that is not known yet.
    pub fn is_near(&self, host: HostId) -> bool {
        let lists_host =
            |present: &NetworkPeers| present.values().any(|hosts| hosts.contains(&host));
        self.present.as_ref().is_none_or(lists_host)
    }
}

/// An update of a host's view.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Update {
    /// The full view.
    View(Box<View>),
    /// The view without its unchanged members and networks.
    Changes {
        /// The view, with only the new or changed members and networks.
        view: Box<View>,
        /// The removed members.
        hosts: BTreeSet<HostId>,
        /// The removed or changed networks.
        networks: BTreeSet<String>,
    },
    /// An update in which only the other hosts in the receiver's networks have changed.
    Neighbours {
        /// The other hosts in each of the receiving host's networks.
        present: NetworkPeers,
        /// The revision of `present`, the list of hosts in each network.
        presence: u64,
        /// The epochs that determine which record sets of the hosts in `present` are still valid.
        #[serde(default)]
        stays: MembershipEpochs,
    },
}
