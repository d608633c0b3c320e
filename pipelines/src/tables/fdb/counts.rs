//! FDB entries per port, in shared memory so that the counts survive a hot restart.

use dataplane::ids::PortId;
use dataplane::shm::{Layout, SharedLines};
use dataplane::sync::AtomicU64;

/// What [`SharedLines`] under the counts are created with.
pub const COUNTS: Layout = Layout { name: *b"heddlCNT", version: 1 };

/// Words of a line.
const WORDS: usize = 8;

/// The number of lines for the counts of so many ports.
pub const fn count_lines_for(ports: usize) -> usize {
    ports.div_ceil(WORDS)
}

/// A word for each port.
pub(super) struct Counts {
    pub(super) lines: SharedLines,
    /// The last line may have words that are nobody's.
    pub(super) ports: usize,
}

impl Counts {
    /// On these lines, of as many ports as they have words.
    pub(super) fn over(lines: SharedLines) -> Self {
        let ports = lines.len() * WORDS;
        Self { lines, ports }
    }

    /// That of one port, unless it is beyond those that there are.
    pub(super) fn of(&self, port: PortId) -> Option<&AtomicU64> {
        let index = Some(port.index()).filter(|index| *index < self.ports)?;
        Some(&self.lines.get(index / WORDS)?.0[index % WORDS])
    }

    /// All of them, by the ports' numbers.
    pub(super) fn iter(&self) -> impl Iterator<Item = &AtomicU64> {
        self.lines.iter().flat_map(|line| &line.0).take(self.ports)
    }
}
