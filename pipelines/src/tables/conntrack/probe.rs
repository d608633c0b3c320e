//! Restricts the tables while a thread walks a probe, which is a made-up packet. No probe creates an entry.
//!
//! The mode is thread-local, so that the tables enforce it for every stage. Only the paths that would write read it.

use std::cell::Cell;
use std::ops::ControlFlow::{Break, Continue};

use dataplane::pipeline::{Step, Verdict};

use super::{Event, Phase};
use crate::drops;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Mode {
    /// A probe changes nothing.
    Inspect,
    /// As `Inspect`, for a packet that has not been sent yet. It does not refresh the FDB either.
    Forecast,
    /// A probe updates the phase and expiry of existing entries, on behalf of packets that the kernel has forwarded.
    Replay,
}

thread_local! {
    static MODE: Cell<Option<Mode>> = const { Cell::new(None) };
    static SAW_CLOSED: Cell<bool> = const { Cell::new(false) };
    static SAW_UNESTABLISHED: Cell<bool> = const { Cell::new(false) };
    static IS_FIRST_SYN_ACK: Cell<bool> = const { Cell::new(true) };
}

pub(crate) fn run<R>(mode: Mode, walk: impl FnOnce() -> R) -> R {
    MODE.set(Some(mode));
    SAW_CLOSED.set(false);
    SAW_UNESTABLISHED.set(false);
    IS_FIRST_SYN_ACK.set(true);
    let result = walk();
    MODE.set(None);
    result
}

/// Drops a probe. A stage calls this where it needs a new entry, so that such a flow stays with the workers.
#[inline]
pub(crate) fn refuse_new_entry() -> Step {
    if is_running() { Break(Verdict::Drop(drops::CONNECTIONS_FULL)) } else { Continue(()) }
}

#[inline]
pub(crate) fn is_running() -> bool {
    MODE.get().is_some()
}

/// Whether this thread walks a probe that changes nothing.
#[inline]
pub(crate) fn is_inspecting() -> bool {
    matches!(MODE.get(), Some(Mode::Inspect | Mode::Forecast))
}

pub(crate) fn is_forecasting() -> bool {
    MODE.get() == Some(Mode::Forecast)
}

/// Records the phase of an entry that the running probe has found, and the probe's event.
pub(super) fn record_phase(phase: Phase, event: Event) {
    IS_FIRST_SYN_ACK
        .set(IS_FIRST_SYN_ACK.get() && (phase, event) == (Phase::Opening, Event::Accepted));
    SAW_UNESTABLISHED.set(SAW_UNESTABLISHED.get() || phase != Phase::Open);
}

/// Whether each entry that this thread's last inspecting probe has found was in [`Phase::Open`].
pub(crate) fn saw_only_established() -> bool {
    !SAW_UNESTABLISHED.get() && !saw_closed()
}

/// Whether this thread's last inspecting probe, a SYN-ACK, was the first reply in each entry that it has found.
pub(crate) fn was_first_syn_ack() -> bool {
    IS_FIRST_SYN_ACK.get() && !saw_closed()
}

/// Records that the running probe belongs to a closed or reset connection.
pub(super) fn record_closed() {
    SAW_CLOSED.set(true);
}

/// Whether this thread's last probe belonged to a closed or reset connection.
pub(crate) fn saw_closed() -> bool {
    SAW_CLOSED.get()
}
