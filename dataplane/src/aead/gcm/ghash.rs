//! GHASH (NIST SP 800-38D, 6.4), with one modular reduction for several blocks.
//!
//! GHASH reverses the bit order, so carry-less products come out one bit too low. The hash key is
//! therefore shifted up by one bit, and products are reduced from below, 64 bits at a time (S.
//! Gueron, M. Kounavis: Intel carry-less multiplication instruction and its usage for computing the
//! GCM mode).

use std::arch::x86_64::{
    __m128i, __m256i, _mm_clmulepi64_si128, _mm_shuffle_epi32, _mm_xor_si128,
    _mm256_castsi256_si128, _mm256_clmulepi64_epi128, _mm256_extracti128_si256, _mm256_set_m128i,
    _mm256_shuffle_epi32, _mm256_xor_si256,
};

use zerocopy::transmute;
use zeroize::Zeroize;

use super::block::{BLOCK_LEN, ZERO, compiler_barrier, load_left_aligned, make_block};

/// Precomputed powers of the hash key: 16 for a group of blocks, and two more for the running hash
/// and the length block. Enough powers for one reduction per packet would save 5 % of a long
/// packet's time, but take 2.5 KiB more per key.
pub(super) struct HashKeyPowers {
    /// The powers of the hash key H, from the highest down to H^1.
    powers: [__m128i; Self::H1_INDEX + 1],
    /// For Karatsuba multiplication: the XOR of each power's halves, in both halves.
    karatsuba_keys: [__m128i; Self::H1_INDEX + 1],
}

impl HashKeyPowers {
    /// The index of H^1; H^2 precedes it.
    pub(super) const H1_INDEX: usize = 17;

    pub(super) const ZEROED: Self =
        Self { powers: [ZERO; Self::H1_INDEX + 1], karatsuba_keys: [ZERO; Self::H1_INDEX + 1] };

    /// Computes the powers of a byte-reversed hash key.
    #[target_feature(enable = "pclmulqdq,avx")]
    pub(super) fn precompute(&mut self, hash_key: __m128i) {
        compute_powers(&mut self.powers, hash_key);
        for (sum, power) in self.karatsuba_keys.iter_mut().zip(&self.powers) {
            *sum = _mm_xor_si128(*power, _mm_shuffle_epi32::<SWAP_HALVES>(*power));
        }
    }

    #[inline]
    pub(super) fn first(&self) -> __m128i {
        self.powers[Self::H1_INDEX]
    }
}

impl Drop for HashKeyPowers {
    fn drop(&mut self) {
        self.powers.zeroize();
        self.karatsuba_keys.zeroize();
    }
}

/// An unreduced sum of products of block pairs, with three multiplications each (Karatsuba).
pub(super) struct Sum {
    low: __m256i,
    /// Karatsuba's middle product, from which `low` and `high` have not been subtracted yet.
    middle: __m256i,
    high: __m256i,
}

impl Sum {
    pub(super) const ZERO: Self = Self { low: ZERO_PAIR, middle: ZERO_PAIR, high: ZERO_PAIR };

    /// Adds the products of two blocks with the powers at `indices`.
    #[inline]
    #[target_feature(enable = "vaes,vpclmulqdq")]
    pub(super) fn add(&mut self, blocks: __m256i, table: &HashKeyPowers, indices: [usize; 2]) {
        let load_pair = |table: &[__m128i]| _mm256_set_m128i(table[indices[1]], table[indices[0]]);
        let (powers, sums) = (load_pair(&table.powers), load_pair(&table.karatsuba_keys));
        let xored_halves = _mm256_xor_si256(blocks, _mm256_shuffle_epi32::<SWAP_HALVES>(blocks));
        let low = _mm256_clmulepi64_epi128::<0x00>(blocks, powers);
        let middle = _mm256_clmulepi64_epi128::<0x00>(xored_halves, sums);
        let high = _mm256_clmulepi64_epi128::<0x11>(blocks, powers);
        self.low = _mm256_xor_si256(self.low, low);
        self.middle = _mm256_xor_si256(self.middle, middle);
        self.high = _mm256_xor_si256(self.high, high);
        // The barriers keep the compiler from deferring the additions and spilling the products to
        // the stack.
        for sum in [&mut self.low, &mut self.middle, &mut self.high] {
            super::vaes::compiler_barrier(sum);
        }
    }

    #[inline]
    #[target_feature(enable = "vaes,vpclmulqdq")]
    pub(super) fn reduce(self) -> __m128i {
        let xor_lanes =
            |sum| _mm_xor_si128(_mm256_castsi256_si128(sum), _mm256_extracti128_si256::<1>(sum));
        let Self { low, middle, high } = self;
        BlockSum { low: xor_lanes(low), middle: xor_lanes(middle), high: xor_lanes(high) }.reduce()
    }
}

