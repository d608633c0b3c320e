//! heddle's cluster membership and roles must track those of the Docker swarm.

use super::*;

#[test]
fn cluster_roles_and_membership_mirror_those_of_the_swarm() {
    let scenario = Scenario::deploy(Swarm::start("worker"));
    scenario.wait_for_service(&HOSTS);
    let swarm = &scenario.swarm;
    let [first, second, third] = HOSTS.map(|host| swarm.host(host));

    // The only manager is replaced by a worker.
    first.run("docker node promote host-1");
    second.retry("docker node demote host-0");
    second.retry("heddle cluster status | grep 'host-0 *worker  '");
    swarm.wait_for_cluster(1, 3, 1);

    let create_service = "docker service create --detach --no-resolve-image --name rotating \
                    --network mynet --endpoint-mode dnsrr web";
    let allocations = || second.run("heddle cluster pools | grep 'addresses of'");
    let old_allocations = allocations();
    second.run(create_service);
    second.retry("heddle service inspect rotating | grep '\"address\"'");
    assert_eq!(allocations(), old_allocations, "the task's address is the swarm's");

    // The removed node still runs its engine and heddle.
    second.run("heddle show sas | grep host-2");
    let token = second.run("heddle cluster token");
    second.run("docker node rm --force host-2");
    swarm.wait_for_cluster(1, 2, 1);
    for host in [first, second] {
        host.retry("! heddle show sas | grep host-2 && ! heddle show peers | grep host-2");
    }
    third.retry("heddle cluster status | grep 'not in a cluster'");
    second.retry(&format!("heddle cluster token | grep -v {token}"));

    first.run("docker swarm leave");
    swarm.wait_for_cluster(1, 1, 1);
    first.retry("heddle cluster status | grep 'not in a cluster'");
    first.retry("! heddle network ls --json | grep docker-");
}

#[test]
fn a_swarm_with_autolock_forms_the_cluster_and_follows_promotions() {
    let swarm = Swarm::install();
    swarm.host(0).run("docker swarm init --autolock");
    swarm.join(1, "worker", 0);
    swarm.wait_for_cluster(1, 2, 1);
    swarm.host(0).run("docker swarm unlock-key --rotate && docker node promote host-1");
    swarm.join(2, "manager", 0);
    swarm.wait_for_cluster(2, 3, 3);
}

#[test]
fn a_node_that_cannot_enrol_refuses_tasks() {
    let swarm = Swarm::install();
    swarm.host(0).run(&block_command(7951).replace("drop", "reject"));
    swarm.host(0).run("docker swarm init");
    swarm.join(1, "worker", 0);
    let manager = swarm.host(0);
    manager.run("docker network create --driver heddle:swarm mynet");
    manager.run("docker service create --detach --no-resolve-image --name app --network mynet --mode global web");
    manager
        .retry("docker service ps --no-trunc app | grep 'host-1.*not in heddle.s cluster.*7951'");
    assert_eq!(swarm.host(1).run("docker ps --quiet"), "");
}

#[test]
#[ignore = "it takes minutes: tests/run swarm-faults"]
fn swarm_force_new_cluster_triggers_cluster_recovery_but_a_partition_does_not() {
    let mut scenario = Scenario::start();
    let count_recoveries = "grep -c 'recovered the cluster as' /var/log/heddle || true";

    // Blocks only the port of heddle's cluster, so that the cluster loses its quorum while the
    // swarm keeps its own.
    let hosts = HOSTS.map(|host| scenario.swarm.host(host));
    hosts.iter().for_each(|host| _ = host.run(&block_command(7950)));
    hosts[0].retry("heddle cluster status | grep -c dead | grep 2");
    // This command fails after 20 s. That wait is several times as long as an unwanted automatic
    // recovery would take to start.
    hosts[0].run("! heddle cluster rotate-keys && docker node ls");
    for host in hosts {
        assert_eq!(host.run(count_recoveries), "0");
        host.run("nft delete table inet f");
    }
    scenario.swarm.wait_for_cluster(0, 3, 3);

    [1, 2].into_iter().for_each(|host| scenario.swarm.power_off(host));
    let surviving_manager = scenario.swarm.host(0);
    surviving_manager.retry("heddle cluster status | grep -c dead | grep 2");
    surviving_manager.run("docker swarm init --force-new-cluster");
    let started = Instant::now();
    surviving_manager.retry("heddle cluster status --json | grep -c '\"decides\": true' | grep 1");
    println!("figure: the cluster follows --force-new-cluster after {:.1?}", started.elapsed());
    // After `--force-new-cluster`, Docker Engine 28 sometimes refuses all swarm networks until it
    // is restarted.
    surviving_manager.kill_and_wait("dockerd", "TERM");
    surviving_manager.start_docker();
    scenario.wait_for_service(&[0]);

    // Isolates the new swarm. The old managers keep running the old swarm, which lacks the newly
    // published port.
    surviving_manager.run(&block_command(2377));
    surviving_manager
        .retry("docker service update --detach --no-resolve-image --publish-add 8081:81 frontend");
    surviving_manager.retry("heddle service inspect frontend | grep 8081");
    scenario.swarm.power_on(&[1, 2]);
    let [first, second, third] = HOSTS.map(|host| scenario.swarm.host(host));
    scenario.swarm.wait_for_cluster(1, 3, 1);
    second.retry("grep 'is a worker of heddle.s cluster' /var/log/heddle");
    second.run("! docker service inspect frontend | grep 8081");
    second.run("heddle service inspect frontend | grep 8081");

    for machine in [second, third] {
        machine.run("docker swarm leave --force");
        machine.retry("heddle cluster status | grep 'not in a cluster'");
    }
    first.run("nft delete table inet f && docker node rm --force host-1 host-2");
    [1, 2].into_iter().for_each(|host| scenario.swarm.join(host, "manager", 0));
    scenario.swarm.wait_for_cluster(0, 3, 3);
    scenario.wait_for_service(&HOSTS);
    assert_eq!([first, second, third].map(|host| host.run(count_recoveries)), ["1", "0", "0"]);
}

