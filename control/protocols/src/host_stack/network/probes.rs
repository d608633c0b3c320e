//! Schedules the health checks ([`crate::health`]) of a network's backends, which run through its
//! TCP/IP stack on the host thread.

use std::collections::{BTreeMap, HashMap};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use config::Check;
use dataplane::drops::HANDOFF_FULL;
use dataplane::ids::MacAddr;
use dataplane::time::Nanos;
use ipnet::IpNet;
use pipelines::drops::PUNT_LIMIT;
use pipelines::tables::conntrack::snat::SNAT_PORTS;
use smoltcp::iface::SocketSet;
use smoltcp::time::Instant;

use super::super::Counters;
use super::super::filter::FrameInfo;
use super::super::neighbor_hint::neighbor_hint;
use super::super::phy::{Phy, StackOutput};
use super::probe::Probe;
use super::{IpStack, Network, to_smoltcp_time};
use crate::deadlines::Deadlines;
use crate::health::{
    CheckFailure, CheckPaths, CheckReport, CheckResult, CheckResults, CheckSpec, Failure,
    InitialState, RiseFall, ServiceChecks, Target,
};
use crate::host_stack::quota::{Class, HOST_STACK_LIMIT};

/// The maximum number of concurrent health probes; further probes wait. The same limit applies
/// separately to closing connections.
const MAX_OPEN_PROBES: usize = 128;
/// The least mean time between two checks. With ten replies each, they stay within their quota.
const CHECK_PAUSE: Duration = Duration::from_micros(500);
/// How much unused time a burst of checks may make up for.
const MAX_CATCH_UP: Duration = Duration::from_millis(50);
/// The number of source ports for health checks, taken from the start of [`SNAT_PORTS`]. It is
/// prime, so that with any interval a target sees every port before one repeats.
const SOURCE_PORT_COUNT: u16 = 4_093;
/// A TCP check takes its source port from the time of day, in these steps. A port then repeats only
/// after a backend's TIME-WAIT of 60 s, also if another process has used it.
const SOURCE_PORT_STEP: Duration = Duration::from_millis(20);
/// The time between the first checks of provisional targets.
const FIRST_CHECK_PAUSE: Duration = Duration::from_millis(4);

/// The backends of a service to check. Replaces the service's previous set.
#[derive(Debug)]
pub struct HealthWatch {
    /// The service's name.
    pub service: String,
    /// The backends, each with whether it counts as up until its first check completes.
    pub targets: Vec<(Target, bool)>,
    /// The channel for the results.
    pub(crate) findings: CheckResults,
}

impl HealthWatch {
    pub(in crate::host_stack) fn into_checks(self, paths: &CheckPaths) -> ServiceChecks {
        let to_check = |(target, is_up): (Target, bool)| {
            let path = paths.get(&target.at.ip()).copied();
            let spec = CheckSpec { target, listener: None, path };
            (spec, InitialState { is_up, is_provisional: false })
        };
        let checks = self.targets.into_iter().map(to_check).collect();
        ServiceChecks { service: self.service, checks, results: self.findings }
    }
}

/// The health checks of one network: the backends to check, and the probes in progress.
#[derive(Default)]
pub(in crate::host_stack) struct Probes {
    backends: BTreeMap<u32, CheckedBackend>,
    /// The time of each backend's next check.
    timers: Deadlines<u32>,
    /// The number of checks of each external backend.
    external_targets: HashMap<IpAddr, usize>,
    open_probes: Vec<OpenProbe>,
    /// Whether packets have arrived since the probes were last polled.
    pub(super) has_input: bool,
    /// The number of frames that open probes have expected, and of those above their quota.
    reply_count: u64,
    dropped_replies: u64,
    /// No check starts before this time.
    next_start: Duration,
    results: CheckResults,
    last_backend_id: u32,
    /// When the latest provisional target is first checked.
    last_first_check: Duration,
    source_ports: SourcePorts,
}

/// A backend under health checks, with its state and the last reported result.
struct CheckedBackend {
    service: String,
    spec: CheckSpec,
    state: RiseFall,
    is_provisional: bool,
    last_report: Option<CheckReport>,
}

