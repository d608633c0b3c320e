//! One's-complement arithmetic (RFC 1071), independent of any header.
//!
//! A one's-complement sum does not care about byte order (RFC 1071, 2(B)): memory is summed in
//! the machine's own order, and the 16-bit result, stored in the same order, is right on the
//! wire. So a [`Sum`] is a sum of native words, and nothing is swapped.

use zerocopy::byteorder::network_endian::U16;

/// The bytes per iteration of the summing loops, which LLVM vectorises.
const BLOCK_LEN: usize = 64;

/// A one's-complement sum of 16-bit words, not yet folded to 16 bits.
///
/// It is kept modulo 2^64 - 1, using end-around carry. That preserves the 16-bit sum, because
/// 2^16 - 1 divides 2^64 - 1.
#[derive(Clone, Copy, Default, Debug)]
pub struct Sum(u64);

impl Sum {
    /// The empty sum.
    pub const ZERO: Self = Self(0);

    /// Sums `bytes` as big-endian 16-bit words. An odd last byte is padded with a zero byte.
    #[inline]
    pub fn of(bytes: &[u8]) -> Self {
        let (blocks, tail) = bytes.as_chunks::<BLOCK_LEN>();
        let tail = Self::of_tail(tail);
        if blocks.is_empty() { tail } else { LaneSums::from_blocks(blocks).sum().combine(tail) }
    }

    /// The sum of one word in host order.
    #[inline(always)]
    pub const fn word(value: u16) -> Self {
        // The cast is lossless; `u64::from` cannot be used in a `const fn`.
        Self(value.to_be() as u64)
    }

    /// The sum of the two 16-bit words of a 32-bit number in host byte order.
    #[inline(always)]
    pub const fn long(value: u32) -> Self {
        // The cast is lossless; `u64::from` cannot be used in a `const fn`.
        Self(value.to_be() as u64)
    }

    /// The sum of the four 16-bit words of a 64-bit number in host byte order.
    #[inline(always)]
    pub const fn quad(value: u64) -> Self {
        Self(value.to_be())
    }

    /// Adds two sums. The byte ranges that they cover must start an even distance apart.
    #[inline(always)]
    #[must_use]
    pub const fn combine(self, other: Self) -> Self {
        let (sum, carry) = self.0.overflowing_add(other.0);
        // No overflow: with a carry, `sum` is at most 2^64 - 2.
        Self(sum + carry as u64)
    }

    /// Subtracts `other`, by adding its complement.
    #[inline(always)]
    #[must_use]
    pub const fn without(self, other: Self) -> Self {
        self.combine(Self(!other.0))
    }

    /// Adjusts the sum for data at `offset`: at an odd offset, high and low bytes swap (RFC 1071,
    /// 2(B)).
    #[inline(always)]
    #[must_use]
    pub const fn at(self, offset: usize) -> Self {
        if offset % 2 == 1 { Self(self.0.rotate_left(8)) } else { self }
    }

    /// Folds the sum to 16 bits, which is the value of a partial checksum's field.
    #[inline(always)]
    pub const fn fold(self) -> U16 {
        // Adding a value to its half-width rotation leaves the one's-complement sum of both halves
        // in the upper half.
        let sum = (self.0.wrapping_add(self.0.rotate_left(32)) >> 32) as u32;
        let sum = (sum.wrapping_add(sum.rotate_left(16)) >> 16) as u16;
        U16::from_bytes(sum.to_ne_bytes())
    }

    /// The complement of the folded sum: what a complete checksum's field holds.
    #[inline(always)]
    pub const fn checksum(self) -> U16 {
        U16::new(!self.fold().get())
    }

    /// The checksum for UDP, where zero means none and is sent as all ones (RFC 768).
    #[inline(always)]
    pub const fn udp_checksum(self) -> U16 {
        match self.checksum().get() {
            0 => U16::new(0xffff),
            sum => U16::new(sum),
        }
    }

    /// Whether data that includes its checksum field sums to a valid result.
    #[inline(always)]
    pub const fn is_right(self) -> bool {
        self.fold().get() == 0xffff
    }

