//! The API stays available while a service or a port that has connections is removed.

use tests::prelude::*;

use super::cluster::{add_endpoint, start_cluster, wait_for_network, without_objects};

/// How often a test tries to make an API request during a removal. An attempt fails if the test's
/// thread is descheduled until the removal is over.
const ATTEMPTS: usize = 5;

#[test]
fn the_api_responds_while_a_local_service_is_being_removed() {
    let mut testbed = Testbed::start(overlay_hosts(&[2, 1]));
    let backend = testbed.plan().addresses(1)[0];
    check_removals_by_commands(&mut testbed, &format!("--network web --backend {backend}"));
}

#[test]
fn the_api_responds_while_a_reload_removes_a_service() {
    let mut testbed = Testbed::start(overlay_hosts(&[2, 1]));
    let backends = [json!({ "address": testbed.plan().addresses(1)[0] })];
    let toml_for = |ports: &[u16]| {
        let ports = Vec::from_iter(ports.iter().map(|port| json!({ "target": port })));
        service_toml("front", json!({ "vip": [VIP], "ports": ports, "backends": backends }))
    };
    for remainder in [String::new(), toml_for(&[81])] {
        let create = |testbed: &mut Testbed<Overlay>| {
            testbed.edit_config(0, |text| text + &toml_for(&[80, 81]));
            testbed.on(0).run("reload");
            testbed.edit_config(0, |text| text + &remainder);
        };
        check_removal(&mut testbed, create, "reload");
    }
}

#[test]
fn the_api_responds_while_a_cluster_service_is_being_removed() {
    let mut testbed = start_cluster(overlay_hosts(&[2, 1]), without_objects);
    testbed.on(0).run("network create app --driver overlay --subnet 10.200.1.0/24");
    wait_for_network(&testbed, 0, "app");
    [0, 1].into_iter().for_each(|container| _ = add_endpoint(&testbed, container, "app"));
    check_removals_by_commands(&mut testbed, "--network app --backend app-1");
}

fn check_removals_by_commands(testbed: &mut Testbed<Overlay>, flags: &str) {
    let create = format!("service create front --vip {VIP} --port 80 --port 81 {flags}");
    check_removal(testbed, |testbed| _ = testbed.on(0).run(&create), "service rm front");
    testbed.on(0).run(&create);
    let restore_cmd = "service update front --port 80 --port 81";
    check_removal(
        testbed,
        |testbed| _ = testbed.on(0).run(restore_cmd),
        "service update front --port 81",
    );
}

/// Checks that connections are reset and the API responds during a removal. `create` defines a
/// service with ports 80 and 81, backed by container 1. The command `remove` removes the service or
/// its port 80.
fn check_removal(
    testbed: &mut Testbed<Overlay>,
    create: impl Fn(&mut Testbed<Overlay>),
    remove: &str,
) {
    let listeners = [80, 81].map(|port| testbed.container(1).listen(("::", port)));
    let is_answered_during_removal = |_| {
        create(testbed);
        let (heddle, connect) = (testbed.on(0), |port| connect(testbed.container(0), (VIP, port)));
        let [ends, [mut other_client, mut other_backend]] = [0, 1].map(|index| {
            let client = eventually("the service", || connect(80 + index).ok());
            [client, listeners[usize::from(index)].accept().unwrap().0]
        });
        let port_count = || {
            let service = heddle.request("GET", "/v1/services/front", "");
            service.map_or(0, |service| service["ports"].as_array().unwrap().len())
        };
        let api_responded = thread::scope(|scope| {
            scope.spawn(|| heddle.run(remove));
            for mut end in ends {
                end.set_read_timeout(Some(TIMEOUT)).unwrap();
                assert_eq!(end.read(&mut [0]).unwrap_err().kind(), ErrorKind::ConnectionReset);
            }
            assert!(connect(80).is_err(), "a closed port accepts a connection");
            port_count() == 2
        });
        if !heddle.rows("services").is_empty() {
            assert_eq!(port_count(), 1);
            other_client.write_all(b"?").unwrap();
            other_backend.set_read_timeout(Some(TIMEOUT)).unwrap();
            other_backend.read_exact(&mut [0]).expect("the remaining port keeps its connection");
        }
        api_responded
    };
    assert!((0..ATTEMPTS).any(is_answered_during_removal));
}
