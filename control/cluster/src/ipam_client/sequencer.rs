//! Sequences a host's allocation requests, so that the managers apply each exactly once despite
//! retries.

use std::collections::VecDeque;

use crate::HostId;
use crate::ipam::allocator::{AllocError, AllocRequest, Grant};
use crate::state::{Reply, Request, Session};

/// A host's outstanding allocation requests. It does no I/O: the caller sends the
/// [request](RequestSequencer::request) to a manager, and repeats it to any manager until there is a reply.
#[derive(Debug)]
pub struct RequestSequencer<Asked> {
    host: HostId,
    session: Session,
    serial: u64,
    sent: Vec<(Asked, AllocRequest)>,
    waiting: VecDeque<(Asked, AllocRequest)>,
}

impl<Asked> RequestSequencer<Asked> {
    /// Nothing is asked yet. `start` is a random number.
    pub fn new(host: HostId, start: u64) -> Self {
        let session = Session { generation: 1, start };
        Self { host, session, serial: 0, sent: Vec::new(), waiting: VecDeque::new() }
    }

    /// Asks for something, after all that was asked before. Who has asked is told with the answer.
    pub fn ask(&mut self, asked: Asked, ask: AllocRequest) {
        self.waiting.push_back((asked, ask));
    }

    /// What is to be sent now; `None` if nothing is asked.
    pub fn request(&mut self) -> Option<Request> {
        if self.sent.is_empty() {
            let next = Request::room_for(self.waiting.iter().map(|(_, ask)| ask));
            self.sent.extend(self.waiting.drain(..next));
            self.serial += u64::from(next > 0);
        }
        let asks: Vec<_> = self.sent.iter().map(|(_, ask)| ask.clone()).collect();
        let Self { host, session, serial, .. } = *self;
        (!asks.is_empty()).then_some(Request { host, session, serial, asks })
    }

    /// Does without some of what was sent, which managers have refused to decide, and answers who had asked for it. The rest
    /// is sent again.
    pub fn withdraw(&mut self, is_wanted: impl Fn(&AllocRequest) -> bool) -> Vec<Asked> {
        let (left, gone): (Vec<_>, Vec<_>) =
            self.sent.drain(..).partition(|(_, ask)| is_wanted(ask));
        left.into_iter().rev().for_each(|one| self.waiting.push_front(one));
        gone.into_iter().map(|(asked, _)| asked).collect()
    }

    /// Those who wait for an answer to what was sent.
    pub fn waiting(&mut self) -> impl Iterator<Item = &mut Asked> {
        self.sent.iter_mut().map(|(asked, _)| asked)
    }

    /// Takes a manager's reply; answers what has become of each ask. One to an earlier request says nothing.
    pub fn reply(&mut self, reply: Reply) -> Vec<(Asked, Result<Grant, AllocError>)> {
        match reply {
            Reply::Done { serial, answers } if serial == self.serial => {
                let asked = self.sent.drain(..).map(|(asked, _)| asked);
                asked.zip(answers).collect()
            }
            // This host has asked before it started.
            Reply::Late { generation } if generation >= self.session.generation => {
                self.session.generation = generation + 1;
                Vec::new()
            }
            _ => Vec::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::{Command, RaftOperation, State};

    fn apply(state: &mut State, request: Request) -> Reply {
        state
            .apply(Command { time: std::time::Duration::ZERO, wish: RaftOperation::Serve(request) })
    }

    fn publish() -> AllocRequest {
        AllocRequest::Publish {
            protocol: 6,
            port: None,
            service: "web".to_owned(),
            network: String::new(),
        }
    }

    #[test]
    fn every_ask_is_answered_once_whatever_is_sent_again() {
        let (mut asker, mut state) = (RequestSequencer::new(HostId(1), 67), State::default());
        (0..67).for_each(|number| asker.ask(number, publish()));
        let mut answered = Vec::new();
        while let Some(request) = asker.request() {
            assert_eq!(asker.request().as_ref(), Some(&request));
            let reply = apply(&mut state, request.clone());
            assert_eq!(apply(&mut state, request), reply);
            answered.extend(asker.reply(reply.clone()).into_iter().map(|(number, _)| number));
            assert!(asker.reply(reply).is_empty());
        }
        assert!(answered.into_iter().eq(0..67));
        assert_eq!(state.allocations.held_by(HostId(1)).len(), 67);
    }

    #[test]
    fn what_is_refused_does_not_hold_up_the_rest() {
        let mut asker = RequestSequencer::new(HostId(1), 67);
        asker.ask(1, AllocRequest::Review);
        asker.ask(2, publish());
        let first = asker.request().unwrap();
        assert_eq!(asker.withdraw(|ask| *ask == AllocRequest::Review), [2]);
        let next = asker.request().unwrap();
        assert_eq!((next.serial, next.asks), (first.serial + 1, vec![AllocRequest::Review]));
    }

    #[test]
    fn a_host_that_starts_anew_is_heard() {
        let mut state = State::default();
        for start in 1..=3 {
            let mut asker = RequestSequencer::new(HostId(1), start);
            asker.ask((), publish());
            let mut replies = 0;
            while let Some(request) = asker.request() {
                asker.reply(apply(&mut state, request));
                replies += 1;
            }
            assert_eq!(replies, if start == 1 { 1 } else { 2 });
            assert_eq!(state.allocations.held_by(HostId(1)).len() as u64, start);
        }
    }
}
