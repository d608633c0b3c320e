//! AES-GCM for processors with VAES and VPCLMULQDQ: two blocks per instruction.
//!
//! Carry-less multiplication is the bottleneck (on Zen 3 two cycles per product, the time of four
//! AES rounds), so it has to run continuously: each group of sixteen blocks is hashed while key
//! stream is generated (when encrypting, that of the next group). Short packets have no next group;
//! there out-of-order execution overlaps consecutive packets.
//!
//! There is no AVX-512 version, because not every test machine could run it. For 1,452 bytes on Zen
//! 4, 512-bit vectors take 1.03 of this code's time on an otherwise idle core, and 0.72 when the
//! host is busy. AVX-512's registers with 256-bit vectors take 0.90 to 0.96, and AWS-LC 1.3 to 1.8.

use std::arch::asm;
use std::arch::x86_64::{
    __m128i, __m256i, _mm_shuffle_epi8, _mm_xor_si128, _mm256_add_epi32, _mm256_aesenc_epi128,
    _mm256_aesenclast_epi128, _mm256_broadcastsi128_si256, _mm256_castsi256_si128,
    _mm256_extracti128_si256, _mm256_set_m128i, _mm256_shuffle_epi8, _mm256_xor_si256,
};
use std::hint::black_box;

use zerocopy::transmute;

use super::KeySchedule;
use super::block::{
    BLOCK_LEN, BYTE_SWAP, COUNTER_BYTE_SWAP, ZERO, first_counter, last_block, make_block,
    xor_block, xor_partial_block,
};
use super::ghash::{self, HashKeyPowers, Sum, hash_aad};
use crate::aead::{ICV_LENGTH, Nonce};
use crate::cpu::prefetch_lines;

/// Two blocks, which one register holds.
type BlockPair = [u8; 2 * BLOCK_LEN];
/// The number of AES block pairs that are hashed per GHASH reduction.
const PAIRS_PER_GROUP: usize = 8;
type BlockGroup = [BlockPair; PAIRS_PER_GROUP];

impl KeySchedule {
    /// Encrypts or decrypts in place, and returns the computed ICV (NIST SP 800-38D, 7).
    #[target_feature(enable = "vaes,vpclmulqdq")]
    pub(super) fn crypt_vaes<const SEAL: bool>(
        &self,
        nonce: Nonce,
        aad: &[u8],
        text: &mut [u8],
    ) -> [u8; ICV_LENGTH] {
        let counter0 = first_counter(nonce);
        let tag_mask = self.aes.encrypt(_mm_shuffle_epi8(counter0, COUNTER_BYTE_SWAP));
        let mut counter =
            _mm256_add_epi32(_mm256_broadcastsi128_si256(counter0), INITIAL_COUNTER_DELTA);
        let length_block = make_block(8 * text.len() as u64, 8 * aad.len() as u64);
        // Load the last block before the text is overwritten in place.
        let last_bytes = last_block(text);

        let mut hash = hash_aad(aad, self.ghash.first());
        let (pairs, tail) = text.as_chunks_mut();
        let (groups, pairs): (&mut [BlockGroup], _) = pairs.as_chunks_mut();
        let block_count = 2 * pairs.len() + tail.len().div_ceil(BLOCK_LEN);
        let mut power_index = HashKeyPowers::H1_INDEX - block_count;
        // The AAD hash still needs one multiplication by the hash key, which is merged with the
        // first one for the ciphertext.
        let mut hash_power_index = power_index - 1;
        if !groups.is_empty() {
            (hash, hash_power_index) = (ghash::multiply(hash, self.ghash.first()), power_index);
        }
        for index in 0..groups.len() {
            // Prefetch explicitly, since a packet is too short for the hardware prefetcher to
            // start.
            prefetch_lines::<4>(groups.as_ptr().wrapping_add(index + 1).cast());
            // `black_box` keeps the compiler from copying the round keys and hash key powers to the
            // stack for each packet.
            let schedule = black_box(self);
            let group_to_hash = if SEAL { index.checked_sub(1) } else { Some(index) };
            let keystream = match group_to_hash {
                Some(hashed) => {
                    let (mut sum, group) = (Sum::ZERO, &groups[hashed]);
                    let hash_pair = |step| schedule.hash_pair(&mut sum, hash, group, step);
                    let stream = schedule.encrypt_pairs::<PAIRS_PER_GROUP>(&mut counter, hash_pair);
                    hash = sum.reduce();
                    stream
                }
                None => schedule.encrypt_pairs(&mut counter, |_| ()),
            };
            for (pair, key) in groups[index].iter_mut().zip(keystream) {
                xor_key_stream::<SEAL>(pair, key);
            }
        }
        let pair_count = block_count.div_ceil(2);
        let keystream = match groups {
            [.., group] if SEAL => {
                let mut sum = Sum::ZERO;
                let hash_pair = |step| self.hash_pair(&mut sum, hash, group, step);
                let stream = self.key_stream(&mut counter, pair_count, hash_pair);
                hash = sum.reduce();
                stream
            }
            _ => self.key_stream(&mut counter, pair_count, |_| ()),
        };

        let mut sum = Sum::ZERO;
        let hash_and_lengths = _mm256_set_m128i(length_block, hash);
        sum.add(hash_and_lengths, &self.ghash, [hash_power_index, HashKeyPowers::H1_INDEX]);
        for (pair, key) in pairs.iter_mut().zip(&keystream) {
            let ciphertext = xor_key_stream::<SEAL>(pair, *key);
            sum.add(
                _mm256_shuffle_epi8(ciphertext, BYTE_SWAP_PAIR),
                &self.ghash,
                [power_index, power_index + 1],
            );
            power_index += 2;
        }
        if !tail.is_empty() {
            let ciphertext =
                xor_key_stream_tail::<SEAL>(tail, last_bytes, keystream[pair_count - 1]);
            sum.add(
                _mm256_shuffle_epi8(ciphertext, BYTE_SWAP_PAIR),
                &self.ghash,
                [power_index, power_index + 1],
            );
        }
        transmute!(_mm_xor_si128(_mm_shuffle_epi8(sum.reduce(), BYTE_SWAP), tag_mask))
    }

