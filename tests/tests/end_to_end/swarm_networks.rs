//! A swarm's networks, with the settings that Docker's overlay driver honours.

use tests::prelude::*;

const CREATE: &str = "docker network create -d heddle:swarm --attachable";
const ROUTER: &str = "192.0.2.1";

/// A manager and a worker.
pub(super) fn start_swarm() -> Testbed<Lan<2>> {
    let testbed = Testbed::<Lan<2>>::lan();
    thread::scope(|scope| {
        for host in &testbed.hosts {
            scope.spawn(|| {
                host.run("heddle setup");
                host.start_heddle();
                host.start_docker();
                host.retry("docker plugin ls | grep true");
            });
        }
    });
    let [manager, worker] = &testbed.hosts;
    manager.run("docker swarm init");
    let token = manager.run("docker swarm join-token --quiet worker");
    worker.run(&format!("docker swarm join --token {token} 192.0.2.11"));
    manager.retry("heddle cluster status --json | grep -c '\"alive\"' | grep -x 2");
    testbed
}

/// Creates a network, and returns heddle's name for it.
fn create(manager: &Machine, name: &str, flags: &str) -> String {
    let id = manager.run(&format!("{CREATE} {flags} {name}"));
    manager.retry(&format!("docker network inspect {name} | grep '\"vni\"'"));
    format!("docker-{}", &id[..12])
}

fn address_of(host: &Machine, container: &str, field: &str) -> String {
    let format = format!("{{{{range .NetworkSettings.Networks}}}}{{{{.{field}}}}}{{{{end}}}}");
    host.run(&format!("docker inspect --format '{format}' {container}"))
}

fn ping(container: &str, address: &str) -> String {
    format!("docker exec {container} ping -c 1 -W 1 {address}")
}

#[test]
fn the_swarms_list_of_networks_decides_their_settings_routes_and_removal() {
    let testbed = start_swarm();
    let [manager, worker] = &testbed.hosts;
    let flags = "--internal --opt encrypted=yes --opt com.docker.network.driver.mtu=1400";
    let closed = create(manager, "closed", flags);
    // The container adds the default route that Docker has left out.
    let escape = format!(
        "ip route add default via 10.0.1.1 && ! ping -c 1 -W 1 {ROUTER} && ip link show eth0"
    );
    let link = worker
        .run(&format!("docker run --rm --cap-add NET_ADMIN --network closed web sh -c '{escape}'"));
    assert_contains(&link, "mtu 1308");
    let keys = manager.run(&format!("heddle network inspect {closed}"));
    assert_contains(&keys, "\"internal\": true");
    assert_contains(&keys, "\"encrypted\": true");
    assert_contains(&worker.run("ip route get 10.0.1.200"), &format!("via {ROUTER}"));

    // This subnet is the one that the swarm would have chosen next.
    create(manager, "chosen", "--subnet 10.0.2.0/24 --opt name=chosen");
    worker.run("docker run -d --name server --network chosen web");
    let server = address_of(worker, "server", "IPAddress");
    worker.retry(&format!("curl -fsS --max-time 1 {server}"));
    worker.run("docker rm --force server");

    manager.run(&format!("{CREATE} --opt colour=red invalid"));
    manager.retry(
        "(heddle doctor || true) | grep 'FAILED *network invalid .*no option `colour`.*Fix'",
    );

    // The worker still has the task when the manager removes the network, and so creates it in the
    // cluster again.
    let service =
        "--name slow --network chosen --constraint node.role==worker --stop-grace-period 4s";
    manager.run(&format!(
        "docker service create --detach --no-resolve-image {service} web sleep 3600"
    ));
    worker.retry("docker ps | grep slow");
    manager.run("docker service rm slow");
    manager.retry("docker network rm chosen");
    manager.retry("docker network rm closed");
    worker.retry("! docker network ls | grep chosen");
    for host in [worker, manager] {
        host.retry(&format!("! heddle network ls --json | grep -e chosen -e {closed}"));
    }
    testbed.hosts.iter().for_each(Machine::remove_containers);
}

