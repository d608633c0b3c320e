//! AWS-LC's AEADs, by `aws-lc-rs`: every cipher, on every processor.

use aws_lc_rs::aead::{
    AES_128_GCM, AES_256_GCM, Aad, Algorithm, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey,
};

use super::implementation::AeadOperations;
use super::{Cipher, ICV_LENGTH};

/// The panic message for a failed encryption, which cannot happen: packets are far below GCM's 64
/// GiB limit.
const LENGTH_LIMIT_MESSAGE: &str = "a packet is below the cipher's length limit";

/// An expanded key, which AWS-LC wipes when it is freed.
pub(super) struct ExpandedKey(LessSafeKey);

impl ExpandedKey {
    /// `None` if the key length does not match the cipher.
    pub(super) fn new(cipher: Cipher, key: &[u8]) -> Option<Self> {
        let key = UnboundKey::new(algorithm(cipher), key).ok()?;
        Some(Self(LessSafeKey::new(key)))
    }
}

impl AeadOperations for ExpandedKey {
    fn seal(&self, nonce: super::Nonce, aad: &[u8], text: &mut [u8]) -> [u8; ICV_LENGTH] {
        let mut icv = [0; ICV_LENGTH];
        let nonce = Nonce::assume_unique_for_key(nonce);
        self.0
            .seal_in_place_scatter(nonce, Aad::from(aad), text, &[], &mut icv)
            .expect(LENGTH_LIMIT_MESSAGE);
        icv
    }

    fn open(
        &self,
        nonce: super::Nonce,
        aad: &[u8],
        text: &mut [u8],
        icv: &[u8; ICV_LENGTH],
    ) -> bool {
        let nonce = Nonce::assume_unique_for_key(nonce);
        self.0.open_in_place_separate_tag(nonce, Aad::from(aad), icv, text).is_ok()
    }
}

fn algorithm(cipher: Cipher) -> &'static Algorithm {
    match cipher {
        Cipher::Aes128Gcm => &AES_128_GCM,
        Cipher::Aes256Gcm => &AES_256_GCM,
        Cipher::ChaCha20Poly1305 => &CHACHA20_POLY1305,
    }
}
