//! One host's signed set of records in one network. The signature lets other hosts relay it.
//!
//! A host with an older version applies the changes and verifies that the result is exactly the
//! signed set. A relay cannot alter or omit records, or replay superseded ones.
//!
//! Records are grouped into leaves by the hash of their keys, and the signature covers the leaves'
//! digests (R. Merkle: A Digital Signature Based on a Conventional Encryption Function, 1987), so a
//! change is written, sent and verified without reading other leaves.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use aws_lc_rs::digest::{SHA256, digest};
use base::cow_map::Map;
use rustls::SignatureScheme;
use rustls::sign::{Signer, SigningKey};
use serde::{Deserialize, Serialize};
use serde_json::value::{RawValue, to_raw_value};
use thiserror::Error;
use webpki::EndEntityCert;

use crate::HostId;
use crate::pki::certificate::{self, der};
use crate::pki::trust::ClusterTrust;

/// A set keeps up to this many tombstones, or as many as it has live records. Beyond that, the
/// older half is dropped, and a peer that has missed one of those deletions receives the whole set.
const MAX_TOMBSTONES: usize = 64;
/// The minimum memory use of each parsed JSON value in a record, in bytes, regardless of the length
/// of its text.
const JSON_VALUE_OVERHEAD: usize = 32;
const LEAF_OVERHEAD_BYTES: usize = 256;
/// A domain separator at the start of the signed data, so that it cannot be confused with a TLS
/// signature (RFC 8446, 4.4.3).
const SIGNATURE_CONTEXT: &str = "heddle sheet";
/// The key of the entry with the signer's certificate, in PEM.
const CERTIFICATE_KEY: &str = "certificate";
/// The key of the entry with the host's [membership
/// epoch](crate::state::network_members::MembershipEpochs). It is absent for epoch zero.
const MEMBERSHIP_EPOCH_KEY: &str = "stay";

/// The version of a record set: its host's boot epoch (restart counter), and a sequence number that
/// starts at zero at each boot.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct SetVersion {
    #[serde(rename = "start")]
    pub(crate) boot_epoch: u64,
    pub(crate) number: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct RecordSetId {
    pub(crate) host: HostId,
    pub(crate) vni: u32,
}

/// One host's records in one network.
#[derive(Debug, Clone, Default)]
pub(crate) struct RecordSet {
    pub(crate) version: SetVersion,
    /// The oldest version from which a delta can be built. Tombstones up to this version have been
    /// dropped.
    oldest: u64,
    /// The Merkle leaves, keyed by the first byte of the SHA-256 of their records' keys. No leaf is
    /// empty.
    leaves: Map<u8, Arc<Leaf>>,
    signature: Vec<u8>,
}

#[derive(Debug)]
struct Leaf {
    entries: Map<String, Entry>,
    /// The SHA-256 digest of the entries' JSON encoding.
    digest: Vec<u8>,
    /// The set version in which any entry of this leaf last changed.
    changed_in: u64,
    tombstones: usize,
    /// An upper bound of the leaf's memory use, in bytes.
    size: usize,
}

/// A record, or its tombstone.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct Entry {
    /// The set version in which the record was last added, changed or removed.
    changed_in: u64,
    item: Option<Box<RawValue>>,
}

/// Encoded records by key, with `None` for a removal.
pub(crate) type EncodedRecords = BTreeMap<String, Option<Box<RawValue>>>;

/// The part of a record set that another host lacks.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct SetDelta {
    pub(crate) source: RecordSetId,
    #[serde(rename = "edition")]
    pub(crate) version: SetVersion,
    oldest: u64,
    /// Whether this is the complete set, which replaces any earlier version.
    pub(crate) is_whole: bool,
    entries: BTreeMap<String, Entry>,
    #[serde(rename = "seal")]
    signature: Vec<u8>,
}

