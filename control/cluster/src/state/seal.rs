//! The seal of a view, by which a manager recognizes a view that the managers have issued. A
//! recovery and the detection of a rollback read views from workers, which could forge them.
//!
//! A seal is an HMAC-SHA-256 (RFC 2104) with a key that is derived from the CA's: only managers
//! check seals, and every Raft log and backup has that key. A state from before a CA rotation lacks
//! the new key, so a seal also has a tag for each of the last former CAs.
//!
//! The seal is sent as a pseudo network, like a [catalog](super::catalog) entry, because hosts of
//! protocol 5 store those and drop unknown fields.

use aws_lc_rs::digest::{Digest, SHA256, digest};
use aws_lc_rs::hmac::{self, HMAC_SHA256};
use base::secret_string::SecretString;
use base64::prelude::{BASE64_STANDARD, Engine};
use serde::{Deserialize, Serialize};

use super::members::MemberTable;
use super::view::{Update, View};
use crate::ipam::allocator::NetworkDefinition;
use crate::pki::certificate::Authority;

/// Across how many CA rotations an old state still recognizes the managers' views.
pub(super) const MAX_FORMER_KEYS: usize = 8;
const ENTRY_NAME: &str = "/seal";

/// The tags of a view in Base64, separated by spaces.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Seal(String);

/// The CA under which a view was issued, as seen from the CA of a tag.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Issuer {
    SameAuthority = 0,
    LaterAuthority = 1,
}

/// The key of one CA's tags.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SealKey(SecretString);

impl SealKey {
    pub(crate) fn of(authority: &Authority) -> Self {
        Self(SecretString(BASE64_STANDARD.encode(authority.derive_secret("heddle view seal"))))
    }

    /// Checks the seal of a member's view; `None` if it has no valid one.
    pub(crate) fn issuer_of(&self, view: &View) -> Option<Issuer> {
        let Seal(tags) = view.seal.as_ref()?;
        let tags = tags.split(' ').take(1 + MAX_FORMER_KEYS);
        let tags: Vec<_> = tags.flat_map(|tag| BASE64_STANDARD.decode(tag)).collect();
        let (key, content) = (self.hmac_key(), view.sealed_content());
        [Issuer::SameAuthority, Issuer::LaterAuthority].into_iter().find(|issuer| {
            tags.iter().any(|tag| hmac::verify(&key, &message(&content, *issuer), tag).is_ok())
        })
    }

    fn tag(&self, content: &Digest, issuer: Issuer) -> String {
        BASE64_STANDARD.encode(hmac::sign(&self.hmac_key(), &message(content, issuer)))
    }

    fn hmac_key(&self) -> hmac::Key {
        hmac::Key::new(HMAC_SHA256, self.0.0.as_bytes())
    }
}

impl MemberTable {
    /// Seals a view of this state; `None` until the cluster has a CA.
    pub(crate) fn seal(&self, view: &View) -> Option<Seal> {
        let (key, content) = (self.seal_key()?, view.sealed_content());
        let mut tags = vec![key.tag(&content, Issuer::SameAuthority)];
        let former_keys = self.former_seal_keys.iter();
        tags.extend(former_keys.map(|former| former.tag(&content, Issuer::LaterAuthority)));
        Some(Seal(tags.join(" ")))
    }

    pub(crate) fn seal_key(&self) -> Option<SealKey> {
        self.authority().map(SealKey::of)
    }
}

impl View {
    /// Moves the seal from its pseudo network, if there is one, to [`Self::seal`].
    pub(crate) fn unpack_seal(mut self) -> Self {
        let entry = self.networks.extract_if(.., |network| network.name == ENTRY_NAME).last();
        self.seal = entry.map(|entry| Seal(entry.settings)).or(self.seal);
        self
    }

    /// The digest of all that a recovery adopts. The revision implies the epoch. Members of every
    /// version must reproduce this encoding, so a new field must be omitted while it is unused.
    fn sealed_content(&self) -> Digest {
        let content = (self.revision, &self.members, &self.networks, &self.ring);
        digest(&SHA256, &serde_json::to_vec(&content).expect("all keys are numbers or strings"))
    }
}