#[test]
#[ignore = "it waits for retries: tests/run swarm-faults"]
fn a_non_swarm_host_with_a_swarm_managers_name_is_not_promoted() {
    let swarm = Swarm::install();
    let [first, second, third] = HOSTS.map(|host| swarm.host(host));
    first.run("docker swarm init");
    // The third host is in no swarm, and has the name of a swarm manager that runs no heddle.
    second.kill_and_wait("heddle", "TERM");
    third.run("echo host-1 > /proc/sys/kernel/hostname");
    let token = first.retry("heddle cluster token");
    third.run(&format!("heddle cluster join {token} {}", address(0)));
    swarm.join(1, "manager", 0);
    first.retry("grep 'member `host-1` is not promoted' /var/log/heddle");
    first.run("heddle cluster status | grep 'host-1 *worker  '");
}

#[test]
#[ignore = "it starts three engines: tests/run swarm-faults"]
fn a_member_named_unlike_its_swarm_node_can_re_enrol_and_is_removed_with_the_node() {
    let swarm = Swarm::install();
    let [first, second, _] = HOSTS.map(|host| swarm.host(host));
    second.kill_and_wait("heddle", "TERM");
    second.run(
        r#"ip address add 192.0.2.67/24 dev eth0 && sed -i -e '/^address/d' \
           -e '/^\[host\]/a name = "other"' -e '/^\[underlay\]/a address = "192.0.2.67"' \
           /etc/heddle/heddle.toml"#,
    );
    second.start_heddle();
    first.run("docker swarm init");
    swarm.join(1, "worker", 0);
    first.retry("heddle cluster status | grep 'other .*192.0.2.67'");
    second.kill_and_wait("heddle", "TERM");
    second.run("cd /var/lib/heddle && find . -maxdepth 1 -type f -delete");
    second.start_heddle();
    first.retry("heddle cluster status | grep '^ *3 .*other .*192.0.2.67'");
    first.run("docker node rm --force host-1");
    swarm.wait_for_cluster(0, 1, 1);
}

#[test]
#[ignore = "it deploys a service five times: tests/run swarm-faults"]
fn addresses_that_the_swarm_reuses_work_at_once() {
    let swarm = Swarm::start("worker");
    swarm.host(0).run("docker network create --driver heddle:swarm --subnet 10.67.0.0/28 mynet");
    let scenario = Scenario { clients: Clients::start(swarm.router.netns()), swarm };
    let manager = scenario.swarm.host(0);
    // Each round uses four of the subnet's 13 addresses, so former task addresses are reused as
    // virtual IPs and vice versa.
    for _ in 0..5 {
        manager.run(CREATE_SERVICE);
        scenario.wait_for_service(&HOSTS);
        let list_errors = "docker service ps --no-trunc --format '{{.Error}}' frontend";
        assert_eq!(manager.run(list_errors), "");
        manager.run("docker service rm frontend");
    }
}

