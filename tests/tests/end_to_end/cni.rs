//! Containers of runtimes that speak CNI on heddle's networks.

use std::path::Path;
use std::process::Command;
use std::{fs, thread};

use dataplane::device::netns::Netns;
use perf::lab::host::Container;
use perf::lab::overlay::{HostKind, Plan};
use perf::lab::traffic::Pair;
use perf::lab::traffic::tcp::Direction;
use perf::lab::underlay::Underlay;
use serde_json::{Value, json};
use tests::greeter::{carry, connect, greeted, serve};
use tests::{Cnitool, Containerd, DEVICE, End, Runtime, Sites};

use super::limits::assert_limited;

/// A host of heddle's with nothing on it, and one beside it.
fn hosts() -> Sites {
    Sites::start(
        Plan::new("", Underlay::default()).host(HostKind::Heddle, 1).host(HostKind::Heddle, 1),
    )
}

/// The configuration of a network, with more than that.
fn config(sites: &Sites, more: Value) -> Value {
    let mut config = json!({
        "cniVersion": "1.1.0",
        "name": "pods",
        "type": "heddle",
        "api": sites.topology().api(0),
        "subnets": ["10.66.0.0/24", "fd00:66::/64"],
    });
    more.as_object().unwrap().iter().for_each(|(key, value)| config[key] = value.clone());
    config
}

/// An address that a container was given, without its length.
fn address(result: &Value, index: usize) -> &str {
    result["ips"][index]["address"].as_str().unwrap().split('/').next().unwrap()
}

/// What a command prints in a container; its words have no spaces.
fn said(on: &Container, command: &str) -> String {
    let mut words = command.split(' ');
    let mut process = Command::new(words.next().unwrap());
    let output = on.netns().run(|| process.args(words).output()).unwrap().unwrap();
    String::from_utf8(output.stdout).unwrap().trim().to_owned()
}

fn refused(done: Result<Value, Value>, code: u64, why: &str) {
    let said = done.unwrap_err();
    let message = said["msg"].as_str().unwrap();
    assert!(said["code"] == code && message.contains(why), "{said}");
}

#[test]
fn containers_come_and_go() {
    let mut sites = hosts();
    let runtime = Runtime::new();
    let config = config(&sites, json!({}));
    let [one, other] = ["one", "other"].map(|name| sites.lone_container(name));

    // At once, so that both find that there is no network.
    let results = thread::scope(|scope| {
        let (runtime, config) = (&runtime, &config);
        let add = |on| scope.spawn(move || runtime.run("ADD", on, config).unwrap());
        [&one, &other].map(add).map(|thread| thread.join().unwrap())
    });
    let result = &results[1];
    assert_eq!(result["cniVersion"], "1.1.0");
    assert_eq!(result["interfaces"][0]["name"], DEVICE);
    assert_eq!(result["interfaces"][0]["sandbox"], other.netns().path().to_str().unwrap());
    assert_eq!(result["ips"][0]["gateway"], "10.66.0.1");
    assert_eq!(result["routes"][1], json!({ "dst": "::/0", "gw": "fd00:66::1" }));
    assert_eq!(result["dns"]["nameservers"], json!(["10.66.0.1", "fd00:66::1"]));
    serve(other.netns(), 80, 1);
    for family in [0, 1] {
        carry(one.netns(), (address(result, family), 80));
    }

    let mut known = config.clone();
    known["prevResult"] = result.clone();
    let check = |of: &Container| runtime.run("CHECK", of, &known);
    assert_eq!(check(&other), Ok(Value::Null));
    refused(runtime.run("ADD", &other, &config), 4, "CNI_IFNAME is `eth0`");
    assert_eq!(check(&other), Ok(Value::Null), "it has what it had");
    let lost = result["ips"][0]["address"].as_str().unwrap();
    sites.change(&other, DEVICE, |netlink, index| {
        netlink.remove_address(index, (address(result, 0).parse().unwrap(), 24))
    });
    refused(check(&other), 100, &format!("`eth0` has lost {lost}"));

    // What a runtime does not know any more goes, and nothing else.
    let attachment = |of: &Container| json!({ "containerID": of.netns_name(), "ifname": DEVICE });
    let mut valid = config.clone();
    valid["cni.dev/valid-attachments"] = json!([attachment(&one)]);
    assert_eq!(runtime.run("GC", &one, &valid), Ok(Value::Null));
    refused(check(&other), 100, "heddle has no endpoint `cni-hdl-");
    known["prevResult"] = results[0].clone();
    assert_eq!(runtime.run("CHECK", &one, &known), Ok(Value::Null));
    refused(runtime.run("GC", &one, &config), 7, "cni.dev/valid-attachments");

    // Whatever is gone already.
    let nowhere = Path::new("/run/netns/nowhere");
    for netns in [one.netns().path(), one.netns().path(), nowhere] {
        let done = runtime.run_at("DEL", one.netns_name(), netns, &config);
        assert_eq!(done, Ok(Value::Null));
    }
    refused(runtime.run("CHECK", &one, &known), 100, "heddle has no endpoint");
    let networks = sites.show(0, "networks");
    let left = networks["networks"].as_array().unwrap().iter().find(|one| one["name"] == "pods");
    assert_eq!(left.unwrap()["endpoints"], 0);

    assert_eq!(runtime.run("STATUS", &one, &config), Ok(Value::Null));
    sites.end(0, End::Stopped);
    refused(runtime.run("STATUS", &one, &config), 50, "is it running?");
    refused(runtime.run("ADD", &one, &config), 11, "is it running?");
}

