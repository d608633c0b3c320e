//! FDB entries per port, in shared memory so that the counts survive a hot restart.

use dataplane::ids::PortId;
use dataplane::shm::{Layout, SharedLines};
use dataplane::sync::AtomicU64;

/// The shared-memory layout of the counts.
pub const COUNTS: Layout = Layout { name: *b"heddlCNT", version: 1 };

const WORDS_PER_LINE: usize = 8;

/// The number of cache lines that hold the counts of `ports` ports.
pub const fn count_lines_for(ports: usize) -> usize {
    ports.div_ceil(WORDS_PER_LINE)
}

pub(super) struct Counts {
    pub(super) lines: SharedLines,
    /// The number of ports that have a counter. The last cache line may have unused words.
    pub(super) port_count: usize,
}

impl Counts {
    /// Uses every word of `lines` as one port's count.
    pub(super) fn from_lines(lines: SharedLines) -> Self {
        let port_count = lines.len() * WORDS_PER_LINE;
        Self { lines, port_count }
    }

    /// A port's count; `None` if its number is out of range.
    pub(super) fn for_port(&self, port: PortId) -> Option<&AtomicU64> {
        let index = Some(port.index()).filter(|index| *index < self.port_count)?;
        Some(&self.lines.get(index / WORDS_PER_LINE)?.0[index % WORDS_PER_LINE])
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &AtomicU64> {
        self.lines.iter().flat_map(|line| &line.0).take(self.port_count)
    }
}
