//! How connections to a service end: removed backends drain, and ends that only wait get a reset.

use std::io::{ErrorKind, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::time::Duration;

use perf::lab::host::Container;
use perf::lab::overlay::{HostKind, Plan};
use perf::lab::underlay::Underlay;
use rustix::net::sockopt::{set_socket_keepalive, set_tcp_keepidle};
use tests::greeter::connect;
use tests::{PATIENCE, Sites, eventually};

const VIPS: [&str; 2] = ["10.200.1.200", "fd00:200:1::200"];
const PUBLISHED: u16 = 8080;
/// The host without heddle.
const OUTSIDE: usize = 2;

/// A client and a backend on the first host, and a backend on the second.
struct Scene {
    sites: Sites,
    plan: Plan,
    backend: usize,
    settings: &'static str,
    listener: TcpListener,
}

impl Scene {
    fn start(backend: usize, underlay: &str, settings: &'static str) -> Self {
        let plan = Plan::new("", Underlay::default()).host(HostKind::Heddle, 2);
        let mut plan = plan.host(HostKind::Heddle, 1).host(HostKind::Kernel, 0);
        plan.settings.underlay = underlay.to_owned();
        plan.settings.more = service(&backends(&plan, backend), settings);
        let sites = Sites::start(plan.clone());
        let listener = sites.container(backend).netns().run(|| TcpListener::bind(("::", 80)));
        Self { sites, plan, backend, settings, listener: listener.unwrap().unwrap() }
    }

    /// Both ends of connections by each way: to the VIPs, from the backend itself, and to each host's port.
    fn connect(&self) -> Vec<(String, [TcpStream; 2])> {
        let inside = [(0, VIPS[0]), (0, VIPS[1]), (self.backend, VIPS[0])];
        let inside = inside.map(|(member, vip)| (self.sites.container(member), vip.to_owned(), 80));
        let outside = self.sites.topology().host(OUTSIDE);
        let outside =
            [0, 1].map(|host| (outside, self.plan.host_address(host).to_string(), PUBLISHED));
        let open = |(number, (client, address, port)): (usize, (&Container, String, u16))| {
            let way = format!("way {number} to {address}, backend {}", self.backend);
            let client =
                eventually(&way, PATIENCE, || connect(client.netns(), (&address, port)).ok());
            let mut ends = [client, self.listener.accept().unwrap().0];
            ends.iter().for_each(|end| end.set_read_timeout(Some(PATIENCE)).unwrap());
            exchange(&mut ends);
            (way, ends)
        };
        inside.into_iter().chain(outside).enumerate().map(open).collect()
    }

    /// Puts this text in the service's place on both hosts.
    fn replace(&mut self, text: &str) {
        let old = service(&backends(&self.plan, self.backend), self.settings);
        (0..2).for_each(|host| self.sites.reconfigure(host, |all| all.replace(&old, text)));
    }
}

fn backends(plan: &Plan, member: usize) -> String {
    plan.addresses(member).map(|address| format!("{{ address = \"{address}\" }}")).join(", ")
}

fn service(backends: &str, settings: &str) -> String {
    format!(
        "\n[[service]]\nname = \"front\"\nnetwork = \"web\"\nvip = {VIPS:?}\n\
         ports = [{{ target = 80, published = {PUBLISHED} }}]\nbackends = [{backends}]\n{settings}\n"
    )
}

fn exchange(ends: &mut [TcpStream; 2]) {
    for from in [0, 1] {
        ends[from].write_all(b"?").unwrap();
        ends[1 - from].read_exact(&mut [0]).unwrap();
    }
}

/// Neither end sends anything meanwhile.
fn expect_resets(connections: Vec<(String, [TcpStream; 2])>) {
    for (way, ends) in connections {
        for (name, mut end) in ["client", "backend"].into_iter().zip(ends) {
            end.set_read_timeout(Some(PATIENCE + Duration::from_secs(10))).unwrap();
            let read = end.read(&mut [0]).map_err(|error| error.kind());
            assert_eq!(read, Err(ErrorKind::ConnectionReset), "the {name} of {way}");
        }
    }
}

#[test]
fn a_removed_backend_drains_and_then_both_ends_are_reset() {
    for (backend, underlay) in [(1, ""), (2, ""), (2, "io = \"af_xdp\"\n")] {
        let mut scene = Scene::start(backend, underlay, "");
        let mut connections = scene.connect();
        scene.replace(&service("", "drain = \"1h\""));
        for host in [0, 1] {
            let state =
                || scene.sites.show(host, "services")["services"][0]["backends"][0]["state"].take();
            eventually("it drains", PATIENCE, || (state() == "draining").then_some(()));
        }
        connections.iter_mut().for_each(|(_, ends)| exchange(ends));
        let refused = connect(scene.sites.container(0).netns(), (VIPS[0], 80)).unwrap_err();
        assert_eq!(refused.kind(), ErrorKind::ConnectionRefused, "it takes no new ones");
        scene.replace(&service("", "drain = \"4s\""));
        expect_resets(connections);
    }
}

#[test]
fn both_ends_are_reset_when_a_service_is_removed() {
    for backend in [1, 2] {
        let mut scene = Scene::start(backend, "", "");
        let connections = scene.connect();
        scene.replace("");
        expect_resets(connections);
    }
}

/// Linux answers one invalid segment of a connection per half second, and a keepalive is such a segment.
#[test]
fn a_client_that_ignores_the_first_probe_is_reset() {
    let mut scene = Scene::start(1, "", "");
    let connections = scene.connect();
    for (_, [_, backend]) in &connections {
        set_socket_keepalive(backend, true).unwrap();
        set_tcp_keepidle(backend, Duration::from_secs(1)).unwrap();
    }
    let keepalives = || scene.sites.container(1).netns().run(keepalives_sent).unwrap();
    eventually("the backend sends keepalives", PATIENCE, || (keepalives() > 0).then_some(()));
    scene.replace("");
    expect_resets(connections);
}

/// `TcpExtTCPKeepAlive` of this thread's namespace.
fn keepalives_sent() -> u64 {
    let text = std::fs::read_to_string("/proc/thread-self/net/netstat").unwrap();
    let mut lines = text.lines().map(str::split_whitespace);
    let mut columns = lines.next().unwrap().zip(lines.next().unwrap());
    columns.find(|(name, _)| *name == "TCPKeepAlive").unwrap().1.parse().unwrap()
}

#[test]
fn both_ends_of_an_idle_connection_are_reset() {
    let masqueraded = "idle = { tcp = \"4s\" }\nmasquerade = true";
    for (backend, settings) in [(1, masqueraded), (2, "idle = { tcp = \"4s\" }")] {
        let scene = Scene::start(backend, "", settings);
        expect_resets(scene.connect());
    }
}
