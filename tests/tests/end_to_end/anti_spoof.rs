//! The log and `heddle doctor` name a container whose second address anti-spoofing drops.

use std::net::UdpSocket;
use std::process::Command;

use dataplane::device::netns::Netns;
use perf::lab::overlay::{self, HostKind};
use perf::lab::traffic::ping::ping;
use perf::lab::underlay::Underlay;
use serde_json::Value;
use tests::{DEVICE, Engine, Family, PATIENCE, Plan, Sites, World, eventually};

const OPTION: &str = "`anti_spoof = false`";

fn shell(netns: &Netns, script: &str) {
    let status = netns.run(|| Command::new("sh").args(["-ec", script]).status()).unwrap();
    assert!(status.unwrap().success(), "{script}");
}

/// Gives a container a further address, and sends five datagrams from it to the gateway.
fn send_from_second_address(world: &World, port: &str, (network, host): (u8, u8), family: Family) {
    let (netns, address) = (world.netns(port), Plan::address_of(network, host, family));
    let gateway = world.plan().gateway(network, family);
    // Without a neighbour entry, the kernel would send three solicitations in place of the datagrams.
    assert_eq!(ping(netns, gateway, 1, 56, world.cancel()).unwrap().lost(), 0);
    let flags = if address.is_ipv6() { "nodad" } else { "" };
    shell(netns, &format!("ip address replace {address} dev {DEVICE} {flags}"));
    let socket = netns.run(|| UdpSocket::bind((address, 0))).unwrap().unwrap();
    for _ in 0..5 {
        socket.send_to(b"67", (gateway, 9)).unwrap();
    }
}

/// The `anti_spoof` checks of `heddle doctor`, run in a host's namespace.
fn checks(host: &Netns, mut doctor: Command) -> Vec<Value> {
    let output = host.run(|| doctor.output()).unwrap().unwrap();
    let report: Value = serde_json::from_slice(&output.stdout).unwrap();
    let all = report["checks"].as_array().unwrap().iter();
    all.filter(|check| check["check"] == "anti_spoof").cloned().collect()
}

fn wait_until_logged(world: &mut World, endpoint: &str) {
    eventually(&format!("{endpoint} is logged"), PATIENCE, || {
        world.switch().log_tail().contains(&format!("endpoint {endpoint} in network")).then_some(())
    });
}

#[test]
fn a_second_address_is_reported_once_with_the_option_that_allows_it() {
    let plan = |settings| {
        let guarded = Plan::pair(settings).port("quiet", "").port("private", "");
        guarded.network("open", "anti_spoof = false").port("free", "")
    };
    let mut world = World::start(plan(""));
    // A link-local address that does not follow from the MAC address, and router solicitations.
    let settings = format!("/proc/sys/net/ipv6/conf/{DEVICE}");
    let script = format!(
        "ip link set {DEVICE} down; echo 3 >{settings}/addr_gen_mode; echo 1 >{settings}/accept_ra
         echo -1 >{settings}/router_solicitations; ip link set {DEVICE} up"
    );
    shell(world.netns("private"), &script);
    eventually("two solicitations are dropped", PATIENCE * 3, || {
        (world.drops("spoofed_ip") >= 2).then_some(())
    });
    for family in Family::BOTH {
        assert_eq!(world.ping("quiet", "b", family).lost(), 0);
        send_from_second_address(&world, "free", (2, 67), family);
    }

    send_from_second_address(&world, "a", (1, 67), Family::V4);
    wait_until_logged(&mut world, "a");
    send_from_second_address(&world, "a", (1, 67), Family::V6);
    send_from_second_address(&world, "b", (1, 68), Family::V6);
    wait_until_logged(&mut world, "b");
    let log = world.switch().log_tail();
    assert_eq!(log.matches(OPTION).count(), 2, "{log}");

    let doctor = |world: &World| checks(world.host().netns(), world.command(&["doctor", "--json"]));
    let found = doctor(&world);
    let subjects: Vec<_> = found.iter().map(|check| check["subject"].as_str().unwrap()).collect();
    assert_eq!(subjects, ["a", "b"]);
    assert_eq!(found[0]["status"], "warning");
    assert!(found[0]["detail"].as_str().unwrap().contains("10.200.1.2"), "{found:?}");
    assert!(found[0]["fix"].as_str().unwrap().contains(OPTION), "{found:?}");

    world.reload(plan("anti_spoof = false"));
    eventually("the warnings end", PATIENCE, || doctor(&world).is_empty().then_some(()));
}

#[test]
fn a_docker_container_is_reported_by_its_name() {
    let plan = overlay::Plan::new("", Underlay::default()).host(HostKind::Heddle, 1);
    let mut sites = Sites::start(plan);
    sites.run(0, "ip link set lo up");
    let engine = Engine::start(&sites, 0);
    let key = format!("[host]\nswarm = {:?}\n", engine.socket());
    sites.configure(0, |text| text.replacen("[host]\n", &key, 1));
    // `[host]` is read only at the start of a process.
    sites.hand_over(0);

    let subnets = ["--subnet=192.168.57.0/24", "--ipv6", "--subnet=fd00:57::/64"];
    engine
        .run(&[&["network", "create", "--driver", &engine.driver(), "own"], &subnets[..]].concat());
    engine.server("ordinary", "own", &[]);
    engine.server("balancer", "own", &["--cap-add", "NET_ADMIN"]);
    let script = "ip address add 192.168.57.67/24 dev eth0 && \
                  ! ping -c 3 -W 1 -I 192.168.57.67 192.168.57.1";
    engine.run(&["exec", "balancer", "sh", "-c", script]);

    let host = sites.topology().host(0).netns();
    let found = eventually("the container is named", PATIENCE, || {
        let found = checks(host, sites.command(0, &["doctor", "--json"]));
        found.iter().any(|check| check["subject"] == "balancer").then_some(found)
    });
    assert_eq!(found.len(), 1, "{found:?}");
    assert!(found[0]["fix"].as_str().unwrap().contains("-o anti_spoof=false"), "{found:?}");
}
