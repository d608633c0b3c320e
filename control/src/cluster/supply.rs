//! The allocation client, a task on the cluster thread. It sends this host's requests to the
//! managers one at a time, and writes each grant to disk before it takes effect.
//!
//! After a restart it first fetches the managers' list of its grants, since one may have been in
//! flight. A release is stored locally before it is sent, so no two hosts hold the same block.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::future::pending;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use rand::RngCore;
use rustls::client::ClientConfig;
use serde::{Deserialize, Serialize};
use thiserror::Error;
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, sleep, sleep_until};

use super::HostId;
use super::allocations::{Ask, Grant, Refusal};
use super::asker::Asker;
use super::consensus::Random;
use super::desk::ASK;
use super::envoy::{PATIENCE, PAUSE, ask_any};
use super::line::Failure;
use super::records::Board;
use super::state::{Reply, Request};
use crate::files::{Directory, write_private};

/// Its name in the state directory.
const FILE_NAME: &str = "granted.json";

/// Delay before retrying after a failed write to disk.
const LATER: Duration = Duration::from_secs(10);

/// The error text for when the managers do not respond.
const UNDECIDED: &str = "the cluster has no quorum: too few of its managers are reachable";

/// A contiguous, inclusive range of a network's addresses that this host may assign.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Slice {
    /// The network's name.
    pub network: String,
    /// The first address.
    pub first: IpAddr,
    /// The last one: the same if it is one alone.
    pub last: IpAddr,
}

impl Slice {
    /// Whether an address of its network is one of them.
    pub fn contains(&self, address: IpAddr) -> bool {
        (self.first..=self.last).contains(&address)
    }
}

/// A port that is published on all hosts for a service of this host.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Port {
    /// The transport protocol's number.
    pub protocol: u8,
    /// The port.
    pub port: u16,
    /// The service's name.
    pub service: String,
    /// Its network's name.
    pub network: String,
}

/// The address blocks and ports that the managers have granted to this host.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Held {
    /// Addresses.
    pub slices: Vec<Slice>,
    /// Published ports.
    pub ports: Vec<Port>,
}

impl Held {
    pub(super) fn put(&mut self, grant: &Grant) {
        match grant.clone() {
            Grant::Addresses { network, first, last } => {
                let new = Slice { network, first, last };
                self.slices.retain(|slice| *slice != new);
                self.slices.push(new);
            }
            Grant::Port { protocol, port, service, network } => {
                let new = Port { protocol, port, service, network };
                self.ports.retain(|old| (old.protocol, old.port) != (protocol, port));
                self.ports.push(new);
            }
            Grant::All(all) => {
                *self = Self::default();
                all.iter().for_each(|grant| self.put(grant));
            }
            Grant::Network(_) | Grant::Done => {}
        }
    }

    /// Forgets what is to be given back.
    fn forget(&mut self, ask: &Ask) {
        match ask {
            Ask::Return { network, first } => {
                self.slices.retain(|slice| slice.network != *network || slice.first != *first);
            }
            Ask::Unpublish { protocol, port, service } => {
                let gone = (*protocol, *port, service);
                self.ports.retain(|one| (one.protocol, one.port, &one.service) != gone);
            }
            _ => {}
        }
    }
}

/// Why an allocation request did not result in a grant.
#[derive(Debug, Error)]
pub enum Denied {
    /// The managers won't.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// They have not answered, or what they gave could not be kept. What was under way may still be done.
    #[error("{0}")]
    Unanswered(String),
}

/// The channel for the result of an allocation request.
pub(super) type Answered = oneshot::Sender<Result<Grant, Denied>>;

/// This host's grants, stored on disk and shared with the control thread.
pub(super) struct Book {
    directory: Box<dyn Directory + Send>,
    held: watch::Sender<Held>,
}

impl Book {
    /// With what was written last.
    pub(super) fn open(directory: impl Directory + Send + 'static) -> io::Result<Self> {
        let held = match directory.read(FILE_NAME) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Held::default(),
            text => serde_json::from_slice(&text?)
                .map_err(|error| io::Error::other(format!("{FILE_NAME}: {error}")))?,
        };
        Ok(Self { directory: Box::new(directory), held: watch::Sender::new(held) })
    }

    /// The same for control.
    pub(super) fn watch(&self) -> watch::Receiver<Held> {
        self.held.subscribe()
    }

    /// Changes what there is, unless the disk does not take it.
    pub(super) fn change(&self, change: impl FnOnce(&mut Held)) -> io::Result<()> {
        let mut held = self.held.borrow().clone();
        change(&mut held);
        if held != *self.held.borrow() {
            write_private(&*self.directory, FILE_NAME, &serde_json::to_string(&held)?)?;
            self.held.send_replace(held);
        }
        Ok(())
    }
}

