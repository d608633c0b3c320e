//! The cluster's member table, with the CA and the join secrets, as part of the replicated state.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use aws_lc_rs::constant_time::verify_slices_are_equal;
use base::secret_string::SecretString;
use config::Fingerprint;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use thiserror::Error;

use super::recovery::Epoch;
use super::version::CA_ROTATION;
use crate::ipam::allocator::Pool;
use crate::pki::certificate::Authority;
use crate::{HostId, Role};

/// A host, as all others know it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// What it is called; no other host has the same name.
    pub name: String,
    /// What it does.
    pub role: Role,
    /// Where it talks with other hosts about the cluster.
    pub address: SocketAddr,
    /// Its addresses on the underlay, at most one of each IP version. The first takes packets of overlays.
    pub underlay: Vec<IpAddr>,
    /// That of the certificate by which it agrees on keys.
    pub fingerprint: Fingerprint,
    /// The [version](super::version) of the cluster's language that it speaks.
    #[serde(default = "default_version")]
    pub version: u32,
}

/// That of hosts which don't say it.
pub(crate) fn default_version() -> u32 {
    1
}

impl Member {
    /// As others take it for a peer, with the keys of `[[peer]]`.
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
    last: HostId,
    /// The version that all hosts speak. It never goes back.
    #[serde(default = "default_version")]
    version: u32,
    /// That of the last recovery.
    #[serde(default)]
    pub(crate) epoch: Epoch,
    /// Whether workers of the version before may join: the cluster was founded with `version`, and
    /// has logged no command of it. A manager of that version would compute another state.
    #[serde(default)]
    admits_older_workers: bool,
}

/// What managers change about who belongs to the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    /// Begins, with a first manager. Since protocol version 2 it also rotates the CA: in an existing
    /// cluster with another authority, it replaces that and the secrets, and ignores the member.
    Found {
        /// Who issues certificates.
        authority: Authority,
        /// The first manager.
        member: Member,
        /// By which others get their roles.
        secrets: BTreeMap<Role, SecretString>,
    },
    /// Takes a host in, or takes up what has changed about it: it is known by its fingerprint.
    Admit(Member),
    /// Takes up what a host says that it is by now: where, and which version. Its name, role and fingerprint stay.
    Update {
        /// The host.
        host: HostId,
        /// What it says.
        member: Member,
    },
    /// Lets nobody in any more by what was the secret of a role, but by this one.
    Rotate {
        /// The role.
        role: Role,
        /// The new secret.
        secret: SecretString,
    },
    /// Gives a host another role.
    Appoint {
        /// The host.
        host: HostId,
        /// Its new role.
        role: Role,
    },
    /// Takes a host out, with all that it had.
    Dismiss(HostId),
    /// Has new networks get their subnets from these pools.
    Configure(Vec<Pool>),
}

/// Why a change of membership or settings is refused.
#[derive(Debug, Clone, PartialEq, Eq, Error, Serialize, Deserialize)]
pub enum MembershipError {
    /// It has its authority.
    #[error("the cluster is already initialized")]
    Founded,
    /// Another host is called so.
    #[error(
        "host {host} of the cluster is already named `{name}`: rename this host, or remove that one"
    )]
    NameTaken {
        /// The name.
        name: String,
        /// The other host.
        host: HostId,
    },
    /// Another host is there.
    #[error(
        "host {host} of the cluster already has the address {address}: remove that host if it is \
         permanently gone"
    )]
    AddressTaken {
        /// The address.
        address: IpAddr,
        /// The other host.
        host: HostId,
    },
    /// Managers may have agreed on things that it does not understand.
    #[error(
        "the cluster uses protocol version {cluster} and this host version {host}: a host must use \
         the cluster's version or the next one"
    )]
    Version {
        /// What all others speak.
        cluster: u32,
        /// What this one does.
        host: u32,
    },
    /// There is none.
    #[error("the cluster has no host {0}")]
    NoHost(HostId),
    /// No subnet can be had from a pool.
    #[error("invalid pool: there are no subnets /{} in {}", .0.length, .0.base)]
    NoPool(Pool),
    /// Without it, nobody decides.
    #[error("host {0} is the only manager: promote another host first")]
    LastManager(HostId),
}

impl MemberTable {
    /// All hosts.
    pub fn members(&self) -> &BTreeMap<HostId, Member> {
        &self.members
    }

    /// Who issues certificates, once the cluster is founded.
    pub fn authority(&self) -> Option<&Authority> {
        self.authority.as_ref()
    }

