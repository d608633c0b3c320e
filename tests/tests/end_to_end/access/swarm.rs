//! Rules in a stack file, on a swarm of two engines.

use tests::prelude::*;

use super::docker::{check_reconnection, netns_of};
use super::internet::Internet;
use crate::docker_hosts::INSTALL_COMPOSE;
use crate::swarm_networks::start_swarm;

const STACK: &str = r#"
services:
  db:
    image: web
    hostname: db
    ports: ["8081:80"]
    deploy: { placement: { constraints: [node.role == worker] } }
    networks:
      default: { driver_opts: { acl: "allow tcp from api port 80; allow tcp from label:role=backup port 81; reject tcp from cron" } }
  api:
    image: web
    hostname: api
    ports: ["8080:80"]
    deploy: { placement: { constraints: [node.role == manager] } }
    networks:
      default: { driver_opts: { acl: "allow tcp from any port 80; allow tcp to db; allow tcp to domain:example.org" } }
  cron:
    image: web
    labels: { role: backup }
    deploy: { placement: { constraints: [node.role == manager] } }
networks:
  default: { driver: "heddle:swarm" }
"#;

#[test]
fn the_rules_of_a_stack_hold_on_every_path() {
    let testbed = start_swarm();
    let internet = Internet::for_lan(&testbed);
    let [manager, worker] = &testbed.hosts;
    fs::write(manager.path_via_proc("/tmp/stack.yaml"), STACK).unwrap();
    manager.run("docker stack deploy --resolve-image never -c /tmp/stack.yaml shop");
    let fetch = |client: &str, server: &str| {
        format!(
            "docker exec $(docker ps -qf name=shop_{client}) busybox timeout 2 wget -qO- {server}"
        )
    };
    for server in ["db", "tasks.db", "192.0.2.11:8081"] {
        assert_contains(&manager.retry(&fetch("api", server)), "db ");
    }
    assert_contains(&manager.retry(&fetch("cron", "db:81")), "db ");
    assert_eq!(manager.retry(&fetch("api", "example.org")), "outside");
    for host in [ip("192.0.2.11"), ip("192.0.2.12")] {
        wait_for_server(&testbed.router, (host, 8080));
        assert!(!testbed.router.can_connect((host, 8081), Duration::from_millis(300)));
    }
    let denied = [
        ("api", "db:81"),
        ("api", "secret.example.net"),
        ("api", "203.0.113.5"),
        ("cron", "192.0.2.12:8081"),
    ];
    concurrently(denied, |(client, server)| manager.error_of(&fetch(client, server)));
    for server in ["db", "tasks.db", "192.0.2.11:8081"] {
        assert_contains(&manager.error_of(&fetch("cron", server)), "refused");
    }
    check_reconnection(manager, "-d heddle:swarm --attachable", "/var/lib/heddle/swarm");
    assert_eq!(internet.queries_with("secret"), [""; 0]);

    for (host, task) in [(manager, "shop_api"), (worker, "shop_db")] {
        let mut devices = netns_of(host, task).with_netlink(Netlink::links);
        devices.retain(|device| device.is_ethernet);
        assert!(devices.len() > 1, "{devices:?}");
        assert_eq!(devices.iter().filter(|device| device.up).count(), 1, "{devices:?}");
        host.run("! heddle show rules | grep unconfined");
        fs::write(host.path_via_proc("/tmp/stack.yaml"), STACK).unwrap();
        host.run(&format!("{INSTALL_COMPOSE} && heddle policy check -f /tmp/stack.yaml -p shop"));
    }
    assert_contains(&manager.run("heddle explain tcp api db:80"), "result: forwarded");
    worker.retry("heddle observe --recent --denied db | grep 'shop_cron.* 80/tcp'");
    let suggest = "heddle policy suggest -p shop -f /tmp/stack.yaml";
    assert_contains(&manager.run(suggest), "\n# networks:\n");
    let refusal = manager.error_of(&format!("{suggest} --write=/tmp/rules.yaml"));
    assert_contains(&refusal, "copy the rules into the stack file");
    let errors = manager.run("docker stack ps --no-trunc --format '{{.Error}}' shop");
    assert_eq!(errors, "", "the swarm has replaced a task");

    manager.run("docker service create -d --no-resolve-image --name wrong --restart-condition none --network 'name=shop_default,driver-opt=acl=allow tcp form db' web");
    manager.retry("docker service ps --no-trunc wrong | grep '`form`'");

    manager.run("docker network create -d overlay old && docker service create -d --no-resolve-image --name idle --replicas 0 --network 'name=old,driver-opt=acl=deny any' web");
    manager.retry(
        "heddle show rules | grep 'service idle.*nothing enforces its rules in network old'",
    );
    concurrently(&testbed.hosts, Machine::remove_containers);
}

