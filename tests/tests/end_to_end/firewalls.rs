//! heddle beside other programs' firewalls: iptables, ufw, firewalld, nftables and Docker.

use tests::prelude::*;

const HOST_IP: &str = "198.51.100.1";
const OUTSIDE_IPS: [&str; 2] = ["198.51.100.2", "2001:db8:67::2"];
/// The names of heddle's devices as they appear in its firewall allow rules and firewalld zones.
const DEVICES: [&str; 2] = ["br-hd-+", "heddle-out"];
const PORT: u16 = 6767;
const PUBLISHED_PORT: u16 = 8067;

/// Connects `machine` to the host by a veth named `device`. In the IPv4 and the IPv6 subnet, the
/// host is address 1 and the machine 2.
fn connect_machine(host: &Netns, machine: &Container, device: &str, [v4, v6]: [&str; 2]) {
    let peer = machine.netns_name();
    host.sh(&format!("ip link add {device} type veth peer name {device} netns {peer}"));
    for (netns, number) in [(host, 1), (machine.netns(), 2)] {
        let script = format!(
            "ip link set {device} up; ip address add {v4}{number}/24 dev {device}
             ip address add {v6}{number}/64 dev {device} nodad"
        );
        netns.sh(&format!("echo 0 >/proc/sys/net/ipv6/conf/{device}/accept_dad; {script}"));
        netns.wait_for_nodad_addresses();
    }
}

/// Connects an outside host with an echo server, and makes it the host's default router.
fn connect_outside(host: &Netns, remote: &Container) {
    connect_machine(host, remote, "wan", ["198.51.100.", "2001:db8:67::"]);
    for router in OUTSIDE_IPS {
        host.sh(&format!("ip route replace default via {router}"));
    }
    echo::serve(remote.netns(), PORT, 67);
}

/// A container `a` with a published port.
fn plan(firewall: &str) -> Plan {
    let ports = [json!({ "target": PORT, "published": PUBLISHED_PORT })];
    let spec = json!({ "vip": "10.200.1.200", "ports": ports, "backends": [{ "endpoint": "a" }] });
    let toml = service_toml("front", spec) + &format!("[outside]\nfirewall = \"{firewall}\"\n");
    Plan::new().network("web", Plan::GATEWAYS).port("a", &toml)
}

/// Returns a host on which heddle has not started yet, and the outside host.
fn set_up_host() -> (Testbed, Container) {
    let testbed = Testbed::prepare(plan("auto"));
    let remote = testbed.add_namespace("there");
    connect_outside(testbed.host().netns(), &remote);
    echo::serve(testbed.netns("a"), PORT, 1);
    (testbed, remote)
}

fn can_connect(client: &Netns, address: &str, port: u16) -> bool {
    client.can_connect((ip(address), port), Duration::from_millis(300))
}

#[track_caller]
fn wait_for_traffic(testbed: &Testbed, remote: &Container) {
    let wait = |client, address, port| wait_until(address, || can_connect(client, address, port));
    OUTSIDE_IPS.into_iter().for_each(|address| wait(testbed.netns("a"), address, PORT));
    wait(remote.netns(), HOST_IP, PUBLISHED_PORT);
}

/// The numbers of heddle's allow rules for IPv4 and IPv6.
fn count_allow_rules(testbed: &Testbed, backend: &str) -> [usize; 2] {
    let list_rules = |program| testbed.host().sh(&format!("{program}-{backend} -w -S FORWARD"));
    ["iptables", "ip6tables"]
        .map(|program| list_rules(program).matches("heddle:heddle-out").count())
}

fn wait_for_rules(testbed: &Testbed, backend: &str, count: usize) {
    wait_for_eq("the numbers of allow rules", &[count; 2], || count_allow_rules(testbed, backend));
}

fn log_lines(testbed: &Testbed, text: &str) -> Vec<String> {
    testbed.log().lines().filter(|line| line.contains(text)).map(str::to_owned).collect()
}

/// Whether `heddle explain` reports that a connection to `address` is allowed, and the text of its
/// explanation.
fn explain(testbed: &Testbed, address: &str) -> (bool, String) {
    let server = SocketAddr::new(address.parse().unwrap(), PORT).to_string();
    let explanation = testbed.run_json(&["explain", "--json", "tcp", "a", &server]);
    (explanation["passes"] == true, explanation["text"].as_str().unwrap().to_owned())
}

