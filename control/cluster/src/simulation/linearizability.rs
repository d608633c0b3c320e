//! The linearizability checker. It searches for an order of all calls that respects real time, and
//! in which the reference model gives the same replies.
//!
//! The search is that of Wing and Gong ("Testing and Verifying Concurrent Objects", 1993), with
//! memoization (Lowe, 2017). Log indices only suggest what to try first; the order must be valid
//! without them.

use std::collections::HashSet;
use std::time::Duration;

use super::model::Model;
use super::world::World;
use crate::HostId;
use crate::ipam::allocator::{AllocError, AllocRequest, Grant};
use crate::state::{Reply, Request};

/// One request of a host, including its retries.
#[derive(Debug, Clone)]
pub(super) struct Call {
    pub(super) host: HostId,
    /// Identifies the request by its session's random ID and its sequence number.
    key: (u64, u64),
    pub(super) ops: Vec<AllocRequest>,
    pub(super) begin: Duration,
    /// When the host received the reply. If it restarted before that, when it next fetched its
    /// grants.
    pub(super) end: Duration,
    /// Whether no manager's clock had been stepped by the end of the call.
    pub(super) are_clocks_synced: bool,
    outcome: Outcome,
}

#[derive(Debug, Clone)]
enum Outcome {
    Pending,
    /// The log index and the result of each operation. A retried request may have been applied at
    /// an earlier index.
    Answers(u64, Vec<Result<Grant, AllocError>>),
    /// The reply was lost in a restart, after which the host had these grants. The request was
    /// applied before that, or never.
    Review(Vec<Grant>),
}

#[derive(Default)]
pub(super) struct Calls {
    calls: Vec<Call>,
    last_event: Duration,
}

impl Calls {
    /// The current simulated time, advanced by a nanosecond if necessary so that no two events
    /// share a timestamp.
    fn unique_time(&mut self, world: &World) -> Duration {
        self.last_event = world.elapsed().max(self.last_event + Duration::from_nanos(1));
        self.last_event
    }

    /// Records the start of a call, unless it is a retry.
    pub(super) fn record_start(&mut self, world: &World, request: &Request) {
        let (host, key) = (request.host, (request.session.start, request.serial));
        let (ops, begin) = (request.requests.clone(), self.unique_time(world));
        if !self.calls.iter().any(|call| (call.host, call.key) == (host, key)) {
            let (end, are_clocks_synced, outcome) = (Duration::MAX, false, Outcome::Pending);
            self.calls.push(Call { host, key, ops, begin, end, are_clocks_synced, outcome });
        }
    }

    /// Records a reply, with its log index.
    pub(super) fn end(&mut self, world: &World, request: &Request, index: u64, reply: &Reply) {
        let Reply::Done { serial, answers } = reply else { return };
        let (end, are_clocks_synced) =
            (self.unique_time(world), world.clock_offsets.borrow().is_empty());
        let key = (request.session.start, *serial);
        let listed_grants = answers.iter().find_map(|answer| match answer {
            Ok(Grant::All(held)) => Some(held),
            _ => None,
        });
        let host_calls = self.calls.iter_mut().filter(|call| call.host == request.host);
        for call in host_calls.filter(|call| matches!(call.outcome, Outcome::Pending)) {
            call.outcome = match listed_grants {
                _ if call.key == key => Outcome::Answers(index, answers.clone()),
                Some(held) => Outcome::Review(held.clone()),
                None => panic!("{call:?} is open, and {request:?} is answered"),
            };
            (call.end, call.are_clocks_synced) = (end, are_clocks_synced);
        }
    }

    pub(super) fn assert_linearizable(&self) {
        if let Err(next) = linearize(&self.calls) {
            panic!("no order of calls explains all replies; in the best one, {next:#?} comes next");
        }
    }
}

struct Search<'a> {
    calls: &'a [Call],
    search_order: Vec<usize>,
    /// The search states that are known to fail: the set of applied calls, and the resulting model.
    dead_ends: HashSet<(Vec<bool>, Model)>,
    /// For failure reports: the length of the longest partial linearization so far, and the calls
    /// that could have come next.
    longest_prefix: (usize, Vec<usize>),
}

/// Searches for a linearization of `calls`. On failure, returns the calls that could have followed
/// the longest valid prefix.
fn linearize(calls: &[Call]) -> Result<(), Vec<Call>> {
    let mut search_order: Vec<_> = (0..calls.len()).collect();
    // Unanswered calls are sorted last, so that they are tried only if no other order explains the
    // replies.
    search_order.sort_by_key(|&call| match calls[call].outcome {
        Outcome::Answers(index, _) => index,
        _ => u64::MAX,
    });
    let mut search =
        Search { calls, search_order, dead_ends: HashSet::new(), longest_prefix: (0, Vec::new()) };
    if search.try_linearize(&mut vec![false; calls.len()], &Model::default(), Duration::ZERO) {
        return Ok(());
    }
    Err(search.longest_prefix.1.iter().map(|&call| calls[call].clone()).collect())
}

