//! Docker Engine's containers on heddle's networks, by plain `docker` commands.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, UdpSocket};
use std::process::Command;
use std::thread;

use perf::lab::overlay::{HostKind, Plan};
use perf::lab::underlay::Underlay;
use serde_json::{Value, json};
use tests::greeter::{connect, greeted, read, serve};
use tests::{End, Engine, PATIENCE, Sites, assign, eventually};

/// A host of heddle's, with nothing on it.
fn host() -> Sites {
    Sites::start(Plan::new("", Underlay::default()).host(HostKind::Heddle, 1))
}

/// Has a container get a file from another one, by its name.
fn get(engine: &Engine, client: &str, server: &str) {
    let script = format!("wget -q -O - http://{server}/busybox | sha256sum");
    let there = engine.run(&["exec", server, "sha256sum", "/bin/busybox"]);
    let got = engine.run(&["exec", client, "sh", "-c", &script]);
    assert_eq!(got.split(' ').next(), there.split(' ').next(), "{client} from {server}");
}

/// Sends a file to whoever connects.
const SEND: [&str; 7] = ["nc", "-ll", "-p", "80", "-e", "cat", "/bin/busybox"];
const SLEEP: [&str; 2] = ["sleep", "3600"];

#[test]
fn containers_live_on_a_network_of_heddle() {
    live("tap");
}

#[test]
fn containers_live_on_it_by_veths() {
    live("veth");
}

/// What becomes of containers with such devices, from the network's beginning to its end.
fn live(port: &str) {
    let mut sites = host();
    let mut engine = Engine::start(&sites, 0);
    let driver = engine.driver();
    let create = ["network", "create", "--driver", &driver];
    let option = format!("port={port}");
    let words = ["--subnet", "10.66.0.0/24", "--gateway", "10.66.0.254", "--opt", "mtu=1400"];
    engine.run(&[&create[..], &words, &["--opt", &option, "web"]].concat());
    let unknown = engine.refusal(&[&create[..], &["--opt", "colour=red", "bad"]].concat());
    assert!(unknown.contains("heddle has no option `colour`"), "{unknown}");
    engine.container("client", "web", &[], &SLEEP);
    engine.server("server", "web", &["--ip", "10.66.0.77"]);
    get(&engine, "client", "server");
    let ports = sites.show(0, "ports");
    let of_engine = |shown: &&Value| shown["name"].as_str().unwrap().starts_with("docker-");
    let of_engine: Vec<_> = ports["ports"].as_array().unwrap().iter().filter(of_engine).collect();
    assert_eq!(of_engine.len(), 2);
    assert!(of_engine.iter().all(|shown| shown["io"].is_string() == (port == "veth")), "{ports}");
    let device = engine.run(&["exec", "client", "ip", "addr", "show", "eth0"]);
    assert!(device.contains("mtu 1400") && device.contains("10.66.0."), "{device}");
    let route = engine.run(&["exec", "client", "ip", "route"]);
    assert!(route.contains("default via 10.66.0.254"), "{route}");

    // An address that was given back can be had again at once.
    engine.run(&["restart", "--time", "0", "server"]);
    engine.wait_until_served("server");
    get(&engine, "client", "server");
    engine.run(&["network", "disconnect", "web", "server"]);
    engine.run(&["network", "connect", "--ip", "10.66.0.77", "web", "server"]);
    get(&engine, "client", "server");

    engine.run(&[&create[..], &["--internal", "--subnet", "10.67.0.0/24", "inside"]].concat());
    engine.run(&["network", "connect", "inside", "client"]);
    engine.run(&["network", "connect", "inside", "server"]);
    let routes = engine.run(&["exec", "client", "ip", "route"]);
    assert!(routes.contains("10.67.0.0/24") && !routes.contains("via 10.67."), "{routes}");
    for name in ["client", "server"] {
        engine.run(&["network", "disconnect", "inside", name]);
    }
    engine.run(&["network", "rm", "inside"]);

    // The next heddle has their devices, wherever the engine has taken these.
    assert_eq!(sites.hand_over(0)["anew"], json!([]));
    get(&engine, "client", "server");

    // Whoever is killed, containers go on.
    sites.end(0, End::Killed);
    sites.launch(0);
    get(&engine, "client", "server");
    engine.kill_plugin();
    engine.stop();
    engine.launch_plugin(&sites);
    engine.launch(&sites);
    get(&engine, "client", "server");
    // All of them, in either order.
    engine.stop();
    engine.kill_plugin();
    sites.end(0, End::Killed);
    sites.launch(0);
    engine.launch_plugin(&sites);
    engine.launch(&sites);
    get(&engine, "client", "server");
    sites.end(0, End::Stopped);
    engine.stop();
    engine.launch(&sites);
    sites.launch(0);
    get(&engine, "client", "server");
    engine.container("late", "web", &[], &SLEEP);
    get(&engine, "late", "server");

    engine.run(&["rm", "--force", "client", "server", "late"]);
    engine.run(&["network", "rm", "web"]);
    eventually("nothing of it is left", PATIENCE, || {
        let ports = sites.show(0, "ports")["ports"].to_string();
        let networks = sites.show(0, "networks")["networks"].to_string();
        (!ports.contains("docker-") && !networks.contains("docker-")).then_some(())
    });
}

