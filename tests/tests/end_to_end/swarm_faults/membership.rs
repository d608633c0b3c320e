//! heddle's cluster follows the nodes of its swarm.

use super::Scenario;
use super::swarm::{HOSTS, Swarm};

#[test]
fn roles_and_members_follow_the_swarm() {
    let scenario = Scenario::deploy(Swarm::start("worker"));
    scenario.wait_for_service(&HOSTS);
    let swarm = &scenario.swarm;
    let [first, second, third] = HOSTS.map(|host| swarm.host(host));

    // The only manager hands over at once.
    first.run("docker node promote host-1");
    second.retry("docker node demote host-0");
    second.retry("heddle cluster status | grep 'host-0 *worker  '");
    swarm.wait_for_cluster(1, 3, 1);

    let rotating = "docker service create --detach --no-resolve-image --name rotating \
                    --network mynet --endpoint-mode dnsrr web";
    let allocated = || second.run("heddle cluster pools | grep 'addresses of'");
    let before = allocated();
    second.run(rotating);
    second.retry("heddle service inspect rotating | grep '\"address\"'");
    assert_eq!(allocated(), before, "the task's address is the swarm's");

    // The node still runs its engine and heddle.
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
    first.retry("! heddle network ls | grep docker-");
}

#[test]
fn a_node_that_cannot_enrol_refuses_tasks() {
    let swarm = Swarm::install();
    swarm.host(0).run("docker swarm init --autolock");
    swarm.join(1, "worker", 0);
    let manager = swarm.host(0);
    manager.run("docker network create --driver heddle:swarm mynet");
    manager.run("docker service create --detach --no-resolve-image --name app --network mynet --mode global web");
    manager.retry(
        "docker service ps --no-trunc app | grep 'host-1.*not in heddle.s cluster.*autolock'",
    );
    assert_eq!(swarm.host(1).run("docker ps --quiet"), "");
}
