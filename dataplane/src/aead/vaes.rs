//! heddle's own AES-GCM, for processors with VAES and VPCLMULQDQ: two blocks per instruction.
//!
//! Carry-less multiplication is the bottleneck (on Zen 3 two cycles per product, the time of four AES rounds), so it has
//! to run continuously: each group of sixteen blocks is hashed while key stream is generated (when encrypting, that of
//! the next group). Short packets have no next group; there out-of-order execution overlaps consecutive packets.
//!
//! There is no AVX-512 version, because not every test machine could run it. For 1,452 bytes on Zen 4, 512-bit vectors take 1.03 of this
//! code's time on an otherwise idle core, and 0.72 when the host is busy. AVX-512's registers with 256-bit vectors take 0.90 to 0.96, and AWS-LC 1.3 to 1.8.
//!
//! The code is constant-time: no branch and no address depends on a secret, only on lengths.
#![allow(unsafe_code)]

mod aes;
mod ghash;

use std::arch::asm;
use std::arch::x86_64::{
    __m128i, __m256i, _mm_and_si128, _mm_set_epi64x, _mm_shuffle_epi8, _mm_xor_si128,
    _mm256_add_epi32, _mm256_aesenc_epi128, _mm256_aesenclast_epi128, _mm256_broadcastsi128_si256,
    _mm256_castsi256_si128, _mm256_extracti128_si256, _mm256_set_m128i, _mm256_shuffle_epi8,
    _mm256_xor_si256,
};
use std::hint::black_box;
use std::is_x86_feature_detected as has;

use zerocopy::transmute;

use super::backend::AeadOperations;
use super::{Cipher, ICV_LENGTH, Nonce};
use crate::cpu::prefetch_lines;
use aes::RoundKeys;
use ghash::{HashKeyPowers, Sum};

const BLOCK_LEN: usize = 16;
/// Two blocks, which one register holds.
type BlockPair = [u8; 2 * BLOCK_LEN];
/// The number of AES block pairs that are hashed per GHASH reduction.
const PAIRS_PER_GROUP: usize = 8;
type BlockGroup = [BlockPair; PAIRS_PER_GROUP];

/// An expanded key, on the heap so that no copy stays behind when its owner moves.
/// Prefetching it gains nothing, even with 2,000 SAs. On Zen 3 this module is faster than Intel's
/// ipsec-mb for short packets and within 10 % of it for long ones, so packages do not link that
/// library.
pub(super) struct ExpandedKey(Box<KeySchedule>);

#[repr(align(64))]
struct KeySchedule {
    aes: RoundKeys,
    ghash: HashKeyPowers,
}

impl ExpandedKey {
    /// `None` if the cipher is not AES-GCM, the key length is wrong, or the processor lacks an
    /// instruction.
    pub(super) fn new(cipher: Cipher, key: &[u8]) -> Option<Self> {
        if !is_gcm_key(cipher, key) || !is_supported() {
            return None;
        }
        let mut schedule =
            Box::new(KeySchedule { aes: RoundKeys::ZEROED, ghash: HashKeyPowers::ZEROED });
        // SAFETY: the processor has these instructions.
        unsafe { schedule.expand(key) };
        Some(Self(schedule))
    }
}

impl AeadOperations for ExpandedKey {
    fn seal(&self, nonce: Nonce, aad: &[u8], text: &mut [u8]) -> [u8; ICV_LENGTH] {
        // SAFETY: a key exists only if the processor has these instructions.
        unsafe { self.0.crypt::<true>(nonce, aad, text) }
    }

    fn open(&self, nonce: Nonce, aad: &[u8], text: &mut [u8], icv: &[u8; ICV_LENGTH]) -> bool {
        // SAFETY: as in `seal`.
        is_same_icv(unsafe { self.0.crypt::<false>(nonce, aad, text) }, *icv)
    }
}

impl KeySchedule {
    #[target_feature(enable = "vaes,vpclmulqdq")]
    fn expand(&mut self, key: &[u8]) {
        self.aes.expand(key);
        self.ghash.precompute(_mm_shuffle_epi8(self.aes.encrypt(ZERO), BYTE_SWAP));
    }

