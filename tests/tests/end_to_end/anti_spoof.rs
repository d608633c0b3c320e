//! The log and `heddle doctor` report a container whose second address is dropped by anti-spoofing.

use tests::prelude::*;

const SUGGESTED_OPTION: &str = "`anti_spoof = false`";

/// Gives a container a further address, and sends five datagrams from it to the gateway.
fn send_from_second_address(
    testbed: &Testbed,
    port: &str,
    (network, host): (u8, u8),
    family: Family,
) {
    let (netns, address) = (testbed.netns(port), Plan::address_of(network, host, family));
    let gateway = testbed.plan().gateway(network, family);
    // Without a neighbour entry, the kernel would send three solicitations in place of the
    // datagrams.
    assert!(netns.can_ping(gateway));
    let flags = if address.is_ipv6() { "nodad" } else { "" };
    netns.sh(&format!("ip address replace {address} dev {DEVICE} {flags}"));
    let socket = netns.bind_udp((address, 0));
    for _ in 0..5 {
        socket.send_to(b"67", (gateway, 9)).unwrap();
    }
}

fn anti_spoof_checks(host: &Container, client: &Client) -> Vec<Value> {
    let report: Value =
        serde_json::from_slice(&host.output(&mut client.command("doctor --json")).stdout).unwrap();
    let checks = report["checks"].as_array().unwrap().iter();
    checks.filter(|check| check["check"] == "anti_spoof").cloned().collect()
}

#[test]
fn a_spoofed_source_address_is_reported_once_with_a_hint_to_disable_anti_spoofing() {
    let make_plan = |settings| {
        let plan = Plan::pair(settings).port("quiet", "").port("private", "");
        plan.network("open", "anti_spoof = false").port("free", "")
    };
    let mut testbed = Testbed::start(make_plan(""));
    // Makes the kernel send router solicitations from a link-local address that is not derived from
    // the MAC.
    let sysctl_dir = format!("/proc/sys/net/ipv6/conf/{DEVICE}");
    let script = format!(
        "ip link set {DEVICE} down; echo 3 >{sysctl_dir}/addr_gen_mode; echo 1 >{sysctl_dir}/accept_ra
         echo -1 >{sysctl_dir}/router_solicitations; ip link set {DEVICE} up"
    );
    testbed.netns("private").sh(&script);
    wait_within("two solicitations are dropped", TIMEOUT * 3, || testbed.drops("spoofed_ip") >= 2);
    for family in Family::BOTH {
        assert_eq!(testbed.ping("quiet", "b", family).lost(), 0);
        send_from_second_address(&testbed, "free", (2, 67), family);
    }

    send_from_second_address(&testbed, "a", (1, 67), V4);
    testbed.wait_for_log("endpoint a in network");
    send_from_second_address(&testbed, "a", (1, 67), V6);
    send_from_second_address(&testbed, "b", (1, 68), V6);
    testbed.wait_for_log("endpoint b in network");
    let log = testbed.switch().log_tail();
    assert_eq!(log.matches(SUGGESTED_OPTION).count(), 2, "{log}");

    let run_doctor = |testbed: &Testbed| anti_spoof_checks(testbed.host(), testbed);
    let checks = run_doctor(&testbed);
    let subjects: Vec<_> = checks.iter().map(|check| check["subject"].as_str().unwrap()).collect();
    assert_eq!(subjects, ["a", "b"]);
    assert_eq!(checks[0]["status"], "warning");
    assert!(checks[0]["detail"].as_str().unwrap().contains("10.200.1.2"), "{checks:?}");
    assert!(checks[0]["fix"].as_str().unwrap().contains(SUGGESTED_OPTION), "{checks:?}");

    testbed.reload(make_plan("anti_spoof = false"));
    wait_until("the warnings end", || run_doctor(&testbed).is_empty());
}

#[test]
fn doctor_names_the_docker_container_that_spoofs_an_address() {
    let mut testbed = Testbed::start(overlay_hosts(&[1]));
    testbed.host(0).exec("ip link set lo up");
    let engine = Engine::start(&testbed, 0);
    let swarm_setting = format!("[host]\nswarm = {:?}\n", engine.socket());
    testbed.edit_config(0, |text| text.replacen("[host]\n", &swarm_setting, 1));
    // Upgrades to apply the change, because `[host]` settings are read only when a process starts.
    testbed.upgrade(0);

    engine.create_network("--subnet=192.168.57.0/24 --ipv6 --subnet=fd00:57::/64 own");
    engine.run_server("ordinary", "own", &[]);
    engine.run_server("balancer", "own", &["--cap-add", "NET_ADMIN"]);
    let script = "ip address add 192.168.57.67/24 dev eth0 && \
                  ! ping -c 3 -W 1 -I 192.168.57.67 192.168.57.1";
    engine.run(&["exec", "balancer", "sh", "-c", script]);

    let checks = eventually("the container is named", || {
        let checks = anti_spoof_checks(testbed.host(0), &testbed.on(0));
        checks.iter().any(|check| check["subject"] == "balancer").then_some(checks)
    });
    assert_eq!(checks.len(), 1, "{checks:?}");
    assert!(checks[0]["fix"].as_str().unwrap().contains("-o anti_spoof=false"), "{checks:?}");
}
