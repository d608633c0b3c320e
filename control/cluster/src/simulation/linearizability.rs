//! The linearizability checker. It searches for an order of all calls that respects real time, and
//! in which the reference model gives the same replies.
//!
//! The search is that of Wing and Gong ("Testing and Verifying Concurrent Objects", 1993), with
//! memoization (Lowe, 2017). Log indices only suggest what to try first; the order must be valid
//! without them.

use std::cell::{Cell, RefCell};
use std::collections::HashSet;
use std::rc::Rc;
use std::time::Duration;

use super::model::Model;
use super::world::World;
use crate::HostId;
use crate::ipam::allocator::{AllocError, AllocRequest, Grant};
use crate::state::{Reply, Request};

/// A request of a host, however often it was sent.
#[derive(Debug, Clone)]
pub(super) struct Call {
    pub(super) host: HostId,
    /// A random number of the host's start, and one that counts its requests since then.
    key: (u64, u64),
    pub(super) asks: Vec<AllocRequest>,
    pub(super) begin: Duration,
    /// When the host heard the answer; or when it heard what it had, after another start.
    pub(super) end: Duration,
    /// Whether nobody had set a clock by then.
    pub(super) are_clocks_right: bool,
    heard: Heard,
}

#[derive(Debug, Clone)]
enum Heard {
    /// Nothing yet.
    Nothing,
    /// The answer to each ask, and its place in the log. The first time that the request came there was earlier, if it came
    /// several times.
    Answers(u64, Vec<Result<Grant, AllocError>>),
    /// What the host had after another start. The request was done before that, or never.
    Review(Vec<Grant>),
}

/// All calls of a history.
pub(super) struct Calls {
    world: Rc<World>,
    all: RefCell<Vec<Call>>,
    last: Cell<Duration>,
}

impl Calls {
    pub(super) fn new(world: Rc<World>) -> Self {
        Self { world, all: RefCell::default(), last: Cell::default() }
    }

    /// The time. No two events have the same.
    fn now(&self) -> Duration {
        self.last.set(self.world.age().max(self.last.get() + Duration::from_nanos(1)));
        self.last.get()
    }

    /// A host asks, perhaps again.
    pub(super) fn begin(&self, Request { host, session, serial, asks }: &Request) {
        let (host, key, asks, begin) = (*host, (session.start, *serial), asks.clone(), self.now());
        let mut all = self.all.borrow_mut();
        if !all.iter().any(|call| (call.host, call.key) == (host, key)) {
            let (end, are_clocks_right, heard) = (Duration::MAX, false, Heard::Nothing);
            all.push(Call { host, key, asks, begin, end, are_clocks_right, heard });
        }
    }

    /// A host hears an answer, which has a place in the log.
    pub(super) fn end(&self, request: &Request, place: u64, reply: &Reply) {
        let Reply::Done { serial, answers } = reply else { return };
        let (end, are_clocks_right) = (self.now(), self.world.clocks.borrow().is_empty());
        let key = (request.session.start, *serial);
        let review = answers.iter().find_map(|answer| match answer {
            Ok(Grant::All(held)) => Some(held),
            _ => None,
        });
        let mut all = self.all.borrow_mut();
        let open = all.iter_mut().filter(|call| call.host == request.host);
        for call in open.filter(|call| matches!(call.heard, Heard::Nothing)) {
            call.heard = match review {
                _ if call.key == key => Heard::Answers(place, answers.clone()),
                Some(held) => Heard::Review(held.clone()),
                None => panic!("{call:?} is open, and {request:?} is answered"),
            };
            (call.end, call.are_clocks_right) = (end, are_clocks_right);
        }
    }

    /// Fails unless there is an order.
    pub(super) fn check(&self) {
        let calls = self.all.take();
        if let Err(stuck) = order(&calls) {
            panic!(
                "no order of calls explains all answers, and in the best one {stuck:#?} comes next"
            );
        }
    }
}

/// A search for an order.
struct Search<'a> {
    calls: &'a [Call],
    /// In which order they are tried.
    tried: Vec<usize>,
    /// What was done where nothing led further, and what it had come to.
    vain: HashSet<(Vec<bool>, Model)>,
    /// How many calls the longest order had, and those that might have come next.
    longest: (usize, Vec<usize>),
}

/// Finds an order; or says which calls might have come next where the longest one ends.
fn order(calls: &[Call]) -> Result<(), Vec<Call>> {
    let mut tried: Vec<_> = (0..calls.len()).collect();
    // What nobody has heard of is done only if nothing else explains what others hear.
    tried.sort_by_key(|&call| match calls[call].heard {
        Heard::Answers(place, _) => place,
        _ => u64::MAX,
    });
    let mut search = Search { calls, tried, vain: HashSet::new(), longest: (0, Vec::new()) };
    if search.go_on(&mut vec![false; calls.len()], &Model::default(), Duration::ZERO) {
        return Ok(());
    }
    Err(search.longest.1.iter().map(|&call| calls[call].clone()).collect())
}

