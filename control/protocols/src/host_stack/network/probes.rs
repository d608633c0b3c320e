//! Runs TCP, UDP and HTTP health checks ([`crate::health`]) against service backends, through the
//! network's TCP/IP stack on the host thread.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use config::Check;
use dataplane::time::Nanos;
use ipnet::IpNet;
use pipelines::drops::PUNT_LIMIT;
use pipelines::tables::conntrack::snat::SNAT_PORTS;
use smoltcp::iface::{SocketHandle, SocketSet};
use smoltcp::socket::{icmp, tcp, udp};
use smoltcp::wire::{IpAddress, IpListenEndpoint};

use super::super::Counters;
use super::super::neighbor_hint::neighbor_hint;
use super::super::phy::StackOutput;
use super::{IpStack, Network, to_smoltcp_time};
use crate::deadlines::Deadlines;
use crate::health::{
    CheckFailure, CheckPath, CheckPaths, CheckResult, CheckResults, RiseFall, Target,
};
use crate::host_stack::quota::HOST_STACK_LIMIT;

/// The maximum number of concurrent health probes; further probes wait. The same limit applies
/// separately to closing connections.
const MAX_OPEN_PROBES: usize = 128;
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// The number of source ports for health checks, taken from the start of [`SNAT_PORTS`]. A backend
/// may still have state for an earlier connection, so the count is prime: with any number of
/// backends, each then sees every port before one repeats.
const SOURCE_PORT_COUNT: u16 = 4_093;
/// The bytes of an HTTP response that are read: `HTTP/1.1 200`.
const STATUS_LINE_LEN: usize = 12;

/// The backends of a service to check. Replaces the service's previous set.
#[derive(Debug)]
pub struct HealthWatch {
    /// The service's name.
    pub service: String,
    /// The backends, each with whether it counts as up until its first check completes.
    pub targets: Vec<(Target, bool)>,
    /// The channel for the results.
    pub findings: CheckResults,
}

/// The health checks of one network: the backends to check, and the probes in progress.
#[derive(Default)]
pub(in crate::host_stack) struct Probes {
    backends: BTreeMap<u32, CheckedBackend>,
    /// The time of each backend's next check.
    timers: Deadlines<u32>,
    /// The paths to external backends, by service.
    paths: BTreeMap<String, CheckPaths>,
    open_probes: Vec<Probe>,
    /// Whether packets have arrived since the probes were last polled.
    pub(super) has_input: bool,
    results: CheckResults,
    last_backend_id: u32,
    /// The last probe's source port, as an offset from the start of [`SNAT_PORTS`].
    source_port_offset: u16,
}

/// A backend under health checks, with its state and the last reported result.
struct CheckedBackend {
    service: String,
    target: Target,
    state: RiseFall,
    last_report: Option<CheckResult>,
}

struct Probe {
    backend_id: u32,
    socket: SocketHandle,
    /// For a UDP check, the socket that receives ICMP port unreachable.
    icmp_errors: Option<SocketHandle>,
    started_at: Duration,
    deadline: Duration,
    has_sent_request: bool,
    /// Whether the result is known, and only the connection remains to be closed.
    has_result: bool,
    load_at_start: PuntLoad,
}

/// A snapshot of the network's punt counters.
#[derive(Clone, Copy)]
struct PuntLoad {
    received: u64,
    dropped: u64,
}

impl Network {
    /// Takes over the health checks from the `previous` instance of this network, when it is
    /// reconfigured.
    pub(in crate::host_stack) fn inherit_from(&mut self, previous: Self) {
        self.unique_id = previous.unique_id;
        // Discard the open probes, because their sockets belonged to the previous TCP/IP stack.
        self.probes = Probes { open_probes: Vec::new(), ..previous.probes };
    }

