//! Tries many connections at once. A datagram counts when it arrives, so a leak in one direction is
//! seen.

use std::sync::Mutex;

use rustix::net::{AddressFamily, SocketFlags, SocketType};
use tests::prelude::*;

pub(super) const PORTS: [u16; 2] = [80, 81];

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Probe {
    /// The index of the namespace, in the order of [`Prober::add`].
    pub(super) source: usize,
    pub(super) destination: SocketAddr,
    pub(super) protocol: &'static str,
}

#[derive(Default)]
pub(super) struct Prober {
    sources: Vec<Netns>,
    /// By source and destination. They are kept, so that their flows outlast the changes of rules
    /// and containers.
    sockets: BTreeMap<(usize, IpAddr), UdpSocket>,
    socket_count: u16,
    payloads: Arc<Mutex<BTreeSet<Vec<u8>>>>,
    run_count: usize,
}

impl Prober {
    /// Makes a namespace a source and a server.
    pub(super) fn add(&mut self, namespace: &Container) {
        self.sources.push(namespace.reopen());
        for port in PORTS {
            self.serve(namespace, port);
        }
    }

    pub(super) fn serve(&self, namespace: &Container, port: u16) {
        let listener = namespace.listen(("::", port));
        thread::spawn(move || listener.incoming().for_each(drop));
        let payloads = Arc::clone(&self.payloads);
        serve_udp(namespace.bind_udp(("::", port)), move |payload, _| {
            payloads.lock().unwrap().insert(payload.to_vec());
            None
        });
    }

    /// Starts new UDP flows, as a program does after a DNS lookup.
    pub(super) fn open_socket(&mut self, source: usize, destination: IpAddr) {
        self.socket_count += 1;
        // Below the ephemeral range, in which any other socket may have the port.
        let socket = self.sources[source].bind_udp(("::", 20_000 + self.socket_count));
        socket.set_nonblocking(true).unwrap();
        self.sockets.insert((source, destination), socket);
    }

    /// Repeats the probes until all that are `expected` have passed, and twice more. Returns those
    /// that have passed.
    pub(super) fn run(&mut self, probes: &[Probe], expected: &BTreeSet<Probe>) -> BTreeSet<Probe> {
        for probe in probes {
            if !self.sockets.contains_key(&(probe.source, probe.destination.ip())) {
                self.open_socket(probe.source, probe.destination.ip());
            }
        }
        self.run_count += 1;
        self.payloads.lock().unwrap().clear();
        let started = Instant::now();
        let mut passed = BTreeSet::new();
        while !passed.is_superset(expected) && started.elapsed() < TIMEOUT {
            self.try_once(probes, started.elapsed() / 2, &mut passed);
        }
        for _ in 0..2 {
            self.try_once(probes, Duration::ZERO, &mut passed);
        }
        passed
    }

    fn try_once(&self, probes: &[Probe], delay: Duration, passed: &mut BTreeSet<Probe>) {
        let payload = |probe: &Probe| format!("{} {probe:?}", self.run_count).into_bytes();
        let mut streams = Vec::new();
        for group in probes.chunk_by(|a, b| a.source == b.source) {
            let netns = &self.sources[group[0].source];
            let send = || {
                for probe in group {
                    if probe.protocol == "udp" {
                        let socket = &self.sockets[&(probe.source, probe.destination.ip())];
                        _ = socket.send_to(&payload(probe), probe.destination);
                    } else if !passed.contains(probe) {
                        streams.push((*probe, start_connection(probe.destination)));
                    }
                }
            };
            netns.run(send).unwrap();
        }
        thread::sleep(delay + Duration::from_millis(15));
        passed.extend(
            streams.iter().filter(|(_, stream)| stream.peer_addr().is_ok()).map(|(probe, _)| probe),
        );
        let payloads = self.payloads.lock().unwrap();
        passed.extend(probes.iter().filter(|probe| payloads.contains(&payload(probe))));
    }
}

fn start_connection(server: SocketAddr) -> TcpStream {
    let family = if server.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
    let socket = rustix::net::socket_with(family, SocketType::STREAM, flags, None).unwrap();
    _ = rustix::net::connect(&socket, &server);
    socket.into()
}
