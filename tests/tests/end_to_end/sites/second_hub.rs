//! Offices with two hubs.

use std::os::unix::fs::PermissionsExt;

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
    fail_over(&mut internet, fault);
    // The routes of a hot restart are set before its first round.
    internet.upgrade(1);
    internet.reload(1, &internet.star_config(1));
    assert_eq!(hub_of(&internet, 1), "10.99.0.4");
    internet.assert_no_cleartext();
}

/// Checks that open connections between the offices move to the second hub, and returns them.
fn fail_over(internet: &mut Internet, fault: fn(&mut Internet)) -> [TcpStream; 2] {
    internet.check_tcp(1, 2);
    let mut streams = internet.addresses(2).map(|to| open(&internet.sites[1].machine, (to, 80)));
    streams.iter().for_each(|it| it.set_read_timeout(Some(CONVERGENCE_TIMEOUT)).unwrap());
    wait_for_hub(internet, 1, &mut streams);
    let problems = internet.problems(1);
    assert!(!problems.contains("hubs") && !problems.contains("belongs"), "{problems}");

    fault(internet);
    wait_for_hub(internet, 4, &mut streams);
    internet.check_tcp(2, 1);
    streams
}

/// Waits until both offices use the hub at site `n`, and `explain` says so.
fn wait_for_hub(internet: &Internet, n: usize, streams: &mut [TcpStream]) {
    let start = Instant::now();
    wait_within(&format!("the offices use site {n}"), CONVERGENCE_TIMEOUT, || {
        streams.iter_mut().for_each(round_trip);
        [1, 2].into_iter().all(|office| hub_of(internet, office) == format!("10.99.0.{n}"))
    });
    println!("figure: the offices use site {n} after {:.1?}", start.elapsed());
    wait_within("`explain` names that hub", CONVERGENCE_TIMEOUT, || {
        let text = internet.sites[1].client.run("explain tcp 192.168.2.3 192.168.3.3:80");
        text.contains(&format!("result: forwarded to site-{n}"))
    });
}

test_cases! {
    offices_change_hubs_and_return_in_cleartext: lose_hub_without_negotiated_keys(false),
    offices_change_hubs_and_return_with_static_sas: lose_hub_without_negotiated_keys(true),
}

fn lose_hub_without_negotiated_keys(has_static_sas: bool) {
    let mut internet = Internet::build(&[Line::PUBLIC; 3], true);
    internet.add_second_hub();
    for (site, peers) in [(SERVER, [1, 2]), (3, [1, 2]), (1, [SERVER, 3]), (2, [SERVER, 3])] {
        let star = internet.star_config(site);
        let is_kept = |line: &&str| !line.starts_with("fingerprint") && !line.ends_with(".0.2\"");
        let mut text = Vec::from_iter(star.lines().filter(is_kept)).join("\n");
        text = text.replace("encrypted = true", &format!("encrypted = {has_static_sas}"));
        for peer in peers {
            let name = format!("name = \"site-{}\"\n", peer + 1);
            text = text.replace(&name, &format!("{name}address = \"10.{}.0.2\"\n", peer + 1));
            if has_static_sas {
                text += &static_sa(&internet, peer, "out", [site, peer]);
                text += &static_sa(&internet, peer, "in", [peer, site]);
            }
        }
        internet.start(site, &text);
    }
    let mut streams = fail_over(&mut internet, |it| it.core.drop_packets("forward", "iifname w1"));
    internet.wait_for_problem(1, "site-1 answers no keepalives");
    internet.core.stop_dropping();
    wait_for_hub(&internet, 1, &mut streams);
    assert!(!internet.problems(1).contains("keepalives"));
}

/// The table of the SA between two sites.
fn static_sa(internet: &Internet, peer: usize, direction: &str, [from, to]: [usize; 2]) -> String {
    let key_file = internet.sites[from].directory.join(format!("to-{to}.sa"));
    fs::write(&key_file, format!("{from}{to}").repeat(20)).unwrap();
    fs::set_permissions(&key_file, fs::Permissions::from_mode(0o600)).unwrap();
    format!(
        "\n[[sa]]\npeer = \"site-{}\"\ndirection = \"{direction}\"\nspi = \"0x10{from}{to}\"\n\
         key_file = {key_file:?}\n",
        peer + 1
    )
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
