//! A released binary and the current one in the same cluster, and `heddle upgrade` from the former
//! to the latter.

use super::hosts::{FIRST_ADDRESS, Host, HostPair, SECOND_ADDRESS, retry};
use super::*;

test_each_release! {
    since_0_6:
    #[ignore = "it needs the released binary: tests/run released"]
    the_manager_is_upgraded_first,
    #[ignore = "it needs the released binary: tests/run released"]
    the_worker_is_upgraded_first,
    #[ignore = "it needs the released binary: tests/run released"]
    each_version_joins_a_cluster_of_the_other,
    #[ignore = "it needs the released binary: tests/run released"]
    no_handshake_at_a_published_port_is_lost_in_the_upgrade,
    #[ignore = "it needs the released binary: tests/run released"]
    a_released_workers_view_reveals_and_repairs_a_rollback,
}

/// The worker must keep the managers' signature, whether or not its version knows of it.
fn a_released_workers_view_reveals_and_repairs_a_rollback(release: &Release) {
    let pair = HostPair::new(release);
    let manager = pair.start_first(&heddle());
    let worker = pair.start_second("host-b", SECOND_ADDRESS, &release.binary());
    worker.join(&manager.init_cluster(), FIRST_ADDRESS);
    manager.wait_for_members(|member| member.state == "alive");
    manager.stop();
    let (state, copy) = (pair.state_dir(), pair.state_dir().with_extension("copy"));
    stdout_of(Command::new("cp").arg("-a").args([&state, &copy]));

    let manager = pair.start_first(&heddle());
    for name in ["later", "last"] {
        manager.run_until_accepted(&format!("network create {name} --driver overlay"));
        worker.run_until_accepted(&format!("network inspect {name}"));
    }
    manager.stop();
    fs::remove_dir_all(&state).unwrap();
    fs::rename(&copy, &state).unwrap();

    let manager = pair.start_first(&heddle());
    wait_until("the rollback is detected", || pair.first_log().contains("was rolled back"));
    manager.run("cluster recover");
    manager.run_until_accepted("network inspect last");
}

fn no_handshake_at_a_published_port_is_lost_in_the_upgrade(release: &Release) {
    let plan = overlay_hosts(&[1]).with_kernel_host(0);
    let plan = plan.with(|plan| plan.kind = perf::lab::overlay::Kind::VethByPacketSockets);
    let service = published_service(plan.addresses(0)[0], 80, PUBLISHED_PORT);
    let mut testbed = Testbed::start_binary(&release.binary(), plan.with_toml(&service));
    serve(testbed.container(0), 80, 0);
    let client = testbed.host(1).reopen();
    let port = (testbed.host_address(0), PUBLISHED_PORT);
    wait_for_server(&client, port);
    let retransmissions =
        |testbed: &Testbed<Overlay>| testbed.host(1).sh("nstat -asz TcpExtTCPSynRetrans");
    let old_count = retransmissions(&testbed);
    let connections = Repeater::start(move || {
        thread::sleep(Duration::from_millis(2));
        drop(open(&client, port));
    });
    wait_until("the first connections", || connections.count(|()| true) > 67);
    testbed.upgrade_from(0, &release.binary());
    connections.stop();
    assert_eq!(retransmissions(&testbed), old_count);
}

fn the_manager_is_upgraded_first(release: &Release) {
    upgrade_in_order(release, [0, 1]);
}

fn the_worker_is_upgraded_first(release: &Release) {
    upgrade_in_order(release, [1, 0]);
}

fn each_version_joins_a_cluster_of_the_other(release: &Release) {
    for (manager, worker) in [(release.binary(), heddle()), (heddle(), release.binary())] {
        let pair = HostPair::new(release);
        let hosts = start_cluster(&pair, &manager, &worker);
        round_trip(&mut pair.attach_client(&hosts[1]));
        hosts.iter().for_each(|host| host.wait_for_members(|member| member.state == "alive"));
    }
}

/// Objects, membership and open TCP connections survive each upgrade: over the encrypted overlay,
/// through published ports, and to the outside.
fn upgrade_in_order(release: &Release, order: [usize; 2]) {
    let pair = HostPair::new(release);
    let mut hosts = start_cluster(&pair, &release.binary(), &release.binary());
    let mut stream = pair.attach_client(&hosts[1]);
    let mut host_streams = pair.connect_through_hosts();
    for upgraded_host in order {
        let old_objects = hosts[0].fetch_objects().unwrap();
        // No port is reopened. The file has no `defaults`, which in 0.6.0 selected narrower ones.
        let notes = hosts[upgraded_host].upgrade(&heddle());
        match release.is_0_6() {
            true => {
                std::assert_matches!(&notes[..], [note] if note.contains("`cluster_dns = false`"))
            }
            false => assert_eq!(notes, [""; 0]),
        }
        round_trip(&mut stream);
        round_trip(&mut pair.connect());
        host_streams.iter_mut().chain(&mut pair.connect_through_hosts()).for_each(round_trip);
        retry("the objects", || check_objects(&old_objects, &hosts[0].fetch_objects()?));
        hosts.iter().for_each(|host| host.wait_for_members(|member| member.state == "alive"));
        if upgraded_host == order[0] {
            check_replication(&hosts);
        }
    }

    // The next change by the host that created the service transfers it to the cluster. After that,
    // any host can change it.
    retry("the handover", || {
        hosts[0].run("service update front --drain 47s");
        let service = hosts[1].run("service inspect front");
        service.contains("\"host\": \"*\"").then_some(()).ok_or(service)
    });
    hosts[1].run("service update front --drain 43s");
    round_trip(&mut stream);
    host_streams.iter_mut().for_each(round_trip);
}

/// Makes both hosts managers. Each change then needs both versions to accept it into the Raft log.
fn check_replication(hosts: &[Host<'_>; 2]) {
    hosts[0].run_until_accepted("cluster promote host-b");
    hosts.iter().for_each(|host| host.wait_for_members(|member| member.decides));
    for (from, to) in [(0, 1), (1, 0)] {
        hosts[from].run_until_accepted(&format!("network create from-{from} --driver overlay"));
        hosts[from].run_until_accepted("cluster rotate-keys");
        let create_command = format!("endpoint create on-{to} --network from-{from} --kind memory");
        hosts[to].run_until_accepted(&create_command);
    }
}

fn start_cluster<'s>(pair: &'s HostPair, manager: &Path, worker: &Path) -> [Host<'s>; 2] {
    let hosts = [pair.start_first(manager), pair.start_second("host-b", SECOND_ADDRESS, worker)];
    hosts[1].join(&hosts[0].init_cluster(), FIRST_ADDRESS);
    hosts[0].create_objects();
    hosts
}
