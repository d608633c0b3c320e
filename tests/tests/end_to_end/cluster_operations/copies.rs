//! State directories that were rolled back to an older copy, or cloned to another host.

use super::*;

const ROLLBACK_MESSAGE: &str = "its state directory was rolled back";

/// Saves the hosts' state directories, runs `change`, and then restarts the hosts together from the
/// saved copies.
fn roll_back<T>(hosts: &[&Machine], change: impl FnOnce() -> T) -> T {
    let run_while_stopped = |line: String| {
        for host in hosts {
            host.kill_and_wait("heddle", "TERM");
            host.run(&line);
        }
        hosts.iter().for_each(|host| host.start_heddle());
    };
    run_while_stopped(format!("cp -a {STATE_DIRECTORY} /var/lib/copy"));
    let result = change();
    run_while_stopped(format!("rm -r {STATE_DIRECTORY} && mv /var/lib/copy {STATE_DIRECTORY}"));
    result
}

fn create_networks(host: &Machine, prefix: &str) -> Vec<String> {
    (0..3).map(|number| create_network(host, &format!("{prefix}-{number}"))).collect()
}

#[test]
fn a_rolled_back_sole_manager_allocates_nothing_until_it_is_recovered() {
    let testbed = start_hosts::<2>();
    let [a, b] = &testbed.hosts;
    deploy_service(&testbed, &["worker"]);
    let new_subnets = roll_back(&[a], || {
        let new_subnets = create_networks(b, "later");
        // Waits until the state file has the new network: the creating host lists a network before
        // it has saved the cluster state.
        b.retry(&format!("grep later-2 {STATE_DIRECTORY}/cluster.json"));
        new_subnets
    });
    wait_for_log(a, ROLLBACK_MESSAGE);
    wait_for_backends(a, 2);

    a.run("heddle cluster recover");
    assert_eq!(subnet(a, "later-2"), new_subnets[2]);
    assert!(!new_subnets.contains(&create_network(a, "after")));
    assert!(!new_subnets.contains(&create_network(b, "last")));
    wait_for_backends(b, 2);
}

#[test]
#[ignore = "it takes several elections"]
fn a_rolled_back_leader_or_follower_catches_up() {
    let testbed = start_hosts::<3>();
    deploy_service(&testbed, &["manager", "manager"]);
    let find_by_role =
        |leads| status(&testbed.hosts[0]).members.iter().position(|member| member.leads == leads);
    let mut subnets = Vec::new();
    for (leads, prefix) in [(true, "first"), (false, "second")] {
        let host_index = find_by_role(leads).unwrap();
        let (host, other_manager) =
            (&testbed.hosts[host_index], &testbed.hosts[(host_index + 1) % 3]);
        let new_subnets = roll_back(&[host], || {
            let new_subnets = create_networks(other_manager, prefix);
            assert_eq!(subnet(host, &format!("{prefix}-2")), new_subnets[2]);
            new_subnets
        });
        subnets.extend(new_subnets);
        let next_subnet = create_network(host, &format!("after-{prefix}"));
        assert!(!subnets.contains(&next_subnet), "{next_subnet} in {subnets:?}");
        // Kills another manager, so that the quorum depends on the rolled-back one.
        other_manager.kill_and_wait("heddle", "KILL");
        subnets.extend([next_subnet, create_network(host, &format!("last-{prefix}"))]);
        other_manager.start_heddle();
        subnet(other_manager, &format!("last-{prefix}"));
    }
    testbed.hosts.iter().for_each(|host| wait_for_backends(host, 3));
}

#[test]
#[ignore = "it takes several elections"]
fn a_workers_newer_state_reveals_that_all_managers_were_rolled_back() {
    let testbed = start_hosts::<4>();
    let [a, b, c, worker] = &testbed.hosts;
    deploy_service(&testbed, &["manager", "manager", "worker"]);
    let new_subnets = roll_back(&[a, b, c], || {
        let new_subnets: Vec<_> =
            (0..5).flat_map(|n| create_networks(worker, &format!("n{n}"))).collect();
        worker.retry(&format!("grep n4-2 {STATE_DIRECTORY}/cluster.json"));
        new_subnets
    });
    wait_within("two leaders have stopped", CONVERGENCE_TIMEOUT, || {
        let has_stopped =
            |host: &&&Machine| host.run("cat /var/log/heddle").contains(ROLLBACK_MESSAGE);
        [a, b, c].iter().filter(has_stopped).count() >= 2
    });
    a.run("heddle cluster recover");
    assert_eq!(subnet(b, "n4-2"), new_subnets[14]);

    let next_subnet = roll_back(&[worker], || create_network(b, "after"));
    assert!(!new_subnets.contains(&next_subnet));
    assert_eq!(subnet(worker, "after"), next_subnet);
    testbed.hosts.iter().for_each(|host| wait_for_backends(host, 4));
}

#[test]
#[ignore = "it restarts the hosts several times"]
fn a_cloned_state_directory_does_not_displace_the_running_member() {
    let testbed = start_hosts::<3>();
    let [a, b, clone] = &testbed.hosts;
    deploy_service(&testbed, &["worker"]);
    let member_ip = || status(a).members[1].address.ip().to_string();
    let copy_state = || {
        clone.kill_and_wait("heddle", "TERM");
        clone.run(&format!("rm -r {STATE_DIRECTORY}"));
        let (original, copy) = (testbed.disk(1).join("lib/heddle"), testbed.disk(2).join("lib"));
        stdout_of(Command::new("cp").arg("-a").args([original, copy]));
    };
    copy_state();
    clone.start_heddle();
    wait_for_log(clone, "is a copy of that of the host at 192.0.2.12");
    assert_contains(&clone.error_of(&join_command(a, "")), "is a copy");
    assert_eq!(member_ip(), "192.0.2.12");
    wait_for_backends(a, 2);

    // While the original host is down, its clone looks like the same host at a new address.
    // Whichever starts second is rejected.
    b.kill_and_wait("heddle", "TERM");
    copy_state();
    clone.start_heddle();
    a.retry("heddle cluster status | grep 192.0.2.13");
    b.start_heddle();
    wait_for_log(b, "is a copy of that of the host at 192.0.2.13");
    assert_eq!(member_ip(), "192.0.2.13");
}