impl Update {
    /// Adds the seal of the updated view as a pseudo network, which replaces the previous one.
    pub(crate) fn pack_seal(&mut self, Seal(settings): Seal) {
        let name = ENTRY_NAME.to_owned();
        let view = match self {
            Self::View(view) => view,
            Self::Changes { view, networks, .. } => {
                networks.insert(name.clone());
                view
            }
            Self::Neighbours { .. } => return,
        };
        view.networks.push(NetworkDefinition { name, vni: 0, subnets: Vec::new(), settings });
    }
}

fn message(content: &Digest, issuer: Issuer) -> Vec<u8> {
    [content.as_ref(), &[issuer as u8]].concat()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::time::Duration;

    use super::*;
    use crate::pki::certificate::Authority;
    use crate::state::members::{Change, Member};
    use crate::state::version::SEALS_VERSION;
    use crate::testing::member;
    use crate::{HostId, Role};

    /// Creates the cluster, or rotates its CA.
    fn set_new_authority(table: &mut MemberTable, version: u32) {
        let member = Member { version, ..member(1, Role::Manager) };
        let (authority, secrets) = (Authority::new().unwrap(), BTreeMap::new());
        table.apply(Change::Found { authority, member, secrets }).unwrap();
    }

    fn new_table(version: u32) -> MemberTable {
        let mut table = MemberTable::default();
        set_new_authority(&mut table, version);
        table
    }

    fn sealed_view(table: &MemberTable) -> View {
        let view = View { revision: 67, members: table.members().clone(), ..View::default() };
        View { seal: table.seal(&view), ..view }
    }

    #[test]
    fn seal_covers_all_that_a_recovery_adopts() {
        let table = new_table(SEALS_VERSION);
        let key = table.seal_key().unwrap();
        assert_eq!(key.issuer_of(&sealed_view(&table)), Some(Issuer::SameAuthority));
        assert_eq!(key.issuer_of(&sealed_view(&new_table(SEALS_VERSION))), None);
        let forgeries: [fn(&mut View); 5] = [
            |view| view.seal = None,
            |view| view.revision += 1,
            |view| _ = view.members.insert(HostId(2), member(2, Role::Worker)),
            |view| _ = view.ring.rotate(SecretString::random::<32>(), Duration::ZERO),
            |view| {
                let (name, subnets, settings) = ("web".to_owned(), Vec::new(), String::new());
                view.networks.push(NetworkDefinition { name, vni: 67, subnets, settings });
            },
        ];
        for forge in forgeries {
            let mut view = sealed_view(&table);
            forge(&mut view);
            assert_eq!(key.issuer_of(&view), None, "{view:?}");
        }
    }

    #[test]
    fn old_state_recognizes_views_after_a_ca_rotation_and_the_old_key_seals_nothing() {
        let mut table = new_table(SEALS_VERSION);
        let old = table.clone();
        for _ in 0..MAX_FORMER_KEYS {
            set_new_authority(&mut table, SEALS_VERSION);
            let issuer = old.seal_key().unwrap().issuer_of(&sealed_view(&table));
            assert_eq!(issuer, Some(Issuer::LaterAuthority));
            assert_eq!(table.seal_key().unwrap().issuer_of(&sealed_view(&old)), None);
        }
        set_new_authority(&mut table, SEALS_VERSION);
        assert_eq!(table.former_seal_keys.len(), MAX_FORMER_KEYS);

        let mut table = new_table(SEALS_VERSION - 1);
        set_new_authority(&mut table, SEALS_VERSION - 1);
        assert!(table.former_seal_keys.is_empty(), "an old log must replay to the same state");
    }

    #[test]
    fn a_workers_protocol_version_does_not_turn_seals_off() {
        let admit = |table: &mut MemberTable, number, role, version| {
            table.apply(Change::Admit(Member { version, ..member(number, role) })).unwrap();
            table.has_sealed_views()
        };
        assert!(admit(&mut new_table(SEALS_VERSION), 2, Role::Worker, 1));
        let mut upgraded = new_table(SEALS_VERSION - 1);
        assert!(!admit(&mut upgraded, 2, Role::Worker, SEALS_VERSION - 1));
        assert!(admit(&mut upgraded, 1, Role::Manager, SEALS_VERSION));
    }
}
