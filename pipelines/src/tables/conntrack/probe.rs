//! Restricts the tables while a thread walks a probe, which is a made-up packet. No probe creates an entry.
//!
//! The mode is thread-local, so that the tables enforce it for every stage. Only the paths that would write read it.

use std::cell::Cell;
use std::ops::ControlFlow::{Break, Continue};

use dataplane::pipeline::{Step, Verdict};

use crate::drops;

/// What a probe may change.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Mode {
    /// Nothing.
    Inspect,
    /// The phase and the expiry of existing entries. It stands for packets that the kernel has forwarded.
    Replay,
}

thread_local! {
    static MODE: Cell<Option<Mode>> = const { Cell::new(None) };
    static HAS_MET_CLOSED: Cell<bool> = const { Cell::new(false) };
}

/// Runs the walk of a probe.
pub(crate) fn run<R>(mode: Mode, walk: impl FnOnce() -> R) -> R {
    MODE.set(Some(mode));
    HAS_MET_CLOSED.set(false);
    let result = walk();
    MODE.set(None);
    result
}

/// Drops a probe. A stage calls this where it needs a new entry, so that such a flow stays with the workers.
#[inline]
pub(crate) fn refuse_new_entry() -> Step {
    if is_running() { Break(Verdict::Drop(drops::CONNECTIONS_FULL)) } else { Continue(()) }
}

/// Whether this thread walks a probe.
#[inline]
pub(crate) fn is_running() -> bool {
    MODE.get().is_some()
}

/// Whether this thread walks a probe that changes nothing.
#[inline]
pub(crate) fn is_inspecting() -> bool {
    MODE.get() == Some(Mode::Inspect)
}

/// Records that the running probe belongs to a closed or reset connection.
pub(super) fn meet_closed() {
    HAS_MET_CLOSED.set(true);
}

/// Whether this thread's last probe did.
pub(crate) fn has_met_closed() -> bool {
    HAS_MET_CLOSED.get()
}