    /// Starts due checks and collects results. Returns whether there was any work.
    pub(super) fn run_health_checks(&mut self, output: &mut StackOutput, now: Nanos) -> bool {
        let time = Duration::from(now);
        let instant = to_smoltcp_time(now);
        if !self.probes.is_due(time) {
            return false;
        }
        let probes = &mut self.probes;
        let load = PuntLoad::from_counters(&self.counters);
        let due_backends = probes.take_due_backends(time, &self.config.addresses);
        let build_neighbor_hint = |(backend, local): &(u32, IpAddr)| {
            let backend = probes.backends.get(backend)?;
            let target = &backend.target;
            if let Some(path) = probes.path_to(backend) {
                return neighbor_hint((target.mac, path.next_hop), (self.config.mac, *local));
            }
            // A UDP backend need not reply, so it must at least answer ARP or ND: do not prime the
            // neighbour cache for it.
            let mac = (target.rule.check != Check::Udp).then_some(target.mac);
            neighbor_hint((mac?, target.at.ip()), (self.config.mac, *local))
        };
        let hints: Vec<_> = due_backends.iter().filter_map(build_neighbor_hint).collect();
        let mut phy = output.phy(self.port, &self.config, &self.counters);
        let ip_stack =
            self.ip_stack.get_or_insert_with(|| IpStack::new(&self.config, &mut phy, instant));
        for hint in &hints {
            ip_stack.deliver(hint, &mut phy, instant);
        }
        for backend in due_backends {
            probes.start_probe(backend, ip_stack, time, load);
        }
        probes.poll(&mut ip_stack.sockets, time, load);
        ip_stack.send(&mut phy, instant);
        true
    }
}

impl Probes {
    pub(in crate::host_stack) fn set_checks(
        &mut self,
        watch: HealthWatch,
        paths: CheckPaths,
        now: Duration,
    ) {
        let HealthWatch { service, targets, findings: results } = watch;
        self.results = results;
        self.paths.insert(service.clone(), paths);
        self.paths.retain(|_, paths| !paths.is_empty());
        let is_unlisted = |_: &u32, backend: &mut CheckedBackend| {
            backend.service == service
                && targets.iter().all(|(target, _)| *target != backend.target)
        };
        for (id, _) in self.backends.extract_if(.., is_unlisted) {
            self.timers.set(id, None);
        }
        let backends = self.backends.values().filter(|backend| backend.service == service);
        let old_targets: Vec<Target> = backends.map(|backend| backend.target.clone()).collect();
        for (target, is_up) in
            targets.into_iter().filter(|(target, _)| !old_targets.contains(target))
        {
            self.last_backend_id = self.last_backend_id.wrapping_add(1);
            // Golden-ratio hashing spreads the checks evenly over the interval (Knuth, TAOCP 3,
            // 6.4).
            let seed = self.last_backend_id.wrapping_mul(0x9e37_79b9);
            let state = RiseFall::new(&target.rule, is_up, seed, now);
            self.timers.set(self.last_backend_id, Some(state.due()));
            let backend =
                CheckedBackend { service: service.clone(), target, state, last_report: None };
            self.backends.insert(self.last_backend_id, backend);
        }
    }

    /// Whether an external backend with this address is checked.
    pub(super) fn is_external_target(&self, address: IpAddr) -> bool {
        self.paths.values().any(|paths| paths.contains_key(&address))
    }

    fn path_to(&self, backend: &CheckedBackend) -> Option<CheckPath> {
        self.paths.get(&backend.service)?.get(&backend.target.at.ip()).copied()
    }

    pub(super) fn next_deadline(&self) -> Option<Duration> {
        let next_check = self.timers.earliest().filter(|_| self.free_slots() > 0);
        self.open_probes.iter().map(|probe| probe.deadline).chain(next_check).min()
    }

    fn is_due(&self, now: Duration) -> bool {
        (self.has_input && !self.open_probes.is_empty())
            || self.next_deadline().is_some_and(|due| due <= now)
    }

    fn free_slots(&self) -> usize {
        MAX_OPEN_PROBES
            .saturating_sub(self.open_probes.iter().filter(|probe| !probe.has_result).count())
    }

    /// Dequeues the backends whose check is due, each with the source address of its probe.
    fn take_due_backends(&mut self, now: Duration, local: &[IpNet]) -> Vec<(u32, IpAddr)> {
        let mut due_backends = Vec::new();
        let free_slots = self.free_slots();
        while due_backends.len() < free_slots
            && let Some(number) = self.timers.pop_expired(now)
        {
            let Some(backend) = self.backends.get_mut(&number) else { continue };
            backend.state.ask(now);
            self.timers.set(number, Some(backend.state.due()));
            let address = backend.target.at.ip();
            let gateway_ip = local.iter().find(|net| net.contains(&address)).map(IpNet::addr);
            let path = self.backends.get(&number).and_then(|backend| self.path_to(backend));
            let source = path.map(|path| path.source).or(gateway_ip);
            due_backends.extend(source.map(|source| (number, source)));
        }
        due_backends
    }

