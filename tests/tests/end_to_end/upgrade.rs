//! A new heddle takes over from the running one: nothing is lost, nothing overtakes, and who refuses has changed nothing.

use std::collections::{HashMap, HashSet};
use std::fs;
use std::iter::successors;
use std::net::{IpAddr, SocketAddr, TcpStream, UdpSocket};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use dataplane::device::netns::Netns;
use perf::lab::overlay::{self, Encryption, HostKind};
use perf::lab::traffic::Pair;
use perf::lab::traffic::listen::Listener;
use perf::lab::underlay::Underlay;
use serde_json::{Value, json};
use tests::greeter::{connect, greeted, serve, speak};
use tests::{Arrivals, Family, Kind, PATIENCE, Paced, Plan, Sites, World, eventually, heddle};

/// From one datagram of a flow to the next: there are two flows at a time, each way or by each IP version.
const PACE: Duration = Duration::from_micros(100);

/// A service's addresses.
const VIPS: [&str; 2] = ["10.200.1.200", "fd00:200:1::200"];
const MANY: u64 = 100_000;
/// What a new heddle refuses only when it has been given everything.
const KEYLESS: &str = "\n[[peer]]\nname = \"x\"\naddress = \"192.0.2.67\"\n\
                       [[sa]]\npeer = \"x\"\ndirection = \"out\"\nspi = 257\nkey_file = \"/nowhere\"\n";

#[test]
fn no_packet_between_containers_is_lost() {
    for kind in Kind::ALL {
        let plan = Plan::new().network("web", "").port("a", "").of(kind).port("b", "").of(kind);
        let mut world = World::start(plan);
        serve(world.netns("b"), 80, 1);
        let address = world.plan().address("b", Family::V4).to_string();
        let mut stream = connect(world.netns("a"), (&address, 80)).unwrap();
        greeted(&mut stream);
        let received_before = received(&world, "b");
        let flows = Family::BOTH.map(|family| flow(&world, ["a", "b"], family));
        for _ in 0..3 {
            let report = world.upgrade(&[]).unwrap();
            tell(kind, &report);
            assert_eq!(report["anew"], json!([]), "{kind:?}");
            speak(&mut stream);
        }
        let arrivals = flows.map(finish);
        arrivals.iter().for_each(check);
        let sent: u64 = arrivals.iter().map(|flow| flow.sent).sum();
        assert!(received(&world, "b") >= received_before + sent, "it counts on");
        // Whoever runs now does all that the first one did.
        let body = json!({ "name": "more", "driver": "bridge" });
        world.api().create("networks", &body).unwrap();
        assert_eq!(world.ping("b", "a", Family::V6).lost(), 0);
        world.switch().reload().unwrap();
        world.end(tests::End::Stopped);
    }
}

#[test]
fn who_refuses_has_changed_nothing() {
    let mut world = World::start(Plan::pair("").all_of(Kind::Tap));
    let flow = flow(&world, ["a", "b"], Family::V4);
    let directory = world.lab().directory().to_owned();
    let program = |name: &str, text: &str| program(&directory.join(name), text);
    let refusals = [
        ("/nonexistent".to_owned(), "cannot start /nonexistent"),
        (program("ends", "exit 3"), "exit status: 3"),
        (program("hangs", "exec sleep 60"), "did not respond"),
        (program("wraps", &format!("'{}' \"$@\"; exit $?", heddle().display())), "`exec` it"),
    ];
    for (binary, why) in &refusals {
        let refused = world.upgrade(&["--binary", binary]).unwrap_err();
        assert!(refused.contains(why), "{refused}");
    }
    // The same program, by configurations that it can't have: one shows at once, the other when it has taken things over.
    let path = directory.join("host.toml");
    let good = fs::read_to_string(&path).unwrap();
    let keyless = format!("{good}\n[underlay]\ndevice = \"lo\"\naddress = \"127.0.0.1\"{KEYLESS}");
    for (bad, why) in [(good.replace("driver", "drivre"), "drivre"), (keyless, "/nowhere")] {
        fs::write(&path, bad).unwrap();
        let refused = world.upgrade(&[]).unwrap_err();
        assert!(refused.contains(why), "{refused}");
    }
    fs::write(&path, good).unwrap();
    world.api().create("networks", &json!({ "name": "more", "driver": "bridge" })).unwrap();
    world.upgrade(&[]).unwrap();
    assert!(world.call(&["network", "ls"]).unwrap().contains("more"));
    check(&finish(flow));
}