    /// Encrypts or decrypts in place, and returns the computed ICV (NIST SP 800-38D, 7).
    #[target_feature(enable = "vaes,vpclmulqdq")]
    fn crypt<const SEAL: bool>(
        &self,
        nonce: Nonce,
        aad: &[u8],
        text: &mut [u8],
    ) -> [u8; ICV_LENGTH] {
        let nonce_words: [u32; 3] = transmute!(nonce);
        let [a, b, c] = nonce_words.map(u64::from);
        let counter0 = make_block(a | b << 32, c | 1 << 32);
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
        // The AAD hash still needs one multiplication by the hash key, which is merged with the first one for the ciphertext.
        let mut hash_power_index = power_index - 1;
        if !groups.is_empty() {
            (hash, hash_power_index) = (ghash::multiply(hash, self.ghash.first()), power_index);
        }
        for index in 0..groups.len() {
            // Prefetch explicitly, since a packet is too short for the hardware prefetcher to start.
            prefetch_lines::<4>(groups.as_ptr().wrapping_add(index + 1).cast());
            // `black_box` keeps the compiler from copying the round keys and hash key powers to the stack for each packet.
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

    /// Adds one block pair of a 16-block group to the GHASH sum. The first pair is added last, because it depends on the
    /// previous group's `hash`.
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

    /// Generates at least `count` block pairs of AES-CTR key stream. Calls `interleaved` after each of the first eight
    /// AES rounds, so that GHASH can overlap with them.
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

    /// Encrypts the first `N` pairs of counter blocks of the next 16-block group. `counter` holds 16n and 16n + 1, and
    /// the group starts at 16n + 2, so all but its last pair are derived from `counter` by an XOR.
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
        for round in PAIRS_PER_GROUP + 1..self.aes.rounds {
            for pair in &mut pairs {
                *pair = _mm256_aesenc_epi128(*pair, round_key(round));
            }
        }
        for pair in &mut pairs {
            *pair = _mm256_aesenclast_epi128(*pair, round_key(self.aes.rounds));
        }
        pairs
    }
}

/// Whether the processor has the required instructions and the kernel saves their registers.
fn is_supported() -> bool {
    has!("aes") && has!("pclmulqdq") && has!("avx2") && has!("vaes") && has!("vpclmulqdq")
}

fn is_gcm_key(cipher: Cipher, key: &[u8]) -> bool {
    matches!(cipher, Cipher::Aes128Gcm | Cipher::Aes256Gcm) && key.len() == cipher.key_length()
}

/// Compares two ICVs in constant time, as 128-bit words.
fn is_same_icv(a: [u8; ICV_LENGTH], b: [u8; ICV_LENGTH]) -> bool {
    u128::from_ne_bytes(a) == u128::from_ne_bytes(b)
}

/// The GHASH of the AAD, without its last multiplication.
#[inline]
#[target_feature(enable = "vaes,vpclmulqdq")]
fn hash_aad(aad: &[u8], hash_key: __m128i) -> __m128i {
    let mut hash = ZERO;
    for (index, bytes) in aad.chunks(BLOCK_LEN).enumerate() {
        if index > 0 {
            hash = ghash::multiply(hash, hash_key);
        }
        // Loads the AAD in words of the size in which the caller stored it, so that store forwarding works: see `Key::nonce`.
        let aad_block = match bytes.split_first_chunk() {
            Some((high, low)) => make_block(load_left_aligned(low), u64::from_be_bytes(*high)),
            None => make_block(0, load_left_aligned(bytes)),
        };
        hash = _mm_xor_si128(hash, aad_block);
    }
    hash
}

/// A compiler barrier. Without it, one pair goes through all rounds before the next, and each
/// instruction waits for the previous one.
#[inline]
#[target_feature(enable = "vaes,vpclmulqdq")]
fn compiler_barrier(pair: &mut __m256i) {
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

/// Like [`xor_key_stream`] for a tail of less than two blocks; `last_bytes` holds the text's last 16 bytes. The result is zero-padded.
#[inline]
#[target_feature(enable = "vaes,vpclmulqdq")]
fn xor_key_stream_tail<const SEAL: bool>(
    tail: &mut [u8],
    last_bytes: __m128i,
    key: __m256i,
) -> __m256i {
    let (mut key, high_key) = (_mm256_castsi256_si128(key), _mm256_extracti128_si256::<1>(key));
    let (full_block, tail) = tail.split_at_mut(tail.len() & BLOCK_LEN);
    let low_block = full_block.first_chunk_mut().map(|full_block: &mut [u8; BLOCK_LEN]| {
        let input = transmute!(*full_block);
        let output = _mm_xor_si128(input, key);
        *full_block = transmute!(output);
        key = high_key;
        if SEAL { output } else { input }
    });
    let input = _mm_shuffle_epi8(last_bytes, tail_shuffle(tail.len()));
    let output = _mm_xor_si128(input, key);
    write_tail(tail, transmute!(output));
    let tail_block = if SEAL { _mm_and_si128(output, prefix_mask(tail.len())) } else { input };
    match low_block {
        Some(low_block) => _mm256_set_m128i(tail_block, low_block),
        None => _mm256_set_m128i(ZERO, tail_block),
    }
}

/// A shuffle that moves the last `length` bytes of a block to its start and zeroes the rest.
#[inline(always)]
fn tail_shuffle(length: usize) -> __m128i {
    const SHUFFLE_INDICES: [[u8; BLOCK_LEN]; 2] =
        [[0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15], [0x80; BLOCK_LEN]];
    straddling_block(&SHUFFLE_INDICES, length)
}

/// A mask of the first `length` bytes.
#[inline(always)]
fn prefix_mask(length: usize) -> __m128i {
    straddling_block(&[[0xff; BLOCK_LEN], [0; BLOCK_LEN]], length)
}

/// Loads 16 bytes that straddle two blocks: the last `length` bytes of the first, followed by the start of the second.
#[inline(always)]
fn straddling_block(blocks: &[[u8; BLOCK_LEN]; 2], length: usize) -> __m128i {
    let window = blocks.as_flattened()[BLOCK_LEN - length..].first_chunk();
    window.map_or(ZERO, |window: &[u8; BLOCK_LEN]| transmute!(*window))
}

/// Stores the first `target.len()` bytes of `bytes`, fewer than 16, using only fixed-size stores.
#[inline(always)]
fn write_tail(mut target: &mut [u8], mut bytes: u128) {
    for length in [8, 4, 2, 1] {
        if target.len() & length != 0 {
            let (piece, rest) = target.split_at_mut(length);
            piece.copy_from_slice(&bytes.to_le_bytes()[..length]);
            (target, bytes) = (rest, bytes >> (8 * length));
        }
    }
}

/// The last 16 bytes of the text, zero-padded in front if it is shorter.
#[inline(always)]
fn last_block(text: &[u8]) -> __m128i {
    text.last_chunk().map_or_else(
        || {
            let mut padded = [0; BLOCK_LEN];
            padded[BLOCK_LEN - text.len()..].copy_from_slice(text);
            transmute!(padded)
        },
        |last: &[u8; BLOCK_LEN]| transmute!(*last),
    )
}

/// Loads up to eight bytes into the high end of a big-endian word.
#[inline(always)]
fn load_left_aligned(bytes: &[u8]) -> u64 {
    // The common case: the last 4 bytes of ESP's 12-byte AAD with extended sequence numbers.
    if let Ok(bytes) = bytes.try_into() {
        return u64::from(u32::from_be_bytes(bytes)) << 32;
    }
    let mut padded = [0; 8];
    padded[..bytes.len()].copy_from_slice(bytes);
    u64::from_be_bytes(padded)
}

#[inline]
#[target_feature(enable = "vaes,vpclmulqdq")]
fn make_block(low: u64, high: u64) -> __m128i {
    _mm_set_epi64x(high.cast_signed(), low.cast_signed())
}

const ZERO: __m128i = transmute!([0_u64; 2]);
const ZERO_PAIR: __m256i = transmute!([ZERO; 2]);
/// Shuffle masks that reverse the bytes of a block, or of the counter at its end.
const BYTE_SWAP: __m128i = transmute!([15_u8, 14, 13, 12, 11, 10, 9, 8, 7, 6, 5, 4, 3, 2, 1, 0]);
const BYTE_SWAP_PAIR: __m256i = transmute!([BYTE_SWAP; 2]);
const COUNTER_BYTE_SWAP: __m128i =
    transmute!([0_u8, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 15, 14, 13, 12]);
const COUNTER_BYTE_SWAP_PAIR: __m256i = transmute!([COUNTER_BYTE_SWAP; 2]);
/// Added to two copies of the initial counter block, whose counter is 1, to give the counters 0 and 1.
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
