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

use std::time::Duration;

use aws_lc_rs::aead::{AES_256_GCM, Aad, NONCE_LEN, Nonce, RandomizedNonceKey};
use base::secret_string::SecretString;
use serde::{Deserialize, Serialize};
use zerocopy::network_endian::U32;
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

/// How long a key is the primary one.
const LIFETIME: Duration = Duration::from_secs(12 * 3_600);
/// How long a view may take to reach every host: a manager may be gone and the connection to it may
/// hang.
const PROPAGATION_TIME: Duration = Duration::from_secs(120);
/// How long the previous key still decrypts, for hosts that cannot reach a manager.
const OLD_KEY_RETENTION: Duration = Duration::from_secs(3_600);
/// The form of sealed datagrams.
const VERSION: u8 = 1;

/// The gossip keys, as committed by the managers.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GossipKeyring {
    /// The older one first.
    keys: Vec<Key>,
    /// The number of the one that seals.
    primary: u32,
    /// When the ring was turned last.
    turned: Duration,
    /// Whether there is to be another key before its time.
    is_wanted: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Key {
    number: u32,
    secret: SecretString,
}

/// What is to be done with the ring.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    /// There is to be another key, by which nobody seals yet.
    Add,
    /// Everybody has it: it becomes the primary one.
    Promote,
    /// Nobody seals by the last one any more.
    Retire,
}

impl GossipKeyring {
    /// Wants another key as soon as that is possible.
    pub(crate) fn want(&mut self) {
        self.is_wanted = true;
    }

    /// Whether it is time to [turn](Self::turn) it. `now` is the managers' time.
    pub(crate) fn is_due(&self, now: Duration) -> bool {
        self.next(now).is_some()
    }

    /// Takes the step for which it is time. The secret is for a new key, if there is to be one. Answers whether anything
    /// has changed.
    pub(crate) fn turn(&mut self, secret: SecretString, now: Duration) -> bool {
        let newest = self.keys.last().map_or(0, |key| key.number);
        match self.next(now) {
            None => return false,
            Some(Step::Add) => {
                self.keys.retain(|key| key.number == self.primary);
                self.keys.push(Key { number: newest.wrapping_add(1), secret });
                (self.is_wanted, self.turned) = (false, now);
                // The first one is for hosts that have none.
                if let [only] = &*self.keys {
                    self.primary = only.number;
                }
            }
            Some(Step::Promote) => (self.primary, self.turned) = (newest, now),
            Some(Step::Retire) => self.keys.retain(|key| key.number == self.primary),
        }
        true
    }

    fn next(&self, now: Duration) -> Option<Step> {
        let age = now.saturating_sub(self.turned);
        let Some(newest) = self.keys.last() else { return Some(Step::Add) };
        let (step, after) = match newest.number == self.primary {
            false => (Step::Promote, PROPAGATION_TIME),
            true if self.is_wanted => (Step::Add, PROPAGATION_TIME),
            true if self.keys.len() > 1 => (Step::Retire, OLD_KEY_RETENTION),
            true => (Step::Add, LIFETIME),
        };
        (age >= after).then_some(step)
    }
}

/// The header of an encrypted datagram.
#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct DatagramHeader {
    version: u8,
    key: U32,
    nonce: [u8; NONCE_LEN],
}

/// The header bytes that are associated data. The nonce is authenticated anyway.
const AAD_BYTES: usize = size_of::<DatagramHeader>() - NONCE_LEN;

/// A host's gossip keys, ready to encrypt and decrypt.
#[derive(Debug, Default)]
pub(crate) struct GossipCipher {
    primary: u32,
    keys: Vec<(u32, RandomizedNonceKey)>,
}

impl GossipCipher {
    pub(crate) fn new(ring: &GossipKeyring) -> Self {
        let keys = ring.keys.iter().filter_map(|key| {
            let secret = key.secret.octets::<32>()?;
            Some((key.number, RandomizedNonceKey::new(&AES_256_GCM, &*secret).ok()?))
        });
        Self { primary: ring.primary, keys: keys.collect() }
    }

    pub(crate) fn can_seal(&self) -> bool {
        self.key(self.primary).is_some()
    }

