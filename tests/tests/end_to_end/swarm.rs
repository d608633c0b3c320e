//! Docker Engines in swarm mode, whose services use a heddle network.

use perf::lab::overlay::Plan;
use tests::prelude::*;

use super::cluster::without_objects;

/// The plugin's name on all nodes.
const DRIVER: &str = "heddle";
const TAGGED_DRIVER: &str = "heddle:latest";
/// A non-default VXLAN port, because Docker's swarm mode occupies heddle's default VXLAN and
/// cluster ports.
const VXLAN_PORT: u16 = 4790;
const CLUSTER_PORT: u16 = 7950;
const CREATE_SERVICE: &str = "service create --detach --no-resolve-image --name app --network web \
                              --mode global --stop-grace-period 1s";

/// Two hosts in one heddle cluster and one swarm. The first is the manager.
fn start_swarm(mut plan: Plan) -> (Testbed<Overlay>, [Engine; 2]) {
    plan.port = VXLAN_PORT;
    let mut testbed = Testbed::start(plan.clone());
    let addresses = [0, 1].map(|host| plan.host_address(host).to_string());
    for (host, address) in addresses.iter().enumerate() {
        let cluster_toml = format!("\n[cluster]\nlisten = \"{address}:{CLUSTER_PORT}\"\n");
        testbed.reconfigure(host, |text| without_objects(&text) + &cluster_toml);
    }
    testbed.on(0).run("cluster init");
    let token = testbed.on(0).run("cluster token");
    testbed.on(1).run(&format!("cluster join {token} {}:{CLUSTER_PORT}", addresses[0]));
    let engines = [0, 1].map(|host| Engine::start_for_swarm(&testbed, host, DRIVER));
    engines[0].run(&["swarm", "init", "--advertise-addr", &addresses[0]]);
    let token = engines[0].run("swarm join-token --quiet worker");
    let [manager, worker] = &addresses;
    engines[1].run(&format!("swarm join --advertise-addr {worker} --token {token} {manager}"));
    (testbed, engines)
}

/// The ID and address of the service's task on this engine.
fn local_task(engine: &Engine, service: &str) -> Option<(String, String)> {
    let filter = format!("label=com.docker.swarm.service.name={service}");
    let ids = engine.run(&["ps", "--quiet", "--filter", &filter]);
    let task = ids.lines().next()?;
    Some((task.to_owned(), engine.address_of(task)))
}

fn wait_for_tasks(engines: &[Engine; 2]) -> [(String, String); 2] {
    let both_tasks = || Some([local_task(&engines[0], "app")?, local_task(&engines[1], "app")?]);
    within("each host has a task", CONVERGENCE_TIMEOUT, both_tasks)
}

/// Checks that each engine's container, given with its address, can download a file from both.
pub(super) fn check_downloads(engines: &[Engine; 2], tasks: &[(String, String); 2]) {
    let expected_sum = stdout_of(Command::new("sha256sum").arg("/bin/busybox"));
    for (engine, (task, _)) in engines.iter().zip(tasks) {
        for (_, address) in tasks {
            let script = format!("nc -w 5 {address} 80 </dev/null | sha256sum");
            let arguments = ["exec", task, "sh", "-c", &script];
            wait_until("the containers reach each other", || {
                engine.run(&arguments).split(' ').next() == expected_sum.split(' ').next()
            });
        }
    }
}

fn resolve(engine: &Engine, container: &str, name: &str) -> BTreeSet<String> {
    let output = engine.command(&["exec", container, "nslookup", name]).output().unwrap();
    let output = String::from_utf8(output.stdout).unwrap();
    let addresses = output.lines().filter_map(|line| line.strip_prefix("Address: "));
    addresses.map(|address| address.trim().to_owned()).collect()
}

