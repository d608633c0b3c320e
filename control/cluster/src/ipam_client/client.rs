//! The allocation client, a task on the cluster thread. It sends this host's requests to the
//! managers one at a time, and writes each grant to disk before it takes effect.
//!
//! After a restart it first fetches the managers' list of its grants, since one may have been in
//! flight. A release is stored locally before it is sent, so no two hosts hold the same block.

use std::collections::VecDeque;
use std::future::pending;
use std::io;
use std::mem::replace;
use std::rc::Rc;
use std::time::Duration;

use rand::Rng;
use thiserror::Error;
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, sleep_until};

use super::grants::{FILE_NAME, GrantStore};
use super::sequencer::RequestSequencer;
use crate::HostId;
use crate::ipam::allocator::{AllocError, AllocRequest, Grant};
use crate::raft::types::Random;
use crate::records::LocalRecordsWatch;
use crate::rpc::paths::ALLOCATE_PATH;
use crate::rpc::{FAILOVER_DELAY, MANAGER_TIMEOUT, MAY_STILL_APPLY, ManagerClient, RpcError};
use crate::state::{Reply, Request};

const STORE_RETRY_INTERVAL: Duration = Duration::from_secs(10);

const NO_QUORUM_MESSAGE: &str = "the cluster has no quorum: too few of its managers are reachable";

/// Why an allocation request did not result in a grant.
#[derive(Debug, Error)]
pub enum GrantError {
    /// The managers refused the operation.
    #[error(transparent)]
    Refused(#[from] AllocError),
    /// The managers did not respond, or the grant could not be stored. The operation may still be
    /// applied.
    #[error("{0}")]
    Unanswered(String),
}

pub(crate) type GrantSender = oneshot::Sender<Result<Grant, GrantError>>;

pub(crate) trait AllocTransport {
    /// Returns the first reply of any manager, or the last error after a timeout.
    async fn request(&self, request: &Request) -> Result<Reply, RpcError>;
}

impl AllocTransport for ManagerClient {
    async fn request(&self, request: &Request) -> Result<Reply, RpcError> {
        self.call(ALLOCATE_PATH, request).await
    }
}

pub(crate) type Operation = (AllocRequest, GrantSender);

/// The operations that have not been sent to the managers yet.
struct Queue {
    receiver: UnboundedReceiver<Operation>,
    /// The operations that were queued while another request was in flight, each with its deadline.
    backlog: VecDeque<(Instant, Operation)>,
}

impl Queue {
    /// Waits for the next operation; `None` once all senders are dropped.
    async fn next(&mut self) -> Option<Operation> {
        match self.backlog.pop_front() {
            Some((_, operation)) => Some(operation),
            None => self.receiver.recv().await,
        }
    }

    /// The next operation that is already queued, unless it is a `Review`.
    fn next_for_batch(&mut self) -> Option<Operation> {
        if self.backlog.is_empty() {
            let operation = self.receiver.try_recv().ok()?;
            self.backlog.push_back((Instant::now() + MANAGER_TIMEOUT, operation));
        }
        let next = self.backlog.pop_front_if(|(_, (op, _))| *op != AllocRequest::Review);
        next.map(|(_, operation)| operation)
    }

    /// Runs while a request is in flight: moves new operations to the backlog, and fails each one
    /// at its deadline.
    async fn expire_backlog(&mut self, reason: &str) -> ! {
        loop {
            let deadline = self.backlog.front().map(|(deadline, ..)| *deadline);
            tokio::select! {
                biased;
                Some(operation) = self.receiver.recv() => {
                    self.backlog.push_back((Instant::now() + MANAGER_TIMEOUT, operation));
                }
                () = sleep_until(deadline.unwrap_or_else(Instant::now)), if deadline.is_some() => {
                    let Some((_, (_, reply_to))) = self.backlog.pop_front() else { continue };
                    _ = reply_to.send(Err(no_quorum_error(reason)));
                }
                else => pending().await,
            }
        }
    }
}

pub(crate) struct AllocClient<T> {
    transport: T,
    grants: Rc<GrantStore>,
    local_records: Rc<LocalRecordsWatch>,
    queue: Queue,
    /// When to fetch this host's grants from the managers again, after a grant could not be written
    /// to disk.
    next_grant_resync: Option<Instant>,
}

impl<T: AllocTransport> AllocClient<T> {
    pub(crate) fn new(
        transport: T,
        grants: Rc<GrantStore>,
        local_records: Rc<LocalRecordsWatch>,
        receiver: UnboundedReceiver<Operation>,
    ) -> Self {
        let queue = Queue { receiver, backlog: VecDeque::new() };
        Self { transport, grants, local_records, queue, next_grant_resync: None }
    }

