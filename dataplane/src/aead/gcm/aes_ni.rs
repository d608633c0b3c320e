//! AES-GCM for processors with AES-NI and AVX but without VAES: one block per instruction.
//!
//! As [with VAES](super::vaes), each group of blocks is hashed while key stream is generated.

use std::arch::x86_64::{
    __m128i, _mm_add_epi32, _mm_aesenc_si128, _mm_aesenclast_si128, _mm_shuffle_epi8, _mm_xor_si128,
};
use std::hint::black_box;

use zerocopy::transmute;

use super::KeySchedule;
use super::block::{
    BLOCK_LEN, BYTE_SWAP, COUNTER_BYTE_SWAP, ZERO, compiler_barrier, first_counter, last_block,
    make_block, xor_block, xor_partial_block,
};
use super::ghash::{self, BlockSum, HashKeyPowers, hash_aad};
use crate::aead::{ICV_LENGTH, Nonce};
use crate::cpu::prefetch_lines;

/// The number of blocks that are hashed per GHASH reduction.
const GROUP_BLOCKS: usize = 8;
type Group = [[u8; BLOCK_LEN]; GROUP_BLOCKS];

impl KeySchedule {
    /// Encrypts or decrypts in place, and returns the computed ICV (NIST SP 800-38D, 7).
    #[target_feature(enable = "aes,pclmulqdq,avx")]
    pub(super) fn crypt_aes_ni<const SEAL: bool>(
        &self,
        nonce: Nonce,
        aad: &[u8],
        text: &mut [u8],
    ) -> [u8; ICV_LENGTH] {
        let counter0 = first_counter(nonce);
        let tag_mask = self.aes.encrypt(_mm_shuffle_epi8(counter0, COUNTER_BYTE_SWAP));
        let mut counter = _mm_add_epi32(counter0, COUNTER_DECREMENT);
        let length_block = make_block(8 * text.len() as u64, 8 * aad.len() as u64);
        // Load the last block before the text is overwritten in place.
        let last_bytes = last_block(text);

        let mut hash = hash_aad(aad, self.ghash.first());
        let (blocks, tail) = text.as_chunks_mut();
        let (groups, blocks): (&mut [Group], _) = blocks.as_chunks_mut();
        let block_count = blocks.len() + usize::from(!tail.is_empty());
        let first_power = HashKeyPowers::H1_INDEX - block_count;
        // The AAD hash still needs one multiplication by the hash key. Without groups, that is part
        // of the last sum.
        let mut hash_power = first_power - 1;
        if !groups.is_empty() {
            hash = ghash::multiply(hash, self.ghash.first());
            hash_power = first_power;
        }
        self.crypt_groups::<SEAL>(&mut counter, &mut hash, groups);
        let key_stream = match groups {
            [.., group] if SEAL => {
                let mut sum = BlockSum::ZERO;
                let hash_block = |step| self.hash_block(&mut sum, hash, group, step);
                let stream = self.last_key_stream(&mut counter, block_count, hash_block);
                hash = sum.reduce();
                stream
            }
            _ => self.last_key_stream(&mut counter, block_count, |_| ()),
        };

        let mut sum = BlockSum::ZERO;
        sum.add(length_block, &self.ghash, HashKeyPowers::H1_INDEX);
        sum.add(hash, &self.ghash, hash_power);
        for (index, block) in blocks.iter_mut().enumerate() {
            let ciphertext = xor_block::<SEAL>(block, key_stream[index]);
            sum.add(_mm_shuffle_epi8(ciphertext, BYTE_SWAP), &self.ghash, first_power + index);
        }
        if !tail.is_empty() {
            let ciphertext = xor_partial_block::<SEAL>(tail, last_bytes, key_stream[blocks.len()]);
            let power = HashKeyPowers::H1_INDEX - 1;
            sum.add(_mm_shuffle_epi8(ciphertext, BYTE_SWAP), &self.ghash, power);
        }
        transmute!(_mm_xor_si128(_mm_shuffle_epi8(sum.reduce(), BYTE_SWAP), tag_mask))
    }

