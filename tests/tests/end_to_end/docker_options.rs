//! The options of Docker's own drivers, with Docker's bridge driver as the reference.

use tests::prelude::*;

const OPTION_PREFIX: &str = "--opt com.docker.network";
const ADDRESS_FLAGS: &str =
    "--subnet=192.168.57.0/24 --ip-range=192.168.57.32/28 --gateway=192.168.57.11";

#[test]
fn driver_options_behave_as_with_dockers_built_in_drivers() {
    let testbed = Testbed::start(overlay_hosts(&[1]));
    testbed.host(0).exec("ip link set lo up");
    let engine = Engine::start(&testbed, 0);
    let heddle_driver = engine.driver_name();
    let [expected, actual] =
        ["bridge", &heddle_driver].map(|name| observe_container(&testbed, &engine, name));
    assert_contains(&expected, "default via 192.168.57.11 dev lan0");
    assert_eq!(actual, expected);
    let [expected, actual] =
        ["bridge", &heddle_driver].map(|name| routes_with_a_router(&engine, name));
    assert_contains(&expected, "default via 192.168.57.1 dev eth0");
    assert_eq!(actual, expected);
    check_drivers_follow_from_options(&testbed, &engine);
    check_device_names(&engine);
    check_ignored_default_gateway(&engine);
}

fn check_device_names(engine: &Engine) {
    engine.create_network("own");
    let [db_routes, routes] = ["db0", "uplink"].map(|name| {
        let network = format!("name=own,driver-opt=com.docker.network.endpoint.ifname={name}");
        engine.run(&["run", "--rm", "--network", &network, "busybox", "ip", "route"])
    });
    assert_contains(&db_routes, "dev db0");
    // Whether the device gets the requested name `uplink` depends on the engine's version.
    assert!(routes.contains("dev uplink") || routes.contains("dev eth0"), "{routes}");
    engine.run("network rm own");
}

fn check_ignored_default_gateway(engine: &Engine) {
    let driver = engine.driver_name();
    engine.create_network(&format!(
        "--ipam-driver {driver} --subnet 192.168.57.0/24 \
         --ipam-opt name=own --ipam-opt driver=bridge --ipam-opt reserved=other=192.168.57.9 \
         --aux-address DefaultGatewayIPv4=192.168.57.9 own"
    ));
    let routes = engine.run("run --rm --network own busybox ip route");
    assert_contains(&routes, "default via 192.168.57.1 ");
}

/// The routes, addresses and MTU of a container, and the host addresses of its published port.
fn observe_container(testbed: &Testbed<Overlay>, engine: &Engine, driver: &str) -> String {
    engine.run(&format!(
        "network create --driver {driver} {ADDRESS_FLAGS} \
         {OPTION_PREFIX}.driver.mtu=1400 {OPTION_PREFIX}.container_iface_prefix=lan \
         {OPTION_PREFIX}.bridge.host_binding_ipv4=127.0.0.2 {OPTION_PREFIX}.bridge.enable_icc=true \
         {OPTION_PREFIX}.bridge.enable_ip_masquerade=true own"
    ));
    engine.run_server("server", "own", &["--publish", "8080:80"]);
    let host = testbed.host(0).netns();
    eventually("the port is published", || connect(host, ("127.0.0.2", 8080)).ok());
    let listens_on_other_addresses = connect(host, ("127.0.0.1", 8080)).is_ok();
    let script = "ip route; cat /sys/class/net/lan0/mtu";
    let routes_and_mtu = engine.run(&["exec", "server", "sh", "-c", script]);
    engine.run("rm --force server");
    engine.run("network rm own");
    format!("{routes_and_mtu}\npublished on other addresses: {listens_on_other_addresses}")
}

fn routes_with_a_router(engine: &Engine, driver: &str) -> String {
    let gateway_flag = "--aux-address DefaultGatewayIPv4=192.168.57.1";
    engine.run(&format!("network create --driver {driver} {ADDRESS_FLAGS} {gateway_flag} own"));
    let routes = engine.run("run --rm --network own busybox ip route");
    engine.run("network rm own");
    routes
}

fn check_drivers_follow_from_options(testbed: &Testbed<Overlay>, engine: &Engine) {
    testbed.host(0).exec("ip link add lan0 type veth peer wire");
    let create_command = |options: &str| {
        format!("network create --driver {} {options} --opt name=own own", engine.driver_name())
    };
    let no_icc = format!("{OPTION_PREFIX}.bridge.enable_icc=false");
    for (options, expected) in [
        ("--opt parent=lan0.10", [("driver", "\"vlan\""), ("vlan", "10")]),
        ("--opt encrypted", [("driver", "\"overlay\""), ("encrypted", "true")]),
        (&no_icc, [("driver", "\"bridge\""), ("isolated", "true")]),
    ] {
        engine.run(&create_command(options));
        let network = testbed.on(0).run_json("network inspect own");
        expected.iter().for_each(|(key, value)| assert_eq!(network[key].to_string(), *value));
        engine.run("network rm own");
    }
    let error = engine.error_of(&create_command("--opt driver=bridge --opt encrypted"));
    assert!(error.contains("set driver = ") && !error.contains("remove"), "{error}");
}