    /// Sends this host's allocation requests and network membership to the managers, until the
    /// request channel is closed.
    pub(crate) async fn run(mut self, host: HostId) {
        let mut sequencer = RequestSequencer::new(host, Random.next_u64());
        let mut operation = (AllocRequest::Review, discarding_sender());
        let mut reported_networks = None;
        loop {
            // A `Review` request fetches this host's grants. It is sent alone, because in a batch
            // its result could bring back a block that the same batch releases.
            let must_be_sent_alone = operation.0 == AllocRequest::Review;
            if must_be_sent_alone {
                // Managers that have lost the grants may have lost the networks too.
                reported_networks = None;
            }
            self.enqueue(&mut sequencer, operation);
            while !must_be_sent_alone && let Some(operation) = self.queue.next_for_batch() {
                self.enqueue(&mut sequencer, operation);
            }
            self.send_pending(&mut sequencer).await;
            let next_grant_resync = self.next_grant_resync;
            operation = tokio::select! {
                biased;
                () = sleep_until(next_grant_resync.unwrap_or_else(Instant::now)), if next_grant_resync.is_some() => {
                    (AllocRequest::Review, discarding_sender())
                }
                queued = self.queue.next() => match queued {
                    Some(queued) => queued,
                    None => return,
                },
                networks = self.local_records.changed_networks(reported_networks.as_ref()) => {
                    reported_networks = Some(networks.clone());
                    (AllocRequest::Attend { networks }, discarding_sender())
                }
            };
        }
    }

    fn enqueue(&self, sequencer: &mut RequestSequencer<GrantSender>, (op, reply_to): Operation) {
        // An oversized operation fails here, because the managers would refuse the whole batch for
        // it.
        if !op.is_bounded() {
            _ = reply_to.send(Err(AllocError::TooMuch.into()));
            return;
        }
        match self.grants.update(|held| held.apply_release(&op)) {
            Ok(()) => sequencer.ask(reply_to, op),
            Err(error) => _ = reply_to.send(Err(store_error(&error))),
        }
    }

    /// Sends the pending operations to the managers, and retries until every operation has a
    /// result.
    async fn send_pending(&mut self, sequencer: &mut RequestSequencer<GrantSender>) {
        let mut last_error = String::new();
        while let Some(request) = sequencer.request() {
            let result = tokio::select! {
                biased;
                result = self.transport.request(&request) => result,
                never = self.queue.expire_backlog(&last_error) => match never {},
            };
            match result {
                Ok(reply) => {
                    for (reply_to, result) in sequencer.reply(reply) {
                        let grant = result.map_err(GrantError::from);
                        _ = reply_to.send(grant.and_then(|grant| self.store_grant(grant)));
                    }
                }
                Err(RpcError::Refused(reason)) => {
                    for reply_to in sequencer.withdraw(must_be_delivered) {
                        _ = reply_to.send(Err(GrantError::Unanswered(reason.clone())));
                    }
                    sleep(FAILOVER_DELAY).await;
                }
                Err(failure) => {
                    last_error = format!(": {failure}");
                    let reason = format!("{last_error}; {MAY_STILL_APPLY}");
                    for sender in sequencer.waiting() {
                        let reply_to = replace(sender, discarding_sender());
                        _ = reply_to.send(Err(no_quorum_error(&reason)));
                    }
                    sleep(FAILOVER_DELAY).await;
                }
            }
        }
    }

