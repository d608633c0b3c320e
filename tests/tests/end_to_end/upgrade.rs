//! Hot restart with `heddle upgrade`: no packet is lost or reordered, and a failed upgrade changes
//! nothing.

use std::collections::{HashMap, HashSet};
use std::iter::successors;

use tests::prelude::*;

/// The interval between the datagrams of a flow. Two flows run at a time, one per direction or per
/// IP version.
const INTERVAL: Duration = Duration::from_micros(100);

const MIN_CONNECTIONS: u64 = 100_000;
/// Configuration that the new process rejects only after it has received all state.
pub(super) const MISSING_KEY_CONFIG: &str = "\n[[peer]]\nname = \"x\"\naddress = \"192.0.2.67\"\n\
                       [[sa]]\npeer = \"x\"\ndirection = \"out\"\nspi = 257\nkey_file = \"/nowhere\"\n";

#[test]
fn upgrades_lose_no_packet_between_containers() {
    for kind in Kind::ALL {
        let mut testbed = Testbed::start(Plan::pair("").with_all_ports_as(kind));
        serve(testbed.netns("b"), 80, 1);
        let mut stream = echo::open(testbed.netns("a"), (testbed.address("b", V4), 80));
        let received_before = testbed.port("b").tx_packets;
        let flows = Family::BOTH.map(|family| start_flow(&testbed, ["a", "b"], family));
        for _ in 0..3 {
            let report = testbed.upgrade(&[]).unwrap();
            print_pause(kind, &report);
            assert_eq!(report["anew"], json!([]), "{kind:?}");
            round_trip(&mut stream);
        }
        let sent: u64 = flows.map(stop_without_loss).iter().sum();
        let received_after = testbed.port("b").tx_packets;
        assert!(received_after >= received_before + sent, "counters continue across upgrades");
        // The new process handles API requests, traffic, reloads and SIGTERM.
        testbed.create("networks", &json!({ "name": "more", "driver": "bridge" })).unwrap();
        assert_eq!(testbed.ping("b", "a", V6).lost(), 0);
        testbed.switch().reload().unwrap();
        testbed.stop(Exit::Stopped);
    }
}

#[test]
fn an_upgrade_is_refused_when_heddle_is_pid_1() {
    let testbed = Testbed::<Lan<1>>::lan();
    let [host] = &testbed.hosts;
    host.spawn("heddle", "unshare --pid --fork --mount-proc heddle run");
    host.retry("heddle show ports");
    let output = host.try_run("heddle upgrade");
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    assert_contains(&String::from_utf8_lossy(&output.stderr), "process 1");
    host.run("heddle show ports");
}

/// A new process that ends before it has read the state, so that sending that fails.
const EXITS_AFTER_HELLO: &str = r#"exec python3 -c '
import json, os, socket, struct
channel = socket.socket(fileno=0)
channel.shutdown(socket.SHUT_RD)
hello = json.dumps({"here": {"version": "67", "pid": os.getpid(), "state_format": 67}}).encode()
channel.sendall(struct.pack("<QQ", len(hello), 0) + hello)
os._exit(4)'"#;

#[test]
fn a_failed_upgrade_leaves_the_old_process_running() {
    let mut testbed = Testbed::start(Plan::pair("").with_all_ports_as(Kind::Tap));
    let flow = start_flow(&testbed, ["a", "b"], V4);
    let directory = testbed.directory().to_owned();
    let fake_binary =
        |name: &str, text: &str| write_script(&directory.join(name), text).display().to_string();
    let bad_binaries = [
        ("/nonexistent".to_owned(), "cannot start /nonexistent"),
        (fake_binary("ends", "exit 3"), "exit status: 3"),
        (fake_binary("greets", EXITS_AFTER_HELLO), "exit status: 4"),
        (fake_binary("hangs", "exec sleep 60"), "did not respond"),
        (fake_binary("wraps", &format!("'{}' \"$@\"; exit $?", heddle().display())), "`exec` it"),
    ];
    for (binary, message) in &bad_binaries {
        assert_contains(&testbed.upgrade(&["--binary", binary]).unwrap_err(), message);
    }
    // Two invalid configurations: one fails at once, and the other after the state has been handed
    // over.
    let path = directory.join("host.toml");
    let valid_config = fs::read_to_string(&path).unwrap();
    let underlay_toml = "\n[underlay]\ndevice = \"lo\"\naddress = \"127.0.0.1\"";
    let missing_key = format!("{valid_config}{underlay_toml}{MISSING_KEY_CONFIG}");
    let misspelt_key = valid_config.replace("driver", "drivre");
    for (config, message) in [(misspelt_key, "drivre"), (missing_key, "/nowhere")] {
        fs::write(&path, config).unwrap();
        assert_contains(&testbed.upgrade(&[]).unwrap_err(), message);
    }
    fs::write(&path, valid_config).unwrap();
    testbed.create("networks", &json!({ "name": "more", "driver": "bridge" })).unwrap();
    testbed.upgrade(&[]).unwrap();
    assert!(testbed.run("network ls").contains("more"));
    stop_without_loss(flow);
}

