//! Upgrades of the hosts of a cluster.

use super::managers::three_managers;
use super::*;

#[test]
#[ignore = "it needs `heddle-next`, which tests/support/next-version builds"]
fn hosts_are_upgraded_one_by_one() {
    let mut testbed = three_managers();
    for (host, expected) in [[5, 4, 4], [5, 5, 4], [5, 5, 5]].into_iter().enumerate() {
        testbed.stop(host, Exit::Stopped);
        if host == 2 {
            // The two upgraded hosts elect a leader, which must reject a request that the third
            // host's older version cannot parse.
            let error_text = "`host-3` runs an older heddle";
            let is_rejected = || testbed.on(0).error_of("cluster rotate-keys").contains(error_text);
            wait_within("the old host blocks the request", CONVERGENCE_TIMEOUT, is_rejected);
            testbed.launch(host);
            testbed.reconfigure(host, |text| without_peers(&text));
            testbed.wait_for_ping([2, 0]);
            testbed.stop(host, Exit::Stopped);
        }
        testbed.launch_program(host, &next_version_heddle());
        testbed.reconfigure(host, |text| without_peers(&text));
        for observer in 0..3 {
            wait_within("the host has the new protocol versions", CONVERGENCE_TIMEOUT, || {
                protocol_versions(&testbed, observer) == expected
            });
        }
        let network = format!("made-by-{host}");
        testbed.on(host).run(&["network", "create", &network, "--driver", "overlay"]);
        for (from, to) in [(0, 1), (1, 2), (2, 0)] {
            testbed.wait_for_ping([from, to]);
            wait_for_network(&testbed, from, &network);
        }
    }
    testbed.on(1).run("cluster rotate-keys");
    testbed.check_tcp(V4);
}

/// After the restart, the new process learns the cluster's networks one at a time; none may lose
/// packets meanwhile.
#[test]
fn a_hot_restart_loses_no_packet_in_any_cluster_network() {
    let plan = Plan { has_open: true, ..overlay_hosts(&[1, 1]) };
    let mut testbed = start_cluster(plan.clone(), without_peers);
    let pairs = [Overlay::pair, Overlay::open_pair].map(|pair| pair(&testbed, 0, 1, V4));
    pairs.iter().for_each(|pair| pair.client.wait_for_pings(pair.address));
    let flows = pairs.map(|pair| Paced::start(&pair, Duration::from_millis(1)));
    for host in [0, 1, 0] {
        testbed.upgrade(host);
        wait_until("the other host is marked alive", || {
            member_state(&testbed, host, 1 - host) == "alive"
        });
        thread::sleep(Duration::from_secs(1));
    }
    assert_eq!(flows.map(|flow| flow.stop().lost().len()), [0, 0]);
}

fn protocol_versions(testbed: &Testbed<Overlay>, host: usize) -> Vec<u64> {
    status(testbed, host).members.iter().map(|member| member.version.into()).collect()
}
