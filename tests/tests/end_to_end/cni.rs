//! heddle as a CNI and netavark plugin.

use std::fmt::Debug;

use tests::prelude::*;

use super::limits::assert_limited;

const MISSING_NETNS: &str = "/run/netns/nowhere";

fn cni_config(testbed: &Testbed<Overlay>, extra_keys: Value) -> Value {
    let config = json!({
        "cniVersion": "1.1.0",
        "name": "pods",
        "type": "heddle",
        "api": testbed.api(0),
        "subnets": ["10.66.0.0/24", "fd00:66::/64"],
    });
    merge_json(config, extra_keys)
}

/// Merges `extra_keys` into a JSON object, overwriting existing keys.
pub(super) fn merge_json(mut object: Value, extra_keys: Value) -> Value {
    object.as_object_mut().unwrap().extend(extra_keys.as_object().unwrap().clone());
    object
}

/// A configuration list in which the `tuning` plugin follows `plugin`, and sets `somaxconn` to 67.
fn chain_with_tuning(plugin: &Value) -> Value {
    let tuning = json!({ "type": "tuning", "sysctl": { "net.core.somaxconn": "67" } });
    json!({ "cniVersion": "1.0.0", "name": "pods", "plugins": [plugin, tuning] })
}

fn start() -> (Testbed<Overlay>, Runtime) {
    (Testbed::start(overlay_hosts(&[1, 1])), Runtime::create())
}

/// An address of an ADD result, without its prefix length.
fn result_address(result: &Value, index: usize) -> &str {
    result["ips"][index]["address"].as_str().unwrap().split('/').next().unwrap()
}

/// Asserts an error result (section 5 of the specification) with this code, whose message contains
/// all of `words`.
#[track_caller]
pub(super) fn assert_error<T: Debug>(result: Result<T, Value>, code: u64, words: &[&str]) {
    let error = result.unwrap_err();
    assert!(error["code"] == code && error["cniVersion"].is_string(), "{error}, not {code}");
    assert_contains_all(error["msg"].as_str().unwrap(), words);
}

#[test]
fn rules_that_would_not_be_enforced_are_refused() {
    let (testbed, runtime) = start();
    let [first, second] = ["first", "second"].map(|name| testbed.add_namespace(name));
    runtime.run("ADD", &first, &cni_config(&testbed, json!({}))).unwrap();
    let misspelt = json!({ "args": { "heddle": { "acls": "deny any" } } });
    for (keys, code, advice) in [
        (json!({ "acl": ["deny any"] }), 7, "heddle network update pods"),
        (json!({ "acl": [] }), 7, "heddle network update pods"),
        (json!({ "dns_filter": true }), 7, "`dns_filter`"),
        (json!({ "isGateway": true, "heddle.acl": "deny any" }), 2, "write `acl`"),
        (misspelt.clone(), 2, "write `args.heddle.acl`"),
    ] {
        assert_error(runtime.run("ADD", &second, &cni_config(&testbed, keys)), code, &[advice]);
    }
    let mut variables = Runtime::cni_variables("ADD", "second", second.path(), DEVICE);
    variables.push(("CNI_ARGS", "K8S_POD_NAME=a;HEDDLE_ACL=allow tcp;deny any"));
    assert_error(runtime.call(&variables, &cni_config(&testbed, json!({}))), 4, &["line breaks"]);

    testbed.on(0).update("networks", "pods", &json!({ "acl": "deny any" })).unwrap();
    let ruled = cni_config(&testbed, json!({ "acl": ["deny any"] }));
    runtime.run("ADD", &second, &ruled).unwrap();
    runtime.run("DEL", &first, &cni_config(&testbed, misspelt)).unwrap();
    assert!(first.netlink(|netlink| netlink.link(DEVICE)).unwrap().is_none());
}

