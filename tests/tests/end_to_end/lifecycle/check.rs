//! Compares what the probes saw during an event with the table of costs.

use tests::prelude::*;

use super::costs::{Cost, Row};
use super::event::{Event, Timeline};
use super::probe::{Probe, Probes, Request};
use super::route::{Class, routes};
use super::site::{Layout, Site};
use super::wiretap::Wiretap;

/// The replies that each probe gets between two events. Its flow is offloaded again by then.
const REPLIES_BETWEEN_EVENTS: usize = 5;
/// How long to wait for a reply while an event is held. An upgrade is abandoned after 18 s.
const HOLD_TIMEOUT: Duration = Duration::from_secs(8);
/// The time after which Linux reports a silent neighbour as unreachable.
const ARP_TIMEOUT: Duration = Duration::from_secs(3);

/// Runs the probes, and collects the violations of the table.
pub(super) struct Observer {
    probes: Probes,
    wiretap: Wiretap,
    /// For each forbidden probe, the number of requests that need no further check.
    checked_requests: Vec<u64>,
    reported_leaks: usize,
    violations: Vec<String>,
}

impl Observer {
    /// Starts the probes, and blocks the forbidden routes once those have shown that they would
    /// pass otherwise.
    pub(super) fn start(site: &mut Site) -> Self {
        let wiretap = Wiretap::start(site);
        let probes = Probes::start(site, &routes(site.layout));
        let to_block = probes.forbidden().filter(|probe| probe.route.class == Class::Blocked);
        let closed =
            wait_for_all(to_block, CONVERGENCE_TIMEOUT, |probe| probe.has_arrivals_after(0));
        assert!(closed.is_empty(), "closed without a rule: {closed:?}\n{}", site.logs());
        site.block();
        let checked_requests = probes.forbidden().map(Probe::sent).collect();
        // The first round ends when all routes work, and the second leaves no request from before
        // that.
        for _ in 0..2 {
            let started = Instant::now();
            let silent = wait_for_replies(&probes, started, CONVERGENCE_TIMEOUT);
            assert!(silent.is_empty(), "no replies: {silent:?}\n{}", site.logs());
            probes.allowed().for_each(|probe| probe.forget_before(started));
        }
        assert_eq!(wiretap.has_seen_clear_overlay(), site.layout != Layout::Alone);
        Self { probes, wiretap, checked_requests, reported_leaks: 0, violations: Vec::new() }
    }

    /// Causes an event and checks its cost. Returns whether all traffic has resumed.
    pub(super) fn observe(&mut self, event: Event, site: &mut Site) -> bool {
        let mut violations = Vec::new();
        let hold = |time| violations.extend(self.hold(Row::of(event, Duration::MAX), time));
        let timeline = event.cause(site, hold);
        let duration = timeline.duration();
        // TCP doubles its retransmission timeout, so it can stay silent for as long again.
        let silent = wait_for_replies(&self.probes, timeline.ready, CONVERGENCE_TIMEOUT + duration);
        violations.extend(silent.iter().map(|probe| format!("{probe}: has not resumed")));
        println!(
            "{event:?}: {duration:.1?}, and {:.1?} until all replies",
            timeline.ready.elapsed()
        );
        violations.extend(self.check_requests(Row::of(event, duration), &timeline));
        violations.extend(self.check_forbidden());
        if !violations.is_empty() {
            violations.push(site.drops());
        }
        violations.iter().for_each(|text| println!("    {text}"));
        self.violations.extend(violations.iter().map(|text| format!("{event:?}: {text}")));
        silent.is_empty()
    }

    pub(super) fn finish(self) -> Vec<String> {
        self.violations
    }

    /// Lets `time` pass, and then waits for a reply to each probe that the event must not affect.
    fn hold(&self, row: &Row, time: Duration) -> Vec<String> {
        thread::sleep(time);
        let since = Instant::now();
        let unaffected = self.probes.allowed().filter(|probe| row.cost(probe) == Cost::Nothing);
        let has_reply = |probe: &Probe| probe.answered_since(since) > 0;
        let stalled = wait_for_all(unaffected, HOLD_TIMEOUT, has_reply);
        stalled.iter().map(|probe| format!("{probe}: no reply during the event")).collect()
    }

