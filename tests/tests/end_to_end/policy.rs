//! Access rules, copies and marks, with the kernel's own TCP and echo.

use std::net::{IpAddr, SocketAddr, TcpStream};
use std::time::Duration;

use tests::greeter::{connect, greeted, serve, speak};
use tests::raw::{Frame, Raw};
use tests::{DEVICE, Family, PATIENCE, Paced, Plan, World, eventually};

/// How long nobody answers who may not.
const SILENCE: Duration = Duration::from_millis(500);

/// Copies are for it, whatever its rules say.
const PROBE: &str = "acl = [\"allow icmp from b\", \"allow any to b\"]";

fn plan(acl: &str) -> Plan {
    Plan::new().network("web", "").port("a", acl).port("b", "").port("probe", PROBE)
}

fn is_denied(world: &World, from: &str, to: (IpAddr, u16)) -> bool {
    let connect = || TcpStream::connect_timeout(&SocketAddr::from(to), SILENCE).is_err();
    world.netns(from).run(connect).unwrap()
}

/// How often each rule was the one, by its words.
fn hits(world: &World, rule: &str) -> u64 {
    let shown = world.show("rules");
    let rules = shown["rules"].as_array().unwrap();
    let found = rules.iter().find(|row| row["rule"] == rule);
    found.unwrap_or_else(|| panic!("{shown}"))["hits"].as_u64().unwrap()
}

#[test]
fn connections_are_allowed_by_rules_and_go_on_while_these_change() {
    let acl =
        "acl = [\"deny tcp to b port 81\", \"allow any to any\", \"allow tcp from b port 80\"]";
    let mut world = World::start(plan(acl));
    for port in ["a", "b"] {
        for number in [80, 81] {
            serve(world.netns(port), number, usize::from(number));
        }
    }
    for family in Family::BOTH {
        let [a, b] = ["a", "b"].map(|port| world.plan().address(port, family));
        let (own_a, own_b) = (a.to_string(), b.to_string());
        let mut open = connect(world.netns("a"), (&own_b, 80)).unwrap();
        assert_eq!(greeted(&mut open), (80, a));
        assert!(is_denied(&world, "a", (b, 81)));
        assert!(is_denied(&world, "b", (a, 81)), "none allows it");
        let mut back = connect(world.netns("b"), (&own_a, 80)).unwrap();
        assert_eq!(greeted(&mut back), (80, b));
        connect(world.netns("probe"), (&own_b, 81)).expect("nobody else is concerned");
    }
    assert!(hits(&world, "deny tcp to b port 81") >= 2);
    assert_eq!(hits(&world, "allow tcp from b port 80"), 2);

    // What is open is judged anew: it was begun by `a`, which may still do that.
    let b = world.plan().address("b", Family::V4).to_string();
    let mut open = connect(world.netns("a"), (&b, 80)).unwrap();
    greeted(&mut open);
    world.reload(plan("acl = \"allow tcp to b port 80\""));
    let echo = |stream: &mut TcpStream| {
        use std::io::{Read, Write};
        stream.set_read_timeout(Some(SILENCE)).unwrap();
        stream.write_all(b"67").and_then(|()| stream.read_exact(&mut [0; 2])).is_ok()
    };
    speak(&mut open);
    world.reload(plan("acl = []"));
    eventually("the rules are in force", PATIENCE, || (!echo(&mut open)).then_some(()));
    assert!(!world.answers("b", "a", Family::V4));
    assert!(world.answers("b", "probe", Family::V4));
    world.reload(plan(""));
    // The kernel sends again what was lost.
    eventually("the connection goes on", PATIENCE, || echo(&mut open).then_some(()));
}

#[test]
fn mistyped_rules_are_refused_or_reported() {
    let mut world = World::start(plan("acl = [\"deny tcp to ANY port 81\", \"allow any\"]"));
    serve(world.netns("b"), 81, 81);
    assert!(is_denied(&world, "a", (world.plan().address("b", Family::V4), 81)));

    let create = ["network", "create", "more", "--subnet", "10.201.0.0/24", "--acl"];
    let error = world.call(&[&create[..], &["deny tcp to 10.0.9.066"]].concat()).unwrap_err();
    assert!(error.contains("10.0.9.066") && error.contains("not an address"), "{error}");

    let output = world.command(&[&create[..], &["deny tcp to dbb"]].concat()).output().unwrap();
    let warning = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && warning.contains("nothing is named `dbb`"), "{warning}");
    assert!(world.call(&["show", "rules"]).unwrap().contains("nothing is named `dbb`"));
    let log = world.switch().log_tail();
    assert!(log.contains("`dbb`"), "{log}");
}

/// All packets before a change pass, and none behind it: one gap for each time that a flow is denied.
#[test]
fn a_change_under_load_is_exact() {
    const TIMES: usize = 7;
    let [allows, denies] = ["acl = \"allow any\"", "acl = [\"deny udp\", \"allow any\"]"];
    let mut world = World::start(plan(allows));
    assert_eq!(world.ping("a", "b", Family::V4).lost(), 0);
    let flow = Paced::start(&world.pair("a", "b", Family::V4), Duration::from_micros(100));
    for _ in 0..TIMES {
        flow.wait_for_arrival();
        let before = world.drops("denied");
        world.reload(plan(denies));
        eventually("packets are denied", PATIENCE, || {
            (world.drops("denied") > before + 31).then_some(())
        });
        world.reload(plan(allows));
    }
    flow.wait_for_arrival();
    let lost = flow.stop().lost();
    assert_eq!(lost.chunk_by(|one, next| one + 1 == *next).count(), TIMES);
    assert_eq!(lost.len() as u64, world.drops("denied"));
}

#[test]
fn a_probe_gets_copies_and_marks_are_seen_there() {
    let mut world = World::start(plan(
        "dscp = \"ef\"\nmirror_to = { port = \"probe\", filter = \"icmp\", snaplen = \"60B\" }",
    ));
    let mut probe = Raw::open(world.netns("probe"), DEVICE);
    assert_eq!(world.ping("a", "b", Family::V4).lost(), 0);
    assert_eq!(world.ping("a", "b", Family::V6).lost(), 0);
    let mac = |world: &World, port: &str| world.link(port).unwrap().mac.0;
    let [a, b] = ["a", "b"].map(|port| mac(&world, port));
    // Others come because they are for everybody.
    let echoes = |frames: &[Frame], from: [u8; 6]| -> Vec<Vec<u8>> {
        let own = frames.iter().map(|(frame, _)| frame);
        own.filter(|frame| frame[6..14] == [&from[..], &[8, 0]].concat()).cloned().collect()
    };
    let copies =
        probe.gather(&[2], |frames| [a, b].iter().all(|port| echoes(frames, *port).len() >= 3));
    for (from, class) in [(a, 0), (b, 46 << 2)] {
        let copies = echoes(&copies, from);
        assert_eq!(copies.len(), 3, "{copies:?}");
        for frame in copies {
            assert_eq!((frame.len(), frame[23]), (60, 1), "an echo, cut: {frame:?}");
            // Requests are copied as they come; answers have the mark that the requests had by then.
            assert_eq!(frame[15], class);
        }
    }
    // Without the mirror nothing more comes.
    world.reload(plan(""));
    eventually("copies end", PATIENCE, || {
        assert_eq!(world.ping("a", "b", Family::V4).lost(), 0);
        assert_eq!(world.ping("b", "probe", Family::V4).lost(), 0);
        let others = probe.gather(&b, |frames| !frames.is_empty());
        others.iter().all(|(frame, _)| frame[..6] != a).then_some(())
    });
}
