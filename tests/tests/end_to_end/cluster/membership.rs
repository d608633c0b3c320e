//! Hosts that join a cluster, restart, change their address and leave.

use perf::lab::underlay::DEVICE;

use super::*;

#[test]
fn hosts_that_join_a_cluster_encrypt_overlay_traffic_without_configured_peers() {
    for family in Family::BOTH {
        let mut testbed = Testbed::start(overlay_hosts(&[1, 1]).with_family(family));
        let driver_line = "driver = \"overlay\"\n";
        let encrypted_overlay = format!("{driver_line}encrypted = true\n");
        testbed.reconfigure_all(|text| {
            without_peers(text).replacen(driver_line, &encrypted_overlay, 1)
        });
        wait_until("the hosts have no peers", || testbed.pings_lost([0, 1], V4, 56) == 3);
        form_cluster(&testbed);
        // The hosts learn each other's endpoints and keys from the cluster.
        testbed.wait_for_ping([0, 1]);
        assert!(!testbed.on(0).rows("sas").is_empty());
        Family::BOTH.into_iter().for_each(|family| testbed.check_tcp(family));
        assert!(testbed.on(1).error_of("cluster init").contains("belongs to a cluster already"));
        testbed.on(1).run("cluster leave");
        wait_until("the host has left the cluster", || {
            let has_left = member_count(&testbed, 0) == 1 && member_count(&testbed, 1) == 0;
            has_left && testbed.pings_lost([0, 1], V4, 56) == 3
        });
    }
}

#[test]
fn a_host_regains_connectivity_after_a_restart_while_the_manager_is_down() {
    let mut testbed = start_cluster(overlay_hosts(&[1, 1, 1]), without_peers);
    testbed.wait_for_ping([1, 2]);
    wait_until("the server responds", || member_state(&testbed, 1, 0) == "alive");
    testbed.stop(0, Exit::Killed);
    wait_until("the manager is marked dead", || member_state(&testbed, 1, 0) == "dead");
    assert_eq!(testbed.pings_lost([1, 2], V4, 56), 0, "forwarding needs no manager");
    testbed.stop(2, Exit::Killed);
    for host in [2, 0] {
        // The restart restores the original configuration file, so its static peers have to be
        // removed again.
        testbed.launch(host);
        testbed.reconfigure(host, |text| without_peers(&text));
        testbed.wait_for_ping([1, host]);
        // Traffic also reaches a host that the failure detector still suspects, so its state needs
        // a separate wait.
        wait_until("the host is marked alive", || member_state(&testbed, 1, host) == "alive");
    }
    testbed.on(0).run("cluster rm host-3");
    wait_until("the removed host leaves the cluster", || member_count(&testbed, 2) == 0);
}

/// Before the join, both hosts have allocated the same addresses.
#[test]
fn conflicting_addresses_of_a_joining_host_are_reassigned_once() {
    let mut testbed = Testbed::start(overlay_hosts(&[2, 2]));
    for host in [0, 1] {
        let ports_toml = [2 * host, 2 * host + 1].map(|member| {
            let netns = testbed.container(member).netns_name();
            format!("[[port]]\nname = \"app-{member}\"\nkind = \"tap\"\nnetns = \"{netns}\"\nnetwork = \"app\"\n")
        });
        let app_toml = "name = \"app\"\ndriver = \"overlay\"\nsubnets = [\"10.50.0.0/24\"]\n";
        testbed.reconfigure(host, |text| {
            format!("{}\n[[network]]\n{app_toml}{}", without_objects(&text), ports_toml.concat())
        });
    }
    let address_of =
        |testbed: &Testbed<Overlay>, member| endpoint_address(testbed, member / 2, member);
    assert_eq!(address_of(&testbed, 0), address_of(&testbed, 2));
    form_cluster(&testbed);
    for _ in 0..2 {
        let (started, mut history) = (Instant::now(), [2, 3].map(|_| BTreeSet::new()));
        while started.elapsed() < Duration::from_secs(5) {
            for (addresses, member) in history.iter_mut().zip([2, 3]) {
                addresses.insert(address_of(&testbed, member));
            }
            thread::sleep(Duration::from_millis(10));
        }
        assert!(history.iter().all(|history| history.len() <= 2), "{history:?}");
        for [from, to] in [[0, 2], [2, 0], [1, 3], [3, 1]] {
            testbed.container(from).assert_pings(address_of(&testbed, to), 56);
        }
        testbed.on(1).run("cluster leave");
        join_cluster(&testbed, 1);
    }
}