#[test]
fn a_container_has_what_is_wanted_for_it() {
    let sites = hosts();
    let runtime = Runtime::new();
    let wishes = json!({
        "portMappings": [
            { "hostPort": 8080, "containerPort": 80, "protocol": "tcp", "hostIP": "" },
            { "HostPort": 8081, "ContainerPort": 80 },
        ],
        "ips": ["10.66.0.77/24"],
        "mac": "02:00:00:00:00:67",
        "aliases": ["front"],
        "dns": { "servers": ["10.66.0.9"], "searches": ["example.org"] },
    });
    let wanted = |wishes: &Value| config(&sites, json!({ "runtimeConfig": wishes }));
    let [front, client] = ["front", "client"].map(|name| sites.lone_container(name));
    let result = runtime.run("ADD", &front, &wanted(&wishes)).unwrap();
    assert_eq!(address(&result, 0), "10.66.0.77");
    assert_eq!(result["interfaces"][0]["mac"], "02:00:00:00:00:67");
    let dns = json!({ "nameservers": ["10.66.0.9"], "search": ["example.org"] });
    assert_eq!(result["dns"], dns);

    serve(front.netns(), 80, 67);
    let outside = sites.topology().host(1).netns();
    let entry = sites.topology().plan().host_address(0).to_string();
    for port in [8080, 8081] {
        let (member, seen) = greeted(&mut connect(outside, (&entry, port)).unwrap());
        assert_eq!((member, seen), (67, sites.topology().plan().host_address(1)));
    }
    runtime.run("ADD", &client, &wanted(&json!({}))).unwrap();
    assert_eq!(said(&client, "dig +short @10.66.0.1 front"), "10.66.0.77");

    let late = sites.lone_container("late");
    let add = |wishes: Value| runtime.run("ADD", &late, &wanted(&wishes));
    let narrow = json!({ "bandwidth": { "ingressRate": 67 } });
    refused(add(narrow.clone()), 100, "67bps");
    assert_eq!(runtime.run("DEL", &late, &wanted(&narrow)), Ok(Value::Null));
    refused(add(json!({ "ips": ["10.67.0.1"] })), 100, "10.67.0.1");
    let mut taken = wishes["portMappings"].clone();
    refused(add(json!({ "portMappings": taken })), 100, "8080");
    taken[0]["hostIP"] = "224.0.0.1".into();
    refused(add(json!({ "portMappings": taken })), 2, "224.0.0.1");
    // The first service is created before the second is refused, and must be removed again.
    let partly_taken = json!([
        { "hostPort": 8067, "containerPort": 80 },
        { "hostPort": 8080, "containerPort": 80, "hostIP": "127.0.0.1" },
    ]);
    refused(add(json!({ "portMappings": partly_taken })), 100, "8080");
    let shown = sites.command(0, &["show", "services"]).output().unwrap().stdout;
    let shown = String::from_utf8(shown).unwrap();
    assert!(shown.contains(":8080") && !shown.contains(":8067"), "{shown}");
    // Nothing is left of what was refused, and an address can be had again at once.
    assert_eq!(runtime.run("DEL", &front, &wanted(&wishes)), Ok(Value::Null));
    let result = add(wishes).unwrap();
    assert_eq!(address(&result, 0), "10.66.0.77");
}

