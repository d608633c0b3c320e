//! What a worker may change.

use super::*;

/// The numbers with which the manager's own server and the worker's container greet their clients.
const OWN_SERVER: usize = 67;
const BACKEND: usize = 1;

#[test]
fn a_worker_takes_no_bound_port_and_changes_nothing_with_managers_only() {
    // The third host is an external client.
    let plan = overlay_hosts(&[1, 1]).with_kernel_host(0);
    let testbed = start_cluster(plan.clone(), without_objects);
    let [manager, worker] = [0, 1].map(|host| testbed.on(host));
    worker.run("network create app --driver overlay");
    add_endpoint(&testbed, 1, "app");
    serve(testbed.container(1), 80, BACKEND);
    serve(testbed.container(1), 81, BACKEND);
    for port in [2222, 2223] {
        serve(testbed.host(0).netns(), port, OWN_SERVER);
    }
    let create_in_swarm_mode = |host, name: &str, published: [u16; 2]| {
        let ports = json!([
            { "target": 80, "published": published[0], "mode": "swarm" },
            { "target": 81, "published": published[1], "mode": "swarm" },
        ]);
        let backends = json!([{ "endpoint": "app-1" }]);
        let body = json!({ "name": name, "network": "app", "ports": ports, "backends": backends });
        testbed.on(host).request("POST", "/v1/services", &body.to_string()).unwrap();
    };
    let server_at = |port| {
        let mut stream = connect(testbed.host(2).netns(), (plan.host_address(0), port)).ok()?;
        Some(read_banner(&mut stream).0)
    };

    create_in_swarm_mode(1, "of-worker", [2222, 8080]);
    wait_until("the manager publishes the free port", || server_at(8080) == Some(BACKEND));
    assert_eq!(server_at(2222), Some(OWN_SERVER));
    create_in_swarm_mode(0, "of-manager", [2223, 8081]);
    wait_until("the manager's service takes the port", || server_at(2223) == Some(BACKEND));
    wait_until("the worker has the service", || worker.run("service ls").contains("of-manager"));
    for command in ["service update of-manager --drain 47s", "service rm of-manager"] {
        assert_contains(&worker.error_of(command), "only managers");
    }

    assert_contains(&worker.error_of("cluster settings --managers-only true"), "only managers");
    manager.run("cluster settings --managers-only true");
    wait_until("the worker has the setting", || {
        worker.run_json("cluster settings")["managers_only"] == true
    });
    wait_until("the manager drops the worker's service", || {
        !manager.run("service ls").contains("of-worker")
    });
    for command in [
        "network create other --driver overlay",
        "network update app --mtu 1300",
        "network rm app",
        "service create internal --network app --port 80 --backend app-1",
        "service create public --network app --port 8082:80 --backend app-1",
    ] {
        assert_contains(&worker.error_of(command), "only managers");
    }
    assert!(!worker.run("service ls").contains("internal"));
    worker.run("endpoint create more --network app --kind memory");
    manager.run("network create other --driver overlay");
}

#[test]
fn a_worker_changes_only_what_it_has_created() {
    let testbed = start_cluster(overlay_hosts(&[1, 1]), without_objects);
    let [manager, worker] = [0, 1].map(|host| testbed.on(host));
    manager.run("network create app --driver overlay");
    wait_for_network(&testbed, 1, "app");
    for container in 0..2 {
        add_endpoint(&testbed, container, "app");
    }
    manager.run("service create web --network app --port 8080:80 --backend app-0");
    wait_until("the worker has the service", || worker.run("service ls").contains("web"));
    let definitions =
        || ["network inspect app", "service inspect web"].map(|command| manager.run(command));
    let old_definitions = definitions();
    for command in [
        "network update app --acl allow",
        "network rm app",
        "service update web --backend app-1",
        "service drain web app-0",
        "service rm web",
    ] {
        assert_contains(&worker.error_of(command), "make the change on a manager");
    }
    let error =
        worker.error_of("service create rival --network app --port 8080:80 --backend app-1");
    assert_contains(&error, "8080");
    assert_eq!(definitions(), old_definitions);

    for command in [
        "network create own --driver overlay",
        "network update own --mtu 1300",
        "service create own --network own --port 8081:80",
        "service update own --drain 47s",
        "service rm own",
        "network rm own",
    ] {
        worker.run(command);
    }
}
