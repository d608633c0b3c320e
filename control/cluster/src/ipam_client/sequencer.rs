//! Sequences a host's allocation requests, so that the managers apply each exactly once despite
//! retries.

use std::collections::VecDeque;

use crate::HostId;
use crate::ipam::allocator::{AllocError, AllocRequest, Grant};
use crate::state::{Reply, Request, Session};

/// A host's outstanding allocation requests. It does no I/O: the caller sends the
/// [request](RequestSequencer::request) to a manager, and repeats it to any manager until there is
/// a reply.
#[derive(Debug)]
pub struct RequestSequencer<Context> {
    host: HostId,
    session: Session,
    serial: u64,
    in_flight: Vec<(Context, AllocRequest)>,
    queued: VecDeque<(Context, AllocRequest)>,
}

impl<Context> RequestSequencer<Context> {
    /// A sequencer with no pending operations. `start` is a random number that identifies this run
    /// of the process.
    pub fn new(host: HostId, start: u64) -> Self {
        let session = Session { generation: 1, start };
        Self { host, session, serial: 0, in_flight: Vec::new(), queued: VecDeque::new() }
    }

    /// Queues an operation. `context` is returned with its result.
    pub fn ask(&mut self, context: Context, op: AllocRequest) {
        self.queued.push_back((context, op));
    }

    /// The request to send now; `None` if no operation is pending.
    pub fn request(&mut self) -> Option<Request> {
        if self.in_flight.is_empty() {
            let batch_len = Request::batch_length(self.queued.iter().map(|(_, op)| op));
            self.in_flight.extend(self.queued.drain(..batch_len));
            self.serial += u64::from(batch_len > 0);
        }
        let requests: Vec<_> = self.in_flight.iter().map(|(_, op)| op.clone()).collect();
        let Self { host, session, serial, .. } = *self;
        (!requests.is_empty()).then_some(Request { host, session, serial, requests })
    }

    /// Handles a refused request: drops its operations for which `is_kept` is false and returns
    /// their contexts. The others are queued again.
    pub fn withdraw(&mut self, is_kept: impl Fn(&AllocRequest) -> bool) -> Vec<Context> {
        let (kept, dropped): (Vec<_>, Vec<_>) =
            self.in_flight.drain(..).partition(|(_, op)| is_kept(op));
        kept.into_iter().rev().for_each(|entry| self.queued.push_front(entry));
        dropped.into_iter().map(|(context, _)| context).collect()
    }

    /// The caller-supplied contexts of the operations that were sent and have no reply yet.
    pub fn waiting(&mut self) -> impl Iterator<Item = &mut Context> {
        self.in_flight.iter_mut().map(|(context, _)| context)
    }

    /// Handles a reply, and returns each operation's result. A reply to an earlier request is
    /// ignored.
    pub fn reply(&mut self, reply: Reply) -> Vec<(Context, Result<Grant, AllocError>)> {
        match reply {
            Reply::Done { serial, answers } if serial == self.serial => {
                let contexts = self.in_flight.drain(..).map(|(context, _)| context);
                contexts.zip(answers).collect()
            }
            // The managers still have a session from before this host's restart, so a higher
            // session generation is needed.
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
    use crate::state::RaftOperation::Serve;
    use crate::state::State;
    use crate::testing::{apply, publish};

    #[test]
    fn allocation_request_is_applied_exactly_once_despite_retries() {
        let (mut sequencer, mut state) = (RequestSequencer::new(HostId(1), 67), State::default());
        (0..67).for_each(|number| sequencer.ask(number, publish(None, "web", "")));
        let mut results = Vec::new();
        while let Some(request) = sequencer.request() {
            assert_eq!(sequencer.request().as_ref(), Some(&request));
            let reply = apply(&mut state, Serve(request.clone()));
            assert_eq!(apply(&mut state, Serve(request)), reply);
            results.extend(sequencer.reply(reply.clone()).into_iter().map(|(number, _)| number));
            assert!(sequencer.reply(reply).is_empty());
        }
        assert!(results.into_iter().eq(0..67));
        assert_eq!(state.allocations.held_by(HostId(1)).len(), 67);
    }

    #[test]
    fn after_a_refused_batch_the_retained_operations_are_sent_in_a_new_request() {
        let mut sequencer = RequestSequencer::new(HostId(1), 67);
        sequencer.ask(1, AllocRequest::Review);
        sequencer.ask(2, publish(None, "web", ""));
        let refused_request = sequencer.request().unwrap();
        assert_eq!(sequencer.withdraw(|op| *op == AllocRequest::Review), [2]);
        let retry = sequencer.request().unwrap();
        assert_eq!(retry.serial, refused_request.serial + 1);
        assert_eq!(retry.requests, [AllocRequest::Review]);
    }

    #[test]
    fn restarted_host_raises_its_session_generation_so_its_requests_are_applied() {
        let mut state = State::default();
        for start in 1..=3 {
            let mut sequencer = RequestSequencer::new(HostId(1), start);
            sequencer.ask((), publish(None, "web", ""));
            let mut reply_count = 0;
            while let Some(request) = sequencer.request() {
                sequencer.reply(apply(&mut state, Serve(request)));
                reply_count += 1;
            }
            assert_eq!(reply_count, if start == 1 { 1 } else { 2 });
            assert_eq!(state.allocations.held_by(HostId(1)).len() as u64, start);
        }
    }
}