/// Nobody else is left then but the one before.
#[test]
fn who_ends_right_after_it_has_taken_over_is_replaced() {
    let mut world = World::start(Plan::pair("").all_of(Kind::Tap));
    let doomed = doomed(world.lab().directory());
    let refused = world.upgrade(&["--binary", &doomed]).unwrap_err();
    assert!(refused.contains("signal: 9"), "{refused}");
    for family in Family::BOTH {
        assert_eq!(world.ping("a", "b", family).lost(), 0);
    }
    let flow = flow(&world, ["a", "b"], Family::V4);
    world.upgrade(&[]).unwrap();
    check(&finish(flow));
}

/// Writes a script, and answers its path.
fn program(path: &Path, text: &str) -> String {
    fs::write(path, format!("#!/bin/sh\n{text}\n")).unwrap();
    fs::set_permissions(path, PermissionsExt::from_mode(0o755)).unwrap();
    path.display().to_string()
}

/// A heddle that is killed as soon as it has taken over. Its priority keeps the kill within the rollback window
/// of 100 ms on a busy machine.
fn doomed(directory: &Path) -> String {
    let (fifo, heddle) = (directory.join("log"), heddle());
    let (fifo, heddle) = (fifo.display(), heddle.display());
    let text = format!(
        "renice -n -20 $$ >/dev/null\nmkfifo '{fifo}'\n(grep -q 'taken over' '{fifo}'; kill -9 $$) &\n\
         exec '{heddle}' \"$@\" >'{fifo}' 2>&1"
    );
    program(&directory.join("doomed"), &text)
}

/// Keys go to the new heddle before it refuses, and it seals packets by them before it is killed.
#[test]
fn no_nonce_comes_again_when_the_new_one_fails() {
    let mut sites = encrypted("udp", "");
    let nonces = Nonces::watch(&sites);
    let refusal = |sites: &Sites, more: &[&str]| {
        let output = sites.command(0, &[&["upgrade"], more].concat()).output().unwrap();
        assert!(!output.status.success());
        String::from_utf8(output.stderr).unwrap()
    };
    let flows = both_ways(&sites, Paced::start, PACE * 5);
    sites.configure(0, |text| text + KEYLESS);
    let why = refusal(&sites, &[]);
    assert!(why.contains("/nowhere"), "{why}");
    sites.configure(0, |text| text);
    (0..3).for_each(|_| hand_over(&mut sites, 0));
    flows.map(finish).iter().for_each(check);

    // What it has in its hands is lost with it.
    let flows = both_ways(&sites, Paced::start, PACE * 5);
    let directory = tempfile::tempdir().unwrap();
    let why = refusal(&sites, &["--binary", &doomed(directory.path())]);
    assert!(why.contains("signal: 9"), "{why}");
    sites.transfer(overlay::Family::V4);
    flows.into_iter().for_each(|flow| _ = flow.stop());
    nonces.check();
}

/// Between two hosts, each of which is upgraded, on the wire between them everything that was sealed is looked at.
#[test]
fn an_encrypted_overlay_goes_on_and_no_nonce_comes_again() {
    for io in ["udp", "af_xdp"] {
        let mut sites = encrypted(io, "");
        let nonces = Nonces::watch(&sites);
        let flows = both_ways(&sites, Paced::start, PACE * 5);
        for host in [0, 1, 0, 1] {
            hand_over(&mut sites, host);
        }
        flows.map(finish).iter().for_each(check);
        nonces.check();
    }
}

#[test]
fn nothing_is_lost_with_many_connections() {
    upgrade_under_load(Paced::start, |_| 2000);
}

