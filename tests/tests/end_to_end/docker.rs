//! Docker Engine's containers on heddle's networks, through plain `docker` commands.

use perf::lab::overlay::Plan;
use tests::prelude::*;

use super::cluster::{start_cluster, without_objects};
use super::swarm::check_downloads;

/// Downloads a file in `client` from the container named `server`, and compares the checksums.
fn check_download(engine: &Engine, client: &str, server: &str) {
    let script = format!("wget -q -O - http://{server}/busybox | sha256sum");
    let expected_sum = engine.run(&["exec", server, "sha256sum", "/bin/busybox"]);
    let sum = engine.run(&["exec", client, "sh", "-c", &script]);
    assert_eq!(sum.split(' ').next(), expected_sum.split(' ').next(), "{client} from {server}");
}

fn start_with_engine() -> (Testbed<Overlay>, Engine) {
    let testbed = Testbed::start(overlay_hosts(&[1]));
    let engine = Engine::start(&testbed, 0);
    (testbed, engine)
}

const FILE_SERVER: [&str; 7] = ["nc", "-ll", "-p", "80", "-e", "cat", "/bin/busybox"];
const SLEEP: [&str; 2] = ["sleep", "3600"];

test_cases! {
    container_lifecycle_works_with_taps: check_lifecycle("tap"),
    container_lifecycle_works_with_veths: check_lifecycle("veth"),
}

/// Tests a network with this device kind, from its creation through restarts to its removal.
fn check_lifecycle(port: &str) {
    let (mut testbed, mut engine) = start_with_engine();
    let options = "--subnet 10.66.0.0/24 --gateway 10.66.0.254 --opt mtu=1400";
    engine.create_network(&format!("{options} --opt port={port} web"));
    let error =
        engine.error_of(&format!("network create -d {} -o colour=red bad", engine.driver_name()));
    assert_contains(&error, "heddle has no option `colour`");
    engine.run_container("client", "web", &[], &SLEEP);
    engine.run_server("server", "web", &["--ip", "10.66.0.77"]);
    check_download(&engine, "client", "server");
    let mut ports = testbed.on(0).ports();
    ports.retain(|row| row.name.starts_with("docker-"));
    assert_eq!(ports.len(), 2);
    assert!(ports.iter().all(|row| row.io.is_some() == (port == "veth")), "{ports:?}");
    assert_contains_all(&engine.run("exec client ip addr show eth0"), &["mtu 1400", "10.66.0."]);
    assert_contains(&engine.run("exec client ip route"), "default via 10.66.0.254");

    // A released address can be reused at once.
    engine.run("restart --time 0 server");
    engine.wait_for_http("server");
    check_download(&engine, "client", "server");
    engine.run("network disconnect web server");
    engine.run("network connect --ip 10.66.0.77 web server");
    check_download(&engine, "client", "server");

    engine.create_network("--internal --subnet 10.67.0.0/24 inside");
    engine.run("network connect inside client");
    engine.run("network connect inside server");
    let routes = engine.run("exec client ip route");
    assert!(routes.contains("10.67.0.0/24") && !routes.contains("via 10.67."), "{routes}");
    engine.run("network disconnect inside client");
    engine.run("network disconnect inside server");
    engine.run("network rm inside");

    // An upgrade keeps the devices, although the engine has moved them into containers.
    assert_eq!(testbed.upgrade(0)["anew"], json!([]));
    check_download(&engine, "client", "server");

    // Containers stay connected across a restart of heddle, the plugin or the engine.
    testbed.restart(0, Exit::Killed);
    check_download(&engine, "client", "server");
    engine.kill_plugin();
    engine.stop();
    engine.launch_plugin(&testbed);
    engine.launch_dockerd(&testbed);
    check_download(&engine, "client", "server");
    // Restarts heddle and the engine together, in both orders.
    engine.stop();
    engine.kill_plugin();
    testbed.restart(0, Exit::Killed);
    engine.launch_plugin(&testbed);
    engine.launch_dockerd(&testbed);
    check_download(&engine, "client", "server");
    testbed.stop(0, Exit::Stopped);
    engine.stop();
    engine.launch_dockerd(&testbed);
    testbed.launch(0);
    check_download(&engine, "client", "server");
    engine.run_container("late", "web", &[], &SLEEP);
    check_download(&engine, "late", "server");

    engine.run("rm --force client server late");
    engine.run("network rm web");
    wait_until("the network's objects are removed", || {
        let has_docker_row =
            |topic| testbed.on(0).show(topic)[topic].to_string().contains("docker-");
        !has_docker_row("ports") && !has_docker_row("networks")
    });
}

