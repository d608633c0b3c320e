//! Clients that record the outcome of every request. They and their servers share one thread, so
//! they cost little.

mod client;
mod server;

use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Mutex, OnceLock};

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tests::prelude::*;
use tokio::sync::oneshot;

use super::route::{Class, Route};
use super::site::{BLOCKED_PORT, Site};

/// The probes of a site. Dropping this stops them.
pub(super) struct Probes {
    all: Arc<[Arc<Probe>]>,
    _stop: oneshot::Sender<()>,
}

/// One kind of request on one route.
pub(super) struct Probe {
    pub(super) route: Route,
    pub(super) kind: Kind,
    /// The index in [`Probes`], which requests carry.
    number: u64,
    netns: Netns,
    /// The requests that [`Probe::forget_before`] has left, oldest first.
    requests: Mutex<Vec<Arc<Request>>>,
    /// The sequence number of the next request.
    sent: AtomicU64,
    /// One more than the highest sequence number that a server has received.
    arrived: AtomicU64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Kind {
    EstablishedTcp,
    /// Datagrams of one socket. None is repeated, so each lost packet shows.
    EstablishedUdp,
    NewTcp,
    /// One datagram from each new socket.
    NewUdp,
    /// One query for this name from each new socket.
    Dns(&'static str),
}

pub(super) struct Request {
    pub(super) started: Instant,
    sequence: u64,
    has_arrived: AtomicBool,
    /// Empty while there is no reply. An error is a reset, a refusal or a wrong reply.
    outcome: OnceLock<io::Result<()>>,
}

impl Probes {
    /// Starts echo servers in all namespaces, and the probes of these routes.
    pub(super) fn start(site: &Site, routes: &[Route]) -> Self {
        raise_file_limit();
        let pairs =
            routes.iter().flat_map(|route| kinds(route).into_iter().map(|kind| (*route, kind)));
        let all: Arc<[_]> = (0..)
            .zip(pairs)
            .map(|(number, (route, kind))| Arc::new(Probe::new(site, number, route, kind)))
            .collect();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        for (number, namespace) in (0..).zip(site.namespaces.values()) {
            for port in [ECHO_PORT, BLOCKED_PORT] {
                let server = server::Server { number, probes: Arc::clone(&all) };
                runtime.spawn(server.clone().serve_tcp(namespace.listen(("::", port))));
                runtime.spawn(server.serve_udp(namespace.bind_udp(("::", port))));
            }
        }
        all.iter().for_each(|probe| _ = runtime.spawn(client::run(Arc::clone(probe))));
        let (stop, stopped) = oneshot::channel();
        thread::spawn(move || runtime.block_on(stopped));
        Self { all, _stop: stop }
    }

    pub(super) fn allowed(&self) -> impl Iterator<Item = &Probe> {
        self.all.iter().map(Arc::as_ref).filter(|probe| !probe.route.is_forbidden())
    }

    pub(super) fn forbidden(&self) -> impl Iterator<Item = &Probe> {
        self.all.iter().map(Arc::as_ref).filter(|probe| probe.route.is_forbidden())
    }
}

impl Probe {
    fn new(site: &Site, number: u64, route: Route, kind: Kind) -> Self {
        Self {
            route,
            kind,
            number,
            netns: site.namespaces[route.client].reopen(),
            requests: Mutex::default(),
            sent: AtomicU64::new(0),
            arrived: AtomicU64::new(0),
        }
    }

    pub(super) fn requests(&self) -> Vec<Arc<Request>> {
        self.requests.lock().unwrap().clone()
    }

    /// The number of requests since `time` that have got their reply.
    pub(super) fn answered_since(&self, time: Instant) -> usize {
        let requests = self.requests.lock().unwrap();
        requests.iter().filter(|request| request.started >= time && request.is_answered()).count()
    }

    pub(super) fn forget_before(&self, time: Instant) {
        self.requests.lock().unwrap().retain(|request| request.started >= time);
    }

    /// The number of requests so far.
    pub(super) fn sent(&self) -> u64 {
        self.sent.load(Ordering::SeqCst)
    }

    /// Whether any request but the first `count` has reached a server, with or without a reply.
    pub(super) fn has_arrivals_after(&self, count: u64) -> bool {
        self.arrived.load(Ordering::SeqCst) > count
    }

    fn start_request(&self) -> Arc<Request> {
        let sequence = self.sent.fetch_add(1, Ordering::SeqCst);
        let (has_arrived, outcome) = Default::default();
        let request = Arc::new(Request { started: Instant::now(), sequence, has_arrived, outcome });
        self.requests.lock().unwrap().push(Arc::clone(&request));
        request
    }

    fn record_arrival(&self, sequence: u64) {
        self.arrived.fetch_max(sequence + 1, Ordering::SeqCst);
        let requests = self.requests.lock().unwrap();
        if let Some(request) = requests.iter().rfind(|request| request.sequence == sequence) {
            request.has_arrived.store(true, Ordering::SeqCst);
        }
    }
}

impl fmt::Display for Probe {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} ({:?})", self.route.name, self.kind)
    }
}

impl Kind {
    pub(super) fn is_established(self) -> bool {
        matches!(self, Self::EstablishedTcp | Self::EstablishedUdp)
    }
}

impl Request {
    pub(super) fn is_answered(&self) -> bool {
        matches!(self.outcome.get(), Some(Ok(())))
    }

    pub(super) fn is_pending(&self) -> bool {
        self.outcome.get().is_none()
    }

    pub(super) fn error(&self) -> Option<&io::Error> {
        self.outcome.get()?.as_ref().err()
    }

    /// What has happened to a request without a reply.
    pub(super) fn failure(&self) -> String {
        let lost = if self.has_arrived.load(Ordering::SeqCst) { "reply" } else { "request" };
        self.error().map_or(format!("{lost} lost"), io::Error::to_string)
    }

    fn finish(&self, outcome: io::Result<()>) {
        // The first outcome counts.
        _ = self.outcome.set(outcome);
    }
}

fn kinds(route: &Route) -> Vec<Kind> {
    match route.class {
        Class::GatewayDns(name) | Class::LoopbackDns(name) => vec![Kind::Dns(name)],
        // A blocked TCP connection would soon retransmit too rarely to find a gap.
        Class::Blocked | Class::Isolated => vec![Kind::EstablishedUdp, Kind::NewTcp, Kind::NewUdp],
        _ => vec![Kind::EstablishedTcp, Kind::EstablishedUdp, Kind::NewTcp, Kind::NewUdp],
    }
}

/// Each pending request has a socket, and a long stop leaves more than the usual 1,024.
fn raise_file_limit() {
    let limit = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit }).unwrap();
}
