//! Recovery from a lost quorum, by a surviving manager or from a backup.

use std::collections::BTreeSet;
use std::fs;

use super::{
    create_network, plug, reach, refusal, serve, start, status, stop_ping_without_loss, subnet,
    wait_for_backends, wait_for_log, wait_for_voters,
};

#[test]
#[ignore = "it takes several elections"]
fn a_surviving_manager_keeps_everything_and_fences_off_the_others() {
    let site = start::<3>();
    let [a, b, c] = &site.hosts;
    serve(&site, &["manager", "manager"]);
    let spare = create_network(a, "spare");
    assert_eq!(subnet(c, "spare"), spare);
    assert!(refusal(c, "heddle cluster recover").contains("needs no recovery"));

    [a, b].iter().for_each(|host| host.signal("heddle", "KILL"));
    let report = c.run("heddle cluster recover");
    assert!(report.contains("not reachable: host-a, host-b"), "{report}");
    assert_eq!([subnet(c, "web"), subnet(c, "spare")], ["10.0.9.0/24", &spare]);
    let after = create_network(c, "after");
    assert_ne!(after, spare);
    wait_for_backends(c, 1);

    // Together they have a quorum of the old epoch.
    [a, b].iter().for_each(|host| host.start_heddle());
    for host in [a, b] {
        wait_for_log(host, "follows the new epoch");
        wait_for_voters(host, &["host-c"]);
        assert_eq!(subnet(host, "after"), after);
        wait_for_backends(host, 3);
    }
    c.run("heddle cluster promote host-a && heddle cluster promote host-b");
    wait_for_voters(a, &["host-a", "host-b", "host-c"]);
    c.signal("heddle", "KILL");
    assert!(![spare, after].contains(&create_network(a, "last")));
}

#[test]
#[ignore = "`page` has a short form"]
fn a_new_host_recovers_from_an_old_backup_with_what_the_members_know() {
    let site = start::<4>();
    let [a, b, c, d] = &site.hosts;
    serve(&site, &["worker"]);
    create_network(a, "removed");
    assert!(refusal(b, "heddle cluster backup /tmp/backup").contains("only managers"));
    a.run("heddle cluster backup /var/lib/backup");
    assert_eq!(a.run("stat -c %a /var/lib/backup"), "600");

    // The backup has none of this.
    let token = a.run("heddle cluster token");
    c.run(&format!("heddle cluster join {token} 192.0.2.11"));
    let later = [create_network(a, "later"), create_network(a, "unused")];
    a.run("heddle network rm removed");
    let used = [plug(b, "later-b", "later"), plug(c, "later-c", "later")];
    reach(b, "later-b", &used[1]);
    b.retry("! heddle network ls | grep removed");
    a.signal("heddle", "KILL");

    assert!(refusal(b, "heddle cluster recover").contains("has no Raft log"));
    fs::copy(site.disk(0).join("lib/backup"), site.disk(3).join("lib/backup")).unwrap();
    d.run("head -c 200 /var/lib/backup > /tmp/cut");
    assert!(refusal(d, "heddle cluster recover --from /tmp/cut").contains("not a backup"));
    b.spawn("ping", &format!("ip netns exec later-b busybox ping -i 0.02 {}", used[1]));
    let report = d.run("heddle cluster recover --from /var/lib/backup");
    assert!(report.contains("not reachable: host-a;"), "{report}");

    assert_eq!(status(d).members.len(), 4);
    assert_eq!([subnet(d, "later"), subnet(d, "unused")], later);
    d.run("! heddle network ls | grep removed");
    let new = plug(d, "later-d", "later");
    assert_eq!(BTreeSet::from([&used[0], &used[1], &new]).len(), 3);
    assert_eq!(reach(d, "later-d", &used[0]), "later-b");
    for (host, name) in [(b, "of-b"), (c, "of-c")] {
        wait_for_voters(host, &["host-d"]);
        assert!(!later.contains(&create_network(host, name)));
    }
    wait_for_backends(d, 1);
    stop_ping_without_loss(b);
}

#[test]
#[ignore = "it waits for requests to time out"]
fn an_error_says_whether_the_request_may_still_be_applied() {
    let site = start::<3>();
    let [a, b, c] = &site.hosts;
    serve(&site, &["manager"]);
    let token = a.run("heddle cluster token");
    b.signal("heddle", "KILL");
    let join = format!("heddle cluster join {token} 192.0.2.12");
    let requests = [
        (a, "heddle network create late --driver overlay", true),
        (a, "heddle cluster rotate-keys", true),
        (c, &join, false),
    ];
    std::thread::scope(|scope| {
        for (host, line, may_apply) in requests {
            scope.spawn(move || {
                let why = refusal(host, line);
                assert_eq!(why.contains("may still be applied"), may_apply, "{line}: {why}");
            });
        }
    });
    b.start_heddle();
    subnet(b, "late");
}
