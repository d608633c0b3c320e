//! Hosts that join a cluster know each other: nobody tells them where the others are, or whom to trust.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::Write;
use std::net::IpAddr;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use dataplane::device::netns::Netns;
use perf::lab::overlay::{Family, HostKind, Plan, Topology};
use perf::lab::traffic::ping::ping;
use perf::lab::underlay::{DEVICE, Underlay};
use serde_json::{Value, json};
use tests::greeter::{carry, connect, greeted, serve, speak};
use tests::{End, PATIENCE, Paced, Sites, eventually};

/// How long managers may take to agree on who leads them, and to do what was asked for.
const ELECTION: Duration = Duration::from_secs(60);

/// The first network's gateway.
const GATEWAY: &str = "10.200.1.1";

/// A host's configuration without all that it says of others.
fn alone(text: &str) -> String {
    let tells = |table: &&str| !["[[peer]]", "[[remote]]"].iter().any(|of| table.contains(of));
    let own: Vec<_> = text.split("\n\n").filter(tells).collect();
    own.join("\n\n")
}

/// Nothing but how it is reached.
pub(super) fn bare(text: &str) -> String {
    let tells = |table: &&str| !["[[network]]", "[[port]]"].iter().any(|of| table.contains(of));
    alone(text).split("\n\n").filter(tells).collect::<Vec<_>>().join("\n\n")
}