#[test]
fn the_runtimes_arguments_carry_access_rules() {
    let (testbed, runtime) = start();
    let [client, job, server] = ["client", "job", "server"].map(|name| testbed.add_namespace(name));
    let with_acl = |acl| cni_config(&testbed, json!({ "args": { "heddle": { "acl": acl } } }));
    let error = runtime.run("ADD", &server, &with_acl("allow tcp form any")).unwrap_err();
    assert_contains(&error.to_string(), "`form`");
    let result =
        runtime.run("ADD", &server, &with_acl("allow tcp from @private port 80-81")).unwrap();
    // Nomad has each key once, and no semicolon in a value.
    for (name, namespace, arguments) in [
        ("client", &client, "HEDDLE_ACL=deny tcp to any port 81;HEDDLE_ACL=allow any"),
        (
            "job",
            &job,
            "IgnoreUnknown=true;HEDDLE_ACL=deny tcp to any port 81\nallow any\n;NOMAD_JOB_ID=a",
        ),
    ] {
        let mut variables = Runtime::cni_variables("ADD", name, namespace.path(), DEVICE);
        variables.push(("CNI_ARGS", arguments));
        runtime.call(&variables, &cni_config(&testbed, json!({}))).unwrap();
    }
    let address = ip(result_address(&result, 0));
    for port in 80..=82 {
        serve(&server, port, 0);
    }
    for client in [&client, &job] {
        open(client, (address, 80));
        for port in [81, 82] {
            assert!(!client.can_connect((address, port), Duration::from_millis(300)), "{port}");
        }
    }
}

#[test]
fn add_check_and_del_manage_the_endpoints_of_containers() {
    let (mut testbed, runtime) = start();
    let config = cni_config(&testbed, json!({}));
    let [pod_a, pod_b] = ["one", "other"].map(|name| testbed.add_namespace(name));

    // Both ADDs run concurrently, so both find that the network does not exist yet.
    let results = concurrently([&pod_a, &pod_b], |pod| runtime.run("ADD", pod, &config).unwrap());
    let result = &results[1];
    assert_eq!(result["cniVersion"], "1.1.0");
    assert_eq!(result["interfaces"][2]["name"], DEVICE);
    assert_eq!(result["interfaces"][2]["sandbox"], pod_b.path());
    assert_eq!(result["ips"][0]["gateway"], "10.66.0.1");
    assert_eq!(result["routes"][1], json!({ "dst": "::/0", "gw": "fd00:66::1" }));
    assert_eq!(result["dns"]["nameservers"], json!(["10.66.0.1", "fd00:66::1"]));
    serve(pod_b.netns(), 80, 1);
    for family in [0, 1] {
        bulk_echo(pod_a.netns(), (result_address(result, family), 80));
    }

    let check_config = merge_json(config.clone(), json!({ "prevResult": result }));
    let check = |container: &Container| runtime.run("CHECK", container, &check_config);
    assert_eq!(check(&pod_b), Ok(Value::Null));
    assert_error(runtime.run("ADD", &pod_b, &config), 4, &["CNI_IFNAME is `eth0`"]);
    assert_eq!(check(&pod_b), Ok(Value::Null), "the failed ADD has changed nothing");
    let lost_address = result["ips"][0]["address"].as_str().unwrap();
    pod_b.exec(&format!("ip address del {lost_address} dev {DEVICE}"));
    assert_error(check(&pod_b), 100, &[&format!("`eth0` has lost {lost_address}")]);

    assert_eq!(runtime.run("DEL", &pod_b, &config), Ok(Value::Null));
    // DEL succeeds even if the endpoint or the namespace is already gone.
    for netns in [pod_a.path(), pod_a.path(), MISSING_NETNS] {
        let variables = Runtime::cni_variables("DEL", pod_a.netns_name(), netns, DEVICE);
        assert_eq!(runtime.call(&variables, &config), Ok(Value::Null));
    }
    assert_error(check(&pod_a), 100, &["heddle has no endpoint `cni-hdl-"]);
    assert_eq!(testbed.on(0).row("networks", "name", "pods").unwrap()["endpoints"], 0);

    testbed.stop(0, Exit::Stopped);
    assert_error(runtime.run("ADD", &pod_a, &config), 11, &["is it running?"]);
}