/// Carries allocation requests to the managers.
pub(super) trait Way {
    /// What one of them answers, as soon as any does; or why none has for a while.
    async fn request(&self, request: &Request) -> Result<Reply, Failure>;
}

/// The transport that uses cluster RPC.
pub(super) struct Managers {
    pub(super) client: Arc<ClientConfig>,
    /// Where they are, as far as is known by now.
    pub(super) at: watch::Receiver<Vec<SocketAddr>>,
}

impl Way for Managers {
    async fn request(&self, request: &Request) -> Result<Reply, Failure> {
        ask_any(&self.client, &self.at, ASK, request).await
    }
}

/// What managers are not asked for yet, each for as long as somebody waits for it.
struct Queue {
    asks: UnboundedReceiver<(Ask, Answered)>,
    /// What has come while managers were asked for something else, and until when it is waited for.
    late: VecDeque<(Instant, Ask, Answered)>,
}

impl Queue {
    /// The next one, or `None` when nobody is left who may want something.
    async fn next(&mut self) -> Option<(Ask, Answered)> {
        match self.late.pop_front() {
            Some((_, ask, answered)) => Some((ask, answered)),
            None => self.asks.recv().await,
        }
    }

    /// The next one that is there already.
    fn take(&mut self) -> Option<(Ask, Answered)> {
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
                    self.late.push_back((Instant::now() + PATIENCE, ask, answered));
                }
                () = sleep_until(until.unwrap_or_else(Instant::now)), if until.is_some() => {
                    let gone = self.late.pop_front();
                    gone.into_iter().for_each(|(.., answered)| tell(answered, Err(undecided(why))));
                }
                else => pending().await,
            }
        }
    }
}

/// The task that sends allocation requests to the managers.
pub(super) struct Supply<W> {
    way: W,
    book: Rc<Book>,
    board: Rc<Board>,
    queue: Queue,
    /// When managers are asked again what this host has, if not all of that could be kept.
    review: Option<Instant>,
}

impl<W: Way> Supply<W> {
    pub(super) fn new(
        way: W,
        (book, board): (Rc<Book>, Rc<Board>),
        asks: UnboundedReceiver<(Ask, Answered)>,
    ) -> Self {
        let queue = Queue { asks, late: VecDeque::new() };
        Self { way, book, board, queue, review: None }
    }

    /// Asks for a host, as long as there is somebody who may want something. Managers are told in which networks it is.
    pub(super) async fn run(mut self, host: HostId) {
        let mut asker = Asker::new(host, Random.next_u64());
        let mut next = (Ask::Review, nobody());
        let mut attended = None;
        loop {
            // By itself: what is given back is forgotten here at once, and would be there again.
            let is_alone = next.0 == Ask::Review;
            self.put(&mut asker, next);
            while !is_alone && let Some(more) = self.queue.take() {
                self.put(&mut asker, more);
            }
            self.settle(&mut asker).await;
            let review = self.review;
            next = tokio::select! {
                () = sleep_until(review.unwrap_or_else(Instant::now)), if review.is_some() => {
                    (Ask::Review, nobody())
                }
                asked = self.queue.next() => match asked {
                    Some(asked) => asked,
                    None => return,
                },
                networks = self.board.other_networks(attended.as_ref()) => {
                    attended = Some(networks.clone());
                    (Ask::Attend { networks }, nobody())
                }
            };
        }
    }

    fn put(&self, asker: &mut Asker<Answered>, (ask, answered): (Ask, Answered)) {
        // Managers would refuse all that comes with it.
        if !ask.is_bounded() {
            return tell(answered, Err(Refusal::TooMuch.into()));
        }
        match self.book.change(|held| held.forget(&ask)) {
            Ok(()) => asker.ask(answered, ask),
            Err(error) => tell(answered, Err(unkept(&error))),
        }
    }

    /// Asks until there is an answer to everything.
    async fn settle(&mut self, asker: &mut Asker<Answered>) {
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
                        tell(answered, answer.map_err(Denied::from).and_then(|g| self.keep(g)));
                    }
                }
                Err(Failure::Refused(why)) => {
                    for answered in asker.withdraw(is_news) {
                        tell(answered, Err(Denied::Unanswered(why.clone())));
                    }
                    sleep(PAUSE).await;
                }
                Err(failure) => {
                    trouble = format!(": {failure}");
                    asker.waiting().for_each(|waits| {
                        tell(std::mem::replace(waits, nobody()), Err(undecided(&trouble)));
                    });
                    sleep(PAUSE).await;
                }
            }
        }
    }

    fn keep(&mut self, grant: Grant) -> Result<Grant, Denied> {
        let kept = self.book.change(|held| held.put(&grant));
        match &grant {
            _ if kept.is_err() => self.review = Some(Instant::now() + LATER),
            Grant::All(_) => self.review = None,
            _ => {}
        }
        kept.map_err(|error| unkept(&error))?;
        Ok(grant)
    }
}