    fn start_probe(
        &mut self,
        backend: (u32, IpAddr),
        stack: &mut IpStack,
        now: Duration,
        load_at_start: PuntLoad,
    ) {
        let (number, local) = backend;
        let IpStack { interface, sockets, .. } = stack;
        // Source ports are used round-robin. By the time a port is reused, its previous probe has
        // ended.
        self.source_port_offset = (self.source_port_offset + 1) % SOURCE_PORT_COUNT;
        let port = SNAT_PORTS.start() + self.source_port_offset;
        let Some(backend @ CheckedBackend { target, .. }) = self.backends.get(&number) else {
            return;
        };
        if let Some(path) = self.path_to(backend).filter(|path| path.next_hop != target.at.ip()) {
            // A network has one router of each IP version, for which the table has room.
            let _ = match path.next_hop {
                IpAddr::V4(router) => interface.routes_mut().add_default_ipv4_route(router),
                IpAddr::V6(router) => interface.routes_mut().add_default_ipv6_route(router),
            };
        }
        let to = (IpAddress::from(target.at.ip()), target.at.port());
        let from = IpListenEndpoint { addr: Some(local.into()), port };
        let (socket, icmp_errors) = if target.rule.check == Check::Udp {
            let (socket, icmp_errors) = udp_probe_sockets(from, to);
            (sockets.add(socket), Some(sockets.add(icmp_errors)))
        } else {
            let new_buffer = |bytes| tcp::SocketBuffer::new(vec![0; bytes]);
            let mut socket = tcp::Socket::new(new_buffer(512), new_buffer(2048));
            // This cannot fail: the target is a unicast address, and the source port is unused.
            let result = socket.connect(interface.context(), to, from);
            debug_assert!(result.is_ok(), "{result:?}");
            (sockets.add(socket), None)
        };
        let deadline = now.saturating_add(target.rule.timeout.duration());
        self.open_probes.push(Probe {
            backend_id: number,
            socket,
            icmp_errors,
            started_at: now,
            deadline,
            has_sent_request: false,
            has_result: false,
            load_at_start,
        });
    }

    /// Collects the results of open probes, and removes finished ones.
    fn poll(&mut self, sockets: &mut SocketSet<'static>, now: Duration, load: PuntLoad) {
        self.has_input = false;
        let mut probes = std::mem::take(&mut self.open_probes);
        let mut closing_count = 0;
        probes.retain_mut(|probe| {
            let backend = self.backends.get_mut(&probe.backend_id);
            let check = backend.as_ref().map(|backend| backend.target.rule.check.clone());
            if let Some(check) = check.filter(|_| !probe.has_result) {
                let Some(outcome) = probe.outcome(&check, sockets, now) else { return true };
                let is_inconclusive = outcome == Err(CheckFailure::Silent)
                    && load.may_have_dropped_reply(probe.load_at_start, now - probe.started_at);
                if let Some(backend) = backend.filter(|_| !is_inconclusive) {
                    backend.record_outcome(outcome, &self.results);
                }
                probe.close(sockets, now);
            }
            let is_open = probe.is_closing(sockets)
                && now < probe.deadline
                && closing_count < MAX_OPEN_PROBES;
            closing_count += usize::from(is_open);
            if !is_open {
                sockets.remove(probe.socket);
                probe.icmp_errors.map(|socket| sockets.remove(socket));
            }
            is_open
        });
        self.open_probes = probes;
    }
}

impl CheckedBackend {
    /// Records a check's outcome, and reports the result if it has changed.
    fn record_outcome(&mut self, outcome: Result<(), CheckFailure>, results: &CheckResults) {
        self.state.hear(outcome.is_ok());
        let result = CheckResult { is_up: self.state.is_up(), ailment: outcome.err() };
        if self.last_report.as_ref() != Some(&result) {
            results.tell(&self.service, &self.target.backend, result.clone());
            self.last_report = Some(result);
        }
    }
}

impl Probe {
    fn outcome(
        &mut self,
        check: &Check,
        sockets: &mut SocketSet<'static>,
        now: Duration,
    ) -> Option<Result<(), CheckFailure>> {
        let has_timed_out = now >= self.deadline;
        if *check == Check::Udp {
            let is_refused = |socket| sockets.get::<icmp::Socket<'_>>(socket).can_recv();
            if self.icmp_errors.is_some_and(is_refused) {
                return Some(Err(CheckFailure::Refused));
            }
            let socket = sockets.get::<udp::Socket<'_>>(self.socket);
            // Few UDP services reply to an empty datagram, so a timeout counts as success, unless
            // address resolution failed and the datagram was never sent.
            let timeout_result =
                if socket.send_queue() == 0 { Ok(()) } else { Err(CheckFailure::Silent) };
            return socket.can_recv().then_some(Ok(())).or(has_timed_out.then_some(timeout_result));
        }
        let socket = sockets.get_mut::<tcp::Socket<'_>>(self.socket);
        let timeout_result = has_timed_out.then_some(Err(CheckFailure::Silent));
        match (socket.state(), check) {
            (tcp::State::SynSent, _) => timeout_result,
            (tcp::State::Closed, _) if !self.has_sent_request => Some(Err(CheckFailure::Refused)),
            (_, Check::Http(path)) => self.poll_http(socket, path).or(timeout_result),
            _ => Some(Ok(())),
        }
    }

