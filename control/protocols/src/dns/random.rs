//! Buffered `getrandom` output, for DNS transaction ids and for shuffling records.

use rustix::rand::{GetRandomFlags, getrandom};
use zerocopy::IntoBytes;

/// The pool's size in 16-bit numbers: 256 bytes, the largest request that `getrandom` always fills
/// completely.
const POOL_LEN: usize = 128;

#[derive(Default)]
pub(super) struct RandomPool(Vec<u16>);

impl RandomPool {
    pub(super) fn next(&mut self) -> u16 {
        if self.0.is_empty() {
            self.0.resize(POOL_LEN, 0);
            // This fails only before the kernel's entropy pool is initialised, long before heddle
            // starts.
            let result = getrandom(self.0.as_mut_bytes(), GetRandomFlags::empty());
            debug_assert!(result.is_ok(), "{result:?}");
        }
        self.0.pop().expect("the pool is not empty")
    }
}
