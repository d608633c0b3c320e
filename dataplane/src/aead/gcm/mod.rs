//! heddle's own AES-GCM for x86-64. A general-purpose library spends more on its interface than on
//! a short packet.
//!
//! The code is constant-time: no branch and no address depends on a secret, only on lengths.
#![allow(unsafe_code)]

mod aes;
mod aes_ni;
mod block;
mod ghash;
mod vaes;

use std::arch::x86_64::_mm_shuffle_epi8;
use std::is_x86_feature_detected as has;

use super::implementation::AeadOperations;
use super::{Cipher, ICV_LENGTH, Nonce};
use aes::RoundKeys;
use block::{BYTE_SWAP, ZERO};
use ghash::HashKeyPowers;

/// An expanded key, on the heap so that no copy stays behind when its owner moves.
/// Prefetching it gains nothing, even with 2,000 SAs. On Zen 3 the VAES code is faster than Intel's
/// ipsec-mb for short packets and within 10 % of it for long ones, so packages do not link that
/// library.
pub(super) struct ExpandedKey<const USES_VAES: bool>(Box<KeySchedule>);

#[repr(align(64))]
struct KeySchedule {
    aes: RoundKeys,
    ghash: HashKeyPowers,
}

impl<const USES_VAES: bool> ExpandedKey<USES_VAES> {
    /// `None` if the cipher is not AES-GCM, the key length is wrong, or the processor lacks an
    /// instruction.
    pub(super) fn new(cipher: Cipher, key: &[u8]) -> Option<Self> {
        let is_gcm = matches!(cipher, Cipher::Aes128Gcm | Cipher::Aes256Gcm);
        if !is_gcm || key.len() != cipher.key_length() || !Self::is_supported() {
            return None;
        }
        let mut schedule =
            Box::new(KeySchedule { aes: RoundKeys::ZEROED, ghash: HashKeyPowers::ZEROED });
        // SAFETY: the processor has these instructions.
        unsafe { schedule.expand(key) };
        Some(Self(schedule))
    }

    /// Whether the processor has the required instructions and the kernel saves their registers.
    fn is_supported() -> bool {
        let has_aes_ni = has!("aes") && has!("pclmulqdq") && has!("avx");
        let has_vaes = has!("avx2") && has!("vaes") && has!("vpclmulqdq");
        has_aes_ni && (has_vaes || !USES_VAES)
    }

    #[inline(always)]
    fn crypt<const SEAL: bool>(
        &self,
        nonce: Nonce,
        aad: &[u8],
        text: &mut [u8],
    ) -> [u8; ICV_LENGTH] {
        // SAFETY: a key exists only if the processor has these instructions.
        unsafe {
            if USES_VAES {
                self.0.crypt_vaes::<SEAL>(nonce, aad, text)
            } else {
                self.0.crypt_aes_ni::<SEAL>(nonce, aad, text)
            }
        }
    }
}

impl<const USES_VAES: bool> AeadOperations for ExpandedKey<USES_VAES> {
    fn seal(&self, nonce: Nonce, aad: &[u8], text: &mut [u8]) -> [u8; ICV_LENGTH] {
        self.crypt::<true>(nonce, aad, text)
    }

    fn open(&self, nonce: Nonce, aad: &[u8], text: &mut [u8], icv: &[u8; ICV_LENGTH]) -> bool {
        // As 128-bit words, the ICVs are compared in constant time.
        u128::from_ne_bytes(self.crypt::<false>(nonce, aad, text)) == u128::from_ne_bytes(*icv)
    }
}

impl KeySchedule {
    #[target_feature(enable = "aes,pclmulqdq,avx")]
    fn expand(&mut self, key: &[u8]) {
        self.aes.expand(key);
        self.ghash.precompute(_mm_shuffle_epi8(self.aes.encrypt(ZERO), BYTE_SWAP));
    }
}
