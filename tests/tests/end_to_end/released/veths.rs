//! Before version 0.4.0, a veth had a queue and a packet socket for each worker.

use tests::prelude::*;

use super::release::Release;

#[test]
#[ignore = "it needs the released binary: tests/run released"]
fn a_veth_with_a_socket_per_worker_is_adopted() {
    let plan = |workers| Plan::pair("").host(&format!("workers = {workers}\noffload = \"off\""));
    let mut testbed = Testbed::prepare(plan("[0, 1]"));
    testbed.launch_program(&Release::load("4d9e77fa").binary());
    testbed.wait_for_pings("a", "b");
    let old_link = testbed.link("a").unwrap();
    assert_eq!(old_link.rx_queues, 2);

    // Of several flows, some use each socket.
    let start_flow = |()| Paced::start(&testbed.pair("a", "b", V4), Duration::from_millis(2));
    let flows = [(); 7].map(start_flow);
    let report = testbed.upgrade(&["--binary", heddle().to_str().unwrap()]).unwrap();
    assert_eq!(report["anew"], json!([]));
    flows.iter().for_each(Paced::wait_for_arrival);
    flows.into_iter().for_each(|flow| flow.stop().assert_in_order());

    testbed.stop(Exit::Killed);
    testbed.launch_with(plan("[0, 1, 2]"));
    testbed.wait_for_pings("a", "b");
    assert_eq!(testbed.link("a").unwrap().index, old_link.index);
}