#[test]
fn tasks_on_two_hosts_find_and_reach_each_other() {
    let (testbed, mut engines) = start_swarm(overlay_hosts(&[1, 1]));
    engines[0].run(&format!("network create -d {TAGGED_DRIVER} --opt encrypted --attachable web"));
    let server_cmd = "busybox nc -ll -p 80 -e cat /bin/busybox";
    engines[0].run(&format!("{CREATE_SERVICE} --endpoint-mode dnsrr {server_cmd}"));
    let tasks = wait_for_tasks(&engines);
    let addresses: BTreeSet<_> = tasks.iter().map(|(_, address)| address.clone()).collect();
    for (engine, (task, _)) in engines.iter().zip(&tasks) {
        for name in ["app", "tasks.app"] {
            wait_within("both tasks are known by name", CONVERGENCE_TIMEOUT, || {
                resolve(engine, task, name) == addresses
            });
        }
    }
    check_downloads(&engines, &tasks);
    assert_ne!(testbed.on(0).show("sas")["sas"], json!([]), "the hosts have SAs");
    engines[1].run_container("other", "web", &[], &["sleep", "3600"]);
    assert_eq!(resolve(&engines[1], "other", "app"), addresses);
    engines[1].run("rm --force other");

    // A restarted swarm leader allocates the network again, and must arrive at the same options.
    let inspect_args = ["network", "inspect", "--format", "{{.Options}}", "web"];
    let old_options = engines[0].run(&inspect_args);
    assert_contains(&old_options, "vni:");
    engines[0].stop();
    engines[0].launch_dockerd(&testbed);
    check_downloads(&engines, &wait_for_tasks(&engines));
    assert_eq!(engines[0].run(&inspect_args), old_options);

    engines[0].run("service rm app");
    within("the swarm allows removal of the network", CONVERGENCE_TIMEOUT, || {
        let result = engines[0].try_run("network rm web");
        result.inspect_err(|error| assert_contains(error, "is in use by task")).ok()
    });
    wait_within("the network's objects are removed", CONVERGENCE_TIMEOUT, || {
        (0..2).all(|host| !testbed.on(host).run("network ls --json").contains("docker-"))
    });
}

#[test]
fn a_labelled_swarm_service_is_reached_at_its_vip_and_published_port() {
    let directory = tempfile::tempdir().unwrap();
    let manager_socket = directory.path().join("docker.sock");
    let mut plan = overlay_hosts(&[1, 1]).with_kernel_host(1);
    // Both heddles watch the manager's services, as they would on two swarm managers.
    plan.settings.host = format!("swarm = {manager_socket:?}\n");
    let (testbed, engines) = start_swarm(plan.clone());
    std::os::unix::fs::symlink(engines[0].socket(), &manager_socket).unwrap();
    engines[0].run(&["network", "create", "--driver", TAGGED_DRIVER, "web"]);
    engines[0].run(&format!("{CREATE_SERVICE} --label heddle.port=8080:80 busybox sleep 3600"));
    let tasks = wait_for_tasks(&engines);
    for (host, (task, _)) in tasks.iter().enumerate() {
        serve(&engines[host].netns(task), 80, host);
    }
    let outside = testbed.host(2).netns();
    for (host, (task, client)) in tasks.iter().enumerate() {
        let resolve_vip = || resolve(&engines[host], task, "app").into_iter().next();
        let vip = eventually("the service has an address", resolve_vip);
        let script = format!("nc -w 5 {vip} 80 </dev/null");
        let mut servers_by_path = [BTreeSet::new(), BTreeSet::new()];
        wait_within("both tasks serve", CONVERGENCE_TIMEOUT, || {
            let output =
                engines[host].command(&["exec", task, "sh", "-c", &script]).output().unwrap();
            if !output.stdout.is_empty() {
                let (server, source) = parse_banner(&output.stdout);
                assert!(server == host || source.to_string() == *client, "{source}, not {client}");
                servers_by_path[0].insert(server);
            }
            if let Ok(mut stream) = connect(outside, (plan.host_address(host), 8080)) {
                let (server, source) = read_banner(&mut stream);
                assert_eq!(source, plan.host_address(2), "the server sees the client's address");
                servers_by_path[1].insert(server);
            }
            servers_by_path.iter().all(|servers| *servers == BTreeSet::from([0, 1]))
        });
    }

    engines[0].run("service rm app");
    wait_until("heddle has no such service any more", || {
        (0..2).all(|host| testbed.on(host).rows("services").is_empty())
    });
}
