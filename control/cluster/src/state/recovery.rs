//! Turns the state of a backup or of a surviving manager into the first state of a new epoch.
//!
//! That state may be older than what hosts know and use, so their knowledge takes precedence: the
//! newest view for members and networks, and each host's own list for its addresses and ports.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use base::secret_string::SecretString;
use serde::{Deserialize, Serialize};

use super::State;
use super::members::{Change, Member, MembershipError};
use crate::ipam_client::grants::HeldGrants;
use crate::raft::view::View;
use crate::{HostId, Role};

/// Log indices for each second between two recoveries, as a power of two.
const INDEX_BITS: u32 = 20;

/// The period between two recoveries. A cluster begins with 0. A later epoch is the time of its
/// recovery in seconds since 1970, so the later of two independent recoveries prevails.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Epoch(pub(crate) u32);

impl Epoch {
    /// The epoch of a recovery at a time.
    pub(crate) fn next(self, now: Duration) -> Self {
        Self(self.0.saturating_add(1).max(u32::try_from(now.as_secs()).unwrap_or_default()))
    }

    /// Where its log begins. Revisions of views are log indices, and so rise across epochs.
    pub(crate) fn first_index(self) -> u64 {
        u64::from(self.0) << INDEX_BITS
    }
}

/// What a host uses of the cluster.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Holdings {
    /// The VNIs of its networks.
    pub(crate) networks: BTreeSet<u32>,
    pub(crate) grants: HeldGrants,
}

impl State {
    /// Takes the members, networks and gossip keys of a view, if that is newer.
    pub(crate) fn catch_up_with(&mut self, view: &View) {
        if view.revision <= self.told {
            return;
        }
        (self.ring, self.told) = (view.ring.clone(), view.revision);
        let known = self.roster.members().keys().copied();
        for host in known.filter(|host| !view.members.contains_key(host)).collect::<Vec<_>>() {
            self.release(host, self.clock.now);
        }
        self.roster.restore(view.members.clone());
        self.allocations.restore_networks(&view.networks, self.clock.now);
        // The tokens may have been revoked meanwhile.
        for role in [Role::Worker, Role::Manager] {
            let secret = SecretString::random::<16>();
            let _ = self.roster.apply(Change::Rotate { role, secret });
        }
    }

    /// Begins an epoch with `own` as the only manager, and returns its number. It replaces members
    /// that have its name or address, unless they have reported their `holdings`.
    ///
    /// # Errors
    ///
    /// Those of admitting `own`.
    pub(crate) fn begin_epoch(
        &mut self,
        epoch: Epoch,
        own: Member,
        holdings: &BTreeMap<HostId, Holdings>,
    ) -> Result<HostId, MembershipError> {
        let is_replaced = |host: &HostId, other: &Member| {
            let shares_address = other.underlay.iter().any(|one| own.underlay.contains(one));
            (other.name == own.name || shares_address)
                && other.fingerprint != own.fingerprint
                && !holdings.contains_key(host)
        };
        let mut members = self.roster.members().clone();
        for (host, _) in members.extract_if(.., |host, other| is_replaced(host, other)) {
            self.release(host, self.clock.now);
        }
        members.values_mut().for_each(|member| member.role = Role::Worker);
        self.roster.restore(members);
        let host = self.roster.apply(Change::Admit(own))?;
        self.roster.epoch = epoch;
        for (&host, Holdings { networks, grants }) in holdings {
            if self.roster.members().contains_key(&host) {
                self.allocations.restore_grants(host, grants, self.clock.now);
                self.presence.attend(host, networks.clone());
                // A repeated request must not get a grant that the host did not report.
                self.last.remove(&host);
            }
        }
        self.told = epoch.first_index();
        self.presence.restart_at(self.told, self.roster.members().keys().copied());
        Ok(host)
    }
}
