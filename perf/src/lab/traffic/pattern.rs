//! Payload for verified traffic. Each byte depends only on a seed and its offset, so the receiver
//! can check it independently of the sender.

/// A stream of bytes, each a function of the seed and its offset.
#[derive(Clone, Copy, Debug)]
pub struct Pattern {
    seed: u64,
}

impl Pattern {
    /// Creates the pattern for a seed.
    pub fn new(seed: u64) -> Self {
        Self { seed }
    }

    /// Writes the bytes from `offset` on.
    pub fn fill(&self, offset: u64, out: &mut [u8]) {
        let mut word_index = offset / 8;
        let word_offset = usize::try_from(offset % 8).unwrap_or(0);
        let (head, rest) = out.split_at_mut(out.len().min((8 - word_offset) % 8));
        if word_offset > 0 {
            let word = self.splitmix64(word_index).to_le_bytes();
            head.copy_from_slice(&word[word_offset..word_offset + head.len()]);
            word_index += 1;
        }
        let (words, tail) = rest.as_chunks_mut::<8>();
        for word in words {
            *word = self.splitmix64(word_index).to_le_bytes();
            word_index += 1;
        }
        tail.copy_from_slice(&self.splitmix64(word_index).to_le_bytes()[..tail.len()]);
    }

    /// The index of the first wrong byte in `found`, which should be the pattern from `offset` on.
    /// `scratch` is a reusable buffer.
    pub fn mismatch(&self, offset: u64, found: &[u8], scratch: &mut Vec<u8>) -> Option<usize> {
        scratch.resize(found.len(), 0);
        self.fill(offset, scratch);
        if scratch == found {
            return None;
        }
        scratch.iter().zip(found).position(|(expected, found)| expected != found)
    }

    /// SplitMix64 (Steele, Lea and Flood, OOPSLA 2014), which computes any word directly from its
    /// index.
    fn splitmix64(&self, index: u64) -> u64 {
        let mut z =
            self.seed.wrapping_add(index.wrapping_add(1).wrapping_mul(0x9e37_79b9_7f4a_7c15));
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn payload_pattern_at_any_offset_matches_the_pattern_generated_from_zero() {
        let pattern = Pattern::new(7);
        let mut reference = [0; 257];
        pattern.fill(0, &mut reference);
        for offset in 0..67 {
            for length in [0, 1, 7, 8, 9, 67] {
                let mut range_bytes = vec![0; length];
                pattern.fill(offset as u64, &mut range_bytes);
                assert_eq!(range_bytes, reference[offset..offset + length], "{offset} {length}");
            }
        }
    }

    #[test]
    fn mismatch_reports_the_first_wrong_byte() {
        let pattern = Pattern::new(1);
        let mut bytes = [0; 67];
        pattern.fill(13, &mut bytes);
        let mut scratch = Vec::new();
        assert_eq!(pattern.mismatch(13, &bytes, &mut scratch), None);
        assert_eq!(Pattern::new(2).mismatch(13, &bytes, &mut scratch), Some(0));
        bytes[66] ^= 1;
        assert_eq!(pattern.mismatch(13, &bytes, &mut scratch), Some(66));
    }
}
