//! Other programs change the devices of the host's ports and of guests. heddle undoes that, or
//! `status` names it.

use super::*;

const NETWORK: &str = "--subnet 10.0.9.0/24 --subnet fd00:9::/64 --reserved router=10.0.9.254";
const NO_PROBLEMS: [&str; 1] = ["Nothing needs attention"];

/// A host with the port `mgmt`, and a container in its network.
fn with_host_port(testbed: &Testbed<()>) -> (Hosts<'_>, Container) {
    let hosts = Hosts::single(testbed, NETWORK);
    hosts.on(0).run(
        "endpoint create mgmt --kind host --network vms --address 10.0.9.2 --address fd00:9::2",
    );
    let container = hosts.add_container(0, 20, "--network vms --address fd00:9::20");
    (hosts, container)
}

/// What heddle has configured on a device; `None` while no device has the name.
fn settings(host: &Container, device: &str) -> Option<String> {
    let link = host.link(device)?;
    let mut addresses = host.with_netlink(|netlink| netlink.addresses(link.index));
    addresses.sort();
    let routes = host.with_netlink(|netlink| netlink.routes_through(link.index));
    let routes = BTreeSet::from_iter(routes.iter().map(|route| route.prefix));
    let filters = host.sh(&format!(
        "for hook in ingress egress; do tc filter show dev {device} $hook; done 2>&1 | grep -c handle || true"
    ));
    let (index, mac, mtu, is_up, alias) = (link.index, link.mac, link.mtu, link.up, link.alias);
    Some(format!("{index} {mac} {mtu} {is_up} {alias:?} {addresses:?} {routes:?} {filters}"))
}

#[test]
fn host_port_is_restored_after_each_change() {
    let testbed = Testbed::empty();
    let (hosts, _container) = with_host_port(&testbed);
    let host = &hosts.hosts[0];
    let servers = [address(20), ip("fd00:9::20")].map(|server| (server, ECHO_PORT));
    let _stream = hosts.on(0).wait_until_offloaded(open_when_reachable(host, servers[0]));
    let original = settings(host, "mgmt");
    assert_contains_all(original.as_ref().unwrap(), &["(0.0.0.0, 0)", "(fe80::", "(fd00:9::, 64)"]);
    for change in [
        "ip link set mgmt down",
        "ip link set mgmt down; ip link set mgmt up",
        "ip link set mgmt address 02:00:00:00:67:67",
        "ip link set mgmt down name renamed",
        "ip link set mgmt mtu 9000 alias other",
        "ip address flush dev mgmt",
        "ip route flush dev mgmt; ip route del fd00:9::/64 dev mgmt",
        "tc qdisc del dev mgmt clsact",
    ] {
        host.sh(change);
        wait_for_eq(change, &original, || settings(host, "mgmt"));
        servers.into_iter().for_each(|server| _ = wait_for_server(host, server));
    }
    assert_contains(&testbed.log_of(host), "restored a device that was renamed to \"renamed\"");
}

