//! The tutorial's swarm: one command per host, and a service without labels.

use tests::prelude::*;

use super::tutorial::{CONTAINERS_PAGE, run_section, section};

const HOSTS: [&str; 2] = ["192.0.2.11", "192.0.2.12"];
const TUTORIAL_HEADING: &str = "With a swarm";
/// Docker health check flags, with which a task counts as running only once its server listens.
const HEALTH_FLAGS: &str = "--health-cmd 'wget -qO- 127.0.0.1' --health-interval 1s";

#[test]
fn the_tutorials_swarm_service_is_load_balanced_and_published_by_heddle() {
    let testbed = Testbed::<Lan<2>>::lan();
    let [manager, worker] = &testbed.hosts;
    for host in &testbed.hosts {
        host.start_docker();
        host.run("docker tag web nginx");
    }
    add_swarm_ingress_rules(worker);
    let count = run_section(&testbed.hosts, TUTORIAL_HEADING)[0];
    assert!(
        section(CONTAINERS_PAGE, TUTORIAL_HEADING).contains(&format!("{count} commands")),
        "{count}"
    );

    let router = testbed.router.netns();
    for host in HOSTS.into_iter().chain(["192.0.2.50"]) {
        let mut tasks = BTreeSet::new();
        within("every task serves the published port", CONVERGENCE_TIMEOUT, || {
            let (task, client) = fetch(router, host).ok()?;
            assert_eq!(client, "192.0.2.1");
            tasks.insert(task);
            (tasks.len() == 3).then_some(())
        });
    }
    assert!(worker.run("heddle show sas").contains("host-a"), "the network is encrypted");
    // Requests port 81 of the VIP, which the service does not publish; it must still be balanced
    // across all tasks.
    let fetch_script =
        r#"timeout 30 docker exec $task sh -c "$(yes 'wget -qO- frontend:81' | head -n 40)""#;
    let expect_3_tasks = "cut -d ' ' -f 1 | sort -u | wc -l | grep -x 3";
    worker.retry(&format!("task=$(docker ps -q | sed -n 1p); {fetch_script} | {expect_3_tasks}"));

    // heddle's local network driver also works while its managed Docker plugin is installed.
    manager.run("docker network create -d heddle local");
    manager.run("docker run --rm --network local web true");

    // Docker removes a node's network with its last task, and then starts the replacement task
    // twice. Engine 28 can mistake the end of the first attempt for the end of the second. So this
    // test never stops all tasks of a node before their replacements start.
    let placement = "--network mynet --constraint node.role==manager";
    manager.run(&format!("docker service create --detach --name other {placement} nginx"));
    let parallel_update = "--update-parallelism 0 --update-order start-first";
    manager
        .run(&format!("docker service update --detach {HEALTH_FLAGS} {parallel_update} frontend"));
    manager.retry("docker service inspect frontend | grep '\"completed\"'");
    wait_for_tasks(manager, 3);
    assert_updates_refuse_no_connection(manager, router);

    worker.run("! grep 'removed kind=network' /var/log/heddle");
    fetch(router, HOSTS[1]).unwrap();
    let errors = manager.run("docker service ps --no-trunc --format '{{.Error}}' frontend");
    assert_eq!(errors, "", "no task has failed");

    manager.run("docker service rm frontend other");
    for host in &testbed.hosts {
        host.retry("! heddle show services | grep frontend");
        host.remove_containers();
    }
}

/// Imitates the listener and the DNAT rule that Docker's ingress network creates for a published
/// port on kernels with IPVS.
fn add_swarm_ingress_rules(host: &Machine) {
    host.spawn("ingress", "busybox httpd -f -p 8080");
    host.run("iptables -t nat -I PREROUTING -p tcp --dport 8080 -j DNAT --to 172.18.255.254");
}

/// Waits until exactly `count` healthy tasks are backends, and no update is in progress.
fn wait_for_tasks(manager: &Machine, count: usize) {
    manager.retry(&format!(
        "! docker service inspect frontend | grep '\"updating\"' && \
         docker service ls | grep ' {count}/{count} ' && \
         heddle service inspect frontend > /tmp/service && ! grep draining /tmp/service && \
         grep -c '\"address\"' /tmp/service | grep -x {count}"
    ));
}

fn assert_updates_refuse_no_connection(manager: &Machine, router: &Netns) {
    let clients = HOSTS.map(|host| {
        let router = router.reopen();
        Repeater::start(move || {
            let error = fetch(&router, host).err();
            thread::sleep(Duration::from_millis(5));
            error.map(|error| error.kind())
        })
    });
    // The worker loses its last task, and still publishes the port.
    let update_flags = "--force --update-parallelism 1 --update-order stop-first \
                  --constraint-add node.role==manager";
    for (change, count) in [("--replicas 8", 8), ("--replicas 2", 2), (update_flags, 2)] {
        manager.run(&format!("docker service update --detach {change} frontend"));
        if change == update_flags {
            manager.retry("docker service inspect frontend | grep '\"updating\"'");
        }
        wait_for_tasks(manager, count);
    }
    let results = clients.map(Repeater::stop).concat();
    let failures: Vec<_> = results.iter().flatten().collect();
    let (failed, total) = (failures.len(), results.len());
    println!("figure: {failed} of {total} requests failed in changes of a service");
    assert!(results.len() > 100, "{failures:?}");
    assert!(!failures.contains(&&io::ErrorKind::ConnectionRefused), "{failures:?}");
}

/// The task that serves a request to a host's published port, and the client address that it sees.
fn fetch(client: &Netns, host: &str) -> io::Result<(String, String)> {
    let stream = connect(client, (host, 8080))?;
    stream.set_read_timeout(Some(CONVERGENCE_TIMEOUT))?;
    request_page(stream)
}

/// Requests the page of the image `web`, which has the task's host name and the client's address.
pub(super) fn request_page(mut stream: TcpStream) -> io::Result<(String, String)> {
    stream.write_all(b"GET / HTTP/1.0\r\n\r\n")?;
    let response = io::read_to_string(stream)?;
    let fields = response.lines().last().and_then(|line| line.split_once(' '));
    let (task, client) = fields.ok_or(io::ErrorKind::InvalidData)?;
    Ok((task.to_owned(), client.to_owned()))
}