    /// Sends the request once connected, and reads the response's status (RFC 9112, 4).
    fn poll_http(
        &mut self,
        socket: &mut tcp::Socket<'_>,
        path: &str,
    ) -> Option<Result<(), CheckFailure>> {
        if !self.has_sent_request && socket.can_send() {
            let backend_addr = socket.remote_endpoint()?;
            let request =
                format!("GET {path} HTTP/1.1\r\nHost: {backend_addr}\r\nConnection: close\r\n\r\n");
            self.has_sent_request = socket.send_slice(request.as_bytes()).is_ok();
        }
        let mut line = [0; STATUS_LINE_LEN];
        let length = socket.peek_slice(&mut line).unwrap_or_default();
        if length < STATUS_LINE_LEN {
            return (self.has_sent_request && !socket.may_recv())
                .then_some(Err(CheckFailure::Closed));
        }
        let status_line =
            std::str::from_utf8(&line).ok().filter(|line| line.starts_with("HTTP/1."));
        let status = status_line.and_then(|line| line.get(9..)?.parse().ok());
        Some(match status {
            Some(200..=399) => Ok(()),
            Some(status) => Err(CheckFailure::Status(status)),
            None => Err(CheckFailure::Strange),
        })
    }

    fn close(&mut self, sockets: &mut SocketSet<'static>, now: Duration) {
        self.has_result = true;
        self.deadline = now.saturating_add(CLOSE_TIMEOUT);
        if self.icmp_errors.is_none() {
            sockets.get_mut::<tcp::Socket<'_>>(self.socket).close();
        }
    }

    fn is_closing(&self, sockets: &SocketSet<'static>) -> bool {
        self.has_result
            && self.icmp_errors.is_none()
            && sockets.get::<tcp::Socket<'_>>(self.socket).is_active()
    }
}

impl PuntLoad {
    fn from_counters(counters: &Counters) -> Self {
        let dropped = counters.drops.of(PUNT_LIMIT).read();
        // Leave out DNS queries, which have a separate rate limit.
        let received = counters.received.read().saturating_sub(counters.questions.read());
        Self { received, dropped }
    }

    /// Whether enough packets were punted since `earlier_load` that the rate limits may have
    /// dropped a probe's reply.
    fn may_have_dropped_reply(self, earlier_load: Self, elapsed: Duration) -> bool {
        // Nine tenths of the workers' punt limit.
        let max_punts = u128::from(HOST_STACK_LIMIT) * elapsed.as_millis() * 9 / 10_000;
        let received = self.received.saturating_sub(earlier_load.received);
        self.dropped > earlier_load.dropped || u128::from(received) > max_punts
    }
}

/// A UDP socket with an empty datagram queued for `to`, and an ICMP socket for its errors.
fn udp_probe_sockets(
    from: IpListenEndpoint,
    to: (IpAddress, u16),
) -> (udp::Socket<'static>, icmp::Socket<'static>) {
    let udp_buffer =
        |bytes| udp::PacketBuffer::new(vec![udp::PacketMetadata::EMPTY; 1], vec![0; bytes]);
    let mut socket = udp::Socket::new(udp_buffer(2048), udp_buffer(64));
    let is_queued = socket.bind(from).is_ok() && socket.send_slice(&[], to).is_ok();
    debug_assert!(is_queued, "a new socket accepts the datagram");
    let icmp_buffer =
        |bytes| icmp::PacketBuffer::new(vec![icmp::PacketMetadata::EMPTY; 1], vec![0; bytes]);
    let mut icmp_errors = icmp::Socket::new(icmp_buffer(1280), icmp_buffer(1));
    let result = icmp_errors.bind(icmp::Endpoint::Udp(from));
    debug_assert!(result.is_ok(), "{result:?}");
    (socket, icmp_errors)
}
