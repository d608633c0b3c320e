//! The cluster's member table, with the CA and the join secrets, as part of the replicated state.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use aws_lc_rs::constant_time::verify_slices_are_equal;
use base::secret_string::SecretString;
use config::Fingerprint;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use thiserror::Error;

use super::seal::{MAX_FORMER_KEYS, SealKey};
use super::version::{CA_ROTATION_VERSION, SEALS_VERSION};
use crate::epoch::Epoch;
use crate::ipam::allocator::Pool;
use crate::pki::certificate::Authority;
use crate::pki::token::{node_secret, swarm_node_of};
use crate::{HostId, Role};

/// A member of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The host's name, which is unique in the cluster.
    pub name: String,
    /// The host's role.
    pub role: Role,
    /// The host's advertised address for cluster traffic.
    pub address: SocketAddr,
    /// The host's underlay addresses, at most one per IP version. The first is the tunnel endpoint.
    pub underlay: Vec<IpAddr>,
    /// The fingerprint of its identity certificate, which the key exchange pins.
    pub fingerprint: Fingerprint,
    /// The host's cluster [protocol version](super::version).
    #[serde(default = "default_version")]
    pub version: u32,
}

pub(crate) fn default_version() -> u32 {
    1
}

pub(crate) fn addresses(
    members: &BTreeMap<HostId, Member>,
) -> impl Iterator<Item = (HostId, SocketAddr)> {
    members.iter().map(|(host, member)| (*host, member.address))
}

impl Member {
    /// This member as the JSON body of a `[[peer]]` configuration table.
    pub fn as_peer(&self) -> Value {
        let Self { name, underlay, fingerprint, .. } = self;
        json!({ "name": name, "address": underlay, "fingerprint": fingerprint })
    }
}

/// All members, and the secrets that only managers hold.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberTable {
    authority: Option<Authority>,
    secrets: BTreeMap<Role, SecretString>,
    members: BTreeMap<HostId, Member>,
    #[serde(rename = "last")]
    last_id: HostId,
    /// The protocol version that all hosts support. It never decreases.
    #[serde(default = "default_version")]
    version: u32,
    /// The epoch that began with the last recovery from a lost quorum.
    #[serde(default)]
    pub(crate) epoch: Epoch,
    /// Whether workers of earlier protocol versions may join. That holds if the cluster was created
    /// at `version` and has logged no command that needs it. Older managers never may, because they
    /// would compute a different state.
    #[serde(default)]
    admits_older_workers: bool,
    /// The highest protocol version that a logged command needed, and so the lowest that an older
    /// worker may have.
    #[serde(default = "default_version")]
    used_version: u32,
    /// The seal keys of the last former CAs, newest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) former_seal_keys: Vec<SealKey>,
}

/// A change of the membership or of the cluster's settings.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    /// Initializes the cluster with its first manager. Since protocol version 2 it also rotates the
    /// CA: in an existing cluster with another CA, it replaces that and the secrets, and ignores
    /// the member.
    Found {
        /// The cluster's CA.
        authority: Authority,
        /// The first manager.
        member: Member,
        /// The join secret of each role.
        secrets: BTreeMap<Role, SecretString>,
    },
    /// Adds a host, or updates the member with the same fingerprint.
    Admit(Member),
    /// Updates a host's addresses and version, as it reports them. Its name, role and fingerprint
    /// stay.
    Update {
        /// The ID of the host to update.
        host: HostId,
        /// The member entry that the host has reported.
        member: Member,
    },
    /// Replaces the join secret of a role.
    Rotate {
        /// The role whose join secret is replaced.
        role: Role,
        /// The new secret.
        secret: SecretString,
    },
    /// Gives a host another role.
    Appoint {
        /// The ID of the host to promote or demote.
        host: HostId,
        /// The host's new role.
        role: Role,
    },
    /// Removes a host and releases its allocations.
    Dismiss(HostId),
    /// Sets the address pools for the subnets of new networks.
    Configure(Vec<Pool>),
}

