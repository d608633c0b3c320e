//! `status`, `show` and `explain` agree with what passes on the wire.

use super::*;

fn explain(client: &Client, packet: &str) -> String {
    let output = client.command(&format!("explain {packet}")).output().unwrap();
    String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
}

#[test]
fn card_without_link_and_guest_without_hypervisor_deliver_nothing() {
    let testbed = Testbed::empty();
    let hosts = Hosts::with_network(&testbed, Fabric::Lan, 1, SUBNET);
    let client = hosts.on(0);
    let _container = hosts.add_container(0, 20, "--network vms");
    hosts.create_port(0, 11, "--network vms --address 10.0.9.11");
    assert_contains_all(&explain(&client, "tcp c20 vm11:80"), &["not delivered", "no_guest"]);
    let to_lan = "tcp c20 10.0.9.1:80";
    assert_contains(&explain(&client, to_lan), "forwarded to eth0");

    hosts.lan.exec("ip link set port0 down");
    client.wait_for_text("ports", "its device has no link");
    wait_for_status(&client, &["no carrier", "eth0"]);
    assert_contains(&explain(&client, to_lan), "not delivered");
    assert_contains(&explain(&client, to_lan), "no_link");
    hosts.lan.exec("ip link set port0 up");
    wait_for_eq("the link is back", &None, || client.port("eth0").reason);
}

#[test]
fn dhcp_requests_that_are_withheld_from_a_server_are_named() {
    let testbed = Testbed::empty();
    let hosts = Hosts::with_network(&testbed, Fabric::Lan, 1, SUBNET);
    let client = hosts.on(0);
    let server = hosts.add_container(0, 53, "--network vms");
    let _server = start_dnsmasq(&server, 100);
    hosts.create_port(0, 11, "--network vms --allocate=false");
    let guest = hosts.boot(0, 11);
    guest.sh("busybox udhcpc -fnq -t 3 -T 1 -s /bin/true 2>&1 || true");
    wait_for_status(&client, &["withholds from the ports c53", "dhcp_server = true"]);

    client.run("endpoint update c53 --dhcp-server");
    wait_until("it has a lease", || udhcpc_log(&guest).contains("obtained"));
    wait_for_status(&client, &["Nothing needs attention"]);
    let request = explain(&client, "udp vm11:68 10.0.9.53:67");
    assert_contains(&request, "only to the network's cards, c53");
    hosts.create_port(0, 12, "--network vms");
    wait_for_status(&client, &["withholds them from c53", "vm12", "allocate = false"]);
}

#[test]
fn packets_above_the_networks_mtu_are_named() {
    let testbed = Testbed::empty();
    let hosts = Hosts::single(&testbed, SUBNET);
    let [guest, _peer] = [11, 12].map(|number| hosts.add_guest(0, number));
    guest.wait_for_ping(address(12));
    guest.set_up_with_mtu("eth0", 9000);
    assert_contains(&hosts.on(0).run("status"), "Nothing needs attention");
    guest.ping(address(12), 1, 8000);
    wait_for_status(&hosts.on(0), &["too large", "vm11", "the MTU of its network is 1500"]);
}

#[test]
fn skipped_ports_are_named() {
    let testbed = Testbed::empty();
    let mut hosts = Hosts::single(&testbed, SUBNET);
    let client = hosts.on(0);
    hosts.create_port(0, 11, "--network vms");
    let path = testbed.directory().join("host-1.toml");
    // Both ports of the file get the MAC address that follows from the address of the second.
    let tables = r#"
        [[network]]
        name = "file"
        driver = "bridge"
        subnets = ["10.0.8.0/24"]
        [[port]]
        name = "first"
        network = "file"
        kind = "guest"
        device = "hdv-vm11"
        mac = "MAC"
        [[port]]
        name = "second"
        network = "file"
        kind = "guest"
        address = "10.0.8.5"
        movable = true
    "#;
    let mac = config::derive_mac([ip("10.0.8.5")], "", 0).to_string();
    fs::write(&path, fs::read_to_string(&path).unwrap() + &tables.replace("MAC", &mac)).unwrap();
    assert_contains(&client.error_of("reload"), "would disconnect the endpoint `vm11`");
    // A start refuses nothing.
    hosts.kill(0);
    let text = fs::read_to_string(&path).unwrap();
    let _switch = Switch::start(testbed.lab(), &hosts.hosts[0], &heddle(), &text).unwrap();
    wait_for_status(&client, &["skipped", "second", "vm11", "not used by port `first`"]);
}
