//! The allocation client, a task on the cluster thread. It sends this host's requests to the
//! managers one at a time, and writes each grant to disk before it takes effect.
//!
//! After a restart it first fetches the managers' list of its grants, since one may have been in
//! flight. A release is stored locally before it is sent, so no two hosts hold the same block.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::future::pending;
use std::io;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use rand::RngCore;
use rustls::client::ClientConfig;
use thiserror::Error;
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, sleep, sleep_until};

use super::grants::{FILE_NAME, GrantStore};
use super::sequencer::RequestSequencer;
use crate::HostId;
use crate::ipam::allocator::{AllocError, AllocRequest, Grant};
use crate::raft::types::Random;
use crate::records::LocalRecordsWatch;
use crate::rpc::failover::{FAILOVER_DELAY, MANAGER_TIMEOUT, ask_any};
use crate::rpc::paths::ALLOCATE_PATH;
use crate::rpc::transport::{MAY_STILL_APPLY, RpcError};
use crate::state::{Reply, Request};

/// Delay before retrying after a failed write to disk.
const STORE_RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// The error text for when the managers do not respond.
const NO_QUORUM: &str = "the cluster has no quorum: too few of its managers are reachable";

/// Why an allocation request did not result in a grant.
#[derive(Debug, Error)]
pub enum GrantError {
    /// The managers won't.
    #[error(transparent)]
    Refused(#[from] AllocError),
    /// They have not answered, or what they gave could not be kept. What was under way may still be done.
    #[error("{0}")]
    Unanswered(String),
}

/// The channel for the result of an allocation request.
pub(crate) type GrantSender = oneshot::Sender<Result<Grant, GrantError>>;

/// Carries allocation requests to the managers.
pub(crate) trait AllocTransport {
    /// What one of them answers, as soon as any does; or why none has for a while.
    async fn request(&self, request: &Request) -> Result<Reply, RpcError>;
}

/// The transport that uses cluster RPC.
pub(crate) struct RpcAllocTransport {
    pub(crate) client: Arc<ClientConfig>,
    /// Where they are, as far as is known by now.
    pub(crate) at: watch::Receiver<Vec<SocketAddr>>,
}

impl AllocTransport for RpcAllocTransport {
    async fn request(&self, request: &Request) -> Result<Reply, RpcError> {
        ask_any(&self.client, &self.at, ALLOCATE_PATH, request).await
    }
}

/// What managers are not asked for yet, each for as long as somebody waits for it.
struct Queue {
    asks: UnboundedReceiver<(AllocRequest, GrantSender)>,
    /// What has come while managers were asked for something else, and until when it is waited for.
    late: VecDeque<(Instant, AllocRequest, GrantSender)>,
}

impl Queue {
    /// The next one, or `None` when nobody is left who may want something.
    async fn next(&mut self) -> Option<(AllocRequest, GrantSender)> {
        match self.late.pop_front() {
            Some((_, ask, answered)) => Some((ask, answered)),
            None => self.asks.recv().await,
        }
    }

    /// The next one that is there already.
    fn take(&mut self) -> Option<(AllocRequest, GrantSender)> {
        let late = self.late.pop_front().map(|(_, ask, answered)| (ask, answered));
        late.or_else(|| self.asks.try_recv().ok())
    }

    /// Refuses whoever has waited for long enough, for as long as managers are asked for something else.
    async fn turn_away(&mut self, why: &str) -> Infallible {
        loop {
            let until = self.late.front().map(|(until, ..)| *until);
            tokio::select! {
                biased;
                Some((ask, answered)) = self.asks.recv() => {
                    self.late.push_back((Instant::now() + MANAGER_TIMEOUT, ask, answered));
                }
                () = sleep_until(until.unwrap_or_else(Instant::now)), if until.is_some() => {
                    let gone = self.late.pop_front();
                    gone.into_iter().for_each(|(.., answered)| tell(answered, Err(no_quorum(why))));
                }
                else => pending().await,
            }
        }
    }
}

/// The task that sends allocation requests to the managers.
pub(crate) struct AllocClient<W> {
    way: W,
    book: Rc<GrantStore>,
    board: Rc<LocalRecordsWatch>,
    queue: Queue,
    /// When managers are asked again what this host has, if not all of that could be kept.
    review: Option<Instant>,
}

impl<W: AllocTransport> AllocClient<W> {
    pub(crate) fn new(
        way: W,
        (book, board): (Rc<GrantStore>, Rc<LocalRecordsWatch>),
        asks: UnboundedReceiver<(AllocRequest, GrantSender)>,
    ) -> Self {
        let queue = Queue { asks, late: VecDeque::new() };
        Self { way, book, board, queue, review: None }
    }