/// Why a change of membership or settings is refused.
#[derive(Debug, Clone, PartialEq, Eq, Error, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum MembershipError {
    #[error("the cluster is already initialized")]
    Founded,
    #[error(
        "host {host} of the cluster is already named `{name}`: rename this host, or remove that one"
    )]
    NameTaken { name: String, host: HostId },
    #[error(
        "host {host} of the cluster already has the address {address}: remove that host if it is \
         permanently gone"
    )]
    AddressTaken { address: IpAddr, host: HostId },
    #[error(
        "the cluster uses protocol version {cluster} and this host version {host}: a host must use \
         the cluster's version or the next one"
    )]
    Version { cluster: u32, host: u32 },
    #[error("the cluster has no host {0}")]
    NoHost(HostId),
    #[error("invalid pool: there are no subnets /{} in {}", .0.length, .0.base)]
    NoPool(Pool),
    #[error("host {0} is the only manager: promote another host first")]
    LastManager(HostId),
}

impl MemberTable {
    /// All members.
    pub fn members(&self) -> &BTreeMap<HostId, Member> {
        &self.members
    }

    pub(crate) fn managers(&self) -> impl Iterator<Item = (&HostId, &Member)> {
        self.members.iter().filter(|(_, member)| member.role == Role::Manager)
    }

    /// The CA, once the cluster is initialized.
    pub fn authority(&self) -> Option<&Authority> {
        self.authority.as_ref()
    }

    /// The join secret of a role.
    pub fn secret(&self, role: Role) -> Option<&SecretString> {
        self.secrets.get(&role)
    }

    /// The role that a join secret grants. The secret may also be one that was derived for a Docker
    /// swarm node.
    pub fn role_for(&self, secret: &SecretString) -> Option<Role> {
        let node = swarm_node_of(secret);
        let matches_secret = |known: &SecretString| {
            let derived_secret = node.as_ref().map(|node| node_secret(known, node));
            let expected = derived_secret.as_ref().unwrap_or(known);
            verify_slices_are_equal(expected.0.as_bytes(), secret.0.as_bytes()).is_ok()
        };
        self.secrets.iter().find(|(_, known)| matches_secret(known)).map(|(role, _)| *role)
    }

    /// The member with this identity fingerprint.
    pub fn known_by(&self, fingerprint: Fingerprint) -> Option<HostId> {
        let mut members = self.members.iter();
        members.find(|(_, member)| member.fingerprint == fingerprint).map(|(host, _)| *host)
    }

    /// Whether a host was a member and has been removed.
    pub fn was_dismissed(&self, host: HostId) -> bool {
        host <= self.last_id && !self.members.contains_key(&host)
    }

    /// The first member whose protocol version is below `version`.
    pub fn lacks(&self, version: u32) -> Option<&Member> {
        self.members.values().find(|member| member.version < version)
    }

    /// Whether all managers seal their views, so that a later view without a seal is forged. The
    /// versions that workers report have no part in this.
    pub(crate) fn has_sealed_views(&self) -> bool {
        self.managers().all(|(_, manager)| manager.version >= SEALS_VERSION)
    }

    /// The underlay addresses of all members.
    pub fn underlay(&self) -> impl Iterator<Item = IpAddr> {
        self.members.values().flat_map(|member| member.underlay.iter().copied())
    }

