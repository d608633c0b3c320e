//! Runs TCP, UDP and HTTP health checks ([`crate::health`]) against service backends, through the
//! network's TCP/IP stack on the host thread.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use config::Check;
use dataplane::time::Nanos;
use ipnet::IpNet;
use pipelines::drops::PUNT_LIMIT;
use pipelines::tables::conntrack::snat::SNAT_PORTS;
use smoltcp::iface::{Interface, SocketHandle, SocketSet};
use smoltcp::socket::{icmp, tcp, udp};
use smoltcp::wire::{EthernetAddress, IpAddress, IpListenEndpoint};

use super::super::Counters;
use super::super::neighbor_hint::NeighborHint;
use super::super::phy::StackOutput;
use super::{IpStack, Network, moment};
use crate::health::{CheckFailure, CheckResult, CheckResults, RiseFall, Target};
use crate::host_stack::quota::HOST_STACK_LIMIT;

/// Limit on concurrent probes, and separately on connections that are closing. Further probes wait.
const MAX_OPEN_PROBES: usize = 128;
/// Time that a backend has to close the connection after its response.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Number of probe source ports, taken from the start of [`SNAT_PORTS`]. It is prime, so that a backend
/// sees every port before one repeats, however many backends are probed in turn: it may still have
/// state for the earlier connection.
const SOURCE_PORT_COUNT: u16 = 4_093;
/// Bytes of an answer that are of interest: `HTTP/1.1 200`.
const STATUS_LINE: usize = 12;

/// The backends of a service to check. Replaces the service's previous set.
#[derive(Debug)]
pub struct HealthWatch {
    /// The service's name.
    pub service: String,
    /// Its backends, each with whether it counts as up until it has been asked.
    pub targets: Vec<(Target, bool)>,
    /// Where it is told what was found.
    pub findings: CheckResults,
}

/// The backends that are asked in a network, and the questions that are open.
#[derive(Default)]
pub(super) struct Probes {
    patients: BTreeMap<u32, CheckedBackend>,
    /// When each is to be asked next.
    agenda: BTreeSet<(Duration, u32)>,
    open: Vec<Probe>,
    /// Whether packets have come since answers were looked for.
    pub(super) is_called: bool,
    findings: CheckResults,
    /// The number of the last one that came.
    last: u32,
    /// Which port the last question came from.
    port: u16,
}

/// A backend under health checks, with its state and the last reported result.
struct CheckedBackend {
    service: String,
    target: Target,
    pulse: RiseFall,
    told: Option<CheckResult>,
}

/// An open question.
struct Probe {
    patient: u32,
    socket: SocketHandle,
    /// What hears that a datagram was refused.
    refusals: Option<SocketHandle>,
    since: Duration,
    until: Duration,
    /// Whether a request was sent.
    has_asked: bool,
    /// Whether the answer is known: only the connection is still to end.
    is_over: bool,
    load: Load,
}

/// What has come to the host stack in a network so far.
#[derive(Clone, Copy)]
struct Load {
    received: u64,
    refused: u64,
}

impl Network {
    /// Asks these backends of a service from now on, and no others of it.
    pub(in crate::host_stack) fn watch(&mut self, watch: HealthWatch, now: Nanos) {
        self.probes.watch(watch, now.into());
    }

    /// Goes on with what another one of the same port has asked.
    pub(in crate::host_stack) fn succeed(&mut self, before: Self) {
        self.number = before.number;
        // Its sockets are gone with it.
        self.probes = Probes { open: Vec::new(), ..before.probes };
    }

    /// Asks whoever is due, and takes answers up. Answers whether there was anything to do.
    pub(super) fn examine(&mut self, way: &mut StackOutput, now: Nanos) -> bool {
        let (time, moment) = (Duration::from(now), moment(now));
        if !self.probes.is_due(time) {
            return false;
        }
        let mut probes = std::mem::take(&mut self.probes);
        let load = Load::of(&self.counters);
        let site = (self.site.mac, self.site.addresses.clone());
        let due: Vec<(u32, IpAddr)> = probes.next(time, &site.1);
        let introductions: Vec<_> = due
            .iter()
            .filter_map(|(patient, own)| {
                let target = &probes.patients.get(patient)?.target;
                // Who takes datagrams says nothing: so it must at least answer for its address.
                let mac =
                    (target.rule.check != Check::Udp).then_some(EthernetAddress(target.mac.0));
                NeighborHint::new((mac?, target.at.ip()), (site.0, *own))
            })
            .collect();
        let (mut live, mut phy) = self.open(way, moment);
        for introduction in &introductions {
            live.deliver(introduction.frame(), &mut phy, moment);
        }
        let IpStack { interface, sockets, .. } = &mut *live;
        for (patient, own) in due {
            probes.ask(patient, own, (interface, sockets), (time, load));
        }
        probes.look(sockets, time, load);
        live.send(&mut phy, moment);
        self.live = Some(live);
        self.probes = probes;
        true
    }
}