struct OpenProbe {
    backend_id: u32,
    probe: Probe,
    /// Puts the next hop into the stack's neighbour cache.
    neighbor_hint: Option<Vec<u8>>,
    started_at: Duration,
    load_at_start: PuntLoad,
}

#[derive(Default)]
struct SourcePorts {
    /// The steps of the clock that targets have used, unless those are past.
    tcp_steps: BTreeMap<SocketAddr, u128>,
    /// Each UDP socket needs a port of its own.
    udp_count: u128,
}

/// A snapshot of the network's punt counters.
#[derive(Clone, Copy)]
struct PuntLoad {
    /// Without DNS queries and the replies to checks, which have their own limits.
    received: u64,
    /// The drops by any quota.
    dropped: u64,
    /// The drops of replies to checks, and of frames for the worker.
    own_drops: u64,
}

impl Network {
    /// Takes over the health checks from the `previous` instance of this network, when it is
    /// reconfigured.
    pub(in crate::host_stack) fn inherit_from(&mut self, previous: Self) {
        self.unique_id = previous.unique_id;
        // Discard the open probes, because their sockets belonged to the previous TCP/IP stack.
        self.probes = Probes { open_probes: Vec::new(), ..previous.probes };
    }

    /// Ends the open probes without a result, before their TCP/IP stack goes.
    pub(in crate::host_stack) fn abort_health_checks(
        &mut self,
        output: &mut StackOutput,
        now: Nanos,
    ) {
        let open_probes = std::mem::take(&mut self.probes.open_probes);
        if let Some(ip_stack) = &mut self.ip_stack {
            let mut phy = output.phy(self.port, &self.config, &self.counters);
            ip_stack.send_and_remove(&open_probes, &mut phy, to_smoltcp_time(now));
        }
    }

    /// Starts due checks and collects results. Returns whether there was any work.
    pub(super) fn run_health_checks(&mut self, output: &mut StackOutput, now: Nanos) -> bool {
        let time = Duration::from(now);
        let instant = to_smoltcp_time(now);
        if !self.probes.is_due(time) {
            return false;
        }
        let time_of_day = if output.has_random_seeds { base::clock::since_epoch() } else { time };
        let probes = &mut self.probes;
        let load = PuntLoad::from_counters(&self.counters, probes);
        let due_backends = probes.take_due_backends(time, &self.config.addresses);
        let ip_stack = self.ip_stack.get_or_insert_with(|| {
            let mut phy = output.phy(self.port, &self.config, &self.counters);
            IpStack::new(&self.config, &mut phy, instant)
        });
        for (backend_id, local) in due_backends {
            let Some(CheckedBackend { spec, .. }) = probes.backends.get(&backend_id) else {
                continue;
            };
            let neighbor_hint = next_hop_hint(spec, (self.config.mac, local));
            if let Some(hint) = &neighbor_hint {
                let mut phy = output.phy(self.port, &self.config, &self.counters);
                ip_stack.deliver(hint, &mut phy, instant);
            }
            let source = (local, probes.source_ports.take(&spec.target, time_of_day)).into();
            let probe = Probe::start(spec, source, ip_stack, time);
            probes.open_probes.push(OpenProbe {
                backend_id,
                probe,
                neighbor_hint,
                started_at: time,
                load_at_start: load,
            });
        }
        let finished = probes.poll(&mut ip_stack.sockets, time, load);
        let mut phy = output.phy(self.port, &self.config, &self.counters);
        ip_stack.send_and_remove(&finished, &mut phy, instant);
        true
    }
}

impl IpStack {
    /// Sends the output of all sockets, with resets for the `finished` probes whose connections are
    /// still open, and removes the sockets of those probes.
    fn send_and_remove<'a>(&mut self, finished: &'a [OpenProbe], phy: &mut Phy<'a>, now: Instant) {
        for OpenProbe { probe, neighbor_hint, .. } in finished {
            if probe.abort(&mut self.sockets)
                && let Some(hint) = neighbor_hint
            {
                self.deliver(hint, phy, now);
            }
        }
        self.send(phy, now);
        finished.iter().for_each(|open| open.probe.remove_sockets(&mut self.sockets));
    }
}

