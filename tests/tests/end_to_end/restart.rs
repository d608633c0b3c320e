//! heddle crashes or stops under load and restarts. Containers keep their configuration, and
//! traffic resumes. Containers are also created and deleted while it runs.

use tests::prelude::*;

test_cases! {
    tcp_survives_a_crash: for_each_kind(tcp_survives, Exit::Killed),
    tcp_survives_a_stop: for_each_kind(tcp_survives, Exit::Stopped),
    traffic_resumes_after_a_crash: for_each_kind(traffic_resumes, Exit::Killed),
    traffic_resumes_after_a_stop: for_each_kind(traffic_resumes, Exit::Stopped),
}

#[test]
fn restarts_leak_no_devices_or_files() {
    let mut testbed = Testbed::start(Plan::pair("").with_all_ports_as(Kind::Tap));
    let old_state = devices_and_files(&testbed);
    for exit in [Exit::Killed, Exit::Stopped] {
        testbed.restart(exit);
        testbed.wait_until_running();
        assert_eq!(devices_and_files(&testbed), old_state, "{exit:?}");
    }
    testbed.stop(Exit::Killed);
    let links = testbed.host().with_netlink(Netlink::links);
    let names = Vec::from_iter(links.iter().map(|link| &link.name));
    assert_eq!(names, ["lo", "br-hd-web", "heddle-out"], "the host's devices stay");
}

#[test]
fn a_restart_keeps_the_addresses_that_another_program_has_added() {
    for kind in [Kind::default(), Kind::Tap] {
        let plan = |ports| Plan::new().network("web", "").with_ports(ports).with_all_ports_as(kind);
        let mut testbed = Testbed::start(plan(&["a", "b"]));
        let old_address = format!("{}/", testbed.address("a", V4));
        let added = ["198.51.100.7/32", "203.0.113.7/24", "2001:db8::7/64"];
        for address in added {
            testbed.container("a").exec(&format!("ip address add {address} dev {DEVICE}"));
        }
        let addresses = |testbed: &Testbed| testbed.container("a").exec("ip -brief address");
        for exit in [Exit::Killed, Exit::Stopped] {
            testbed.restart(exit);
            testbed.wait_until_running();
            assert_contains_all(&addresses(&testbed), &added);
        }
        // The ports exchange their addresses while heddle is down.
        testbed.stop(Exit::Stopped);
        testbed.launch_with(plan(&["b", "a"]));
        testbed.wait_until_running();
        testbed.assert_pings("a", "b");
        let addresses = addresses(&testbed);
        assert_contains_all(&addresses, &added);
        assert!(!addresses.contains(&old_address), "{addresses}");
    }
}

#[test]
fn the_device_of_an_endpoint_removed_during_downtime_is_deleted() {
    let mut testbed = Testbed::start(Plan::pair(""));
    testbed.stop(Exit::Killed);
    assert!(testbed.link("b").is_some(), "containers keep their devices");
    testbed.launch_with(Plan::new().network("web", "").port("a", ""));
    wait_until("the device is gone", || testbed.link("b").is_none());
    testbed.wait_until_running();
}

#[test]
fn a_recreated_container_is_reconnected() {
    let mut testbed = Testbed::start(Plan::pair(""));
    for _ in 0..3 {
        testbed.remove_container("b");
        testbed.create_containers();
        testbed.wait_until_running();
        testbed.assert_pings("a", "b");
    }
}

#[test]
fn a_container_created_after_the_start_is_connected() {
    let mut testbed = Testbed::start(Plan::pair(""));
    testbed.remove_container("b");
    testbed.restart(Exit::Stopped);
    assert_contains(&testbed.switch().log_tail(), "waiting for its device");
    testbed.create_containers();
    testbed.wait_until_running();
    assert_eq!(testbed.ping("a", "b", V4).lost(), 0);
}

#[test]
fn a_device_deleted_in_its_container_is_recreated() {
    let testbed = Testbed::start(Plan::pair(""));
    let old_link = testbed.link("b").expect("heddle's device");
    testbed.netns("b").change_link(DEVICE, Netlink::delete);
    eventually("a new device", || testbed.link("b").filter(|link| link.index != old_link.index));
    testbed.wait_until_running();
    let new_link = testbed.link("b").expect("heddle's device");
    assert_eq!((new_link.mac, new_link.mtu), (old_link.mac, old_link.mtu));
    assert_eq!(new_link.alias, old_link.alias);
    assert_eq!(testbed.ping("a", "b", V4).lost(), 0);
}