impl Probes {
    fn watch(&mut self, HealthWatch { service, targets, findings }: HealthWatch, now: Duration) {
        self.findings = findings;
        let is_kept = |patient: &CheckedBackend| {
            patient.service != service
                || targets.iter().any(|(target, _)| *target == patient.target)
        };
        self.patients.retain(|_, patient| is_kept(patient));
        self.agenda.retain(|(_, number)| self.patients.contains_key(number));
        let own = self.patients.values().filter(|patient| patient.service == service);
        let known: Vec<Target> = own.map(|patient| patient.target.clone()).collect();
        for (target, is_up) in targets.into_iter().filter(|(target, _)| !known.contains(target)) {
            self.last = self.last.wrapping_add(1);
            // The golden ratio puts each next one where there is most room (Knuth, TAOCP 3, 6.4).
            let seed = self.last.wrapping_mul(0x9e37_79b9);
            let pulse = RiseFall::new(&target.rule, is_up, seed, now);
            self.agenda.insert((pulse.due(), self.last));
            let patient = CheckedBackend { service: service.clone(), target, pulse, told: None };
            self.patients.insert(self.last, patient);
        }
    }

    /// When there is something to do, whatever comes until then.
    pub(super) fn due(&self) -> Option<Duration> {
        let next = self.agenda.first().filter(|_| self.room() > 0).map(|(due, _)| *due);
        self.open.iter().map(|probe| probe.until).chain(next).min()
    }

    fn is_due(&self, now: Duration) -> bool {
        (self.is_called && !self.open.is_empty()) || self.due().is_some_and(|due| due <= now)
    }

    /// How many more can be asked now.
    fn room(&self) -> usize {
        MAX_OPEN_PROBES.saturating_sub(self.open.iter().filter(|probe| !probe.is_over).count())
    }

    /// Takes out who is to be asked now, each with heddle's own address there.
    fn next(&mut self, now: Duration, own: &[IpNet]) -> Vec<(u32, IpAddr)> {
        let (mut next, room) = (Vec::new(), self.room());
        while next.len() < room
            && let Some(&(due, number)) = self.agenda.first()
            && due <= now
        {
            self.agenda.pop_first();
            let Some(patient) = self.patients.get_mut(&number) else { continue };
            patient.pulse.ask(now);
            self.agenda.insert((patient.pulse.due(), number));
            let address = patient.target.at.ip();
            let own = own.iter().find(|net| net.contains(&address)).map(IpNet::addr);
            next.extend(own.map(|own| (number, own)));
        }
        next
    }

    fn ask(
        &mut self,
        number: u32,
        own: IpAddr,
        (interface, sockets): (&mut Interface, &mut SocketSet<'static>),
        (now, load): (Duration, Load),
    ) {
        let port = self.next_port();
        let Some(CheckedBackend { target, .. }) = self.patients.get(&number) else { return };
        let to = (IpAddress::from(target.at.ip()), target.at.port());
        let from = IpListenEndpoint { addr: Some(own.into()), port };
        let (socket, refusals) = if target.rule.check == Check::Udp {
            let (socket, refusals) = datagram(from, to);
            (sockets.add(socket), Some(sockets.add(refusals)))
        } else {
            let buffer = |bytes| tcp::SocketBuffer::new(vec![0; bytes]);
            let mut socket = tcp::Socket::new(buffer(512), buffer(2048));
            // It is to an address of the network, from a port of its own.
            let begun = socket.connect(interface.context(), to, from);
            debug_assert!(begun.is_ok(), "{begun:?}");
            (sockets.add(socket), None)
        };
        let until = now.saturating_add(target.rule.timeout.duration());
        let (has_asked, is_over, patient) = (false, false, number);
        let probe =
            Probe { patient, socket, refusals, since: now, until, has_asked, is_over, load };
        self.open.push(probe);
    }

    /// The next port: the others are not in use any more when it comes round again.
    fn next_port(&mut self) -> u16 {
        self.port = (self.port + 1) % SOURCE_PORT_COUNT;
        SNAT_PORTS.start() + self.port
    }

    /// Takes up what has come of open questions.
    fn look(&mut self, sockets: &mut SocketSet<'static>, now: Duration, load: Load) {
        self.is_called = false;
        let (mut open, mut parting) = (std::mem::take(&mut self.open), 0);
        open.retain_mut(|probe| {
            let patient = self.patients.get_mut(&probe.patient);
            let check = patient.as_ref().map(|patient| patient.target.rule.check.clone());
            if let Some(check) = check.filter(|_| !probe.is_over) {
                let Some(answer) = probe.answer(&check, sockets, now) else { return true };
                let means_nothing = answer == Err(CheckFailure::Silent)
                    && load.crowds(probe.load, now - probe.since);
                if let Some(patient) = patient.filter(|_| !means_nothing) {
                    patient.hear(answer, &self.findings);
                }
                probe.part(sockets, now);
            }
            let stays = probe.is_parting(sockets) && now < probe.until && parting < MAX_OPEN_PROBES;
            parting += usize::from(stays);
            if !stays {
                sockets.remove(probe.socket);
                probe.refusals.map(|socket| sockets.remove(socket));
            }
            stays
        });
        self.open = open;
    }
}

impl CheckedBackend {
    /// Takes an answer up, and tells what is new.
    fn hear(&mut self, answer: Result<(), CheckFailure>, findings: &CheckResults) {
        self.pulse.hear(answer.is_ok());
        let finding = CheckResult { is_up: self.pulse.is_up(), ailment: answer.err() };
        if self.told.as_ref() != Some(&finding) {
            findings.tell(&self.service, &self.target.backend, finding.clone());
            self.told = Some(finding);
        }
    }
}

impl Probe {
    /// What came of it, if that is known.
    fn answer(
        &mut self,
        check: &Check,
        sockets: &mut SocketSet<'static>,
        now: Duration,
    ) -> Option<Result<(), CheckFailure>> {
        let is_late = now >= self.until;
        if *check == Check::Udp {
            let is_refused = |socket| sockets.get::<icmp::Socket<'_>>(socket).can_recv();
            if self.refusals.is_some_and(is_refused) {
                return Some(Err(CheckFailure::Refused));
            }
            let socket = sockets.get::<udp::Socket<'_>>(self.socket);
            // Few have an answer to nothing. But if it was never sent, nobody has the address.
            let silence = if socket.send_queue() == 0 { Ok(()) } else { Err(CheckFailure::Silent) };
            return if socket.can_recv() { Some(Ok(())) } else { is_late.then_some(silence) };
        }
        let socket = sockets.get_mut::<tcp::Socket<'_>>(self.socket);
        let silence = is_late.then_some(Err(CheckFailure::Silent));
        match (socket.state(), check) {
            (tcp::State::SynSent, _) => silence,
            (tcp::State::Closed, _) if !self.has_asked => Some(Err(CheckFailure::Refused)),
            (_, Check::Http(path)) => self.converse(socket, path).or(silence),
            _ => Some(Ok(())),
        }
    }

