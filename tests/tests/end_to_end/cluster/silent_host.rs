//! A member whose daemon is down, while its kernel forwards the offloaded flows.

use tests::daemon_down::{expire_lease, flush_neighbors};

use super::*;

const LIVE: usize = 0;
const SILENT: usize = 1;
const GATEWAY: &str = "10.67.0.1";
const SERVICE: &str = "10.67.0.100";
/// Longer than a dead host's endpoints are kept if its data path does not answer.
const PROBING_TIME: Duration = Duration::from_secs(6);

/// Containers 0 and 1 are on the live host, and 2 and 3 on the silent one. The service's backends
/// are 1 and 2.
fn start() -> Testbed<Overlay> {
    let testbed = start_cluster(overlay_hosts(&[2, 2]), without_objects);
    testbed.on(LIVE).run("network create app --driver overlay --subnet 10.67.0.0/24");
    wait_for_network(&testbed, SILENT, "app");
    for container in 0..4 {
        create_endpoint(&testbed, container);
        serve(testbed.container(container), ECHO_PORT, container);
    }
    let ports = format!("--port {ECHO_PORT} --port {ECHO_PORT}/udp");
    let options = format!("--vip {SERVICE} {ports} --backend app-1 --backend app-2");
    testbed.on(LIVE).run(&format!("service create echo --network app {options}"));
    for (from, to) in [(0, 2), (0, 3), (3, 0), (3, 1)] {
        testbed.container(from).wait_for_ping(address(to));
    }
    testbed.container(3).wait_for_ping(ip(SERVICE));
    testbed
}

fn address(container: usize) -> IpAddr {
    ip(&format!("10.67.0.1{container}"))
}

fn create_endpoint(testbed: &Testbed<Overlay>, container: usize) {
    let netns = testbed.container(container).netns_name();
    let options = format!("--kind veth --netns {netns} --address {}", address(container));
    let host = testbed.on(testbed.plan().places[container]);
    host.run(&format!("endpoint create app-{container} --network app {options}"));
}

/// Offloaded connections from both hosts: to both hosts' endpoints, and through the service to both
/// backends.
fn open_streams(testbed: &Testbed<Overlay>) -> Vec<TcpStream> {
    let direct = [(0, 3), (1, 3), (3, 1), (3, 2)]
        .map(|(from, to)| open(testbed.container(from), (address(to), ECHO_PORT)));
    let balanced = [(0, 2), (3, 1), (3, 2)].map(|(from, backend)| {
        eventually("the service selects the backend", || {
            let mut stream = connect(testbed.container(from), (SERVICE, ECHO_PORT)).ok()?;
            (read_banner(&mut stream).0 == backend).then_some(stream)
        })
    });
    let streams = direct.into_iter().chain(balanced);
    streams.map(|stream| testbed.on(SILENT).wait_until_offloaded(stream)).collect()
}

fn use_for(streams: &mut [TcpStream], time: Duration) {
    let started = Instant::now();
    while started.elapsed() < time {
        streams.iter_mut().for_each(round_trip);
        thread::sleep(Duration::from_millis(200));
    }
}

fn wait_for_state(testbed: &Testbed<Overlay>, state: &str) {
    wait_until(state, || member_state(testbed, LIVE, SILENT) == state);
}

/// Starts the silent host's daemon with the configuration that it had.
fn start_again(testbed: &Testbed<Overlay>) -> Switch {
    let toml = without_objects(&testbed.configuration(SILENT));
    let switch = Switch::start(testbed.lab(), testbed.host(SILENT), &heddle(), &toml).unwrap();
    wait_for_state(testbed, "alive");
    switch
}

