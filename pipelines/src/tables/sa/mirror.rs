//! A copy of a static SA's highest sequence number, in memory that outlives the process.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use dataplane::shm::{Layout, SharedLines};

/// One sequence number in shared memory. The SA's worker writes it before the packet is sent or
/// delivered, so it is exact after a crash.
#[derive(Debug, Clone)]
pub struct SequenceMirror(Arc<SharedLines>);

impl SequenceMirror {
    /// The number is the first word of the first line.
    pub const LAYOUT: Layout = Layout { name: *b"sequence", version: 1 };

    /// Wraps memory of [`Self::LAYOUT`]; `None` if it has no line.
    pub fn new(lines: SharedLines) -> Option<Self> {
        (!lines.is_empty()).then(|| Self(Arc::new(lines)))
    }

    /// The sequence number, zero for none.
    pub fn read(&self) -> u64 {
        self.0[0].0[0].load(Relaxed)
    }

    /// Sets the sequence number. No other thread or process may be using the SA.
    #[inline(always)]
    pub fn write(&self, number: u64) {
        self.0[0].0[0].store(number, Relaxed);
    }
}

/// A mirror that ends with the process.
impl Default for SequenceMirror {
    fn default() -> Self {
        Self(Arc::new(SharedLines::heap(1)))
    }
}