    /// Applies a change. Returns the ID of the affected host, or the lowest member ID for a
    /// cluster-wide change. An error changes nothing.
    pub fn apply(&mut self, change: Change) -> Result<HostId, MembershipError> {
        let first_member = self.members.keys().next().copied().unwrap_or_default();
        match change {
            Change::Found { authority, secrets, .. } if self.may_rotate_to(&authority) => {
                if let Some(key) = self.seal_key().filter(|_| self.has_sealed_views()) {
                    self.former_seal_keys.insert(0, key);
                    self.former_seal_keys.truncate(MAX_FORMER_KEYS);
                }
                self.authority = Some(authority);
                self.secrets = secrets;
                Ok(first_member)
            }
            Change::Found { .. } if self.authority.is_some() => Err(MembershipError::Founded),
            Change::Found { authority, member, secrets } => {
                self.authority = Some(authority);
                self.secrets = secrets;
                self.version = member.version;
                self.admits_older_workers = member.version > 1;
                self.used_version = default_version();
                self.admit(member)
            }
            Change::Admit(member) => self.admit(member),
            Change::Update { host, member } => {
                let entry = self.members.get(&host).ok_or(MembershipError::NoHost(host))?.clone();
                let Member { address, underlay, version, .. } = member;
                self.put_member(host, Member { address, underlay, version, ..entry })
            }
            Change::Rotate { role, secret } => {
                self.secrets.insert(role, secret);
                Ok(first_member)
            }
            Change::Configure(pools) => match pools.iter().find(|pool| !pool.is_good()) {
                Some(pool) => Err(MembershipError::NoPool(*pool)),
                None => Ok(first_member),
            },
            Change::Appoint { host, role } => {
                if role != Role::Manager {
                    self.protect_last_manager(host)?;
                }
                let entry = self.members.get(&host).ok_or(MembershipError::NoHost(host))?;
                let member = Member { role, ..entry.clone() };
                self.check_version(&member)?;
                self.members.insert(host, member);
                Ok(host)
            }
            Change::Dismiss(host) => {
                self.protect_last_manager(host)?;
                self.members.remove(&host).ok_or(MembershipError::NoHost(host))?;
                self.update_cluster_version();
                Ok(host)
            }
        }
    }

    fn may_rotate_to(&self, new: &Authority) -> bool {
        self.version >= CA_ROTATION_VERSION && self.authority.as_ref().is_some_and(|old| old != new)
    }

    pub(super) fn restore(&mut self, members: BTreeMap<HostId, Member>) {
        self.last_id = members.keys().copied().fold(self.last_id, HostId::max);
        self.members = members;
        self.update_cluster_version();
    }

    /// Adds a member, or updates the one with the same fingerprint. A manager that rejoins with a
    /// worker's token stays a manager.
    fn admit(&mut self, mut member: Member) -> Result<HostId, MembershipError> {
        let known_host = self.known_by(member.fingerprint);
        let role = known_host.and_then(|host| Some(self.members.get(&host)?.role));
        member.role = role.map_or(member.role, |role| role.max(member.role));
        self.put_member(known_host.unwrap_or(HostId(self.last_id.0 + 1)), member)
    }

    /// Inserts or replaces a member, unless its version, name or address conflicts with the others.
    fn put_member(&mut self, id: HostId, member: Member) -> Result<HostId, MembershipError> {
        self.check_version(&member)?;
        for (&host, other) in self.members.iter().filter(|(host, _)| **host != id) {
            if other.name == member.name {
                return Err(MembershipError::NameTaken { name: member.name, host });
            }
            let conflict = member.underlay.iter().find(|address| other.underlay.contains(address));
            if let Some(&address) = conflict {
                return Err(MembershipError::AddressTaken { address, host });
            }
        }
        self.last_id = self.last_id.max(id);
        self.members.insert(id, member);
        self.update_cluster_version();
        Ok(id)
    }

    /// The highest protocol version that a member may state.
    pub(crate) fn max_member_version(&self) -> u32 {
        self.version.saturating_add(1)
    }

    /// Records that a command of protocol `version` was logged. Workers of earlier versions may no
    /// longer join.
    pub(super) fn record_version(&mut self, version: u32) {
        self.used_version = self.used_version.max(version);
        self.admits_older_workers &= version < self.version;
    }

    fn check_version(&self, member: &Member) -> Result<(), MembershipError> {
        let may_be_older = self.admits_older_workers && member.role == Role::Worker;
        let min_version = if may_be_older { self.used_version } else { self.version };
        let version_range = min_version..=self.max_member_version();
        if self.members.is_empty() || version_range.contains(&member.version) {
            return Ok(());
        }
        Err(MembershipError::Version { cluster: self.version, host: member.version })
    }

    fn update_cluster_version(&mut self) {
        let min_version = self.members.values().map(|member| member.version).min();
        self.admits_older_workers &= min_version <= Some(self.version);
        self.version = self.version.max(min_version.unwrap_or_default());
    }