fn assert_explained_as_unblocked(testbed: &Testbed) {
    for (passes, text) in OUTSIDE_IPS.map(|address| explain(testbed, address)) {
        assert!(passes && text.contains("no rule of another firewall blocks it"), "{text}");
    }
}

fn set_drop_policy(testbed: &Testbed, backend: &str) {
    testbed
        .host()
        .sh(&format!("for v in '' 6; do ip${{v}}tables-{backend} -w -P FORWARD DROP; done"));
}

test_cases! {
    allow_rules_are_added_for_a_drop_policy_in_iptables_nft: check_drop_policy("nft"),
    allow_rules_are_added_for_a_drop_policy_in_iptables_legacy: check_drop_policy("legacy"),
}

fn check_drop_policy(backend: &str) {
    let (mut testbed, remote) = set_up_host();
    set_drop_policy(&testbed, backend);
    testbed.launch();
    wait_for_traffic(&testbed, &remote);
    let (passes, text) = explain(&testbed, OUTSIDE_IPS[1]);
    assert!(passes && text.contains("the host's kernel routes and filters it"), "{text}");

    testbed.host().sh(&format!("iptables-{backend} -w -F; ip6tables-{backend} -w -F"));
    wait_for_rules(&testbed, backend, 4);
    wait_for_traffic(&testbed, &remote);

    testbed.upgrade(&[]).unwrap();
    testbed.stop(Exit::Stopped);
    assert_eq!(count_allow_rules(&testbed, backend), [4, 4]);
    assert_eq!(log_lines(&testbed, "allow rule removed"), [""; 0]);
    testbed.launch();
    testbed.run("stop --detach");
    wait_for_rules(&testbed, backend, 0);
    assert_eq!(log_lines(&testbed, "blocks traffic"), [""; 0]);
}

#[test]
fn allow_rules_are_removed_when_disabled_or_without_networks() {
    let (mut testbed, remote) = set_up_host();
    set_drop_policy(&testbed, "nft");
    testbed.launch();
    wait_for_rules(&testbed, "nft", 4);

    testbed.reload(plan("own"));
    wait_for_rules(&testbed, "nft", 0);
    let policy = "the drop policy of chain FORWARD in iptables-nft table filter";
    let warning = testbed.wait_for_log(policy);
    assert_contains(&warning, "set `firewall = \"auto\"`");
    let (passes, text) = explain(&testbed, OUTSIDE_IPS[0]);
    assert!(!passes && text.contains(policy), "{text}");
    let fix = "`iptables-nft -A FORWARD -i br-hd-web -j ACCEPT`";
    assert!(warning.contains(fix) && text.contains(fix), "{warning} {text}");
    assert!(!can_connect(testbed.netns("a"), OUTSIDE_IPS[0], PORT));
    let text =
        testbed.run(&["explain", "tcp", OUTSIDE_IPS[0], &format!("{HOST_IP}:{PUBLISHED_PORT}")]);
    assert_contains_all(&text, &["result: not delivered", policy]);
    assert!(!can_connect(remote.netns(), HOST_IP, PUBLISHED_PORT));

    testbed.reload(plan("auto"));
    wait_for_traffic(&testbed, &remote);
    // The next heddle process removes the firewall rules that this process has added.
    for next in [plan("off"), Plan::new()] {
        testbed.stop(Exit::Killed);
        testbed.launch_with(next);
        wait_for_rules(&testbed, "nft", 0);
        testbed.reload(plan("auto"));
        wait_for_rules(&testbed, "nft", 4);
    }
    testbed.reload(Plan::new());
    wait_for_rules(&testbed, "nft", 0);
}

