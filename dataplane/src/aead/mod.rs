//! The AEAD ciphers of ESP (RFC 4303): AES-GCM (RFC 4106) and ChaCha20-Poly1305 (RFC 7634).
//!
//! Both take a 12-byte nonce, the security association's salt and the packet's explicit IV, and
//! produce a 16-byte integrity check value (ICV). The additional authenticated data (AAD) is the
//! SPI and the sequence number. The caller must never seal twice with the same key and nonce.
//!
//! The control plane creates keys, and workers share them as `Arc<Key>`. Sealing and opening do not
//! change a key, allocate, lock or make a system call, except that AWS-LC allocates a thread's
//! error queue at the first packet that fails authentication there.
//!
//! Keys use AWS-LC, unless the process [selects](Implementation::choose) Intel's IPsec library for
//! AES-GCM. A packet that fails authentication is wiped.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use thiserror::Error;
use zeroize::Zeroizing;

use implementation::ExpandedKey;

pub use implementation::Implementation;

mod aws_lc;
mod implementation;
mod ipsec_mb;
mod known_answers;

/// Length of an integrity check value, in bytes: the longest that RFC 4106 has.
pub const ICV_LENGTH: usize = 16;

/// The salt, then the IV (RFC 4106 section 4, RFC 7634 section 2).
type Nonce = [u8; 12];

/// The AEAD algorithm of a security association.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum Cipher {
    /// RFC 4106 with a key of 128 bits.
    Aes128Gcm,
    /// RFC 4106 with a key of 256 bits.
    Aes256Gcm,
    /// RFC 7634; for processors without AES instructions.
    ChaCha20Poly1305,
}

impl Cipher {
    /// All supported ciphers.
    pub const ALL: [Self; 3] = [Self::Aes128Gcm, Self::Aes256Gcm, Self::ChaCha20Poly1305];

    /// Length of a key in bytes, without the salt.
    pub const fn key_length(self) -> usize {
        match self {
            Self::Aes128Gcm => 16,
            Self::Aes256Gcm | Self::ChaCha20Poly1305 => 32,
        }
    }
}

impl fmt::Display for Cipher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Aes128Gcm => "aes-128-gcm",
            Self::Aes256Gcm => "aes-256-gcm",
            Self::ChaCha20Poly1305 => "chacha20-poly1305",
        })
    }
}

/// An unknown cipher name.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("unknown cipher `{0}`: expected aes-128-gcm, aes-256-gcm or chacha20-poly1305")]
pub struct UnknownCipher(pub String);

impl FromStr for Cipher {
    type Err = UnknownCipher;

    fn from_str(text: &str) -> Result<Self, UnknownCipher> {
        let has_name = |cipher: &Self| cipher.to_string() == text;
        Self::ALL.into_iter().find(has_name).ok_or_else(|| UnknownCipher(text.to_owned()))
    }
}

/// A key whose length does not match its cipher.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[error("a key of {cipher} has {} bytes, not {found}", cipher.key_length())]
pub struct BadKey {
    /// The cipher.
    pub cipher: Cipher,
    /// The key's length, in bytes.
    pub found: usize,
}

/// Authentication failed: the input was not sealed with this key, IV and AAD.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[error("integrity check failed")]
pub struct AuthError;

wire::string_conversions!(Cipher);

/// An expanded key with its salt. It cannot be printed or copied, and is wiped on drop.
#[derive(derive_more::Debug)]
#[debug("Key {{ cipher: {:?}, implementation: {:?}, .. }}", self.cipher(), self.implementation())]
pub struct Key {
    cipher: Cipher,
    salt: Zeroizing<[u8; 4]>,
    expanded_key: ExpandedKey,
}

impl Key {
    /// Expands `key` with the [chosen](Implementation::chosen) implementation. The caller must wipe
    /// `key`.
    ///
    /// # Errors
    /// [`BadKey`] if its length is not [`Cipher::key_length`].
    pub fn new(cipher: Cipher, key: &[u8], salt: [u8; 4]) -> Result<Self, BadKey> {
        Self::with(Implementation::chosen(), cipher, key, salt)
    }

    /// Like [`new`](Self::new), with a given implementation. Falls back to AWS-LC if that is
    /// unavailable.
    pub fn with(
        implementation: Implementation,
        cipher: Cipher,
        key: &[u8],
        salt: [u8; 4],
    ) -> Result<Self, BadKey> {
        let error = BadKey { cipher, found: key.len() };
        let expanded_key = ExpandedKey::new(implementation, cipher, key).ok_or(error)?;
        Ok(Self { cipher, salt: salt.into(), expanded_key })
    }

    /// The key's algorithm.
    pub fn cipher(&self) -> Cipher {
        self.cipher
    }

    /// The implementation that encrypts and decrypts with this key.
    pub fn implementation(&self) -> Implementation {
        self.expanded_key.implementation()
    }

    /// Encrypts `text` in place, and returns the ICV over it and `aad`.
    pub fn seal(&self, iv: [u8; 8], aad: &[u8], text: &mut [u8]) -> [u8; ICV_LENGTH] {
        self.expanded_key.operations().seal(self.nonce(iv), aad, text)
    }

    /// Verifies `icv` over `text` and `aad`, and decrypts `text` in place.
    ///
    /// # Errors
    /// [`AuthError`] if the ICV is wrong; `text` is then zeroed.
    pub fn open(
        &self,
        iv: [u8; 8],
        aad: &[u8],
        text: &mut [u8],
        icv: &[u8; ICV_LENGTH],
    ) -> Result<(), AuthError> {
        if self.expanded_key.operations().open(self.nonce(iv), aad, text, icv) {
            return Ok(());
        }
        text.fill(0);
        Err(AuthError)
    }

    /// Writes the nonce as 8 and 4 bytes, as the cipher reads it. A load that spans two stores
    /// defeats store forwarding and would stall the packet.
    #[inline(always)]
    fn nonce(&self, iv: [u8; 8]) -> Nonce {
        let (salt, iv) = (u32::from_le_bytes(*self.salt), u64::from_le_bytes(iv));
        let salt_and_iv = (u128::from(salt) | u128::from(iv) << 32).to_le_bytes();
        let mut nonce = [0; 12];
        nonce[..8].copy_from_slice(&salt_and_iv[..8]);
        nonce[8..].copy_from_slice(&salt_and_iv[8..12]);
        nonce
    }
}
