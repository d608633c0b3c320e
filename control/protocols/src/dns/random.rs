//! Buffered `getrandom` output, for DNS transaction ids and for shuffling records.

use rustix::rand::{GetRandomFlags, getrandom};

pub(super) struct RandomPool {
    bytes: [u8; 512],
    used: usize,
}

impl Default for RandomPool {
    fn default() -> Self {
        Self { bytes: [0; 512], used: 512 }
    }
}

impl RandomPool {
    pub(super) fn next(&mut self) -> u16 {
        if self.used + 2 > self.bytes.len() {
            // This fails only before the kernel's entropy pool is initialised, long before heddle
            // starts.
            let result = getrandom(&mut self.bytes[..], GetRandomFlags::empty());
            debug_assert!(result.is_ok(), "{result:?}");
            self.used = 0;
        }
        let number = u16::from_ne_bytes([self.bytes[self.used], self.bytes[self.used + 1]]);
        self.used += 2;
        number
    }
}
