//! A rolling update: one backend of a service after the other is drained and replaced by a new container, while clients
//! connect all the time.

use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use dataplane::device::netns::Netns;
use perf::lab::host::Container;
use perf::lab::traffic::http::{Clients, Server};
use serde_json::{Value, json};
use tests::{DEVICE, Family, PATIENCE, Plan, World, eventually, greeter};

/// Backends that there are at a time.
const BACKENDS: usize = 3;
/// Where the service is reached by TCP, and by UDP.
const PORTS: [u16; 2] = [80, 443];
/// Clients over each IP version, and how often each connects: 2,000 times a second together.
const CLIENTS: (usize, Duration) = (8, Duration::from_millis(8));
/// How often a flow of datagrams speaks.
const PACE: Duration = Duration::from_millis(5);

/// A container that serves.
struct Backend {
    name: String,
    container: Container,
    _server: Server,
}

impl Backend {
    /// Makes the container of this number, with its endpoint, and waits until it answers.
    fn start(world: &World, client: &Netns, number: usize) -> Self {
        let name = format!("backend-{number}");
        let container = world.lab().container(&name).unwrap();
        let host = u8::try_from(100 + number).unwrap();
        let addresses = Family::BOTH.map(|family| Plan::address_of(1, host, family).to_string());
        let body = json!({
            "network": "web", "name": name, "kind": "veth", "netns": container.netns_name(),
            "device": DEVICE, "address": addresses,
        });
        world.api().create("endpoints", &body).unwrap();
        let server = Server::start(container.netns(), PORTS[0], &name).unwrap();
        greeter::serve(container.netns(), PORTS[1], number);
        for address in &addresses {
            eventually("it answers", PATIENCE, || {
                greeter::connect(client, (address, PORTS[0])).ok()
            });
        }
        Self { name, container, _server: server }
    }

    /// Ends it.
    fn remove(self, world: &World) {
        world.api().remove("endpoints", &self.name).unwrap();
        Netns::remove(self.container.netns_name()).unwrap();
    }
}

/// A client that keeps its port, as one of QUIC does.
struct Flow {
    ends: Arc<AtomicBool>,
    asked: Arc<AtomicUsize>,
    thread: JoinHandle<Vec<Option<usize>>>,
}

impl Flow {
    /// One that has found this backend, and goes on speaking.
    fn start(client: &Netns, service: SocketAddr, backend: usize) -> Self {
        let any = if service.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
        let socket = eventually("a flow to the backend", PATIENCE, || {
            let socket = client.run(|| UdpSocket::bind(any)).unwrap().unwrap();
            socket.connect(service).unwrap();
            socket.set_read_timeout(Some(PATIENCE)).unwrap();
            (Self::ask(&socket) == Some(backend)).then_some(socket)
        });
        let (ends, asked) = <(Arc<AtomicBool>, Arc<AtomicUsize>)>::default();
        let (ended, count) = (Arc::clone(&ends), Arc::clone(&asked));
        let thread = thread::spawn(move || {
            let mut answers = Vec::new();
            while !ended.load(Ordering::Relaxed) {
                answers.push(Self::ask(&socket));
                count.fetch_add(1, Ordering::Relaxed);
                thread::sleep(PACE);
            }
            answers
        });
        Self { ends, asked, thread }
    }

    /// Who answers a datagram, if anybody does.
    fn ask(socket: &UdpSocket) -> Option<usize> {
        let mut answer = [0; 67];
        socket.send(b"who?").ok()?;
        let length = socket.recv(&mut answer).ok()?;
        Some(greeter::read(&answer[..length]).0)
    }

    /// Who has answered each datagram, and some more.
    fn end(self) -> Vec<Option<usize>> {
        let before = self.asked.load(Ordering::Relaxed);
        eventually("it goes on", PATIENCE, || {
            (self.asked.load(Ordering::Relaxed) > (before + 20).max(67)).then_some(())
        });
        self.ends.store(true, Ordering::Relaxed);
        self.thread.join().unwrap()
    }
}

/// Runs `heddle service` with these words.
fn service(world: &World, words: &str) -> Value {
    let words: Vec<&str> = ["service"].into_iter().chain(words.split(' ')).collect();
    serde_json::from_str(&world.call(&words).unwrap()).unwrap_or_default()
}

#[test]
fn a_rolling_update_loses_no_connection() {
    let world = World::start(Plan::new().network("web", "").port("client", ""));
    let client = world.netns("client");
    let mut backends: Vec<_> =
        (0..BACKENDS).map(|number| Backend::start(&world, client, number)).collect();
    let named = backends.iter().map(|backend| format!(" --backend {}", backend.name));
    let named: String = named.collect();
    let [tcp, udp] = PORTS;
    let words = format!("create front --network web --port {tcp} --port {udp}/udp{named}");
    let vips: Vec<IpAddr> = serde_json::from_value(service(&world, &words)["vip"].clone()).unwrap();
    assert_eq!(vips.len(), 2);

    let last = BACKENDS - 1;
    let flows: Vec<_> =
        vips.iter().map(|vip| Flow::start(client, SocketAddr::new(*vip, udp), last)).collect();
    let crowd: Vec<_> = Family::BOTH
        .into_iter()
        .zip(&vips)
        .map(|(family, vip)| {
            let own = world.plan().address("client", family);
            Clients::paced(client, own, SocketAddr::new(*vip, tcp), CLIENTS).unwrap()
        })
        .collect();
    let (began, mut flows) = (Instant::now(), Some(flows));
    for number in 0..BACKENDS {
        let old = backends.remove(0);
        service(&world, "update front --drain 1h");
        service(&world, &format!("drain front {}", old.name));
        if number == last {
            // Until its backend lets go of it, a flow stays where it is.
            for answers in flows.take().into_iter().flatten().map(Flow::end) {
                let strange = answers.iter().filter(|answer| **answer != Some(last)).count();
                assert!(answers.len() > 67 && strange == 0, "{strange} of {}", answers.len());
            }
        }
        service(&world, "update front --drain 2s");
        eventually("it is drained", PATIENCE, || {
            let shown = world.show("services");
            let mut all = shown["services"][0]["backends"].as_array().unwrap().iter();
            all.any(|one| one["state"] == "drained").then_some(())
        });
        service(&world, &format!("update front --backend-rm {}", old.name));
        old.remove(&world);
        let new = Backend::start(&world, client, number + BACKENDS);
        service(&world, &format!("update front --backend-add {}", new.name));
        backends.push(new);
        for clients in &crowd {
            eventually("the new one serves", PATIENCE, || {
                clients.outcome().served.contains_key(&backends[last].name).then_some(())
            });
        }
    }
    let took = began.elapsed().as_secs_f64();
    for (vip, clients) in vips.iter().zip(&crowd) {
        let outcome = clients.outcome();
        println!("figure: {vip}: {} connections in {took:.1} s", outcome.sent());
        assert_eq!((outcome.failed, outcome.mistaken), (0, 0), "{outcome:?}");
        assert_eq!(outcome.served.len(), 2 * BACKENDS, "{outcome:?}");
    }
}
