//! Probes that check which server a destination reaches, and which source address that server sees.

use rustix::net::sockopt::{self, Timeout};
use rustix::net::{AddressFamily, SocketFlags, SocketType};
use tests::prelude::*;

use super::server;
use super::setup::{Addresses, HOST, HostSetup, OUTSIDE, PORT};

/// Traffic from a namespace to a destination, with its expected outcome. By default it is sent by
/// TCP and UDP over both IP versions, and has to be blocked.
#[derive(Clone, Copy)]
pub(super) struct Probe {
    client: &'static str,
    destination: Addresses,
    port: u16,
    /// The client's source port. Zero lets the kernel choose one.
    source_port: u16,
    family: Option<Family>,
    transport: Option<Transport>,
    /// The server that must reply, and the source that it must see.
    expected: Option<(&'static str, Source)>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Transport {
    Tcp,
    Udp,
    /// A TFTP request: UDP whose reply comes from a different server port.
    Tftp,
    /// An IP protocol without ports.
    Raw,
}

/// The source that a server sees.
#[derive(Clone, Copy)]
pub(super) enum Source {
    Address(Addresses),
    /// The given address, with the probe's source port unchanged.
    AddressAndPort(Addresses),
    /// Any address of the host except its loopback addresses.
    Host,
}

/// The result of a probe for one IP version and transport.
pub(super) struct Report {
    pub(super) description: String,
    pub(super) expected: String,
    pub(super) outcome: String,
}

pub(super) fn probe(client: &'static str, destination: Addresses, port: u16) -> Probe {
    let (family, transport, expected) = (None, None, None);
    Probe { client, destination, port, source_port: 0, family, transport, expected }
}

/// A probe from a container to the external host, which must see the host's address as the source.
pub(super) fn egress(container: &'static str) -> Probe {
    probe(container, OUTSIDE, PORT).reaches("outside", Source::Address(HOST))
}

/// A probe from the external host to a published port of container `a`, which must see the client's
/// real address.
pub(super) fn published_probe(port: u16) -> Probe {
    probe("outside", HOST, port).reaches("a", Source::Address(OUTSIDE))
}

/// Runs the probes concurrently in two phases. Those that must succeed are retried until they do.
/// Those that must be blocked then run once, when the network is known to work.
pub(super) fn run_probes(setup: &HostSetup, probes: &[Probe]) -> Vec<Report> {
    let flows = probes.iter().flat_map(Probe::flows);
    let (allowed, blocked) = flows.partition(|flow| flow.probe.expected.is_some());
    let run_all = |flows: Vec<Flow>| concurrently(flows, |flow| flow.run(setup));
    [allowed, blocked].into_iter().flat_map(run_all).collect()
}

impl Probe {
    pub(super) fn reaches(self, server: &'static str, source: Source) -> Self {
        Self { expected: Some((server, source)), ..self }
    }

    pub(super) fn expect_blocked(self) -> Self {
        Self { expected: None, ..self }
    }

    pub(super) fn with_family(self, family: Family) -> Self {
        Self { family: Some(family), ..self }
    }

    pub(super) fn over(self, transport: Transport) -> Self {
        Self { transport: Some(transport), ..self }
    }

    pub(super) fn source_port(self, source_port: u16) -> Self {
        Self { source_port, ..self }
    }

    fn flows(&self) -> Vec<Flow> {
        let families = self.family.map_or(Family::BOTH.to_vec(), |family| vec![family]);
        let transports = self.transport.map_or(vec![Transport::Tcp, Transport::Udp], |t| vec![t]);
        let flows_of_family = |family| {
            transports.iter().map(move |&transport| Flow { probe: *self, family, transport })
        };
        families.into_iter().flat_map(flows_of_family).collect()
    }
}

/// A probe for one IP version and transport.
struct Flow {
    probe: Probe,
    family: Family,
    transport: Transport,
}

impl Flow {
    fn run(&self, setup: &HostSetup) -> Report {
        let Probe { client, source_port, .. } = self.probe;
        let (expected, deadline) = (self.expected_outcome(), Instant::now() + TIMEOUT);
        let mut outcome = self.attempt(setup);
        while outcome != expected && expected != BLOCKED_OUTCOME && Instant::now() < deadline {
            thread::sleep(RETRY_INTERVAL);
            outcome = self.attempt(setup);
        }
        let (transport, destination) = (self.transport, self.destination());
        let description = format!("{transport:?} from {client}:{source_port} to {destination}");
        Report { description, expected, outcome }
    }