    /// Sends a request when there is a connection, and reads the status of the response (RFC 9112, 4).
    fn converse(
        &mut self,
        socket: &mut tcp::Socket<'_>,
        path: &str,
    ) -> Option<Result<(), CheckFailure>> {
        if !self.has_asked && socket.can_send() {
            let host = socket.remote_endpoint()?;
            let request =
                format!("GET {path} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n");
            self.has_asked = socket.send_slice(request.as_bytes()).is_ok();
        }
        let mut line = [0; STATUS_LINE];
        let length = socket.peek_slice(&mut line).unwrap_or_default();
        if length < STATUS_LINE {
            return (self.has_asked && !socket.may_recv()).then_some(Err(CheckFailure::Closed));
        }
        let status = std::str::from_utf8(&line).ok().filter(|line| line.starts_with("HTTP/1."));
        let status = status.and_then(|line| line.get(9..)?.parse().ok());
        Some(match status {
            Some(200..=399) => Ok(()),
            Some(status) => Err(CheckFailure::Status(status)),
            None => Err(CheckFailure::Strange),
        })
    }

    /// Has a connection end in good order.
    fn part(&mut self, sockets: &mut SocketSet<'static>, now: Duration) {
        (self.is_over, self.until) = (true, now.saturating_add(CLOSE_TIMEOUT));
        if self.refusals.is_none() {
            sockets.get_mut::<tcp::Socket<'_>>(self.socket).close();
        }
    }

    /// Whether the other end is still to agree to that.
    fn is_parting(&self, sockets: &SocketSet<'static>) -> bool {
        self.is_over
            && self.refusals.is_none()
            && sockets.get::<tcp::Socket<'_>>(self.socket).is_active()
    }
}

impl Load {
    fn of(counters: &Counters) -> Self {
        let refused = counters.drops.of(PUNT_LIMIT).read();
        // Questions for names have a limit of their own.
        let received = counters.received.read().saturating_sub(counters.questions.read());
        Self { received, refused }
    }

    /// Whether so much came since `before`, in that time, that an answer may have been refused.
    fn crowds(self, before: Self, time: Duration) -> bool {
        // Nine tenths of what workers let through.
        let most = u128::from(HOST_STACK_LIMIT) * time.as_millis() * 9 / 10_000;
        let received = self.received.saturating_sub(before.received);
        self.refused > before.refused || u128::from(received) > most
    }
}

/// A socket with an empty datagram for `to`, and one that hears if it is refused.
fn datagram(
    from: IpListenEndpoint,
    to: (IpAddress, u16),
) -> (udp::Socket<'static>, icmp::Socket<'static>) {
    let buffer =
        |bytes| udp::PacketBuffer::new(vec![udp::PacketMetadata::EMPTY; 1], vec![0; bytes]);
    let mut socket = udp::Socket::new(buffer(2048), buffer(64));
    let sent = socket.bind(from).is_ok() && socket.send_slice(&[], to).is_ok();
    debug_assert!(sent, "it is open, and empty");
    let buffer =
        |bytes| icmp::PacketBuffer::new(vec![icmp::PacketMetadata::EMPTY; 1], vec![0; bytes]);
    let mut refusals = icmp::Socket::new(buffer(1280), buffer(1));
    let hears = refusals.bind(icmp::Endpoint::Udp(from));
    debug_assert!(hears.is_ok(), "{hears:?}");
    (socket, refusals)
}
