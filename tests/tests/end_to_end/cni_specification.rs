//! What CNI's specification (1.1.0) demands of plug-ins, asked for as `cnitool` does.

use perf::lab::host::Container;
use perf::lab::overlay::{HostKind, Plan};
use perf::lab::underlay::Underlay;
use serde_json::{Value, json};
use tests::{Cnitool, DEVICE, End, Runtime, Sites};

fn host() -> Sites {
    Sites::start(Plan::new("", Underlay::default()).host(HostKind::Heddle, 1))
}

/// heddle as one of a list's plug-ins.
fn heddle(sites: &Sites) -> Value {
    json!({
        "type": "heddle",
        "api": sites.topology().api(0),
        "subnets": ["10.66.0.0/24", "fd00:66::/64"],
        "capabilities": { "ips": true, "mac": true, "portMappings": false },
    })
}

fn list(version: &str, plugins: &[Value]) -> Value {
    json!({ "cniVersion": version, "name": "pods", "plugins": plugins })
}

/// An error result (section 5) with this code, whose message has these words.
fn refused<T: std::fmt::Debug>(done: Result<T, Value>, code: u64, words: &[&str]) {
    let said = done.unwrap_err();
    let message = said["msg"].as_str().unwrap();
    assert!(said["code"] == code && said["cniVersion"].is_string(), "{said}, not {code}");
    assert!(words.iter().all(|word| message.contains(word)), "{said} says nothing of {words:?}");
}

/// A success result (section 5) for a container's only device.
fn conforms(result: &Value, version: &str, on: &Container) {
    assert_eq!(result["cniVersion"], version);
    let [interface] = &result["interfaces"].as_array().unwrap()[..] else { panic!("{result}") };
    assert_eq!(interface["name"], DEVICE);
    assert_eq!(interface["sandbox"], on.netns().path().to_str().unwrap());
    let link = on.netlink(|netlink| netlink.link(DEVICE)).unwrap().unwrap();
    assert_eq!(interface["mac"], link.mac.to_string());
    // Plug-ins that speak older versions pass on no more than those have.
    assert!(version != "1.1.0" || interface["mtu"] == link.mtu, "{interface}");
    let addresses = on.netlink(|netlink| netlink.addresses(link.index)).unwrap();
    for ip in result["ips"].as_array().unwrap() {
        let (address, length) = ip["address"].as_str().unwrap().split_once('/').unwrap();
        let address = (address.parse().unwrap(), length.parse().unwrap());
        assert!(ip["interface"] == 0 && addresses.contains(&address), "{ip}, not {addresses:?}");
        assert!(ip["gateway"].as_str().unwrap().parse::<std::net::IpAddr>().is_ok());
        // Of what there was before 1.0.0.
        assert_eq!(ip["version"].is_string(), version.starts_with("0."));
    }
    let routes = on.netlink(|netlink| netlink.destinations()).unwrap();
    for route in result["routes"].as_array().unwrap() {
        let to: ipnet::IpNet = route["dst"].as_str().unwrap().parse().unwrap();
        assert!(routes.contains(&(to.addr(), to.prefix_len())), "{route}, not {routes:?}");
    }
    assert!(result["dns"]["nameservers"].is_array());
}

#[test]
fn every_version_that_is_spoken_is_kept_to() {
    let sites = host();
    let runtime = Runtime::new();
    let question = json!({ "cniVersion": "67.0.0", "type": "heddle" });
    let version = runtime.call(&[("CNI_COMMAND", "VERSION")], &question).unwrap();
    assert_eq!(version["cniVersion"], "67.0.0");
    let spoken = version["supportedVersions"].as_array().unwrap();
    assert!(spoken.len() > 2 && spoken.contains(&json!("1.1.0")), "{version}");
    for (number, version) in spoken.iter().filter_map(Value::as_str).enumerate() {
        let mut tool = Cnitool::new(&runtime, list(version, &[heddle(&sites)]));
        let container = sites.lone_container(&format!("speaks-{number}"));
        let result = tool.add(&container, json!({})).unwrap();
        conforms(&result, version, &container);
        tool.check(&container).unwrap();
        for _ in 0..2 {
            tool.del(&container).unwrap();
        }
        assert_eq!(container.netlink(|netlink| netlink.link(DEVICE)).unwrap(), None);
    }
}