#[test]
fn runtime_config_sets_ports_addresses_aliases_and_dns() {
    let (testbed, runtime) = start();
    let runtime_config = json!({
        "portMappings": [
            { "hostPort": 8080, "containerPort": 80, "protocol": "tcp", "hostIP": "" },
            { "HostPort": 8081, "ContainerPort": 80 },
        ],
        "ips": ["10.66.0.77/24"],
        "mac": "02:00:00:00:00:67",
        "aliases": ["front"],
        "dns": { "servers": ["10.66.0.9"], "searches": ["example.org"] },
    });
    let with_runtime_config =
        |runtime_config: &Value| cni_config(&testbed, json!({ "runtimeConfig": runtime_config }));
    let [front, client] = ["front", "client"].map(|name| testbed.add_namespace(name));
    let result = runtime.run("ADD", &front, &with_runtime_config(&runtime_config)).unwrap();
    assert_eq!(result_address(&result, 0), "10.66.0.77");
    assert_eq!(result["interfaces"][2]["mac"], "02:00:00:00:00:67");
    let dns = json!({ "nameservers": ["10.66.0.9"], "search": ["example.org"] });
    assert_eq!(result["dns"], dns);

    serve(front.netns(), 80, 67);
    for port in [8080, 8081] {
        let greeting = tcp_banner(testbed.host(1), (testbed.host_address(0), port));
        assert_eq!(greeting, (67, testbed.host_address(1)));
    }
    runtime.run("ADD", &client, &with_runtime_config(&json!({}))).unwrap();
    assert_eq!(client.exec("dig +short @10.66.0.1 front"), "10.66.0.77\n");

    let late_pod = testbed.add_namespace("late");
    let cni_add = |runtime_config: Value| {
        runtime.run("ADD", &late_pod, &with_runtime_config(&runtime_config))
    };
    let low_rate = json!({ "bandwidth": { "ingressRate": 67 } });
    assert_error(cni_add(low_rate.clone()), 100, &["67bps"]);
    assert_eq!(runtime.run("DEL", &late_pod, &with_runtime_config(&low_rate)), Ok(Value::Null));
    assert_error(cni_add(json!({ "ips": ["10.67.0.1"] })), 7, &["10.67.0.1"]);
    let mut mappings = runtime_config["portMappings"].clone();
    assert_error(cni_add(json!({ "portMappings": mappings })), 100, &["8080"]);
    mappings[0]["hostIP"] = "224.0.0.1".into();
    assert_error(cni_add(json!({ "portMappings": mappings })), 2, &["224.0.0.1"]);
    // The first mapping creates a service and the second conflicts, so the failed ADD must remove
    // the first service again.
    let clashing_ports = json!([
        { "hostPort": 8067, "containerPort": 80 },
        { "hostPort": 8080, "containerPort": 80, "hostIP": "127.0.0.1" },
    ]);
    assert_error(cni_add(json!({ "portMappings": clashing_ports })), 100, &["8080"]);
    let listing = testbed.on(0).run("show services --all");
    assert!(listing.contains(":8080") && !listing.contains(":8067"), "{listing}");
    // The failed ADDs have left nothing behind, and a released address can be reused at once.
    assert_eq!(runtime.run("DEL", &front, &with_runtime_config(&runtime_config)), Ok(Value::Null));
    let result = cni_add(runtime_config).unwrap();
    assert_eq!(result_address(&result, 0), "10.66.0.77");
}

#[test]
fn cni_args_set_static_addresses_and_the_dns_key_configures_the_network() {
    let (testbed, runtime) = start();
    let container = testbed.add_namespace("one");
    let mut variables = Runtime::cni_variables("ADD", "one", container.path(), DEVICE);
    variables.push(("CNI_ARGS", "IgnoreUnknown=1;IP=10.66.0.77;MAC=02:00:00:00:00:67"));
    let extra_keys =
        json!({ "args": { "cni": { "ips": ["fd00:66::77"] } }, "dns": { "loopback": false } });
    let result = runtime.call(&variables, &cni_config(&testbed, extra_keys)).unwrap();
    let addresses = container.exec("ip address show dev eth0");
    assert_contains_all(&addresses, &["10.66.0.77/24", "fd00:66::77/64", "02:00:00:00:00:67"]);
    assert_eq!(result["dns"], json!({ "nameservers": ["10.66.0.1", "fd00:66::1"] }));
    assert_eq!(testbed.on(0).run_json("network inspect pods")["dns"]["loopback"], false);
}

#[test]
fn ten_thousand_port_mappings_become_one_port_range_on_their_host_ip() {
    let (testbed, runtime) = start();
    let mapping =
        |port: u16| json!({ "hostPort": port, "containerPort": port, "hostIP": "127.0.0.1" });
    let mappings: Vec<_> = (10_000..20_000).rev().map(mapping).collect();
    let config = cni_config(&testbed, json!({ "runtimeConfig": { "portMappings": mappings } }));
    let server = testbed.add_namespace("server");
    runtime.run("ADD", &server, &config).unwrap();
    let listing = testbed.on(0).run("show services --all");
    assert_eq!(listing.matches("127.0.0.1:").count(), 1, "{listing}");
    assert_contains(&listing, "127.0.0.1:10000-19999 host");

    serve(server.netns(), 19_999, 67);
    assert_eq!(tcp_banner(testbed.host(0), ("127.0.0.1", 19_999)).0, 67);
    assert!(connect(testbed.host(1), (testbed.host_address(0), 19_999)).is_err());
}

