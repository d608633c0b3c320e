//! A rolling update: each backend of a service in turn is drained and replaced by a new container,
//! while clients keep connecting.

use perf::lab::traffic::http::{Clients, Server};
use tests::prelude::*;

use super::service_objects::run_service;

const BACKEND_COUNT: usize = 3;
/// The service's TCP port and UDP port.
const PORTS: [u16; 2] = [80, 443];
/// The number of clients per IP version, and the interval between each one's connections: 2,000 per
/// second in all.
const CLIENT_LOAD: (usize, Duration) = (8, Duration::from_millis(8));
/// The interval between the datagrams of a UDP flow.
const INTERVAL: Duration = Duration::from_millis(5);

struct Backend {
    name: String,
    container: Container,
    _server: Server,
}

impl Backend {
    /// Creates a container with its endpoint and servers, and waits until it accepts connections.
    fn start(testbed: &Testbed, number: usize) -> Self {
        let name = format!("backend-{number}");
        let addresses = Plan::addresses_of(1, u8::try_from(100 + number).unwrap());
        let spec = json!({ "kind": "veth", "address": addresses });
        let container = testbed.add_endpoint("web", &name, spec);
        let server = Server::start(container.netns(), PORTS[0], &name).unwrap();
        echo::serve(container.netns(), PORTS[1], number);
        addresses
            .iter()
            .for_each(|ip| _ = wait_for_server(testbed.netns("client"), (ip, PORTS[0])));
        Self { name, container, _server: server }
    }

    fn remove(self, testbed: &Testbed) {
        testbed.remove("endpoints", &self.name).unwrap();
        Netns::remove(self.container.netns_name()).unwrap();
    }
}

/// Starts a UDP flow to this backend that keeps its source port, as QUIC does. Each result is the
/// backend that replied to one datagram.
fn start_flow(client: &Netns, service: SocketAddr, backend: usize) -> Repeater<Option<usize>> {
    let socket = eventually("a flow to the backend", || {
        let socket = client.connect_udp(service, TIMEOUT);
        (replying_backend(&socket) == Some(backend)).then_some(socket)
    });
    Repeater::start(move || {
        thread::sleep(INTERVAL);
        replying_backend(&socket)
    })
}

fn replying_backend(socket: &UdpSocket) -> Option<usize> {
    request_banner(socket).ok().map(|(backend, _)| backend)
}

/// Stops a flow once it has sent 20 more datagrams and at least 68 in total. Returns the backend
/// that replied to each.
fn stop_flow(flow: Repeater<Option<usize>>) -> Vec<Option<usize>> {
    let min_sent = (flow.count(|_| true) + 20).max(67);
    wait_until("the flow continues", || flow.count(|_| true) > min_sent);
    flow.stop()
}

#[test]
fn a_rolling_update_loses_no_connection() {
    let testbed = Testbed::start(Plan::new().network("web", "").port("client", ""));
    let client = testbed.netns("client");
    let mut backends =
        Vec::from_iter((0..BACKEND_COUNT).map(|number| Backend::start(&testbed, number)));
    let backend_flags = backends.iter().map(|backend| format!(" --backend {}", backend.name));
    let backend_flags: String = backend_flags.collect();
    let [tcp, udp] = PORTS;
    let args = format!("create front --network web --port {tcp} --port {udp}/udp{backend_flags}");
    let vips: Vec<IpAddr> =
        serde_json::from_value(run_service(&testbed, &args)["vip"].clone()).unwrap();
    assert_eq!(vips.len(), 2);

    let last_index = BACKEND_COUNT - 1;
    let flows: Vec<_> =
        vips.iter().map(|vip| start_flow(client, SocketAddr::new(*vip, udp), last_index)).collect();
    let start_clients =
        |(source, vip)| Clients::paced(client, source, (vip, tcp).into(), CLIENT_LOAD).unwrap();
    let sources = Family::BOTH.map(|family| testbed.address("client", family));
    let client_groups: Vec<_> = sources.into_iter().zip(vips.clone()).map(start_clients).collect();
    let (started, mut flows) = (Instant::now(), Some(flows));
    for number in 0..BACKEND_COUNT {
        let old_backend = backends.remove(0);
        run_service(&testbed, "update front --drain 1h");
        run_service(&testbed, &format!("drain front {}", old_backend.name));
        if number == last_index {
            // A UDP flow stays with its backend while that drains.
            for replies in flows.take().into_iter().flatten().map(stop_flow) {
                let unexpected = replies.iter().filter(|reply| **reply != Some(last_index)).count();
                assert_eq!(unexpected, 0, "of {}", replies.len());
            }
        }
        run_service(&testbed, "update front --drain 2s");
        wait_until("the backend is drained", || {
            let backends = testbed.rows("services")[0]["backends"].take();
            backends.as_array().unwrap().iter().any(|row| row["state"] == "drained")
        });
        run_service(&testbed, &format!("update front --backend-rm {}", old_backend.name));
        old_backend.remove(&testbed);
        let new_backend = Backend::start(&testbed, number + BACKEND_COUNT);
        run_service(&testbed, &format!("update front --backend-add {}", new_backend.name));
        backends.push(new_backend);
        for clients in &client_groups {
            let is_serving = || clients.outcome().served.contains_key(&backends[last_index].name);
            wait_until("the new backend serves connections", is_serving);
        }
    }
    let seconds = started.elapsed().as_secs_f64();
    for (vip, clients) in vips.iter().zip(&client_groups) {
        let outcome = clients.outcome();
        println!("figure: {vip}: {} connections in {seconds:.1} s", outcome.sent());
        assert_eq!((outcome.failed, outcome.mistaken), (0, 0), "{outcome:?}");
        assert_eq!(outcome.served.len(), 2 * BACKEND_COUNT, "{outcome:?}");
    }
}