#[test]
#[ignore = "it starts three engines: tests/run swarm-faults"]
fn a_node_behind_nat_uses_the_address_that_the_swarm_advertises() {
    let swarm = Swarm::install();
    let [first, second, _] = HOSTS.map(|host| swarm.host(host));
    let (private_ip, public_ip) = (address(1), "198.51.100.67");
    first.run(&format!("ip route add {public_ip} via {private_ip} && docker swarm init"));
    second.run(&format!(
        "nft 'table one_to_one {{ \
         chain in {{ type nat hook prerouting priority -110; ip daddr {public_ip} dnat to {private_ip}; }}; \
         chain out {{ type nat hook postrouting priority 90; oif eth0 snat to {public_ip}; }}; }}'"
    ));
    let token = first.run("docker swarm join-token --quiet worker");
    let join_args = format!("--listen-addr eth0 --advertise-addr {public_ip} {}", address(0));
    second.run(&format!("docker swarm join --token {token} {join_args}"));
    first.retry(&format!("heddle cluster status | grep 'host-1 .*alive.* {public_ip}'"));
    Scenario::deploy(swarm).wait_for_service(&[0, 1]);
}

#[test]
#[ignore = "it starts three engines: tests/run swarm-faults"]
fn the_underlay_is_the_data_path_while_the_node_is_in_the_swarm() {
    let swarm = Swarm::install();
    let [first, second, _] = HOSTS.map(|host| swarm.host(host));
    swarm.add_private_lan();
    for host in [first, second] {
        host.run(&block_command(4790));
    }
    first.run("docker swarm init --advertise-addr eth0 --data-path-addr fd00:67::1");
    let token = first.run("docker swarm join-token --quiet worker");
    let join_args = format!("--data-path-addr fd00:67::2 {}", address(0));
    second.run(&format!("docker swarm join --token {token} {join_args}"));
    first.retry("heddle cluster status | grep 'host-1 .*alive.*fd00:67::2'");
    first.run("docker network create --attachable --driver heddle:swarm mynet");
    first.run("docker run --detach --name server --network mynet web");
    second.run("docker run --detach --name client --network mynet web");
    second.retry("timeout 5 docker exec client wget -qO- server");
    second.run("docker exec client ip link show eth0 | grep 'mtu 1330'");

    second.run("docker rm --force client && docker swarm leave");
    second.retry("heddle show ports | grep '^eth0 .* up\\b'");
}

#[test]
#[ignore = "it starts three engines: tests/run swarm-faults"]
fn the_cluster_survives_when_all_hosts_stop_naming_a_device_at_once() {
    let swarm = Swarm::install();
    let hosts = HOSTS.map(|host| swarm.host(host));
    swarm.add_private_lan();
    for host in hosts {
        host.run("heddle setup --underlay eth0 && heddle reload");
    }
    hosts[0].run("docker swarm init --advertise-addr eth0 --data-path-addr fd00:67::1");
    for (host, role) in [(1, "manager"), (2, "worker")] {
        let token = hosts[0].run(&format!("docker swarm join-token --quiet {role}"));
        let join_args = format!("--data-path-addr fd00:67::{} {}", host + 1, address(0));
        hosts[host].run(&format!("docker swarm join --token {token} {join_args}"));
    }
    swarm.wait_for_cluster(0, 3, 2);
    for host in hosts {
        host.retry("grep 'delete `device = \"eth0\"`' /var/log/heddle");
        host.run(&block_command(7950));
    }
    for host in hosts {
        host.run("sed -i '/^device/d' /etc/heddle/heddle.toml && heddle reload");
    }
    hosts[2].retry("heddle cluster status | grep -c 'alive.*fd00:67' | grep 3");
}

#[test]
#[ignore = "it starts four engines: tests/run swarm-faults"]
fn a_reinstalled_node_replaces_its_member_and_a_moved_node_changes_clusters() {
    let mut swarm = Swarm::install();
    swarm.host(0).run("docker swarm init --dispatcher-heartbeat 2s");
    swarm.join(1, "worker", 0);
    swarm.wait_for_cluster(0, 2, 1);
    swarm.reinstall(1);
    swarm.join(1, "worker", 0);
    swarm.wait_for_cluster(1, 2, 1);

    // heddle is down, so it never sees the node outside a swarm.
    let [_, moved, other_manager] = HOSTS.map(|host| swarm.host(host));
    other_manager.run("docker swarm init");
    moved.kill_and_wait("heddle", "TERM");
    moved.run("docker swarm leave");
    swarm.join(1, "worker", 2);
    moved.start_heddle();
    swarm.wait_for_cluster(2, 2, 1);
    swarm.wait_for_cluster(0, 1, 1);
}

/// A shell command that drops TCP and UDP packets from other hosts to `port`.
fn block_command(port: u16) -> String {
    format!(
        "nft 'table inet f {{ chain in {{ type filter hook input priority 0; \
         iif eth0 meta l4proto {{ tcp, udp }} th dport {port} drop; }}; }}'"
    )
}