/// `None` for a UDP endpoint, which need not reply, and so must at least answer ARP or ND.
fn next_hop_hint(
    CheckSpec { target, path, .. }: &CheckSpec,
    gateway: (MacAddr, IpAddr),
) -> Option<Vec<u8>> {
    let endpoint = (target.rule.check != Check::Udp).then_some(target.at.ip());
    let next_hop = path.map(|path| path.next_hop).or(endpoint)?;
    neighbor_hint((target.mac, next_hop), gateway)
}

impl Probes {
    pub(in crate::host_stack) fn set_checks(&mut self, checks: ServiceChecks, now: Duration) {
        let ServiceChecks { service, mut checks, results } = checks;
        self.results = results;
        // A check that goes on unchanged leaves the list.
        let is_unlisted = |_: &u32, backend: &mut CheckedBackend| {
            let position = || checks.iter().position(|(spec, _)| *spec == backend.spec);
            backend.service == service && position().map(|index| checks.remove(index)).is_none()
        };
        for (id, backend) in self.backends.extract_if(.., is_unlisted) {
            self.timers.set(id, None);
            let address = backend.spec.path.map(|_| backend.spec.target.at.ip());
            if let Some((address, count @ 2..)) =
                address.and_then(|it| self.external_targets.remove_entry(&it))
            {
                self.external_targets.insert(address, count - 1);
            }
        }
        for (spec, InitialState { is_up, is_provisional }) in checks {
            self.last_backend_id = self.last_backend_id.wrapping_add(1);
            // Golden-ratio hashing spreads the checks evenly over the interval (Knuth, TAOCP 3,
            // 6.4).
            let seed = self.last_backend_id.wrapping_mul(0x9e37_79b9);
            let mut state = RiseFall::new(&spec.target.rule, is_up, seed, now);
            if is_provisional {
                self.last_first_check = now.max(self.last_first_check + FIRST_CHECK_PAUSE);
                state.reschedule(state.due().min(self.last_first_check));
            }
            self.timers.set(self.last_backend_id, Some(state.due()));
            if spec.path.is_some() {
                *self.external_targets.entry(spec.target.at.ip()).or_default() += 1;
            }
            let service = service.clone();
            let backend =
                CheckedBackend { service, spec, state, is_provisional, last_report: None };
            self.backends.insert(self.last_backend_id, backend);
        }
    }

    /// Whether an external backend with this address is checked.
    pub(super) fn is_external_target(&self, address: IpAddr) -> bool {
        self.external_targets.contains_key(&address)
    }

    /// Whether a frame is the reply to an open probe.
    pub(super) fn expects(&self, frame: &FrameInfo<'_>) -> bool {
        frame.class != Class::DnsQuery
            && self.open_probes.iter().any(|open| open.probe.expects(frame))
    }

    pub(super) fn count_reply(&mut self, is_admitted: bool) {
        self.reply_count += 1;
        self.dropped_replies += u64::from(!is_admitted);
    }

    pub(super) fn next_deadline(&self) -> Option<Duration> {
        let next_check = self.timers.earliest().filter(|_| self.free_slots() > 0);
        let next_check = next_check.map(|due| due.max(self.next_start));
        self.open_probes.iter().map(|open| open.probe.deadline).chain(next_check).min()
    }

    fn is_due(&self, now: Duration) -> bool {
        (self.has_input && !self.open_probes.is_empty())
            || self.next_deadline().is_some_and(|due| due <= now)
    }

    fn free_slots(&self) -> usize {
        MAX_OPEN_PROBES
            .saturating_sub(self.open_probes.iter().filter(|open| !open.probe.has_result).count())
    }

    /// Dequeues the backends whose check is due, each with the source address of its probe.
    fn take_due_backends(&mut self, now: Duration, local: &[IpNet]) -> Vec<(u32, IpAddr)> {
        let mut due_backends = Vec::new();
        let free_slots = self.free_slots();
        while due_backends.len() < free_slots
            && self.next_start <= now
            && let Some(number) = self.timers.pop_expired(now)
        {
            let Some(backend) = self.backends.get_mut(&number) else { continue };
            self.next_start = self.next_start.max(now.saturating_sub(MAX_CATCH_UP)) + CHECK_PAUSE;
            backend.state.ask(now);
            self.timers.set(number, Some(backend.state.due()));
            let address = backend.spec.target.at.ip();
            let gateway_ip = local.iter().find(|net| net.contains(&address)).map(IpNet::addr);
            let source = backend.spec.path.map(|path| path.source).or(gateway_ip);
            due_backends.extend(source.map(|source| (number, source)));
        }
        due_backends
    }

