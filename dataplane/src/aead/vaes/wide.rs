//! AES-GCM with AVX-512: four blocks per instruction.
//!
//! The text is processed as part of a *stream* that begins two blocks earlier, so that each block's
//! number is its counter:
//!
//! | block | 0 | 1 | 2 and later |
//! |---|---|---|---|
//! | key stream | unused | masks the ICV | encrypts the text |
//! | hashed | zero | the AAD | the ciphertext |
//!
//! A short packet therefore needs no separate AES block or multiplication for either end. Byte masks
//! keep loads and stores inside the text. The hash is reduced once per *span* of 64 blocks.
#![allow(unsafe_code)]

use std::arch::x86_64::{
    __m128i, __m512i, _mm_shuffle_epi8, _mm_xor_si128, _mm256_castsi256_si128,
    _mm256_extracti128_si256, _mm256_xor_si256, _mm512_aesenc_epi128, _mm512_aesenclast_epi128,
    _mm512_broadcast_i32x4, _mm512_castsi512_si256, _mm512_clmulepi64_epi128,
    _mm512_extracti32x4_epi32, _mm512_extracti64x4_epi64, _mm512_inserti32x4,
    _mm512_mask_storeu_epi8, _mm512_maskz_loadu_epi8, _mm512_maskz_mov_epi8, _mm512_shuffle_epi8,
    _mm512_shuffle_epi32, _mm512_ternarylogic_epi64, _mm512_xor_si512, _mm512_zextsi128_si512,
};
use std::is_x86_feature_detected as has;

use zerocopy::transmute;
use zeroize::Zeroize;

use super::aes::RoundKeys;
use super::ghash::{self, POLYNOMIAL, SWAP};
use super::{BLOCK, REVERSE, ZERO, block, hash_aad, is_gcm_key, is_same_icv};
use crate::aead::backend::Sealer;
use crate::aead::{Cipher, ICV_LENGTH, Nonce};

/// Blocks, and bytes, of a register.
const LANES: usize = 4;
const VECTOR: usize = LANES * BLOCK;
/// Registers whose AES rounds are interleaved.
const GROUP: usize = 4;
/// Blocks between two reductions.
const SPAN: usize = 64;
/// Bytes of the stream before the text.
const LEAD: usize = 2 * BLOCK;

/// An expanded key, on the heap so that no copy remains when its owner moves.
pub(in crate::aead) struct Expanded(Box<Schedule>);

#[repr(align(64))]
struct Schedule {
    aes: RoundKeys,
    /// H^(`SPAN` + 1) down to H, then padding for the unused lanes of a last register.
    powers: [__m128i; SPAN + LANES],
}

impl Drop for Schedule {
    fn drop(&mut self) {
        self.powers.zeroize();
    }
}

impl Expanded {
    /// `None` if the cipher is not AES-GCM, the key has another length, or the processor lacks an
    /// instruction.
    pub(in crate::aead) fn new(cipher: Cipher, key: &[u8]) -> Option<Self> {
        if !is_gcm_key(cipher, key) || !is_supported() {
            return None;
        }
        let mut schedule = Box::new(Schedule { aes: RoundKeys::NONE, powers: [ZERO; _] });
        // SAFETY: the processor has these instructions.
        unsafe { schedule.expand(key) };
        Some(Self(schedule))
    }
}

impl Sealer for Expanded {
    fn seal(&self, nonce: Nonce, aad: &[u8], text: &mut [u8]) -> [u8; ICV_LENGTH] {
        // SAFETY: there is a key, so the processor has these instructions.
        unsafe { self.0.process::<true>(nonce, aad, text) }
    }

    fn open(&self, nonce: Nonce, aad: &[u8], text: &mut [u8], icv: &[u8; ICV_LENGTH]) -> bool {
        // SAFETY: as in `seal`.
        is_same_icv(unsafe { self.0.process::<false>(nonce, aad, text) }, *icv)
    }
}

pub(in crate::aead) fn is_supported() -> bool {
    super::is_supported() && has!("avx512f") && has!("avx512bw")
}