#[test]
fn ipam_and_chained_plugins_work_with_heddle() {
    let (testbed, runtime) = start();
    let state = tempfile::tempdir().unwrap();
    let ipam = json!({
        "type": "host-local",
        "dataDir": state.path(),
        "ranges": [[{ "subnet": "10.68.0.0/24", "rangeStart": "10.68.0.67", "gateway": "10.68.0.254" }]],
        "routes": [{ "dst": "0.0.0.0/0" }, { "dst": "10.99.0.0/16", "gw": "10.68.0.9" }],
    });
    let mut plugin = cni_config(&testbed, json!({ "cniVersion": "1.0.0", "ipam": ipam }));
    plugin.as_object_mut().unwrap().remove("subnets");
    let mut cnitool = Cnitool::new(&runtime, chain_with_tuning(&plugin));
    let [pod_a, pod_b] = ["one", "other"].map(|name| testbed.add_namespace(name));
    let result = cnitool.add(&pod_a, json!({})).unwrap();
    assert_eq!(result_address(&result, 0), "10.68.0.67");
    assert_eq!(result["ips"][0]["gateway"], json!("10.68.0.254"));
    let routes = pod_a.exec("ip route");
    assert_contains_all(&routes, &["default via 10.68.0.254", "10.99.0.0/16 via 10.68.0.9"]);
    assert_eq!(pod_a.exec("cat /proc/sys/net/core/somaxconn"), "67\n");
    serve(pod_a.netns(), 80, 0);
    cnitool.add(&pod_b, json!({})).unwrap();
    bulk_echo(pod_b.netns(), ("10.68.0.67", 80));

    // DEL releases the address in the IPAM plugin.
    let lease_count = || fs::read_dir(state.path().join("pods")).unwrap().count();
    let old_leases = lease_count();
    cnitool.del(&pod_a).unwrap();
    assert_eq!(lease_count(), old_leases - 1);
    plugin["ipam"]["type"] = "nobody".into();
    assert_error(runtime.run("ADD", &pod_a, &plugin), 7, &["`nobody`"]);
}

