//! Attaches the queues of many ports at once. Waiting for every worker after each port would take
//! most of a restart.

use std::collections::BTreeMap;
use std::sync::Arc;

use dataplane::counters::PortCounters;
use dataplane::engine::Placement;
use dataplane::ids::PortId;
use dataplane::worker::{Handle, WorkerError};
use pipelines::switch::Switch;

/// One worker's part in serving a port.
pub(super) struct Attachment {
    /// The worker's number.
    pub worker: usize,
    pub port: PortId,
    pub placement: Placement,
    pub counters: Arc<PortCounters>,
}

/// Sends all attachments to their workers, and then waits for them. Returns an error for each port
/// that a worker has refused.
pub(super) fn attach_all(
    workers: &[Handle<Switch>],
    mut attachments: Vec<Attachment>,
) -> BTreeMap<PortId, WorkerError> {
    // A worker that gets its commands in a row wakes up less often.
    attachments.sort_by_key(|attachment| attachment.worker);
    let begin = |Attachment { worker, port, placement, counters }| {
        (port, workers[worker].begin_attach(port, placement, counters))
    };
    let pending: Vec<_> = attachments.into_iter().map(begin).collect();
    pending.into_iter().filter_map(|(port, wait)| Some((port, wait().err()?))).collect()
}
