//! Offices with two hubs.

use tests::prelude::*;

use super::internet::{Internet, Line, SERVER};

/// The link address of the hub through which an office routes to the other offices.
fn hub_of(internet: &Internet, office: usize) -> String {
    let route = internet.sites[office].host.sh("ip route show 192.168.0.0/16 type unicast");
    route.split_whitespace().nth(2).unwrap_or_default().to_owned()
}

/// Starts the second hub of a running star, and waits until the `offices` have keys for it.
pub(super) fn start_second_hub(internet: &mut Internet, offices: &[usize]) -> usize {
    let hub = internet.add_second_hub();
    internet.start(hub, &internet.star_config(hub));
    for &office in offices {
        internet.reload(office, &internet.star_config(office));
        wait_within("the office reaches the second hub", CONVERGENCE_TIMEOUT, || {
            internet.sites[office].host.can_ping(ip(&format!("10.99.0.{}", hub + 1)))
        });
    }
    hub
}

test_cases! {
    connections_outlast_a_hub_that_is_cut_off: lose_first_hub(|it| _ = it.core.sh("ip link set w1 down")),
    connections_outlast_a_hub_that_stops: lose_first_hub(|it| it.sites[SERVER].heddle.take().unwrap().stop().unwrap()),
    connections_leave_a_hub_that_is_drained: lose_first_hub(|it| _ = it.sites[SERVER].client.run("drain")),
}

fn lose_first_hub(fault: fn(&mut Internet)) {
    let mut internet = Internet::build(&[Line::PUBLIC, Line::NAT, Line::NAT], true);
    internet.start_star();
    start_second_hub(&mut internet, &[1, 2]);
    internet.check_tcp(1, 2);
    let wait_for_hub = |internet: &Internet, hub: &str, streams: &mut [TcpStream]| {
        wait_within(&format!("the offices use {hub}"), CONVERGENCE_TIMEOUT, || {
            streams.iter_mut().for_each(round_trip);
            [1, 2].into_iter().all(|office| hub_of(internet, office) == hub)
        });
    };
    let mut streams = internet.addresses(2).map(|to| open(&internet.sites[1].machine, (to, 80)));
    streams.iter().for_each(|it| it.set_read_timeout(Some(CONVERGENCE_TIMEOUT)).unwrap());
    wait_for_hub(&internet, "10.99.0.1", &mut streams);
    let problems = internet.problems(1);
    assert!(!problems.contains("hubs") && !problems.contains("belongs"), "{problems}");

    fault(&mut internet);
    let start = Instant::now();
    wait_for_hub(&internet, "10.99.0.4", &mut streams);
    println!("figure: the offices use the second hub after {:.1?}", start.elapsed());
    internet.check_tcp(2, 1);
    internet.assert_no_cleartext();
}

#[test]
fn offices_that_use_different_hubs_reach_each_other() {
    let mut internet = Internet::build(&[Line::PUBLIC, Line::NAT, Line::NAT], true);
    internet.start_star();
    start_second_hub(&mut internet, &[1, 2]);
    let reversed = "[\"site-4\", \"site-1\"]";
    internet.reload(2, &internet.star_config(2).replace("[\"site-1\", \"site-4\"]", reversed));
    wait_within("each office uses its first hub", CONVERGENCE_TIMEOUT, || {
        [1, 2].map(|office| hub_of(&internet, office)) == ["10.99.0.1", "10.99.0.4"]
    });
    internet.check_tcp(1, 2);
}