#[test]
fn what_other_programs_add_to_a_host_port_stays_through_a_repair() {
    let testbed = Testbed::empty();
    let (hosts, _container) = with_host_port(&testbed);
    let host = &hosts.hosts[0];
    host.sh("ip link set mgmt mtu 1400; ip address add 198.51.100.1/24 dev mgmt
         tc qdisc replace dev mgmt root pfifo; ip address del 10.0.9.2/24 dev mgmt");
    wait_until("the address is back", || host.global_addresses("mgmt").contains(&(address(2), 24)));
    let device = host.exec("ip address show mgmt");
    assert_contains_all(&device, &["mtu 1400 qdisc pfifo", "198.51.100.1/24"]);
    wait_for_status(&hosts.on(0), &NO_PROBLEMS);
}

#[test]
fn guests_tap_is_restored_after_each_change() {
    let testbed = Testbed::empty();
    let hosts = Hosts::single(&testbed, SUBNET);
    let (host, client) = (&hosts.hosts[0], hosts.on(0));
    let [guest, _server] = [11, 12].map(|number| hosts.add_guest(0, number));
    let server = (address(12), ECHO_PORT);
    let mut stream = client.wait_until_offloaded(open_when_reachable(&guest, server));
    let original = settings(host, "hdv-vm11");
    assert!(original.as_ref().unwrap().ends_with(" 2\n"), "offload and isolation: {original:?}");
    for change in [
        "ip link set hdv-vm11 down",
        "ip link set hdv-vm11 down name renamed",
        "ip link set hdv-vm11 mtu 1280",
        "tc qdisc del dev hdv-vm11 clsact",
        "tc filter del dev hdv-vm11 ingress prio 1",
    ] {
        host.sh(change);
        wait_for_eq(change, &original, || settings(host, "hdv-vm11"));
        stream = client.wait_until_offloaded(stream);
    }
}

#[test]
fn devices_that_were_renamed_while_heddle_was_down_are_adopted() {
    let testbed = Testbed::empty();
    let (mut hosts, container) = with_host_port(&testbed);
    let _guest = hosts.add_guest(0, 11);
    hosts.on(0).run("network create web --subnet 10.0.8.0/24");
    let names = ["mgmt", "hdv-vm11", "br-hd-web", "heddle-out"];
    let indices = |host: &Container| names.map(|name| host.link(name).unwrap().index);
    let original = indices(&hosts.hosts[0]);
    hosts.kill(0);
    for name in names {
        hosts.hosts[0].exec(&format!("ip link set {name} down name x{name}"));
    }
    hosts.site.start_heddle(0).unwrap();
    [2, 11].into_iter().for_each(|number| container.wait_for_ping(address(number)));
    assert_eq!(indices(&hosts.hosts[0]), original);
}

#[test]
fn status_names_a_change_until_it_can_be_undone() {
    let testbed = Testbed::empty();
    let (hosts, container) = with_host_port(&testbed);
    let (host, client) = (&hosts.hosts[0], hosts.on(0));
    let pid = hosts.switches[0].as_ref().unwrap().pid();
    let other = testbed.add_namespace("other");
    let [host_netns, other_netns] = [host, &other].map(|it| it.netns_name());
    for (change, problem, remedy) in [
        (
            "ip link set mgmt down name renamed; ip link add mgmt type bridge".to_owned(),
            "its device mgmt was renamed to \"renamed\": cannot rename",
            "ip link del mgmt".to_owned(),
        ),
        (
            "sysctl net.ipv6.conf.mgmt.disable_ipv6=1".to_owned(),
            "its device mgmt has lost the address fd00:9::2/64: cannot add",
            "sysctl net.ipv6.conf.mgmt.disable_ipv6=0".to_owned(),
        ),
        (
            format!("ip link set mgmt netns {other_netns}"),
            "its device mgmt was moved to another namespace",
            format!("ip -n {other_netns} link set mgmt netns {host_netns}"),
        ),
    ] {
        while_stopped(pid, || host.sh(&change));
        wait_for_status(&client, &[problem]);
        host.sh(&remedy);
        wait_for_status(&client, &NO_PROBLEMS);
        [address(2), ip("fd00:9::2")].into_iter().for_each(|own| container.wait_for_ping(own));
    }
}

#[test]
fn status_names_a_program_that_keeps_changing_a_device() {
    let testbed = Testbed::empty();
    let (hosts, _container) = with_host_port(&testbed);
    let host = &hosts.hosts[0];
    let own_mac = host.link("mgmt").unwrap().mac;
    for _ in 0..12 {
        host.exec("ip link set mgmt address 02:00:00:00:67:67");
        wait_until("it is restored", || host.link("mgmt").unwrap().mac == own_mac);
    }
    wait_for_status(&hosts.on(0), &["keeps changing its device mgmt", "02:00:00:00:67:67"]);
    assert_eq!(testbed.log_of(host).matches("restored a device").count(), 10);
}

#[test]
fn changes_in_a_container_are_named_and_stay() {
    let testbed = Testbed::empty();
    let hosts = Hosts::single(&testbed, SUBNET);
    let client = hosts.on(0);
    let container = hosts.add_container(0, 20, "--network vms");
    wait_for_status(&client, &NO_PROBLEMS);
    container.sh("ip link set eth0 down address 02:00:00:00:67:67; ip address flush dev eth0");
    let changes = "in its container, eth0 has got the MAC address 02:00:00:00:67:67, \
                   was set down, has lost the address 10.0.9.20/24";
    wait_for_status(&client, &[changes, "manage_devices = false"]);
    client.run("network update vms --manage-devices=false");
    wait_for_status(&client, &NO_PROBLEMS);
}

/// udev replaces the MAC address of a device with an unknown name, unless a program has set it.
#[test]
fn tap_has_its_mac_address_before_it_has_its_name() {
    let testbed = Testbed::empty();
    let hosts = Hosts::single(&testbed, SUBNET);
    let host = &hosts.hosts[0];
    let path = testbed.directory().join("events");
    let _monitor = KillOnDrop(host.spawn_logged(Command::new("ip").args(["-o", "monitor"]), &path));
    let events = || fs::read_to_string(&path).unwrap();
    wait_until("the monitor listens", || {
        host.sh("ip link add marker type bridge; ip link del marker");
        events().contains("marker")
    });
    hosts.on(0).run(&format!("endpoint create mgmt --kind host --network vms --mac {}", mac(2)));
    let first_event = eventually("the TAP has its name", || {
        events()
            .split_inclusive('\n')
            .find(|line| line.contains(" mgmt: ") && line.ends_with('\n'))
            .map(str::to_owned)
    });
    assert_contains(&first_event, &format!("link/ether {}", mac(2)));
}

#[test]
fn detach_deletes_the_taps_of_all_guests_and_no_other_device() {
    let testbed = Testbed::empty();
    let hosts = Hosts::single(&testbed, SUBNET);
    let host = &hosts.hosts[0];
    host.exec("ip tuntap add hdv-foreign mode tap");
    (11..28).for_each(|number| hosts.create_port(0, number, "--network vms"));
    let taps = || {
        let links = host.with_netlink(Netlink::links).into_iter();
        Vec::from_iter(links.map(|link| link.name).filter(|name| name.starts_with("hdv-")))
    };
    assert_eq!(taps().len(), 18);
    hosts.on(0).run("stop --detach");
    assert_eq!(taps(), ["hdv-foreign"]);
}