#[test]
#[ignore = "it measures the highest loss-free rate, which needs an idle machine"]
fn nothing_is_lost_at_half_of_what_gets_through() {
    upgrade_under_load(Paced::open_loop, |sites| loss_free_rate(sites) / 2);
}

/// The highest rate in packets per second that passes in both directions without a loss.
fn loss_free_rate(sites: &Sites) -> u32 {
    let passes = |rate: &u32| {
        let flows = both_ways(sites, Paced::open_loop, Duration::from_secs(1) / *rate);
        thread::sleep(Duration::from_secs(1));
        let arrivals = flows.map(Paced::stop);
        println!("{rate}: {:?}", arrivals.each_ref().map(|flow| (flow.sent, flow.lost().len())));
        arrivals.iter().all(|flow| flow.lost().is_empty() && flow.sent > u64::from(*rate) * 9 / 10)
    };
    let rates = successors(Some(2000), |rate| Some(rate + rate / 4));
    // Another program may have had the cores for a moment.
    rates.take_while(|rate| passes(rate) || passes(rate)).last().expect("a rate")
}

/// Upgrades both hosts twice, with encryption, 100,000 connections, open TCP streams, and datagrams in both directions at
/// the rate that `rate` returns, in packets per second.
fn upgrade_under_load(start: StartFlow, rate: impl FnOnce(&Sites) -> u32) {
    let members = overlay::Plan::pair("", Underlay::default(), [HostKind::Heddle; 2]);
    let backends = members.addresses(1).map(|address| format!("{{ address = \"{address}\" }}"));
    let mut sites = encrypted(
        "udp",
        &format!(
            "\n[[service]]\nname = \"front\"\nnetwork = \"web\"\nvip = {VIPS:?}\nidle = {{ udp = \"5m\" }}\n\
             ports = [{{ target = 80 }}, {{ target = 81, protocol = \"udp\" }}, {{ target = 82, protocol = \"udp\" }}]\n\
             backends = [{}]\n",
            backends.join(", ")
        ),
    );
    serve(sites.container(1).netns(), 80, 1);
    let mut streams = streams(sites.container(0).netns());
    eventually("there are many", PATIENCE * 8, || {
        let own = sites.topology().plan().addresses(0);
        for (service, own) in [81, 82].into_iter().flat_map(|port| services(port).zip(own)) {
            sites.container(0).netns().run(|| begin_many(own, service)).unwrap();
        }
        (count(&sites.show(0, "connections")) >= MANY).then_some(())
    });
    // The reply follows the datagrams that are still queued.
    eventually("the queues drain", PATIENCE, || {
        (sites.lost([0, 1], overlay::Family::V4, 56) == 0).then_some(())
    });
    let rate = rate(&sites);
    let connections = count(&sites.show(0, "connections"));
    let nonces = Nonces::watch(&sites);
    let flows = both_ways(&sites, start, Duration::from_secs(1) / rate);
    for host in [0, 1, 0, 1] {
        hand_over(&mut sites, host);
        streams.iter_mut().for_each(speak);
    }
    flows.map(finish).iter().for_each(check);
    nonces.check();
    assert_eq!(count(&sites.show(0, "connections")), connections);
    println!("figure: {connections} connections, {rate} packets a second each way");
}

/// Two hosts with a container each, and keys.
fn encrypted(io: &str, more: &str) -> Sites {
    // Where AF_XDP takes frames from a host, nobody else there sees them.
    let underlay = Underlay { tapped: true, ..Underlay::default() };
    let encryption = Some(Encryption::Agreed);
    let mut plan =
        overlay::Plan { encryption, ..overlay::Plan::pair("", underlay, [HostKind::Heddle; 2]) };
    plan.settings.underlay = format!("io = \"{io}\"\n");
    more.clone_into(&mut plan.settings.more);
    let sites = Sites::start(plan);
    sites.wait_for_keys();
    for ends in [[0, 1], [1, 0]] {
        assert_eq!(sites.lost(ends, overlay::Family::V4, 56), 0);
    }
    sites
}