    /// Asks for a host, as long as there is somebody who may want something. Managers are told in which networks it is.
    pub(crate) async fn run(mut self, host: HostId) {
        let mut asker = RequestSequencer::new(host, Random.next_u64());
        let mut next = (AllocRequest::Review, nobody());
        let mut attended = None;
        loop {
            // By itself: what is given back is forgotten here at once, and would be there again.
            let is_alone = next.0 == AllocRequest::Review;
            self.put(&mut asker, next);
            while !is_alone && let Some(more) = self.queue.take() {
                self.put(&mut asker, more);
            }
            self.settle(&mut asker).await;
            let review = self.review;
            next = tokio::select! {
                () = sleep_until(review.unwrap_or_else(Instant::now)), if review.is_some() => {
                    (AllocRequest::Review, nobody())
                }
                asked = self.queue.next() => match asked {
                    Some(asked) => asked,
                    None => return,
                },
                networks = self.board.other_networks(attended.as_ref()) => {
                    attended = Some(networks.clone());
                    (AllocRequest::Attend { networks }, nobody())
                }
            };
        }
    }

    pub(super) fn put(
        &self,
        asker: &mut RequestSequencer<GrantSender>,
        (ask, answered): (AllocRequest, GrantSender),
    ) {
        // Managers would refuse all that comes with it.
        if !ask.is_bounded() {
            return tell(answered, Err(AllocError::TooMuch.into()));
        }
        match self.book.change(|held| held.forget(&ask)) {
            Ok(()) => asker.ask(answered, ask),
            Err(error) => tell(answered, Err(store_failed(&error))),
        }
    }

    /// Asks until there is an answer to everything.
    async fn settle(&mut self, asker: &mut RequestSequencer<GrantSender>) {
        let mut trouble = String::new();
        while let Some(request) = asker.request() {
            let answer = tokio::select! {
                biased;
                answer = self.way.request(&request) => answer,
                never = self.queue.turn_away(&trouble) => match never {},
            };
            match answer {
                Ok(reply) => {
                    for (answered, answer) in asker.reply(reply) {
                        tell(answered, answer.map_err(GrantError::from).and_then(|g| self.keep(g)));
                    }
                }
                Err(RpcError::Refused(why)) => {
                    for answered in asker.withdraw(must_be_delivered) {
                        tell(answered, Err(GrantError::Unanswered(why.clone())));
                    }
                    sleep(FAILOVER_DELAY).await;
                }
                Err(failure) => {
                    trouble = format!(": {failure}");
                    let why = format!("{trouble}; {MAY_STILL_APPLY}");
                    asker.waiting().for_each(|waits| {
                        tell(std::mem::replace(waits, nobody()), Err(no_quorum(&why)));
                    });
                    sleep(FAILOVER_DELAY).await;
                }
            }
        }
    }

