//! A service under the operator's commands: updates that change its networks, signals, and copies
//! of its tasks.

use super::*;
use crate::swarm_setup::request_page;

/// Its tasks keep serving after their stop signal, until the test removes them. `inner` is
/// internal, so it has no default route.
const CREATE_LINGERING_SERVICE: &str = "docker service create --detach --no-resolve-image \
    --name frontend --network inner --replicas 2 --publish 8080:80 --publish 7070:7 --publish 7071:7 \
    --hostname '{{.Task.ID}}' --update-delay 1h --update-order start-first \
    --health-cmd 'wget -qO- 127.0.0.1' --health-interval 1s --health-retries 30 \
    --stop-grace-period 10m web sh -c 'trap \"\" TERM QUIT; busybox nc -ll -p 7 -e busybox cat & \
    httpd -f -p 0.0.0.0:80 -h /www & wait'";
const LIST_TASKS: &str =
    "docker service ps --quiet --no-trunc --filter desired-state=running frontend";
const UPDATE: &str = "docker service update --detach --no-resolve-image";
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

#[test]
fn clients_keep_their_tasks_while_a_service_moves_to_another_network() {
    let swarm = Swarm::start("worker");
    let manager = swarm.host(0);
    manager.run("docker network create --driver heddle:swarm --opt internal --attachable inner");
    manager.run("docker network create --driver heddle:swarm --opt encrypted outer");
    manager.run(CREATE_LINGERING_SERVICE);
    let clients = Clients::start(swarm.router.netns());
    let wanted_tasks = || BTreeSet::from_iter(manager.retry(LIST_TASKS).lines().map(str::to_owned));
    let wait_for_wanted_tasks = || clients.wait_for(&HOSTS, || Some(wanted_tasks()));
    wait_for_wanted_tasks();
    let started = Instant::now();
    assert_contains(&manager.run("heddle service inspect frontend"), "10m20s");

    // Neither a thread dump nor a copy of a task changes the backends.
    let has_task = |host: &usize| !swarm.host(*host).run("docker ps --quiet").is_empty();
    let node = swarm.host(HOSTS.into_iter().find(has_task).unwrap());
    let task = node.run("docker ps --quiet --latest");
    node.run(&format!("docker kill --signal QUIT {task} && docker commit {task} copy"));
    node.run("docker run --detach --name copy --hostname copy --network inner copy");
    node.retry("docker ps --filter name=copy --filter health=healthy | grep copy");
    wait_for_wanted_tasks();
    node.run("docker rm --force copy");

    let old_tasks = wanted_tasks();
    let connect_to = |(host, port): (usize, u16)| {
        let server: SocketAddr = format!("{}:{port}", address(host)).parse().unwrap();
        swarm.router.netns().connect_tcp(server, CONNECT_TIMEOUT).unwrap()
    };
    let streams = HOSTS.map(|host| [(host, 7070), (host, 7071)].map(connect_to));
    streams.iter().flatten().for_each(check_echo);
    let (_, client) = request_page(connect_to((0, 8080))).unwrap();
    assert_eq!(client, "192.0.2.1");
    manager.run(&format!("{UPDATE} --network-rm inner --network-add outer frontend"));
    // The delay holds the update while one task is in each network.
    for remaining in [1, 0] {
        wait_within("a task is replaced", CONVERGENCE_TIMEOUT, || {
            let tasks = wanted_tasks();
            tasks.len() == 2 && tasks.intersection(&old_tasks).count() == remaining
        });
        wait_for_wanted_tasks();
        manager.run(&format!("{UPDATE} --update-delay 0s frontend"));
    }
    streams.iter().flatten().for_each(check_echo);
    for host in HOSTS {
        let list = "docker ps --quiet --filter network=inner";
        swarm.host(host).run(&format!("{list} | xargs --no-run-if-empty docker kill"));
    }
    manager.retry("docker network rm inner");
    manager.retry("! heddle service inspect frontend");
    wait_for_wanted_tasks();
    assert_eq!(clients.failures(&HOSTS, started), []);

    manager.run(&format!("{UPDATE} --label-add heddle.colour=red frontend"));
    manager.retry("{ heddle doctor || true; } | grep 'service frontend.*colour'");
    manager.run("docker service rm frontend");
    for host in HOSTS {
        swarm.host(host).try_run("docker ps --quiet | xargs --no-run-if-empty docker kill");
    }
}

fn check_echo(mut stream: &TcpStream) {
    let mut reply = [0; 3];
    stream.set_read_timeout(Some(CONNECT_TIMEOUT)).unwrap();
    stream.write_all(b"odd").unwrap();
    stream.read_exact(&mut reply).unwrap();
    assert_eq!(&reply, b"odd");
}