#[derive(Debug, Error)]
pub(crate) enum SetError {
    #[error(transparent)]
    Certificate(#[from] certificate::Error),
    #[error("the record set is signed by another host")]
    Foreign,
    #[error("invalid signature: {0}")]
    Signature(#[from] webpki::Error),
    #[error("the record set has no certificate")]
    Unsigned,
    #[error("invalid JSON: {0}")]
    Json(#[from] serde_json::Error),
    #[error("cannot sign the record set: {0}")]
    Signing(#[from] rustls::Error),
    #[error("the host's records exceed the size limit")]
    TooLarge,
}

pub(crate) struct RecordSigner {
    /// The signer's certificate chain, in PEM.
    certificate: String,
    key: Box<dyn Signer>,
}

impl RecordSigner {
    pub(crate) fn new(certificate: String, key: &dyn SigningKey) -> Result<Self, rustls::Error> {
        let signer = key.choose_scheme(&[SignatureScheme::ECDSA_NISTP256_SHA256]);
        let key_error = || rustls::Error::General("the host's key is not a P-256 key".to_owned());
        Ok(Self { certificate, key: signer.ok_or_else(key_error)? })
    }
}

impl RecordSet {
    /// Applies changes and signs the result as `version`, which must be the highest yet. `None` if
    /// nothing changes.
    pub(crate) fn sign_changes(
        &self,
        source: RecordSetId,
        version: SetVersion,
        mut items: EncodedRecords,
        signer: &RecordSigner,
        epoch: u64,
    ) -> Result<Option<Self>, SetError> {
        let epoch = (epoch > 0).then(|| to_raw_value(&epoch)).transpose()?;
        items.insert(MEMBERSHIP_EPOCH_KEY.to_owned(), epoch);
        items.insert(CERTIFICATE_KEY.to_owned(), Some(to_raw_value(&signer.certificate)?));
        items.retain(|key, item| item.as_deref().map(RawValue::get) != self.json_of(key));
        if items.is_empty() {
            return Ok(None);
        }
        // A set that starts empty may replace an earlier one that peers still hold, so they must
        // get it in full instead of as a delta.
        let oldest = if self.leaves.is_empty() { version.number } else { self.oldest };
        let mut new_set = Self { version, oldest, ..self.clone() };
        let changed_in = version.number;
        new_set.put(items.into_iter().map(|(key, item)| (key, Entry { changed_in, item })))?;
        let leaves = || new_set.leaves.values();
        let max_tombstones =
            MAX_TOMBSTONES.max(leaves().map(|leaf| leaf.entries.len()).sum::<usize>() / 2);
        if leaves().map(|leaf| leaf.tombstones).sum::<usize>() > max_tombstones {
            let entries = leaves().flat_map(|leaf| leaf.entries.values());
            let tombstones = entries.filter(|entry| entry.item.is_none());
            let mut tombstones: Vec<_> = tombstones.map(|entry| entry.changed_in).collect();
            tombstones.sort_unstable();
            new_set.prune_tombstones(tombstones[tombstones.len() / 2])?;
        }
        new_set.signature = signer.key.sign(&new_set.signed_data(source)?)?;
        Ok(Some(new_set))
    }

    /// Builds the delta for a peer that has the `known` version. It is the whole set if that
    /// version is `None` or too old.
    pub(crate) fn delta_since(&self, source: RecordSetId, known: Option<SetVersion>) -> SetDelta {
        let Self { version, oldest, ref signature, .. } = *self;
        let known =
            known.filter(|old| old.boot_epoch == version.boot_epoch && old.number >= oldest);
        let is_newer = |changed_in| known.is_none_or(|known| changed_in > known.number);
        let leaves = self.leaves.values().filter(|leaf| is_newer(leaf.changed_in));
        let entries = leaves.flat_map(|leaf| leaf.entries.iter());
        let entries = entries.filter(|(_, entry)| is_newer(entry.changed_in));
        let entries = entries.map(|(key, entry)| (key.clone(), entry.clone())).collect();
        let is_whole = known.is_none();
        let signature = signature.clone();
        SetDelta { source, version, oldest, is_whole, entries, signature }
    }

    /// Applies a newer delta, and verifies the signature of the result.
    pub(crate) fn apply_delta(
        &self,
        delta: SetDelta,
        trust: &ClusterTrust,
        now: Duration,
    ) -> Result<Self, SetError> {
        let SetDelta { source, version, oldest, is_whole, entries, signature } = delta;
        let leaves = if is_whole { Map::default() } else { self.leaves.clone() };
        let mut new_set = Self { version, oldest, leaves, signature };
        new_set.put(entries)?;
        if !is_whole && oldest != self.oldest {
            new_set.prune_tombstones(oldest)?;
        }
        let certificate_json = new_set.json_of(CERTIFICATE_KEY).ok_or(SetError::Unsigned)?;
        let chain: String = serde_json::from_str(certificate_json)?;
        let certificate = der(&chain)?;
        let is_same_signer = self.json_of(CERTIFICATE_KEY) == Some(certificate_json);
        if !is_same_signer && trust.authenticate_pem(&chain, now)?.host != source.host {
            return Err(SetError::Foreign);
        }
        EndEntityCert::try_from(&certificate)?.verify_signature(
            webpki::aws_lc_rs::ECDSA_P256_SHA256,
            &new_set.signed_data(source)?,
            &new_set.signature,
        )?;
        Ok(new_set)
    }

    /// Calls `visit` with each key whose record differs from `before`, and its new content.
    pub(crate) fn visit_diff(&self, before: &Self, mut visit: impl FnMut(&str, Option<&RawValue>)) {
        for (_, old, new) in self.leaves.changes(&before.leaves) {
            let [old, new] = [old, new].map(|leaf| leaf.map(|leaf| leaf.entries.clone()));
            for (key, _, entry) in new.unwrap_or_default().changes(&old.unwrap_or_default()) {
                visit(key, entry.and_then(|entry| entry.item.as_deref()));
            }
        }
    }

    pub(crate) fn epoch(&self) -> u64 {
        self.json_of(MEMBERSHIP_EPOCH_KEY).and_then(|text| text.parse().ok()).unwrap_or_default()
    }

    /// An upper bound of the set's memory, in bytes.
    pub(crate) fn size_bytes(&self) -> usize {
        self.leaves.values().map(|leaf| leaf.size).sum()
    }

    fn json_of(&self, key: &str) -> Option<&str> {
        self.leaves.get(&leaf_index(key))?.entries.get(key)?.json()
    }

    fn put(&mut self, entries: impl IntoIterator<Item = (String, Entry)>) -> Result<(), SetError> {
        let mut changed_leaves = BTreeMap::new();
        for (key, entry) in entries {
            let index = leaf_index(&key);
            let old_entries =
                || self.leaves.get(&index).map(|leaf| leaf.entries.clone()).unwrap_or_default();
            changed_leaves.entry(index).or_insert_with(old_entries).insert(key, entry);
        }
        changed_leaves.into_iter().try_for_each(|(index, entries)| self.set_leaf(index, entries))
    }

    fn prune_tombstones(&mut self, oldest: u64) -> Result<(), SetError> {
        self.oldest = oldest;
        for (index, leaf) in self.leaves.clone().iter().filter(|(_, leaf)| leaf.tombstones > 0) {
            let is_kept = |entry: &Entry| entry.item.is_some() || entry.changed_in > oldest;
            let entries = leaf.entries.iter().filter(|(_, entry)| is_kept(entry));
            let entries = entries.map(|(key, entry)| (key.clone(), entry.clone()));
            self.set_leaf(*index, entries.collect())?;
        }
        Ok(())
    }

    fn set_leaf(&mut self, index: u8, entries: Map<String, Entry>) -> Result<(), SetError> {
        let Some(changed_in) = entries.values().map(|entry| entry.changed_in).max() else {
            self.leaves.remove(&index);
            return Ok(());
        };
        let json = serde_json::to_vec(&entries.iter().collect::<Vec<_>>())?;
        let digest = digest(&SHA256, &json).as_ref().to_vec();
        let size = LEAF_OVERHEAD_BYTES + max_heap_bytes(&json);
        let tombstones = entries.values().filter(|entry| entry.item.is_none()).count();
        self.leaves.insert(index, Arc::new(Leaf { entries, digest, changed_in, tombstones, size }));
        Ok(())
    }

    fn signed_data(&self, source: RecordSetId) -> Result<Vec<u8>, SetError> {
        let mut data = serde_json::to_vec(&(SIGNATURE_CONTEXT, source, self.version, self.oldest))?;
        self.leaves.values().for_each(|leaf| data.extend_from_slice(&leaf.digest));
        Ok(data)
    }
}

impl PartialEq for Leaf {
    fn eq(&self, other: &Self) -> bool {
        self.digest == other.digest
    }
}

/// Entries with the same content are equal, whatever their versions.
impl PartialEq for Entry {
    fn eq(&self, other: &Self) -> bool {
        self.json() == other.json()
    }
}

impl Entry {
    fn json(&self) -> Option<&str> {
        self.item.as_deref().map(RawValue::get)
    }
}

impl SetDelta {
    /// An upper bound of the records' size on the wire, in bytes.
    pub(crate) fn wire_bytes(&self) -> usize {
        // JSON escaping can expand each byte of a key to six.
        let entry_bytes = |(key, entry): (&String, &Entry)| {
            6 * key.len() + JSON_VALUE_OVERHEAD + entry.json().map_or(0, str::len)
        };
        self.entries.iter().map(entry_bytes).sum()
    }
}

fn leaf_index(key: &str) -> u8 {
    digest(&SHA256, key.as_bytes()).as_ref()[0]
}

/// An upper bound of the memory that JSON text takes once it is parsed, in bytes.
fn max_heap_bytes(text: &[u8]) -> usize {
    let value_count = text.iter().filter(|byte| b",[{".contains(byte)).count();
    text.len() + JSON_VALUE_OVERHEAD * (1 + value_count)
}