#[test]
fn a_device_name_conflict_is_logged() {
    let mut testbed = Testbed::start(Plan::pair(""));
    testbed.stop(Exit::Stopped);
    // Replaces heddle's device by a veth of the same name. It lacks heddle's interface alias, so
    // heddle must treat it as foreign.
    testbed.netns("b").change_link(DEVICE, |netlink, index| {
        netlink.delete(index)?;
        netlink.add_veth(DEVICE, "other", 1, None)
    });
    testbed.launch();
    testbed.wait_for_log("has a device `eth0` that is not heddle's");
    assert_contains_all(&testbed.switch().log_tail(), &["waiting for its device", "port=\"b\""]);
    let link_kind = testbed.link("b").unwrap().kind;
    assert_eq!(link_kind.as_deref(), Some("veth"), "the foreign device is unchanged");
}

fn for_each_kind(check: fn(Exit, Kind), exit: Exit) {
    for kind in Kind::ALL {
        println!("{kind:?}");
        check(exit, kind);
    }
}

fn tcp_survives(exit: Exit, kind: Kind) {
    let mut testbed = Testbed::start(Plan::pair("").with_all_ports_as(kind));
    let old_configs = ["a", "b"].map(|port| network_configuration(&testbed, port));
    let transfers = Family::BOTH.map(|family| Streams::start(&testbed.pair("a", "b", family)));
    for _ in 0..short_or_full(1, 2) {
        transfers.iter().for_each(Streams::wait_for_progress);
        testbed.restart(exit);
        testbed.wait_until_running();
    }
    transfers.iter().for_each(Streams::wait_for_progress);
    transfers.into_iter().for_each(Streams::stop);
    assert_eq!(
        ["a", "b"].map(|port| network_configuration(&testbed, port)),
        old_configs,
        "{kind:?}"
    );
}

fn traffic_resumes(exit: Exit, kind: Kind) {
    let mut testbed = Testbed::start(Plan::pair("").with_all_ports_as(kind));
    let flows = Family::BOTH
        .map(|family| Paced::start(&testbed.pair("a", "b", family), Duration::from_millis(1)));
    for _ in 0..short_or_full(2, 3) {
        testbed.stop(exit);
        // Waits for carrier loss, which flushes the containers' neighbour caches and so is the
        // worst case for resuming traffic.
        wait_until("the devices lose their carrier", || {
            kind != Kind::Tap || ["a", "b"].iter().all(|port| !testbed.link(port).unwrap().running)
        });
        testbed.launch();
        testbed.wait_for_pings("a", "b");
        flows.iter().for_each(Paced::wait_for_arrival);
    }
}

/// The state that a restart must not change: the device, its addresses and all routes.
fn network_configuration(
    testbed: &Testbed,
    port: &str,
) -> impl PartialEq + std::fmt::Debug + use<> {
    let link = testbed.link(port).unwrap();
    let mut addresses = testbed.netns(port).global_addresses(DEVICE);
    addresses.sort();

    // Compares only the stable part of the IPv6 routes: metrics and reference counts change with
    // use, and the link-local route appears only after DAD (RFC 4862, 5.4).
    let [ipv4, ipv6] = ["route", "ipv6_route"].map(|file| testbed.netns(port).proc_net(file));
    let ipv6 = ipv6.lines().filter(|line| !line.starts_with("fe80")).map(|line| &line[..70]);
    let ipv6: Vec<String> = ipv6.map(str::to_owned).collect();
    ((link.index, link.mac, link.mtu, link.alias), addresses, ipv4, ipv6)
}

fn devices_and_files(testbed: &Testbed) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for container in [testbed.host(), testbed.container("a"), testbed.container("b")] {
        let links = container.netlink(Netlink::links).unwrap();
        names.extend(links.iter().map(|link| format!("{}: {}", container.name(), link.name)));
    }
    let mut directories = vec![testbed.directory().to_owned()];
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(directory).unwrap().flatten() {
            let path = entry.path();
            if path.is_dir() {
                directories.push(path);
            } else if path.extension().is_none_or(|extension| extension != "pid") {
                names.insert(path.display().to_string());
            }
        }
    }
    names
}