/// The test acts as the engine, so the task stays without a description.
#[test]
fn a_starting_task_sends_nothing_by_devices_that_come_before_or_after_heddles() {
    let testbed = Testbed::start(Plan::pair(""));
    let task = testbed.add_namespace("task");
    let bridge = testbed.add_namespace("bridge");
    let add_device = |number: u8| {
        bridge.sh(&format!(
            "ip link add port{number} up type veth peer name veth netns {}
             ip address add 172.18.{number}.1/24 dev port{number}",
            task.netns_name()
        ));
        task.sh(&format!(
            "ip link set veth name eth{number} up
             ip address add 172.18.{number}.2/24 dev eth{number}"
        ));
    };
    let sends_packets = |number: u8| {
        task.can_connect((ip(&format!("172.18.{number}.1")), ECHO_PORT), Duration::from_millis(500))
    };
    let sends_frames = |number: u8| {
        let arping = format!("busybox arping -f -w 1 -I eth{number} 172.18.{number}.1 || true");
        task.sh(&arping).contains("reply from")
    };
    serve(&bridge, ECHO_PORT, 0);
    add_device(1);
    let endpoint = json!({
        "name": "task",
        "network": "web",
        "kind": "handover",
        "device": "task0",
        "netns": task.netns_name(),
        "acl": ["deny any"],
        "acl_scope": "task",
    });
    testbed.create("endpoints", &endpoint).unwrap();
    add_device(2);
    for number in [1, 2] {
        assert!(!sends_packets(number));
        if has_device_prefix_hooks() {
            assert!(!sends_frames(number));
            // The engine's announcement must not fail.
            Raw::open(&task, &format!("eth{number}")).send(&[0xff; 60], Offload::PLAIN);
        }
    }
    testbed.remove("endpoints", "task").unwrap();
    for number in [1, 2] {
        wait_until("the device is open", || sends_packets(number) && sends_frames(number));
    }
}

#[test]
fn a_task_gets_its_default_route_through_heddle_or_status_says_why_not() {
    for is_internal in [false, true] {
        let testbed = Testbed::start(Plan::pair(&format!("internal = {is_internal}")));
        let task = testbed.add_namespace("task");
        let [gateway, address] = [1, 67].map(|host| Plan::address_of(1, host, V4));
        let endpoint = json!({
            "name": "task", "network": "web", "kind": "handover", "device": "task0",
            "address": address, "netns": task.netns_name(), "acl": "allow any", "acl_scope": "task",
        });
        testbed.create("endpoints", &endpoint).unwrap();
        testbed.host().sh(&format!("ip link set task0 netns {}", task.netns_name()));
        let mac = "02:00:00:00:00:67";
        task.sh(&format!(
            "ip link set task0 up && ip address add {address}/24 dev task0
             ip link add eth1 address {mac} up type veth && ip route add default dev eth1"
        ));
        let container = json!({
            "name": "task", "other_networks": { "docker_gwbridge": mac }, "swarm_networks": ["docker_gwbridge"],
        });
        testbed.update("endpoints", "task", &json!({ "container": container })).unwrap();
        let routes = task.sh("ip route show default");
        assert_eq!(routes.contains(&format!("via {gateway} dev task0")), !is_internal, "{routes}");
        let report = testbed.run("show rules");
        assert_eq!(report.contains("no default route"), is_internal, "{report}");
    }
}

fn has_device_prefix_hooks() -> bool {
    let release = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap();
    release.split('.').map_while(|number| number.parse::<u32>().ok()).ge([6, 17])
}
