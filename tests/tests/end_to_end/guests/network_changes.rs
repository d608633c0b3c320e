//! A running guest gets another network, VLAN or parent, and keeps its TAP and its MAC address.

use super::*;

/// Two VLANs on `parent`, with the guest `vm11` in one of them, and `vm12` in VLAN 20.
fn vlans(parent: &str, network: &str) -> String {
    let networks = [10, 20].map(|id| {
        format!(
            "[[network]]\nname = \"v{id}\"\ndriver = \"vlan\"\nvlan = {id}\nparent = \"{parent}\"\n\
             anti_spoof = false\n"
        )
    });
    let guests = [(11, network), (12, "v20")].map(|(number, network)| {
        format!(
            "[[port]]\nname = \"vm{number}\"\nkind = \"guest\"\nnetwork = \"{network}\"\nmac = \"{}\"\n",
            mac(number)
        )
    });
    networks.concat() + &guests.concat()
}

#[test]
fn guest_of_a_file_changes_its_vlan_and_its_parent_under_an_offloaded_connection() {
    let testbed = Testbed::empty();
    let hosts = Hosts::start(&testbed, Fabric::Lan, 1);
    let (host, client) = (&hosts.hosts[0], hosts.on(0));
    host.sh("ip link add eth1 up type veth peer name far && ip link set far up");
    let path = testbed.directory().join("host-1.toml");
    let host_table = fs::read_to_string(&path).unwrap();
    let reload = |parent, network| {
        fs::write(&path, host_table.clone() + &vlans(parent, network)).unwrap();
        client.run("reload");
    };
    reload("eth0", "v10");
    let [guest, peer] = [11, 12].map(|number| {
        let guest = hosts.boot(0, number);
        add_addresses(&guest, "eth0", &[address(number)]);
        guest
    });
    serve(&*peer, ECHO_PORT, 12);
    let index = host.link("hdv-vm11").unwrap().index;
    assert!(!guest.can_ping(address(12)));

    reload("eth0", "v20");
    let stream = client.wait_until_offloaded(open_when_reachable(&guest, (address(12), ECHO_PORT)));
    reload("eth1", "v20");
    let _stream = client.wait_until_offloaded(stream);
    reload("eth1", "v10");
    assert!(!guest.can_ping(address(12)) && !peer.can_ping(address(11)));
    assert_eq!(host.link("hdv-vm11").unwrap().index, index);
}

#[test]
fn one_command_moves_a_guest_and_its_default_mac_address_outlasts_a_restart() {
    let testbed = Testbed::empty();
    let mut hosts = Hosts::single(&testbed, SUBNET);
    let client = hosts.on(0);
    client.run("network create other --subnet 10.0.8.0/24");
    client.run("guest create vm --network vms");
    let planned_mac = || -> MacAddr {
        client.run_json("endpoint inspect vm")["mac"].as_str().unwrap().parse().unwrap()
    };
    let mac = planned_mac();
    let mut guest = StandIn::create(testbed.lab(), "vm", mac).unwrap();
    guest.attach(&hosts.hosts[0], 1).unwrap();
    add_addresses(&guest, "eth0", &[address(2), ip("10.0.8.2")]);
    guest.wait_for_ping(address(1));
    let status = client.run("status");
    assert!(status.contains("\nvm    guest ") && !status.contains(" container "), "{status}");

    client.run("endpoint update vm --network other");
    guest.wait_for_ping(ip("10.0.8.1"));
    hosts.restart(0);
    assert_eq!(planned_mac(), mac);
    guest.wait_for_ping(ip("10.0.8.1"));

    client.run("endpoint update vm --address 10.0.8.67");
    assert_ne!(planned_mac(), mac, "another address in the same network gives a new default");
    client.run("endpoint rm vm");
    assert!(hosts.hosts[0].link("hdv-vm").is_none());
}