/// An ordinary Compose file. `DRIVER` is replaced by the driver's name on this host.
const COMPOSE_FILE: &str = r#"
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
fn compose_files_work_unmodified() {
    let (testbed, engine) = start_with_engine();
    let file = testbed.directory().join("compose.yaml");
    fs::write(&file, COMPOSE_FILE.replace("DRIVER", &engine.driver_name())).unwrap();
    let compose = |words: &str| {
        stdout_of(engine.compose_command().arg("--file").arg(&file).args(words.to_args()))
    };
    compose("--project-name demo up --detach");
    engine.wait_for_http("server");
    check_download(&engine, "client", "server");
    let address = engine.run("exec client ip addr show eth0");
    assert_contains_all(&address, &["10.66.0.50/24", "mtu 1400", "02:00:00:00:00:67"]);
    compose("--project-name demo down --timeout 0");
    let networks = testbed.on(0).show("networks")["networks"].to_string();
    assert!(!networks.contains("docker-"), "{networks}");
}

#[test]
fn a_published_port_forwards_to_its_container() {
    // The daemon serves the plugin socket itself.
    let socket_setting = "docker = \"/run/docker/plugins/heddle-test-0.sock\"\n";
    let testbed = Testbed::start(overlay_hosts(&[1]).with_kernel_host(1).with_host(socket_setting));
    let mut engine = Engine::start(&testbed, 0);
    engine.create_network("web");
    let ports = ["--publish", "8080:80", "--publish", "8081-8089:80", "--publish", "8053:53/udp"];
    engine.run_server("server", "web", &ports);
    let outside = testbed.host(1).netns();
    serve(&engine.netns("server"), 53, 67);

    let download_via = |port: u16| {
        let url = format!("http://{}:{port}/busybox", testbed.host_address(0));
        let output = outside.output(Command::new("curl").args(["-sS", "--max-time", "10", &url]));
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        assert_eq!(output.stdout, fs::read("/bin/busybox").unwrap());
    };
    [8080, 8081].into_iter().for_each(download_via);
    assert_eq!(udp_banner(outside, (testbed.host_address(0), 8053)), (67, testbed.host_address(1)));
    let error = engine.error_of("run --detach --network web --publish 8080:80 busybox sleep 3600");
    assert_contains(&error, "8080");
    engine.stop();
    engine.launch_dockerd(&testbed);
    download_via(8080);
    engine.run("rm --force server");
    engine.run_server("next", "web", &ports);
    [8080, 8081].into_iter().for_each(download_via);
}

/// Starts a cluster of two hosts with an engine each and a shared encrypted network. Also returns
/// the network's subnet.
fn cluster_with_engines(plan: Plan) -> (Testbed<Overlay>, [Engine; 2], String) {
    let testbed = start_cluster(plan, without_objects);
    let engines = [0, 1].map(|host| Engine::start(&testbed, host));
    let create_web = |engine: &Engine, options: &str| {
        let ipam = format!("--ipam-driver {} --ipam-opt name=web", engine.driver_name());
        engine.create_network(&format!("{ipam} {options} web"));
    };
    create_web(&engines[0], "--ipam-opt encrypted=true");
    let template = "{{(index .IPAM.Config 0).Subnet}}";
    let subnet = engines[0].run(&["network", "inspect", "--format", template, "web"]);
    create_web(&engines[1], &format!("--subnet {subnet}"));
    (testbed, engines, subnet)
}