#[test]
fn plugins_hear_what_they_have_a_capability_for() {
    let sites = host();
    let runtime = Runtime::new();
    let tuning = json!({ "type": "tuning", "capabilities": { "mac": false }, "sysctl": { "net.core.somaxconn": "67" } });
    let mut tool = Cnitool::new(&runtime, list("1.0.0", &[heddle(&sites), tuning]));
    let container = sites.lone_container("one");
    let wishes = json!({
        "ips": ["10.66.0.77/24"],
        "mac": "02:00:00:00:00:67",
        // Nobody's to do here: heddle would refuse either.
        "portMappings": [{ "hostPort": 0, "containerPort": 80, "protocol": "tcp" }],
        "bandwidth": { "ingressRate": 67 },
    });
    let result = tool.add(&container, wishes).unwrap();
    conforms(&result, "1.0.0", &container);
    assert_eq!(result["ips"][0]["address"], "10.66.0.77/24");
    assert_eq!(result["interfaces"][0]["mac"], "02:00:00:00:00:67");

    tool.check(&container).unwrap();
    sites.change(&container, DEVICE, |netlink, index| netlink.remove_default_route(false, index));
    refused(tool.check(&container), 100, &["route to 0.0.0.0/0"]);
    tool.del(&container).unwrap();
}

#[test]
fn what_a_runtime_no_longer_knows_is_removed() {
    let mut sites = host();
    let runtime = Runtime::new();
    let mut tool = Cnitool::new(&runtime, list("1.1.0", &[heddle(&sites)]));
    tool.ask("STATUS", None).unwrap();
    let [one, other] = ["one", "other"].map(|name| sites.lone_container(name));
    for container in [&one, &other] {
        tool.add(container, json!({})).unwrap();
    }
    let valid = json!([{ "containerID": one.netns_name(), "ifname": DEVICE }]);
    tool.ask("GC", Some(valid)).unwrap();
    tool.check(&one).unwrap();
    refused(tool.check(&other), 100, &["heddle has no endpoint"]);
    // Who says nothing of the rest may not have it removed, but has no rest when he is `cnitool`.
    refused(tool.ask("GC", None), 7, &["cni.dev/valid-attachments"]);
    tool.check(&one).unwrap();
    for container in [&one, &other] {
        tool.del(container).unwrap();
    }
    tool.ask("GC", None).unwrap();
    sites.end(0, End::Stopped);
    refused(tool.ask("STATUS", None), 50, &["is it running?"]);
}

#[test]
fn errors_have_the_codes_of_the_specification() {
    let sites = host();
    let runtime = Runtime::new();
    let container = sites.lone_container("one");
    let good = Cnitool::new(&runtime, list("1.1.0", &[heddle(&sites)]));
    let netns = container.netns().path().to_str().unwrap();
    let call = |command: &str, id: &str, netns: &str, device: &str, more: Value| {
        let mut config = heddle(&sites);
        config["cniVersion"] = "1.1.0".into();
        config["name"] = "pods".into();
        config.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        let variables = [
            ("CNI_COMMAND", command),
            ("CNI_CONTAINERID", id),
            ("CNI_NETNS", netns),
            ("CNI_IFNAME", device),
        ];
        runtime.call(&variables, &config)
    };
    let nothing = || json!({});
    for command in ["ADD", "CHECK"] {
        let all = ["CNI_CONTAINERID", "CNI_NETNS", "CNI_IFNAME"];
        refused(call(command, "", "", "", nothing()), 4, &all);
    }
    refused(call("DEL", "", "", "", nothing()), 4, &["CNI_CONTAINERID", "CNI_IFNAME"]);
    refused(call("", "one", netns, DEVICE, nothing()), 4, &["CNI_COMMAND"]);
    refused(call("UPDATE", "one", netns, DEVICE, nothing()), 4, &["CNI_COMMAND", "UPDATE"]);
    for id in ["-one", "o/ne", "o ne"] {
        refused(call("ADD", id, netns, DEVICE, nothing()), 4, &["CNI_CONTAINERID", id]);
    }
    for device in ["..", "eth/0", "eth 0", "eth:0", "sixteen-letters-"] {
        refused(call("ADD", "one", netns, device, nothing()), 4, &["CNI_IFNAME", device]);
    }
    let add = |more: Value| call("ADD", "one", netns, DEVICE, more);
    refused(add(json!({ "cniVersion": "2.0.0" })), 1, &["2.0.0"]);
    refused(add(json!({ "colour": "red" })), 2, &["colour", "red"]);
    refused(
        add(json!({ "runtimeConfig": { "infinibandGUID": "67" } })),
        2,
        &["infinibandGUID", "67"],
    );
    refused(add(json!({ "prevResult": "none" })), 6, &["none", "map"]);
    refused(add(json!({ "name": "" })), 7, &["name"]);
    refused(add(json!({ "name": "../pods" })), 7, &["name", "../pods"]);
    refused(add(json!({ "subnets": ["10.66.0.0/33"] })), 7, &["10.66.0.0/33"]);
    refused(call("CHECK", "one", netns, DEVICE, nothing()), 7, &["prevResult"]);
    assert_eq!(container.netlink(|netlink| netlink.link(DEVICE)).unwrap(), None);
    good.ask("STATUS", None).unwrap();
}