    /// Encrypts or decrypts whole groups, and hashes them. Encryption leaves the last group
    /// unhashed.
    #[inline]
    #[target_feature(enable = "aes,pclmulqdq,avx")]
    fn crypt_groups<const SEAL: bool>(
        &self,
        counter: &mut __m128i,
        hash: &mut __m128i,
        groups: &mut [Group],
    ) {
        for index in 0..groups.len() {
            prefetch_lines::<2>(groups.as_ptr().wrapping_add(index + 2).cast());
            // `black_box` keeps the compiler from copying the round keys and hash key powers to the
            // stack for each packet.
            let schedule = black_box(self);
            let group_to_hash = if SEAL { index.checked_sub(1) } else { Some(index) };
            let key_stream = match group_to_hash {
                Some(hashed) => {
                    let mut sum = BlockSum::ZERO;
                    let group = &groups[hashed];
                    let hash_block = |step| schedule.hash_block(&mut sum, *hash, group, step);
                    let stream = schedule.encrypt_counters::<GROUP_BLOCKS>(counter, hash_block);
                    *hash = sum.reduce();
                    stream
                }
                None => schedule.encrypt_counters(counter, |_| ()),
            };
            for (block, key) in groups[index].iter_mut().zip(key_stream) {
                xor_block::<SEAL>(block, key);
            }
        }
    }

    /// Adds one block of a group to the GHASH sum. The first block is added last, because it
    /// depends on the previous group's `hash`.
    #[inline]
    #[target_feature(enable = "aes,pclmulqdq,avx")]
    fn hash_block(&self, sum: &mut BlockSum, hash: __m128i, ciphertext: &Group, step: usize) {
        let index = (step + 1) % GROUP_BLOCKS;
        let mut block = _mm_shuffle_epi8(transmute!(ciphertext[index]), BYTE_SWAP);
        if index == 0 {
            block = _mm_xor_si128(block, hash);
        }
        sum.add(block, &self.ghash, HashKeyPowers::H1_INDEX + 1 - GROUP_BLOCKS + index);
    }

    /// Like [`Self::encrypt_counters`], for at least `count` blocks.
    #[inline]
    #[target_feature(enable = "aes,pclmulqdq,avx")]
    fn last_key_stream(
        &self,
        counter: &mut __m128i,
        count: usize,
        interleaved: impl FnMut(usize),
    ) -> [__m128i; GROUP_BLOCKS] {
        let mut stream = [ZERO; GROUP_BLOCKS];
        match count {
            0..=3 => stream[..3].copy_from_slice(&self.encrypt_counters::<3>(counter, interleaved)),
            4..=6 => stream[..6].copy_from_slice(&self.encrypt_counters::<6>(counter, interleaved)),
            _ => stream = self.encrypt_counters(counter, interleaved),
        }
        stream
    }

    /// Encrypts the first `N` counter blocks of the next group, and calls `interleaved` after each
    /// of the first eight rounds. `counter` holds 8n and the group starts at 8n + 2, so each block
    /// differs from 8n or 8n + 8 by an XOR.
    #[inline]
    #[target_feature(enable = "aes,pclmulqdq,avx")]
    fn encrypt_counters<const N: usize>(
        &self,
        counter: &mut __m128i,
        mut interleaved: impl FnMut(usize),
    ) -> [__m128i; N] {
        let keys = &self.aes.keys;
        let first_round =
            |counter| _mm_xor_si128(_mm_shuffle_epi8(counter, COUNTER_BYTE_SWAP), keys[0]);
        let next_counter = _mm_add_epi32(*counter, GROUP_INCREMENT);
        let bases = [first_round(*counter), first_round(next_counter)];
        *counter = next_counter;
        let mut blocks = [ZERO; N];
        for (offset, block) in (2..).zip(&mut blocks) {
            let last_byte = make_block(0, ((offset % GROUP_BLOCKS) as u64) << 56);
            *block = _mm_xor_si128(bases[offset / GROUP_BLOCKS], last_byte);
        }
        macro_rules! rounds {
            ($($index:literal)*) => {$(
                for block in &mut blocks {
                    *block = _mm_aesenc_si128(*block, keys[$index + 1]);
                    compiler_barrier(block);
                }
                interleaved($index);
            )*};
        }
        rounds!(0 1 2 3 4 5 6 7);
        let (later_keys, last_key) = self.aes.keys_after_ninth();
        for block in &mut blocks {
            *block = _mm_aesenc_si128(*block, keys[9]);
        }
        for key in later_keys.into_iter().flatten() {
            for block in &mut blocks {
                *block = _mm_aesenc_si128(*block, *key);
            }
        }
        for block in &mut blocks {
            *block = _mm_aesenclast_si128(*block, *last_key);
        }
        blocks
    }
}

const COUNTER_DECREMENT: __m128i = transmute!([0_i32, 0, 0, -1]);
const GROUP_INCREMENT: __m128i = transmute!([0_u32, 0, 0, 8]);