#[test]
#[ignore = "tests/run swarm-faults"]
fn containers_work_with_ipv6_and_with_several_subnets() {
    let testbed = start_swarm();
    let [manager, worker] = &testbed.hosts;
    check_ipv6(&testbed.hosts, "--ipv6");
    let flags = "--internal --subnet 10.8.0.0/24 --gateway 10.8.0.254 --ip-range 10.8.0.64/26 --subnet 10.9.0.0/24 \
                 --opt com.docker.network.driver.overlay.vxlanid_list=5000,5001";
    create(manager, "wide", flags);
    manager.run("docker run -d --name first --network wide --ip 10.8.0.70 web");
    worker.run("docker run -d --name second --network wide --ip 10.9.0.70 web");
    worker.retry(&ping("second", "10.8.0.70"));
    manager.retry(&ping("first", "10.8.0.254"));

    manager.run("docker network create --config-only --subnet 10.10.0.0/24 template");
    create(manager, "derived", "--config-from template");
    manager.retry("(heddle doctor || true) | grep 'FAILED *network derived .*--config-from'");
    testbed.hosts.iter().for_each(Machine::remove_containers);
}

/// Both engines give their first container the same IPv6 address. Engine 28 allocates no such
/// network, with any driver.
#[test]
#[ignore = "tests/run docker-slow"]
fn engine_20_assigns_duplicate_addresses_from_an_ipv6_subnet() {
    let testbed = start_swarm();
    check_ipv6(&testbed.hosts, "--ipv6 --subnet 10.7.0.0/24 --subnet fd00:7::/64");
    testbed.hosts.iter().for_each(Machine::remove_containers);
}

/// Checks that IPv4 works across the nodes of a network with IPv6, and IPv6 within a node.
fn check_ipv6([manager, worker]: &[Machine; 2], flags: &str) {
    create(manager, "dual", flags);
    for (host, name) in [(manager, "far"), (worker, "one"), (worker, "two")] {
        host.run(&format!("docker run -d --name {name} --hostname {name} --network dual web"));
    }
    worker.retry(&ping("one", &address_of(manager, "far", "IPAddress")));
    manager.retry(&ping("far", &address_of(worker, "one", "IPAddress")));
    worker.retry(&ping("one", ROUTER));
    worker.run("docker exec one busybox httpd -p [::]:82 -h /www");
    let url = format!("http://[{}]:82", address_of(worker, "one", "GlobalIPv6Address"));
    assert!(worker.retry(&format!("docker exec two wget -qO- {url}")).starts_with("one "));
    check_anti_spoofing(worker);
}

/// The container `two` gets no reply from `one` at an address that is not its own.
fn check_anti_spoofing(host: &Machine) {
    let inside = "nsenter -n -t $(docker inspect -f '{{.State.Pid}}' two)";
    for (key, flags) in [("IPAddress", ""), ("GlobalIPv6Address", "nodad")] {
        let target = address_of(host, "one", key);
        let forged =
            format!("{}99", target.trim_end_matches(|digit: char| digit.is_ascii_hexdigit()));
        host.run(&format!("{inside} ip address add {forged} dev eth0 {flags}"));
        host.error_of(&format!("{inside} ping -c 1 -W 1 -I {forged} {target}"));
        host.run(&format!("{inside} ip address del {forged} dev eth0"));
    }
}

/// Engine 29 hides a network until it is allocated, so that must not wait for heddle's cluster.
#[test]
fn a_network_is_allocated_before_the_cluster_has_created_it() {
    let testbed = start_swarm();
    let [leader, other] = &testbed.hosts;
    leader.run("docker node promote host-b");
    leader.retry("heddle cluster status --json | grep -c '\"decides\": true' | grep -x 2");
    other.run("kill -STOP $(cat /run/heddle.pid)");
    let name = create(leader, "early", "--opt encrypted");
    assert!(!leader.run("heddle network ls").contains(&name), "the cluster has no quorum");
    leader.run("docker service create -d --no-resolve-image --name web --network early --constraint node.hostname==host-a web");
    other.run("kill -CONT $(cat /run/heddle.pid)");
    leader.retry("docker service ps web | grep 'Running *Running'");
    assert_contains(&leader.run(&format!("heddle network inspect {name}")), "\"encrypted\": true");
}