#[test]
fn engines_on_two_hosts_share_an_encrypted_network() {
    let (testbed, engines, subnet) = cluster_with_engines(overlay_hosts(&[1, 1]));
    let servers = [0, 1].map(|host| {
        let name = format!("server-{host}");
        engines[host].run_container(&name, "web", &[], &FILE_SERVER);
        (name.clone(), engines[host].address_of(&name))
    });
    assert_ne!(servers[0].1, servers[1].1);
    assert!(testbed.on(0).show("flows")["ports"].get(0).is_some(), "containers get veths");
    check_downloads(&engines, &servers);
    assert_ne!(testbed.on(0).show("sas")["sas"], json!([]), "the hosts have SAs");
    // A container with a static address can restart at once.
    let static_ip = ["--ip", &subnet.replace(".0/24", ".200")];
    engines[1].run_container("fixed", "web", &static_ip, &FILE_SERVER);
    engines[1].run("restart --time 0 fixed");
    let error = engines[0].error_of(&format!(
        "network create --driver {0} --ipam-driver {0} --ipam-opt name=web --opt encrypted other",
        engines[0].driver_name()
    ));
    assert_contains(&error, "--ipam-opt");
    engines[1].run("rm --force fixed");

    // When the second host removes its Docker network, the cluster's network remains, because the
    // first host created it.
    engines[1].run("rm --force server-1");
    engines[1].run("network rm web");
    assert!(testbed.on(1).run("network ls").contains("web"));
    engines[0].run("rm --force server-0");
    engines[0].run("network rm web");
    wait_until("the network is removed from the cluster", || {
        (0..2).all(|host| !testbed.on(host).run("network ls").contains("web"))
    });
}

#[test]
fn docker_adopts_an_existing_network_only_with_matching_options() {
    let (testbed, engine) = start_with_engine();
    testbed
        .on(0)
        .run("network create both --driver overlay --subnet 10.66.0.0/24 --subnet fd00:66::/64");
    let driver = engine.driver_name();
    let create =
        format!("network create -d {driver} --ipam-driver {driver} --ipam-opt name=both web");
    let error = engine.error_of(&format!("{create} --ipam-opt encrypted=true"));
    assert_contains(&error, "`encrypted` is false, not true");

    // Without `--ipv6`, containers get no IPv6 address and no AAAA record.
    engine.run(&format!("{create} --ipam-opt driver=overlay --subnet 10.66.0.0/24"));
    let aliased_network = "name=web,driver-opt=aliases=db";
    engine.run_container("server", aliased_network, &["--ip", "10.66.0.67"], &SLEEP);
    let records = ["A", "AAAA"]
        .map(|kind| engine.netns("server").exec(&format!("dig +short @10.66.0.1 db {kind}")));
    assert_eq!(records, ["10.66.0.67\n", ""]);
}

