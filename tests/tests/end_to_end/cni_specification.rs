//! Conformance with the CNI specification 1.1.0, with requests as `cnitool` sends them.

use tests::prelude::*;

use super::cni::{assert_error, merge_json};

/// heddle's entry in a configuration list.
fn heddle_plugin(testbed: &Testbed<Overlay>) -> Value {
    json!({
        "type": "heddle",
        "api": testbed.api(0),
        "subnets": ["10.66.0.0/24", "fd00:66::/64"],
        "capabilities": { "ips": true, "mac": true, "portMappings": false },
    })
}

fn conflist(version: &str, plugins: &[Value]) -> Value {
    json!({ "cniVersion": version, "name": "pods", "plugins": plugins })
}

/// Asserts a success result (section 5) that describes the container's only device.
fn assert_valid_result(result: &Value, version: &str, container: &Container) {
    assert_eq!(result["cniVersion"], version);
    let [bridge, _, interface] = &result["interfaces"].as_array().unwrap()[..] else {
        panic!("{result}")
    };
    assert_eq!(*bridge, json!({ "name": "br-hd-pods" }));
    assert_eq!(interface["name"], DEVICE);
    assert_eq!(interface["sandbox"], container.path());
    let link = container.link(DEVICE).unwrap();
    assert_eq!(interface["mac"], link.mac.to_string());
    // Results have `mtu` only from version 1.1.0.
    assert!(version != "1.1.0" || interface["mtu"] == link.mtu, "{interface}");
    let addresses = container.netlink(|netlink| netlink.addresses(link.index)).unwrap();
    for ip in result["ips"].as_array().unwrap() {
        let (address, length) = ip["address"].as_str().unwrap().split_once('/').unwrap();
        let address = (address.parse::<IpAddr>().unwrap(), length.parse().unwrap());
        assert!(ip["interface"] == 2 && addresses.contains(&address), "{ip}, not {addresses:?}");
        assert!(ip["gateway"].as_str().unwrap().parse::<IpAddr>().is_ok());
        // Results have `version` only before 1.0.0.
        let family = if address.0.is_ipv4() { "4" } else { "6" };
        assert_eq!(ip["version"].as_str(), version.starts_with("0.").then_some(family));
    }
    let routes = container.netlink(|netlink| netlink.destinations()).unwrap();
    for route in result["routes"].as_array().unwrap() {
        let prefix: ipnet::IpNet = route["dst"].as_str().unwrap().parse().unwrap();
        assert!(routes.contains(&(prefix.addr(), prefix.prefix_len())), "{route}, not {routes:?}");
    }
    assert!(result["dns"]["nameservers"].is_array());
}

#[test]
fn results_conform_to_every_supported_cni_version() {
    let (testbed, runtime) = (Testbed::start(overlay_hosts(&[1])), Runtime::create());
    let request = json!({ "cniVersion": "67.0.0", "type": "heddle" });
    let versions = ["0.3.0", "0.3.1", "0.4.0", "1.0.0", "1.1.0"];
    let reply = json!({ "cniVersion": "67.0.0", "supportedVersions": versions });
    assert_eq!(runtime.call(&[("CNI_COMMAND", "VERSION")], &request), Ok(reply));
    for (number, version) in versions.into_iter().enumerate() {
        let mut cnitool = Cnitool::new(&runtime, conflist(version, &[heddle_plugin(&testbed)]));
        let container = testbed.add_namespace(&format!("speaks-{number}"));
        let result = cnitool.add(&container, json!({})).unwrap();
        assert_valid_result(&result, version, &container);
        cnitool.check(&container).unwrap();
        for _ in 0..2 {
            cnitool.del(&container).unwrap();
        }
        assert_eq!(container.link(DEVICE), None);
    }
}

#[test]
fn only_declared_capabilities_are_applied() {
    let (testbed, runtime) = (Testbed::start(overlay_hosts(&[1])), Runtime::create());
    let tuning = json!({ "type": "tuning", "capabilities": { "mac": false }, "sysctl": { "net.core.somaxconn": "67" } });
    let mut cnitool = Cnitool::new(&runtime, conflist("1.0.0", &[heddle_plugin(&testbed), tuning]));
    let container = testbed.add_namespace("one");
    let runtime_config = json!({
        "ips": ["10.66.0.77/24"],
        "mac": "02:00:00:00:00:67",
        // No plugin declares the next two capabilities, so they must not be passed on. heddle would
        // reject both values.
        "portMappings": [{ "hostPort": 0, "containerPort": 80, "protocol": "tcp" }],
        "bandwidth": { "ingressRate": 67 },
    });
    let result = cnitool.add(&container, runtime_config).unwrap();
    assert_valid_result(&result, "1.0.0", &container);
    assert_eq!(result["ips"][0]["address"], "10.66.0.77/24");
    assert_eq!(result["interfaces"][2]["mac"], "02:00:00:00:00:67");

    cnitool.check(&container).unwrap();
    container.change_link(DEVICE, |netlink, index| netlink.remove_default_route(false, index));
    assert_error(cnitool.check(&container), 100, &["route to 0.0.0.0/0"]);
    cnitool.del(&container).unwrap();
}

