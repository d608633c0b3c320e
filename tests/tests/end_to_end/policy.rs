//! ACLs, port mirroring and DSCP marking, with the kernel's TCP and ping.

use rustix::net::{AddressFamily, SocketType, ipproto};
use tests::prelude::*;
use tests::raw::Frame;

const DENY_TIMEOUT: Duration = Duration::from_millis(500);

/// The ACL of the port `probe`, the mirror destination. Mirrored copies reach that port regardless
/// of its ACL.
const PROBE_ACL: &str = "acl = [\"allow icmp from b\", \"allow any to b\"]";

fn plan(acl: &str) -> Plan {
    Plan::new().network("web", "").port("a", acl).port("b", "").port("probe", PROBE_ACL)
}

fn is_denied(testbed: &Testbed, from: &str, to: (IpAddr, u16)) -> bool {
    !testbed.netns(from).can_connect(to, DENY_TIMEOUT)
}

fn rule_hits(testbed: &Testbed, rule: &str) -> u64 {
    testbed.row("rules", "rule", rule).expect(rule)["hits"].as_u64().unwrap()
}

#[test]
fn acls_filter_new_connections_and_reevaluate_open_ones() {
    let acl =
        "acl = [\"deny tcp to b port 81\", \"allow any to any\", \"allow tcp from b port 80\"]";
    let mut testbed = Testbed::start(plan(acl));
    for (port, number) in [("a", 80), ("a", 81), ("b", 80), ("b", 81)] {
        serve(testbed.netns(port), number, usize::from(number));
    }
    for family in Family::BOTH {
        let [a, b] = ["a", "b"].map(|port| testbed.address(port, family));
        assert_eq!(tcp_banner(testbed.netns("a"), (b, 80)), (80, a));
        assert!(is_denied(&testbed, "a", (b, 81)));
        assert!(is_denied(&testbed, "b", (a, 81)), "no rule allows the connection");
        assert_eq!(tcp_banner(testbed.netns("b"), (a, 80)), (80, b));
        connect(testbed.netns("probe"), (b, 81)).expect("the ACL does not affect other ports");
    }
    assert!(rule_hits(&testbed, "deny tcp to b port 81") >= 2);
    assert_eq!(rule_hits(&testbed, "allow tcp from b port 80"), 2);

    // An ACL change re-evaluates open connections. This connection from `a` must survive, because
    // the new ACL still allows it.
    let mut outbound = echo::open(testbed.netns("a"), (testbed.address("b", V4), 80));
    testbed.reload(plan("acl = \"allow tcp to b port 80\""));
    let is_echoed = |stream: &mut TcpStream| {
        stream.set_read_timeout(Some(DENY_TIMEOUT)).unwrap();
        stream.write_all(b"67").and_then(|()| stream.read_exact(&mut [0; 2])).is_ok()
    };
    round_trip(&mut outbound);
    testbed.reload(plan("acl = []"));
    wait_until("the rules are in force", || !is_echoed(&mut outbound));
    assert!(!testbed.can_ping("a", "b", V4));
    assert!(testbed.can_ping("probe", "b", V4));
    testbed.reload(plan(""));
    // The connection resumes, because the kernel retransmits the segments that the ACL dropped.
    wait_until("the connection resumes", || is_echoed(&mut outbound));
}

#[test]
fn an_untracked_segment_is_no_reply_in_either_direction() {
    const ACK: u8 = 0x10;
    let testbed =
        Testbed::start(plan("acl = [\"allow tcp to b port 22\", \"allow tcp from b port 23\"]"));
    let open_raw = || rustix::net::socket(AddressFamily::INET, SocketType::RAW, Some(ipproto::TCP));
    for (from, to, server_port, open_port) in [("b", "a", 22, 23), ("a", "b", 23, 22)] {
        let [sender, receiver] =
            [from, to].map(|port| UdpSocket::from(testbed.netns(port).inside(open_raw)));
        for (source_port, destination_port) in [(server_port, 99), (67, open_port)] {
            let mut segment = [0; 20];
            (segment[1], segment[3], segment[12], segment[13]) =
                (source_port, destination_port, 0x50, ACK);
            sender.send_to(&segment, (testbed.address(to, V4), 0)).unwrap();
        }
        let mut packet = [0; 40];
        receiver.set_read_timeout(Some(TIMEOUT)).unwrap();
        receiver.recv(&mut packet).unwrap();
        assert_eq!(packet[23], open_port, "only the second segment from {from} passes");
    }
}