#[test]
fn arguments_choose_the_addresses_and_dns_keys_reach_the_network() {
    let (sites, runtime) = (hosts(), Runtime::new());
    let container = sites.lone_container("one");
    let variables = [
        ("CNI_COMMAND", "ADD"),
        ("CNI_CONTAINERID", "one"),
        ("CNI_NETNS", container.netns().path().to_str().unwrap()),
        ("CNI_IFNAME", DEVICE),
        ("CNI_ARGS", "IgnoreUnknown=1;IP=10.66.0.77;MAC=02:00:00:00:00:67"),
    ];
    let more =
        json!({ "args": { "cni": { "ips": ["fd00:66::77"] } }, "dns": { "loopback": false } });
    let result = runtime.call(&variables, &config(&sites, more)).unwrap();
    let inside = said(&container, "ip address show dev eth0");
    for own in ["10.66.0.77/24", "fd00:66::77/64", "02:00:00:00:00:67"] {
        assert!(inside.contains(own), "{inside}");
    }
    assert_eq!(result["dns"], json!({ "nameservers": ["10.66.0.1", "fd00:66::1"] }));
    let shown = sites.command(0, &["network", "inspect", "pods"]).output().unwrap().stdout;
    assert_eq!(serde_json::from_slice::<Value>(&shown).unwrap()["dns"]["loopback"], false);
}

#[test]
fn ten_thousand_mappings_are_one_service_on_the_named_address() {
    let sites = hosts();
    let runtime = Runtime::new();
    let mapping =
        |port: u16| json!({ "hostPort": port, "containerPort": port, "hostIP": "127.0.0.1" });
    let mappings: Vec<_> = (10_000..20_000).rev().map(mapping).collect();
    let config = config(&sites, json!({ "runtimeConfig": { "portMappings": mappings } }));
    let server = sites.lone_container("server");
    runtime.run("ADD", &server, &config).unwrap();
    let shown = sites.command(0, &["show", "services"]).output().unwrap().stdout;
    let shown = String::from_utf8(shown).unwrap();
    assert_eq!(shown.matches("127.0.0.1:").count(), 1, "{shown}");
    assert!(shown.contains("127.0.0.1:10000-19999 host"), "{shown}");

    serve(server.netns(), 19_999, 67);
    let [host, outside] = [0, 1].map(|number| sites.topology().host(number).netns());
    assert_eq!(greeted(&mut connect(host, ("127.0.0.1", 19_999)).unwrap()).0, 67);
    let entry = sites.topology().plan().host_address(0).to_string();
    assert!(connect(outside, (&entry, 19_999)).is_err());
}

#[test]
fn other_plugins_come_before_and_after() {
    let sites = hosts();
    let runtime = Runtime::new();
    let state = tempfile::tempdir().unwrap();
    let ipam = json!({
        "type": "host-local",
        "dataDir": state.path(),
        "ranges": [[{ "subnet": "10.68.0.0/24", "rangeStart": "10.68.0.67", "gateway": "10.68.0.254" }]],
        "routes": [{ "dst": "0.0.0.0/0" }, { "dst": "10.99.0.0/16", "gw": "10.68.0.9" }],
    });
    let mut own = config(&sites, json!({ "cniVersion": "1.0.0", "ipam": ipam }));
    own.as_object_mut().unwrap().remove("subnets");
    let tuning = json!({
        "cniVersion": "1.0.0",
        "name": "pods",
        "type": "tuning",
        "sysctl": { "net.core.somaxconn": "67" },
    });
    let list = json!({ "cniVersion": "1.0.0", "name": "pods", "plugins": [own, tuning] });
    let mut tool = Cnitool::new(&runtime, list);
    let [one, other] = ["one", "other"].map(|name| sites.lone_container(name));
    let result = tool.add(&one, json!({})).unwrap();
    assert_eq!(
        (address(&result, 0), &result["ips"][0]["gateway"]),
        ("10.68.0.67", &json!("10.68.0.254"))
    );
    let routes = said(&one, "ip route");
    assert!(routes.contains("default via 10.68.0.254"), "{routes}");
    assert!(routes.contains("10.99.0.0/16 via 10.68.0.9"), "{routes}");
    assert_eq!(said(&one, "cat /proc/sys/net/core/somaxconn"), "67");
    serve(one.netns(), 80, 0);
    tool.add(&other, json!({})).unwrap();
    carry(other.netns(), ("10.68.0.67", 80));

    // Addresses go back to whom they came from.
    let given = || fs::read_dir(state.path().join("pods")).unwrap().count();
    let before = given();
    tool.del(&one).unwrap();
    assert_eq!(given(), before - 1);
    own["ipam"]["type"] = "nobody".into();
    refused(runtime.run("ADD", &one, &own), 7, "`nobody`");
}

