//! The gossip keyring: the keys that encrypt SWIM datagrams, and their rotation.
//!
//! | key | encrypts | decrypts |
//! |---|---|---|
//! | next, until every host has it | no | yes |
//! | primary | yes | yes |
//! | previous, until no host uses it | no | yes |
//!
//! The leader rotates one step at a time. Hosts receive the keys in the cluster view, over TCP, so
//! a host that was offline is not locked out.
//!
//! A datagram is a header, a random 96-bit nonce, the ciphertext and a 128-bit tag: AES-256-GCM
//! with the header as associated data. NIST SP 800-38D (8.3) allows 2^32 datagrams per key, which
//! 1,000 hosts together send in days.

use std::collections::BTreeMap;
use std::time::Duration;

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use base::random::fill_fresh;
use base::secret_string::SecretString;
use serde::{Deserialize, Serialize};
use zerocopy::network_endian::U32;
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

const KEY_LIFETIME: Duration = Duration::from_secs(12 * 3_600);
/// The time allowed for a new key to reach every host. It is long, because a host may be waiting on
/// a connection to a failed manager.
const PROPAGATION_TIME: Duration = Duration::from_secs(120);
/// How long the previous key still decrypts, for hosts that cannot reach a manager.
const OLD_KEY_RETENTION: Duration = Duration::from_secs(3_600);
const WIRE_VERSION: u8 = 1;

/// The gossip keys, as committed by the managers.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GossipKeyring {
    /// The gossip keys, oldest first.
    keys: Vec<Key>,
    /// The number of the key that encrypts.
    primary: u32,
    /// When a key was last added or promoted.
    #[serde(rename = "turned")]
    rotated_at: Duration,
    #[serde(rename = "is_wanted")]
    is_rotation_requested: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Key {
    number: u32,
    secret: SecretString,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    /// Adds the next key, for decryption only.
    Add,
    /// Makes the next key the primary one, now that all hosts have it.
    Promote,
    /// Removes the previous key, now that no host encrypts with it.
    Retire,
}

impl GossipKeyring {
    pub(crate) fn request_rotation(&mut self) {
        self.is_rotation_requested = true;
    }

    /// Whether a step of the [rotation](Self::rotate) is due. `now` is the cluster time.
    pub(crate) fn is_rotation_due(&self, now: Duration) -> bool {
        self.due_rotation_step(now).is_some()
    }

    /// Performs the key rotation step that is due, using `secret` if it adds a key. Returns whether
    /// the keyring has changed.
    pub(crate) fn rotate(&mut self, secret: SecretString, now: Duration) -> bool {
        let newest_number = self.keys.last().map_or(0, |key| key.number);
        match self.due_rotation_step(now) {
            None => return false,
            Some(Step::Add) => {
                self.keys.retain(|key| key.number == self.primary);
                self.keys.push(Key { number: newest_number.wrapping_add(1), secret });
                self.is_rotation_requested = false;
                self.rotated_at = now;
                // The very first key becomes primary at once.
                if let [only] = &*self.keys {
                    self.primary = only.number;
                }
            }
            Some(Step::Promote) => (self.primary, self.rotated_at) = (newest_number, now),
            Some(Step::Retire) => self.keys.retain(|key| key.number == self.primary),
        }
        true
    }

    fn due_rotation_step(&self, now: Duration) -> Option<Step> {
        let age = now.saturating_sub(self.rotated_at);
        let Some(newest) = self.keys.last() else { return Some(Step::Add) };
        let (step, min_age) = match newest.number == self.primary {
            false => (Step::Promote, PROPAGATION_TIME),
            true if self.is_rotation_requested => (Step::Add, PROPAGATION_TIME),
            true if self.keys.len() > 1 => (Step::Retire, OLD_KEY_RETENTION),
            true => (Step::Add, KEY_LIFETIME),
        };
        (age >= min_age).then_some(step)
    }
}

#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct DatagramHeader {
    version: u8,
    key_id: U32,
    nonce: [u8; NONCE_LEN],
}

/// The number of header bytes used as AEAD associated data. The nonce is excluded, because GCM
/// authenticates it anyway.
const AAD_BYTES: usize = size_of::<DatagramHeader>() - NONCE_LEN;

#[derive(Debug, Default)]
pub(crate) struct GossipCipher {
    primary_id: u32,
    keys: BTreeMap<u32, LessSafeKey>,
}

impl GossipCipher {
    pub(crate) fn new(keyring: &GossipKeyring) -> Self {
        let keys = keyring.keys.iter().filter_map(|key| {
            let secret = key.secret.octets::<32>()?;
            Some((key.number, LessSafeKey::new(UnboundKey::new(&AES_256_GCM, &*secret).ok()?)))
        });
        Self { primary_id: keyring.primary, keys: keys.collect() }
    }

    pub(crate) fn can_seal(&self) -> bool {
        self.keys.contains_key(&self.primary_id)
    }