    fn store_grant(&mut self, grant: Grant) -> Result<Grant, GrantError> {
        if let Err(error) = self.grants.update(|held| held.apply_grant(&grant)) {
            self.next_grant_resync = Some(Instant::now() + STORE_RETRY_INTERVAL);
            return Err(store_error(&error));
        }
        if matches!(grant, Grant::All(_)) {
            self.next_grant_resync = None;
        }
        Ok(grant)
    }
}

/// Whether `op` must be retried until the managers apply it, because this host's local state
/// already depends on it.
fn must_be_delivered(op: &AllocRequest) -> bool {
    use AllocRequest::{Attend, Return, Review, Unpublish};
    matches!(op, Review | Attend { .. } | Return { .. } | Unpublish { .. })
}

fn discarding_sender() -> GrantSender {
    oneshot::channel().0
}

fn no_quorum_error(reason: &str) -> GrantError {
    GrantError::Unanswered(format!("{NO_QUORUM_MESSAGE}{reason}"))
}

fn store_error(error: &io::Error) -> GrantError {
    tracing::error!(%error, "cannot store this host's cluster allocations");
    GrantError::Unanswered(format!("{FILE_NAME}: {error}"))
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use tokio::sync::mpsc::unbounded_channel;
    use tokio::sync::watch;

    use super::*;
    use crate::rpc::failover::try_each_manager;
    use crate::state::{RaftOperation, State};
    use crate::testing::{apply, publish, run_paused};
    use crate::{AddressBlock, HeldGrants};

    #[test]
    fn granted_address_blocks_survive_a_restart() {
        let directory = tempfile::tempdir().unwrap();
        let grants = GrantStore::open(directory.path().to_owned()).unwrap();
        let parse_block = |range: [&str; 2]| {
            let [first, last] = range.map(|address| address.parse().unwrap());
            AddressBlock { network: "web".to_owned(), first, last }
        };
        let blocks = vec![parse_block(["10.0.9.8", "10.0.9.15"]), parse_block(["fd00:9::7"; 2])];
        let held = HeldGrants { slices: blocks.clone(), ports: Vec::new() };
        grants.update(|stored| stored.clone_from(&held)).unwrap();
        let reopened = GrantStore::open(directory.path().to_owned()).unwrap();
        assert_eq!(*reopened.watch().borrow(), held);
        assert!(blocks[0].contains("10.0.9.15".parse().unwrap()));
        assert!(!blocks[0].contains("10.0.9.16".parse().unwrap()));
        std::fs::write(directory.path().join(FILE_NAME), "[{").unwrap();
        assert!(GrantStore::open(directory.path().to_owned()).is_err());
    }

    /// A mock of the managers that is unreachable until the given time, and then applies requests
    /// to the given state.
    struct UnreachableManagers(Instant, RefCell<State>);

    impl AllocTransport for UnreachableManagers {
        async fn request(&self, request: &Request) -> Result<Reply, RpcError> {
            let managers = watch::Sender::new(vec!["192.0.2.1:7946".parse().unwrap()]);
            let attempt = async |address| match Instant::now() < self.0 {
                true => Err(RpcError::Silent(address)),
                false => Ok(apply(&mut self.1.borrow_mut(), RaftOperation::Serve(request.clone()))),
            };
            Ok(try_each_manager(&managers, attempt).await?.0)
        }
    }

    #[test]
    fn a_batch_ends_before_a_review() {
        let (ops, receiver) = unbounded_channel();
        let mut queue = Queue { receiver, backlog: VecDeque::new() };
        let port = publish(None, "web", "web");
        for op in [port.clone(), AllocRequest::Review, port.clone()] {
            ops.send((op, discarding_sender())).unwrap();
        }
        run_paused(async {
            assert_eq!(queue.next_for_batch().unwrap().0, port);
            assert!(queue.next_for_batch().is_none());
            assert_eq!(queue.next().await.unwrap().0, AllocRequest::Review);
            assert_eq!(queue.next_for_batch().unwrap().0, port);
        });
    }

    #[test]
    fn timeout_of_a_queued_allocation_request_starts_when_it_is_queued() {
        let directory = tempfile::tempdir().unwrap();
        let grants = Rc::new(GrantStore::open(directory.path().to_owned()).unwrap());
        run_paused(async {
            let started = Instant::now();
            let outage_end = started + MANAGER_TIMEOUT + 2 * FAILOVER_DELAY;
            let managers = UnreachableManagers(outage_end, RefCell::default());
            let (ops, queued) = unbounded_channel();
            let op = async |delay| {
                sleep(delay).await;
                let (reply_to, result) = oneshot::channel();
                ops.send((publish(None, "web", "web"), reply_to)).unwrap();
                (result.await.unwrap(), started.elapsed())
            };
            let results =
                async { tokio::join!(op(Duration::ZERO), op(MANAGER_TIMEOUT - FAILOVER_DELAY)) };
            let (early, late) = tokio::select! {
                () = AllocClient::new(managers, grants, Rc::default(), queued).run(HostId(1)) => panic!(),
                results = results => results,
            };
            std::assert_matches!(early.0, Err(GrantError::Unanswered(_)));
            let timeout_range = MANAGER_TIMEOUT..=MANAGER_TIMEOUT + FAILOVER_DELAY;
            assert!(timeout_range.contains(&early.1), "{early:?}");
            std::assert_matches!(late.0, Ok(Grant::Port { .. }));
        });
    }
}
