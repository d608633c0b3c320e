//! The view of the cluster that hosts long-poll managers for. A host receives all of it after a start
//! or a long absence, and incremental updates otherwise.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::HostId;
use crate::ipam::allocator::NetworkDefinition;
use crate::state::gossip_keys::GossipKeyring;
use crate::state::members::Member;
use crate::state::network_members::{MembershipEpochs, NetworkPeers};

/// How much longer a host waits before its next poll, for each peer in its largest network.
const POLL_DELAY_PER_PEER: Duration = Duration::from_millis(1);

/// Which view it is.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Revision {
    /// Higher than that of every earlier one, whichever manager says it.
    pub general: u64,
    /// The same for a host's neighbours.
    pub neighbours: u64,
    /// Whether who asks has all of it as it was said, and needs to hear only what changes.
    #[serde(default)]
    pub is_whole: bool,
}

impl Revision {
    /// Whether nothing of it is older than in another one, and something is newer. Managers may be behind others.
    pub(super) fn is_after(self, other: Self) -> bool {
        let is_newer = self.general > other.general || self.neighbours > other.neighbours;
        is_newer && self.general >= other.general && self.neighbours >= other.neighbours
    }
}

/// What every host knows of the cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct View {
    /// Higher than that of every earlier one, whichever manager says it.
    pub revision: u64,
    /// The manager who led when it came to this.
    pub leader: Option<HostId>,
    /// All hosts.
    pub members: BTreeMap<HostId, Member>,
    /// Those who decide: the managers, but for one that is about to become one, or no longer is.
    pub deciding: BTreeSet<HostId>,
    /// Those who have to keep what was decided: they may be about to decide, too.
    pub keeping: BTreeSet<HostId>,
    /// All networks.
    pub networks: Vec<NetworkDefinition>,
    /// Networks with services that all hosts answer for.
    #[serde(default)]
    pub publishing: BTreeSet<String>,
    /// The keys by which hosts seal datagrams.
    #[serde(default)]
    pub ring: GossipKeyring,
    /// The others in the networks of the host that is told this, if that is known.
    #[serde(default)]
    pub present: Option<NetworkPeers>,
    /// Counts changes of them.
    #[serde(default)]
    pub presence: u64,
    /// Which stays there it is for them.
    #[serde(default)]
    pub stays: MembershipEpochs,
    /// Whether it is as a manager has said it to this process.
    #[serde(skip)]
    pub is_whole: bool,
    /// Something that an older version does not know.
    #[cfg(feature = "next")]
    #[serde(default)]
    pub more: Vec<u64>,
}

impl View {
    /// Which one it is.
    pub fn edition(&self) -> Revision {
        Revision { general: self.revision, neighbours: self.presence, is_whole: self.is_whole }
    }

    /// Takes up what is new. Answers for how long nothing more is to be asked: where many hosts come to a network, each is
    /// told of several at once.
    pub fn take(&mut self, update: Update) -> Duration {
        match update {
            Update::View(view) => {
                *self = Self { is_whole: true, ..*view };
                Duration::ZERO
            }
            Update::Changes { mut view, hosts, networks } => {
                let mut members = std::mem::take(&mut self.members);
                members.retain(|host, _| !hosts.contains(host));
                members.append(&mut view.members);
                view.networks
                    .extend(self.networks.drain(..).filter(|one| !networks.contains(&one.name)));
                view.networks.sort_by(|one, other| one.name.cmp(&other.name));
                self.take(Update::View(Box::new(Self { members, ..*view })))
            }
            Update::Neighbours { present, presence, stays } => {
                let hosts = present.values().map(BTreeSet::len).max().unwrap_or_default();
                (self.present, self.presence, self.stays) = (Some(present), presence, stays);
                POLL_DELAY_PER_PEER * u32::try_from(hosts).unwrap_or(u32::MAX)
            }
        }
    }

    /// What somebody is told of it who has another one.
    pub(super) fn since(mut self, before: &Self) -> Update {
        let hosts = before.members.keys().filter(|host| !self.members.contains_key(host));
        let hosts = hosts.copied().collect();
        self.members.retain(|host, member| before.members.get(host) != Some(member));
        let mut old: BTreeMap<_, _> = before.networks.iter().map(|one| (&one.name, one)).collect();
        self.networks
            .retain(|one| old.get(&one.name) != Some(&one) || old.remove(&one.name).is_none());
        Update::Changes {
            view: Box::new(self),
            hosts,
            networks: old.into_keys().cloned().collect(),
        }
    }

    /// Whether a host shares a network with this one, or may do so.
    pub fn is_near(&self, host: HostId) -> bool {
        let near = |present: &NetworkPeers| present.values().any(|hosts| hosts.contains(&host));
        self.present.as_ref().is_none_or(near)
    }
}

/// What a host does not know yet.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Update {
    /// All of it.
    View(Box<View>),
    /// All but the members and networks that are as they were.
    Changes {
        /// With those that are new, or others.
        view: Box<View>,
        /// Members that are gone.
        hosts: BTreeSet<HostId>,
        /// Networks that are gone, or others.
        networks: BTreeSet<String>,
    },
    /// Who its neighbours are. The rest is as it was.
    Neighbours {
        /// The others in each of its networks.
        present: NetworkPeers,
        /// Counts changes of them.
        presence: u64,
        /// Which stays there it is for them.
        #[serde(default)]
        stays: MembershipEpochs,
    },
}
