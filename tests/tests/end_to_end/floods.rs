//! A container that floods heddle loses its own packets, and no others.
//! `heddle perf deadlines floods` measures the delay.

use perf::lab::traffic::flood::{Flood, Request, SERVICE_PORT, Targets};
use tests::prelude::*;

#[test]
fn a_flooders_neighbour_loses_no_query_and_no_connection() {
    let testbed = Testbed::start(Plan::pair("").port("flooder", ""));
    let ports = format!("--port {SERVICE_PORT} --port {SERVICE_PORT}/udp");
    testbed.run(&format!("service create flooded --network web --vip {VIP} {ports} --backend b"));
    let targets =
        Targets::open(testbed.netns("b"), testbed.plan().gateway(1, V4), ip(VIP)).unwrap();
    let neighbor = testbed.netns("a");
    for flood in Flood::ALL {
        let send_requests = || {
            for request in Request::ALL.repeat(67) {
                assert!(
                    request.time(neighbor, &targets, TIMEOUT).is_some(),
                    "{request} beside {flood}"
                );
                // The neighbour must not be a flooder itself.
                thread::sleep(Duration::from_millis(1));
            }
        };
        flood.during(testbed.netns("flooder"), &targets, send_requests).unwrap();
    }
}