/// The position of one pass over a text.
struct Cursor<'t> {
    text: &'t mut [u8],
    /// Bytes of the stream that are done: a multiple of `GROUP` registers.
    done: usize,
    /// The nonce with the span's first counter, XORed with the first round key.
    counter: __m512i,
    /// The index of the power for the span's first block.
    power: usize,
    /// To be added to the next register that is hashed: the AAD, or the hash of earlier spans.
    carry: __m512i,
    sum: Sum,
    /// Block 1 of the key stream.
    icv_mask: __m128i,
}

impl Schedule {
    #[target_feature(enable = "vaes,vpclmulqdq")]
    fn expand(&mut self, key: &[u8]) {
        self.aes.expand(key);
        let hash_key = _mm_shuffle_epi8(self.aes.encrypt(ZERO), REVERSE);
        ghash::fill(&mut self.powers[..=SPAN], hash_key);
    }

    /// Encrypts or decrypts in place, and returns the text's ICV (NIST SP 800-38D, 7).
    #[target_feature(enable = "vaes,vpclmulqdq,avx512bw")]
    fn process<const SEAL: bool>(
        &self,
        nonce: Nonce,
        aad: &[u8],
        text: &mut [u8],
    ) -> [u8; ICV_LENGTH] {
        let (end, h) = (LEAD + text.len(), self.powers[SPAN]);
        let lengths = block(8 * text.len() as u64, 8 * aad.len() as u64);
        let words: [u32; 3] = transmute!(nonce);
        let [a, b, c] = words.map(u64::from);
        let counter = |done: usize| {
            let first = block(a | b << 32, c | ((done / BLOCK) as u64).swap_bytes());
            _mm512_broadcast_i32x4(_mm_xor_si128(first, self.aes.keys[0]))
        };
        // In the last span, the block with the lengths takes the first power.
        let power = |done: usize| SPAN.checked_sub((end - done).div_ceil(BLOCK)).unwrap_or(1);
        let mut at = Cursor {
            text,
            done: 0,
            counter: counter(0),
            power: power(0),
            carry: _mm512_inserti32x4::<1>(NOTHING, hash_aad(aad, h)),
            sum: Sum::ZERO,
            icv_mask: ZERO,
        };
        // Each size of a group has one call, so that all of them are inlined.
        while at.done < end {
            if at.done > 0 && at.done.is_multiple_of(SPAN * BLOCK) {
                at.carry = _mm512_zextsi128_si512(at.sum.reduce());
                (at.sum, at.counter, at.power) = (Sum::ZERO, counter(at.done), power(at.done));
            }
            match (end - at.done).div_ceil(VECTOR) {
                1 => self.group::<SEAL, 1>(&mut at),
                2 => self.group::<SEAL, 2>(&mut at),
                3 => self.group::<SEAL, 3>(&mut at),
                _ => self.group::<SEAL, GROUP>(&mut at),
            }
            at.done += GROUP * VECTOR;
        }
        at.sum.add(_mm512_zextsi128_si512(lengths), _mm512_zextsi128_si512(h));
        transmute!(_mm_xor_si128(_mm_shuffle_epi8(at.sum.reduce(), REVERSE), at.icv_mask))
    }

    /// Processes the next `N` registers of the stream, which must reach into the last of them.
    #[inline]
    #[target_feature(enable = "vaes,vpclmulqdq,avx512bw")]
    fn group<const SEAL: bool, const N: usize>(&self, at: &mut Cursor<'_>) {
        let in_last = LEAD + at.text.len() - at.done - (N - 1) * VECTOR;
        let mut masks = [u64::MAX; N];
        masks[N - 1] >>= VECTOR - in_last.min(VECTOR);
        let vector = at.done / (GROUP * VECTOR) % (SPAN / LANES / GROUP) * GROUP;
        let stream: [_; N] = self.key_stream(at.counter, &COUNTERS[vector..]);
        if at.done == 0 {
            masks[0] &= u64::MAX << LEAD;
            at.icv_mask = _mm512_extracti32x4_epi32::<1>(stream[0]);
        }
        let (powers, _) =
            self.powers[at.power + vector * LANES..][..N * LANES].as_chunks::<LANES>();
        let start = at.text.as_mut_ptr().wrapping_sub(LEAD).wrapping_add(at.done).cast::<i8>();
        for index in 0..N {
            let (place, mask) = (start.wrapping_add(index * VECTOR), masks[index]);
            // SAFETY: the masks exclude the bytes before and after the text, which are not accessed.
            let before = unsafe { _mm512_maskz_loadu_epi8(mask, place) };
            let after = _mm512_xor_si512(before, stream[index]);
            // SAFETY: as for the load.
            unsafe { _mm512_mask_storeu_epi8(place, mask, after) };
            let sealed = if SEAL { _mm512_maskz_mov_epi8(mask, after) } else { before };
            let carry = std::mem::replace(&mut at.carry, NOTHING);
            let blocks = _mm512_xor_si512(_mm512_shuffle_epi8(sealed, REVERSE_EACH), carry);
            at.sum.add(blocks, transmute!(powers[index]));
        }
    }