#[test]
fn mistyped_rules_are_refused_or_reported() {
    let mut testbed = Testbed::start(plan("acl = [\"deny tcp to ANY port 81\", \"allow any\"]"));
    serve(testbed.netns("b"), 81, 81);
    assert!(is_denied(&testbed, "a", (testbed.address("b", V4), 81)));

    let create_args = ["network", "create", "more", "--subnet", "10.201.0.0/24", "--acl"];
    let error = testbed.error_of(&[&create_args[..], &["deny tcp to 10.0.9.066"]].concat());
    assert_contains_all(&error, &["10.0.9.066", "without leading zeroes"]);

    let output =
        testbed.command(&[&create_args[..], &["deny tcp to dbb"]].concat()).output().unwrap();
    let warning = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && warning.contains("nothing is named `dbb`"), "{warning}");
    assert!(testbed.run("show rules").contains("nothing is named `dbb`"));
    assert_contains(&testbed.switch().log_tail(), "`dbb`");
}

/// Each ACL change must take effect at one instant, so the flow has exactly one gap of lost packets
/// per deny period.
#[test]
fn an_acl_change_under_load_takes_effect_atomically() {
    const ROUNDS: usize = 7;
    let [allow_acl, deny_acl] = ["acl = \"allow any\"", "acl = [\"deny udp\", \"allow any\"]"];
    let mut testbed = Testbed::start(plan(allow_acl));
    assert_eq!(testbed.ping("a", "b", V4).lost(), 0);
    let flow = Paced::start(&testbed.pair("a", "b", V4), Duration::from_micros(100));
    for _ in 0..ROUNDS {
        flow.wait_for_arrival();
        let old_drops = testbed.drops("denied");
        testbed.reload(plan(deny_acl));
        wait_until("packets are denied", || testbed.drops("denied") > old_drops + 31);
        testbed.reload(plan(allow_acl));
    }
    flow.wait_for_arrival();
    let lost = flow.stop().lost();
    assert_eq!(lost.chunk_by(|previous, next| previous + 1 == *next).count(), ROUNDS);
    assert_eq!(lost.len() as u64, testbed.drops("denied"));
}

#[test]
fn a_mirror_port_receives_truncated_copies_with_dscp_marks() {
    let mirror = "mirror_to = { port = \"probe\", filter = \"icmp\", snaplen = \"60B\" }";
    let mut testbed = Testbed::start(plan(&format!("dscp = \"ef\"\n{mirror}")));
    let mut probe = Raw::open(testbed.netns("probe"), DEVICE);
    testbed.assert_pings("a", "b");
    let [a, b] = ["a", "b"].map(|port| testbed.link(port).unwrap().mac.0);
    // The probe also receives flooded frames, which are filtered out here.
    let ipv4_from = |frames: &[Frame], from: [u8; 6]| -> Vec<Vec<u8>> {
        let bytes = frames.iter().map(|(frame, _)| frame);
        bytes.filter(|frame| frame[6..14] == [&from[..], &[8, 0]].concat()).cloned().collect()
    };
    let copies = probe.receive_until(&[2], |frames| {
        [a, b].iter().all(|port| ipv4_from(frames, *port).len() >= 3)
    });
    for (from, class) in [(a, 0), (b, 46 << 2)] {
        let copies = ipv4_from(&copies, from);
        assert_eq!(copies.len(), 3, "{copies:?}");
        for frame in copies {
            assert_eq!((frame.len(), frame[23]), (60, 1), "a truncated ICMP packet: {frame:?}");
            // Requests are mirrored before they are marked. Replies carry the DSCP of the marked
            // requests.
            assert_eq!(frame[15], class);
        }
    }
    // Removing the mirror stops the copies.
    testbed.reload(plan(""));
    wait_until("mirroring stops", || {
        assert_eq!(testbed.ping("a", "b", V4).lost(), 0);
        assert_eq!(testbed.ping("b", "probe", V4).lost(), 0);
        let received = probe.receive_until(&b, |frames| !frames.is_empty());
        received.iter().all(|(frame, _)| frame[..6] != a)
    });
}
