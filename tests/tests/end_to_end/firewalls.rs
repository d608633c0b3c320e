//! heddle beside other programs' firewalls: iptables, ufw, firewalld, nftables and Docker.

use std::fs;
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::process::Command;
use std::time::Duration;

use dataplane::device::netns::Netns;
use perf::lab::host::Container;
use perf::lab::overlay::{self, HostKind};
use perf::lab::underlay::Underlay;
use serde_json::Value;
use tests::{End, Engine, Firewalld, PATIENCE, Plan, Sites, World, eventually, greeter};

const HOST: &str = "198.51.100.1";
const THERE: [&str; 2] = ["198.51.100.2", "2001:db8:67::2"];
/// The names that heddle's allow rules and zones have for its devices.
const DEVICES: [&str; 2] = ["br-hd-+", "heddle-out"];
const PORT: u16 = 6767;
const PUBLISHED: u16 = 8067;

fn sh(netns: &Netns, script: &str) -> String {
    let mut command = Command::new("sh");
    command.args(["-ec", script]);
    let output = netns.run(|| command.output()).unwrap().unwrap();
    assert!(output.status.success(), "{script}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Connects a machine to the host's device `device`. The host has address 1 in both subnets.
fn connect(host: &Netns, machine: &Container, device: &str, [v4, v6]: [&str; 2]) {
    let peer = machine.netns_name();
    sh(host, &format!("ip link add {device} type veth peer name {device} netns {peer}"));
    for (netns, number) in [(host, 1), (machine.netns(), 2)] {
        let addresses = format!(
            "ip link set {device} up; ip address add {v4}{number}/24 dev {device}
             ip address add {v6}{number}/64 dev {device} nodad"
        );
        sh(netns, &format!("echo 0 >/proc/sys/net/ipv6/conf/{device}/accept_dad; {addresses}"));
    }
}

/// Makes `there` a server outside, and the host's default router.
fn connect_outside(host: &Netns, there: &Container) {
    connect(host, there, "wan", ["198.51.100.", "2001:db8:67::"]);
    for router in THERE {
        sh(host, &format!("ip route replace default via {router}"));
    }
    greeter::serve(there.netns(), PORT, 67);
}

/// A container `a` with a published port.
fn plan(firewall: &str) -> Plan {
    let tables = format!(
        "\n[[service]]\nname = \"front\"\nnetwork = \"web\"\nvip = \"10.200.1.200\"\n\
         ports = [{{ target = {PORT}, published = {PUBLISHED} }}]\n\
         backends = [{{ endpoint = \"a\" }}]\n[outside]\nfirewall = \"{firewall}\"\n"
    );
    Plan::new().network("web", "").port("a", &tables)
}

/// A host on which heddle has not started yet, and the server outside.
fn prepare() -> (World, Container) {
    let world = World::prepare(plan("auto"));
    let there = world.lab().container("there").unwrap();
    connect_outside(world.host().netns(), &there);
    greeter::serve(world.netns("a"), PORT, 1);
    (world, there)
}

fn on_host(world: &World, script: &str) -> String {
    sh(world.host().netns(), script)
}

fn reaches(client: &Netns, address: &str, port: u16) -> bool {
    let server = SocketAddr::new(address.parse::<IpAddr>().unwrap(), port);
    client.run(|| TcpStream::connect_timeout(&server, Duration::from_millis(300))).unwrap().is_ok()
}

#[track_caller]
fn wait_for_traffic(world: &World, there: &Container) {
    let egress = THERE.map(|address| (world.netns("a"), address, PORT));
    for (client, address, port) in egress.into_iter().chain([(there.netns(), HOST, PUBLISHED)]) {
        let what = format!("{address} answers at port {port}");
        eventually(&what, PATIENCE, || reaches(client, address, port).then_some(()));
    }
}

/// The numbers of heddle's allow rules for IPv4 and IPv6.
fn allow_rules(world: &World, backend: &str) -> [usize; 2] {
    let list = |program| on_host(world, &format!("{program}-{backend} -w -S FORWARD"));
    ["iptables", "ip6tables"].map(|program| list(program).matches("heddle:heddle-out").count())
}

fn wait_for_rules(world: &World, backend: &str, count: usize) {
    eventually(&format!("iptables-{backend} has {count} allow rules"), PATIENCE, || {
        (allow_rules(world, backend) == [count; 2]).then_some(())
    });
}

/// The lines of heddle's log that contain `text`.
fn logged(world: &World, text: &str) -> Vec<String> {
    let log = fs::read_to_string(world.lab().directory().join("host.log")).unwrap();
    log.lines().filter(|line| line.contains(text)).map(str::to_owned).collect()
}

fn wait_for_log(world: &World, text: &str) -> String {
    eventually(&format!("the log has `{text}`"), PATIENCE, || logged(world, text).pop())
}

/// Whether `heddle explain` lets a connection to an address pass, and its text.
fn explain(world: &World, address: &str) -> (bool, String) {
    let server = SocketAddr::new(address.parse().unwrap(), PORT).to_string();
    let json = world.call(&["explain", "--json", "tcp", "a", &server]).unwrap();
    let explanation: Value = serde_json::from_str(&json).unwrap();
    (explanation["passes"] == true, explanation["text"].as_str().unwrap().to_owned())
}

fn set_drop_policy(world: &World, backend: &str) {
    on_host(world, &format!("for v in '' 6; do ip${{v}}tables-{backend} -w -P FORWARD DROP; done"));
}

#[test]
fn a_drop_policy_of_iptables_nft_admits_heddle() {
    drop_policy("nft");
}

#[test]
fn a_drop_policy_of_iptables_legacy_admits_heddle() {
    drop_policy("legacy");
}

fn drop_policy(backend: &str) {
    let (mut world, there) = prepare();
    set_drop_policy(&world, backend);
    world.launch();
    wait_for_traffic(&world, &there);
    let (passes, text) = explain(&world, THERE[1]);
    assert!(passes && text.contains("the host's kernel routes and filters it"), "{text}");

    on_host(&world, &format!("iptables-{backend} -w -F; ip6tables-{backend} -w -F"));
    wait_for_rules(&world, backend, 4);
    wait_for_traffic(&world, &there);

    world.upgrade(&[]).unwrap();
    world.end(End::Stopped);
    assert_eq!(allow_rules(&world, backend), [4, 4]);
    assert_eq!(logged(&world, "allow rule removed"), [""; 0]);
    world.launch();
    world.call(&["stop", "--detach"]).unwrap();
    wait_for_rules(&world, backend, 0);
    assert_eq!(logged(&world, "blocks traffic"), [""; 0]);
}

#[test]
fn the_setting_and_the_last_network_remove_the_allow_rules() {
    let (mut world, there) = prepare();
    set_drop_policy(&world, "nft");
    world.launch();
    wait_for_rules(&world, "nft", 4);

    world.reload(plan("own"));
    wait_for_rules(&world, "nft", 0);
    let policy = "the drop policy of chain FORWARD in iptables-nft table filter";
    let warning = wait_for_log(&world, policy);
    assert!(warning.contains("set `firewall = \"auto\"`"), "{warning}");
    let (passes, text) = explain(&world, THERE[0]);
    assert!(!passes && text.contains(policy), "{text}");
    let fix = "`iptables-nft -A FORWARD -i br-hd-web -j ACCEPT`";
    assert!(warning.contains(fix) && text.contains(fix), "{warning} {text}");
    assert!(!reaches(world.netns("a"), THERE[0], PORT));
    let text = world.call(&["explain", "tcp", THERE[0], &format!("{HOST}:{PUBLISHED}")]).unwrap();
    assert!(text.contains("result: not delivered") && text.contains(policy), "{text}");
    assert!(!reaches(there.netns(), HOST, PUBLISHED));

    world.reload(plan("auto"));
    wait_for_traffic(&world, &there);
    // The next process removes the rules of this one.
    for next in [plan("off"), Plan::new()] {
        world.end(End::Killed);
        world.launch_with(next);
        wait_for_rules(&world, "nft", 0);
        world.reload(plan("auto"));
        wait_for_rules(&world, "nft", 4);
    }
    world.reload(Plan::new());
    wait_for_rules(&world, "nft", 0);
}

#[test]
fn a_foreign_rule_that_blocks_is_named_and_not_overridden() {
    let (mut world, there) = prepare();
    world.launch();
    wait_for_traffic(&world, &there);
    on_host(
        &world,
        "nft 'add table inet site; add chain inet site through { type filter hook forward priority 0; }
         add rule inet site through ct state { established, related } accept
         add rule inet site through iifname != wan reject'",
    );
    let rules = on_host(&world, "nft --handle list table inet site");
    let handle = rules.split("reject # handle ").nth(1).unwrap().lines().next().unwrap();
    let rule =
        format!("the rule with handle {handle} of chain through in nftables table inet site");
    let warning = wait_for_log(&world, &rule);
    assert!(!reaches(world.netns("a"), THERE[0], PORT));
    let (passes, text) = explain(&world, THERE[0]);
    assert!(!passes && text.contains(&rule) && text.contains("result: not delivered"), "{text}");
    assert_eq!(on_host(&world, "nft --handle list table inet site"), rules);

    for advice in [&warning, &text] {
        assert!(advice.contains("change that rule") && !advice.contains("`nft"), "{advice}");
    }
    on_host(&world, &format!("nft delete rule inet site through handle {handle}"));
    wait_for_traffic(&world, &there);
    assert!(explain(&world, THERE[0]).0);
    wait_for_log(&world, "no longer blocks");
    assert_eq!(logged(&world, "change that rule").len(), 1);
}

/// `docker_bridge::firewall` covers the ports of single containers.
#[test]
fn rules_match_a_balanced_service_by_its_vip_and_target_port() {
    let (mut world, there) = prepare();
    world.launch();
    for matched in [
        format!("-s {}", THERE[0]),
        format!("-o br-hd-web -d 10.200.1.200 -p tcp --dport {PORT}"),
        format!("-p tcp -m conntrack --ctorigdstport {PUBLISHED}"),
    ] {
        wait_for_traffic(&world, &there);
        on_host(&world, &format!("iptables -w -I FORWARD -i wan {matched} -j DROP"));
        assert!(!reaches(there.netns(), HOST, PUBLISHED), "{matched}");
        on_host(&world, "iptables -w -D FORWARD 1");
    }
}

#[test]
fn ufw_admits_heddle_and_its_rules_come_first() {
    let (mut world, there) = prepare();
    let copy = world.lab().directory().join("ufw").display().to_string();
    on_host(&world, &format!("cp -a /etc/ufw {copy}; : >{copy}/sysctl.conf"));
    let ufw = |world: &World, arguments: &str| {
        let private = format!("mount --bind {copy} /etc/ufw; mount -t tmpfs tmpfs /run");
        on_host(world, &format!("unshare --mount sh -ec '{private}; ufw {arguments}'"));
    };
    ufw(&world, &format!("route deny to {} port {PORT} proto tcp from 10.200.1.3", THERE[0]));
    world.launch_with(plan("auto").port("b", ""));
    ufw(&world, "--force enable");
    assert!(on_host(&world, "iptables -w -S FORWARD").starts_with("-P FORWARD DROP"));
    eventually("heddle's rules follow those of ufw", PATIENCE, || {
        on_host(&world, "iptables -w -S FORWARD").lines().last()?.contains("heddle:").then_some(())
    });
    wait_for_traffic(&world, &there);
    assert!(!reaches(world.netns("b"), THERE[0], PORT));
    let text = world.call(&["explain", "tcp", "b", &format!("{}:{PORT}", THERE[0])]).unwrap();
    assert!(text.contains("blocks it: rule 1 of chain ufw-user-forward"), "{text}");
    for address in THERE {
        let (passes, text) = explain(&world, address);
        assert!(passes && text.contains("no rule of another firewall blocks it"), "{text}");
    }
    // As with a Linux bridge, ufw closes the host's own ports to containers.
    let (passes, text) = explain(&world, HOST);
    assert!(!passes && text.contains("the drop policy of chain INPUT"), "{text}");
}

#[test]
fn firewalld_admits_heddle_unless_the_device_has_a_zone() {
    let (mut world, there) = prepare();
    let firewalld = Firewalld::start(world.host().netns());
    world.launch_program(&firewalld.heddle());
    let wait_for_zone = |zone: Option<&str>| {
        let is_bound =
            || DEVICES.iter().all(|one| firewalld.zone(one).as_deref() == zone).then_some(());
        eventually(&format!("the zone is {zone:?}"), PATIENCE * 2, is_bound);
    };
    wait_for_zone(Some("trusted"));
    wait_for_traffic(&world, &there);
    for address in THERE {
        let (passes, text) = explain(&world, address);
        assert!(passes && text.contains("no rule of another firewall blocks it"), "{text}");
    }
    firewalld.run("--reload");
    wait_for_zone(Some("trusted"));
    wait_for_traffic(&world, &there);

    world.reload(plan("own"));
    wait_for_zone(None);
    firewalld.run("--zone=block --add-interface=br-hd-+");
    world.reload(plan("auto"));
    let warning = wait_for_log(&world, "chain filter_FWD_block in nftables table inet firewalld");
    assert!(warning.contains("change that rule") && !warning.contains("trusted"), "{warning}");
    assert!(!reaches(world.netns("a"), THERE[0], PORT) && !explain(&world, THERE[0]).0);
    world.call(&["stop", "--detach"]).unwrap();
    assert_eq!(firewalld.zone("br-hd-+").as_deref(), Some("block"));
}

#[test]
fn docker_starts_before_heddle() {
    beside_docker(true);
}

#[test]
fn docker_starts_after_heddle() {
    beside_docker(false);
}

/// Docker sets its DROP policy only if it is the one that enables forwarding.
fn beside_docker(docker_is_first: bool) {
    let plan = overlay::Plan::new("", Underlay::default()).host(HostKind::Heddle, 1);
    let mut sites = Sites::start(plan);
    assert!(sites.command(0, &["stop", "--detach"]).status().unwrap().success());
    sites.end(0, End::Killed);
    let (there, neighbour) = (sites.lone_container("there"), sites.lone_container("neighbour"));
    let host = sites.topology().host(0).netns();
    sh(host, "echo 0 >/proc/sys/net/ipv4/ip_forward");
    connect_outside(host, &there);
    connect(host, &neighbour, "lan", ["203.0.113.", "2001:db8:68::"]);
    sh(neighbour.netns(), "ip route add default via 203.0.113.1");
    sh(there.netns(), &format!("ip route add 203.0.113.0/24 via {HOST}"));

    let early = docker_is_first.then(|| Engine::start(&sites, 0));
    // Engine 28 enables it with its first bridge network.
    early.iter().for_each(|engine| _ = engine.run(&["network", "create", "first"]));
    sites.launch(0);
    let engine = early.unwrap_or_else(|| Engine::start(&sites, 0));
    let host = sites.topology().host(0).netns();
    let policy = if docker_is_first { "-P FORWARD DROP" } else { "-P FORWARD ACCEPT" };
    assert!(sh(host, "iptables -w -S FORWARD").starts_with(policy));
    for (name, driver) in [("heddle", engine.driver().as_str()), ("docker", "bridge")] {
        let network = format!("of-{name}");
        engine.run(&["network", "create", "--driver", driver, &network]);
        engine.container(name, &network, &[], &["sleep", "3600"]);
        let netns = engine.netns(name);
        eventually(&format!("the container of {name} reaches the outside"), PATIENCE, || {
            reaches(&netns, THERE[0], PORT).then_some(())
        });
    }
    greeter::serve(host, PORT, 0);
    assert!(greeter::connect(neighbour.netns(), (HOST, PORT)).is_ok());
    assert!(!reaches(neighbour.netns(), THERE[0], PORT), "the host routes for its neighbour");

    // A routed network has no NAT by which the guard could know it. Engines before 27 ignore the option.
    if engine.run(&["version", "--format", "{{.Server.Version}}"]).as_str() >= "27" {
        let mode = "com.docker.network.bridge.gateway_mode_ipv4=routed";
        engine.run(&["network", "create", "--subnet", "172.28.0.0/24", "--opt", mode, "routed"]);
        engine.server("routed", "routed", &["--ip", "172.28.0.2", "--publish", "80"]);
        eventually("the neighbour reaches Docker's routed network", PATIENCE, || {
            reaches(neighbour.netns(), "172.28.0.2", 80).then_some(())
        });
        assert!(!reaches(neighbour.netns(), THERE[0], PORT));
    }
}

#[test]
fn the_ruleset_loads_again_whatever_the_device_is_called() {
    let world = World::start(plan("own\"\ndevice = '1a\"b;c'\n#"));
    let saved = eventually("the table is installed", PATIENCE, || {
        Some(on_host(&world, "nft list ruleset")).filter(|text| text.contains("masquerade"))
    });
    assert!(saved.contains("table inet _1a_b_c {"), "{saved}");
    on_host(&world, "nft list ruleset | nft --check --file -");
}