    /// Checks and forgets all requests so far.
    fn check_requests(&self, row: &Row, timeline: &Timeline) -> Vec<String> {
        let until = Instant::now();
        let excess = |probe: &Probe| excess_cost(probe, row.cost(probe), timeline, until);
        // A request counts as lost only if it stays without a reply for this long.
        wait_for_all(self.probes.allowed(), TIMEOUT, |probe| {
            !excess(probe).iter().any(|request| request.is_pending())
        });
        let describe = |probe| Some(format!("{probe}: {}", describe(&excess(probe), timeline)?));
        let violations = self.probes.allowed().filter_map(describe).collect();
        self.probes.allowed().for_each(|probe| probe.forget_before(until));
        violations
    }

    /// Reports what has passed a rule or an ACL, or has left unencrypted, since the last call.
    fn check_forbidden(&mut self) -> Vec<String> {
        let mut violations = Vec::new();
        for (probe, checked) in self.probes.forbidden().zip(&mut self.checked_requests) {
            if probe.has_arrivals_after(*checked) {
                violations.push(format!("{probe}: has passed"));
                *checked = probe.sent();
            }
        }
        let leaks = self.wiretap.leaks();
        if std::mem::replace(&mut self.reported_leaks, leaks) < leaks {
            violations.push("a packet of the encrypted network has passed in clear".to_owned());
        }
        violations
    }
}

/// The requests before `until` that have failed or have no reply, although `cost` does not allow
/// that.
fn excess_cost(
    probe: &Probe,
    cost: Cost,
    timeline: &Timeline,
    until: Instant,
) -> Vec<Arc<Request>> {
    // `ready` does not wait for peers, so traffic between hosts only has to resume.
    let resumed = if probe.route.is_between_hosts() { until } else { timeline.ready };
    let is_allowed = |request: &Request| {
        let precedes_exit = timeline.exited.is_some_and(|exited| request.started < exited);
        let may_fail = match cost {
            Cost::Nothing => false,
            // The packets that a process has already read are lost when it exits.
            Cost::Delay => request.is_pending() && precedes_exit,
            Cost::Loss => is_lost(request, timeline),
            Cost::Errors => true,
        };
        may_fail && request.started < resumed
    };
    let mut requests = probe.requests();
    requests.retain(|request| request.started < until && !request.is_answered());
    requests.retain(|request| !is_allowed(request));
    requests
}

/// Whether a request has no reply, or has failed because the client's ARP requests had none.
fn is_lost(request: &Request, timeline: &Timeline) -> bool {
    let is_unreachable = |error: &io::Error| error.kind() == ErrorKind::HostUnreachable;
    request.is_pending()
        || (timeline.duration() >= ARP_TIMEOUT && request.error().is_some_and(is_unreachable))
}

/// Summarises failed requests, with times from the start of the event. `None` if there are none.
fn describe(requests: &[Arc<Request>], timeline: &Timeline) -> Option<String> {
    let seconds = |time: Instant| {
        (time - timeline.began.min(time)).as_secs_f64() - (timeline.began - time).as_secs_f64()
    };
    let first = seconds(requests.first()?.started);
    let last = seconds(requests.last()?.started);
    let outcomes = BTreeSet::from_iter(requests.iter().map(|request| request.failure()));
    Some(format!(
        "{} requests from {first:.2} to {last:.2} s, ready at {:.2} s: {outcomes:?}",
        requests.len(),
        seconds(timeline.ready),
    ))
}

/// Waits until each allowed probe has enough replies to requests since `time`. Returns the others.
fn wait_for_replies(probes: &Probes, time: Instant, timeout: Duration) -> Vec<String> {
    let has_replies = |probe: &Probe| probe.answered_since(time) >= REPLIES_BETWEEN_EVENTS;
    wait_for_all(probes.allowed(), timeout, has_replies)
}

/// Waits until `condition` has held for each probe. Returns the names of those for which it has not
/// by the timeout.
fn wait_for_all<'a>(
    probes: impl Iterator<Item = &'a Probe>,
    timeout: Duration,
    condition: impl Fn(&Probe) -> bool,
) -> Vec<String> {
    let deadline = Instant::now() + timeout;
    let mut remaining = Vec::from_iter(probes);
    loop {
        remaining.retain(|probe| !condition(probe));
        if remaining.is_empty() || Instant::now() > deadline {
            return remaining.iter().map(ToString::to_string).collect();
        }
        thread::sleep(Duration::from_millis(25));
    }
}