/// Docker's address flags have the same effect with Docker's IPAM and with heddle's.
#[test]
fn subnet_ip_range_and_gateway_flags_work_with_both_ipam_drivers() {
    let (_bed, engine) = start_with_engine();
    let driver = engine.driver_name();
    let flags = "--ipv6 --subnet 10.66.0.0/24 --subnet 10.67.0.0/24 --subnet fd00:66::/64 \
                 --ip-range 10.66.0.64/26 --gateway 10.66.0.65 --aux-address printer=10.66.0.66";
    let heddle_ipam =
        format!("--ipam-driver {driver} --ipam-opt name=own --ipam-opt driver=bridge");
    let ipam_options = "--ipam-opt subnets=10.66.0.0/24,10.67.0.0/24,fd00:66::/64 --ipam-opt ip_range=10.66.0.64/26 \
                --ipam-opt gateway=10.66.0.65 --ipam-opt reserved=printer=10.66.0.66";
    let create = |extra: &str| format!("network create --driver {driver} {flags} {extra} web");
    let mismatches =
        [("ip_range", ".64/26", ".0/25"), ("gateway", ".65", ".1"), ("reserved", ".0.66", ".0.9")];
    for (key, value, new_value) in mismatches {
        let ipam_options = ipam_options.replace(value, new_value);
        let error = engine.error_of(&create(&format!("{heddle_ipam} {ipam_options}")));
        assert!(error.contains(&format!("--ipam-opt {key}=")), "{error}");
    }
    for ipam in [String::new(), format!("{heddle_ipam} {ipam_options}")] {
        engine.run(&create(&ipam));
        engine.run_server("server", "web", &"--ip 10.67.0.77 --ip6 fd00:66::77".to_args());
        let ip_output = engine.run("exec server ip addr show eth0");
        assert_contains_all(&ip_output, &["10.67.0.77/24", "fd00:66::77/64"]);
        engine.run_container("client", "web", &["--ip", "10.66.0.67"], &SLEEP);
        assert_contains(&engine.run("exec client ip route"), "default via 10.66.0.65");
        serve(&engine.netns("server"), 81, 67);
        for address in ["10.67.0.77", "fd00:66::77"] {
            assert_eq!(tcp_banner(&engine.netns("client"), (address, 81)).0, 67);
        }
        engine.run_container("any", "web", &[], &SLEEP);
        let assigned_ip = engine.address_of("any");
        // The engine may allocate from either subnet first.
        let octets = assigned_ip.parse::<Ipv4Addr>().unwrap().octets();
        assert!(matches!(octets, [10, 66, 0, 64 | 68..128] | [10, 67, 0, _]), "{assigned_ip}");
        engine.run("rm --force server client any");
        engine.run("network rm web");
    }
}

#[test]
fn containers_on_a_parent_use_the_lan_router_as_gateway() {
    let testbed = Testbed::start(overlay_hosts(&[1]));
    let lan = testbed.add_namespace("lan");
    testbed
        .host(0)
        .exec(&format!("ip link add lan0 up type veth peer wire netns {}", lan.netns_name()));
    lan.change_link("wire", |netlink, index| netlink.set_up(index));
    let router = "10.66.0.254";
    add_addresses(&lan, "wire", &[router.parse().unwrap()]);
    serve(lan.netns(), 80, 67);
    let engine = Engine::start(&testbed, 0);
    let driver = engine.driver_name();
    let heddle_ipam = format!(
        "--ipam-driver {driver} --ipam-opt name=lan --ipam-opt driver=bridge --ipam-opt parent=lan0 \
         --ipam-opt reserved=router={router}"
    );
    for options in ["--opt parent=lan0", &heddle_ipam] {
        engine.create_network(&format!("--subnet 10.66.0.0/24 --gateway {router} {options} lan"));
        engine.run_container("client", "lan", &[], &SLEEP);
        assert_contains(&engine.run("exec client ip route"), &format!("default via {router}"));
        assert_eq!(tcp_banner(&engine.netns("client"), (router, 80)).0, 67);
        assert_contains(&testbed.on(0).show("flows")["ports"].to_string(), "lan0");
        engine.create_network("-o driver=vlan -o parent=lan0 -o vlan=10 -o io=af_xdp other");
        engine.run("rm --force client");
        engine.run("network rm lan other");
    }
}

