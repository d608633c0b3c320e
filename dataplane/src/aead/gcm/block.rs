//! Loads and stores of whole and partial 16-byte blocks.

use std::arch::asm;
use std::arch::x86_64::{__m128i, _mm_and_si128, _mm_set_epi64x, _mm_shuffle_epi8, _mm_xor_si128};

use zerocopy::transmute;

use crate::aead::Nonce;

pub(super) const BLOCK_LEN: usize = 16;
pub(super) const ZERO: __m128i = transmute!([0_u64; 2]);
/// Shuffle masks that reverse the bytes of a block, or of the counter at its end.
pub(super) const BYTE_SWAP: __m128i =
    transmute!([15_u8, 14, 13, 12, 11, 10, 9, 8, 7, 6, 5, 4, 3, 2, 1, 0]);
pub(super) const COUNTER_BYTE_SWAP: __m128i =
    transmute!([0_u8, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 15, 14, 13, 12]);

/// The counter block that masks the ICV, with its counter in little-endian order.
#[inline]
#[target_feature(enable = "avx")]
pub(super) fn first_counter(nonce: Nonce) -> __m128i {
    let nonce_words: [u32; 3] = transmute!(nonce);
    let [a, b, c] = nonce_words.map(u64::from);
    make_block(a | b << 32, c | 1 << 32)
}

/// XORs a block with the key stream, and returns the ciphertext.
#[inline]
#[target_feature(enable = "avx")]
pub(super) fn xor_block<const SEAL: bool>(block: &mut [u8; BLOCK_LEN], key: __m128i) -> __m128i {
    let input = transmute!(*block);
    let output = _mm_xor_si128(input, key);
    *block = transmute!(output);
    if SEAL { output } else { input }
}

/// Like [`xor_block`] for the text's last, partial block. `last_bytes` is from [`last_block`]. The
/// result is zero-padded.
#[inline]
#[target_feature(enable = "avx")]
pub(super) fn xor_partial_block<const SEAL: bool>(
    tail: &mut [u8],
    last_bytes: __m128i,
    key: __m128i,
) -> __m128i {
    let input = _mm_shuffle_epi8(last_bytes, tail_shuffle(tail.len()));
    let output = _mm_xor_si128(input, key);
    write_tail(tail, transmute!(output));
    if SEAL { _mm_and_si128(output, prefix_mask(tail.len())) } else { input }
}

/// Keeps the compiler from reordering the computations of interleaved blocks.
#[inline]
#[target_feature(enable = "avx")]
pub(super) fn compiler_barrier(block: &mut __m128i) {
    // SAFETY: the assembly contains no instruction.
    unsafe { asm!("/* {} */", inout(xmm_reg) * block, options(nomem, nostack, preserves_flags)) };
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

/// Loads 16 bytes that straddle two blocks: the last `length` bytes of the first, followed by the
/// start of the second.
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
pub(super) fn last_block(text: &[u8]) -> __m128i {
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
pub(super) fn load_left_aligned(bytes: &[u8]) -> u64 {
    // The common case: the last 4 bytes of ESP's 12-byte AAD with extended sequence numbers.
    if let Ok(bytes) = bytes.try_into() {
        return u64::from(u32::from_be_bytes(bytes)) << 32;
    }
    let mut padded = [0; 8];
    padded[..bytes.len()].copy_from_slice(bytes);
    u64::from_be_bytes(padded)
}

#[inline]
#[target_feature(enable = "avx")]
pub(super) fn make_block(low: u64, high: u64) -> __m128i {
    _mm_set_epi64x(high.cast_signed(), low.cast_signed())
}
