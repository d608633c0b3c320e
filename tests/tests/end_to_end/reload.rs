//! Networks and ports are added and removed under load, without loss for the other ports.

use tests::prelude::*;

#[test]
fn reloads_lose_no_packet_on_unchanged_ports() {
    let mut testbed = Testbed::start(background_plan());
    let flows = Family::BOTH
        .map(|family| Paced::start(&testbed.pair("a", "b", family), Duration::from_millis(1)));
    let background_tcp = tcp_load(&testbed, "c", "d");
    for round in 0..short_or_full(9, 25) {
        testbed.reload(background_plan().network("more", "").port("x", "").port("y", ""));
        if round % 8 == 0 {
            assert_eq!(testbed.ping("x", "y", V4).lost(), 0, "round {round}");
        }
        testbed.reload(background_plan());
    }
    let tcp_bytes = background_tcp.stop().iter().sum::<u64>();
    for (flow, family) in flows.into_iter().zip(Family::BOTH) {
        let arrivals = flow.stop_after(1000);
        let (sent, megabytes) = (arrivals.sent, tcp_bytes >> 20);
        println!("figure: {family:?}: {sent} datagrams passed while {megabytes} MB of TCP did");
        arrivals.assert_no_loss();
    }
    assert!(tcp_bytes > 1 << 20);
}

#[test]
fn an_invalid_config_file_is_reported_and_not_applied() {
    let mut testbed = Testbed::start(background_plan());
    testbed.switch().configure("[[network]]\nnmae = \"web\"\n").unwrap();
    testbed.switch().reload().unwrap();
    testbed.wait_for_log("nmae");
    assert_contains_all(&testbed.error_of("reload"), &["nmae", "name"]);
    assert_eq!(testbed.ping("a", "b", V4).lost(), 0);
    testbed.switch().check().unwrap();
}

fn background_plan() -> Plan {
    Plan::pair("").port("c", "").port("d", "")
}
