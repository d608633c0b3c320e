//! Key derivation: from a TLS connection's secret to the keys of SAs.
//!
//! The TLS exporter (RFC 8446, 7.5) gives both hosts the same 32 bytes. HKDF-Expand (RFC 5869, 2.3)
//! derives a key and a salt for each SA, that is for each direction, worker and SPI. Only what the
//! SAs need outlives the connection, and nothing is written to disk, so an epoch's keys never
//! recur.

use std::fmt;

use aws_lc_rs::hkdf::{HKDF_SHA256, KeyType, Prk};
use dataplane::aead::Cipher;
use dataplane::ids::{Spi, WorkerId};
use zeroize::Zeroizing;

use crate::Sa;
use crate::message::SaParameters;

/// The start of HKDF's `info` (RFC 5869, 3.2). The number is the version of this derivation.
const HKDF_LABEL: &[u8] = b"heddle esp 1";
/// The length of the salt that starts each nonce (RFC 4106, 4; RFC 7634, 2).
const SALT_BYTES: usize = 4;

/// The exporter secret of one TLS handshake. It is zeroized on drop.
pub(crate) struct Secret(pub(crate) Zeroizing<[u8; 32]>);

/// A host's role in a connection, which selects the direction of its SAs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    Initiator,
    Responder,
}

/// An SA's cipher key, and the salt that starts each nonce (RFC 4106, 4; RFC 7634, 2). It is
/// zeroized on drop and never printed.
#[derive(Clone)]
pub struct KeyMaterial(Zeroizing<Vec<u8>>);

impl Secret {
    /// Derives the SA for one of `sender`'s workers and one of the receiver's SPIs.
    pub(crate) fn sa(&self, sender: Role, worker: WorkerId, spi: Spi, params: SaParameters) -> Sa {
        let SaParameters { cipher, udp_encap: in_udp, .. } = params;
        let cipher_name = cipher.to_string();
        let sender_id = [u8::from(sender == Role::Responder), worker.0];
        let info = [HKDF_LABEL, &sender_id, &spi.to_u32().to_be_bytes(), cipher_name.as_bytes()];
        let mut material = Zeroizing::new(vec![0; KeyMaterial::length(cipher)]);
        Prk::new_less_safe(HKDF_SHA256, &*self.0)
            .expand(&info, OutputLength(material.len()))
            .and_then(|expanded| expanded.fill(&mut material))
            .expect("HKDF gives up to 8,160 bytes, and as many as it is asked for");
        Sa { worker, spi, cipher, material: KeyMaterial(material), in_udp }
    }
}

impl KeyMaterial {
    /// The length of key and salt for a cipher, in bytes.
    pub const fn length(cipher: Cipher) -> usize {
        cipher.key_length() + SALT_BYTES
    }

    /// The inverse of [`bytes`](Self::bytes). `None` if the length does not match the cipher.
    pub fn of(cipher: Cipher, bytes: &[u8]) -> Option<Self> {
        let has_right_length = bytes.len() == Self::length(cipher);
        has_right_length.then(|| Self(Zeroizing::new(bytes.to_vec())))
    }

    /// The key, then the salt.
    pub fn bytes(&self) -> &[u8] {
        &self.0
    }

    /// The cipher key.
    pub fn key(&self) -> &[u8] {
        &self.0[..self.0.len() - SALT_BYTES]
    }

    /// The first four bytes of each nonce.
    pub fn salt(&self) -> [u8; SALT_BYTES] {
        *self.0.last_chunk().expect("the material ends with the salt")
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(..)")
    }
}

impl fmt::Debug for KeyMaterial {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Material(..)")
    }
}

struct OutputLength(usize);

impl KeyType for OutputLength {
    fn len(&self) -> usize {
        self.0
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;
    use crate::testing::{HOUR, spi};

    #[test]
    fn every_sa_gets_a_distinct_key() {
        let mut seen_keys = HashSet::new();
        for secret in [1, 2] {
            let secret = Secret(Zeroizing::new([secret; 32]));
            for sender in [Role::Initiator, Role::Responder] {
                for worker in [WorkerId(0), WorkerId(67)] {
                    for spi in [256, 257, 1 << 31].map(spi) {
                        for cipher in Cipher::ALL {
                            let params = SaParameters::new(cipher, 1, HOUR);
                            let material = secret.sa(sender, worker, spi, params).material;
                            assert_eq!(material.key().len(), cipher.key_length());
                            assert!(seen_keys.insert(material.key()[..16].to_vec()));
                        }
                    }
                }
            }
        }
        assert_eq!(seen_keys.len(), 2 * 2 * 2 * 3 * 3);
    }

    /// The values are from Python's `hmac`. If they change, hosts of two versions derive different
    /// keys.
    #[test]
    fn derived_key_matches_the_test_vector_and_is_never_printed() {
        let secret = Secret(Zeroizing::new([7; 32]));
        let params = SaParameters::new(Cipher::Aes128Gcm, 1, HOUR);
        let material = secret.sa(Role::Responder, WorkerId(3), spi(0x1234_5678), params).material;
        let hex = |bytes: &[u8]| bytes.iter().map(|b| format!("{b:02x}")).collect::<String>();
        assert_eq!(hex(material.key()), "c4923cdc4cf0fcb8471fb19408979c87");
        assert_eq!(hex(&material.salt()), "55d0d35c");
        assert_eq!(format!("{secret:?} {material:?}"), "Secret(..) Material(..)");
    }
}