#[test]
fn names_services_and_published_ports_are_the_same_on_all_hosts() {
    let (testbed, engines, subnet) =
        cluster_with_engines(overlay_hosts(&[1, 1]).with_kernel_host(1));
    let gateway = subnet.replace(".0/24", ".1");
    let addresses = [0, 1].map(|host| {
        let name = format!("server-{host}");
        engines[host].run_container(&name, "web", &["--dns", &gateway], &SLEEP);
        serve(&engines[host].netns(&name), 80, host);
        engines[host].address_of(&name).parse::<IpAddr>().unwrap()
    });
    // The server's first line identifies the server, and the client address that it sees.
    let get_greeting = |from: usize, server: &str| {
        let script = format!("nc -w 5 {server} 80 </dev/null");
        let arguments = ["exec", &format!("server-{from}"), "sh", "-c", &script];
        let reply = eventually("the server responds", || engines[from].try_run(&arguments).ok());
        parse_banner(reply.as_bytes())
    };
    for (from, to) in [(0, 1), (1, 0)] {
        assert_eq!(get_greeting(from, &format!("server-{to}")), (to, addresses[from]));
    }

    // The service is created on the first host and replicated to the second.
    let backends = format!("--backend {} --backend server-1", addresses[0]);
    testbed.on(0).run(&format!("service create front --network web --port 8080:80 {backends}"));
    let outside = testbed.host(2).netns();
    for (host, own_ip) in addresses.iter().enumerate() {
        let ingress_addr = (testbed.host_address(host), 8080);
        wait_for_server(outside, ingress_addr);
        let all_backends = BTreeSet::from([0, 1]);
        let (mut by_name, mut from_outside) = (BTreeSet::new(), BTreeSet::new());
        wait_until("both backends serve", || {
            let (server, client) = get_greeting(host, "front");
            assert!(client == *own_ip || server == host, "{server} sees {client}");
            by_name.insert(server);
            let (server, client) = tcp_banner(outside, ingress_addr);
            assert_eq!(client, testbed.host_address(2), "the server sees the client's address");
            from_outside.insert(server);
            by_name == all_backends && from_outside == all_backends
        });
    }
}

#[test]
fn fifty_containers_are_started_and_removed_concurrently() {
    const CONTAINERS: usize = 50;
    let testbed = Testbed::start(overlay_hosts(&[1]));
    let engine = Engine::start_with_proxy(&testbed, 0);
    engine.create_network("--ipv6 --subnet 10.66.0.0/24 --subnet fd00:66::/64 web");
    let names: Vec<String> = (0..CONTAINERS).map(|number| format!("app-{number}")).collect();
    let run_prefix = "run --detach --network web --name";
    engine.proxy().take_completed();
    concurrently(&names, |name| engine.run(&format!("{run_prefix} {name} busybox sleep 3600")));
    let mut calls = engine.proxy().take_completed();
    calls.sort();
    let [median, p99] = [50, 99].map(|percent| calls[calls.len() * percent / 100].duration);
    // The concurrent starts saturated all cores, so the plugin call latency of a single container
    // start is measured too.
    engine.run_container("late", "web", &[], &SLEEP);
    let slowest_call = engine.proxy().take_completed().into_iter().max().unwrap();
    println!(
        "figure: calls of the driver while {CONTAINERS} containers start: median {median:.1?}, p99 {p99:.1?}; for one alone at most {:.1?} ({})",
        slowest_call.duration, slowest_call.method,
    );
    engine.run("rm --force late");
    let list_endpoints = || {
        let ports = testbed.on(0).ports().into_iter();
        ports.filter(|port| port.network.starts_with("docker-") && !port.name.starts_with("_host."))
    };
    let addresses: BTreeSet<String> = list_endpoints().flat_map(|port| port.addresses).collect();
    assert_eq!(addresses.len(), 2 * CONTAINERS, "one address per container and IP version");
    for version in ["-4", "-6"] {
        engine.run(&["exec", "app-0", "ping", version, "-c", "1", "-w", "10", "app-49"]);
    }
    concurrently(&names, |name| engine.run(&format!("rm --force {name}")));
    assert_eq!(list_endpoints().count(), 0);
}

#[test]
fn short_lived_containers_get_default_routes_on_coexisting_heddle_and_bridge_networks() {
    let (_bed, engine) = start_with_engine();
    engine.create_network("ours");
    engine.run("network create --driver bridge theirs");
    for network in ["ours", "theirs"].repeat(3) {
        let routes = engine.run(&["run", "--rm", "--network", network, "busybox", "ip", "route"]);
        assert!(routes.contains("default via"), "{network}: {routes}");
    }
}
