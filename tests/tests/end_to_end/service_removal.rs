//! The API stays available while it removes a service that has connections.

use std::io::{ErrorKind, Read};
use std::thread;

use serde_json::json;
use tests::echo::connect;
use tests::{Namespace, TIMEOUT, Testbed, eventually, overlay_hosts};

const VIP: &str = "10.200.1.200";
/// The test can miss a removal if its thread is not scheduled for the whole of it.
const ATTEMPTS: usize = 5;

#[test]
fn requests_are_answered_while_a_removed_service_resets_its_connections() {
    let plan = overlay_hosts(&[2, 1]);
    let backend = plan.addresses(1)[0];
    let bed = Testbed::start(plan);
    let (heddle, listener) = (bed.on(0), bed.container(1).listen(("::", 80)));
    let connect = || connect(bed.container(0).netns(), (VIP, 80));
    let service = json!({
        "name": "front", "network": "web", "vip": VIP, "ports": [{ "target": 80 }],
        "backends": [{ "address": backend }],
    });
    let is_answered_during_removal = |_| {
        heddle.create("services", &service).unwrap();
        let ends = [eventually("the service", || connect().ok()), listener.accept().unwrap().0];
        let is_answered = thread::scope(|scope| {
            scope.spawn(|| heddle.remove("services", "front").unwrap());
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