    /// Collects the results of open probes, and takes out the finished ones.
    fn poll(
        &mut self,
        sockets: &mut SocketSet<'static>,
        now: Duration,
        load: PuntLoad,
    ) -> Vec<OpenProbe> {
        self.has_input = false;
        let mut closing_count = 0;
        let is_finished = |open: &mut OpenProbe| {
            let OpenProbe { backend_id, probe, started_at, load_at_start, .. } = open;
            if let Some(backend) = self.backends.get_mut(backend_id).filter(|_| !probe.has_result) {
                let Some(outcome) = probe.poll(&backend.spec, sockets, now) else { return false };
                let is_inconclusive = outcome.is_err()
                    && now >= probe.deadline
                    && load.may_have_dropped_reply(
                        &backend.spec,
                        *load_at_start,
                        now - *started_at,
                    );
                if !is_inconclusive {
                    backend.record_outcome(outcome, &self.results);
                }
                probe.close(sockets, now);
            }
            let is_open = probe.is_closing(sockets)
                && now < probe.deadline
                && closing_count < MAX_OPEN_PROBES;
            closing_count += usize::from(is_open);
            !is_open
        };
        self.open_probes.extract_if(.., is_finished).collect()
    }
}

impl SourcePorts {
    fn take(&mut self, target: &Target, time_of_day: Duration) -> u16 {
        let number = if target.rule.check == Check::Udp {
            self.udp_count += 1;
            self.udp_count
        } else {
            let step = time_of_day.as_millis() / SOURCE_PORT_STEP.as_millis();
            self.tcp_steps.retain(|_, used| *used >= step);
            *self.tcp_steps.entry(target.at).and_modify(|used| *used += 1).or_insert(step)
        };
        let offset = u16::try_from(number % u128::from(SOURCE_PORT_COUNT)).unwrap_or_default();
        SNAT_PORTS.start() + offset
    }
}

impl CheckedBackend {
    /// Records a check's outcome, and reports the result if it has changed.
    fn record_outcome(&mut self, outcome: Result<(), Failure>, results: &CheckResults) {
        let (ailment, detail) = outcome.err().unzip();
        // A missing answer may be due to a link that has only just come up.
        if ailment != Some(CheckFailure::Silent) && std::mem::take(&mut self.is_provisional) {
            self.state.set_up(ailment.is_none());
        }
        self.state.hear(ailment.is_none());
        let result = CheckResult { is_up: self.state.is_up(), ailment };
        let report = CheckReport { result, detail: detail.flatten() };
        if self.last_report.as_ref() != Some(&report) {
            let key = (self.service.clone(), self.spec.target.backend.clone(), self.spec.listener);
            results.report(key, report.clone());
            self.last_report = Some(report);
        }
    }
}

impl PuntLoad {
    fn from_counters(counters: &Counters, probes: &Probes) -> Self {
        let separate = counters.questions.read() + probes.reply_count;
        Self {
            received: counters.received.read().saturating_sub(separate),
            dropped: counters.drops.of(PUNT_LIMIT).read(),
            own_drops: counters.drops.of(HANDOFF_FULL).read() + probes.dropped_replies,
        }
    }

    /// Whether a packet of a check may have been dropped since `earlier_load`. An endpoint's replies
    /// share its limit with its other packets. Those of an external backend share none with the rest
    /// of its LAN, whose floods therefore hide no failure.
    fn may_have_dropped_reply(
        self,
        spec: &CheckSpec,
        earlier_load: Self,
        elapsed: Duration,
    ) -> bool {
        // Nine tenths of the workers' punt limit.
        let max_punts = u128::from(HOST_STACK_LIMIT) * elapsed.as_millis() * 9 / 10_000;
        let received = self.received.saturating_sub(earlier_load.received);
        self.own_drops > earlier_load.own_drops
            || spec.path.is_none() && self.dropped > earlier_load.dropped
            || u128::from(received) > max_punts
    }
}