#[test]
fn what_is_wrong_is_said() {
    let sites = hosts();
    let runtime = Runtime::new();
    let one = sites.lone_container("one");
    let version = runtime.run("VERSION", &one, &json!({ "type": "heddle", "cniVersion": "1.0.0" }));
    let supported = json!(["0.4.0", "1.0.0", "1.1.0"]);
    assert_eq!(version, Ok(json!({ "cniVersion": "1.0.0", "supportedVersions": supported })));
    let add = |more: Value| runtime.run("ADD", &one, &config(&sites, more));
    refused(add(json!({ "cniVersion": "0.2.0" })), 1, "`0.2.0`");
    refused(add(json!({ "name": 67 })), 6, "expected a string");
    refused(add(json!({ "subnet": "10.66.0.0/24" })), 2, "`subnet`, which is \"10.66.0.0/24\"");
    refused(runtime.run("SUB", &one, &config(&sites, json!({}))), 4, "`SUB`");
    let nowhere = Path::new("/run/netns/nowhere");
    let done = runtime.run_at("ADD", "one", nowhere, &config(&sites, json!({})));
    refused(done, 4, "CNI_NETNS is `/run/netns/nowhere`");
    let old = add(json!({ "cniVersion": "0.4.0" })).unwrap();
    assert_eq!((&old["ips"][0]["version"], &old["ips"][1]["version"]), (&json!("4"), &json!("6")));
    // The network is there now, and is no other one for a configuration that says so.
    let other = sites.lone_container("other");
    let isolated = config(&sites, json!({ "isolated": true }));
    refused(runtime.run("ADD", &other, &isolated), 7, "`isolated` is false, not true");
    runtime.run("ADD", &other, &config(&sites, json!({ "mtu": 1400 }))).unwrap();
}

/// What netavark says of a network called `pods`.
fn podmans_network(sites: &Sites, more: Value) -> Value {
    let mut options = json!({ "api": sites.topology().api(0), "mtu": "1400" });
    options.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    json!({
        "name": "pods",
        "id": "2f259bab93aaaaa2542ba43ef33eb990d0999ee1b9924b557b7be53c0b7a1bb9",
        "driver": "heddle",
        "subnets": [{ "subnet": "10.69.0.0/24", "gateway": "10.69.0.254" }],
        "routes": [{ "destination": "198.51.100.0/24", "gateway": "10.69.0.9" }],
        "ipv6_enabled": false,
        "internal": false,
        "dns_enabled": true,
        "ipam_options": { "driver": "host-local" },
        "options": options,
    })
}