/// The JSON by which netavark describes a network named `pods`, with `extra_keys` as additional
/// options.
fn podman_network(testbed: &Testbed<Overlay>, extra_keys: Value) -> Value {
    let options = merge_json(json!({ "api": testbed.api(0), "mtu": "1400" }), extra_keys);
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
fn the_netavark_plugin_creates_networks_and_attaches_containers() {
    let (testbed, runtime) = start();
    let info = runtime.run_netavark(&["info"], &Value::Null).unwrap();
    assert_eq!(info["api_version"], "1.0.0");
    let assert_error = |arguments: &[&str], input: &Value, text: &str| {
        let reply = runtime.run_netavark(arguments, input).unwrap_err();
        assert!(reply["error"].as_str().unwrap().contains(text), "{reply}");
    };
    assert_error(&["create"], &podman_network(&testbed, json!({ "colour": "red" })), "colour");
    let network = podman_network(&testbed, json!({}));
    let mut expected = network.clone();
    expected["ipam_options"]["driver"] = "none".into();
    expected["dns_enabled"] = false.into();
    assert_eq!(runtime.run_netavark(&["create"], &network), Ok(expected.clone()));

    let setup_request = |name: &str, extra_keys: Value| {
        let container = json!({
            "container_id": format!("752947ff91f961eb3cb47ffe9315016979f3ffbec09e4d96a4fae3fb0339{name}"),
            "container_name": name,
            "port_mappings": null,
            "network": network,
            "network_options": { "interface_name": "eth0", "aliases": ["752947ff91f9"] },
        });
        merge_json(container, extra_keys)
    };
    let runtime_config = json!({
        "port_mappings": [{
            "container_port": 80, "host_ip": "", "host_port": 8080, "protocol": "tcp,udp", "range": 2,
        }],
        "network_options": {
            "interface_name": "eth0",
            "static_ips": ["10.69.0.50"],
            "static_mac": "aa:bb:cc:dd:aa:00",
        },
    });
    let ports = json!({ "port_mappings": runtime_config["port_mappings"] });
    let [server, client] = ["server", "client"].map(|name| testbed.add_namespace(name));
    let server_request = setup_request("server", runtime_config);
    let status = runtime.run_netavark(&["setup", server.path()], &server_request).unwrap();
    let eth0 = json!({
        "mac_address": "aa:bb:cc:dd:aa:00",
        "subnets": [{ "ipnet": "10.69.0.50/24", "gateway": "10.69.0.254" }],
    });
    let expected_status = json!({
        "dns_server_ips": ["10.69.0.254"],
        "dns_search_domains": status["dns_search_domains"],
        "interfaces": { "eth0": eth0 },
    });
    assert_eq!(status, expected_status);
    assert_eq!(status["dns_search_domains"][0], "dns.podman");
    // `create` returns the subnets of a network that is in use.
    let without_subnets = merge_json(network.clone(), json!({ "subnets": null }));
    assert_eq!(runtime.run_netavark(&["create"], &without_subnets), Ok(expected));
    assert!(server.exec("ip route get 198.51.100.1").contains("via 10.69.0.9"));
    let client_request = setup_request("client", json!({}));
    runtime.run_netavark(&["setup", client.path()], &client_request).unwrap();
    serve(server.netns(), 81, 67);
    bulk_echo(client.netns(), ("10.69.0.50", 81));
    assert_eq!(client.exec("dig +short @10.69.0.254 server"), "10.69.0.50\n");
    assert_eq!(tcp_banner(testbed.host(1), (testbed.host_address(0), 8081)).0, 67);

    for _ in 0..2 {
        let outcome = runtime.run_netavark(&["teardown", client.path()], &client_request);
        assert_eq!(outcome, Ok(Value::Null));
    }
    assert!(!client.exec("ip link").contains("eth0"));
    assert_error(&["setup", MISSING_NETNS], &client_request, MISSING_NETNS);

    // After a reboot, no teardown runs for old containers. Their ports are freed when their
    // namespaces are gone.
    assert_error(&["setup", client.path()], &setup_request("client", ports.clone()), "8080");
    Netns::remove(server.netns_name()).unwrap();
    runtime.run_netavark(&["setup", client.path()], &setup_request("client", ports)).unwrap();
    let internal_network = merge_json(network.clone(), json!({ "internal": true }));
    assert_error(&["create"], &internal_network, "`internal` is false, not true");
    let late_request = setup_request("late", json!({ "network": internal_network }));
    assert_error(&["setup", MISSING_NETNS], &late_request, "`internal` is false, not true");
    assert_error(
        &["create"],
        &podman_network(&testbed, json!({ "mtu": "1300" })),
        "1400, not 1300",
    );
}

/// Attaches a new container to a Podman network. Returns it with the plugin's warnings.
fn podman_container(testbed: &Testbed<Overlay>, network: &Value) -> (Container, String) {
    let name = network["name"].as_str().unwrap();
    let container = testbed.add_namespace(name);
    let request = json!({
        "container_id": name,
        "container_name": name,
        "network": network,
        "network_options": { "interface_name": "eth0" },
    });
    let (_, warnings) = Runtime::create().run_with_warnings(&["setup", container.path()], &request);
    (container, warnings)
}

#[test]
fn podmans_ipv6_flag_generates_a_subnet_or_is_refused() {
    let (testbed, runtime) = start();
    testbed.on(0).run("network create plain --subnet 10.72.0.0/24");
    for (name, subnet, options, has_ipv6) in [
        ("bare", None, json!({}), true),
        ("dual", Some("10.69.0.0/24"), json!({}), true),
        ("small", Some("10.70.0.0/24"), json!({ "mtu": "1200" }), false),
        ("existing", None, json!({ "name": "plain", "mtu": "1500" }), false),
        ("overlay", Some("10.71.0.0/24"), json!({ "driver": "overlay", "vni": "67" }), false),
    ] {
        let mut network = podman_network(&testbed, options);
        (network["name"], network["ipv6_enabled"]) = (name.into(), true.into());
        network["routes"] = json!([]);
        network["subnets"] = subnet.iter().map(|subnet| json!({ "subnet": subnet })).collect();
        let created = runtime.run_netavark(&["create"], &network);
        if !has_ipv6 {
            assert_contains(&created.unwrap_err().to_string(), "--ipv6");
            testbed.on(0).error_of(&format!("network inspect {name}"));
            continue;
        }
        let created = created.unwrap();
        assert_eq!(created["ipv6_enabled"], true, "{name}");
        let (container, _) = podman_container(&testbed, &created);
        assert_contains_all(&container.exec("ip address show eth0"), &["inet6 fd", "inet 10."]);
    }
}

#[test]
fn podmans_routes_are_installed_or_refused() {
    let testbed = Testbed::start(overlay_hosts(&[1, 1]));
    let mut network = podman_network(&testbed, json!({}));
    network["routes"] = json!([
        { "destination": "198.51.100.0/24", "gateway": "10.69.0.9", "metric": 67 },
        { "destination": "198.51.100.0/24", "gateway": "10.69.0.8", "metric": 257 },
        { "destination": "0.0.0.0/0", "gateway": "10.69.0.7", "metric": 2000 },
    ]);
    let created = Runtime::create().run_netavark(&["create"], &network).unwrap();
    let (container, _) = podman_container(&testbed, &created);
    assert_contains_all(
        &container.exec("ip route"),
        &["10.69.0.8 dev eth0 metric 257", "default via 10.69.0.7 dev eth0 metric 2000"],
    );
    assert!(container.exec("ip route get 198.51.100.1").contains("via 10.69.0.9"));
    assert!(container.exec("ip route get 203.0.113.129").contains("via 10.69.0.254"));

    network["routes"] = json!([{ "destination": "203.0.113.128/25" }]);
    let error = Runtime::create().run_netavark(&["create"], &network).unwrap_err();
    assert_contains(&error.to_string(), "--route needs a gateway");
}

#[test]
fn containerd_attaches_containers_through_cni() {
    let testbed = Testbed::start(overlay_hosts(&[1, 1]));
    let mut plugin = cni_config(&testbed, json!({}));
    plugin.as_object_mut().unwrap().remove("cniVersion");
    let containerd = Containerd::start(&testbed, &chain_with_tuning(&plugin));
    containerd.run(&["--detach"], "server", "httpd -f -p 80 -h /bin");
    let mut ports = testbed.on(0).ports().into_iter();
    let server = ports.find(|port| port.network == "pods" && port.name != "_host.pods").unwrap();
    let (address, _) = server.addresses[0].split_once('/').unwrap();
    let script = format!(
        "cat /proc/sys/net/core/somaxconn; wget -q -O - http://{address}/busybox | sha256sum; sha256sum /bin/busybox"
    );
    let output = containerd.run(&["--rm"], "client", &script);
    let words: Vec<_> = output.split_whitespace().collect();
    assert!(words[0] == "67" && words[1] == words[3], "{output}");
}

#[test]
fn the_bandwidth_capability_sets_rate_limits() {
    let (testbed, runtime) = start();
    // Runtimes give rates in bits per second, and bursts in bits.
    let bandwidth =
        json!({ "egressRate": 40_000_000, "egressBurst": 800_000, "ingressRate": 80_000_000 });
    let config = cni_config(&testbed, json!({ "runtimeConfig": { "bandwidth": bandwidth } }));
    let [limited, peer] = ["limited", "other"].map(|name| testbed.add_namespace(name));
    runtime.run("ADD", &limited, &config).unwrap();
    let unlimited_config = self::cni_config(&testbed, json!({}));
    let result = runtime.run("ADD", &peer, &unlimited_config).unwrap();
    let address = result_address(&result, 0).parse().unwrap();
    let pair = Pair { client: limited.netns(), server: peer.netns(), address };
    assert_limited(&pair, Direction::ClientSends, 40);
    assert_limited(&pair, Direction::ServerSends, 80);
    // The transfers above only show that the rate limits are not too high, so the configured values
    // are checked too.
    let rates = testbed.on(0).ports().into_iter().filter_map(|port| {
        let text = testbed.on(0).try_run(&["endpoint", "inspect", &port.name]).ok()?;
        let endpoint: Value = serde_json::from_str(&text).ok()?;
        let rate = |direction| endpoint["limits"][direction]["rate"][0].as_str().map(str::to_owned);
        Some(format!("{} {}", rate("egress")?, rate("ingress")?))
    });
    assert_eq!(rates.collect::<Vec<_>>(), ["40Mbps 80Mbps"]);
}