impl Search<'_> {
    /// Whether there is an order of all that is not done yet. What is done began no later than `latest`.
    fn go_on(&mut self, done: &mut Vec<bool>, model: &Model, latest: Duration) -> bool {
        let calls = self.calls;
        let left = || (0..calls.len()).filter(|&call| !done[call]);
        let is_answered = |call: &usize| matches!(calls[*call].heard, Heard::Answers(..));
        // The first answer that nobody has heard too early: whoever began later comes later.
        let Some(first) = left().filter(is_answered).map(|call| calls[call].end).min() else {
            return true;
        };
        if !self.vain.is_empty() && self.vain.contains(&(done.clone(), model.clone())) {
            return false;
        }
        let is_next =
            |&call: &usize| !done[call] && calls[call].begin < first && calls[call].end > latest;
        let next: Vec<_> = self.tried.iter().copied().filter(is_next).collect();
        let count = done.iter().filter(|done| **done).count();
        if count >= self.longest.0 {
            self.longest = (count, next.clone());
        }
        for call in next {
            let mut next = model.clone();
            // It does not matter when nothing came of it.
            let counts = calls[call].is_right(&mut next) && (is_answered(&call) || next != *model);
            if counts {
                done[call] = true;
                if self.go_on(done, &next, latest.max(calls[call].begin)) {
                    return true;
                }
                done[call] = false;
            }
        }
        self.vain.insert((done.clone(), model.clone()));
        false
    }
}

impl Call {
    /// Whether the model gives the same answers. It has done what was asked for.
    fn is_right(&self, model: &mut Model) -> bool {
        match &self.heard {
            Heard::Answers(_, answers) => {
                let mut asked = self.asks.iter().zip(answers);
                asked.all(|(ask, answer)| match answer {
                    Ok(grant) => model.grant(self, ask, grant),
                    Err(refusal) => model.refuse(self, ask, refusal),
                })
            }
            Heard::Review(then) => {
                self.asks.iter().for_each(|ask| model.presume(self, ask, then));
                true
            }
            Heard::Nothing => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn call(host: u64, (begin, end): (u64, u64), ask: AllocRequest, heard: Heard) -> Call {
        let [begin, end] = [begin, end].map(Duration::from_secs);
        let (host, asks, are_clocks_right) = (HostId(host), vec![ask], true);
        Call { host, key: (host.0, begin.as_secs()), asks, begin, end, are_clocks_right, heard }
    }

    fn answer(answer: Result<Grant, AllocError>) -> Heard {
        Heard::Answers(0, vec![answer])
    }

    fn publish() -> AllocRequest {
        let (service, network) = ("web".to_owned(), "web".to_owned());
        AllocRequest::Publish { protocol: 6, port: Some(80), service, network }
    }

    fn unpublish() -> AllocRequest {
        AllocRequest::Unpublish { protocol: 6, port: 80, service: "web".to_owned() }
    }

    fn given() -> Heard {
        answer(Ok(super::super::published(80)))
    }

    fn taken(by: u64) -> Heard {
        let (service, host) = ("web".to_owned(), HostId(by));
        answer(Err(AllocError::PortTaken { port: 80, service, host }))
    }

    #[test]
    fn nobody_has_what_another_one_has() {
        let first = call(1, (0, 2), publish(), given());
        assert!(order(&[first.clone(), call(2, (1, 3), publish(), taken(1))]).is_ok());
        let second = call(2, (4, 5), publish(), given());
        assert!(order(&[first.clone(), second.clone()]).is_err());
        let back = |time| call(1, time, unpublish(), answer(Ok(Grant::Done)));
        assert!(order(&[first.clone(), second.clone(), back((3, 9))]).is_ok());
        // That is too late.
        assert!(order(&[first, second, back((6, 9))]).is_err());
    }

    #[test]
    fn what_nobody_has_heard_of_may_have_been_done() {
        let lost = |time, ask, held| call(1, time, ask, Heard::Review(held));
        let other = |time, heard| call(2, time, publish(), heard);
        let held = vec![super::super::published(80)];
        assert!(order(&[lost((0, 5), publish(), held), other((1, 2), taken(1))]).is_ok());
        assert!(order(&[lost((0, 5), publish(), Vec::new()), other((1, 2), given())]).is_ok());
        assert!(order(&[other((1, 2), taken(1))]).is_err());
        let begun = [call(1, (0, 1), publish(), given()), lost((2, 5), unpublish(), Vec::new())];
        let then = |second| [other((3, 4), taken(1)), other(second, given())];
        assert!(order(&[begun.clone(), then((6, 7))].concat()).is_ok());
        // After another start it is not done any more.
        let late = [other((6, 7), taken(1)), other((8, 9), given())];
        assert!(order(&[begun, late].concat()).is_err());
    }
}
