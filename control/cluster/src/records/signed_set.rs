//! One host's signed set of records in one network. The signature lets other hosts relay it.
//!
//! A host with an older version applies the changes and verifies that the result is exactly the
//! signed set. A relay cannot alter or omit records, or replay superseded ones.
//!
//! Records are grouped into leaves by the hash of their keys, and the signature covers the leaves'
//! digests (R. Merkle: A Digital Signature Based on a Conventional Encryption Function, 1987), so a
//! change is written, sent and verified without reading other leaves.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use aws_lc_rs::digest::{SHA256, digest};
use base::cow_map::Map;
use rustls::SignatureScheme;
use rustls::sign::{CertifiedKey, Signer};
use serde::{Deserialize, Serialize};
use serde_json::value::{RawValue, to_raw_value};
use thiserror::Error;
use webpki::EndEntityCert;

use crate::HostId;
use crate::pki::certificate::{self, der};
use crate::pki::trust::ClusterTrust;

/// The limit on tombstones, unless there are more live records than that. Beyond it half are
/// dropped, and a host that missed one of those receives the whole set.
const MAX_TOMBSTONES: usize = 64;
/// The least memory that each JSON value of a record takes, however short its text.
const JSON_VALUE_OVERHEAD: usize = 32;
/// The memory that a leaf takes in addition to its entries.
const LEAF_OVERHEAD: usize = 256;
/// The prefix of the signed data, which separates it from anything that TLS signs (RFC 8446,
/// 4.4.3).
const SIGNATURE_CONTEXT: &str = "heddle sheet";
/// The key of the entry with the signer's certificate, in PEM.
const CERTIFICATE_KEY: &str = "certificate";
/// The key of the entry with the host's [membership epoch](crate::state::network_members::MembershipEpochs), unless that is
/// zero.
const MEMBERSHIP_EPOCH_KEY: &str = "stay";

/// A version: a boot epoch, and a sequence number that starts at zero in each epoch.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct SetVersion {
    pub(crate) start: u64,
    pub(crate) number: u64,
}

/// Where a sheet is from.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Source {
    pub(crate) host: HostId,
    /// The network's number on the wire.
    pub(crate) vni: u32,
}

/// One host's records in one network.
#[derive(Debug, Clone, Default)]
pub(crate) struct RecordSet {
    pub(crate) edition: SetVersion,
    /// Records that went up to this edition are forgotten.
    oldest: u64,
    /// By the first octet of the SHA-256 of their keys. None is empty.
    leaves: Map<u8, Arc<Leaf>>,
    seal: Vec<u8>,
}

/// Some entries of a sheet.
#[derive(Debug)]
struct Leaf {
    entries: Map<String, Entry>,
    /// The SHA-256 of their JSON.
    digest: Vec<u8>,
    /// The edition in which the last of them has changed.
    changed_in: u64,
    /// How many of them are gone.
    gone: usize,
    /// At most so many octets of memory are taken by it.
    size: usize,
}

/// A record, or that it is gone.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct Entry {
    /// In which edition it came, changed, or went.
    changed_in: u64,
    item: Option<Box<RawValue>>,
}

/// Records as they are sent, or that they are gone, by their keys.
pub(crate) type Items = BTreeMap<String, Option<Box<RawValue>>>;

/// The part of a record set that another host lacks.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct SetDelta {
    pub(crate) source: Source,
    pub(crate) edition: SetVersion,
    oldest: u64,
    /// Whether nothing counts any more that was said before.
    pub(crate) is_whole: bool,
    entries: BTreeMap<String, Entry>,
    seal: Vec<u8>,
}