    /// The sum of a tail that is shorter than [`BLOCK_LEN`].
    #[inline(always)]
    fn of_tail(tail: &[u8]) -> Self {
        let (words, rest) = tail.as_chunks::<8>();
        let (four_bytes, rest) = rest.split_first_chunk().map_or(([0; 4], rest), |(a, b)| (*a, b));
        let (pair, rest) = rest.split_first_chunk().map_or(([0; 2], rest), |(a, b)| (*a, b));
        let last_byte = [rest.first().copied().unwrap_or(0), 0];
        let tail_sum = u64::from(u32::from_ne_bytes(four_bytes))
            + u64::from(u16::from_ne_bytes(pair))
            + u64::from(u16::from_ne_bytes(last_byte));
        words.iter().fold(Self(tail_sum), |sum, word| sum.combine(Self(u64::from_ne_bytes(*word))))
    }
}

/// Per-lane running sums of 64-bit words, for SIMD instructions, which have no carry flag. The sums
/// wrap around, but the lost carries can be recovered from separate sums of the words' upper
/// halves.
#[derive(Clone, Copy, Default)]
struct LaneSums {
    wrapping_sums: [u64; BLOCK_LEN / 8],
    high_half_sums: [u64; BLOCK_LEN / 8],
}

// Each loop is a separate function that returns the lanes in memory, because LLVM vectorises it
// only when the lanes are stored contiguously. AVX2 is no faster, since summing packets is limited
// by memory bandwidth.
impl LaneSums {
    #[inline(never)]
    fn from_blocks(blocks: &[[u8; BLOCK_LEN]]) -> Self {
        blocks.iter().fold(Self::default(), Self::add_block)
    }

    #[inline(never)]
    fn copy_and_add(from: &[[u8; BLOCK_LEN]], to: &mut [[u8; BLOCK_LEN]]) -> Self {
        let mut lanes = Self::default();
        for (to, from) in to.iter_mut().zip(from) {
            // Copy the block to a local, so that the compiler does not load it again after the
            // store.
            let block = *from;
            lanes = lanes.add_block(&block);
            *to = block;
        }
        lanes
    }

    #[inline(always)]
    fn add_block(mut self, block: &[u8; BLOCK_LEN]) -> Self {
        let (words, _) = block.as_chunks::<8>();
        for (index, word) in words.iter().enumerate() {
            let word = u64::from_ne_bytes(*word);
            self.wrapping_sums[index] = self.wrapping_sums[index].wrapping_add(word);
            self.high_half_sums[index] += word >> 32;
        }
        self
    }

    /// Combines the lanes by summing their lower and upper halves separately, which cannot overflow
    /// below 2^29 blocks.
    #[inline(always)]
    fn sum(self) -> Sum {
        let mut low = 0u64;
        let mut high = 0u64;
        for (total, upper) in self.wrapping_sums.into_iter().zip(self.high_half_sums) {
            low = low.wrapping_add(total.wrapping_sub(upper << 32));
            high = high.wrapping_add(upper);
        }
        // The two sums can simply be added, because 2^32 is 1 modulo 2^16 - 1.
        Sum(low).combine(Sum(high))
    }
}

/// Copies `source` to `target`, up to the shorter one's length, and returns the sum of the copied
/// bytes.
#[inline]
pub fn copy_and_sum(source: &[u8], target: &mut [u8]) -> Sum {
    let length = source.len().min(target.len());
    let (from, from_tail) = source[..length].as_chunks::<BLOCK_LEN>();
    let (to, to_tail) = target[..length].as_chunks_mut::<BLOCK_LEN>();
    to_tail.copy_from_slice(from_tail);
    LaneSums::copy_and_add(from, to).sum().combine(Sum::of_tail(from_tail))
}

/// A complete checksum after summed bytes changed from `old` to `new` (RFC 1624, 3):
///
/// ```text
///   HC  = ~C                  the field is the complement of the sum
///   C'  = C + (-m) + m'       old word out, new word in
///       = C + ~m + m'         one's complement: -m is ~m
///   HC' = ~C'
///       = ~(C + ~m + m')
///       = ~(~HC + ~m + m')    equation 3, right also when the result is zero
/// ```
#[inline(always)]
pub fn update(checksum: U16, old: Sum, new: Sum) -> U16 {
    Sum::word(!checksum.get()).without(old).combine(new).checksum()
}

/// Updates a partial checksum (an uncomplemented sum) after the pseudo-header's sum has changed
/// from `old` to `new`.
#[inline(always)]
pub fn update_partial(sum: U16, old: Sum, new: Sum) -> U16 {
    Sum::word(sum.get()).without(old).combine(new).fold()
}