#[test]
fn a_host_without_endpoints_can_ping_into_an_overlay_defined_in_its_config_file() {
    let mut testbed = Testbed::start(overlay_hosts(&[1, 1]));
    let network = "[[network]]\nname = 'app'\ndriver = 'overlay'\nencrypted = true\nsubnets = ['10.50.0.0/24']";
    testbed.reconfigure_all(|text| without_objects(text) + "\n" + network);
    form_cluster(&testbed);
    testbed.host(0).wait_for_pings(add_endpoint(&testbed, 1, "app"));
}

#[test]
fn a_host_without_endpoints_can_ping_into_an_overlay_after_creating_a_service_there() {
    let testbed = start_cluster(overlay_hosts(&[0, 2]), without_objects);
    for (container, (name, port)) in [("private", "80"), ("public", "8080:80")].iter().enumerate() {
        testbed.on(1).run(&format!("network create {name} --driver overlay --encrypted"));
        let server = add_endpoint(&testbed, container, name);
        wait_for_network(&testbed, 0, name);
        let options = format!("--network {name} --port {port} --backend app-{container}");
        testbed.on(0).run(&format!("service create {name}-service {options}"));
        testbed.host(0).wait_for_pings(server);
    }
}

#[test]
fn acknowledged_changes_are_visible_to_the_next_command() {
    let mut testbed = Testbed::start(overlay_hosts(&[1, 1]));
    testbed.reconfigure_all(without_objects);
    testbed.on(0).run("cluster init");
    assert_eq!(member_count(&testbed, 0), 1);
    join_cluster(&testbed, 1);
    assert_eq!(member_count(&testbed, 1), 2);

    testbed.on(0).run("network create app --driver overlay --encrypted");
    let listing = testbed.on(0).run("network ls --all");
    let row = listing.lines().find(|row| row.starts_with("app ")).expect(&listing);
    assert!(row.contains(" 1408 ") && row.contains("encrypted"), "{listing}");

    testbed.on(1).run("cluster leave");
    assert_eq!(member_count(&testbed, 1), 0);
}

#[test]
fn hosts_stay_in_the_cluster_after_an_address_change() {
    let mut plan = overlay_hosts(&[1, 1, 1]);
    plan.settings.finds_address = true;
    let mut testbed = Testbed::start(plan.clone());
    testbed.reconfigure(0, |text| without_peers(&text));
    testbed.on(0).run("cluster init");
    let token = testbed.on(0).run("cluster token");
    let join_args = ["cluster", "join", token.trim()];
    assert_contains(&testbed.on(1).error_of(&join_args), "no manager given");
    // The only manager changes its address last. The others find it through their configured seeds.
    let new_addresses = [8, 7, 6].map(|number| plan.underlay.address(number));
    let seeds = format!("join = [\"{}\", \"{}\"]", plan.host_address(0), new_addresses[2]);
    for host in [1, 2] {
        testbed
            .reconfigure(host, |text| format!("{}\n\n[cluster]\n{seeds}\n", without_peers(&text)));
        testbed.on(host).run(&join_args);
    }
    (0..3).for_each(|host| testbed.wait_for_ping([host, (host + 1) % 3]));
    for (moved_host, address) in [2, 1, 0].into_iter().zip(new_addresses) {
        let started = Instant::now();
        testbed.host(moved_host).exec(&format!("ip address flush dev {DEVICE}"));
        testbed.host(moved_host).exec(&format!("ip address add {address}/24 dev {DEVICE}"));
        for host in 0..3 {
            wait_until("the host has the member's new address", || {
                status(&testbed, host).members[moved_host].address == (address, 7946).into()
            });
        }
        println!("figure: the move of host {moved_host} is known after {:.1?}", started.elapsed());
        (0..3).for_each(|host| testbed.wait_for_ping([host, (host + 1) % 3]));
        println!("figure: traffic goes on after {:.1?}", started.elapsed());
    }
}
