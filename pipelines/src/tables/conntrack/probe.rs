//! Keeps flow offload's synthetic packets (probes) from creating conntrack entries, and records
//! which entries they matched. A probe takes the same walk as a real packet. Its mode is
//! thread-local, which keeps it out of the signatures and the cost of that walk, but the compiler
//! cannot tell where it matters. **Code that changes state for a packet has to ask here first:**
//!
//! | code | for a probe |
//! |---|---|
//! | the conntrack tables | insert and end nothing, and update an entry only in a replay |
//! | NAT, SNAT, FTP and return paths | [drop it](refuse_new_entry) where they need a new entry |
//! | ACLs | create no entry, and count no bytes |
//! | MAC learning | changes no entry |
//! | rate limits | pass it without counting it |

use std::cell::Cell;
use std::ops::ControlFlow::{Break, Continue};

use dataplane::pipeline::{Step, Verdict};

use super::{Event, Phase, State};
use crate::drops;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Mode {
    /// The synthetic packet changes no conntrack entry.
    Inspect,
    /// The synthetic packet updates the phase and expiry of existing entries, on behalf of packets
    /// that the kernel has forwarded.
    Replay,
}

thread_local! {
    static MODE: Cell<Option<Mode>> = const { Cell::new(None) };
    static SAW_CLOSED_ENTRY: Cell<bool> = const { Cell::new(false) };
    static SAW_UNESTABLISHED: Cell<bool> = const { Cell::new(false) };
    static IS_FIRST_SYN_ACK: Cell<bool> = const { Cell::new(true) };
}

pub(crate) fn with_mode<R>(mode: Mode, walk: impl FnOnce() -> R) -> R {
    MODE.set(Some(mode));
    SAW_CLOSED_ENTRY.set(false);
    SAW_UNESTABLISHED.set(false);
    IS_FIRST_SYN_ACK.set(true);
    let result = walk();
    MODE.set(None);
    result
}

/// Drops the current packet if it is a synthetic offload probe. Stages call this before they create
/// a conntrack entry, which a probe must not do.
#[inline]
pub(crate) fn refuse_new_entry() -> Step {
    if is_probing() { Break(Verdict::Drop(drops::CONNECTIONS_FULL)) } else { Continue(()) }
}

#[inline]
pub(crate) fn is_probing() -> bool {
    MODE.get().is_some()
}

/// Whether this thread is processing a synthetic offload packet that must not change conntrack.
#[inline]
pub(crate) fn is_inspecting() -> bool {
    MODE.get() == Some(Mode::Inspect)
}

/// Records the TCP state of a conntrack entry that the current synthetic packet has matched, and
/// the packet's event.
pub(super) fn record_phase(state: State, event: Event) {
    let phase = state.phase();
    IS_FIRST_SYN_ACK
        .set(IS_FIRST_SYN_ACK.get() && (phase, event) == (Phase::Opening, Event::SynAck));
    let is_established = phase == Phase::Open && state.evictable().is_none();
    SAW_UNESTABLISHED.set(SAW_UNESTABLISHED.get() || !is_established);
}

/// Whether every conntrack entry that this thread's last read-only synthetic packet matched was
/// established.
pub(crate) fn saw_only_established() -> bool {
    !SAW_UNESTABLISHED.get() && !saw_closed()
}

/// Whether this thread's last synthetic SYN-ACK matched only conntrack entries that had seen no
/// reply yet.
pub(crate) fn was_first_syn_ack() -> bool {
    IS_FIRST_SYN_ACK.get() && !saw_closed()
}

/// Records that the current synthetic packet belongs to a closed or reset connection.
pub(super) fn record_closed() {
    SAW_CLOSED_ENTRY.set(true);
}

/// Whether this thread's last synthetic packet belonged to a closed or reset connection.
pub(crate) fn saw_closed() -> bool {
    SAW_CLOSED_ENTRY.get()
}
