//! `heddle status` and `heddle doctor` name the ports that do not work, and no others.

use tests::prelude::*;
use tests::raw::{C_TAG, Tag, test_frame};

const FOREIGN_MAC: [u8; 6] = [2, 0, 0, 0, 0, 0x67];

/// The problems of one kind that `heddle status` lists, as `SUBJECT STATUS: DETAIL. FIX`. It runs
/// outside heddle's network namespace.
fn problems(client: &Client, kind: &str) -> Vec<String> {
    describe(&client.run_json("status --json")["problems"], kind)
}

/// The same for the checks of `heddle doctor`.
fn doctor_checks(host: &Container, client: &Client, kind: &str) -> Vec<String> {
    let output = host.output(&mut client.command("doctor --json"));
    describe(&serde_json::from_slice::<Value>(&output.stdout).unwrap()["checks"], kind)
}

fn describe(checks: &Value, kind: &str) -> Vec<String> {
    let checks = checks.as_array().unwrap().iter().filter(|check| check["check"] == kind);
    let describe = |check: &Value| {
        let [subject, status, detail, fix] =
            ["subject", "status", "detail", "fix"].map(|key| check[key].as_str().unwrap_or(""));
        format!("{subject} {status}: {detail}. {fix}")
    };
    checks.map(describe).collect()
}

fn send_foreign_frames(netns: &Container, device: &str, tags: &[Tag]) {
    let socket = Raw::open(netns, device);
    for case in 0..67 {
        socket.send(&test_frame([[0xff; 6], FOREIGN_MAC], case, tags), Offload::PLAIN);
    }
}

/// Sends spoofed frames until a port is reported. Returns all findings about drops.
fn spoof_until_reported(testbed: &Testbed, port: &str) -> Vec<String> {
    eventually("the port is reported", || {
        send_foreign_frames(testbed.container(port), DEVICE, &[]);
        let found = problems(testbed, "drops");
        found.iter().any(|line| line.starts_with(&format!("{port} "))).then_some(found)
    })
}

#[test]
fn a_port_that_drops_nearly_everything_is_named_until_it_forwards() {
    let plan = Plan::pair("").with_all_ports_as(Kind::DevicePacket);
    let plan = plan.port("confined", r#"acl = ["allow icmp", "deny any to any"]"#);
    let plan = plan.vlan("tagged", &format!("parent = \"{NIC}\"\nvlan = 10"));
    let mut testbed = Testbed::prepare(plan);
    let lan = testbed.add_lan(1500, &[]);
    testbed.launch_with_parent();

    send_foreign_frames(&lan, NIC_PEER, &[(C_TAG, 20)]);
    testbed.wait_for_pings("confined", "b");
    let socket = testbed.netns("confined").bind_udp("0.0.0.0:0");
    wait_until("the healthy ports have dropped frames", || {
        for _ in 0..67 {
            socket.send_to(b"67", (testbed.address("b", V4), 9)).unwrap();
        }
        testbed.drops("denied") >= 670 && testbed.drops("unknown_vlan") >= 67
    });
    let found = spoof_until_reported(&testbed, "a");
    assert_eq!(found.len(), 1, "{found:?}");
    assert_contains_all(&found[0], &["a failed: drops nearly all", "`spoofed_mac`"]);
    wait_until("doctor fails", || {
        send_foreign_frames(testbed.container("a"), DEVICE, &[]);
        let checks = doctor_checks(testbed.host(), &testbed, "drops");
        checks.iter().any(|line| line.starts_with("a failed"))
    });

    wait_until("the finding ends", || {
        testbed.can_ping("a", "b", V4) && problems(&testbed, "drops").is_empty()
    });
    // The new process inherits the counters, whose drops are not recent.
    spoof_until_reported(&testbed, "a");
    testbed.upgrade(&[]).unwrap();
    let found = spoof_until_reported(&testbed, "b");
    assert_eq!(found.len(), 1, "{found:?}");
}

#[test]
fn devices_that_are_missing_or_lack_a_carrier_or_the_mtu_are_named() {
    let empty = Testbed::empty();
    let [host, other] = ["host", "other"].map(|name| empty.add_namespace(name));
    // Anti-spoofing would report the IPv6 messages of the cables' ends.
    for netns in [&host, &other] {
        netns.sh("echo 1 >/proc/sys/net/ipv6/conf/default/disable_ipv6");
    }
    let port = |name: &str, keys: &str| {
        format!("[[port]]\nnetwork = \"n\"\nname = \"{name}\"\nkind = \"device\"\n{keys}\n")
    };
    let tables = [
        "[[network]]\nname = \"n\"\ndriver = \"bridge\"\nsubnets = [\"10.0.9.0/24\"]\n".to_owned(),
        port("near", "device = \"card\""),
        port("far", &format!("device = \"card\"\nnetns = \"{}\"", other.netns_name())),
    ];
    let _switch = empty.start_heddle(&host, "64MiB", &tables.concat());
    let client = empty.client();
    for (script, problem) in [
        ("true", Some("there is no device")),
        ("ip link add card up mtu 1400 type veth peer name cable", Some("no carrier")),
        ("ip link set cable up", Some("its MTU is 1400")),
        ("ip link set card mtu 1500", None),
    ] {
        host.sh(script);
        other.sh(script);
        for (kind, start) in [("device", "card failed"), ("endpoint", "far failed")] {
            wait_until(&format!("{start}: {problem:?}"), || {
                match (&problems(&client, kind)[..], problem) {
                    ([line], Some(text)) => line.starts_with(start) && line.contains(text),
                    (lines, problem) => lines.is_empty() && problem.is_none(),
                }
            });
        }
        assert_eq!(doctor_checks(&host, &client, "endpoint"), problems(&client, "endpoint"));
    }
    assert_contains(&client.run("status"), "Nothing needs attention");
}

#[test]
fn offload_that_could_not_start_is_named_unless_it_is_off() {
    let mut testbed = Testbed::prepare(Plan::pair("").host("offload = \"auto\""));
    // A symbolic link takes the name of heddle's directory of pins.
    let pins = Path::new("/sys/fs/bpf/heddle").join(testbed.host().own_netns());
    fs::create_dir_all(pins.parent().unwrap()).unwrap();
    std::os::unix::fs::symlink("missing", &pins).unwrap();
    testbed.launch_and_wait();
    testbed.wait_for_pings("a", "b");
    let found = problems(&testbed, "offload");
    assert_contains_all(&found.concat(), &["of all flows warning: could not start", "/sys/fs/bpf"]);
    assert_eq!(doctor_checks(testbed.host(), &testbed, "offload"), found);

    testbed.stop(Exit::Stopped);
    testbed.launch_with(Plan::pair("").host("offload = \"off\""));
    assert_contains(&testbed.run("status"), "Nothing needs attention");
    fs::remove_file(pins).unwrap();
}