type StartFlow = fn(&Pair<'_>, Duration) -> Paced;

fn both_ways(sites: &Sites, start: StartFlow, pace: Duration) -> [Paced; 2] {
    [[0, 1], [1, 0]]
        .map(|[from, to]| start(&sites.topology().pair(from, to, overlay::Family::V4), pace))
}

/// Upgrades a host's heddle, whose keys go on.
fn hand_over(sites: &mut Sites, host: usize) {
    let before = indices(sites, host);
    let report = sites.hand_over(host);
    tell(host, &report);
    assert_eq!(report["anew"], json!([]));
    assert_eq!(indices(sites, host), before, "the same keys");
}

/// Looks at everything sealed that is on the wire between hosts.
struct Nonces {
    end: Arc<AtomicBool>,
    watcher: JoinHandle<(usize, usize)>,
}

impl Nonces {
    fn watch(sites: &Sites) -> Self {
        let wire = Listener::open(sites.topology().wire().middle().unwrap().netns()).unwrap();
        wire.set_buffer_size(64 << 20).unwrap();
        let end = Arc::new(AtomicBool::new(false));
        let ends = Arc::clone(&end);
        let watcher = thread::spawn(move || {
            let (mut seen, mut again) = (HashMap::new(), 0_usize);
            while !ends.load(Ordering::Relaxed) {
                for frame in wire.frames().unwrap() {
                    let Some(nonce) = nonce(&frame) else { continue };
                    // A frame is heard as it comes to the bridge, and as it leaves.
                    again +=
                        usize::from(seen.entry(nonce).or_insert_with(|| frame.clone()) != &frame);
                }
                thread::sleep(Duration::from_millis(1));
            }
            (seen.len(), again)
        });
        Self { end, watcher }
    }

    /// None came twice.
    fn check(self) {
        self.end.store(true, Ordering::Relaxed);
        let (sealed, again) = self.watcher.join().unwrap();
        println!("figure: {sealed} sealed packets on the wire, {again} nonces twice");
        assert!(sealed > 1000 && again == 0, "{again} of {sealed}");
    }
}

/// A hundred thousand of them, of which some are TCP and speak on.
#[test]
fn connections_to_a_service_go_on() {
    let plan = Plan::new().network("web", "").port("server", "").port("x", "").port("y", "");
    let mut world = World::start(plan);
    let service = json!({
        "name": "front", "network": "web", "vip": VIPS, "idle": { "udp": "5m" },
        "ports": [{ "target": 80 }, { "target": 81, "protocol": "udp" }],
        "backends": [{ "endpoint": "server" }],
    });
    world.api().create("services", &service).unwrap();
    serve(world.netns("server"), 80, 1);
    let mut streams = streams(world.netns("x"));
    eventually("there are many", PATIENCE * 8, || {
        for client in ["x", "y"] {
            for (service, family) in services(81).zip(Family::BOTH) {
                let own = world.plan().address(client, family);
                world.netns(client).run(|| begin_many(own, service)).unwrap();
            }
        }
        (count(&world.show("connections")) >= MANY).then_some(())
    });
    // A reply follows the datagrams that are still queued.
    for client in ["x", "y"] {
        eventually("the queues drain", PATIENCE, || {
            world.answers("server", client, Family::V4).then_some(())
        });
        assert_eq!(world.ping(client, "server", Family::V4).lost(), 0);
    }
    let before = count(&world.show("connections"));

    let flow = flow(&world, ["x", "server"], Family::V4);
    let report = world.upgrade(&[]).unwrap();
    tell(format!("{before} connections"), &report);
    assert_eq!(count(&world.show("connections")), before);
    streams.iter_mut().for_each(speak);
    check(&finish(flow));
}

/// What can't be taken over is opened anew, and named.
#[test]
fn what_is_begun_anew_is_named() {
    let plan =
        Plan::new().network("web", "").port("a", "").port("b", "").all_of(Kind::Tap).port("x", "");
    let mut world = World::start(plan.of(Kind::VethXdp));
    let [flow, other] = ["b", "x"].map(|to| flow(&world, ["a", to], Family::V4));
    // Its sockets are of another kind than what it is to have.
    let path = world.lab().directory().join("host.toml");
    let text = fs::read_to_string(&path).unwrap();
    fs::write(&path, text.replace("af_xdp", "af_packet")).unwrap();
    let report = world.upgrade(&[]).unwrap();
    let anew = report["anew"].as_array().unwrap();
    assert!(anew.len() == 1 && anew[0].as_str().unwrap().contains("`x`"), "{anew:?}");
    check(&finish(flow));
    eventually("it is served again", PATIENCE, || {
        world.answers("x", "a", Family::V4).then_some(())
    });
    other.wait_for_arrival();
}

/// Starts a flow between neighbours that know each other: what waits for a neighbour's address is overtaken.
fn flow(world: &World, [from, to]: [&str; 2], family: Family) -> Paced {
    assert_eq!(world.ping(from, to, family).lost(), 0);
    Paced::start(&world.pair(from, to, family), PACE)
}

/// Packets that have left by a port.
fn received(world: &World, port: &str) -> u64 {
    let ports = world.show("ports");
    let found = ports["ports"].as_array().unwrap().iter().find(|one| one["name"] == port);
    found.and_then(|one| one["tx_packets"].as_u64()).unwrap()
}

/// Streams to the service by both of its addresses, each greeted.
fn streams(client: &Netns) -> Vec<TcpStream> {
    let mut streams: Vec<_> =
        VIPS.iter().cycle().take(67).map(|vip| connect(client, (vip, 80)).unwrap()).collect();
    streams.iter_mut().for_each(|stream| assert_eq!(greeted(stream).0, 1));
    streams
}

/// Where the service listens at a port.
fn services(port: u16) -> impl Iterator<Item = SocketAddr> {
    VIPS.into_iter().map(move |vip| SocketAddr::new(vip.parse().unwrap(), port))
}

/// All connections, of what `show` says of them.
fn count(shown: &Value) -> u64 {
    shown["omitted"].as_u64().unwrap() + shown["connections"].as_array().unwrap().len() as u64
}

/// Stops a flow once it has sent enough for [`check`].
fn finish(flow: Paced) -> Arrivals {
    flow.stop_after(1000)
}

/// Nothing is lost, and nothing has overtaken.
fn check(arrivals: &Arrivals) {
    let lost = arrivals.lost();
    assert!(arrivals.sent > 1000 && lost.is_empty(), "{} of {}", lost.len(), arrivals.sent);
    let mut pairs = arrivals.received.windows(2);
    let overtaken = pairs.find(|pair| pair[0].0 > pair[1].0);
    assert!(overtaken.is_none(), "{overtaken:?}");
}

fn tell(what: impl std::fmt::Debug, report: &Value) {
    let pause = Duration::from_micros(report["pause_us"].as_u64().unwrap());
    println!("figure: {what:?}: packets waited for {pause:?}, of {} ms", report["took_ms"]);
}

/// The indices of the associations that a host has.
fn indices(sites: &Sites, host: usize) -> HashSet<String> {
    let sas = sites.show(host, "sas");
    let all = sas["sas"].as_array().unwrap().iter();
    all.map(|sa| sa["spi"].as_str().unwrap().to_owned()).collect()
}

/// Index and initialisation vector of ESP over IPv4, be it in UDP or not (RFC 3948, RFC 4106).
fn nonce(frame: &[u8]) -> Option<([u8; 4], [u8; 8])> {
    let at = match (frame.get(12..14)?, *frame.get(23)?) {
        ([8, 0], 50) => 34,
        ([8, 0], 17) if frame.get(36..38)? == 4500_u16.to_be_bytes() => 42,
        _ => return None,
    };
    let esp = frame.get(at..at + 16)?;
    Some((esp[..4].try_into().ok()?, esp[8..].try_into().ok()?))
}

/// Sends a datagram to a service from half of an address's ports, no faster than they are taken.
fn begin_many(own: IpAddr, service: SocketAddr) {
    for port in 1 << 14..3 << 14 {
        let Ok(socket) = UdpSocket::bind((own, port)) else { continue };
        socket.send_to(b"hello", service).unwrap();
        if port % 256 == 0 {
            thread::sleep(Duration::from_millis(1));
        }
    }
}
