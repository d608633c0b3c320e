//! The AES key schedule (FIPS 197), and the encryption of a single block.

use std::arch::x86_64::{
    __m128i, _mm_aesenc_si128, _mm_aesenclast_si128, _mm_aeskeygenassist_si128, _mm_set1_epi32,
    _mm_xor_si128,
};

use zerocopy::{transmute, transmute_mut};
use zeroize::Zeroize;

pub(super) struct RoundKeys {
    /// One key per round, and the initial key.
    pub(super) keys: [__m128i; 15],
    pub(super) rounds: usize,
}

impl RoundKeys {
    pub(super) const ZEROED: Self = Self { keys: [super::block::ZERO; _], rounds: 0 };

    /// Key expansion (FIPS 197, 5.2) on little-endian words. It works in place, so that no copy of
    /// the key remains.
    #[target_feature(enable = "aes")]
    pub(super) fn expand(&mut self, key: &[u8]) {
        let words: &mut [u32; 60] = transmute_mut!(&mut self.keys);
        let key_words = key.len() / 4;
        self.rounds = key_words + 6;
        for (word, bytes) in words.iter_mut().zip(key.as_chunks().0) {
            *word = u32::from_le_bytes(*bytes);
        }
        let mut rcon = 1;
        for i in key_words..4 * (self.rounds + 1) {
            let last_word = _mm_set1_epi32(words[i - 1].cast_signed());
            let [substituted, rotated, ..]: [u32; 4] =
                transmute!(_mm_aeskeygenassist_si128::<0>(last_word));
            let temp_word = match i % key_words {
                0 => rotated ^ rcon,
                4 if key_words > 6 => substituted,
                _ => words[i - 1],
            };
            if i % key_words == 0 {
                rcon = (rcon << 1) ^ ((rcon >> 7) * 0x11b);
            }
            words[i] = words[i - key_words] ^ temp_word;
        }
    }

    #[inline]
    #[target_feature(enable = "aes")]
    pub(super) fn encrypt(&self, block: __m128i) -> __m128i {
        let mut block = _mm_xor_si128(block, self.keys[0]);
        let (later_keys, last_key) = self.keys_after_ninth();
        for key in &self.keys[1..10] {
            block = _mm_aesenc_si128(block, *key);
        }
        for key in later_keys.into_iter().flatten() {
            block = _mm_aesenc_si128(block, *key);
        }
        _mm_aesenclast_si128(block, *last_key)
    }

    /// The keys of the rounds that only AES-256 has, and that of the last round. With fixed counts,
    /// the compiler unrolls all rounds.
    #[inline(always)]
    pub(super) fn keys_after_ninth(&self) -> (Option<&[__m128i; 4]>, &__m128i) {
        if self.rounds == 10 {
            (None, &self.keys[10])
        } else {
            (self.keys[10..].first_chunk(), &self.keys[14])
        }
    }
}

impl Drop for RoundKeys {
    fn drop(&mut self) {
        self.keys.zeroize();
    }
}
