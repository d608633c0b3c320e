//! Docker Engine is killed during each plugin call. After its restart, heddle has no duplicate or
//! orphaned object.

use tests::prelude::*;

/// A sequence of `docker` commands. `DRIVER` is replaced by the name of heddle's driver.
type Step = [&'static str];

const CREATE_NETWORKS: &Step = &[
    // Without `--gateway`, an engine that was killed while removing this network crashes at its
    // next start (`reservePools`).
    "network create --driver DRIVER --subnet 10.66.0.0/24 --gateway 10.66.0.1 own",
    "network create --driver DRIVER --subnet 10.67.0.0/24 --ipam-driver DRIVER \
     --ipam-opt name=app --ipam-opt driver=bridge app",
];
const REMOVE_NETWORKS: &Step = &["network rm own", "network rm app"];
const RUN_CONTAINER: &Step = &[
    // Removes a container that a killed engine has left half created.
    "rm --force server",
    "run --detach --name server --network app --ip 10.67.0.67 --publish 8080:80 busybox sleep 3600",
];
const REMOVE_CONTAINER: &Step = &["rm --force server"];

const KILL_POINTS: [KillPoint; 3] = [KillPoint::After, KillPoint::During, KillPoint::Before];

/// Runs a step's `docker` commands, and returns early if the engine has been killed.
fn run_step(engine: &Engine, step: &Step) {
    for command in step {
        let command = command.replace("DRIVER", &engine.driver_name());
        let Err(error) = engine.try_run(&command) else { continue };
        // The killed engine may already have completed the command.
        let is_already_done =
            ["No such", "not found", "already exists"].iter().any(|text| error.contains(text));
        let is_engine_dead = ["Cannot connect", "EOF"].iter().any(|text| error.contains(text));
        if is_engine_dead {
            return;
        }
        assert!(is_already_done, "{command}: {error}");
    }
}

/// heddle's networks, endpoints, published ports and devices for Docker.
fn docker_objects(testbed: &Testbed<Overlay>) -> BTreeSet<String> {
    let rows = |topic: &str| testbed.on(0).rows(topic);
    let networks = rows("networks").into_iter().filter(|network| network["origin"] == "api");
    let networks = networks.map(|network| format!("network {}", network["subnets"][0]["prefix"]));
    let is_from_docker =
        |name: &Value| name.as_str().is_some_and(|name| name.starts_with("docker-"));
    let ports = rows("ports").into_iter().filter(|port| is_from_docker(&port["name"]));
    let ports = ports.map(|port| format!("{} at {}", port["device"], port["addresses"]));
    let services =
        rows("services").into_iter().filter(|service| is_from_docker(&service["service"]));
    let services = services.map(|service| format!("port {}", service["published"]));
    let links = testbed.host(0).with_netlink(Netlink::links).into_iter();
    let links = links.filter(|link| link.name.starts_with("hd"));
    let links = links.map(|link| format!("device {}", link.name));
    networks.chain(ports).chain(services).chain(links).collect()
}

/// Kills the engine during each call of a step, repeats the step with a new engine, and undoes it.
/// Returns the number of kills.
fn kill_during_each_call(
    testbed: &Testbed<Overlay>,
    engine: &mut Engine,
    step: &Step,
    undo: &Step,
) -> usize {
    let old_objects = docker_objects(testbed);
    run_step(engine, step);
    let new_objects = docker_objects(testbed);
    assert_ne!(old_objects, new_objects);
    run_step(engine, undo);
    let mut kill_count = 0;
    // The short test variant uses one kill point per plugin call; the full variant uses all of
    // them.
    for round in 0..short_or_full(1, KILL_POINTS.len()) {
        for calls in 0.. {
            let kill_point = KILL_POINTS[(round + calls) % KILL_POINTS.len()];
            engine.schedule_kill(calls, kill_point);
            run_step(engine, step);
            let has_survived = engine.proxy().cancel_kill();
            let last_call = engine.proxy().take_completed().pop().map(|call| call.method);
            if !has_survived {
                engine.launch_dockerd(testbed);
                run_step(engine, step);
                kill_count += 1;
            }
            let case = format!("{kill_point:?} what follows {last_call:?} of {step:?}");
            wait_for_eq(&case, &new_objects, || docker_objects(testbed));
            run_step(engine, undo);
            wait_for_eq(&format!("{case}, and back"), &old_objects, || docker_objects(testbed));
            if has_survived {
                break;
            }
        }
    }
    kill_count
}

#[test]
fn a_network_is_removed_if_the_engine_was_killed_before_storing_it() {
    let testbed = Testbed::start(overlay_hosts(&[1]));
    let mut engine = Engine::start_with_proxy(&testbed, 0);
    engine.create_network("--subnet 10.65.0.0/24 kept");
    let old_objects = docker_objects(&testbed);
    for step in CREATE_NETWORKS.chunks(1) {
        // The step runs twice, so that the counted run does not include the engine's plugin
        // activation calls.
        let [_, earlier_calls] = [(); 2].map(|()| {
            engine.proxy().take_completed();
            run_step(&engine, step);
            run_step(&engine, REMOVE_NETWORKS);
            let calls = engine.proxy().take_completed();
            calls.iter().position(|call| call.method.ends_with("CreateNetwork")).unwrap()
        });
        engine.schedule_kill(earlier_calls, KillPoint::After);
        run_step(&engine, step);
        assert!(!engine.proxy().cancel_kill());
        assert_ne!(docker_objects(&testbed), old_objects);
        engine.launch_dockerd(&testbed);
        wait_for_eq("the network is removed", &old_objects, || docker_objects(&testbed));
    }
}

#[test]
fn state_stays_consistent_if_docker_is_killed_during_any_plugin_call() {
    let testbed = Testbed::start(overlay_hosts(&[1]));
    let mut engine = Engine::start_with_proxy(&testbed, 0);
    let initial_objects = docker_objects(&testbed);
    let mut kill_count =
        kill_during_each_call(&testbed, &mut engine, CREATE_NETWORKS, REMOVE_NETWORKS);
    run_step(&engine, CREATE_NETWORKS);
    kill_count += kill_during_each_call(&testbed, &mut engine, RUN_CONTAINER, REMOVE_CONTAINER);
    run_step(&engine, RUN_CONTAINER);
    kill_count += kill_during_each_call(&testbed, &mut engine, REMOVE_CONTAINER, RUN_CONTAINER);
    run_step(&engine, REMOVE_CONTAINER);
    kill_count += kill_during_each_call(&testbed, &mut engine, REMOVE_NETWORKS, CREATE_NETWORKS);
    run_step(&engine, REMOVE_NETWORKS);
    assert_eq!(docker_objects(&testbed), initial_objects);
    println!("figure: {kill_count} engines were killed in the middle of a call");
}
