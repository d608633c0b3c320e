//! The readiness gate: a process that starts, or takes over, disturbs no traffic while it lacks
//! state.

use std::os::unix::fs::FileExt;

use netdev::xdp::{BPFFS_TABLES_DIR, TABLES};
use tests::prelude::*;

use super::cluster::{
    add_endpoint, start_cluster, wait_for_network, without_objects, without_peers,
};

/// Longer than other hosts take to declare a silent host dead.
const STALL: Duration = Duration::from_secs(6);
/// Above the ephemeral ports, so that a server has the higher port of its connections.
const HIGH_PORT: u16 = 61_067;

#[test]
fn a_host_stays_alive_during_a_slow_upgrade() {
    let (mut testbed, service) = cluster_with_a_service();
    let mut stream = open(testbed.container(0), service);
    let path =
        |extension| testbed.directory().join(testbed.host(1).name()).with_extension(extension);
    let feeder = stall_next_upgrade(path("toml"), path("log"));
    testbed.upgrade(1);
    feeder.join().unwrap();
    round_trip(&mut stream);
    // The new process must have taken over gossip.
    thread::sleep(STALL);
    round_trip(&mut open(testbed.container(0), service));
    for host in [0, 1] {
        let log = testbed.log_of(testbed.host(host));
        assert!(!log.contains("host is dead") && !log.contains("cannot listen"), "{log}");
    }
}

#[test]
fn a_host_stays_alive_during_a_slow_upgrade_that_fails() {
    let (testbed, service) = cluster_with_a_service();
    let hello = json!({ "version": "9.0.0", "state_format": 67 });
    let binary = fake_binary(testbed.directory(), hello, STALL);
    assert_contains(&testbed.on(1).error_of(&["upgrade", "--binary", &binary]), "exited");
    round_trip(&mut open(testbed.container(0), service));
    for host in [0, 1] {
        let log = testbed.log_of(testbed.host(host));
        assert!(!log.contains("host is dead") && !log.contains("cannot listen"), "{log}");
    }
}

#[test]
fn a_start_without_the_records_of_a_host_rejects_no_connection() {
    let (mut testbed, service) = cluster_with_a_service();
    let mut stream = open(testbed.container(0), service);
    wait_for_stored_view(&testbed, service.0);
    let (_daemon, peer) = restart_without_records(&mut testbed, without_objects);
    let client = testbed.container(0).reopen();
    let new_stream = thread::spawn(move || open(&client, service));
    let client = testbed.container(0).reopen();
    let lookup = thread::spawn(move || client.sh("dig @10.67.0.1 +short +tries=1 +time=15 app-1"));
    // The second drop is of a retransmission, so the query has been sent too.
    testbed.on(0).wait_for_drops("awaiting_records", 2);
    send_signal(peer, Signal::CONT);
    assert_contains(&lookup.join().unwrap(), "10.67.0.");
    round_trip(&mut new_stream.join().unwrap());
    round_trip(&mut stream);
    let closed_port = connect(testbed.container(0), (service.0, 81));
    assert_eq!(closed_port.unwrap_err().kind(), ErrorKind::ConnectionRefused);
}

#[test]
fn a_start_without_records_keeps_the_published_ports_of_other_hosts() {
    let mut testbed = start_cluster(overlay_hosts(&[1, 1]).with_kernel_host(0), without_peers);
    let service = published_service(testbed.plan().addresses(1)[0], 80, PUBLISHED_PORT);
    testbed.reconfigure(1, |text| without_peers(&text) + &service);
    serve(testbed.container(1), 80, 1);
    let client = testbed.host(2).reopen();
    let port = (testbed.host_address(0), PUBLISHED_PORT);
    wait_for_server(&client, port);
    wait_for_stored_view(&testbed, &testbed.host_address(1).to_string());
    let (_daemon, peer) = restart_without_records(&mut testbed, without_peers);
    let attempt = client.connect_tcp(port, Duration::from_millis(300));
    send_signal(peer, Signal::CONT);
    assert_eq!(attempt.unwrap_err().kind(), ErrorKind::TimedOut);
    round_trip(&mut open(&client, port));
}