#[test]
fn an_upgrade_rolls_back_if_the_new_process_crashes_at_once() {
    let mut testbed = Testbed::start(Plan::pair("").with_all_ports_as(Kind::Tap));
    let crashing_binary = crashing_binary(testbed.directory());
    assert_contains(&testbed.upgrade(&["--binary", &crashing_binary]).unwrap_err(), "signal: 9");
    testbed.assert_pings("a", "b");
    let flow = start_flow(&testbed, ["a", "b"], V4);
    testbed.upgrade(&[]).unwrap();
    stop_without_loss(flow);
}

/// Writes a script that runs heddle and kills it as soon as it has taken over.
fn crashing_binary(directory: &Path) -> String {
    binary_with_takeover_hook(directory, "kill -9 $$")
}

/// The new process receives the SAs before it fails, and encrypts packets with them before it is
/// killed.
#[test]
fn a_failed_upgrade_reuses_no_esp_nonce() {
    let mut testbed = start_encrypted("udp", "");
    let capture = capture_underlay(&testbed);
    let flows = testbed.paced_both_ways(INTERVAL * 5);
    testbed.edit_config(0, |text| text + MISSING_KEY_CONFIG);
    assert_contains(&testbed.on(0).error_of("upgrade"), "/nowhere");
    testbed.edit_config(0, |text| text);
    (0..3).for_each(|_| upgrade_keeping_keys(&mut testbed, 0));
    _ = flows.map(stop_without_loss);

    // The packets in the killed process are lost, so only the nonces are checked.
    let flows = testbed.paced_both_ways(INTERVAL * 5);
    let message =
        testbed.on(0).error_of(&["upgrade", "--binary", &crashing_binary(testbed.directory())]);
    assert_contains(&message, "signal: 9");
    testbed.check_tcp(V4);
    flows.into_iter().for_each(|flow| _ = flow.stop());
    assert_unique_nonces(capture);
}

/// Upgrades each of two hosts twice, and inspects every ESP packet between them.
#[test]
fn upgrades_of_an_encrypted_overlay_lose_no_packet_and_reuse_no_nonce() {
    for io in ["udp", "af_xdp"] {
        let mut testbed = start_encrypted(io, "");
        let capture = capture_underlay(&testbed);
        let flows = testbed.paced_both_ways(INTERVAL * 5);
        [0, 1, 0, 1].into_iter().for_each(|host| upgrade_keeping_keys(&mut testbed, host));
        _ = flows.map(stop_without_loss);
        assert_unique_nonces(capture);
    }
}

test_cases! {
    upgrades_with_100_000_connections_lose_no_packet: upgrade_under_load(Paced::start, |_| 2000),
    #[ignore = "it measures the highest loss-free rate, which needs an idle machine"]
    upgrades_at_half_the_loss_free_rate_lose_no_packet:
        upgrade_under_load(Paced::start_open_loop, |testbed| loss_free_rate(testbed) / 2),
}

/// The highest rate in packets per second that passes in both directions without a loss.
fn loss_free_rate(testbed: &Testbed<Overlay>) -> u32 {
    let is_loss_free = |rate: &u32| {
        let flows = duplex_flows(testbed, Paced::start_open_loop, Duration::from_secs(1) / *rate);
        thread::sleep(Duration::from_secs(1));
        let arrivals = flows.map(Paced::stop);
        println!("{rate}: {:?}", arrivals.each_ref().map(|flow| (flow.sent, flow.lost().len())));
        arrivals.iter().all(|flow| flow.lost().is_empty() && flow.sent > u64::from(*rate) * 9 / 10)
    };
    let rates = successors(Some(2000), |rate| Some(rate + rate / 4));
    // A failed rate is retried, because another program may have briefly occupied the cores.
    rates.take_while(|rate| is_loss_free(rate) || is_loss_free(rate)).last().expect("a rate")
}

