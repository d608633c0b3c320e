//! Wrong clocks and expired certificates. libfaketime changes the wall clock of heddle alone.

use super::*;

/// Restarts heddle on these hosts together, with the clock at an offset such as `-2h`.
pub(super) fn shift_clock(hosts: &[&Machine], offset: &str) {
    hosts.iter().for_each(|host| host.kill_and_wait("heddle", "TERM"));
    for host in hosts {
        let faketime = host.run("ls /usr/lib/*/faketime/libfaketimeMT.so.1");
        let env_vars = "DONT_FAKE_MONOTONIC=1 FAKETIME_FORCE_MONOTONIC_FIX=0";
        let command = format!("env LD_PRELOAD={faketime} FAKETIME={offset} {env_vars} heddle run");
        host.spawn("heddle", &command);
        host.retry("heddle show ports");
    }
}

#[test]
#[ignore = "it restarts the hosts several times"]
fn members_work_with_a_wrong_clock_and_renew_expired_certificates() {
    let testbed = start_hosts::<3>();
    let [a, b, c] = &testbed.hosts;
    deploy_service(&testbed, &["worker"]);
    let check_cluster = |network| {
        assert_eq!(create_network(b, network), subnet(a, network));
        [a, b].iter().for_each(|host| wait_for_backends(host, 2));
    };
    shift_clock(&[b, c], "-3h");
    wait_for_log(b, "s behind the leader's");
    check_cluster("behind");
    let error = c.error_of(&join_command(a, ""));
    assert_contains(&error, "in the future: one of the two clocks is wrong");

    let grep_issue_time = "grep -o '\"admitted\":{\"secs\":[0-9]*' /var/lib/heddle/cluster.json";
    let issue_time = |host: &Machine| -> u64 {
        host.run(&format!("{grep_issue_time} | grep -o '[0-9]*$'")).parse().unwrap()
    };
    let old_issue_time = issue_time(b);
    shift_clock(&[a, b], "+200d");
    check_cluster("expired");
    for host in [a, b] {
        let is_renewed = || issue_time(host) > old_issue_time + 199 * 86_400;
        wait_within("the certificate is renewed", CONVERGENCE_TIMEOUT, is_renewed);
    }
}