/// As people write it, but for the driver's name on this host.
const COMPOSE: &str = r#"
version: "3"
services:
  server:
    container_name: server
    image: busybox
    command: ["httpd", "-f", "-p", "80", "-h", "/bin"]
    networks: [web]
  client:
    container_name: client
    image: busybox
    command: ["sleep", "3600"]
    mac_address: "02:00:00:00:00:67"
    networks:
      web:
        ipv4_address: 10.66.0.50
networks:
  web:
    driver: DRIVER
    driver_opts:
      mtu: 1400
    ipam:
      config:
        - subnet: 10.66.0.0/24
"#;

#[test]
fn compose_files_work_as_they_are() {
    let sites = host();
    let engine = Engine::start(&sites, 0);
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("compose.yaml");
    std::fs::write(&file, COMPOSE.replace("DRIVER", &engine.driver())).unwrap();
    let compose = |words: &[&str]| {
        let mut compose = engine.compose();
        let output = compose.arg("--file").arg(&file).args(["--project-name", "demo"]).args(words);
        let output = output.output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    };
    compose(&["up", "--detach"]);
    engine.wait_until_served("server");
    get(&engine, "client", "server");
    let address = engine.run(&["exec", "client", "ip", "addr", "show", "eth0"]);
    for said in ["10.66.0.50/24", "mtu 1400", "02:00:00:00:00:67"] {
        assert!(address.contains(said), "{address}");
    }
    compose(&["down", "--timeout", "0"]);
    let left = sites.show(0, "networks")["networks"].to_string();
    assert!(!left.contains("docker-"), "{left}");
}

#[test]
fn a_published_port_leads_to_a_container() {
    let mut plan =
        Plan::new("", Underlay::default()).host(HostKind::Heddle, 1).host(HostKind::Kernel, 1);
    // The switch itself serves the engine.
    plan.settings.host = "docker = \"/run/docker/plugins/heddle-test-0.sock\"\n".to_owned();
    let sites = Sites::start(plan.clone());
    let mut engine = Engine::start(&sites, 0);
    engine.run(&["network", "create", "--driver", &engine.driver(), "web"]);
    let ports = ["--publish", "8080:80", "--publish", "8081-8089:80", "--publish", "8053:53/udp"];
    engine.server("server", "web", &ports);
    let outside = sites.topology().host(1).netns();
    serve(&engine.netns("server"), 53, 67);
    let socket = outside.run(|| UdpSocket::bind("0.0.0.0:0")).unwrap().unwrap();
    socket.set_read_timeout(Some(PATIENCE)).unwrap();
    socket.connect((plan.host_address(0), 8053)).unwrap();
    let get = |port: u16| {
        let url = format!("http://{}:{port}/busybox", plan.host_address(0));
        let mut get = Command::new("curl");
        get.args(["--silent", "--show-error", "--max-time", "10", &url]);
        let got = outside.run(|| get.output()).unwrap().unwrap();
        assert!(got.status.success(), "{}", String::from_utf8_lossy(&got.stderr));
        assert_eq!(got.stdout, std::fs::read("/bin/busybox").unwrap());
    };
    [8080, 8081].into_iter().for_each(get);
    socket.send(b"who?").unwrap();
    let mut greeting = [0; 67];
    let length = socket.recv(&mut greeting).unwrap();
    assert_eq!(read(&greeting[..length]), (67, plan.host_address(1)));
    let other = ["run", "--detach", "--network", "web", "--publish", "8080:80", "busybox"];
    let taken = engine.refusal(&[&other[..], &SLEEP].concat());
    assert!(taken.contains("8080"), "{taken}");
    engine.stop();
    engine.launch(&sites);
    get(8080);
    engine.run(&["rm", "--force", "server"]);
    engine.server("next", "web", &ports);
    [8080, 8081].into_iter().for_each(get);
}

