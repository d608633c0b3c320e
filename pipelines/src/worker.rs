//! The worker loop and the engine, instantiated for [`Switch`].
//!
//! Generic code is compiled in the crate that instantiates it, at that crate's optimisation level.
//! Release builds optimise only `dataplane` and this crate fully, so the daemon and the benchmarks
//! enter the data path through these functions.

use std::time::Instant;

use dataplane::engine::{Engine, Rings};
use dataplane::ids::PortId;
use dataplane::memory::{Packet, Pool};
use dataplane::time::Nanos;
use dataplane::worker::{Handle, Policy, WorkerError, WorkerSlot};

use crate::switch::Switch;

/// Starts a worker thread: [`Handle::start`].
///
/// # Errors
///
/// [`WorkerError::Start`] when the system has no thread or descriptor left.
#[inline(never)]
pub fn start(
    slot: WorkerSlot,
    switch: Switch,
    pool: Pool,
    rings: Rings,
    policy: Policy,
    origin: Instant,
) -> Result<Handle<Switch>, WorkerError> {
    Handle::start(slot, switch, pool, rings, policy, origin)
}

/// Takes one batch through the pipeline as a worker does: [`Engine::process`].
#[inline(never)]
pub fn process(engine: &mut Engine<Switch>, port: PortId, batch: &mut Vec<Packet>, now: Nanos) {
    engine.process(port, batch, now);
}