    /// By which hosts get a role.
    pub fn secret(&self, role: Role) -> Option<&SecretString> {
        self.secrets.get(&role)
    }

    /// The role that somebody gets who knows a secret.
    pub fn role_for(&self, secret: &SecretString) -> Option<Role> {
        let is_same = |known: &SecretString| {
            verify_slices_are_equal(known.0.as_bytes(), secret.0.as_bytes()).is_ok()
        };
        self.secrets.iter().find(|(_, known)| is_same(known)).map(|(role, _)| *role)
    }

    /// The host that is known by a fingerprint.
    pub fn known_by(&self, fingerprint: Fingerprint) -> Option<HostId> {
        let mut members = self.members.iter();
        members.find(|(_, member)| member.fingerprint == fingerprint).map(|(host, _)| *host)
    }

    /// Whether a host was a member, and is none any more.
    pub fn was_dismissed(&self, host: HostId) -> bool {
        host <= self.last && !self.members.contains_key(&host)
    }

    /// The first host that does not speak a version yet.
    pub fn lacks(&self, version: u32) -> Option<&Member> {
        self.members.values().find(|member| member.version < version)
    }

    /// Where the hosts are.
    pub fn underlay(&self) -> impl Iterator<Item = IpAddr> {
        self.members.values().flat_map(|member| member.underlay.iter().copied())
    }

    /// Makes a change; answers the host that it is about, or the first one.
    ///
    /// # Errors
    ///
    /// [`MembershipError`]; then nothing has changed.
    pub fn apply(&mut self, change: Change) -> Result<HostId, MembershipError> {
        match change {
            Change::Found { authority, secrets, .. } if self.may_rotate_to(&authority) => {
                (self.authority, self.secrets) = (Some(authority), secrets);
                Ok(self.members.keys().next().copied().unwrap_or_default())
            }
            Change::Found { .. } if self.authority.is_some() => Err(MembershipError::Founded),
            Change::Found { authority, member, secrets } => {
                (self.authority, self.secrets) = (Some(authority), secrets);
                (self.version, self.admits_older_workers) = (member.version, member.version > 1);
                self.admit(member)
            }
            Change::Admit(member) => self.admit(member),
            Change::Update { host, member } => {
                let known = self.members.get(&host).ok_or(MembershipError::NoHost(host))?.clone();
                let Member { address, underlay, version, .. } = member;
                self.put(host, Member { address, underlay, version, ..known })
            }
            Change::Rotate { role, secret } => {
                self.secrets.insert(role, secret);
                Ok(self.members.keys().next().copied().unwrap_or_default())
            }
            Change::Configure(pools) => match pools.iter().find(|pool| !pool.is_good()) {
                Some(pool) => Err(MembershipError::NoPool(*pool)),
                None => Ok(self.members.keys().next().copied().unwrap_or_default()),
            },
            Change::Appoint { host, role } => {
                if role != Role::Manager {
                    self.spare_last_manager(host)?;
                }
                let known = self.members.get(&host).ok_or(MembershipError::NoHost(host))?;
                let member = Member { role, ..known.clone() };
                self.check_version(&member)?;
                self.members.insert(host, member);
                Ok(host)
            }
            Change::Dismiss(host) => {
                self.spare_last_manager(host)?;
                self.members.remove(&host).ok_or(MembershipError::NoHost(host))?;
                self.follow_versions();
                Ok(host)
            }
        }
    }

    fn may_rotate_to(&self, new: &Authority) -> bool {
        self.version >= CA_ROTATION && self.authority.as_ref().is_some_and(|old| old != new)
    }

    /// Replaces all members, in a recovery.
    pub(super) fn restore(&mut self, members: BTreeMap<HostId, Member>) {
        self.last = members.keys().copied().fold(self.last, HostId::max);
        self.members = members;
        self.follow_versions();
    }

    /// A manager stays one, whatever it is admitted as.
    fn admit(&mut self, mut member: Member) -> Result<HostId, MembershipError> {
        let known = self.known_by(member.fingerprint);
        let role = known.and_then(|host| Some(self.members.get(&host)?.role));
        member.role = role.map_or(member.role, |role| role.max(member.role));
        self.put(known.unwrap_or(HostId(self.last.0 + 1)), member)
    }