#[test]
fn podman_has_networks_of_heddle() {
    let sites = hosts();
    let runtime = Runtime::new();
    let info = runtime.run_with(&["info"], &Value::Null).unwrap();
    assert_eq!(info["api_version"], "1.0.0");
    let refused = |arguments: &[&str], input: &Value, why: &str| {
        let said = runtime.run_with(arguments, input).unwrap_err();
        assert!(said["error"].as_str().unwrap().contains(why), "{said}");
    };
    refused(&["create"], &podmans_network(&sites, json!({ "colour": "red" })), "colour");
    let network = podmans_network(&sites, json!({}));
    let mut expected = network.clone();
    expected["ipam_options"]["driver"] = "none".into();
    expected["dns_enabled"] = false.into();
    assert_eq!(runtime.run_with(&["create"], &network), Ok(expected.clone()));
    // One that is there is shown as it is.
    let mut other = network.clone();
    other["subnets"] = Value::Null;
    assert_eq!(runtime.run_with(&["create"], &other), Ok(expected));

    let container = |name: &str, more: Value| {
        let mut container = json!({
            "container_id": format!("752947ff91f961eb3cb47ffe9315016979f3ffbec09e4d96a4fae3fb0339{name}"),
            "container_name": name,
            "port_mappings": null,
            "network": network,
            "network_options": { "interface_name": "eth0", "aliases": ["752947ff91f9"] },
        });
        more.as_object().unwrap().iter().for_each(|(key, value)| container[key] = value.clone());
        container
    };
    let wishes = json!({
        "port_mappings": [{
            "container_port": 80, "host_ip": "", "host_port": 8080, "protocol": "tcp,udp", "range": 2,
        }],
        "network_options": {
            "interface_name": "eth0",
            "static_ips": ["10.69.0.50"],
            "static_mac": "aa:bb:cc:dd:aa:00",
        },
    });
    let ports = json!({ "port_mappings": wishes["port_mappings"] });
    let [server, client] = ["server", "client"].map(|name| sites.lone_container(name));
    let path = |of: &Container| of.netns().path().to_str().unwrap().to_owned();
    let made = runtime.run_with(&["setup", &path(&server)], &container("server", wishes)).unwrap();
    let eth0 = json!({
        "mac_address": "aa:bb:cc:dd:aa:00",
        "subnets": [{ "ipnet": "10.69.0.50/24", "gateway": "10.69.0.254" }],
    });
    let expected = json!({
        "dns_server_ips": ["10.69.0.254"],
        "dns_search_domains": [],
        "interfaces": { "eth0": eth0 },
    });
    assert_eq!(made, expected);
    assert!(said(&server, "ip route get 198.51.100.1").contains("via 10.69.0.9"));
    let plain = container("client", json!({}));
    runtime.run_with(&["setup", &path(&client)], &plain).unwrap();
    serve(server.netns(), 81, 67);
    carry(client.netns(), ("10.69.0.50", 81));
    assert_eq!(said(&client, "dig +short @10.69.0.254 server"), "10.69.0.50");
    let entry = sites.topology().plan().host_address(0).to_string();
    let outside = sites.topology().host(1).netns();
    assert_eq!(greeted(&mut connect(outside, (&entry, 8081)).unwrap()).0, 67);

    for _ in 0..2 {
        let done = runtime.run_with(&["teardown", &path(&client)], &plain);
        assert_eq!(done, Ok(Value::Null));
    }
    assert!(!said(&client, "ip link").contains("eth0"));
    refused(&["setup", "/run/netns/nowhere"], &plain, "/run/netns/nowhere");

    // After the host's last start, nobody takes leave of a container that ran before.
    refused(&["setup", &path(&client)], &container("client", ports.clone()), "8080");
    Netns::remove(server.netns_name()).unwrap();
    runtime.run_with(&["setup", &path(&client)], &container("client", ports)).unwrap();
    let mut internal = network.clone();
    internal["internal"] = true.into();
    refused(&["create"], &internal, "`internal` is false, not true");
    let late = container("late", json!({ "network": internal }));
    refused(&["setup", "/run/netns/nowhere"], &late, "`internal` is false, not true");
    refused(&["create"], &podmans_network(&sites, json!({ "mtu": "1300" })), "1400, not 1300");
}

/// Attaches a new container to a Podman network. Returns it with the plug-in's warnings.
fn podman_container(sites: &Sites, network: &Value) -> (Container, String) {
    let name = network["name"].as_str().unwrap();
    let container = sites.lone_container(name);
    let request = json!({
        "container_id": name,
        "container_name": name,
        "network": network,
        "network_options": { "interface_name": "eth0" },
    });
    let netns = container.netns().path().to_str().unwrap();
    let (_, warnings) = Runtime::new().run_with_warnings(&["setup", netns], &request);
    (container, warnings)
}

#[test]
fn podmans_ipv6_flag_generates_a_subnet_or_a_warning() {
    let (sites, runtime) = (hosts(), Runtime::new());
    for (name, subnet, options, has_ipv6) in [
        ("bare", None, json!({}), true),
        ("dual", Some("10.69.0.0/24"), json!({}), true),
        ("small", Some("10.70.0.0/24"), json!({ "mtu": "1200" }), false),
        ("existing", None, json!({ "name": "small", "mtu": "1200" }), false),
        ("overlay", Some("10.71.0.0/24"), json!({ "driver": "overlay", "vni": "67" }), false),
    ] {
        let mut network = podmans_network(&sites, options);
        (network["name"], network["ipv6_enabled"]) = (name.into(), true.into());
        network["subnets"] = subnet.iter().map(|subnet| json!({ "subnet": subnet })).collect();
        let (created, warnings) = runtime.run_with_warnings(&["create"], &network);
        assert_eq!(created["ipv6_enabled"], has_ipv6, "{name}");
        assert_eq!(warnings.contains("ignoring --ipv6"), !has_ipv6, "{name}: {warnings}");
        let (container, _) = podman_container(&sites, &created);
        let addresses = said(&container, "ip address show eth0");
        assert_eq!(addresses.contains("inet6 fd"), has_ipv6, "{name}: {addresses}");
        assert!(subnet.is_none() || addresses.contains("inet 10."), "{name}: {addresses}");
    }
}

