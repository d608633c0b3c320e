//! What the tc programs need to use a table in a BPF array: see `dataplane/xdp/conntrack.h`.

use dataplane::flows::ServiceTable;
use dataplane::shm::SharedLines;
use dataplane::time::Tick;
use zerocopy::IntoBytes;

use super::layout::STATE_PHASE;
use super::state::{State, timeout_seconds};
use super::{Connection, Event, Phase, Table};

/// In the state machine for the tc programs, this bit marks a phase that uses the connection's idle
/// timeout.
const ESTABLISHED_FLAG: u8 = 0x80;

/// A word's number counts from the start of the BPF array, which has a header.
#[derive(IntoBytes)]
#[repr(C)]
struct Parameters {
    buckets: u64,
    first_bucket_word: u64,
    first_lock_word: u64,
    /// The bitmap of used buckets, and the base-2 logarithm of the number of buckets per bit.
    first_used_word: u64,
    group_shift: u64,
    /// The timeout of the phases without [`ESTABLISHED_FLAG`], in seconds.
    short_timeout: u64,
    protocol: u64,
    key: [u64; 6],
    /// The state machine: the next phase, indexed by current phase, direction, and the FIN, SYN and
    /// RST flags. Zero leaves the packet to a worker.
    transitions: [[[u8; 8]; 2]; 16],
}

impl Table {
    /// Whether the tc programs can use the table: it is a BPF array that holds its own locks.
    #[cfg(not(loom))]
    pub fn is_bpf_usable(&self) -> bool {
        self.private_locks.is_none() && self.lines.is_bpf_array()
    }

    /// The parameters with which the tc programs use this table: its geometry, hash key, and the
    /// state machine for the protocol and the timeouts of `sample`.
    pub(crate) fn kernel_parameters(
        &self,
        sample: &Connection,
        routes_directly: bool,
    ) -> [u64; ServiceTable::CONNTRACK_WORDS] {
        let transition = |phase: usize, is_reply: usize, flags: u8| {
            let state = State(STATE_PHASE.place(phase as u64));
            let event = Event::of(flags, is_reply == 0);
            let mut next = match state.phase() {
                Phase::Filling => state.for_new_entry(0, sample, Tick(0)),
                _ => state.after_event(event, sample, Tick(0)),
            };
            if routes_directly {
                match [false, true].map(|is_old| event.implied_in(next.phase(), is_old)) {
                    // The programs do not know an entry's age.
                    [young, old] if young != old => return 0,
                    [Some(implied), _] => next = next.after_event(implied, sample, Tick(0)),
                    _ => {}
                }
            }
            STATE_PHASE.read(next.0).to_le_bytes()[0]
                | if next.has_idle_timeout(sample) { ESTABLISHED_FLAG } else { 0 }
        };
        let by_flags = |phase, is_reply| {
            [0, 1, 2, 3, 4, 5, 6, 7].map(|flags| transition(phase, is_reply, flags))
        };
        let word_of_line = |line: usize| (SharedLines::HEADER_LINES + line) as u64 * 8;
        zerocopy::transmute!(Parameters {
            buckets: self.buckets as u64,
            first_bucket_word: word_of_line(0),
            first_lock_word: word_of_line(self.first_lock_line()),
            first_used_word: SharedLines::USAGE_MAP_START as u64 * 8,
            group_shift: self.usage().group_shift().into(),
            short_timeout: timeout_seconds(Phase::Opening, sample).into(),
            protocol: sample.protocol.into(),
            key: self.key.0,
            transitions: std::array::from_fn(|phase| [by_flags(phase, 0), by_flags(phase, 1)]),
        })
    }
}

#[cfg(all(test, not(loom)))]
wire::c_header! {
    "conntrack_parameters.h";
    const PHASE_FILLING = Phase::Filling as u8, PHASE_OPENING = Phase::Opening as u8, ESTABLISHED_FLAG;
    const HEADER_LINES = SharedLines::HEADER_LINES, METERS_PER_LINE = super::meter::METERS_PER_LINE,
        MIN_UNPRIV_PORT = super::insert::MIN_UNPRIV_PORT, FIRST_EPHEMERAL_PORT = super::snat::FIRST_EPHEMERAL_PORT;
    struct conntrack_parameters = Parameters {
        buckets, first_bucket_word, first_lock_word, first_used_word, group_shift, short_timeout,
        protocol, key, transitions,
    }
}