/// The first process has no ACLs, so it leaves no table of their flows.
#[test]
fn a_start_without_acl_flows_applies_the_rules_of_each_connections_initiator() {
    let plan = |client_acl: &str, server_acl: &str| {
        let plan = Plan::new().network("web", "").port("client", client_acl);
        plan.port("allowed", server_acl).port("denied", "")
    };
    let mut testbed = Testbed::start(plan("", ""));
    let [mut allowed, mut denied] = ["allowed", "denied"].map(|server| {
        serve(testbed.netns(server), HIGH_PORT, 1);
        Family::BOTH.map(|family| {
            open(testbed.netns("client"), (testbed.address(server, family), HIGH_PORT))
        })
    });
    testbed.stop(Exit::Stopped);
    let client_acl = r#"acl = ["allow tcp to allowed", "allow tcp from denied"]"#;
    testbed.launch_with(plan(client_acl, r#"acl = ["allow tcp from client"]"#));
    allowed.iter_mut().for_each(round_trip);
    for stream in &mut denied {
        stream.set_read_timeout(Some(Duration::from_millis(500))).unwrap();
        stream.write_all(b"?").unwrap();
        assert_eq!(stream.read(&mut [0]).unwrap_err().kind(), ErrorKind::WouldBlock);
    }
    testbed.wait_for_drops("denied", 2);
}

#[test]
fn a_start_without_conntrack_translates_a_backend_that_sends_first() {
    let service = json!({ "vip": VIP, "ports": [80], "backends": [{ "endpoint": "b" }] });
    let mut testbed = Testbed::start(Plan::pair("").extra_toml(&service_toml("front", service)));
    let listener = testbed.netns("b").listen(("::", 80));
    let client = connect(testbed.netns("a"), (VIP, 80)).unwrap();
    let (backend, _) = listener.accept().unwrap();
    testbed.stop(Exit::Stopped);
    let owner = testbed.host().own_netns();
    let tables = [TABLES, BPFFS_TABLES_DIR].map(|base| Path::new(base).join(&owner));
    assert!(tables.map(fs::remove_dir_all).iter().any(Result::is_ok));
    testbed.launch();
    send_verified(&backend, &client, 67);
}

#[test]
fn an_upgrade_to_a_binary_that_cannot_take_over_the_state_is_refused() {
    let mut testbed = Testbed::start(Plan::pair(""));
    testbed.assert_pings("a", "b");
    let flow = Paced::start(&testbed.pair("a", "b", V4), Duration::from_millis(1));
    let older_binary = fake_binary(testbed.directory(), json!({ "version": "0.3.0" }), STALL);
    let error = testbed.upgrade(&["--binary", &older_binary]).unwrap_err();
    assert_contains(&error, "version 0.3.0 cannot take over");
    assert!(!testbed.log().contains("handing over"), "the old process has released nothing");

    // With another header, the table is one that the new process does not know.
    let table = nat_table(testbed.switch().pid());
    let mut header = [0; 8];
    table.read_exact_at(&mut header, 0).unwrap();
    table.write_all_at(b"unknown!", 0).unwrap();
    assert_contains(&testbed.upgrade(&[]).unwrap_err(), "the conntrack table would be lost");
    table.write_all_at(&header, 0).unwrap();
    testbed.upgrade(&[]).unwrap();
    flow.stop_after(100).assert_in_order();
}

/// Starts two hosts with a container each, and a service whose only backend is the second
/// container. Returns its VIP and port too.
fn cluster_with_a_service() -> (Testbed<Overlay>, (&'static str, u16)) {
    let testbed = start_cluster(overlay_hosts(&[1, 1]), without_objects);
    testbed.on(0).run("network create app --driver overlay --subnet 10.67.0.0/24 --encrypted");
    for host in [0, 1] {
        wait_for_network(&testbed, host, "app");
        add_endpoint(&testbed, host, "app");
    }
    serve(testbed.container(1), 80, 1);
    testbed
        .on(0)
        .run("service create web --network app --vip 10.67.0.250 --port 80 --backend app-1");
    let service = ("10.67.0.250", 80);
    wait_for_server(testbed.container(0), service);
    (testbed, service)
}

/// Restarts the first host without its cached records while the second host's daemon is suspended.
/// `edit` makes its configuration from the plan's. Returns the new daemon, and the ID of the
/// suspended one.
fn restart_without_records(
    testbed: &mut Testbed<Overlay>,
    edit: fn(&str) -> String,
) -> (Switch, u32) {
    testbed.stop(0, Exit::Stopped);
    fs::remove_file(state_dir(testbed).join("cluster-records.json")).unwrap();
    let peer = testbed.switch(1).pid();
    send_signal(peer, Signal::STOP);
    let toml = edit(&testbed.configuration(0));
    (Switch::start(testbed.lab(), testbed.host(0), &heddle(), &toml).unwrap(), peer)
}

/// Waits until the first host has stored a cluster view that contains `text`. It does so once a
/// second.
fn wait_for_stored_view(testbed: &Testbed<Overlay>, text: &str) {
    let path = state_dir(testbed).join("cluster.json");
    wait_until("the view is stored", || fs::read_to_string(&path).unwrap().contains(text));
}

/// The first host's state directory.
fn state_dir(testbed: &Testbed<Overlay>) -> PathBuf {
    let config: toml::Table = testbed.configuration(0).parse().unwrap();
    config["host"]["state"].as_str().unwrap().into()
}

/// Replaces a configuration file by a FIFO. The new process of an upgrade reads it once more after
/// the handoff, and then waits for [`STALL`].
fn stall_next_upgrade(config: PathBuf, log: PathBuf) -> thread::JoinHandle<()> {
    let text = fs::read_to_string(&config).unwrap();
    fs::remove_file(&config).unwrap();
    stdout_of(Command::new("mkfifo").arg(&config));
    thread::spawn(move || {
        fs::write(&config, &text).unwrap();
        wait_until("the handoff", || fs::read_to_string(&log).unwrap().contains("handing over"));
        thread::sleep(STALL);
        let mut fifo = fs::File::options().write(true).open(&config).unwrap();
        fs::remove_file(&config).unwrap();
        fs::write(&config, &text).unwrap();
        fifo.write_all(text.as_bytes()).unwrap();
    })
}

/// Opens the memfd of a process's NAT table.
fn nat_table(pid: u32) -> fs::File {
    let is_table = |path: &PathBuf| {
        fs::read_link(path).is_ok_and(|name| name.to_string_lossy().contains("heddle-connections"))
    };
    let mut files = fs::read_dir(format!("/proc/{pid}/fd")).unwrap().map(|fd| fd.unwrap().path());
    fs::File::options().read(true).write(true).open(files.find(is_table).unwrap()).unwrap()
}