/// Upgrades both hosts twice, with encryption, 100,000 connections, open TCP streams, and datagrams
/// in both directions at the rate that `rate` returns, in packets per second.
fn upgrade_under_load(start: StartFlow, rate: impl FnOnce(&Testbed<Overlay>) -> u32) {
    let backends = overlay_hosts(&[1, 1]).addresses(1).map(|address| json!({ "address": address }));
    let udp_port = |port| json!({ "target": port, "protocol": "udp" });
    let ports = [json!({ "target": 80 }), udp_port(81), udp_port(82)];
    let spec =
        json!({ "vip": VIPS, "idle": { "udp": "5m" }, "ports": ports, "backends": backends });
    let mut testbed = start_encrypted("udp", &service_toml("front", spec));
    serve(testbed.container(1), 80, 1);
    let mut streams = open_streams(testbed.container(0).netns());
    wait_within("the connection table is filled", TIMEOUT * 8, || {
        for port in [81, 82] {
            open_udp_flows(
                testbed.container(0),
                testbed.plan().addresses(0),
                port,
                MIN_CONNECTIONS,
            );
        }
        connection_count(&testbed.on(0)) >= MIN_CONNECTIONS
    });
    // The ping queues behind the earlier datagrams, so its reply shows that they have all been
    // processed.
    testbed.wait_for_ping([0, 1]);
    let rate = rate(&testbed);
    let connections = connection_count(&testbed.on(0));
    let capture = capture_underlay(&testbed);
    let flows = duplex_flows(&testbed, start, Duration::from_secs(1) / rate);
    for host in [0, 1, 0, 1] {
        upgrade_keeping_keys(&mut testbed, host);
        streams.iter_mut().for_each(round_trip);
    }
    _ = flows.map(stop_without_loss);
    assert_unique_nonces(capture);
    assert_eq!(connection_count(&testbed.on(0)), connections);
    println!("figure: {connections} connections, {rate} packets a second each way");
}

/// Two hosts with a container each, in an encrypted network whose keys are negotiated.
fn start_encrypted(io: &str, tables: &str) -> Testbed<Overlay> {
    // Puts a bridge between the hosts to capture on, because frames that AF_XDP receives are
    // invisible to a capture on the host.
    let plan = overlay_pair(V4, io).with(|plan| plan.underlay.tapped = true);
    let testbed = Testbed::start(plan.encrypted().with_toml(tables));
    testbed.wait_for_encryption();
    testbed
}