/// What a command prints.
pub(super) fn run(sites: &Sites, host: usize, words: &[&str]) -> String {
    let output = sites.command(host, words).output().unwrap();
    assert!(output.status.success(), "{words:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

fn status(sites: &Sites, host: usize) -> Value {
    serde_json::from_str(&run(sites, host, &["cluster", "status", "--json"])).unwrap()
}

fn members(sites: &Sites, host: usize) -> usize {
    status(sites, host)["members"].as_array().map_or(0, Vec::len)
}

/// What one host takes another one for.
pub(super) fn state(sites: &Sites, host: usize, of: usize) -> String {
    status(sites, host)["members"][of]["state"].as_str().unwrap().to_owned()
}

/// Has every host join the first one's cluster, and waits until all know each other.
pub(super) fn gather(sites: &Sites, hosts: usize, manager: IpAddr) {
    run(sites, 0, &["cluster", "init"]);
    let token = run(sites, 0, &["cluster", "token"]);
    for host in 1..hosts {
        run(sites, host, &["cluster", "join", token.trim(), &manager.to_string()]);
    }
    for host in 0..hosts {
        let is_known = || (members(sites, host) == hosts).then_some(());
        eventually("all are known", PATIENCE, is_known);
    }
}

fn get_through(sites: &Sites, ends: [usize; 2]) {
    let through = || (sites.lost(ends, Family::V4, 56) == 0).then_some(());
    eventually("packets get through", PATIENCE, through);
}

#[test]
fn hosts_that_join_encrypt_what_they_send_each_other() {
    for family in Family::BOTH {
        let underlay = Underlay { family, ..Underlay::default() };
        let plan = Plan::pair("", underlay, [HostKind::Heddle; 2]);
        let mut sites = Sites::start(plan.clone());
        for host in [0, 1] {
            let secret = "driver = \"overlay\"\nencrypted = true\n";
            sites.reconfigure(host, |text| {
                alone(&text).replacen("driver = \"overlay\"\n", secret, 1)
            });
        }
        eventually("they know nothing of each other", PATIENCE, || {
            (sites.lost([0, 1], Family::V4, 56) == 3).then_some(())
        });
        gather(&sites, 2, plan.host_address(0));
        // Where their containers are, and the keys, follows from that.
        get_through(&sites, [0, 1]);
        assert!(!sites.show(0, "sas")["sas"].as_array().unwrap().is_empty());
        Family::BOTH.into_iter().for_each(|family| sites.transfer(family));
        let wrong = sites.command(1, &["cluster", "init"]).output().unwrap();
        assert!(String::from_utf8_lossy(&wrong.stderr).contains("belongs to a cluster already"));
        run(&sites, 1, &["cluster", "leave"]);
        eventually("nobody knows it any more", PATIENCE, || {
            let is_alone = members(&sites, 0) == 1 && members(&sites, 1) == 0;
            (is_alone && sites.lost([0, 1], Family::V4, 56) == 3).then_some(())
        });
    }
}

#[test]
fn a_host_starts_anew_while_no_manager_answers() {
    let plan =
        (0..3).fold(Plan::new("", Underlay::default()), |plan, _| plan.host(HostKind::Heddle, 1));
    let mut sites = Sites::start(plan.clone());
    (0..3).for_each(|host| sites.reconfigure(host, |text| alone(&text)));
    gather(&sites, 3, plan.host_address(0));
    get_through(&sites, [1, 2]);
    eventually("it answers", PATIENCE, || (state(&sites, 1, 0) == "alive").then_some(()));
    sites.end(0, End::Killed);
    let known = || (state(&sites, 1, 0) == "dead").then_some(());
    eventually("the others know that it is dead", PATIENCE, known);
    assert_eq!(sites.lost([1, 2], Family::V4, 56), 0, "the others need no manager for it");
    sites.end(2, End::Killed);
    for host in [2, 0] {
        // It begins with all that was in its file.
        sites.launch(host);
        sites.reconfigure(host, |text| alone(&text));
        get_through(&sites, [1, host]);
        // Packets get through to one that is only suspect, too.
        let is_alive = || (state(&sites, 1, host) == "alive").then_some(());
        eventually("it is known to answer", PATIENCE, is_alive);
    }
    run(&sites, 0, &["cluster", "rm", "host-3"]);
    eventually("it knows that it is out", PATIENCE, || (members(&sites, 2) == 0).then_some(()));
}

/// Both hosts have given the same addresses before they knew each other.
#[test]
fn containers_of_a_host_that_joins_get_other_addresses_once() {
    let plan =
        Plan::new("", Underlay::default()).host(HostKind::Heddle, 2).host(HostKind::Heddle, 2);
    let mut sites = Sites::start(plan.clone());
    for host in [0, 1] {
        let own = [2 * host, 2 * host + 1].map(|member| {
            let netns = sites.container(member).netns_name();
            format!("[[port]]\nname = \"app-{member}\"\nkind = \"tap\"\nnetns = \"{netns}\"\nnetwork = \"app\"\n")
        });
        let network = "name = \"app\"\ndriver = \"overlay\"\nsubnets = [\"10.50.0.0/24\"]\n";
        sites.reconfigure(host, |text| {
            format!("{}\n[[network]]\n{network}{}", bare(&text), own.concat())
        });
    }
    let address = |sites: &Sites, member: usize| {
        let words = ["endpoint", "inspect", &format!("app-{member}")];
        let shown: Value = serde_json::from_str(&run(sites, member / 2, &words)).unwrap();
        shown["address"][0].as_str().unwrap().split('/').next().unwrap().to_owned()
    };
    assert_eq!(address(&sites, 0), address(&sites, 2));
    gather(&sites, 2, plan.host_address(0));
    for _ in 0..2 {
        let (begun, mut seen) = (Instant::now(), [2, 3].map(|_| BTreeSet::new()));
        while begun.elapsed() < Duration::from_secs(5) {
            let now = [2, 3].map(|member| address(&sites, member));
            seen.iter_mut().zip(now).for_each(|(seen, now)| _ = seen.insert(now));
        }
        assert!(seen.iter().all(|seen| seen.len() <= 2), "{seen:?}");
        for ends in [[0, 2], [2, 0], [1, 3], [3, 1]] {
            let to = address(&sites, ends[1]).parse().unwrap();
            assert_eq!(echoes_lost(&sites, ends[0], to), 0, "{ends:?}");
        }
        run(&sites, 1, &["cluster", "leave"]);
        let token = run(&sites, 0, &["cluster", "token"]);
        run(&sites, 1, &["cluster", "join", token.trim(), &plan.host_address(0).to_string()]);
    }
}

/// A container on a network, by a command on its host; answers its address.
pub(super) fn plug(sites: &Sites, (host, member): (usize, usize), network: &str) -> IpAddr {
    let (name, netns) = (format!("app-{member}"), sites.container(member).netns_name());
    let all = ["--alias", "all"];
    let words =
        ["endpoint", "create", &name, "--network", network, "--netns", netns, all[0], all[1]];
    let made: Value = serde_json::from_str(&run(sites, host, &words)).unwrap();
    let address = made["address"][0].as_str().unwrap().split_once('/').unwrap().0;
    address.parse().unwrap()
}

pub(super) fn wait_for_network(sites: &Sites, host: usize, name: &str) {
    let is_known = || run(sites, host, &["network", "ls"]).contains(name).then_some(());
    eventually("the network is known", PATIENCE, is_known);
}

/// How many of three echoes get lost.
fn echoes_lost(sites: &Sites, from: usize, to: IpAddr) -> u64 {
    ping(sites.container(from).netns(), to, 3, 56, sites.cancel()).unwrap().lost()
}

#[test]
fn the_next_command_sees_what_was_acknowledged() {
    let plan = Plan::pair("", Underlay::default(), [HostKind::Heddle; 2]);
    let mut sites = Sites::start(plan.clone());
    (0..2).for_each(|host| sites.reconfigure(host, |text| bare(&text)));
    run(&sites, 0, &["cluster", "init"]);
    assert_eq!(members(&sites, 0), 1);
    let token = run(&sites, 0, &["cluster", "token"]);
    run(&sites, 1, &["cluster", "join", token.trim(), &plan.host_address(0).to_string()]);
    assert_eq!(members(&sites, 1), 2);

    run(&sites, 0, &["network", "create", "app", "--driver", "overlay", "--encrypted"]);
    let listed = run(&sites, 0, &["network", "ls"]);
    let row = listed.lines().find(|row| row.starts_with("app ")).expect(&listed);
    assert!(row.contains(" 1408 ") && row.contains("encrypted"), "{listed}");

    run(&sites, 1, &["cluster", "leave"]);
    assert_eq!(members(&sites, 1), 0);
}

#[test]
fn a_network_is_made_on_one_host_and_used_on_all() {
    let plan =
        (0..3).fold(Plan::new("", Underlay::default()), |plan, _| plan.host(HostKind::Heddle, 2));
    let mut sites = Sites::start(plan.clone());
    (0..3).for_each(|host| sites.reconfigure(host, |text| bare(&text)));
    gather(&sites, 3, plan.host_address(0));
    let made = run(&sites, 1, &["network", "create", "app", "--driver", "overlay"]);
    assert!(made.contains("\"10.0.0.0/24\""), "{made}");
    (0..3).for_each(|host| wait_for_network(&sites, host, "app"));
    let addresses: Vec<_> = (0..3).map(|host| plug(&sites, (host, 2 * host), "app")).collect();
    for (from, to) in [(0, 1), (1, 2), (2, 0)] {
        let gets_through = || (echoes_lost(&sites, 2 * from, addresses[to]) == 0).then_some(());
        eventually("packets get through", PATIENCE, gets_through);
    }
    let all: BTreeSet<_> = addresses.iter().map(ToString::to_string).collect();
    eventually("the name that all have is known", PATIENCE, || {
        (resolve(&sites, 0, "127.0.0.11", "all") == all).then_some(())
    });
    let taken = addresses[0].to_string();
    let netns = sites.container(3).netns_name();
    let again =
        ["endpoint", "create", "again", "--network", "app", "--netns", netns, "--address", &taken];
    let taken = refusal(&sites, 1, &again);
    assert!(taken.contains("is allocated to `host-1`"), "{taken}");
    let in_use = refusal(&sites, 0, &["network", "rm", "app"]);
    assert!(in_use.contains("(app-0)"), "{in_use}");

    run(&sites, 0, &["endpoint", "rm", "app-0"]);
    let in_use = refusal(&sites, 0, &["network", "rm", "app"]);
    assert!(in_use.contains("`host-2`, `host-3`"), "{in_use}");
    sites.end(0, End::Killed);
    let new = plug(&sites, (2, 5), "app");
    assert_eq!(echoes_lost(&sites, 4, new), 0, "it needs no manager");
    let gets_through = || (echoes_lost(&sites, 2, new) == 0).then_some(());
    eventually("another host hears of it", PATIENCE, gets_through);
    sites.launch(0);
    sites.reconfigure(0, |text| bare(&text));
    for (host, name) in [(1, "app-2"), (2, "app-4"), (2, "app-5")] {
        run(&sites, host, &["endpoint", "rm", name]);
    }
    run(&sites, 2, &["network", "rm", "app"]);
    eventually("it is gone", PATIENCE, || {
        (!run(&sites, 0, &["network", "ls"]).contains("app")).then_some(())
    });
}

/// Has a router drop what hosts send each other for their containers, or no longer. They go on talking.
fn filter(router: &Netns, drops: bool) {
    let rules = "add table inet filter; add chain inet filter f { type filter hook forward priority 0; }; \
                 add rule inet filter f udp dport { 4789, 4500 } drop; add rule inet filter f meta l4proto esp drop";
    let rules = if drops { rules } else { "delete table inet filter" };
    let output = router.run(|| Command::new("nft").arg(rules).output()).unwrap().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

#[test]
fn the_time_until_a_first_packet_gets_through_is_measured() {
    const BLOCKED: Duration = Duration::from_millis(700);
    for kind in [&[][..], &["--encrypted"]] {
        let plan = Plan::new("", Underlay { routed: true, ..Underlay::default() });
        let plan = plan.host(HostKind::Heddle, 1).host(HostKind::Heddle, 4);
        let mut sites = Sites::start(plan.clone());
        (0..2).for_each(|host| sites.reconfigure(host, |text| bare(&text)));
        gather(&sites, 2, plan.host_address(0));
        run(&sites, 0, &[&["network", "create", "app", "--driver", "overlay"], kind].concat());
        plug(&sites, (0, 0), "app");
        wait_for_network(&sites, 1, "app");
        let shown = |host, key: &str| status(&sites, host)["convergence"][key].as_u64().unwrap();
        let router = sites.topology().wire().router(0).unwrap().netns();
        // The first one on its host waits for peers and keys; the last one for the router.
        for member in 1..=3 {
            let (begun, is_blocked) = (Instant::now(), member == 3);
            is_blocked.then(|| filter(router, true));
            let address = plug(&sites, (1, member), "app");
            if is_blocked {
                std::thread::sleep(BLOCKED);
                assert_eq!(shown(0, "changes"), 2, "it is in the tables, and no packet gets there");
                filter(router, false);
            }
            let is_measured = || (shown(0, "changes") == member as u64).then_some(());
            eventually("a first packet gets through", PATIENCE, is_measured);
            let took = begun.elapsed();
            assert_eq!(echoes_lost(&sites, 0, address), 0, "so do a container's from then on");
            let [median, slowest] =
                ["median_us", "slowest_us"].map(|key| Duration::from_micros(shown(0, key)));
            println!(
                "figure: {kind:?}, {member} endpoints: median {median:.1?}, slowest {slowest:.1?}"
            );
            assert!(median > Duration::ZERO && (!is_blocked || (BLOCKED..took).contains(&slowest)));
        }
        assert_eq!(shown(1, "changes"), 0, "the first container was there before this host");
        assert_eq!(
            [0, 1].map(|host| (shown(host, "unreached"), sites.drops(host, "spoofed_remote"))),
            [(0, 0); 2]
        );
        if kind.is_empty() {
            filter(router, true);
            plug(&sites, (1, 4), "app");
            eventually("none does", ELECTION, || (shown(0, "unreached") == 1).then_some(()));
        }
    }
}

/// What a name stands for in a container, as a server says.
pub(super) fn resolve(sites: &Sites, member: usize, server: &str, words: &str) -> BTreeSet<String> {
    let mut dig = Command::new("dig");
    dig.args([&format!("@{server}"), "+short", "+tries=1", "+time=5"]).args(words.split(' '));
    let output = sites.container(member).netns().run(|| dig.output()).unwrap().unwrap();
    String::from_utf8(output.stdout).unwrap().lines().map(str::to_owned).collect()
}

/// Who serves a client's next 20 connections to a service.
fn served(sites: &Sites, client: usize, vip: &str) -> BTreeSet<usize> {
    let netns = sites.container(client).netns();
    let next = |_| greeted(&mut connect(netns, (vip, 80)).unwrap()).0;
    (0..20).map(next).collect()
}

#[test]
fn a_service_of_one_host_is_the_clusters() {
    let plan =
        Plan::new("", Underlay::default()).host(HostKind::Heddle, 2).host(HostKind::Heddle, 2);
    // The last one is a client outside.
    let plan = plan.host(HostKind::Kernel, 0);
    let mut sites = Sites::start(plan.clone());
    for host in [0, 1] {
        // Each gives addresses of its own.
        let range = format!("ip_range = \"10.200.1.{}/26\"\n[[port]]\n", 64 * (host + 1));
        sites.reconfigure(host, |text| alone(&text).replacen("\n[[port]]\n", &range, 1));
    }
    gather(&sites, 2, plan.host_address(0));
    get_through(&sites, [0, 2]);
    // The first containers are clients, the others have a replica each.
    let (clients, replicas) = ([0, 2], [1, 3]);
    let mut servers = replicas.map(|member| {
        let name = sites.show(usize::from(member == 3), "ports")["ports"].clone();
        let mac = plan.mac(member).to_string();
        let port =
            name.as_array().unwrap().iter().find(|port| port["mac"] == *mac).unwrap().clone();
        port["name"].as_str().unwrap().to_owned()
    });
    replicas.into_iter().for_each(|member| serve(sites.container(member).netns(), 80, member));
    let [first, second] = &mut servers;
    let words = [
        "service",
        "create",
        "frontend",
        "--network",
        "web",
        "--port",
        "8080:80",
        "--backend",
        first,
        "--backend",
        second,
        "--health",
        "tcp,interval=1s,timeout=1s,rise=1,fall=2",
    ];
    run(&sites, 0, &words);
    let vip = eventually("its name is known on the other host", PATIENCE, || {
        resolve(&sites, 2, GATEWAY, "frontend").pop_first()
    });
    assert_eq!(resolve(&sites, 0, GATEWAY, "frontend"), BTreeSet::from([vip.clone()]));
    let tasks = replicas.map(|member| plan.addresses(member)[0].to_string()).into();
    for client in clients {
        eventually("both are known", PATIENCE, || {
            (resolve(&sites, client, GATEWAY, "tasks.frontend") == tasks).then_some(())
        });
        assert_eq!(resolve(&sites, client, GATEWAY, "_80._tcp.frontend SRV").len(), 1);
        assert_eq!(served(&sites, client, &vip), replicas.into());
        carry(sites.container(client).netns(), (&vip, 80));
    }
    let listed = run(&sites, 1, &["service", "ls"]);
    assert!(listed.contains(" cluster ") && !listed.contains("host-1"), "{listed}");
    run(&sites, 1, &["service", "update", "frontend", "--drain", "47s"]);
    eventually("the creator has the other host's change", PATIENCE, || {
        run(&sites, 0, &["service", "inspect", "frontend"]).contains("\"47s\"").then_some(())
    });

    let outside = sites.topology().host(2).netns();
    for host in [0, 1] {
        let entry = plan.host_address(host).to_string();
        eventually("the published port answers", PATIENCE, || {
            connect(outside, (&entry, 8080)).ok()
        });
        let next = |_| greeted(&mut connect(outside, (&entry, 8080)).unwrap()).0;
        assert_eq!((0..20).map(next).collect::<BTreeSet<_>>(), replicas.into(), "by host {host}");
    }

    // The second host's backend is gone: that host finds out, and the first one hears of it.
    let mut command = Command::new("ip");
    command.args(["link", "set", "eth0", "down"]);
    let done = sites.container(3).netns().run(|| command.output()).unwrap().unwrap();
    assert!(done.status.success(), "{}", String::from_utf8_lossy(&done.stderr));
    let fallen = |host: usize| {
        let shown = sites.show(host, "services");
        let backends = shown["services"][0]["backends"].as_array().unwrap().clone();
        backends.iter().any(|backend| backend["health"]["is_up"] == false)
    };
    eventually("its own host knows", PATIENCE, || fallen(1).then_some(()));
    eventually("so does the other", PATIENCE, || fallen(0).then_some(()));
    for client in clients {
        assert_eq!(served(&sites, client, &vip), BTreeSet::from([1]));
    }

    run(&sites, 0, &["service", "rm", "frontend"]);
    eventually("it is gone on both", PATIENCE, || {
        let is_gone = |host| sites.show(host, "services")["services"] == serde_json::json!([]);
        let is_named = |client| !resolve(&sites, client, GATEWAY, "frontend").is_empty();
        (is_gone(0) && is_gone(1) && !clients.into_iter().any(is_named)).then_some(())
    });
}

/// Why a command is refused.
pub(super) fn refusal(sites: &Sites, host: usize, words: &[&str]) -> String {
    let output = sites.command(host, words).output().unwrap();
    assert!(!output.status.success(), "{words:?}");
    String::from_utf8_lossy(&output.stderr).into_owned()
}

#[test]
fn every_host_leads_to_a_service_that_is_published() {
    let plan =
        (0..3).fold(Plan::new("", Underlay::default()), |plan, _| plan.host(HostKind::Heddle, 1));
    let plan = plan.host(HostKind::Kernel, 0);
    let mut sites = Sites::start(plan.clone());
    (0..3).for_each(|host| sites.reconfigure(host, |text| bare(&text)));
    gather(&sites, 3, plan.host_address(0));
    run(&sites, 0, &["network", "create", "app", "--driver", "overlay"]);
    for host in [0, 1] {
        wait_for_network(&sites, host, "app");
        plug(&sites, (host, host), "app");
        serve(sites.container(host).netns(), 80, host);
    }
    let backends = ["--backend", "app-0", "--backend", "app-1"];
    let words = ["service", "create", "web", "--network", "app", "--port", "auto:80"];
    let made = run(&sites, 0, &[&words[..], &backends[..]].concat());
    let made: Value = serde_json::from_str(&made).unwrap();
    let port = u16::try_from(made["ports"][0]["published"].as_u64().unwrap()).unwrap();
    // The third host has nothing on that network, and the client is outside.
    let outside = Netns::open(sites.topology().host(3).netns().path()).unwrap();
    let entry = plan.host_address(2).to_string();
    let next = || connect(&outside, (&entry, port)).ok().map(|mut stream| greeted(&mut stream).0);
    // It hears of each backend from that one's own host.
    for backend in [0, 1] {
        eventually("it leads there", PATIENCE, || next().filter(|served| *served == backend));
    }
    let served: BTreeSet<_> = (0..20).filter_map(|_| next()).collect();
    assert_eq!(served, BTreeSet::from([0, 1]));
    // Its next heddle leads there by the same sockets, though it has heard of the service from others alone.
    let mut streams: Vec<_> = (0..7).map(|_| connect(&outside, (&entry, port)).unwrap()).collect();
    streams.iter_mut().for_each(|stream| _ = greeted(stream));
    for _ in 0..2 {
        assert_eq!(sites.hand_over(2)["anew"], json!([]));
        streams.iter_mut().for_each(speak);
        assert!(next().is_some());
    }
    let again = format!("{port}:80");
    let words = ["service", "create", "db", "--network", "app", "--port", &again];
    let taken = refusal(&sites, 1, &[&words[..], &backends[..]].concat());
    assert!(taken.contains("published for the service `web`"), "{taken}");

    // A range that has the next ports which managers would choose.
    let create = |name, port| {
        [&["service", "create", name, "--network", "app", "--port", port], &backends[..]].concat()
    };
    let (first, last) = (port + 1, port + 2000);
    let range = format!("{first}-{last}:10001-12000");
    run(&sites, 0, &create("rtp", &range));
    [0, 1].into_iter().for_each(|host| serve(sites.container(host).netns(), 12_000, 7));
    for entry in (0..3).map(|host| plan.host_address(host).to_string()) {
        let mut stream =
            eventually("the range answers", PATIENCE, || connect(&outside, (&entry, last)).ok());
        assert_eq!(greeted(&mut stream).0, 7);
    }
    let inside = format!("{}:80", first + 67);
    let taken = refusal(&sites, 1, &create("db", &inside));
    assert!(taken.contains("`rtp`"), "{taken}");
    let made: Value = serde_json::from_str(&run(&sites, 1, &create("db", "auto:80"))).unwrap();
    assert_eq!(made["ports"][0]["published"], last + 1);
}

/// Where one host takes another one to be.
fn place(sites: &Sites, host: usize, of: usize) -> String {
    status(sites, host)["members"][of]["address"].as_str().unwrap().to_owned()
}

#[test]
fn hosts_that_get_other_addresses_stay_in_their_cluster() {
    let mut plan =
        (0..3).fold(Plan::new("", Underlay::default()), |plan, _| plan.host(HostKind::Heddle, 1));
    plan.settings.finds_address = true;
    let mut sites = Sites::start(plan.clone());
    sites.reconfigure(0, |text| alone(&text));
    run(&sites, 0, &["cluster", "init"]);
    let token = run(&sites, 0, &["cluster", "token"]);
    let join = ["cluster", "join", token.trim()];
    let refused = sites.command(1, &join).output().unwrap();
    assert!(String::from_utf8_lossy(&refused.stderr).contains("no manager given"), "{refused:?}");
    // The only manager is the last one to move: others find it where the configuration says.
    let others = [8, 7, 6].map(|number| plan.underlay.address(number));
    let seeds = format!("join = [\"{}\", \"{}\"]", plan.host_address(0), others[2]);
    for host in [1, 2] {
        sites.reconfigure(host, |text| format!("{}\n\n[cluster]\n{seeds}\n", alone(&text)));
        run(&sites, host, &join);
    }
    (0..3).for_each(|host| get_through(&sites, [host, (host + 1) % 3]));
    for (moved, address) in [2, 1, 0].into_iter().zip(others) {
        let begun = Instant::now();
        sites.run(moved, &format!("ip address flush dev {DEVICE}"));
        sites.run(moved, &format!("ip address add {address}/24 dev {DEVICE}"));
        for host in 0..3 {
            eventually("all know where it is", PATIENCE, || {
                (place(&sites, host, moved) == format!("{address}:7946")).then_some(())
            });
        }
        println!("figure: host {moved} is known to have moved after {:.1?}", begun.elapsed());
        (0..3).for_each(|host| get_through(&sites, [host, (host + 1) % 3]));
        println!("figure: traffic goes on after {:.1?}", begun.elapsed());
    }
}

/// The versions that hosts speak, as one of them knows.
fn versions(sites: &Sites, host: usize) -> Vec<u64> {
    let status = status(sites, host);
    let members = status["members"].as_array().unwrap();
    members.iter().map(|member| member["version"].as_u64().unwrap()).collect()
}

/// The manager that a host knows as the leader.
fn leader(sites: &Sites, host: usize) -> Option<usize> {
    status(sites, host)["members"].as_array()?.iter().position(|member| member["leads"] == true)
}

/// A cluster of three hosts that all vote.
fn three_managers() -> Sites {
    let plan =
        (0..3).fold(Plan::new("", Underlay::default()), |plan, _| plan.host(HostKind::Heddle, 1));
    let mut sites = Sites::start(plan.clone());
    (0..3).for_each(|host| sites.reconfigure(host, |text| alone(&text)));
    gather(&sites, 3, plan.host_address(0));
    for name in ["host-2", "host-3"] {
        run(&sites, 0, &["cluster", "promote", name]);
    }
    eventually("all three decide", ELECTION, || {
        let members = status(&sites, 0)["members"].take();
        members.as_array()?.iter().all(|member| member["decides"] == true).then_some(())
    });
    sites
}

#[test]
fn a_lost_leader_is_replaced_and_a_lost_follower_causes_no_election() {
    let sites = three_managers();
    sites.topology().wire().part(&[2]).unwrap();
    eventually("it is missed", PATIENCE, || (state(&sites, 0, 2) == "dead").then_some(()));
    sites.topology().wire().part(&[]).unwrap();
    run(&sites, 2, &["network", "create", "before", "--driver", "overlay"]);
    (0..3).for_each(|host| wait_for_network(&sites, host, "before"));
    assert_eq!([0, 1, 2].map(|host| leader(&sites, host)), [Some(0); 3]);

    sites.topology().wire().part(&[0]).unwrap();
    let begun = Instant::now();
    run(&sites, 1, &["network", "create", "after", "--driver", "overlay"]);
    println!("figure: a network is created {:.1?} after the leader was cut off", begun.elapsed());
    eventually("the leader is known", PATIENCE, || leader(&sites, 1).filter(|host| *host != 0));
}

#[test]
#[ignore = "it needs `heddle-next`, which tests/next-version builds"]
fn hosts_are_upgraded_one_by_one() {
    let mut sites = three_managers();
    for (host, wanted) in [[3, 2, 2], [3, 3, 2], [3, 3, 3]].into_iter().enumerate() {
        sites.end(host, End::Stopped);
        if host == 2 {
            // The other two have to agree on who leads them, and would agree on what the third one can't read.
            let old = "`host-3` runs an older heddle";
            eventually("they know better", ELECTION, || {
                let turned = sites.command(0, &["cluster", "rotate-keys"]).output().unwrap();
                assert!(!turned.status.success(), "they agree on what one can't read");
                String::from_utf8_lossy(&turned.stderr).contains(old).then_some(())
            });
            sites.launch(host);
            sites.reconfigure(host, |text| alone(&text));
            get_through(&sites, [2, 0]);
            sites.end(host, End::Stopped);
        }
        sites.upgrade(host);
        sites.reconfigure(host, |text| alone(&text));
        for other in 0..3 {
            eventually("all know what it speaks", ELECTION, || {
                (versions(&sites, other) == wanted).then_some(())
            });
        }
        let network = format!("made-by-{host}");
        run(&sites, host, &["network", "create", &network, "--driver", "overlay"]);
        for (from, to) in [(0, 1), (1, 2), (2, 0)] {
            get_through(&sites, [from, to]);
            wait_for_network(&sites, from, &network);
        }
    }
    run(&sites, 1, &["cluster", "rotate-keys"]);
    sites.transfer(Family::V4);
}

/// The next heddle hears of one network after the other.
#[test]
fn nothing_is_lost_in_any_network_when_another_heddle_takes_over() {
    let plan =
        Plan { has_open: true, ..Plan::pair("", Underlay::default(), [HostKind::Heddle; 2]) };
    let mut sites = Sites::start(plan.clone());
    (0..2).for_each(|host| sites.reconfigure(host, |text| alone(&text)));
    gather(&sites, 2, plan.host_address(0));
    let pairs =
        [Topology::pair, Topology::open_pair].map(|pair| pair(sites.topology(), 0, 1, Family::V4));
    for pair in &pairs {
        let lost = || ping(pair.client, pair.address, 3, 56, sites.cancel()).unwrap().lost();
        eventually("packets get through", PATIENCE, || (lost() == 0).then_some(()));
    }
    let flows = pairs.map(|pair| Paced::start(&pair, Duration::from_millis(1)));
    for host in [0, 1, 0] {
        sites.hand_over(host);
        let is_back = || (state(&sites, host, 1 - host) == "alive").then_some(());
        eventually("it hears the other one", PATIENCE, is_back);
        std::thread::sleep(Duration::from_secs(1));
    }
    assert_eq!(flows.map(|flow| flow.stop().lost().len()), [0, 0]);
}

/// A small disk in the place of a directory, until it is dropped.
struct Disk(PathBuf);

impl Disk {
    fn mount(place: PathBuf) -> Self {
        let mut mount = Command::new("mount");
        let mounted = mount.args(["-t", "tmpfs", "-o", "size=8m", "heddle-test"]).arg(&place);
        assert!(mounted.status().unwrap().success());
        Self(place)
    }

    fn fill(&self) {
        let mut file = File::create(self.0.join("ballast")).unwrap();
        while file.write_all(&[1; 512]).is_ok() {}
    }

    fn clear(&self) {
        std::fs::remove_file(self.0.join("ballast")).unwrap();
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        _ = Command::new("umount").arg("--lazy").arg(&self.0).status();
    }
}

#[test]
fn a_manager_whose_disk_is_full_loses_nothing() {
    let mut sites = Sites::start(Plan::new("", Underlay::default()).host(HostKind::Heddle, 1));
    let file: toml::Table = sites.topology().configuration(0).parse().unwrap();
    let state = PathBuf::from(file["host"]["state"].as_str().unwrap());
    sites.end(0, End::Stopped);
    let disk = Disk::mount(state);
    sites.launch(0);
    sites.reconfigure(0, |text| bare(&text));
    run(&sites, 0, &["cluster", "init"]);
    let create = |sites: &Sites, name: &str, driver: &str| {
        let words = ["network", "create", name, "--driver", driver];
        let own = ["--subnet", "10.9.0.0/24"];
        let own = if driver == "bridge" { &own[..] } else { &[] };
        sites.command(0, &[&words, own].concat()).output().unwrap()
    };
    disk.fill();
    let mut made = Vec::new();
    // This host's own, and the cluster's. There is some room left in the files of either.
    for (driver, reason) in [("bridge", "heddle.redb"), ("overlay", "has no quorum")] {
        let refused = loop {
            let name = format!("{driver}-{}", made.len());
            let answer = create(&sites, &name, driver);
            if !answer.status.success() {
                break answer;
            }
            made.push(name);
            assert!(made.len() < 1_000, "nothing is refused");
        };
        let why = String::from_utf8_lossy(&refused.stderr).into_owned();
        assert!(why.contains(reason), "{why}");
    }
    disk.clear();
    for driver in ["bridge", "overlay"] {
        eventually("it goes on", ELECTION, || {
            create(&sites, driver, driver).status.success().then_some(())
        });
        made.push(driver.to_owned());
    }
    sites.end(0, End::Killed);
    sites.launch(0);
    eventually("all are there", ELECTION, || {
        let there = run(&sites, 0, &["network", "ls", "--json"]);
        made.iter().all(|name| there.contains(&format!("\"{name}\""))).then_some(())
    });
}
