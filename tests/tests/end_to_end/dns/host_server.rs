//! A name server that the host runs at a gateway's address.

use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use hickory_proto::op::ResponseCode;
use serde_json::json;
use tests::{Family, PATIENCE, Plan, World, eventually};

use super::resolv_conf::Host;
use super::{LOOPBACK, connect, resolve_tcp, resolve_udp, response};

const NAME: &str = "git.corp.test.";
const OF_HOST: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 7);
const OF_SYSTEM: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 8);
const OF_NETWORK: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 9);

/// A name server that gives one result for every name, until it is dropped.
struct Server {
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Server {
    fn start(socket: UdpSocket, result: Result<Ipv4Addr, ResponseCode>) -> Self {
        socket.set_read_timeout(Some(Duration::from_millis(50))).unwrap();
        let stop = Arc::<AtomicBool>::default();
        let stopped = Arc::clone(&stop);
        let thread = thread::spawn(move || {
            let mut bytes = [0; 512];
            while !stopped.load(Ordering::Relaxed) {
                if let Ok((length, client)) = socket.recv_from(&mut bytes) {
                    socket.send_to(&response(&bytes[..length], result), client).unwrap();
                }
            }
        });
        Self { stop, thread: Some(thread) }
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        _ = self.thread.take().map(JoinHandle::join);
    }
}

/// A host whose `resolv.conf` names a server on a neighbour, so that port 53 is free on the host.
/// That neighbour is the container `resolver`. `a` is in the first network.
fn start(plan: Plan) -> (Host, Server) {
    let plan = plan.network("resolvers", "").port("resolver", "");
    let address = plan.address("resolver", Family::V4);
    let host = Host::start_with(plan, &format!("nameserver {address}\n"));
    let socket = host.world.netns("resolver").run(|| UdpSocket::bind((address, 53))).unwrap();
    let system = Server::start(socket.unwrap(), Ok(OF_SYSTEM));
    wait_for(&host.world, Some(OF_SYSTEM));
    (host, system)
}

fn gateway(network: u8) -> SocketAddr {
    SocketAddr::new(Plan::address_of(network, 1, Family::V4), 53)
}

/// The answer to a client, which must be the same over UDP and TCP.
#[track_caller]
fn lookup(world: &World, client: &str, server: SocketAddr, name: &str) -> Option<Ipv4Addr> {
    let netns = world.netns(client);
    let answer = resolve_udp(netns, server, name).unwrap();
    assert_eq!(resolve_tcp(&mut connect(netns, server), name).unwrap(), answer);
    answer.map(|address| address.parse().unwrap())
}

#[track_caller]
fn wait_for(world: &World, expected: Option<Ipv4Addr>) {
    let text = expected.map(|address| address.to_string());
    eventually(&format!("the gateway answers {expected:?}"), PATIENCE, || {
        (resolve_udp(world.netns("a"), gateway(1), NAME).ok()? == text).then_some(())
    });
    assert_eq!(lookup(world, "a", gateway(1), NAME), expected);
}

#[test]
fn a_server_at_the_gateway_gets_other_names_while_it_runs() {
    let (host, _system) = start(Plan::pair("").network("other", "").port("c", ""));
    let world = &host.world;
    for family in Family::BOTH {
        let address = SocketAddr::new(world.plan().gateway(1, family), 53).to_string();
        let server = Server::start(host.bind(&address), Ok(OF_HOST));
        wait_for(world, Some(OF_HOST));
        assert_eq!(lookup(world, "a", gateway(1), "b."), Some(Ipv4Addr::new(10, 200, 1, 3)));
        assert_eq!(lookup(world, "a", LOOPBACK, NAME), Some(OF_SYSTEM));
        assert_eq!(lookup(world, "c", gateway(2), NAME), Some(OF_SYSTEM));
        drop(server);
        wait_for(world, Some(OF_SYSTEM));
    }
    let _filter = Server::start(host.bind(&gateway(1).to_string()), Err(ResponseCode::Refused));
    wait_for(world, None);
}

#[test]
fn a_wildcard_server_comes_first_unless_the_network_says_otherwise() {
    let plan = Plan::pair("")
        .network("own", "dns = { upstreams = [\"127.0.0.1:5353\"] }")
        .port("c", "")
        .network("closed", "internal = true")
        .port("d", "");
    let (host, _system) = start(plan);
    let world = &host.world;
    let _own = Server::start(host.bind("127.0.0.1:5353"), Ok(OF_NETWORK));
    for address in ["0.0.0.0:53", "[::]:53"] {
        let server = Server::start(host.bind(address), Ok(OF_HOST));
        wait_for(world, Some(OF_HOST));
        assert_eq!(lookup(world, "c", gateway(2), NAME), Some(OF_NETWORK));
        assert_eq!(lookup(world, "d", gateway(3), NAME), None);
        drop(server);
        let _refusing = Server::start(host.bind(address), Err(ResponseCode::Refused));
        assert_eq!(lookup(world, "a", gateway(1), NAME), Some(OF_SYSTEM));
    }
}

#[test]
fn a_published_port_is_not_a_server_of_the_host() {
    let (host, _system) = start(Plan::pair("").network("other", "").port("c", ""));
    let world = &host.world;
    let backend = world.plan().address("b", Family::V4);
    let socket = world.netns("b").run(|| UdpSocket::bind((backend, 53))).unwrap();
    let _backend = Server::start(socket.unwrap(), Ok(OF_NETWORK));
    let ports = json!([{ "target": 53, "protocol": "udp", "published": "10.200.2.1:53" }]);
    let backends = json!([{ "address": backend }]);
    let service = json!({ "name": "dns", "network": "web", "ports": ports, "backends": backends });
    world.api().create("services", &service).unwrap();
    // Once this server is found, heddle has also seen the socket of the published port.
    let _server = Server::start(host.bind(&gateway(1).to_string()), Ok(OF_HOST));
    wait_for(world, Some(OF_HOST));
    let from_host = resolve_udp(world.host().netns(), gateway(2), NAME).unwrap();
    assert_eq!(from_host, Some(OF_NETWORK.to_string()));
    assert_eq!(lookup(world, "c", gateway(2), NAME), Some(OF_SYSTEM));
}