type StartFlow = fn(&Pair<'_>, Duration) -> Paced;

fn duplex_flows(testbed: &Testbed<Overlay>, start: StartFlow, interval: Duration) -> [Paced; 2] {
    [[0, 1], [1, 0]].map(|[from, to]| start(&testbed.pair(from, to, V4), interval))
}

fn upgrade_keeping_keys(testbed: &mut Testbed<Overlay>, host: usize) {
    let old_spis = spis(testbed, host);
    let report = testbed.upgrade(host);
    print_pause(host, &report);
    assert_eq!(report["anew"], json!([]));
    assert_eq!(spis(testbed, host), old_spis, "the same keys");
}

fn capture_underlay(testbed: &Testbed<Overlay>) -> Repeater<Vec<Vec<u8>>> {
    let listener = Listener::open(testbed.wire().middle().unwrap().netns()).unwrap();
    listener.set_buffer_size(64 << 20).unwrap();
    Repeater::start(move || {
        thread::sleep(Duration::from_millis(1));
        listener.frames().unwrap()
    })
}

fn assert_unique_nonces(capture: Repeater<Vec<Vec<u8>>>) {
    let frames = capture.stop();
    let (mut nonces, mut reused_nonces) = (HashMap::new(), 0_usize);
    for frame in frames.iter().flatten() {
        let Some(nonce) = nonce(frame) else { continue };
        // Each frame is captured twice, entering and leaving the bridge, so a nonce counts as
        // reused only if the frames differ.
        reused_nonces += usize::from(*nonces.entry(nonce).or_insert(frame) != frame);
    }
    println!("figure: {} ESP packets on the wire, {reused_nonces} reused nonces", nonces.len());
    assert!(nonces.len() > 1000 && reused_nonces == 0, "{reused_nonces} of {}", nonces.len());
}

/// The full test variant has 100,000 connections, some of which are open TCP streams.
#[test]
fn connections_to_a_service_survive_an_upgrade() {
    let plan = Plan::new().network("web", "").port("server", "").port("x", "").port("y", "");
    let mut testbed = Testbed::start(plan);
    let service = json!({
        "name": "front", "network": "web", "vip": VIPS, "idle": { "udp": "5m" },
        "ports": [{ "target": 80 }, { "target": 81, "protocol": "udp" }],
        "backends": [{ "endpoint": "server" }],
    });
    testbed.create("services", &service).unwrap();
    serve(testbed.netns("server"), 80, 1);
    let mut streams = open_streams(testbed.netns("x"));
    let min_connections = short_or_full(10_000, MIN_CONNECTIONS);
    wait_within("the connection table is filled", TIMEOUT * 8, || {
        for client in ["x", "y"] {
            let sources = Family::BOTH.map(|family| testbed.address(client, family));
            open_udp_flows(testbed.container(client), sources, 81, min_connections);
        }
        connection_count(&testbed) >= min_connections
    });
    // A ping queues behind the earlier datagrams, so its reply shows that they have all been
    // processed.
    for client in ["x", "y"] {
        testbed.netns(client).wait_for_ping(testbed.address("server", V4));
        assert_eq!(testbed.ping(client, "server", V4).lost(), 0);
    }
    let old_count = connection_count(&testbed);

    let flow = start_flow(&testbed, ["x", "server"], V4);
    print_pause(format!("{old_count} connections"), &testbed.upgrade(&[]).unwrap());
    assert_eq!(connection_count(&testbed), old_count);
    streams.iter_mut().for_each(round_trip);
    stop_without_loss(flow);
}

#[test]
fn an_upgrade_reports_the_ports_that_it_reopens() {
    let mut testbed =
        Testbed::start(Plan::pair("").with_all_ports_as(Kind::Tap).port("x", "").of(Kind::VethXdp));
    let [flow, reopened_flow] = ["b", "x"].map(|to| start_flow(&testbed, ["a", to], V4));
    // Changes the port's I/O mode in the configuration, so that the new process cannot reuse its
    // sockets.
    let path = testbed.directory().join("host.toml");
    let text = fs::read_to_string(&path).unwrap();
    fs::write(&path, text.replace("af_xdp", "af_packet")).unwrap();
    let report = testbed.upgrade(&[]).unwrap();
    let reopened_ports = report["anew"].as_array().unwrap();
    assert_eq!(reopened_ports.len(), 1, "{reopened_ports:?}");
    assert_contains(reopened_ports[0].as_str().unwrap(), "`x`");
    stop_without_loss(flow);
    testbed.netns("a").wait_for_ping(testbed.address("x", V4));
    reopened_flow.wait_for_arrival();
}

/// Resolves the neighbour and then starts a flow. Packets that wait for ARP or ND would be
/// reordered.
fn start_flow(testbed: &Testbed, [from, to]: [&str; 2], family: Family) -> Paced {
    assert_eq!(testbed.ping(from, to, family).lost(), 0);
    Paced::start(&testbed.pair(from, to, family), INTERVAL)
}

/// Opens 67 TCP streams to the service over both VIPs, and reads their greetings.
fn open_streams(client: &Netns) -> Vec<TcpStream> {
    let open = |vip| connect(client, (vip, 80)).unwrap();
    let mut streams: Vec<_> = VIPS.iter().cycle().take(67).map(open).collect();
    streams.iter_mut().for_each(|stream| assert_eq!(read_banner(stream).0, 1));
    streams
}

fn connection_count(client: &Client) -> u64 {
    let report = client.show("connections");
    report["omitted"].as_u64().unwrap() + report["connections"].as_array().unwrap().len() as u64
}

/// Stops a flow once it has sent 1,000 datagrams, and asserts that none was lost or reordered.
/// Returns their number.
fn stop_without_loss(flow: Paced) -> u64 {
    let arrivals = flow.stop_after(1000);
    arrivals.assert_in_order();
    arrivals.sent
}

fn print_pause(what: impl std::fmt::Debug, report: &Value) {
    let pause = Duration::from_micros(report["pause_us"].as_u64().unwrap());
    println!("figure: {what:?}: packets waited for {pause:?}, of {} ms", report["took_ms"]);
}

fn spis(testbed: &Testbed<Overlay>, host: usize) -> HashSet<String> {
    testbed.on(host).rows("sas").iter().map(|sa| sa["spi"].as_str().unwrap().to_owned()).collect()
}

/// The SPI and IV of an ESP packet over IPv4, with or without UDP encapsulation (RFC 3948, RFC
/// 4106).
fn nonce(frame: &[u8]) -> Option<([u8; 4], [u8; 8])> {
    let offset = match (frame.get(12..14)?, *frame.get(23)?) {
        ([8, 0], 50) => 34,
        ([8, 0], 17) if frame.get(36..38)? == 4500_u16.to_be_bytes() => 42,
        _ => return None,
    };
    let esp = frame.get(offset..offset + 16)?;
    Some((esp[..4].try_into().ok()?, esp[8..].try_into().ok()?))
}

/// Opens `total / 3` UDP flows to each VIP, so that two calls exceed `total`. Sending is paced so
/// that no queue overflows.
fn open_udp_flows(client: &Container, sources: [IpAddr; 2], service_port: u16, total: u64) {
    let open = |(source, vip)| {
        let service = SocketAddr::new(ip(vip), service_port);
        for port in (1 << 14..).take(usize::try_from(total / 3).unwrap()) {
            let Ok(socket) = UdpSocket::bind((source, port)) else { continue };
            socket.send_to(b"hello", service).unwrap();
            if port % 256 == 0 {
                thread::sleep(Duration::from_millis(1));
            }
        }
    };
    client.netns().run(|| sources.into_iter().zip(VIPS).for_each(open)).unwrap();
}