    fn keep(&mut self, grant: Grant) -> Result<Grant, GrantError> {
        let kept = self.book.change(|held| held.put(&grant));
        match &grant {
            _ if kept.is_err() => self.review = Some(Instant::now() + STORE_RETRY_INTERVAL),
            Grant::All(_) => self.review = None,
            _ => {}
        }
        kept.map_err(|error| store_failed(&error))?;
        Ok(grant)
    }
}

/// Whether managers have to hear it sooner or later, since it is what this host does.
fn must_be_delivered(ask: &AllocRequest) -> bool {
    matches!(
        ask,
        AllocRequest::Review
            | AllocRequest::Attend { .. }
            | AllocRequest::Return { .. }
            | AllocRequest::Unpublish { .. }
    )
}

/// When it does not matter what comes of it.
fn nobody() -> GrantSender {
    oneshot::channel().0
}

fn no_quorum(why: &str) -> GrantError {
    GrantError::Unanswered(format!("{NO_QUORUM}{why}"))
}

fn store_failed(error: &io::Error) -> GrantError {
    tracing::error!(%error, "cannot store this host's cluster allocations");
    GrantError::Unanswered(format!("{FILE_NAME}: {error}"))
}

/// Who has asked may have gone.
fn tell(answered: GrantSender, answer: Result<Grant, GrantError>) {
    let _ = answered.send(answer);
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use tokio::sync::mpsc::unbounded_channel;

    use super::super::grants::{AddressBlock, HeldGrants};
    use super::*;
    use crate::rpc::failover::try_each;
    use crate::state::{Command, RaftOperation, State};

    #[test]
    fn what_was_given_is_there_after_a_start() {
        let directory = tempfile::tempdir().unwrap();
        let book = GrantStore::open(directory.path().to_owned()).unwrap();
        let slice = |first: &str, last: &str| AddressBlock {
            network: "web".to_owned(),
            first: first.parse().unwrap(),
            last: last.parse().unwrap(),
        };
        let both = vec![slice("10.0.9.8", "10.0.9.15"), slice("fd00:9::7", "fd00:9::7")];
        let held = HeldGrants { slices: both.clone(), ports: Vec::new() };
        book.change(|all| all.clone_from(&held)).unwrap();
        let next = GrantStore::open(directory.path().to_owned()).unwrap();
        assert_eq!(*next.watch().borrow(), held);
        assert!(both[0].contains("10.0.9.15".parse().unwrap()));
        assert!(!both[0].contains("10.0.9.16".parse().unwrap()));
        std::fs::write(directory.path().join(FILE_NAME), "[{").unwrap();
        assert!(GrantStore::open(directory.path().to_owned()).is_err());
    }

    /// Managers that nobody reaches until then.
    struct Away(Instant, RefCell<State>);

    impl AllocTransport for Away {
        async fn request(&self, request: &Request) -> Result<Reply, RpcError> {
            let managers = watch::Sender::new(vec!["192.0.2.1:7946".parse().unwrap()]).subscribe();
            let ask = async |at| match Instant::now() < self.0 {
                true => Err(RpcError::Silent(at)),
                false => {
                    let wish = RaftOperation::Serve(request.clone());
                    Ok(self.1.borrow_mut().apply(Command { time: Duration::ZERO, wish }))
                }
            };
            Ok(try_each(&managers, ask).await?.0)
        }
    }

    #[test]
    fn managers_have_as_long_for_whoever_asks_late() {
        let directory = tempfile::tempdir().unwrap();
        let book = Rc::new(GrantStore::open(directory.path().to_owned()).unwrap());
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        runtime.enable_time().start_paused(true).build().unwrap().block_on(async {
            let begun = Instant::now();
            let managers = Away(begun + MANAGER_TIMEOUT + 2 * FAILOVER_DELAY, RefCell::default());
            let (asks, asked) = unbounded_channel();
            let ask = async |after| {
                sleep(after).await;
                let (answered, answer) = oneshot::channel();
                let (port, service, network) = (None, "web".to_owned(), "web".to_owned());
                let ask = AllocRequest::Publish { protocol: 6, port, service, network };
                asks.send((ask, answered)).unwrap();
                (answer.await.unwrap(), begun.elapsed())
            };
            let both = async { tokio::join!(ask(Duration::ZERO), ask(MANAGER_TIMEOUT - FAILOVER_DELAY)) };
            let (early, late) = tokio::select! {
                () = AllocClient::new(managers, (book, Rc::default()), asked).run(HostId(1)) => panic!(),
                both = both => both,
            };
            assert!(matches!(early.0, Err(GrantError::Unanswered(_))), "{early:?}");
            assert!((MANAGER_TIMEOUT..=MANAGER_TIMEOUT + FAILOVER_DELAY).contains(&early.1), "{early:?}");
            assert!(matches!(late.0, Ok(Grant::Port { .. })), "{late:?}");
        });
    }
}
