//! Recovery from a lost quorum, by a surviving manager or from a backup.

use super::*;

#[test]
#[ignore = "it takes several elections"]
fn recovery_on_a_surviving_manager_keeps_all_state_and_fences_the_old_managers() {
    let testbed = start_hosts::<3>();
    let [a, b, c] = &testbed.hosts;
    deploy_service(&testbed, &["manager", "manager"]);
    let old_subnet = create_network(a, "spare");
    assert_eq!(subnet(c, "spare"), old_subnet);
    assert!(c.error_of("heddle cluster recover").contains("needs no recovery"));

    [a, b].iter().for_each(|host| host.kill_and_wait("heddle", "KILL"));
    assert_contains(&c.run("heddle cluster recover"), "not reachable: host-a, host-b");
    assert_eq!([subnet(c, "web"), subnet(c, "spare")], ["10.0.9.0/24", &old_subnet]);
    let new_subnet = create_network(c, "after");
    assert_ne!(new_subnet, old_subnet);
    wait_for_backends(c, 1);

    // Restarts both old managers. Together they could form a quorum of the epoch before the
    // recovery.
    [a, b].iter().for_each(|host| host.start_heddle());
    for host in [a, b] {
        wait_for_log(host, "follows the new epoch");
        wait_for_voters(host, &["host-c"]);
        assert_eq!(subnet(host, "after"), new_subnet);
        wait_for_backends(host, 3);
    }
    for host in [a, b, c] {
        assert_eq!(host.run("stat -c %a /var/lib/heddle/managers.redb.before-epoch-*"), "600");
    }
    c.run("heddle cluster promote host-a && heddle cluster promote host-b");
    wait_for_voters(a, &["host-a", "host-b", "host-c"]);
    c.kill_and_wait("heddle", "KILL");
    assert!(![old_subnet, new_subnet].contains(&create_network(a, "last")));
}

#[test]
#[ignore = "`page` has a short form"]
fn recovery_from_an_old_backup_merges_the_newer_state_of_members() {
    let testbed = start_hosts::<4>();
    let [a, b, c, d] = &testbed.hosts;
    deploy_service(&testbed, &["worker"]);
    create_network(a, "removed");
    assert!(b.error_of("heddle cluster backup /tmp/backup").contains("only managers"));
    a.run("heddle cluster backup /var/lib/backup");
    assert_eq!(a.run("stat -c %a /var/lib/backup"), "600");

    // The following changes are newer than the backup.
    c.run(&join_command(a, ""));
    let subnets = [create_network(a, "later"), create_network(a, "unused")];
    a.run("heddle network rm removed");
    let addresses = [add_web_server(b, "later-b", "later"), add_web_server(c, "later-c", "later")];
    wait_for_fetch(b, "later-b", &addresses[1]);
    b.retry("! heddle network ls | grep removed");
    a.kill_and_wait("heddle", "KILL");

    assert!(b.error_of("heddle cluster recover").contains("has no Raft log"));
    fs::copy(testbed.disk(0).join("lib/backup"), testbed.disk(3).join("lib/backup")).unwrap();
    d.run("head -c 200 /var/lib/backup > /tmp/cut");
    assert!(d.error_of("heddle cluster recover --from /tmp/cut").contains("not a backup"));
    b.spawn("ping", &format!("ip netns exec later-b busybox ping -i 0.02 {}", addresses[1]));
    let report = d.run("heddle cluster recover --from /var/lib/backup");
    assert!(report.contains("not reachable: host-a;"), "{report}");

    assert_eq!(status(d).members.len(), 4);
    assert_eq!([subnet(d, "later"), subnet(d, "unused")], subnets);
    d.run("! heddle network ls | grep removed");
    let new_address = add_web_server(d, "later-d", "later");
    assert_eq!(BTreeSet::from([&addresses[0], &addresses[1], &new_address]).len(), 3);
    assert_eq!(wait_for_fetch(d, "later-d", &addresses[0]), "later-b");
    for (host, name) in [(b, "of-b"), (c, "of-c")] {
        wait_for_voters(host, &["host-d"]);
        assert!(!subnets.contains(&create_network(host, name)));
    }
    wait_for_backends(d, 1);
    stop_ping_without_loss(b);
}

#[test]
#[ignore = "it waits for requests to time out"]
fn an_error_without_quorum_says_whether_the_request_may_still_be_applied() {
    let testbed = start_hosts::<3>();
    let [a, b, c] = &testbed.hosts;
    deploy_service(&testbed, &["manager"]);
    let token = a.run("heddle cluster token");
    b.kill_and_wait("heddle", "KILL");
    let join = format!("heddle cluster join {token} 192.0.2.12");
    let requests = [
        (a, "heddle network create late --driver overlay", true),
        (a, "heddle cluster rotate-keys", true),
        (c, &join, false),
    ];
    concurrently(requests, |(host, line, may_apply)| {
        let error = host.error_of(line);
        assert_eq!(error.contains("may still be applied"), may_apply, "{line}: {error}");
    });
    b.start_heddle();
    subnet(b, "late");
}