#[test]
fn gc_removes_attachments_that_are_not_listed_as_valid() {
    let (mut testbed, runtime) = (Testbed::start(overlay_hosts(&[1])), Runtime::create());
    let mut cnitool = Cnitool::new(&runtime, conflist("1.1.0", &[heddle_plugin(&testbed)]));
    cnitool.run_for_network("STATUS", None).unwrap();
    let [kept_pod, stale_pod] = ["one", "other"].map(|name| testbed.add_namespace(name));
    for container in [&kept_pod, &stale_pod] {
        cnitool.add(container, json!({})).unwrap();
    }
    let valid_attachments = json!([{ "containerID": kept_pod.netns_name(), "ifname": DEVICE }]);
    cnitool.run_for_network("GC", Some(valid_attachments)).unwrap();
    cnitool.check(&kept_pod).unwrap();
    assert_error(cnitool.check(&stale_pod), 100, &["heddle has no endpoint"]);
    // GC without a list of valid attachments, as `cnitool` sends it, fails while attachments exist.
    assert_error(cnitool.run_for_network("GC", None), 7, &["cni.dev/valid-attachments"]);
    cnitool.check(&kept_pod).unwrap();
    for container in [&kept_pod, &stale_pod] {
        cnitool.del(container).unwrap();
    }
    cnitool.run_for_network("GC", None).unwrap();
    testbed.stop(0, Exit::Stopped);
    assert_error(cnitool.run_for_network("STATUS", None), 50, &["is it running?"]);
}

#[test]
fn status_fails_while_the_network_has_no_free_address() {
    let testbed = Testbed::start(overlay_hosts(&[1]));
    let runtime = Runtime::create();
    let mut plugin = heddle_plugin(&testbed);
    plugin["subnets"] = json!(["10.66.0.0/29", "fd00:66::/64"]);
    let mut cnitool = Cnitool::new(&runtime, conflist("1.1.0", &[plugin]));
    let pods = ["a", "b", "c", "d", "e"].map(|name| testbed.add_namespace(name));
    for pod in &pods {
        cnitool.run_for_network("STATUS", None).unwrap();
        cnitool.add(pod, json!({})).unwrap();
    }
    assert_error(cnitool.run_for_network("STATUS", None), 50, &["10.66.0.0/29"]);
    assert!(cnitool.add(&testbed.add_namespace("f"), json!({})).is_err());
}

#[test]
fn errors_have_the_codes_of_the_specification() {
    let (testbed, runtime) = (Testbed::start(overlay_hosts(&[1])), Runtime::create());
    let container = testbed.add_namespace("one");
    let cnitool = Cnitool::new(&runtime, conflist("1.1.0", &[heddle_plugin(&testbed)]));
    let netns = container.path();
    let call = |command: &str, id: &str, netns: &str, device: &str, extra_keys: Value| {
        let config =
            merge_json(heddle_plugin(&testbed), json!({ "cniVersion": "1.1.0", "name": "pods" }));
        runtime.call(
            &Runtime::cni_variables(command, id, netns, device),
            &merge_json(config, extra_keys),
        )
    };
    let no_keys = || json!({});
    for command in ["ADD", "CHECK"] {
        let env_vars = ["CNI_CONTAINERID", "CNI_NETNS", "CNI_IFNAME"];
        assert_error(call(command, "", "", "", no_keys()), 4, &env_vars);
    }
    assert_error(call("DEL", "", "", "", no_keys()), 4, &["CNI_CONTAINERID", "CNI_IFNAME"]);
    assert_error(call("", "one", netns, DEVICE, no_keys()), 4, &["CNI_COMMAND"]);
    assert_error(call("UPDATE", "one", netns, DEVICE, no_keys()), 4, &["CNI_COMMAND", "`UPDATE`"]);
    for id in ["-one", "o/ne", "o ne"] {
        assert_error(call("ADD", id, netns, DEVICE, no_keys()), 4, &["CNI_CONTAINERID", id]);
    }
    for device in ["..", "eth/0", "eth 0", "eth:0", "sixteen-letters-"] {
        assert_error(call("ADD", "one", netns, device, no_keys()), 4, &["CNI_IFNAME", device]);
    }
    let cni_add = |extra_keys: Value| call("ADD", "one", netns, DEVICE, extra_keys);
    assert_error(call("ADD", "one", "/none", DEVICE, no_keys()), 4, &["CNI_NETNS is `/none`"]);
    for version in ["0.2.0", "2.0.0"] {
        assert_error(cni_add(json!({ "cniVersion": version })), 1, &[&format!("`{version}`")]);
    }
    assert_error(cni_add(json!({ "name": 67 })), 6, &["expected a string"]);
    assert_error(cni_add(json!({ "colour": "red" })), 2, &["`colour`, which is \"red\""]);
    let guid_config = json!({ "runtimeConfig": { "infinibandGUID": "67" } });
    assert_error(cni_add(guid_config), 2, &["infinibandGUID", "67"]);
    assert_error(cni_add(json!({ "prevResult": "none" })), 6, &["none", "map"]);
    assert_error(cni_add(json!({ "name": "" })), 7, &["name"]);
    assert_error(cni_add(json!({ "name": "../pods" })), 7, &["name", "../pods"]);
    assert_error(cni_add(json!({ "subnets": ["10.66.0.0/33"] })), 7, &["10.66.0.0/33"]);
    assert_error(call("CHECK", "one", netns, DEVICE, no_keys()), 7, &["prevResult"]);
    assert_eq!(container.link(DEVICE), None);
    cnitool.run_for_network("STATUS", None).unwrap();

    // For an existing network, ADD rejects a differing security setting such as `isolated`, and
    // accepts other differences.
    call("ADD", "first", netns, "eth1", no_keys()).unwrap();
    assert_error(cni_add(json!({ "isolated": true })), 7, &["`isolated` is false, not true"]);
    cni_add(json!({ "mtu": 1400 })).unwrap();
}