    /// Adds one block pair of a 16-block group to the GHASH sum. The first pair is added last,
    /// because it depends on the previous group's `hash`.
    #[inline]
    #[target_feature(enable = "vaes,vpclmulqdq")]
    fn hash_pair(&self, sum: &mut Sum, hash: __m128i, ciphertext: &BlockGroup, step: usize) {
        let index = (step + 1) % PAIRS_PER_GROUP;
        let mut blocks = _mm256_shuffle_epi8(transmute!(ciphertext[index]), BYTE_SWAP_PAIR);
        if index == 0 {
            blocks = _mm256_xor_si256(blocks, _mm256_set_m128i(ZERO, hash));
        }
        let power_index = HashKeyPowers::H1_INDEX + 1 - 2 * (PAIRS_PER_GROUP - index);
        sum.add(blocks, &self.ghash, [power_index, power_index + 1]);
    }

    /// Generates at least `count` block pairs of AES-CTR key stream. Calls `interleaved` after each
    /// of the first eight AES rounds, so that GHASH can overlap with them.
    #[inline]
    #[target_feature(enable = "vaes,vpclmulqdq")]
    fn key_stream(
        &self,
        counter: &mut __m256i,
        count: usize,
        interleaved: impl FnMut(usize),
    ) -> [__m256i; PAIRS_PER_GROUP] {
        let mut stream = [ZERO_PAIR; PAIRS_PER_GROUP];
        match count {
            0..=2 => stream[..2].copy_from_slice(&self.encrypt_pairs::<2>(counter, interleaved)),
            3..=4 => stream[..4].copy_from_slice(&self.encrypt_pairs::<4>(counter, interleaved)),
            5..=6 => stream[..6].copy_from_slice(&self.encrypt_pairs::<6>(counter, interleaved)),
            _ => stream = self.encrypt_pairs(counter, interleaved),
        }
        stream
    }