    /// Encrypts a message; `None` without a key.
    pub(crate) fn seal(&self, message: &[u8]) -> Option<Vec<u8>> {
        let mut header = DatagramHeader {
            version: WIRE_VERSION,
            key_id: self.primary_id.into(),
            nonce: [0; NONCE_LEN],
        };
        fill_fresh(&mut header.nonce).ok()?;
        let mut datagram = [header.as_bytes(), message].concat();
        let ciphertext = &mut datagram[size_of::<DatagramHeader>()..];
        let key = self.keys.get(&self.primary_id)?;
        let nonce = Nonce::assume_unique_for_key(header.nonce);
        let aad = Aad::from(&header.as_bytes()[..AAD_BYTES]);
        let tag = key.seal_in_place_separate_tag(nonce, aad, ciphertext).ok()?;
        datagram.extend_from_slice(tag.as_ref());
        Some(datagram)
    }

    /// Decrypts a datagram in place; `None` if it fails authentication.
    pub(crate) fn open<'a>(&self, datagram: &'a mut [u8]) -> Option<&'a [u8]> {
        let (header, sealed) = DatagramHeader::mut_from_prefix(datagram).ok()?;
        let key = self.keys.get(&header.key_id.get()).filter(|_| header.version == WIRE_VERSION)?;
        let nonce = Nonce::assume_unique_for_key(header.nonce);
        let result = key.open_in_place(nonce, Aad::from(&header.as_bytes()[..AAD_BYTES]), sealed);
        result.ok().map(|message| &*message)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);

    type History = Vec<(Duration, GossipKeyring)>;

    /// Performs the due rotation steps for `time`, and returns each state of the keyring with the
    /// time at which it began.
    fn run_rotation(keyring: &mut GossipKeyring, from: Duration, time: Duration) -> History {
        let mut history = vec![(from, keyring.clone())];
        let mut now = from;
        while now < from + time {
            now += Duration::from_secs(1);
            if keyring.is_rotation_due(now) {
                assert!(keyring.rotate(SecretString::random::<32>(), now));
                history.push((now, keyring.clone()));
            }
        }
        history
    }

    #[test]
    fn hosts_decrypt_each_others_gossip_during_key_rotation() {
        let mut keyring = GossipKeyring::default();
        let now = 100 * MINUTE;
        keyring.rotate(SecretString::random::<32>(), now);
        let initial_key = keyring.primary;
        let mut history = run_rotation(&mut keyring, now, 30 * 60 * MINUTE);
        assert_eq!(keyring.primary, initial_key + 2, "one in twelve hours");
        keyring.request_rotation();
        keyring.request_rotation();
        history.extend(run_rotation(&mut keyring, now + 30 * 60 * MINUTE, 10 * MINUTE));
        assert_eq!(keyring.primary, initial_key + 3, "one on request");
        assert!(history.iter().all(|(_, keyring)| keyring.keys.len() <= 2));
        for (number, (time, newer)) in history.iter().enumerate() {
            // The keyring of a host whose cluster view lags by the full propagation time.
            let lagging_keyring =
                history[..number].iter().rfind(|(since, _)| *since + PROPAGATION_TIME <= *time);
            let Some((_, older)) = lagging_keyring else { continue };
            let (newer, older) = (GossipCipher::new(newer), GossipCipher::new(older));
            for (from, to) in [(&newer, &older), (&older, &newer)] {
                let mut ciphertext = from.seal(b"hello").unwrap();
                assert_eq!(to.open(&mut ciphertext), Some(&b"hello"[..]), "{time:?}");
            }
        }
    }

    #[test]
    fn old_gossip_key_stops_decrypting_after_rotation_and_the_retention_period() {
        let mut keyring = GossipKeyring::default();
        keyring.rotate(SecretString::random::<32>(), MINUTE);
        let leaked_cipher = GossipCipher::new(&keyring);
        keyring.request_rotation();
        run_rotation(&mut keyring, MINUTE, OLD_KEY_RETENTION + 2 * PROPAGATION_TIME);
        let mut forged_datagram = leaked_cipher.seal(b"hello").unwrap();
        assert_eq!(GossipCipher::new(&keyring).open(&mut forged_datagram), None);
        assert!(!format!("{keyring:?}").contains(&keyring.keys[0].secret.0));
    }

    #[test]
    fn modified_or_truncated_datagram_fails_authentication() {
        let mut keyring = GossipKeyring::default();
        assert_eq!(GossipCipher::new(&keyring).seal(b"hello"), None);
        keyring.rotate(SecretString::random::<32>(), MINUTE);
        let cipher = GossipCipher::new(&keyring);
        let ciphertext = cipher.seal(b"hello").unwrap();
        assert_ne!(cipher.seal(b"hello").unwrap(), ciphertext);
        for offset in 0..ciphertext.len() {
            let mut corrupted = ciphertext.clone();
            corrupted[offset] ^= 1;
            assert_eq!(cipher.open(&mut corrupted), None, "{offset}");
            assert_eq!(cipher.open(&mut ciphertext.clone()[..offset]), None, "{offset}");
        }
        assert_eq!(cipher.open(&mut ciphertext.clone()), Some(&b"hello"[..]));
    }
}
