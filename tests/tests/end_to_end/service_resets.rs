//! How connections to a service end: removed backends drain, and then both idle ends get a reset.

use rustix::net::sockopt::{set_socket_keepalive, set_tcp_keepidle};
use tests::prelude::*;

/// The host without heddle.
const OUTSIDE_HOST: usize = 2;

/// A client and a backend on the first host, and a backend on the second.
struct ServiceSetup {
    testbed: Testbed<Overlay>,
    backend: usize,
    service_toml: String,
    listener: TcpListener,
}

impl ServiceSetup {
    fn start(backend: usize, underlay: &str, settings: &str) -> Self {
        let plan = overlay_hosts(&[2, 1]).with_kernel_host(0).with_underlay(underlay);
        let service_toml = service(&plan.addresses(backend), settings);
        let testbed = Testbed::start(plan.with_toml(&service_toml));
        let listener = testbed.container(backend).listen(("::", 80));
        Self { testbed, backend, service_toml, listener }
    }

    /// Opens a connection on each path: to the VIPs, from the backend itself, and to each host's
    /// published port. Returns both ends.
    fn connect(&self) -> Vec<(String, [TcpStream; 2])> {
        let vip_paths = [(0, VIPS[0]), (0, VIPS[1]), (self.backend, VIPS[0])];
        let vip_paths =
            vip_paths.map(|(member, vip)| (self.testbed.container(member), vip.to_owned(), 80));
        let outside = self.testbed.host(OUTSIDE_HOST);
        let outside_paths = [0, 1]
            .map(|host| (outside, self.testbed.host_address(host).to_string(), PUBLISHED_PORT));
        let open = |(number, (client, address, port)): (usize, (&Container, String, u16))| {
            let path = format!("path {number} to {address}, backend {}", self.backend);
            let client = eventually(&path, || connect(client.netns(), (&address, port)).ok());
            let mut streams = [client, self.listener.accept().unwrap().0];
            streams.iter().for_each(|end| end.set_read_timeout(Some(TIMEOUT)).unwrap());
            exchange(&mut streams);
            (path, streams)
        };
        vip_paths.into_iter().chain(outside_paths).enumerate().map(open).collect()
    }

    fn replace_service(&mut self, text: &str) {
        self.testbed.reconfigure_all(|config| config.replace(&self.service_toml, text));
    }
}

fn service(backends: &[IpAddr], settings: &str) -> String {
    let backends = Vec::from_iter(backends.iter().map(|address| json!({ "address": address })));
    let ports = [json!({ "target": 80, "published": PUBLISHED_PORT })];
    let spec = json!({ "vip": VIPS, "ports": ports, "backends": backends });
    service_toml("front", spec) + settings + "\n"
}

fn exchange(ends: &mut [TcpStream; 2]) {
    for from in [0, 1] {
        ends[from].write_all(b"?").unwrap();
        ends[1 - from].read_exact(&mut [0]).unwrap();
    }
}

/// Asserts that both ends of each connection get a reset without sending anything.
fn expect_resets(connections: Vec<(String, [TcpStream; 2])>) {
    for (path, ends) in connections {
        for (name, mut end) in ["client", "backend"].into_iter().zip(ends) {
            end.set_read_timeout(Some(TIMEOUT + Duration::from_secs(10))).unwrap();
            let result = end.read(&mut [0]).map_err(|error| error.kind());
            assert_eq!(result, Err(ErrorKind::ConnectionReset), "the {name} of {path}");
        }
    }
}

#[test]
fn a_removed_backend_drains_and_then_both_ends_are_reset() {
    for (backend, underlay) in [(1, ""), (2, ""), (2, "io = \"af_xdp\"\n")] {
        let mut setup = ServiceSetup::start(backend, underlay, "");
        let mut connections = setup.connect();
        setup.replace_service(&service(&[], "drain = \"1h\""));
        for host in [0, 1] {
            let backend_state =
                || setup.testbed.on(host).rows("services")[0]["backends"][0]["state"].take();
            wait_until("the backend is draining", || backend_state() == "draining");
        }
        connections.iter_mut().for_each(|(_, ends)| exchange(ends));
        let error = connect(setup.testbed.container(0), (VIPS[0], 80)).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::ConnectionRefused, "the backend is draining");
        setup.replace_service(&service(&[], "drain = \"4s\""));
        expect_resets(connections);
    }
}

#[test]
fn both_ends_are_reset_when_a_service_or_its_port_is_removed() {
    for (backend, keeps_service) in [(1, false), (2, false), (2, true)] {
        let mut setup = ServiceSetup::start(backend, "", "");
        let connections = setup.connect();
        let changed_service = setup.service_toml.replace("target = 80", "target = 81");
        assert_ne!(changed_service, setup.service_toml);
        setup.replace_service(if keeps_service { &changed_service } else { "" });
        expect_resets(connections);
    }
}

/// Linux rate-limits challenge ACKs to one per connection per 500 ms. The backend's keepalives use
/// up that allowance before the reset arrives.
#[test]
fn a_client_is_reset_even_if_its_challenge_ack_is_rate_limited() {
    let mut setup = ServiceSetup::start(1, "", "");
    let connections = setup.connect();
    for (_, [_, backend]) in &connections {
        set_socket_keepalive(backend, true).unwrap();
        set_tcp_keepidle(backend, Duration::from_secs(1)).unwrap();
    }
    let keepalives = || setup.testbed.container(1).snmp_counter("TcpExt:", "TCPKeepAlive");
    wait_until("the backend sends keepalives", || keepalives() > 0);
    setup.replace_service("");
    expect_resets(connections);
}

#[test]
fn both_ends_are_reset_after_the_idle_timeout() {
    let snat_settings = "idle = { tcp = \"4s\" }\nmasquerade = true";
    for (backend, settings) in [(1, snat_settings), (2, "idle = { tcp = \"4s\" }")] {
        let setup = ServiceSetup::start(backend, "", settings);
        expect_resets(setup.connect());
    }
}
