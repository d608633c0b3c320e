//! Networks that span a cluster.

use super::*;

#[test]
fn a_network_created_on_one_host_works_on_all_hosts() {
    let mut testbed = start_cluster(overlay_hosts(&[2, 2, 2]), without_objects);
    assert_contains(&testbed.on(1).run("network create app --driver overlay"), "\"10.0.0.0/24\"");
    (0..3).for_each(|host| wait_for_network(&testbed, host, "app"));
    let addresses: Vec<_> = (0..3).map(|host| add_endpoint(&testbed, 2 * host, "app")).collect();
    for (from, to) in [(0, 1), (1, 2), (2, 0)] {
        testbed.container(2 * from).wait_for_pings(addresses[to]);
    }
    let expected_ips: BTreeSet<_> = addresses.iter().map(ToString::to_string).collect();
    wait_until("the shared alias resolves to all endpoints", || {
        resolve(testbed.container(0), "127.0.0.11", "all") == expected_ips
    });
    let netns = testbed.container(3).netns_name();
    let create_command =
        format!("endpoint create again --network app --netns {netns} --address {}", addresses[0]);
    assert_contains(&testbed.on(1).error_of(&*create_command), "is allocated to `host-1`");
    assert_contains(&testbed.on(0).error_of("network rm app"), "(endpoint `app-0`)");

    testbed.on(0).run("endpoint rm app-0");
    assert_contains(&testbed.on(0).error_of("network rm app"), "`host-2`, `host-3`");
    testbed.stop(0, Exit::Killed);
    let new_ip = add_endpoint(&testbed, 5, "app");
    assert_eq!(
        testbed.container(4).ping(new_ip, 3, 56).lost(),
        0,
        "a new endpoint needs no manager"
    );
    testbed.container(2).wait_for_pings(new_ip);
    testbed.launch(0);
    testbed.reconfigure(0, |text| without_objects(&text));
    for (host, name) in [(1, "app-2"), (2, "app-4"), (2, "app-5")] {
        testbed.on(host).run(&["endpoint", "rm", name]);
    }
    assert_contains(&testbed.on(2).error_of("network rm app"), "only managers");
    testbed.on(1).run("network rm app");
    wait_until("the network is removed", || !testbed.on(0).run("network ls").contains("app"));
}

#[test]
fn convergence_time_of_a_new_endpoint_is_measured() {
    const OUTAGE_TIME: Duration = Duration::from_millis(700);
    for options in ["", "--encrypted"] {
        let testbed = start_cluster(overlay_hosts(&[1, 4]).routed(), without_objects);
        testbed.on(0).run(&format!("network create app --driver overlay {options}"));
        add_endpoint(&testbed, 0, "app");
        wait_for_network(&testbed, 1, "app");
        let read_stat = |host, key: &str| {
            testbed.on(host).show("cluster")["convergence"][key].as_u64().unwrap()
        };
        let router = testbed.wire().router(0).unwrap().netns();
        // Only the tunnels are blocked; the cluster's control traffic still passes.
        let block_tunnels =
            || router.drop_packets("forward", "udp dport { 4789, 4500 } drop; meta l4proto esp");
        // Convergence of the first endpoint includes peer discovery and key exchange. That of the
        // third is delayed by blocking the tunnels.
        for member in 1..=3 {
            let (started, is_blocked) = (Instant::now(), member == 3);
            is_blocked.then(block_tunnels);
            let address = add_endpoint(&testbed, member, "app");
            if is_blocked {
                thread::sleep(OUTAGE_TIME);
                assert_eq!(read_stat(0, "changes"), 2, "the blocked endpoint has not converged");
                router.stop_dropping();
            }
            wait_until("the convergence is measured", || read_stat(0, "changes") == member as u64);
            let elapsed = started.elapsed();
            testbed.container(0).assert_pings(address, 56);
            let [median, slowest] =
                ["median_us", "slowest_us"].map(|key| Duration::from_micros(read_stat(0, key)));
            println!(
                "figure: {options:?}, {member} endpoints: median {median:.1?}, slowest {slowest:.1?}"
            );
            assert!(median > Duration::ZERO);
            assert!(!is_blocked || (OUTAGE_TIME..elapsed).contains(&slowest));
        }
        assert_eq!(read_stat(1, "changes"), 0, "the first container was there before this host");
        assert_eq!([0, 1].map(|host| read_stat(host, "unreached")), [0, 0]);
        (0..2).for_each(|host| testbed.on(host).assert_no_drops(&["spoofed_remote"]));
        if options.is_empty() {
            block_tunnels();
            add_endpoint(&testbed, 4, "app");
            wait_within("a blocked endpoint is counted as unreached", CONVERGENCE_TIMEOUT, || {
                read_stat(0, "unreached") == 1
            });
        }
    }
}

#[test]
fn spare_addresses_are_taken_back_before_an_endpoint_is_refused() {
    let testbed = start_cluster(overlay_hosts(&[0, 0, 0]), without_objects);
    testbed.on(0).run("network create app --driver overlay --subnet 10.67.0.0/25");
    (1..3).for_each(|host| wait_for_network(&testbed, host, "app"));
    let create = |host: usize, number: usize| {
        // The endpoint waits for its namespace, and so needs no device.
        let name = format!("app-{number}");
        testbed.on(host).create(
            "endpoints",
            &json!({ "name": name, "network": "app", "kind": "veth", "netns": name }),
        )
    };
    let mut addresses = BTreeSet::new();
    for number in 0..125 {
        let endpoint =
            create(number.min(2), number).unwrap_or_else(|error| panic!("{number}: {error}"));
        assert!(addresses.insert(ip(endpoint["address"][0].as_str().unwrap())), "{endpoint}");
    }
    assert_contains(&create(0, 125).unwrap_err(), "no address is left");
}