/// Like [`Sum`], for single blocks.
pub(super) struct BlockSum {
    low: __m128i,
    middle: __m128i,
    high: __m128i,
}

impl BlockSum {
    pub(super) const ZERO: Self = Self { low: ZERO, middle: ZERO, high: ZERO };

    /// Adds the product of a block with the power at `index`.
    #[inline]
    #[target_feature(enable = "pclmulqdq,avx")]
    pub(super) fn add(&mut self, block: __m128i, table: &HashKeyPowers, index: usize) {
        let power = table.powers[index];
        let xored_halves = _mm_xor_si128(block, _mm_shuffle_epi32::<SWAP_HALVES>(block));
        let middle = _mm_clmulepi64_si128::<0x00>(xored_halves, table.karatsuba_keys[index]);
        self.low = _mm_xor_si128(self.low, _mm_clmulepi64_si128::<0x00>(block, power));
        self.middle = _mm_xor_si128(self.middle, middle);
        self.high = _mm_xor_si128(self.high, _mm_clmulepi64_si128::<0x11>(block, power));
        for sum in [&mut self.low, &mut self.middle, &mut self.high] {
            compiler_barrier(sum);
        }
    }

    #[inline]
    #[target_feature(enable = "pclmulqdq,avx")]
    pub(super) fn reduce(self) -> __m128i {
        let Self { low, middle, high } = self;
        reduce(low, _mm_xor_si128(middle, _mm_xor_si128(low, high)), high)
    }
}

/// The GHASH of the AAD, without its last multiplication.
#[inline]
#[target_feature(enable = "pclmulqdq,avx")]
pub(super) fn hash_aad(aad: &[u8], hash_key: __m128i) -> __m128i {
    let mut hash = ZERO;
    for (index, bytes) in aad.chunks(BLOCK_LEN).enumerate() {
        if index > 0 {
            hash = multiply(hash, hash_key);
        }
        // Loads the AAD in words of the size in which the caller stored it, so that store
        // forwarding works: see `Key::nonce`.
        let aad_block = match bytes.split_first_chunk() {
            Some((high, low)) => make_block(load_left_aligned(low), u64::from_be_bytes(*high)),
            None => make_block(0, load_left_aligned(bytes)),
        };
        hash = _mm_xor_si128(hash, aad_block);
    }
    hash
}

/// Writes the powers of a hash key whose bytes are in reverse order, the highest first.
#[target_feature(enable = "pclmulqdq,avx")]
fn compute_powers(powers: &mut [__m128i], hash_key: __m128i) {
    let hash_key: u128 = transmute!(hash_key);
    let carry = (hash_key.cast_signed() >> 127).cast_unsigned();
    let shifted_key = transmute!(hash_key << 1 ^ carry & (0xc2 << 120 | 1));
    let mut power = shifted_key;
    for slot in powers.iter_mut().rev() {
        *slot = power;
        power = multiply(power, shifted_key);
    }
}

#[inline]
#[target_feature(enable = "pclmulqdq,avx")]
pub(super) fn multiply(a: __m128i, b: __m128i) -> __m128i {
    let low = _mm_clmulepi64_si128::<0x00>(a, b);
    let high = _mm_clmulepi64_si128::<0x11>(a, b);
    let middle =
        _mm_xor_si128(_mm_clmulepi64_si128::<0x01>(a, b), _mm_clmulepi64_si128::<0x10>(a, b));
    reduce(low, middle, high)
}

/// Reduces a product whose three parts are 64 bits apart.
#[inline]
#[target_feature(enable = "pclmulqdq,avx")]
fn reduce(low: __m128i, middle: __m128i, high: __m128i) -> __m128i {
    let fold = |low: __m128i, next: __m128i| {
        let folded = _mm_clmulepi64_si128::<0x00>(low, POLYNOMIAL);
        _mm_xor_si128(_mm_xor_si128(next, folded), _mm_shuffle_epi32::<SWAP_HALVES>(low))
    };
    fold(fold(low, middle), high)
}

/// x^63 + x^62 + x^57: the reflected polynomial without its highest and lowest terms.
const POLYNOMIAL: __m128i = transmute!([0xc2_u64 << 56, 0]);
/// The shuffle that swaps 64-bit halves.
const SWAP_HALVES: i32 = 0x4e;
const ZERO_PAIR: __m256i = transmute!([0_u64; 4]);