    fn expected_outcome(&self) -> String {
        let family_index = self.family as usize;
        match self.probe.expected {
            None => BLOCKED_OUTCOME.to_owned(),
            Some((server, Source::Host)) => format!("{server} sees the host"),
            Some((server, Source::Address(ips))) => format!("{server} sees {}", ips[family_index]),
            Some((server, Source::AddressAndPort(ips))) => {
                format!("{server} sees {} port {}", ips[family_index], self.probe.source_port)
            }
        }
    }

    fn attempt(&self, setup: &HostSetup) -> String {
        static NEXT_REQUEST: AtomicUsize = AtomicUsize::new(0);
        let request = server::tftp_request(NEXT_REQUEST.fetch_add(1, Ordering::Relaxed));
        let exchange = || match self.transport {
            Transport::Tcp => self.connect(),
            _ => self.send(&request),
        };
        match setup.netns(self.probe.client).run(exchange).unwrap() {
            Ok(reply) => self.describe_reply(setup, &reply),
            Err(_) => match setup.servers.receiver_of(&request) {
                Some(server) => format!("{server} receives the request, but no reply returns"),
                None => BLOCKED_OUTCOME.to_owned(),
            },
        }
    }

    /// Formats a server's reply for comparison with the expected outcome. It includes the source
    /// port only if the probe checks it.
    fn describe_reply(&self, setup: &HostSetup, reply: &str) -> String {
        let Some((server, address, port)) = server::parse_reply(reply) else {
            return format!("connected, with the reply {reply:?}");
        };
        let is_host_address = || {
            let can_bind = || UdpSocket::bind((address, 0)).is_ok();
            !address.is_loopback() && setup.netns("host").run(can_bind).unwrap()
        };
        match self.probe.expected {
            Some((_, Source::Host)) if is_host_address() => format!("{server} sees the host"),
            Some((_, Source::AddressAndPort(_))) => format!("{server} sees {address} port {port}"),
            _ => format!("{server} sees {address}"),
        }
    }

    /// Connects by TCP and returns the reply, which is empty if the connection was accepted and
    /// nothing was sent.
    fn connect(&self) -> io::Result<String> {
        let socket = self.open_socket(SocketType::STREAM);
        rustix::net::connect(&socket, &self.destination())?;
        let mut bytes = [0; 257];
        let length = TcpStream::from(socket).read(&mut bytes).unwrap_or(0);
        Ok(String::from_utf8_lossy(&bytes[..length]).into_owned())
    }

    fn send(&self, request: &str) -> io::Result<String> {
        let is_raw = self.transport == Transport::Raw;
        let socket = if is_raw {
            server::raw_socket(self.address_family())
        } else {
            self.open_socket(SocketType::DGRAM).into()
        };
        socket.set_read_timeout(Some(self.timeout()))?;
        if self.transport == Transport::Udp {
            // A connected socket accepts only a reply from the address and port that it sent to.
            socket.connect(self.destination())?;
        }
        socket.send_to(request.as_bytes(), self.destination())?;
        Ok(server::receive(&socket, is_raw && self.family == V4)?.0)
    }

    /// A bound socket with timeouts. The send timeout also limits `connect`.
    fn open_socket(&self, kind: SocketType) -> OwnedFd {
        let family = self.address_family();
        let socket = rustix::net::socket_with(family, kind, SocketFlags::CLOEXEC, None).unwrap();
        for direction in [Timeout::Send, Timeout::Recv] {
            sockopt::set_socket_timeout(&socket, direction, Some(self.timeout())).unwrap();
        }
        if self.probe.source_port != 0 {
            sockopt::set_socket_reuseaddr(&socket, true).unwrap();
            if self.family == V6 {
                sockopt::set_ipv6_v6only(&socket, true).unwrap();
            }
            let wildcard = ip(if self.family == V4 { "0.0.0.0" } else { "::" });
            rustix::net::bind(&socket, &SocketAddr::new(wildcard, self.probe.source_port)).unwrap();
        }
        socket
    }

    fn timeout(&self) -> Duration {
        if self.probe.expected.is_some() { REPLY_TIMEOUT } else { BLOCKED_TIMEOUT }
    }

    fn destination(&self) -> SocketAddr {
        SocketAddr::new(self.probe.destination[self.family as usize], self.probe.port)
    }

    fn address_family(&self) -> AddressFamily {
        if self.family == V4 { AddressFamily::INET } else { AddressFamily::INET6 }
    }
}

const BLOCKED_OUTCOME: &str = "blocked";

const REPLY_TIMEOUT: Duration = Duration::from_millis(1500);
/// How long a probe waits to confirm that no reply comes. It can be short, because a slow machine
/// cannot cause a false failure.
const BLOCKED_TIMEOUT: Duration = Duration::from_millis(400);
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