    /// Seals a message; `None` without a key.
    pub(crate) fn seal(&self, message: &[u8]) -> Option<Vec<u8>> {
        let mut head =
            DatagramHeader { version: VERSION, key: self.primary.into(), nonce: [0; NONCE_LEN] };
        let mut datagram = [head.as_bytes(), message].concat();
        let sealed = &mut datagram[size_of::<DatagramHeader>()..];
        let key = self.key(self.primary)?;
        let seal = key.seal_in_place_separate_tag(Aad::from(&head.as_bytes()[..AAD_BYTES]), sealed);
        let (nonce, tag) = seal.ok()?;
        head.nonce = *nonce.as_ref();
        datagram[..size_of::<DatagramHeader>()].copy_from_slice(head.as_bytes());
        datagram.extend_from_slice(tag.as_ref());
        Some(datagram)
    }

    /// Opens a datagram in its place; `None` if no key of the ring has sealed it.
    pub(crate) fn open<'a>(&self, datagram: &'a mut [u8]) -> Option<&'a [u8]> {
        let (head, sealed) = DatagramHeader::mut_from_prefix(datagram).ok()?;
        if head.version != VERSION {
            return None;
        }
        let key = self.key(head.key.get())?;
        let nonce = Nonce::assume_unique_for_key(head.nonce);
        let opened = key.open_in_place(nonce, Aad::from(&head.as_bytes()[..AAD_BYTES]), sealed);
        opened.ok().map(|message| &*message)
    }

    fn key(&self, number: u32) -> Option<&RandomizedNonceKey> {
        self.keys.iter().find(|(own, _)| *own == number).map(|(_, key)| key)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);

    /// What the ring comes to in a time, with what each host has that hears of it so much later.
    fn turn(
        ring: &mut GossipKeyring,
        from: Duration,
        time: Duration,
    ) -> Vec<(Duration, GossipKeyring)> {
        let mut history = vec![(from, ring.clone())];
        let mut now = from;
        while now < from + time {
            now += Duration::from_secs(1);
            if ring.is_due(now) {
                assert!(ring.turn(SecretString::random::<32>(), now));
                history.push((now, ring.clone()));
            }
        }
        history
    }

    #[test]
    fn hosts_understand_each_other_while_the_ring_turns() {
        let mut ring = GossipKeyring::default();
        let now = 100 * MINUTE;
        ring.turn(SecretString::random::<32>(), now);
        let first = ring.primary;
        let mut history = turn(&mut ring, now, 30 * 60 * MINUTE);
        assert_eq!(ring.primary, first + 2, "one in twelve hours");
        ring.want();
        ring.want();
        history.extend(turn(&mut ring, now + 30 * 60 * MINUTE, 10 * MINUTE));
        assert_eq!(ring.primary, first + 3, "one when it is wanted");
        assert!(history.iter().all(|(_, ring)| ring.keys.len() <= 2));
        for (number, (at, newer)) in history.iter().enumerate() {
            // One that has not heard of it for as long as it may take.
            let known = history[..number].iter().rfind(|(then, _)| *then + PROPAGATION_TIME <= *at);
            let Some((_, older)) = known else { continue };
            let (newer, older) = (GossipCipher::new(newer), GossipCipher::new(older));
            for (from, to) in [(&newer, &older), (&older, &newer)] {
                let mut sealed = from.seal(b"hello").unwrap();
                assert_eq!(to.open(&mut sealed), Some(&b"hello"[..]), "{at:?}");
            }
        }
    }

    #[test]
    fn a_leaked_key_is_of_no_use_after_a_while() {
        let mut ring = GossipKeyring::default();
        ring.turn(SecretString::random::<32>(), MINUTE);
        let leaked = GossipCipher::new(&ring);
        ring.want();
        turn(&mut ring, MINUTE, OLD_KEY_RETENTION + 2 * PROPAGATION_TIME);
        let mut forged = leaked.seal(b"hello").unwrap();
        assert_eq!(GossipCipher::new(&ring).open(&mut forged), None);
        assert!(!format!("{ring:?}").contains(&ring.keys[0].secret.0));
    }

    #[test]
    fn what_was_changed_on_the_way_is_not_opened() {
        let mut ring = GossipKeyring::default();
        assert_eq!(GossipCipher::new(&ring).seal(b"hello"), None);
        ring.turn(SecretString::random::<32>(), MINUTE);
        let seals = GossipCipher::new(&ring);
        let sealed = seals.seal(b"hello").unwrap();
        assert_ne!(seals.seal(b"hello").unwrap(), sealed);
        for place in 0..sealed.len() {
            let mut changed = sealed.clone();
            changed[place] ^= 1;
            assert_eq!(seals.open(&mut changed), None, "{place}");
            assert_eq!(seals.open(&mut sealed.clone()[..place]), None, "{place}");
        }
        assert_eq!(seals.open(&mut sealed.clone()), Some(&b"hello"[..]));
    }
}