#[test]
fn a_blocking_foreign_firewall_rule_is_reported_and_not_overridden() {
    let (mut testbed, remote) = set_up_host();
    testbed.launch();
    wait_for_traffic(&testbed, &remote);
    testbed.host().sh("nft 'add table inet site; add chain inet site through { type filter hook forward priority 0; }
         add rule inet site through ct state { established, related } accept
         add rule inet site through iifname != wan reject'");
    let ruleset = testbed.host().sh("nft --handle list table inet site");
    let handle = ruleset.split("reject # handle ").nth(1).unwrap().lines().next().unwrap();
    let rule =
        format!("the rule with handle {handle} of chain through in nftables table inet site");
    let warning = testbed.wait_for_log(&rule);
    assert!(!can_connect(testbed.netns("a"), OUTSIDE_IPS[0], PORT));
    let (passes, text) = explain(&testbed, OUTSIDE_IPS[0]);
    assert!(!passes && text.contains(&rule) && text.contains("result: not delivered"), "{text}");
    assert_eq!(testbed.host().sh("nft --handle list table inet site"), ruleset);

    for advice in [&warning, &text] {
        assert!(advice.contains("change that rule") && !advice.contains("`nft"), "{advice}");
    }
    testbed.host().sh(&format!("nft delete rule inet site through handle {handle}"));
    wait_for_traffic(&testbed, &remote);
    assert!(explain(&testbed, OUTSIDE_IPS[0]).0);
    testbed.wait_for_log("no longer blocks");
    assert_eq!(log_lines(&testbed, "change that rule").len(), 1);
}

/// This test covers a service with several backends. The published ports of single containers are
/// tested in `docker_bridge::firewall`.
#[test]
fn iptables_rules_can_match_a_load_balanced_service_by_vip_and_target_port() {
    let (mut testbed, remote) = set_up_host();
    testbed.launch();
    for condition in [
        format!("-s {}", OUTSIDE_IPS[0]),
        format!("-o br-hd-web -d 10.200.1.200 -p tcp --dport {PORT}"),
        format!("-p tcp -m conntrack --ctorigdstport {PUBLISHED_PORT}"),
    ] {
        wait_for_traffic(&testbed, &remote);
        testbed.host().sh(&format!("iptables -w -I FORWARD -i wan {condition} -j DROP"));
        assert!(!can_connect(remote.netns(), HOST_IP, PUBLISHED_PORT), "{condition}");
        testbed.host().sh("iptables -w -D FORWARD 1");
    }
}

#[test]
fn traffic_passes_with_ufw_enabled_unless_a_ufw_rule_denies_it() {
    let (mut testbed, remote) = set_up_host();
    let ufw_dir = testbed.directory().join("ufw").display().to_string();
    testbed.host().sh(&format!("cp -a /etc/ufw {ufw_dir}; : >{ufw_dir}/sysctl.conf"));
    let ufw = |testbed: &Testbed, arguments: &str| {
        let mounts = format!("mount --bind {ufw_dir} /etc/ufw; mount -t tmpfs tmpfs /run");
        testbed.host().sh(&format!("unshare --mount sh -ec '{mounts}; ufw {arguments}'"));
    };
    ufw(
        &testbed,
        &format!("route deny to {} port {PORT} proto tcp from 10.200.1.3", OUTSIDE_IPS[0]),
    );
    testbed.launch_with(plan("auto").port("b", ""));
    ufw(&testbed, "--force enable");
    assert!(testbed.host().sh("iptables -w -S FORWARD").starts_with("-P FORWARD DROP"));
    wait_until("heddle's rules follow those of ufw", || {
        testbed.host().sh("iptables -w -S FORWARD | tail -n 1").contains("heddle:")
    });
    wait_for_traffic(&testbed, &remote);
    assert!(!can_connect(testbed.netns("b"), OUTSIDE_IPS[0], PORT));
    let text = testbed.run(&["explain", "tcp", "b", &format!("{}:{PORT}", OUTSIDE_IPS[0])]);
    assert_contains(&text, "blocks it: rule 1 of chain ufw-user-forward");
    assert_explained_as_unblocked(&testbed);
    // As with a Linux bridge, ufw closes the host's own ports to containers.
    let (passes, text) = explain(&testbed, HOST_IP);
    assert!(!passes && text.contains("the drop policy of chain INPUT"), "{text}");
}

#[test]
fn devices_join_the_trusted_firewalld_zone_unless_they_have_a_zone() {
    let (mut testbed, remote) = set_up_host();
    let firewalld = Firewalld::start(testbed.host().netns());
    testbed.launch_program(&firewalld.heddle_wrapper());
    let wait_for_zone = |zone: Option<&str>| {
        wait_within(&format!("the zone is {zone:?}"), TIMEOUT * 2, || {
            DEVICES.iter().all(|device| firewalld.zone_of(device).as_deref() == zone)
        });
    };
    wait_for_zone(Some("trusted"));
    wait_for_traffic(&testbed, &remote);
    assert_explained_as_unblocked(&testbed);
    firewalld.run("--reload");
    wait_for_zone(Some("trusted"));
    wait_for_traffic(&testbed, &remote);

    testbed.reload(plan("own"));
    wait_for_zone(None);
    firewalld.run("--zone=block --add-interface=br-hd-+");
    testbed.reload(plan("auto"));
    let warning = testbed.wait_for_log("chain filter_FWD_block in nftables table inet firewalld");
    assert!(warning.contains("change that rule") && !warning.contains("trusted"), "{warning}");
    assert!(
        !can_connect(testbed.netns("a"), OUTSIDE_IPS[0], PORT)
            && !explain(&testbed, OUTSIDE_IPS[0]).0
    );
    testbed.run("stop --detach");
    assert_eq!(firewalld.zone_of("br-hd-+").as_deref(), Some("block"));
}

/// Adds a LAN to the network `web`. Its machine has the number 67, and the gateway as its router.
fn add_lan(testbed: &Testbed) -> Container {
    let lan = testbed.add_namespace("card");
    add_port_veth(testbed.host(), "card", &lan, &Plan::addresses_of(1, 67));
    for gateway in Plan::addresses_of(1, 1) {
        lan.exec(&format!("ip route add default via {gateway}"));
    }
    lan
}

fn add_lan_port(testbed: &Testbed) {
    let device = host_veth_name("card");
    testbed
        .run(&format!("endpoint create card --network web --kind device --device {device} --lan"));
}

test_cases! {
    a_lan_is_routed_only_with_the_key_through_its_networks_device: check_lan_routing(false),
    a_lan_is_routed_only_with_the_key_through_the_shared_link: check_lan_routing(true),
}

fn check_lan_routing(has_host_port: bool) {
    let (mut testbed, remote) = set_up_host();
    set_drop_policy(&testbed, "nft");
    testbed.launch();
    let lan = add_lan(&testbed);
    add_lan_port(&testbed);
    if has_host_port {
        testbed.run("endpoint create mgmt --network web --kind host");
    }
    wait_for_traffic(&testbed, &remote);
    wait_for_server(&lan, ("10.200.1.200", PORT));
    let is_routed = || OUTSIDE_IPS.map(|address| can_connect(lan.netns(), address, PORT));
    let has_advice = || testbed.show("status")["problems"].to_string().contains("`route_lan");
    assert_eq!(is_routed(), [false; 2]);
    wait_until("`status` names the key", has_advice);

    testbed.run("endpoint update card --route-lan");
    wait_for_eq("the LAN is routed", &[true; 2], is_routed);
    assert!(!has_advice());
    assert_contains(&testbed.error_of("endpoint update card --lan=false"), "`lan = true`");
    testbed.run("network create closed --subnet 10.0.9.0/24 --gateway 10.0.9.1 --internal");
    assert_contains(&testbed.error_of("endpoint update card --network closed"), "--route-lan");
    let mut stream = open(&lan, (OUTSIDE_IPS[0], PORT));
    testbed.run("endpoint update card --route-lan=false");
    let drops = testbed.drops("lan_not_routed");
    stream.write_all(b"67").unwrap();
    testbed.wait_for_drops("lan_not_routed", drops + 1);
    assert_eq!(is_routed(), [false; 2]);

    let machine = Plan::address_of(1, 67, V4);
    testbed.run(&format!("service create far --network web --port {PORT} --backend {machine}"));
    wait_for_eq("the backend's address is routed", &[true, false], is_routed);
}

#[test]
fn firewalld_opens_to_lans_and_guests_only_what_the_default_zone_opens() {
    let (mut testbed, remote) = set_up_host();
    echo::serve(testbed.host().netns(), PORT, 0);
    let lan = add_lan(&testbed);
    let firewalld = Firewalld::start(testbed.host().netns());
    testbed.launch_program(&firewalld.heddle_wrapper());
    testbed.run("network create other --subnet 10.0.9.0/24");
    let wait_for_zone = |device: &str, zone: Option<&str>| {
        wait_within(&format!("the zone of {device} is {zone:?}"), TIMEOUT * 6, || {
            firewalld.zone_of(device).as_deref() == zone
        });
    };
    let wait_for_port = |is_open: bool| {
        wait_within(&format!("the host's port is open: {is_open}"), TIMEOUT * 6, || {
            can_connect(lan.netns(), "10.200.1.1", PORT) == is_open
        });
    };
    wait_for_zone("br-hd-+", Some("trusted"));
    add_lan_port(&testbed);
    wait_for_zone("br-hd-web", Some("heddle"));
    wait_for_zone("br-hd-other", Some("trusted"));
    assert_eq!(firewalld.zone_of("br-hd-+"), None);
    wait_for_traffic(&testbed, &remote);
    assert_explained_as_unblocked(&testbed);
    wait_for_server(&lan, ("10.200.1.200", PORT));
    assert!(!can_connect(lan.netns(), "10.200.1.1", PORT));
    for (verb, is_open) in [("add", true), ("remove", false)] {
        firewalld.run(&format!("--{verb}-port={PORT}/tcp"));
        wait_for_port(is_open);
    }

    testbed.run("guest create vm --network other");
    wait_for_zone("br-hd-other", Some("heddle"));
    testbed.run("endpoint rm vm");
    testbed.run("endpoint rm card");
    wait_for_zone("br-hd-+", Some("trusted"));
    wait_for_zone("br-hd-web", None);
    wait_for_zone("br-hd-other", None);
}

test_cases! {
    forwarding_works_if_docker_starts_before_heddle: check_beside_docker(true),
    forwarding_works_if_docker_starts_after_heddle: check_beside_docker(false),
}

/// Docker sets the FORWARD chain's policy to DROP only if Docker itself enables IP forwarding.
fn check_beside_docker(docker_is_first: bool) {
    let mut testbed = Testbed::start(overlay_hosts(&[1]));
    testbed.on(0).run("stop --detach");
    testbed.stop(0, Exit::Killed);
    let (remote, neighbour) = (testbed.add_namespace("there"), testbed.add_namespace("neighbour"));
    let host = testbed.host(0).netns();
    host.sh("echo 0 >/proc/sys/net/ipv4/ip_forward");
    connect_outside(host, &remote);
    connect_machine(host, &neighbour, "lan", ["203.0.113.", "2001:db8:68::"]);
    neighbour.sh("ip route add default via 203.0.113.1");
    remote.sh(&format!("ip route add 203.0.113.0/24 via {HOST_IP}"));

    let early_engine = docker_is_first.then(|| Engine::start(&testbed, 0));
    // Docker Engine 28 enables IP forwarding when it creates its first bridge network.
    early_engine.iter().for_each(|engine| _ = engine.run("network create first"));
    testbed.launch(0);
    let engine = early_engine.unwrap_or_else(|| Engine::start(&testbed, 0));
    let host = testbed.host(0).netns();
    let policy = if docker_is_first { "-P FORWARD DROP" } else { "-P FORWARD ACCEPT" };
    assert!(host.sh("iptables -w -S FORWARD").starts_with(policy));
    for (name, driver) in [("heddle", engine.driver_name().as_str()), ("docker", "bridge")] {
        let network = format!("of-{name}");
        engine.run(&["network", "create", "--driver", driver, &network]);
        engine.run_container(name, &network, &[], &["sleep", "3600"]);
        let netns = engine.netns(name);
        wait_until(&format!("{name} has egress"), || can_connect(&netns, OUTSIDE_IPS[0], PORT));
    }
    echo::serve(host, PORT, 0);
    assert!(echo::connect(neighbour.netns(), (HOST_IP, PORT)).is_ok());
    let is_routed = can_connect(neighbour.netns(), OUTSIDE_IPS[0], PORT);
    assert!(!is_routed, "the host routes for its neighbour");

    // A routed Docker network has no NAT, so heddle's forwarding filter cannot recognise it by its
    // NAT state. Engines before 27 ignore the option.
    if engine.run("version --format {{.Server.Version}}").as_str() >= "27" {
        let mode = "com.docker.network.bridge.gateway_mode_ipv4=routed";
        engine.run(&["network", "create", "--subnet", "172.28.0.0/24", "--opt", mode, "routed"]);
        engine.run_server("routed", "routed", &["--ip", "172.28.0.2", "--publish", "80"]);
        wait_until("the neighbour reaches Docker's routed network", || {
            can_connect(neighbour.netns(), "172.28.0.2", 80)
        });
        assert!(!can_connect(neighbour.netns(), OUTSIDE_IPS[0], PORT));
    }
}

#[test]
fn the_saved_ruleset_reloads_even_if_the_device_name_has_special_characters() {
    // Only a first start refuses the name.
    let mut testbed = Testbed::start(plan("own"));
    testbed.set_plan(plan("own\"\ndevice = '1a\"b;c'\n#"));
    testbed.restart(Exit::Killed);
    wait_until("the table is installed", || {
        testbed.host().sh("nft list ruleset").contains("table inet _1a_b_c {")
    });
    testbed.host().sh("nft list ruleset | nft --check --file -");
}
