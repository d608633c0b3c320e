//! Restricts the tables while a thread passes a probe, the synthetic packet from which flow offload derives a decision, through the
//! pipeline. No probe creates an entry.
//!
//! The mode is thread-local, so that the tables enforce it for every stage. Only the paths that would write read it.

use std::cell::Cell;
use std::ops::ControlFlow::{Break, Continue};

use dataplane::pipeline::{Step, Verdict};

use super::{Event, Phase};
use crate::drops;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Mode {
    /// The synthetic packet changes no conntrack entry.
    Inspect,
    /// Like `Inspect`, but the synthetic packet stands for a future one, so it does not refresh the FDB either.
    Forecast,
    /// The synthetic packet updates the phase and expiry of existing entries, on behalf of packets that the kernel has forwarded.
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

/// Drops the packet if it is flow offload's synthetic one. A stage calls this before it creates a conntrack entry, so that such a flow is
/// not offloaded.
#[inline]
pub(crate) fn refuse_new_entry() -> Step {
    if is_running() { Break(Verdict::Drop(drops::CONNECTIONS_FULL)) } else { Continue(()) }
}

#[inline]
pub(crate) fn is_running() -> bool {
    MODE.get().is_some()
}

/// Whether this thread is processing a synthetic offload packet that must not change conntrack.
#[inline]
pub(crate) fn is_inspecting() -> bool {
    matches!(MODE.get(), Some(Mode::Inspect | Mode::Forecast))
}

pub(crate) fn is_forecasting() -> bool {
    MODE.get() == Some(Mode::Forecast)
}

/// Records the TCP state of a conntrack entry that the current synthetic packet has matched, and the packet's event.
pub(super) fn record_phase(phase: Phase, event: Event) {
    IS_FIRST_SYN_ACK
        .set(IS_FIRST_SYN_ACK.get() && (phase, event) == (Phase::Opening, Event::Accepted));
    SAW_UNESTABLISHED.set(SAW_UNESTABLISHED.get() || phase != Phase::Open);
}

/// Whether every conntrack entry that this thread's last read-only synthetic packet matched was established.
pub(crate) fn saw_only_established() -> bool {
    !SAW_UNESTABLISHED.get() && !saw_closed()
}

/// Whether this thread's last read-only synthetic packet, a SYN-ACK, was the first reply in every conntrack entry that it matched.
pub(crate) fn was_first_syn_ack() -> bool {
    IS_FIRST_SYN_ACK.get() && !saw_closed()
}

/// Records that the current synthetic packet belongs to a closed or reset connection.
pub(super) fn record_closed() {
    SAW_CLOSED.set(true);
}

/// Whether this thread's last synthetic packet belonged to a closed or reset connection.
pub(crate) fn saw_closed() -> bool {
    SAW_CLOSED.get()
}