/// Whether managers have to hear it sooner or later, since it is what this host does.
fn is_news(ask: &Ask) -> bool {
    matches!(ask, Ask::Review | Ask::Attend { .. } | Ask::Return { .. } | Ask::Unpublish { .. })
}

/// When it does not matter what comes of it.
fn nobody() -> Answered {
    oneshot::channel().0
}

fn undecided(why: &str) -> Denied {
    Denied::Unanswered(format!("{UNDECIDED}{why}"))
}

fn unkept(error: &io::Error) -> Denied {
    tracing::error!(%error, "cannot store this host's cluster allocations");
    Denied::Unanswered(format!("{FILE_NAME}: {error}"))
}

/// Who has asked may have gone.
fn tell(answered: Answered, answer: Result<Grant, Denied>) {
    let _ = answered.send(answer);
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use tokio::sync::mpsc::unbounded_channel;

    use super::*;
    use crate::cluster::envoy::try_each;
    use crate::cluster::state::{Command, State, Wish};

    #[test]
    fn what_was_given_is_there_after_a_start() {
        let directory = tempfile::tempdir().unwrap();
        let book = Book::open(directory.path().to_owned()).unwrap();
        let slice = |first: &str, last: &str| Slice {
            network: "web".to_owned(),
            first: first.parse().unwrap(),
            last: last.parse().unwrap(),
        };
        let both = vec![slice("10.0.9.8", "10.0.9.15"), slice("fd00:9::7", "fd00:9::7")];
        let held = Held { slices: both.clone(), ports: Vec::new() };
        book.change(|all| all.clone_from(&held)).unwrap();
        let next = Book::open(directory.path().to_owned()).unwrap();
        assert_eq!(*next.watch().borrow(), held);
        assert!(both[0].contains("10.0.9.15".parse().unwrap()));
        assert!(!both[0].contains("10.0.9.16".parse().unwrap()));
        std::fs::write(directory.path().join(FILE_NAME), "[{").unwrap();
        assert!(Book::open(directory.path().to_owned()).is_err());
    }

    /// Managers that nobody reaches until then.
    struct Away(Instant, RefCell<State>);

    impl Way for Away {
        async fn request(&self, request: &Request) -> Result<Reply, Failure> {
            let managers = watch::Sender::new(vec!["192.0.2.1:7946".parse().unwrap()]).subscribe();
            let ask = async |at| match Instant::now() < self.0 {
                true => Err(Failure::Silent(at)),
                false => {
                    let wish = Wish::Serve(request.clone());
                    Ok(self.1.borrow_mut().apply(Command { time: Duration::ZERO, wish }))
                }
            };
            Ok(try_each(&managers, ask).await?.0)
        }
    }

    #[test]
    fn managers_have_as_long_for_whoever_asks_late() {
        let directory = tempfile::tempdir().unwrap();
        let book = Rc::new(Book::open(directory.path().to_owned()).unwrap());
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        runtime.enable_time().start_paused(true).build().unwrap().block_on(async {
            let begun = Instant::now();
            let managers = Away(begun + PATIENCE + 2 * PAUSE, RefCell::default());
            let (asks, asked) = unbounded_channel();
            let ask = async |after| {
                sleep(after).await;
                let (answered, answer) = oneshot::channel();
                let (port, service, network) = (None, "web".to_owned(), "web".to_owned());
                let ask = Ask::Publish { protocol: 6, port, service, network };
                asks.send((ask, answered)).unwrap();
                (answer.await.unwrap(), begun.elapsed())
            };
            let both = async { tokio::join!(ask(Duration::ZERO), ask(PATIENCE - PAUSE)) };
            let (early, late) = tokio::select! {
                () = Supply::new(managers, (book, Rc::default()), asked).run(HostId(1)) => panic!(),
                both = both => both,
            };
            assert!(matches!(early.0, Err(Denied::Unanswered(_))), "{early:?}");
            assert!((PATIENCE..=PATIENCE + PAUSE).contains(&early.1), "{early:?}");
            assert!(matches!(late.0, Ok(Grant::Port { .. })), "{late:?}");
        });
    }
}