/// What heddle prints for a command on a host.
fn heddle(sites: &Sites, host: usize, words: &[&str]) -> String {
    let output = sites.command(host, words).output().unwrap();
    assert!(output.status.success(), "{words:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap().trim().to_owned()
}

/// Two hosts of a cluster with an engine each, and perhaps others, that have an encrypted network in common: its subnet, too.
fn engines_of_a_cluster(plan: &Plan) -> (Sites, [Engine; 2], String) {
    let mut sites = Sites::start(plan.clone());
    for host in 0..2 {
        // Nothing but how it is reached.
        let tells = |table: &&str| !table.contains("[[");
        sites.reconfigure(host, |text| {
            text.split("\n\n").filter(tells).collect::<Vec<_>>().join("\n\n")
        });
    }
    heddle(&sites, 0, &["cluster", "init"]);
    let token = heddle(&sites, 0, &["cluster", "token"]);
    heddle(&sites, 1, &["cluster", "join", &token, &plan.host_address(0).to_string()]);
    let engines = [0, 1].map(|host| Engine::start(&sites, host));
    let create = |engine: &Engine, more: &[&str]| {
        let driver = engine.driver();
        let words = ["network", "create", "--driver", &driver, "--ipam-driver", &driver];
        engine.run(&[&words[..], &["--ipam-opt", "name=web"], more, &["web"]].concat());
    };
    create(&engines[0], &["--ipam-opt", "encrypted=true"]);
    let subnet = "{{(index .IPAM.Config 0).Subnet}}";
    let subnet = engines[0].run(&["network", "inspect", "--format", subnet, "web"]);
    create(&engines[1], &["--subnet", &subnet]);
    (sites, engines, subnet)
}

#[test]
fn engines_on_two_hosts_share_an_encrypted_network() {
    let plan =
        Plan::new("", Underlay::default()).host(HostKind::Heddle, 1).host(HostKind::Heddle, 1);
    let (sites, engines, subnet) = engines_of_a_cluster(&plan);
    let format = "{{.NetworkSettings.Networks.web.IPAddress}}";
    let addresses = [0, 1].map(|host| {
        let name = format!("server-{host}");
        engines[host].container(&name, "web", &[], &SEND);
        engines[host].run(&["inspect", "--format", format, &name])
    });
    assert_ne!(addresses[0], addresses[1]);
    let sum = engines[0].run(&["exec", "server-0", "sha256sum", "/bin/busybox"]);
    for (from, to) in [(0, 1), (1, 0)] {
        let script = format!("nc -w 5 {} 80 </dev/null | sha256sum", addresses[to]);
        let get = ["exec", &format!("server-{from}"), "sh", "-c", &script];
        eventually("they reach each other", PATIENCE, || {
            (engines[from].run(&get).split(' ').next() == sum.split(' ').next()).then_some(())
        });
    }
    assert_ne!(sites.show(0, "sas")["sas"], serde_json::json!([]), "what they say is encrypted");
    // With an address of its own choice, a container is there again at once.
    let last = ["--ip", &subnet.replace(".0/24", ".200")];
    engines[1].container("fixed", "web", &last, &SEND);
    engines[1].run(&["restart", "--time", "0", "fixed"]);
    let dropped = engines[0].refusal(&[
        "network",
        "create",
        "--driver",
        &engines[0].driver(),
        "--ipam-driver",
        &engines[0].driver(),
        "--ipam-opt",
        "name=web",
        "--opt",
        "encrypted",
        "other",
    ]);
    assert!(dropped.contains("--ipam-opt"), "{dropped}");
    engines[1].run(&["rm", "--force", "fixed"]);

    // What one has no use for any more stays for the other, who made it.
    engines[1].run(&["rm", "--force", "server-1"]);
    engines[1].run(&["network", "rm", "web"]);
    assert!(heddle(&sites, 1, &["network", "ls"]).contains("web"));
    engines[0].run(&["rm", "--force", "server-0"]);
    engines[0].run(&["network", "rm", "web"]);
    eventually("who made it has removed it", PATIENCE, || {
        (0..2).all(|host| !heddle(&sites, host, &["network", "ls"]).contains("web")).then_some(())
    });
}

#[test]
fn a_network_that_heddle_has_is_taken_for_what_it_is() {
    let sites = host();
    let engine = Engine::start(&sites, 0);
    let subnets = ["--subnet", "10.66.0.0/24", "--subnet", "fd00:66::/64"];
    heddle(
        &sites,
        0,
        &[&["network", "create", "both", "--driver", "overlay"][..], &subnets].concat(),
    );
    let driver = engine.driver();
    let create = ["network", "create", "--driver", &driver, "--ipam-driver", &driver];
    let create = [&create[..], &["--ipam-opt", "name=both", "web"]].concat();
    let why = engine.refusal(&[&create[..], &["--ipam-opt", "encrypted=true"]].concat());
    assert!(why.contains("`encrypted` is false, not true"), "{why}");

    // Without `--ipv6` its containers have no such address, and their names none either.
    engine.run(&[&create[..], &["--ipam-opt", "driver=overlay"], &subnets[..2]].concat());
    engine.container("server", "name=web,driver-opt=aliases=db", &["--ip", "10.66.0.67"], &SLEEP);
    let found = ["A", "AAAA"].map(|kind| {
        let dig = || Command::new("dig").args(["+short", "@10.66.0.1", "db", kind]).output();
        String::from_utf8(engine.netns("server").run(dig).unwrap().unwrap().stdout).unwrap()
    });
    assert_eq!(found, ["10.66.0.67\n", ""]);
}

/// Flags about addresses mean the same, whoever gives them out.
#[test]
fn containers_have_the_addresses_that_people_have_said() {
    let sites = host();
    let engine = Engine::start(&sites, 0);
    let driver = engine.driver();
    let flags = "--ipv6 --subnet 10.66.0.0/24 --subnet 10.67.0.0/24 --subnet fd00:66::/64 \
                 --ip-range 10.66.0.64/26 --gateway 10.66.0.65 --aux-address printer=10.66.0.66";
    let by_heddle = format!("--ipam-driver {driver} --ipam-opt name=own --ipam-opt driver=bridge");
    let keys = "--ipam-opt subnets=10.66.0.0/24,10.67.0.0/24,fd00:66::/64 --ipam-opt ip_range=10.66.0.64/26 \
                --ipam-opt gateway=10.66.0.65 --ipam-opt reserved=printer=10.66.0.66";
    let create = |more: &str| format!("network create --driver {driver} {flags} {more} web");
    for (key, own, other) in
        [("ip_range", ".64/26", ".0/25"), ("gateway", ".65", ".1"), ("reserved", ".0.66", ".0.9")]
    {
        let keys = keys.replace(own, other);
        let why = engine.refusal(&words(&create(&format!("{by_heddle} {keys}"))));
        assert!(why.contains(&format!("--ipam-opt {key}=")), "{why}");
    }
    for ipam in [String::new(), format!("{by_heddle} {keys}")] {
        engine.run(&words(&create(&ipam)));
        let fixed = "--ip 10.67.0.77 --ip6 fd00:66::77";
        engine.server("server", "web", &words(fixed));
        let device = engine.run(&["exec", "server", "ip", "addr", "show", "eth0"]);
        for own in ["10.67.0.77/24", "fd00:66::77/64"] {
            assert!(device.contains(own), "{device}");
        }
        engine.container("client", "web", &["--ip", "10.66.0.67"], &SLEEP);
        let route = engine.run(&["exec", "client", "ip", "route"]);
        assert!(route.contains("default via 10.66.0.65"), "{route}");
        serve(&engine.netns("server"), 81, 67);
        for address in ["10.67.0.77", "fd00:66::77"] {
            assert_eq!(
                greeted(&mut connect(&engine.netns("client"), (address, 81)).unwrap()).0,
                67
            );
        }
        engine.container("any", "web", &[], &SLEEP);
        let format = "{{.NetworkSettings.Networks.web.IPAddress}}";
        let given = engine.run(&["inspect", "--format", format, "any"]);
        // Either subnet may be the engine's first one.
        let is_free = matches!(
            given.parse::<Ipv4Addr>().unwrap().octets(),
            [10, 66, 0, 64 | 68..128] | [10, 67, 0, _]
        );
        assert!(is_free, "{given}");
        engine.run(&["rm", "--force", "server", "client", "any"]);
        engine.run(&["network", "rm", "web"]);
    }
}

#[test]
fn containers_on_a_parent_have_the_router_of_its_lan() {
    let sites = host();
    let lan = sites.lone_container("lan");
    sites.run(0, &format!("ip link add lan0 up type veth peer wire netns {}", lan.netns_name()));
    sites.change(&lan, "wire", |netlink, index| netlink.set_up(index));
    let router = "10.66.0.254";
    assign(&lan, "wire", &[router.parse().unwrap()]);
    serve(lan.netns(), 80, 67);
    let engine = Engine::start(&sites, 0);
    let driver = engine.driver();
    let by_heddle = format!(
        "--ipam-driver {driver} --ipam-opt name=lan --ipam-opt driver=bridge --ipam-opt parent=lan0 \
         --ipam-opt reserved=router={router}"
    );
    for options in ["--opt parent=lan0", &by_heddle] {
        let addresses = format!("--subnet 10.66.0.0/24 --gateway {router}");
        engine.run(&words(&format!("network create --driver {driver} {addresses} {options} lan")));
        engine.container("client", "lan", &[], &SLEEP);
        let route = engine.run(&["exec", "client", "ip", "route"]);
        assert!(route.contains(&format!("default via {router}")), "{route}");
        assert_eq!(greeted(&mut connect(&engine.netns("client"), (router, 80)).unwrap()).0, 67);
        let offloaded = sites.show(0, "flows")["ports"].to_string();
        assert!(offloaded.contains("lan0"), "{offloaded}");
        let other = "--opt driver=vlan --opt parent=lan0 --opt vlan=10 --opt io=af_xdp other";
        engine.run(&words(&format!("network create --driver {driver} {other}")));
        engine.run(&["rm", "--force", "client"]);
        engine.run(&["network", "rm", "lan", "other"]);
    }
}

fn words(text: &str) -> Vec<&str> {
    text.split_whitespace().collect()
}

#[test]
fn names_services_and_published_ports_are_the_same_on_all_hosts() {
    let plan =
        Plan::new("", Underlay::default()).host(HostKind::Heddle, 1).host(HostKind::Heddle, 1);
    let plan = plan.host(HostKind::Kernel, 1);
    let (sites, engines, subnet) = engines_of_a_cluster(&plan);
    let gateway = subnet.replace(".0/24", ".1");
    let addresses = [0, 1].map(|host| {
        let name = format!("server-{host}");
        let network = format!("name=web,driver-opt=aliases={name}");
        engines[host].container(&name, &network, &["--dns", &gateway], &SLEEP);
        serve(&engines[host].netns(&name), 80, host);
        let format = "{{.NetworkSettings.Networks.web.IPAddress}}";
        engines[host].run(&["inspect", "--format", format, &name]).parse::<IpAddr>().unwrap()
    });
    // Whoever answers says who it is, and whom it takes the client for.
    let greeting = |from: usize, server: &str| {
        let script = format!("nc -w 5 {server} 80 </dev/null");
        let get = ["exec", &format!("server-{from}"), "sh", "-c", &script];
        eventually("there is an answer", PATIENCE, || {
            let said = engines[from].command(&get).output().unwrap();
            said.status.success().then(|| read(&said.stdout))
        })
    };
    for (from, to) in [(0, 1), (1, 0)] {
        assert_eq!(greeting(from, &format!("server-{to}")), (to, addresses[from]));
    }

    // The second host knows of it what the first one is told.
    let [one, other] = addresses.map(|address| address.to_string());
    let words = ["service", "create", "front", "--network", "web", "--port", "8080:80"];
    heddle(&sites, 0, &[&words[..], &["--backend", &one, "--backend", &other]].concat());
    let outside = sites.topology().host(2).netns();
    for (host, own) in addresses.iter().enumerate() {
        let entry = plan.host_address(host).to_string();
        let enter = || connect(outside, (&entry, 8080));
        eventually("the port answers", PATIENCE, || enter().ok());
        let both = BTreeSet::from([0, 1]);
        let mut by_name = BTreeSet::new();
        let mut from_outside = BTreeSet::new();
        eventually("both serve", PATIENCE, || {
            let (server, client) = greeting(host, "front");
            assert!(client == *own || server == host, "{server} sees {client}");
            by_name.insert(server);
            let (server, client) = greeted(&mut enter().unwrap());
            assert_eq!(client, plan.host_address(2), "the server sees who asks");
            from_outside.insert(server);
            (by_name == both && from_outside == both).then_some(())
        });
    }
}

#[test]
fn fifty_containers_start_at_once_and_go_again() {
    const MANY: usize = 50;
    let sites = host();
    let engine = Engine::start_heard(&sites, 0);
    let subnets = ["--ipv6", "--subnet", "10.66.0.0/24", "--subnet", "fd00:66::/64"];
    let create = ["network", "create", "--driver", &engine.driver(), "web"];
    engine.run(&[&create[..], &subnets].concat());
    let names: Vec<String> = (0..MANY).map(|number| format!("app-{number}")).collect();
    let all_at_once = |command: &(dyn Fn(&str) -> String + Sync)| {
        thread::scope(|scope| {
            for name in &names {
                scope.spawn(|| engine.run(&words(&command(name))));
            }
        });
    };
    let run = "run --detach --network web --name";
    engine.calls().answered();
    all_at_once(&|name| format!("{run} {name} busybox sleep 3600"));
    let mut calls = engine.calls().answered();
    calls.sort();
    let [median, p99] = [50, 99].map(|percent| calls[calls.len() * percent / 100].took);
    // The machine's cores are the engine's meanwhile: so also without that.
    engine.container("late", "web", &[], &SLEEP);
    let alone = engine.calls().answered().into_iter().max().unwrap();
    println!(
        "figure: calls of the driver while {MANY} containers start: median {median:.1?}, p99 {p99:.1?}; for one alone at most {:.1?} ({})",
        alone.took, alone.method,
    );
    engine.run(&["rm", "--force", "late"]);
    let endpoints = || {
        let ports = sites.show(0, "ports")["ports"].as_array().unwrap().clone();
        let begins = |port: &Value, key: &str, text| port[key].as_str().unwrap().starts_with(text);
        ports.into_iter().filter(move |port| {
            begins(port, "network", "docker-") && !begins(port, "name", "_host.")
        })
    };
    let addresses: BTreeSet<String> = endpoints()
        .flat_map(|port| port["addresses"].as_array().unwrap().clone())
        .map(|a| a.to_string())
        .collect();
    assert_eq!(addresses.len(), 2 * MANY, "one of each version");
    for version in ["-4", "-6"] {
        engine.run(&["exec", "app-0", "ping", version, "-c", "1", "-w", "10", "app-49"]);
    }
    all_at_once(&|name| format!("rm --force {name}"));
    assert_eq!(endpoints().count(), 0);
}

#[test]
fn short_lived_containers_run_beside_the_engines_own_bridge() {
    let sites = host();
    let engine = Engine::start(&sites, 0);
    engine.run(&["network", "create", "--driver", &engine.driver(), "ours"]);
    engine.run(&["network", "create", "--driver", "bridge", "theirs"]);
    for network in ["ours", "theirs"].repeat(3) {
        let routes = engine.run(&["run", "--rm", "--network", network, "busybox", "ip", "route"]);
        assert!(routes.contains("default via"), "{network}: {routes}");
    }
}
