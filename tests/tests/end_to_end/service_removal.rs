//! The API stays available while a service that has connections is removed.

use tests::prelude::*;

use super::cluster::{add_endpoint, start_cluster, wait_for_network, without_objects};

const VIP: &str = "10.200.1.200";
/// The test can miss a removal if its thread is not scheduled for the whole of it.
const ATTEMPTS: usize = 5;

#[test]
fn requests_are_answered_during_a_removal_by_the_api() {
    let mut bed = Testbed::start(overlay_hosts(&[2, 1]));
    let backend = bed.plan().addresses(1)[0];
    let create =
        format!("service create front --network web --vip {VIP} --port 80 --backend {backend}");
    check_removal(&mut bed, |bed| _ = bed.on(0).run(&create), "service rm front");
}

#[test]
fn requests_are_answered_during_a_removal_by_a_reload() {
    let mut bed = Testbed::start(overlay_hosts(&[2, 1]));
    let backends = [json!({ "address": bed.plan().addresses(1)[0] })];
    let keys = json!({ "vip": [VIP], "ports": [{ "target": 80 }], "backends": backends });
    let create = |bed: &mut Testbed<Overlay>| {
        bed.configure(0, |text| text + &service_table("front", keys.clone()));
        bed.on(0).run("reload");
        bed.configure(0, |text| text);
    };
    check_removal(&mut bed, create, "reload");
}

#[test]
fn requests_are_answered_during_a_removal_by_the_cluster() {
    let mut bed = start_cluster(overlay_hosts(&[2, 1]), without_objects);
    bed.on(0).run("network create app --driver overlay --subnet 10.200.1.0/24");
    wait_for_network(&bed, 0, "app");
    [0, 1].into_iter().for_each(|container| _ = add_endpoint(&bed, 0, container, "app"));
    let create =
        format!("service create front --network app --vip {VIP} --port 80 --backend app-1");
    check_removal(&mut bed, |bed| _ = bed.on(0).run(&create), "service rm front");
}

/// `create` defines a service with the backend container 1, and the command `remove` removes it.
fn check_removal(bed: &mut Testbed<Overlay>, create: impl Fn(&mut Testbed<Overlay>), remove: &str) {
    let listener = bed.container(1).listen(("::", 80));
    let is_answered_during_removal = |_| {
        create(bed);
        let (heddle, connect) = (bed.on(0), || connect(bed.container(0), (VIP, 80)));
        let ends = [eventually("the service", || connect().ok()), listener.accept().unwrap().0];
        let is_answered = thread::scope(|scope| {
            scope.spawn(|| heddle.run(remove));
            for mut end in ends {
                end.set_read_timeout(Some(TIMEOUT)).unwrap();
                assert_eq!(end.read(&mut [0]).unwrap_err().kind(), ErrorKind::ConnectionReset);
            }
            assert!(connect().is_err(), "a closed service accepts a connection");
            heddle.request("GET", "/v1/services/front", "").is_ok()
        });
        assert!(heddle.rows("services").is_empty());
        is_answered
    };
    assert!((0..ATTEMPTS).any(is_answered_during_removal));
}
