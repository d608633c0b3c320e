//! A busy host, whose kernel opens the connections that rules allow.

use std::cell::Cell;

use tests::prelude::*;

use super::log::{metric, recent};

/// The connections that workers open before the tc programs get a conntrack table.
pub(crate) const CONNECTIONS_BEFORE_SERVICE_FLOWS: usize = 4096;
const CLIENT_RULE: &str = "allow tcp to any port 7001-7002";
const SERVER_RULE: &str = "allow tcp from a port 7001-7002";

/// Calls `connect` until the kernel opens its connections without a worker.
pub(crate) fn start_service_flows(client: &Client, connect: impl Fn()) {
    (0..CONNECTIONS_BEFORE_SERVICE_FLOWS).for_each(|_| connect());
    wait_for_service_flow(client, connect);
}

/// Like [`start_service_flows`], if the tc programs have the conntrack table already.
pub(crate) fn wait_for_service_flow(client: &Client, connect: impl Fn()) {
    wait_within("the kernel opens connections", CONVERGENCE_TIMEOUT, || {
        let old_packets = client.handled_packets();
        (0..20).for_each(|_| connect());
        client.handled_packets() - old_packets < 10
    });
}

fn plan(server_rule: &str) -> Plan {
    Plan::new()
        .network("web", "")
        .port("a", &format!("acl = {CLIENT_RULE:?}"))
        .port("b", &format!("acl = {server_rule:?}"))
        .host("offload = \"auto\"")
        .with_all_ports_as(Kind::VethPacket)
}

#[test]
fn the_log_and_the_hit_counters_have_every_connection_and_its_bytes() {
    const LENGTH: u64 = 1 << 20;
    let testbed = Testbed::start(plan(SERVER_RULE));
    // With one port for both, a connection to the service could take an open one's tuple.
    let server = (Plan::address_of(1, 3, V4), ECHO_PORT);
    let vip = (Plan::address_of(1, 200, V4), ECHO_PORT + 1);
    for (_, port) in [server, vip] {
        serve(testbed.container("b"), port, 0);
    }
    let count = Cell::new(0);
    let open_to = |socket| {
        count.set(count.get() + 1);
        open(testbed.container("a"), socket)
    };
    let transfer = |stream: &TcpStream| {
        let mut stream = stream;
        for _ in 0..LENGTH / 16_384 {
            stream.write_all(&[7; 16_384]).unwrap();
            stream.read_exact(&mut [0; 16_384]).unwrap();
        }
    };
    // One connection from before each table moves to a BPF array, and one from after both.
    let mut streams = vec![open_to(server)];
    transfer(&streams[0]);
    start_service_flows(&testbed, || drop(open_to(server)));
    streams.push(open_to(server));
    transfer(&streams[1]);
    let service = json!({
        "name": "front",
        "network": "web",
        "vip": vip.0,
        "ports": [{ "target": vip.1 }],
        "backends": [{ "endpoint": "b" }],
    });
    testbed.create("services", &service).unwrap();
    start_service_flows(&testbed, || drop(open_to(vip)));
    streams.push(open_to(vip));
    transfer(&streams[2]);

    streams.iter().for_each(transfer);
    let entries = recent(&testbed, "");
    let large = entries.iter().filter(|entry| entry.request_bytes > 10_000);
    let bytes = Vec::from_iter(large.flat_map(|entry| [entry.request_bytes, entry.reply_bytes]));
    assert_eq!(bytes.len(), 4 * streams.len(), "both directions at both ends");
    assert!(bytes.iter().all(|bytes| (2 * LENGTH..LENGTH * 5 / 2).contains(bytes)), "{bytes:?}");
    wait_for_eq("the logged connections", &(2 * count.get()), || {
        metric(&testbed, "heddle_observed_connections_total", "allowed")
    });
    for rule in [CLIENT_RULE, SERVER_RULE] {
        assert_eq!(testbed.row("rules", "rule", rule).expect(rule)["hits"], count.get());
    }
}

#[test]
fn connections_outlast_the_daemon_but_not_their_rule() {
    const SILENCE: Duration = Duration::from_millis(300);
    let mut testbed = Testbed::start(plan(SERVER_RULE));
    let server = (Plan::address_of(1, 3, V6), ECHO_PORT);
    serve(testbed.container("b"), ECHO_PORT, 0);
    let client = testbed.container("a").reopen();
    let open_in_kernel = |testbed: &Testbed| {
        start_service_flows(testbed, || drop(open(&client, server)));
        open(&client, server)
    };
    let mut streams = vec![open_in_kernel(&testbed)];
    testbed.stop(Exit::Killed);
    wait_until("new connections fail", || client.connect_tcp(server, SILENCE).is_err());
    round_trip(&mut streams[0]);
    testbed.launch_and_wait();
    streams.push(open_in_kernel(&testbed));
    testbed.upgrade(&[]).unwrap();
    streams.push(open_in_kernel(&testbed));
    for stream in &mut streams {
        round_trip(stream);
    }

    testbed.reload(plan("allow tcp from a port 80"));
    client.connect_tcp(server, SILENCE).unwrap_err();
    for stream in &mut streams {
        stream.write_all(b"?").unwrap();
        stream.set_read_timeout(Some(SILENCE)).unwrap();
        stream.read(&mut [0]).unwrap_err();
    }
}
