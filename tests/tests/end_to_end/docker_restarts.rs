//! Containers with `restart=always` come back in whatever order heddle and Docker Engine stop and
//! start.

use tests::prelude::*;

const CREATE_CONTAINERS: &str = "
    docker network create -d heddle --subnet 10.63.0.0/28 own &&
    docker network create -d heddle --ipam-driver heddle --ipam-opt name=default shared &&
    docker run -d --name own --restart always --network own --ip 10.63.0.10 -p 8080:80 web &&
    docker run -d --name shared --restart always --network shared -p 8081:80 web";

/// A script that checks that both containers serve their published ports, and that heddle has
/// exactly two Docker endpoints.
const HEALTH_CHECK: &str =
    "timeout 2 busybox wget -qO- 127.0.0.1:8080 && timeout 2 busybox wget -qO- 127.0.0.1:8081 &&
    docker ps -q | wc -l | grep -x 2 && heddle show ports --json | grep -c 'name.: .docker-' | grep -x 2";

#[derive(Debug, Clone, Copy)]
enum Stop {
    EngineFirst,
    HeddleFirst,
    Killed,
    Reboot,
}

fn check_restarts(cases: &[(Stop, bool)]) {
    let (testbed, disk) = (Testbed::empty(), tempfile::tempdir().unwrap());
    let mut namespace = testbed.add_namespace("boot");
    let mut host = Machine::boot(&namespace, disk.path());
    host.start_heddle();
    host.start_docker();
    host.run(CREATE_CONTAINERS);
    host.retry(HEALTH_CHECK);
    for (number, &(stop, is_engine_first)) in cases.iter().enumerate() {
        let started = Instant::now();
        let signal = |names: [&str; 2], signal| {
            names.iter().for_each(|name| host.kill_and_wait(name, signal))
        };
        match stop {
            Stop::EngineFirst => signal(["dockerd", "heddle"], "TERM"),
            Stop::HeddleFirst => signal(["heddle", "dockerd"], "TERM"),
            Stop::Killed => signal(["heddle", "dockerd"], "KILL"),
            Stop::Reboot => {
                drop(host);
                namespace = testbed.add_namespace(&format!("boot{number}"));
                host = Machine::boot(&namespace, disk.path());
            }
        }
        if is_engine_first {
            host.run(": > /var/log/dockerd");
            host.spawn_docker();
            host.retry("grep -i 'unable to.*plugin' /var/log/dockerd");
            host.start_heddle();
        } else {
            host.start_heddle();
            host.spawn_docker();
        }
        host.retry(&format!("docker version && {HEALTH_CHECK}"));
        println!("{stop:?}, engine first: {is_engine_first}: {:?}", started.elapsed());
    }
    host.remove_containers();
}

#[test]
fn containers_restart_after_a_stop_a_crash_and_a_reboot() {
    let stop_modes = [Stop::EngineFirst, Stop::Killed, Stop::Reboot];
    check_restarts(&stop_modes.map(|stop| [(stop, false), (stop, true)]).concat());
}

#[test]
#[ignore = "the engine waits for the plugin: use tests/run docker-slow"]
fn containers_restart_if_heddle_stopped_before_the_engine() {
    check_restarts(&[(Stop::HeddleFirst, false), (Stop::HeddleFirst, true)]);
}

/// An engine that is killed after it has moved a device has no record of the endpoint.
#[test]
fn an_orphaned_endpoint_is_replaced_by_a_new_one_with_its_address() {
    let (testbed, disk) = (Testbed::empty(), tempfile::tempdir().unwrap());
    let namespace = testbed.add_namespace("host");
    let host = Machine::boot(&namespace, disk.path());
    host.start_heddle();
    let call = |method: &str, body: &str| {
        let curl = "curl --silent --fail-with-body --unix-socket /run/docker/plugins/heddle.sock";
        host.run(&format!(
            "{curl} --data '{{\"NetworkID\": \"n\", {body}}}' http://x/NetworkDriver.{method}"
        ))
    };
    call("CreateNetwork", r#""IPv4Data": [{"Pool": "10.63.0.0/28", "Gateway": "10.63.0.1/28"}]"#);
    for id in ["old", "new"] {
        let body = format!(r#""EndpointID": "{id}", "Interface": {{"Address": "10.63.0.2/28"}}"#);
        call("CreateEndpoint", &body);
        host.run(&format!("ip netns add {id} && ip link set hd{id} netns {id} name eth0"));
    }
    assert_eq!(host.run("heddle show ports | grep -o '^docker-[a-z]*'"), "docker-new");
}