#[test]
fn a_silent_host_keeps_its_connections_and_gets_no_new_ones() {
    let mut testbed = start();
    let mut streams = open_streams(&testbed);
    testbed.stop(SILENT, Exit::Killed);
    expire_lease(testbed.host(SILENT));
    wait_for_state(&testbed, "dead");
    assert!((0..30).all(|_| tcp_banner(testbed.container(0), (SERVICE, ECHO_PORT)).0 == 1));
    assert_eq!(resolve(testbed.container(0), GATEWAY, "app-1").len(), 1);
    assert_eq!(resolve(testbed.container(0), GATEWAY, "app-3").len(), 0);
    // Without traffic, only the kernel's answers to the probes show that the data path works.
    thread::sleep(PROBING_TIME);
    (0..4).for_each(|container| flush_neighbors(testbed.container(container)));
    streams.iter_mut().for_each(round_trip);
    testbed.upgrade(LIVE);
    streams.iter_mut().for_each(round_trip);
    let _switch = start_again(&testbed);
    use_for(&mut streams, Duration::from_secs(1));
}

#[test]
fn the_flows_of_a_silent_host_do_not_reach_a_new_endpoint_with_an_old_address() {
    let mut testbed = start();
    let mut other_stream = open_streams(&testbed).swap_remove(1);
    let receiver = testbed.container(0).udp_receiver(("0.0.0.0", 67), Duration::from_millis(200));
    let sender = testbed.container(3).connect_udp((address(0), 67).into(), TIMEOUT);
    let arrives = || sender.send(b"x").is_ok() && receiver.recv(&mut [0]).is_ok();
    wait_until("a datagram arrives", arrives);
    testbed.stop(SILENT, Exit::Killed);
    wait_for_state(&testbed, "dead");
    wait_until("a datagram arrives from the silent host", arrives);
    testbed.on(LIVE).run("endpoint rm app-0");
    create_endpoint(&testbed, 0);
    while receiver.recv(&mut [0]).is_ok() {}
    let wait_for_drops = |host: Client| {
        let old_drops = host.drops("stale_egress");
        wait_until("the datagrams are dropped", || {
            assert!(!arrives());
            host.drops("stale_egress") > old_drops
        });
    };
    wait_for_drops(testbed.on(LIVE));
    testbed.upgrade(LIVE);
    wait_for_drops(testbed.on(LIVE));
    wait_for_state(&testbed, "dead");
    wait_for_drops(testbed.on(LIVE));
    round_trip(&mut other_stream);
    testbed.container(0).assert_pings(address(1), 56);
    let _switch = start_again(&testbed);
    wait_until("the new endpoint is reachable", arrives);
}

#[test]
fn a_host_whose_data_path_does_not_answer_loses_its_endpoints() {
    let testbed = start();
    let _streams = open_streams(&testbed);
    testbed.host(LIVE).drop_packets("input", "");
    wait_for_state(&testbed, "dead");
    wait_until("ARP has no answer", || {
        flush_neighbors(testbed.container(0));
        let is_resolved = || testbed.container(0).sh("ip neighbor show to 10.67.0.13");
        !testbed.container(0).can_ping(address(3)) && !is_resolved().contains("lladdr")
    });
}

#[test]
#[ignore = "takes 10 minutes: tests/run --full cluster-slow"]
fn connections_carry_traffic_throughout_a_stop_of_ten_minutes() {
    let mut testbed = start();
    let mut streams = open_streams(&testbed);
    let servers = [(3, address(0)), (0, address(3)), (3, ip(SERVICE))];
    let sockets = servers
        .map(|(from, to)| testbed.container(from).connect_udp((to, ECHO_PORT).into(), TIMEOUT));
    let banners = || sockets.each_ref().map(|socket| request_banner(socket).unwrap());
    let expected = banners();
    (0..10).for_each(|_| assert_eq!(banners(), expected));
    testbed.stop(SILENT, Exit::Stopped);
    let mut use_all = |seconds| {
        for _ in 0..seconds {
            use_for(&mut streams, Duration::from_secs(1));
            assert_eq!(banners(), expected);
        }
    };
    use_all(600);
    assert!(!testbed.container(0).can_connect((address(3), ECHO_PORT), Duration::from_secs(1)));
    let _switch = start_again(&testbed);
    let entries = testbed.on(SILENT).rows("connections");
    assert!(entries.iter().any(|entry| entry["protocol"] == "udp"), "{entries:?}");
    use_all(5);
}