    /// Has a host as it is by now, if it can be beside the others.
    fn put(&mut self, own: HostId, member: Member) -> Result<HostId, MembershipError> {
        self.check_version(&member)?;
        for (&host, other) in self.members.iter().filter(|(host, _)| **host != own) {
            if other.name == member.name {
                return Err(MembershipError::NameTaken { name: member.name, host });
            }
            let shared = member.underlay.iter().find(|address| other.underlay.contains(address));
            if let Some(&address) = shared {
                return Err(MembershipError::AddressTaken { address, host });
            }
        }
        self.last = self.last.max(own);
        self.members.insert(own, member);
        self.follow_versions();
        Ok(own)
    }

    /// Notes that the log has a command which needs this protocol version.
    pub(super) fn note_command(&mut self, version: u32) {
        self.admits_older_workers &= version < self.version;
    }

    fn check_version(&self, member: &Member) -> Result<(), MembershipError> {
        let may_be_older = self.admits_older_workers && member.role == Role::Worker;
        let understood = self.version.saturating_sub(may_be_older.into())..=self.version + 1;
        if self.members.is_empty() || understood.contains(&member.version) {
            return Ok(());
        }
        Err(MembershipError::Version { cluster: self.version, host: member.version })
    }

    fn follow_versions(&mut self) {
        let all = self.members.values().map(|member| member.version).min();
        self.admits_older_workers &= all <= Some(self.version);
        self.version = self.version.max(all.unwrap_or_default());
    }