impl Search<'_> {
    /// Whether the remaining calls can be linearized. `latest` is the latest start time of the
    /// calls that are already applied.
    fn try_linearize(&mut self, applied: &mut Vec<bool>, model: &Model, latest: Duration) -> bool {
        let calls = self.calls;
        let unapplied = || (0..calls.len()).filter(|&call| !applied[call]);
        let is_answered = |call: &usize| matches!(calls[*call].outcome, Outcome::Answers(..));
        // The earliest end time of the remaining answered calls. A call that began after it cannot
        // be linearized next.
        let Some(earliest_end) = unapplied().filter(is_answered).map(|call| calls[call].end).min()
        else {
            return true;
        };
        if !self.dead_ends.is_empty() && self.dead_ends.contains(&(applied.clone(), model.clone()))
        {
            return false;
        }
        let may_be_next = |&call: &usize| {
            !applied[call] && calls[call].begin < earliest_end && calls[call].end > latest
        };
        let candidates: Vec<_> = self.search_order.iter().copied().filter(may_be_next).collect();
        let applied_count = applied.iter().filter(|applied| **applied).count();
        if applied_count >= self.longest_prefix.0 {
            self.longest_prefix = (applied_count, candidates.clone());
        }
        for call in candidates {
            let mut new_model = model.clone();
            // An unanswered call is only worth trying if it changes the model.
            let is_candidate = calls[call].matches_model(&mut new_model)
                && (is_answered(&call) || new_model != *model);
            if is_candidate {
                applied[call] = true;
                if self.try_linearize(applied, &new_model, latest.max(calls[call].begin)) {
                    return true;
                }
                applied[call] = false;
            }
        }
        self.dead_ends.insert((applied.clone(), model.clone()));
        false
    }
}

impl Call {
    /// Applies the call to the model, and returns whether the model allows its results.
    fn matches_model(&self, model: &mut Model) -> bool {
        match &self.outcome {
            Outcome::Answers(_, answers) => {
                let mut results = self.ops.iter().zip(answers);
                results.all(|(op, answer)| match answer {
                    Ok(grant) => model.apply_grant(self, op, grant),
                    Err(refusal) => model.allows_error(self, op, refusal),
                })
            }
            Outcome::Review(later) => {
                self.ops.iter().for_each(|op| model.infer_result(self, op, later));
                true
            }
            Outcome::Pending => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn call(host: u64, (begin, end): (u64, u64), op: AllocRequest, outcome: Outcome) -> Call {
        let [begin, end] = [begin, end].map(Duration::from_secs);
        let (host, ops, are_clocks_synced) = (HostId(host), vec![op], true);
        Call { host, key: (host.0, begin.as_secs()), ops, begin, end, are_clocks_synced, outcome }
    }

    fn answered_with(answer: Result<Grant, AllocError>) -> Outcome {
        Outcome::Answers(0, vec![answer])
    }

    fn publish() -> AllocRequest {
        crate::testing::publish(Some(80), "web", "web")
    }

    fn unpublish() -> AllocRequest {
        AllocRequest::Unpublish { protocol: 6, port: 80, service: "web".to_owned() }
    }

    fn port_granted() -> Outcome {
        answered_with(Ok(super::super::port_grant(80)))
    }

    fn port_taken_by(by: u64) -> Outcome {
        let (service, host) = ("web".to_owned(), HostId(by));
        answered_with(Err(AllocError::PortTaken { port: 80, service, host }))
    }

    #[test]
    fn linearizability_checker_rejects_a_port_granted_to_two_hosts_at_once() {
        let grant = call(1, (0, 2), publish(), port_granted());
        assert!(linearize(&[grant.clone(), call(2, (1, 3), publish(), port_taken_by(1))]).is_ok());
        let second_grant = call(2, (4, 5), publish(), port_granted());
        assert!(linearize(&[grant.clone(), second_grant.clone()]).is_err());
        let release_call = |time| call(1, time, unpublish(), answered_with(Ok(Grant::Done)));
        assert!(linearize(&[grant.clone(), second_grant.clone(), release_call((3, 9))]).is_ok());
        // This release starts only after the second grant has ended, so it cannot explain that
        // grant.
        assert!(linearize(&[grant, second_grant, release_call((6, 9))]).is_err());
    }

    #[test]
    fn linearizability_checker_allows_an_unanswered_request_to_be_applied_or_lost() {
        let unanswered_call = |time, op, held| call(1, time, op, Outcome::Review(held));
        let competing_call = |time, outcome| call(2, time, publish(), outcome);
        let held = vec![super::super::port_grant(80)];
        let applied_call = unanswered_call((0, 5), publish(), held);
        assert!(linearize(&[applied_call, competing_call((1, 2), port_taken_by(1))]).is_ok());
        let lost_call = unanswered_call((0, 5), publish(), Vec::new());
        assert!(linearize(&[lost_call, competing_call((1, 2), port_granted())]).is_ok());
        assert!(linearize(&[competing_call((1, 2), port_taken_by(1))]).is_err());
        let earlier_calls = [
            call(1, (0, 1), publish(), port_granted()),
            unanswered_call((2, 5), unpublish(), Vec::new()),
        ];
        let competing_calls = |second| {
            [competing_call((3, 4), port_taken_by(1)), competing_call(second, port_granted())]
        };
        assert!(linearize(&[earlier_calls.clone(), competing_calls((6, 7))].concat()).is_ok());
        // The unanswered release cannot take effect after its host's restart at time 5.
        let late_calls =
            [competing_call((6, 7), port_taken_by(1)), competing_call((8, 9), port_granted())];
        assert!(linearize(&[earlier_calls, late_calls].concat()).is_err());
    }
}
