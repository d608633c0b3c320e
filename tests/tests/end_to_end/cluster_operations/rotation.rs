//! Rotation of the cluster's CA.

use super::*;

#[test]
#[ignore = "it waits for a stopped host"]
fn a_new_ca_loses_no_traffic_and_locks_out_a_removed_manager() {
    let testbed = start_hosts::<4>();
    let [a, b, offline_host, removed_host] = &testbed.hosts;
    deploy_service(&testbed, &["manager", "worker"]);
    let join_line = join_command(a, "manager");
    removed_host.run(&format!("{join_line} && heddle cluster backup /var/lib/backup"));
    a.run("heddle cluster rm host-d");
    removed_host.retry("heddle cluster status | grep 'not in a cluster'");
    assert!(offline_host.error_of("heddle cluster rotate-ca").contains("only managers"));
    offline_host.kill_and_wait("heddle", "TERM");

    let address = add_web_server(b, "other", "web");
    wait_for_fetch(a, "web-0", &address);
    a.spawn("ping", &format!("ip netns exec web-0 busybox ping -i 0.02 {address}"));
    let report = b.run("heddle cluster rotate-ca");
    assert!(report.ends_with("reach a manager: host-c"), "{report}");
    stop_ping_without_loss(a);
    offline_host.start_heddle();
    wait_for_log(offline_host, "switched to the new cluster CA");
    assert_eq!(create_network(offline_host, "after"), subnet(a, "after"));
    [a, b, offline_host].iter().for_each(|host| wait_for_backends(host, 3));

    assert!(removed_host.error_of(&join_line).contains("older than the last CA rotation"));
    // With the old CA's key, the removed host becomes the manager of a newer epoch and announces
    // that to the members.
    let report = removed_host.run("heddle cluster recover --from /var/lib/backup");
    assert!(report.contains("not reachable: host-a, host-b, host-c"), "{report}");
    let error_text = "was not issued by the cluster's current CA";
    let health_query =
        "curl -s --unix-socket /run/heddle/heddle.sock http://heddle/v1/cluster/health";
    removed_host.retry(&format!("{health_query} | grep -F \"{error_text}\""));
    create_network(a, "last");
    assert_eq!(voters(offline_host), ["host-a", "host-b"]);
    a.run("! grep 'new epoch' /var/log/heddle");

    removed_host.run("heddle cluster leave --force");
    removed_host.run(&join_command(a, "manager"));
    wait_for_voters(offline_host, &["host-a", "host-b", "host-d"]);
}