    #[inline]
    #[target_feature(enable = "vaes,vpclmulqdq,avx512bw")]
    fn key_stream<const N: usize>(&self, counter: __m512i, offsets: &[__m512i]) -> [__m512i; N] {
        let key = |round: usize| _mm512_broadcast_i32x4(self.aes.keys[round]);
        let mut stream = [counter; N];
        for (blocks, offset) in stream.iter_mut().zip(offsets) {
            *blocks = _mm512_xor_si512(*blocks, *offset);
        }
        let mut round = |round: usize| {
            for blocks in &mut stream {
                *blocks = _mm512_aesenc_epi128(*blocks, key(round));
            }
        };
        (1..10).for_each(&mut round);
        let last = if self.aes.rounds == 10 {
            key(10)
        } else {
            (10..14).for_each(&mut round);
            key(14)
        };
        for blocks in &mut stream {
            *blocks = _mm512_aesenclast_epi128(*blocks, last);
        }
        stream
    }
}

/// The unreduced sum of carry-less products, by lane.
#[derive(Clone, Copy)]
struct Sum {
    low: __m512i,
    middle: __m512i,
    high: __m512i,
}

impl Sum {
    const ZERO: Self = Self { low: NOTHING, middle: NOTHING, high: NOTHING };

    #[inline]
    #[target_feature(enable = "vaes,vpclmulqdq,avx512bw")]
    fn add(&mut self, blocks: __m512i, powers: __m512i) {
        self.low = _mm512_xor_si512(self.low, _mm512_clmulepi64_epi128::<0x00>(blocks, powers));
        self.high = _mm512_xor_si512(self.high, _mm512_clmulepi64_epi128::<0x11>(blocks, powers));
        self.middle = _mm512_ternarylogic_epi64::<XOR3>(
            self.middle,
            _mm512_clmulepi64_epi128::<0x01>(blocks, powers),
            _mm512_clmulepi64_epi128::<0x10>(blocks, powers),
        );
    }

    /// Reduces each lane as [`ghash`] does, and adds the lanes.
    #[inline]
    #[target_feature(enable = "vaes,vpclmulqdq,avx512bw")]
    fn reduce(self) -> __m128i {
        let up = |low: __m512i, next: __m512i| {
            let folded = _mm512_clmulepi64_epi128::<0x00>(low, _mm512_broadcast_i32x4(POLYNOMIAL));
            _mm512_ternarylogic_epi64::<XOR3>(next, folded, _mm512_shuffle_epi32::<SWAP>(low))
        };
        let four = up(up(self.low, self.middle), self.high);
        let two =
            _mm256_xor_si256(_mm512_castsi512_si256(four), _mm512_extracti64x4_epi64::<1>(four));
        _mm_xor_si128(_mm256_castsi256_si128(two), _mm256_extracti128_si256::<1>(two))
    }
}

/// The numbers of a span's blocks, as big-endian counters. A span begins at a multiple of `SPAN`, so
/// XOR adds them.
static COUNTERS: [__m512i; SPAN / LANES] = {
    let (mut blocks, mut number) = ([[0_u8; BLOCK]; SPAN], 0);
    while (number as usize) < SPAN {
        blocks[number as usize][BLOCK - 1] = number;
        number += 1;
    }
    transmute!(blocks)
};

const NOTHING: __m512i = transmute!([ZERO; LANES]);
const REVERSE_EACH: __m512i = transmute!([REVERSE; LANES]);
/// The truth table of `a ^ b ^ c`.
const XOR3: i32 = 0x96;