    fn spare_last_manager(&self, host: HostId) -> Result<(), MembershipError> {
        let managers = self.members.iter().filter(|(_, member)| member.role == Role::Manager);
        let is_last = managers.map(|(host, _)| *host).eq([host]);
        if is_last { Err(MembershipError::LastManager(host)) } else { Ok(()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(number: u8, role: Role) -> Member {
        let address = IpAddr::from([192, 0, 2, number]);
        Member {
            name: format!("host-{number}"),
            role,
            address: SocketAddr::new(address, 7946),
            underlay: vec![address],
            fingerprint: Fingerprint([number; 32]),
            version: 1,
        }
    }

    #[test]
    fn the_ca_is_replaced_only_when_all_managers_would_do_so() {
        let (mut roster, authority) = (founded(), Authority::new().unwrap());
        let (own, secrets) = (member(1, Role::Manager), BTreeMap::new());
        let rotation = Change::Found { authority: authority.clone(), member: own.clone(), secrets };
        assert_eq!(roster.apply(rotation.clone()), Err(MembershipError::Founded));
        let upgraded = Member { version: CA_ROTATION, ..own };
        roster.apply(Change::Update { host: HostId(1), member: upgraded }).unwrap();
        roster.apply(rotation).unwrap();
        assert_eq!((roster.authority(), roster.members().len()), (Some(&authority), 1));
    }

    fn founded() -> MemberTable {
        let mut roster = MemberTable::default();
        let (authority, member) = (Authority::new().unwrap(), member(1, Role::Manager));
        let found = Change::Found { authority, member, secrets: BTreeMap::new() };
        assert_eq!(roster.apply(found.clone()), Ok(HostId(1)));
        assert_eq!(roster.apply(found), Err(MembershipError::Founded));
        roster
    }

    #[test]
    fn a_host_keeps_its_number_and_nobody_gets_it_again() {
        let mut roster = founded();
        let second = member(2, Role::Worker);
        assert_eq!(roster.apply(Change::Admit(second.clone())), Ok(HostId(2)));
        let moved = Member { name: "moved".to_owned(), ..second.clone() };
        assert_eq!(roster.apply(Change::Admit(moved)), Ok(HostId(2)));
        assert_eq!(roster.members()[&HostId(2)].name, "moved");
        assert_eq!(roster.apply(Change::Dismiss(HostId(2))), Ok(HostId(2)));
        assert_eq!(
            roster.apply(Change::Dismiss(HostId(2))),
            Err(MembershipError::NoHost(HostId(2)))
        );
        assert_eq!(roster.apply(Change::Admit(second)), Ok(HostId(3)));
    }

    #[test]
    fn a_host_says_what_it_is_by_now() {
        let mut roster = founded();
        roster.apply(Change::Admit(member(2, Role::Worker))).unwrap();
        let update = |host, member| Change::Update { host: HostId(host), member };
        // Who it is, and what it does, are not its to say.
        let said = Member { version: 2, ..member(3, Role::Manager) };
        assert_eq!(roster.apply(update(2, said.clone())), Ok(HostId(2)));
        let Member { address, underlay, version, .. } = said.clone();
        let wanted = Member { address, underlay, version, ..member(2, Role::Worker) };
        assert_eq!(roster.members()[&HostId(2)], wanted);
        let taken = roster.apply(update(2, member(1, Role::Worker)));
        assert!(
            matches!(taken, Err(MembershipError::AddressTaken { host: HostId(1), .. })),
            "{taken:?}"
        );
        assert_eq!(roster.members()[&HostId(2)], wanted);
        roster.apply(Change::Dismiss(HostId(2))).unwrap();
        assert_eq!(roster.apply(update(2, said)), Err(MembershipError::NoHost(HostId(2))));
    }

    #[test]
    fn two_hosts_share_neither_name_nor_address() {
        let mut roster = founded();
        let named = Member { name: "host-1".to_owned(), ..member(2, Role::Worker) };
        let taken = MembershipError::NameTaken { name: "host-1".to_owned(), host: HostId(1) };
        assert_eq!(roster.apply(Change::Admit(named)), Err(taken));
        let there =
            Member { underlay: member(1, Role::Worker).underlay, ..member(2, Role::Worker) };
        let refused = roster.apply(Change::Admit(there));
        assert!(
            matches!(refused, Err(MembershipError::AddressTaken { host: HostId(1), .. })),
            "{refused:?}"
        );
    }

    #[test]
    fn nothing_new_is_said_before_all_understand_it() {
        let mut roster = founded();
        let speaks = |number, version| Member { version, ..member(number, Role::Worker) };
        roster.apply(Change::Admit(speaks(2, 2))).unwrap();
        assert_eq!(roster.lacks(2).map(|member| &*member.name), Some("host-1"));
        // One that goes back to what all others speak may do so, until all have gone on.
        roster.apply(Change::Admit(speaks(2, 1))).unwrap();
        roster.apply(Change::Admit(speaks(2, 2))).unwrap();
        roster.apply(Change::Admit(speaks(1, 2))).unwrap();
        assert!(roster.lacks(2).is_none() && roster.lacks(3).is_some());
        let old = Err(MembershipError::Version { cluster: 2, host: 1 });
        assert_eq!(roster.apply(Change::Admit(speaks(2, 1))), old);
        assert_eq!(roster.apply(Change::Admit(speaks(3, 1))), old);
        let new = Err(MembershipError::Version { cluster: 2, host: 4 });
        assert_eq!(roster.apply(Change::Admit(speaks(3, 4))), new);
        let mut roster = founded();
        roster.apply(Change::Admit(speaks(2, 2))).unwrap();
        roster.apply(Change::Appoint { host: HostId(2), role: Role::Manager }).unwrap();
        roster.apply(Change::Dismiss(HostId(1))).unwrap();
        assert_eq!(roster.apply(Change::Admit(speaks(3, 1))), old);
    }

    #[test]
    fn a_new_cluster_admits_older_workers_until_it_uses_its_version() {
        let speaks = |number, role, version| Member { version, ..member(number, role) };
        let (authority, secrets) = (Authority::new().unwrap(), BTreeMap::new());
        let mut roster = MemberTable::default();
        let member = speaks(1, Role::Manager, 2);
        roster.apply(Change::Found { authority, member, secrets }).unwrap();
        let old = Err(MembershipError::Version { cluster: 2, host: 1 });
        assert_eq!(roster.apply(Change::Admit(speaks(2, Role::Manager, 1))), old);
        roster.note_command(1);
        let host = roster.apply(Change::Admit(speaks(2, Role::Worker, 1))).unwrap();
        assert_eq!(roster.apply(Change::Appoint { host, role: Role::Manager }), old);
        roster.apply(Change::Dismiss(host)).unwrap();
        roster.note_command(2);
        assert_eq!(roster.apply(Change::Admit(speaks(3, Role::Worker, 1))), old);
    }

    #[test]
    fn somebody_always_decides() {
        let mut roster = founded();
        let demote = |host| Change::Appoint { host, role: Role::Worker };
        let last = Err(MembershipError::LastManager(HostId(1)));
        assert_eq!(roster.apply(demote(HostId(1))), last);
        assert_eq!(roster.apply(Change::Dismiss(HostId(1))), last);
        roster.apply(Change::Admit(member(2, Role::Worker))).unwrap();
        assert_eq!(roster.apply(Change::Dismiss(HostId(1))), last);
        let promote = Change::Appoint { host: HostId(2), role: Role::Manager };
        assert_eq!(roster.apply(promote), Ok(HostId(2)));
        assert_eq!(roster.apply(demote(HostId(1))), Ok(HostId(1)));
        assert_eq!(roster.apply(Change::Dismiss(HostId(1))), Ok(HostId(1)));
    }
}