#[test]
fn podmans_unsupported_routes_cause_warnings() {
    let sites = hosts();
    let mut network = podmans_network(&sites, json!({}));
    network["routes"] = json!([
        { "destination": "198.51.100.0/24", "gateway": "10.69.0.9", "metric": 67 },
        { "destination": "198.51.100.0/24", "gateway": "10.69.0.8", "metric": 257 },
        { "destination": "0.0.0.0/0", "gateway": "10.69.0.7", "metric": 2000 },
        { "destination": "203.0.113.0/25", "gateway": "192.0.2.1" },
        { "destination": "203.0.113.128/25" },
    ]);
    let created = Runtime::new().run_with(&["create"], &network).unwrap();
    let (container, warnings) = podman_container(&sites, &created);
    assert_eq!(warnings.matches("the route to").count(), 5, "{warnings}");
    assert!(said(&container, "ip route get 198.51.100.1").contains("via 10.69.0.9"));
    assert!(said(&container, "ip route get 203.0.113.129").contains("via 10.69.0.254"));
}

#[test]
fn containerd_has_networks_of_heddle() {
    let sites = hosts();
    let mut own = config(&sites, json!({}));
    own.as_object_mut().unwrap().remove("cniVersion");
    let tuning = json!({ "type": "tuning", "sysctl": { "net.core.somaxconn": "67" } });
    let list = json!({ "cniVersion": "1.0.0", "name": "pods", "plugins": [own, tuning] });
    let containerd = Containerd::start(&sites, &list);
    containerd.run(&["--detach"], "server", "httpd -f -p 80 -h /bin");
    let shown = sites.show(0, "ports");
    let is_pod = |port: &&Value| port["network"] == "pods" && port["name"] != "_host.pods";
    let server = shown["ports"].as_array().unwrap().iter().find(is_pod);
    let address = server.unwrap()["addresses"][0].as_str().unwrap().split('/').next().unwrap();
    let script = format!(
        "cat /proc/sys/net/core/somaxconn; wget -q -O - http://{address}/busybox | sha256sum; sha256sum /bin/busybox"
    );
    let said = containerd.run(&["--rm"], "client", &script);
    let words: Vec<_> = said.split_whitespace().collect();
    assert!(words[0] == "67" && words[1] == words[3], "{said}");
}

#[test]
fn a_container_has_the_bandwidth_that_is_wanted_for_it() {
    let sites = hosts();
    let runtime = Runtime::new();
    // In bits, as runtimes say it.
    let bandwidth =
        json!({ "egressRate": 40_000_000, "egressBurst": 800_000, "ingressRate": 80_000_000 });
    let config = config(&sites, json!({ "runtimeConfig": { "bandwidth": bandwidth } }));
    let [limited, other] = ["limited", "other"].map(|name| sites.lone_container(name));
    runtime.run("ADD", &limited, &config).unwrap();
    let free = self::config(&sites, json!({}));
    let result = runtime.run("ADD", &other, &free).unwrap();
    let pair = Pair {
        client: limited.netns(),
        server: other.netns(),
        address: address(&result, 0).parse().unwrap(),
    };
    for (direction, limit) in [(Direction::ClientSends, 40), (Direction::ServerSends, 80)] {
        assert_limited(&pair, direction, limit);
    }
    // The transfers only show that the limits are not too high.
    let ports = sites.show(0, "ports");
    let rates = ports["ports"].as_array().unwrap().iter().filter_map(|port| {
        let inspect = ["endpoint", "inspect", port["name"].as_str()?];
        let shown = sites.command(0, &inspect).output().unwrap().stdout;
        let endpoint: Value = serde_json::from_slice(&shown).ok()?;
        let rate = |way| endpoint["limits"][way]["rate"][0].as_str().map(str::to_owned);
        Some(format!("{} {}", rate("egress")?, rate("ingress")?))
    });
    assert_eq!(rates.collect::<Vec<_>>(), ["40Mbps 80Mbps"]);
}
