//! Wrong clocks and expired certificates. libfaketime changes the wall clock of heddle alone.

use tests::prelude::*;

use super::{
    CONVERGENCE_TIMEOUT, create_network, deploy_service, error_of, start, subnet,
    wait_for_backends, wait_for_log,
};

/// Restarts heddle on these hosts together, with the clock at an offset such as `-2h`.
pub(super) fn shift_clock(hosts: &[&Machine], offset: &str) {
    hosts.iter().for_each(|host| host.signal("heddle", "TERM"));
    for host in hosts {
        let library = host.run("ls /usr/lib/*/faketime/libfaketimeMT.so.1");
        let settings = "DONT_FAKE_MONOTONIC=1 FAKETIME_FORCE_MONOTONIC_FIX=0";
        let command = format!("env LD_PRELOAD={library} FAKETIME={offset} {settings} heddle run");
        host.spawn("heddle", &command);
        host.retry("heddle show ports");
    }
}

#[test]
#[ignore = "it restarts the hosts several times"]
fn members_work_with_a_wrong_clock_and_renew_expired_certificates() {
    let bed = start::<3>();
    let [a, b, c] = &bed.hosts;
    deploy_service(&bed, &["worker"]);
    let check_cluster = |network| {
        assert_eq!(create_network(b, network), subnet(a, network));
        [a, b].iter().for_each(|host| wait_for_backends(host, 2));
    };
    shift_clock(&[b, c], "-3h");
    wait_for_log(b, "s behind the leader's");
    check_cluster("behind");
    let join = format!("heddle cluster join {} 192.0.2.11", a.run("heddle cluster token"));
    assert_contains(&error_of(c, &join), "in the future: one of the two clocks is wrong");

    let issue_time = |host: &Machine| {
        host.run("grep -o '\"admitted\":{\"secs\":[0-9]*' /var/lib/heddle/cluster.json | grep -o '[0-9]*$'")
    };
    let before: u64 = issue_time(b).parse().unwrap();
    shift_clock(&[a, b], "+200d");
    check_cluster("expired");
    for host in [a, b] {
        within("the certificate is renewed", CONVERGENCE_TIMEOUT, || {
            (issue_time(host).parse::<u64>().unwrap() > before + 199 * 86_400).then_some(())
        });
    }
}