    /// Encrypts the first `N` pairs of counter blocks of the next 16-block group. `counter` holds
    /// 16n and 16n + 1, and the group starts at 16n + 2, so all but its last pair are derived from
    /// `counter` by an XOR.
    #[inline]
    #[target_feature(enable = "vaes,vpclmulqdq")]
    fn encrypt_pairs<const N: usize>(
        &self,
        counter: &mut __m256i,
        mut interleaved: impl FnMut(usize),
    ) -> [__m256i; N] {
        let round_key = |round: usize| _mm256_broadcastsi128_si256(self.aes.keys[round]);
        let mut pairs = [ZERO_PAIR; N];
        let first_round = |counter| {
            _mm256_xor_si256(_mm256_shuffle_epi8(counter, COUNTER_BYTE_SWAP_PAIR), round_key(0))
        };
        let base_pair = first_round(*counter);
        *counter = _mm256_add_epi32(*counter, GROUP_INCREMENT);
        for (index, pair) in pairs.iter_mut().enumerate() {
            *pair = if index + 1 < PAIRS_PER_GROUP {
                _mm256_xor_si256(base_pair, COUNTER_OFFSETS[index])
            } else {
                first_round(*counter)
            };
        }
        macro_rules! rounds {
            ($($index:literal)*) => {$(
                for pair in &mut pairs {
                    *pair = _mm256_aesenc_epi128(*pair, round_key($index + 1));
                    compiler_barrier(pair);
                }
                interleaved($index);
            )*};
        }
        rounds!(0 1 2 3 4 5 6 7);
        let (later_keys, last_key) = self.aes.keys_after_ninth();
        for pair in &mut pairs {
            *pair = _mm256_aesenc_epi128(*pair, round_key(9));
        }
        for key in later_keys.into_iter().flatten() {
            for pair in &mut pairs {
                *pair = _mm256_aesenc_epi128(*pair, _mm256_broadcastsi128_si256(*key));
            }
        }
        for pair in &mut pairs {
            *pair = _mm256_aesenclast_epi128(*pair, _mm256_broadcastsi128_si256(*last_key));
        }
        pairs
    }
}

/// A compiler barrier. Without it, one pair goes through all rounds before the next, and each
/// instruction waits for the previous one.
#[inline]
#[target_feature(enable = "vaes,vpclmulqdq")]
pub(super) fn compiler_barrier(pair: &mut __m256i) {
    // SAFETY: the assembly contains no instruction.
    unsafe { asm!("/* {} */", inout(ymm_reg) * pair, options(nomem, nostack, preserves_flags)) };
}

/// XORs a pair with the key stream, and returns the ciphertext.
#[inline]
#[target_feature(enable = "vaes,vpclmulqdq")]
fn xor_key_stream<const SEAL: bool>(pair: &mut BlockPair, key: __m256i) -> __m256i {
    let input = transmute!(*pair);
    let output = _mm256_xor_si256(input, key);
    *pair = transmute!(output);
    if SEAL { output } else { input }
}

/// Like [`xor_key_stream`] for a tail of less than two blocks; `last_bytes` holds the text's last
/// 16 bytes. The result is zero-padded.
#[inline]
#[target_feature(enable = "vaes,vpclmulqdq")]
fn xor_key_stream_tail<const SEAL: bool>(
    tail: &mut [u8],
    last_bytes: __m128i,
    key: __m256i,
) -> __m256i {
    let low_key = _mm256_castsi256_si128(key);
    match tail.split_first_chunk_mut() {
        Some((block, tail)) => {
            let low = xor_block::<SEAL>(block, low_key);
            let high_key = _mm256_extracti128_si256::<1>(key);
            _mm256_set_m128i(xor_partial_block::<SEAL>(tail, last_bytes, high_key), low)
        }
        None => _mm256_set_m128i(ZERO, xor_partial_block::<SEAL>(tail, last_bytes, low_key)),
    }
}

const ZERO_PAIR: __m256i = transmute!([ZERO; 2]);
const BYTE_SWAP_PAIR: __m256i = transmute!([BYTE_SWAP; 2]);
const COUNTER_BYTE_SWAP_PAIR: __m256i = transmute!([COUNTER_BYTE_SWAP; 2]);
/// Added to two copies of the initial counter block, whose counter is 1, to give the counters 0
/// and 1.
const INITIAL_COUNTER_DELTA: __m256i = transmute!([0_i32, 0, 0, -1, 0, 0, 0, 0]);
const GROUP_INCREMENT: __m256i = transmute!([0_u32, 0, 0, 16, 0, 0, 0, 16]);
/// The counter offsets 2, 4, … 14 of a group's block pairs, in the last byte of both blocks.
const COUNTER_OFFSETS: [__m256i; PAIRS_PER_GROUP - 1] = {
    let (mut offsets, mut index) = ([ZERO_PAIR; _], 0);
    while index < offsets.len() {
        offsets[index] = transmute!([(2 * index as u128 + 2) << 120; 2]);
        index += 1;
    }
    offsets
};