    fn protect_last_manager(&self, host: HostId) -> Result<(), MembershipError> {
        let is_only_manager = self.managers().map(|(host, _)| *host).eq([host]);
        if is_only_manager { Err(MembershipError::LastManager(host)) } else { Ok(()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::member;

    #[test]
    fn ca_rotation_requires_protocol_version_2() {
        let (mut table, authority) = (new_table(), Authority::new().unwrap());
        let (manager, secrets) = (member(1, Role::Manager), BTreeMap::new());
        let rotation =
            Change::Found { authority: authority.clone(), member: manager.clone(), secrets };
        assert_eq!(table.apply(rotation.clone()), Err(MembershipError::Founded));
        let upgraded = Member { version: CA_ROTATION_VERSION, ..manager };
        table.apply(Change::Update { host: HostId(1), member: upgraded }).unwrap();
        table.apply(rotation).unwrap();
        assert_eq!((table.authority(), table.members().len()), (Some(&authority), 1));
    }

    fn address_taken_error() -> Result<HostId, MembershipError> {
        let address = member(1, Role::Worker).underlay[0];
        Err(MembershipError::AddressTaken { address, host: HostId(1) })
    }

    fn new_table() -> MemberTable {
        let mut table = MemberTable::default();
        let (authority, member) = (Authority::new().unwrap(), member(1, Role::Manager));
        let init = Change::Found { authority, member, secrets: BTreeMap::new() };
        assert_eq!(table.apply(init.clone()), Ok(HostId(1)));
        assert_eq!(table.apply(init), Err(MembershipError::Founded));
        table
    }

    #[test]
    fn host_ids_are_stable_and_never_reused() {
        let mut table = new_table();
        let second = member(2, Role::Worker);
        assert_eq!(table.apply(Change::Admit(second.clone())), Ok(HostId(2)));
        let renamed_member = Member { name: "moved".to_owned(), ..second.clone() };
        assert_eq!(table.apply(Change::Admit(renamed_member)), Ok(HostId(2)));
        assert_eq!(table.members()[&HostId(2)].name, "moved");
        let removals = [(); 2].map(|()| table.apply(Change::Dismiss(HostId(2))));
        assert_eq!(removals, [Ok(HostId(2)), Err(MembershipError::NoHost(HostId(2)))]);
        assert_eq!(table.apply(Change::Admit(second)), Ok(HostId(3)));
    }

    #[test]
    fn member_update_changes_addresses_and_version_but_not_name_role_or_fingerprint() {
        let mut table = new_table();
        table.apply(Change::Admit(member(2, Role::Worker))).unwrap();
        let update = |host, member| Change::Update { host: HostId(host), member };
        // A host cannot change its own name, fingerprint or role.
        let new_entry = Member { version: 2, ..member(3, Role::Manager) };
        assert_eq!(table.apply(update(2, new_entry.clone())), Ok(HostId(2)));
        let Member { address, underlay, version, .. } = new_entry.clone();
        let expected = Member { address, underlay, version, ..member(2, Role::Worker) };
        assert_eq!(table.members()[&HostId(2)], expected);
        assert_eq!(table.apply(update(2, member(1, Role::Worker))), address_taken_error());
        assert_eq!(table.members()[&HostId(2)], expected);
        table.apply(Change::Dismiss(HostId(2))).unwrap();
        assert_eq!(table.apply(update(2, new_entry)), Err(MembershipError::NoHost(HostId(2))));
    }

    #[test]
    fn new_member_with_a_duplicate_name_or_address_is_refused() {
        let mut table = new_table();
        let same_name = Member { name: "host-1".to_owned(), ..member(2, Role::Worker) };
        let error = MembershipError::NameTaken { name: "host-1".to_owned(), host: HostId(1) };
        assert_eq!(table.apply(Change::Admit(same_name)), Err(error));
        let same_address =
            Member { underlay: member(1, Role::Worker).underlay, ..member(2, Role::Worker) };
        assert_eq!(table.apply(Change::Admit(same_address)), address_taken_error());
    }

    #[test]
    fn cluster_version_rises_only_when_all_members_have_upgraded() {
        let mut table = new_table();
        let with_version = |number, version| Member { version, ..member(number, Role::Worker) };
        table.apply(Change::Admit(with_version(2, 2))).unwrap();
        assert_eq!(table.lacks(2).map(|member| &*member.name), Some("host-1"));
        // A host may downgrade until all members have upgraded.
        table.apply(Change::Admit(with_version(2, 1))).unwrap();
        table.apply(Change::Admit(with_version(2, 2))).unwrap();
        table.apply(Change::Admit(with_version(1, 2))).unwrap();
        assert!(table.lacks(2).is_none() && table.lacks(3).is_some());
        let too_old = Err(MembershipError::Version { cluster: 2, host: 1 });
        assert_eq!(table.apply(Change::Admit(with_version(2, 1))), too_old);
        assert_eq!(table.apply(Change::Admit(with_version(3, 1))), too_old);
        let too_new = Err(MembershipError::Version { cluster: 2, host: 4 });
        assert_eq!(table.apply(Change::Admit(with_version(3, 4))), too_new);
        let mut table = new_table();
        table.apply(Change::Admit(with_version(2, 2))).unwrap();
        table.apply(Change::Appoint { host: HostId(2), role: Role::Manager }).unwrap();
        table.apply(Change::Dismiss(HostId(1))).unwrap();
        assert_eq!(table.apply(Change::Admit(with_version(3, 1))), too_old);
    }

    #[test]
    fn workers_of_the_previous_protocol_version_may_join_until_a_newer_feature_is_used() {
        let with_version = |number, role, version| Member { version, ..member(number, role) };
        let (authority, secrets) = (Authority::new().unwrap(), BTreeMap::new());
        let mut table = MemberTable::default();
        let member = with_version(1, Role::Manager, 2);
        table.apply(Change::Found { authority, member, secrets }).unwrap();
        let too_old = Err(MembershipError::Version { cluster: 2, host: 1 });
        assert_eq!(table.apply(Change::Admit(with_version(2, Role::Manager, 1))), too_old);
        table.record_version(1);
        let host = table.apply(Change::Admit(with_version(2, Role::Worker, 1))).unwrap();
        assert_eq!(table.apply(Change::Appoint { host, role: Role::Manager }), too_old);
        table.apply(Change::Dismiss(host)).unwrap();
        table.record_version(2);
        assert_eq!(table.apply(Change::Admit(with_version(3, Role::Worker, 1))), too_old);
    }

    #[test]
    fn new_cluster_admits_workers_of_every_version_that_has_the_features_in_use() {
        let with_version = |number, role, version| Member { version, ..member(number, role) };
        let mut table = MemberTable::default();
        let authority = Authority::new().unwrap();
        let member = with_version(1, Role::Manager, 3);
        table.record_version(CA_ROTATION_VERSION);
        table.apply(Change::Found { authority, member, secrets: BTreeMap::new() }).unwrap();
        for used_version in 1..=3 {
            table.record_version(used_version);
            for version in 1..=3 {
                let admit =
                    |role| table.clone().apply(Change::Admit(with_version(2, role, version)));
                assert_eq!(admit(Role::Worker).is_ok(), version >= used_version);
                assert_eq!(admit(Role::Manager).is_ok(), version == 3);
            }
        }
    }

    #[test]
    fn last_manager_cannot_be_demoted_or_removed() {
        let mut table = new_table();
        let demote = |host| Change::Appoint { host, role: Role::Worker };
        let error = Err(MembershipError::LastManager(HostId(1)));
        assert_eq!(table.apply(demote(HostId(1))), error);
        assert_eq!(table.apply(Change::Dismiss(HostId(1))), error);
        table.apply(Change::Admit(member(2, Role::Worker))).unwrap();
        assert_eq!(table.apply(Change::Dismiss(HostId(1))), error);
        let promotion = Change::Appoint { host: HostId(2), role: Role::Manager };
        assert_eq!(table.apply(promotion), Ok(HostId(2)));
        assert_eq!(table.apply(demote(HostId(1))), Ok(HostId(1)));
        assert_eq!(table.apply(Change::Dismiss(HostId(1))), Ok(HostId(1)));
    }
}
