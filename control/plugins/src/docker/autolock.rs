//! Decrypts a swarm manager's key, which the swarm's autolock keeps encrypted on disk.
//!
//! The engine of an unlocked manager returns the unlock key, as for `docker swarm unlock-key`.
//! Neither that key nor the decrypted one is stored.

use std::num::NonZeroU32;

use aws_lc_rs::cipher::{AES_256, DecryptionContext, PaddedBlockDecryptingKey, UnboundCipherKey};
use aws_lc_rs::pbkdf2::{self, PBKDF2_HMAC_SHA1};
use base64::prelude::{BASE64_STANDARD, BASE64_STANDARD_NO_PAD, Engine};
use rustls::pki_types::PrivateKeyDer;
use serde::Deserialize;
use yasna::{ASN1Result, BERReader};
use zeroize::Zeroizing;

const UNLOCK_KEY_PREFIX: &str = "SWMKEY-1-";

/// The response of `/swarm/unlockkey`. It has no `Debug`, so that it is never logged.
#[derive(Deserialize)]
pub(super) struct UnlockKey {
    #[serde(rename = "UnlockKey")]
    text: String,
}

/// An `EncryptedPrivateKeyInfo` (RFC 5958, 3) under PBES2 (RFC 8018, A.4).
struct EncryptedKey {
    salt: Vec<u8>,
    iterations: u32,
    iv: Vec<u8>,
    ciphertext: Vec<u8>,
}

impl UnlockKey {
    /// Decrypts a private key in PEM format without headers. Returns `None` if the unlock key is
    /// wrong, or if the encryption is not the one that swarm uses: PBKDF2 with HMAC-SHA-1, and
    /// AES-256-CBC.
    pub(super) fn decrypt(&self, pem: &str) -> Option<PrivateKeyDer<'static>> {
        let password = BASE64_STANDARD_NO_PAD.decode(self.text.strip_prefix(UNLOCK_KEY_PREFIX)?);
        let password = Zeroizing::new(password.ok()?);
        let base64: String = pem.lines().filter(|line| !line.starts_with('-')).collect();
        let EncryptedKey { salt, iterations, iv, ciphertext } =
            yasna::parse_der(&BASE64_STANDARD.decode(base64).ok()?, EncryptedKey::read).ok()?;
        let mut key = Zeroizing::new([0; 32]);
        pbkdf2::derive(PBKDF2_HMAC_SHA1, NonZeroU32::new(iterations)?, &salt, &password, &mut *key);
        let key = UnboundCipherKey::new(&AES_256, &*key).ok()?;
        let cipher = PaddedBlockDecryptingKey::cbc_pkcs7(key).ok()?;
        let iv = DecryptionContext::Iv128(iv.as_slice().try_into().ok()?);
        let mut buffer = Zeroizing::new(ciphertext);
        PrivateKeyDer::try_from(cipher.decrypt(&mut buffer, iv).ok()?.to_vec()).ok()
    }
}

impl EncryptedKey {
    fn read(reader: BERReader<'_, '_>) -> ASN1Result<Self> {
        reader.read_sequence(|info| {
            let ((salt, iterations), iv) = read_parameters(info.next(), |pbes2| {
                pbes2.read_sequence(|pbes2| {
                    let kdf = read_parameters(pbes2.next(), |kdf| {
                        kdf.read_sequence(|kdf| {
                            Ok((kdf.next().read_bytes()?, kdf.next().read_u32()?))
                        })
                    })?;
                    Ok((kdf, read_parameters(pbes2.next(), |cipher| cipher.read_bytes())?))
                })
            })?;
            Ok(Self { salt, iterations, iv, ciphertext: info.next().read_bytes()? })
        })
    }
}

/// Reads the parameters of an ASN.1 `AlgorithmIdentifier`. The algorithm is not checked: an
/// unexpected one makes decryption fail later.
fn read_parameters<T>(
    reader: BERReader<'_, '_>,
    read: impl FnOnce(BERReader<'_, '_>) -> ASN1Result<T>,
) -> ASN1Result<T> {
    reader.read_sequence(|identifier| {
        identifier.next().read_oid()?;
        read(identifier.next())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A key made only for this test, with
    /// `openssl pkcs8 -topk8 -v2 aes-256-cbc -v2prf hmacWithSHA1`.
    const KEY: &str = "\
        MIHeMEkGCSqGSIb3DQEFDTA8MBsGCSqGSIb3DQEFDDAOBAhIBD7w2rJzgwICCAAw\
        HQYJYIZIAWUDBAEqBBDBe5vbyLi7t7twPXzJAVAhBIGQqUyQt04VRJLuXtJYLWcZ\
        +ZbHjodzV/UtvqwJOFeVXH4vAPotPWwBgPUXw0uKrbGCaQ2is9Va7zNlQqwQZILK\
        tC0H6sXIBK1AOvOkb2GkAYWF4vgcZ+FPjAdu56TEguRyhWJWWjYLLKdq3kDH/PIz\
        5O27z5euSHqiQ6WBC1AxuFbticPYNX6IsY0dQzrhTXZu";

    fn unlock_key(password: &str) -> UnlockKey {
        UnlockKey {
            text: format!("{UNLOCK_KEY_PREFIX}{}", BASE64_STANDARD_NO_PAD.encode(password)),
        }
    }

    #[test]
    fn decryption_needs_the_correct_unlock_key_and_complete_pem() {
        let correct_key = unlock_key("0123456789abcdef0123456789abcdef");
        assert!(rcgen::KeyPair::try_from(&correct_key.decrypt(KEY).unwrap()).is_ok());
        assert!(unlock_key("wrong").decrypt(KEY).is_none());
        assert!(UnlockKey { text: String::new() }.decrypt(KEY).is_none());
        assert!((0..KEY.len()).all(|length| correct_key.decrypt(&KEY[..length]).is_none()));
    }
}