/// Why a record set cannot be signed or an update is rejected.
#[derive(Debug, Error)]
pub(crate) enum RecordSetError {
    #[error(transparent)]
    Certificate(#[from] certificate::Error),
    #[error("the record set is signed by another host")]
    Foreign,
    #[error("invalid signature: {0}")]
    Seal(#[from] webpki::Error),
    #[error("the record set has no certificate")]
    Unsigned,
    #[error("invalid JSON: {0}")]
    Json(#[from] serde_json::Error),
    #[error("cannot sign the record set: {0}")]
    Sealing(#[from] rustls::Error),
    #[error("the host's records exceed the size limit")]
    Long,
}

/// The key and certificate with which this host signs its record sets.
pub(crate) struct RecordSigner {
    /// In PEM.
    certificate: String,
    signer: Box<dyn Signer>,
}

impl RecordSigner {
    /// For the certificate of this host, which is there in PEM, too.
    pub(crate) fn new(
        certificate: String,
        certified: &CertifiedKey,
    ) -> Result<Self, rustls::Error> {
        let signer = certified.key.choose_scheme(&[SignatureScheme::ECDSA_NISTP256_SHA256]);
        let other = || rustls::Error::General("the host's key is not a P-256 key".to_owned());
        Ok(Self { certificate, signer: signer.ok_or_else(other)? })
    }
}

impl fmt::Debug for RecordSigner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("RecordSigner(..)")
    }
}

impl RecordSet {
    /// The sheet that says these things otherwise, in an edition that is newer than all before; `None` if this one says so.
    pub(crate) fn next(
        &self,
        source: Source,
        edition: SetVersion,
        mut items: Items,
        (pen, stay): (&RecordSigner, u64),
    ) -> Result<Option<Self>, RecordSetError> {
        items.insert(
            MEMBERSHIP_EPOCH_KEY.to_owned(),
            (stay > 0).then(|| to_raw_value(&stay)).transpose()?,
        );
        items.insert(CERTIFICATE_KEY.to_owned(), Some(to_raw_value(&pen.certificate)?));
        items.retain(|key, item| item.as_deref().map(RawValue::get) != self.text_of(key));
        if items.is_empty() {
            return Ok(None);
        }
        // Somebody may know one that this host has had before.
        let oldest = if self.leaves.is_empty() { edition.number } else { self.oldest };
        let mut next = Self { edition, oldest, ..self.clone() };
        let changed_in = edition.number;
        next.put(items.into_iter().map(|(key, item)| (key, Entry { changed_in, item })))?;
        let count =
            |of: fn(&Leaf) -> usize| next.leaves.values().map(|leaf| of(leaf)).sum::<usize>();
        if count(|leaf| leaf.gone) > MAX_TOMBSTONES.max(count(|leaf| leaf.entries.len()) / 2) {
            let all = next.leaves.values().flat_map(|leaf| leaf.entries.values());
            let gone = all.filter(|entry| entry.item.is_none());
            let mut gone: Vec<_> = gone.map(|entry| entry.changed_in).collect();
            gone.sort_unstable();
            next.forget(gone[gone.len() / 2])?;
        }
        next.seal = pen.signer.sign(&next.text(source)?)?;
        Ok(Some(next))
    }

    /// What somebody does not know who has an edition of it, or none.
    pub(crate) fn part(&self, source: Source, known: Option<SetVersion>) -> SetDelta {
        let Self { edition, oldest, ref seal, .. } = *self;
        let is_ours =
            |known: &SetVersion| known.start == edition.start && known.number >= self.oldest;
        let known = known.filter(is_ours);
        let is_news = |changed_in| known.is_none_or(|known| changed_in > known.number);
        let leaves = self.leaves.values().filter(|leaf| is_news(leaf.changed_in));
        let entries = leaves.flat_map(|leaf| leaf.entries.iter());
        let entries = entries.filter(|(_, entry)| is_news(entry.changed_in));
        let entries = entries.map(|(key, entry)| (key.clone(), entry.clone())).collect();
        let (is_whole, seal) = (known.is_none(), seal.clone());
        SetDelta { source, edition, oldest, is_whole, entries, seal }
    }

    /// What it is with a part that is newer, if its host says so.
    pub(crate) fn with(
        &self,
        part: SetDelta,
        trust: &ClusterTrust,
        now: Duration,
    ) -> Result<Self, RecordSetError> {
        let SetDelta { source, edition, oldest, is_whole, entries, seal } = part;
        let leaves = if is_whole { Map::default() } else { self.leaves.clone() };
        let mut next = Self { edition, oldest, leaves, seal };
        next.put(entries)?;
        if !is_whole && oldest != self.oldest {
            next.forget(oldest)?;
        }
        let shown = next.text_of(CERTIFICATE_KEY).ok_or(RecordSetError::Unsigned)?;
        let chain: String = serde_json::from_str(shown)?;
        let certificate = der(&chain)?;
        let is_known = self.text_of(CERTIFICATE_KEY) == Some(shown);
        if !is_known && trust.authenticate_pem(&chain, now)?.host != source.host {
            return Err(RecordSetError::Foreign);
        }
        EndEntityCert::try_from(&certificate)?.verify_signature(
            webpki::aws_lc_rs::ECDSA_P256_SHA256,
            &next.text(source)?,
            &next.seal,
        )?;
        Ok(next)
    }

    /// Tells under which keys it says something else than another edition did, and what.
    pub(crate) fn changes(&self, before: &Self, mut tell: impl FnMut(&str, Option<&RawValue>)) {
        for (_, old, new) in self.leaves.changes(&before.leaves) {
            let [old, new] = [old, new].map(|leaf| leaf.map(|leaf| leaf.entries.clone()));
            for (key, _, entry) in new.unwrap_or_default().changes(&old.unwrap_or_default()) {
                tell(key, entry.and_then(|entry| entry.item.as_deref()));
            }
        }
    }

    /// The number of its host's stay.
    pub(crate) fn stay(&self) -> u64 {
        self.text_of(MEMBERSHIP_EPOCH_KEY).and_then(|text| text.parse().ok()).unwrap_or_default()
    }

    /// At most so many octets of memory are taken by what it says.
    pub(crate) fn size(&self) -> usize {
        self.leaves.values().map(|leaf| leaf.size).sum()
    }

    /// What it says under a key, as JSON.
    fn text_of(&self, key: &str) -> Option<&str> {
        self.leaves.get(&place(key))?.entries.get(key)?.text()
    }

    fn put(
        &mut self,
        entries: impl IntoIterator<Item = (String, Entry)>,
    ) -> Result<(), RecordSetError> {
        let mut touched = BTreeMap::new();
        for (key, entry) in entries {
            let before = |at: &u8| self.leaves.get(at).map(|leaf| leaf.entries.clone());
            let all =
                touched.entry(place(&key)).or_insert_with_key(|at| before(at).unwrap_or_default());
            all.insert(key, entry);
        }
        touched.into_iter().try_for_each(|(place, entries)| self.bind(place, entries))
    }

    /// Does without what was gone in this edition.
    fn forget(&mut self, oldest: u64) -> Result<(), RecordSetError> {
        self.oldest = oldest;
        for (place, leaf) in self.leaves.clone().iter().filter(|(_, leaf)| leaf.gone > 0) {
            let stays = |entry: &Entry| entry.item.is_some() || entry.changed_in > oldest;
            let left = leaf.entries.iter().filter(|(_, entry)| stays(entry));
            self.bind(*place, left.map(|(key, entry)| (key.clone(), entry.clone())).collect())?;
        }
        Ok(())
    }

    /// Has these entries, and no others, on a leaf.
    fn bind(&mut self, place: u8, entries: Map<String, Entry>) -> Result<(), RecordSetError> {
        let Some(changed_in) = entries.values().map(|entry| entry.changed_in).max() else {
            self.leaves.remove(&place);
            return Ok(());
        };
        let text = serde_json::to_vec(&entries.iter().collect::<Vec<_>>())?;
        let (digest, size) =
            (digest(&SHA256, &text).as_ref().to_vec(), LEAF_OVERHEAD + size(&text));
        let gone = entries.values().filter(|entry| entry.item.is_none()).count();
        self.leaves.insert(place, Arc::new(Leaf { entries, digest, changed_in, gone, size }));
        Ok(())
    }

    /// What is sealed.
    fn text(&self, source: Source) -> Result<Vec<u8>, RecordSetError> {
        let mut text = serde_json::to_vec(&(SIGNATURE_CONTEXT, source, self.edition, self.oldest))?;
        self.leaves.values().for_each(|leaf| text.extend_from_slice(&leaf.digest));
        Ok(text)
    }
}

impl PartialEq for Leaf {
    fn eq(&self, other: &Self) -> bool {
        self.digest == other.digest
    }
}

/// Two that say the same, since whenever.
impl PartialEq for Entry {
    fn eq(&self, other: &Self) -> bool {
        self.text() == other.text()
    }
}

impl Entry {
    fn text(&self) -> Option<&str> {
        self.item.as_deref().map(RawValue::get)
    }
}

impl SetDelta {
    /// At most so many octets are on the wire for its records.
    pub(crate) fn size(&self) -> usize {
        // A key's octets may be written as escapes of six.
        let size = |(key, entry): (&String, &Entry)| {
            6 * key.len() + JSON_VALUE_OVERHEAD + entry.text().map_or(0, str::len)
        };
        self.entries.iter().map(size).sum()
    }
}

/// On which leaf a key belongs.
fn place(key: &str) -> u8 {
    digest(&SHA256, key.as_bytes()).as_ref()[0]
}

/// At most so many octets of memory are taken by what a text says.
fn size(text: &[u8]) -> usize {
    let parts = text.iter().filter(|octet| b",[{".contains(octet)).count();
    text.len() + JSON_VALUE_OVERHEAD * (1 + parts)
}
