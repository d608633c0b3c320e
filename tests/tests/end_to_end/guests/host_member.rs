//! The host as a member of networks: with a device of its own, with its addresses on a parent, or
//! with the gateway's.

use super::*;

const HOST: u8 = 2;

/// Checks TCP in both directions, each with address resolution.
#[track_caller]
fn assert_both_ways(host: &Container, other: &Container, [own, far]: [IpAddr; 2]) {
    for (client, server) in [(host, far), (other, own)] {
        [host, other].iter().for_each(|side| _ = side.exec("ip neighbour flush all"));
        wait_for_server(client, (server, ECHO_PORT));
        bulk_echo(client, (server, ECHO_PORT));
    }
}

#[track_caller]
fn assert_unreachable(client: &Container, server: IpAddr) {
    assert!(!client.can_connect((server, ECHO_PORT), Duration::from_millis(300)), "{server}");
}

/// Adds VLAN 11 without a card, and a firewall guest on a trunk that has the address 1 there.
fn add_firewall(hosts: &Hosts<'_>, flags: &str) -> (Container, Tagger) {
    let client = hosts.on(0);
    client.run(&format!("network create vms --driver vlan --vlan 11 {flags}"));
    client.run("network create all --driver vlan --trunk 11 --trunk 12");
    client.run("guest create firewall --network all");
    let firewall = hosts.testbed.add_namespace("firewall");
    let trunk = (hosts.hosts[0].netns(), "hdv-firewall");
    let tagger = Tagger::start(trunk, &[(11, (firewall.netns(), "eth0"))]);
    add_addresses(&firewall, "eth0", &[address(1)]);
    [&firewall, &hosts.hosts[0]].into_iter().for_each(|side| serve(side, ECHO_PORT, 0));
    (firewall, tagger)
}

#[test]
fn host_port_routes_through_a_firewall_guest_under_its_own_rules() {
    let testbed = Testbed::empty();
    let hosts = Hosts::start(&testbed, Fabric::Lan, 1);
    let (host, client) = (&hosts.hosts[0], hosts.on(0));
    let (firewall, _tagger) = add_firewall(&hosts, &format!("{SUBNET} --reserved router=10.0.9.1"));
    client.run("endpoint create mgmt --kind host --network vms --address 10.0.9.2");
    assert_both_ways(host, &firewall, [address(HOST), address(1)]);
    wait_for_status(&client, &["mgmt host vms", "Nothing needs attention"]);

    firewall.exec("ip address add 203.0.113.1/32 dev eth0");
    host.wait_for_ping(ip("203.0.113.1"));
    host.exec("ip route add default via 192.0.2.1 metric 20600");
    assert_contains(&host.exec("ip route get 203.0.113.1"), "dev eth0");

    client.run(&["endpoint", "update", "mgmt", "--acl", "allow tcp to any"]);
    bulk_echo(host, (address(1), ECHO_PORT));
    assert_unreachable(&firewall, address(HOST));
    client.run("endpoint rm mgmt");
    assert!(host.link("mgmt").is_none());
}

#[test]
fn host_port_without_an_address_keeps_what_the_hosts_programs_configure() {
    let testbed = Testbed::empty();
    let mut hosts = Hosts::start(&testbed, Fabric::Lan, 2);
    add_addresses(&hosts.lan, "br0", &[address(1)]);
    let _server = start_dnsmasq(&hosts.lan, 100);
    for host in 0..2 {
        hosts.hosts[host].exec("ip address flush dev eth0");
        hosts.on(host).run("network create vms");
        hosts.on(host).run("endpoint create card --network vms --kind device --device eth0 --lan");
        hosts.on(host).run("endpoint create mgmt --network vms --kind host");
    }
    let [link, other_link] = [0, 1].map(|host| hosts.hosts[host].link("mgmt").unwrap());
    assert_ne!(link.mac, other_link.mac);
    let host = hosts.hosts[0].reopen();
    let request = "busybox udhcpc -fnq -i mgmt -t 2 -T 1 -s /bin/true 2>&1 || true";
    wait_until("it has a lease", || host.sh(request).contains("lease of 10.0.9.100 obtained"));
    host.sh(
        "ip address add 10.0.9.100/24 dev mgmt; ip route add default via 10.0.9.1 proto static",
    );
    host.wait_for_pings(address(1));

    let client = hosts.on(0);
    hosts.restart(0);
    client.run("network create other --mtu 1400");
    client.run("endpoint update mgmt --network other");
    assert!(!host.can_ping(address(1)));
    client.run("endpoint update mgmt --network vms");
    host.wait_for_pings(address(1));
    let new_link = host.link("mgmt").unwrap();
    assert_eq!((new_link.index, new_link.mac, new_link.mtu), (link.index, link.mac, 1500));
    assert_contains(&host.exec("ip route show default"), "via 10.0.9.1 dev mgmt");
}

#[test]
fn host_has_the_gateway_of_a_vlan_without_a_card_only_with_the_key_and_does_not_route_it() {
    let testbed = Testbed::empty();
    let hosts = Hosts::start(&testbed, Fabric::Lan, 1);
    let (host, client) = (&hosts.hosts[0], hosts.on(0));
    let (firewall, _tagger) = add_firewall(&hosts, &format!("{SUBNET} --gateway 10.0.9.2"));
    firewall.wait_for_ping(address(HOST));
    assert_unreachable(&firewall, address(HOST));

    client.run("network update vms --host-member");
    assert_both_ways(host, &firewall, [address(HOST), address(1)]);
    firewall.sh("ip address add 203.0.113.1/32 dev eth0; ip route add default via 10.0.9.2");
    host.exec("ip route add default via 10.0.9.1");
    bulk_echo(host, (ip("203.0.113.1"), ECHO_PORT));
    add_addresses(&hosts.lan, "br0", &[ip("192.0.2.1")]);
    assert!(host.can_ping(ip("192.0.2.1")) && !firewall.can_ping(ip("192.0.2.1")));
    assert_contains(&client.run("status"), "Nothing needs attention");

    client.run("network update vms --host-member=false");
    assert_unreachable(&firewall, address(HOST));
}

#[test]
fn host_on_a_parent_reaches_containers_vips_and_second_mac_addresses_only_with_the_key() {
    let testbed = Testbed::empty();
    let flags = format!("{SUBNET} --subnet fd00:9::/64 --gateway 10.0.9.254");
    let hosts = Hosts::with_network(&testbed, Fabric::Lan, 1, &flags);
    let (host, client) = (&hosts.hosts[0], hosts.on(0));
    add_addresses(host, "eth0", &[address(HOST), ip("fd00:9::2")]);
    add_addresses(&hosts.lan, "br0", &[address(1)]);
    [host, &hosts.lan].into_iter().for_each(|side| serve(side, ECHO_PORT, 0));
    let container = hosts.add_container(0, 20, "--network vms --address fd00:9::20");
    let guest = hosts.add_guest(0, 11);
    client.run("endpoint update vm11 --anti-spoof=false");
    let nested = hosts.add_behind(&guest, 12);
    client.run(&format!(
        "service create web --network vms --vip 10.0.9.100 --port {ECHO_PORT} --backend c20"
    ));
    for number in [20, 12, 100] {
        wait_for_server(&hosts.lan, (address(number), ECHO_PORT));
        assert_unreachable(host, address(number));
    }

    client.run("network update vms --host-member");
    assert_both_ways(host, &container, [address(HOST), address(20)]);
    assert_both_ways(host, &container, [ip("fd00:9::2"), ip("fd00:9::20")]);
    assert_both_ways(host, &nested, [address(HOST), address(12)]);
    assert_both_ways(host, &hosts.lan, [address(HOST), address(1)]);
    bulk_echo(host, (address(100), ECHO_PORT));
    assert_contains(&client.run("status"), "Nothing needs attention");
    client.run(&["endpoint", "update", "c20", "--acl", "allow tcp to any"]);
    assert_unreachable(host, address(20));

    client.run("network update vms --host-member=false");
    assert_unreachable(&container, address(HOST));
    assert_unreachable(host, address(12));
}

/// The second host has a LAN port in the overlay `vms`. Returns a machine on that LAN.
fn link_office(hosts: &Hosts<'_>, server_flags: &str) -> Container {
    let overlay = "network create vms --driver overlay --vni 5000 --fragment";
    hosts
        .on(0)
        .run(&format!("{overlay} --peer host-2 --anti-spoof=false --learning {server_flags}"));
    hosts.on(1).run(&format!("{overlay} --peer host-1"));
    let desktop = hosts.testbed.add_namespace("desktop");
    let netns = desktop.netns_name();
    hosts.hosts[1].exec(&format!("ip link add eth1 up type veth peer name eth0 netns {netns}"));
    desktop.exec("ip link set eth0 up");
    add_addresses(&desktop, "eth0", &[address(50)]);
    hosts.on(1).run("endpoint create lan --network vms --kind device --device eth1 --lan");
    [&desktop, &hosts.hosts[0]].into_iter().for_each(|side| serve(side, ECHO_PORT, 0));
    desktop
}

#[test]
fn server_with_the_gateways_address_reaches_the_lan_of_a_peer_only_with_the_key() {
    let testbed = Testbed::empty();
    let hosts = Hosts::start(&testbed, Fabric::StaticOverlay, 2);
    let desktop = link_office(&hosts, &format!("{SUBNET} --gateway 10.0.9.2"));
    desktop.wait_for_ping(address(HOST));
    assert_unreachable(&desktop, address(HOST));
    hosts.on(0).run("network update vms --host-member");
    assert_both_ways(&hosts.hosts[0], &desktop, [address(HOST), address(50)]);
    hosts.hosts[0].assert_pings(address(50), 1472);
}

#[test]
fn server_does_not_route_for_the_lan_of_a_peer() {
    let testbed = Testbed::empty();
    let hosts = Hosts::start(&testbed, Fabric::StaticOverlay, 2);
    let desktop = link_office(&hosts, &format!("{SUBNET} --gateway 10.0.9.2 --host-member"));
    let outside = ip("192.0.2.1");
    add_addresses(&hosts.lan, "br0", &[outside]);
    serve(&hosts.lan, ECHO_PORT, 0);
    wait_for_server(&desktop, (address(HOST), ECHO_PORT));
    desktop.exec("ip route add default via 10.0.9.2");
    assert_unreachable(&desktop, outside);
    // Remote endpoints reply to the server's kernel at this address.
    let relay = pipelines::nat::published::RELAY_MAC;
    desktop.exec(&format!("ip neighbour replace 10.0.9.2 dev eth0 lladdr {relay}"));
    assert_unreachable(&desktop, outside);
    hosts.on(0).wait_for_drops("lan_not_routed", 1);
}

#[test]
fn server_with_a_host_port_reaches_the_lan_of_a_peer() {
    let testbed = Testbed::empty();
    let hosts = Hosts::start(&testbed, Fabric::StaticOverlay, 2);
    let desktop = link_office(&hosts, "--mtu 1500");
    hosts.on(0).run("endpoint create office --network vms --kind host --address 10.0.9.2/24");
    assert_both_ways(&hosts.hosts[0], &desktop, [address(HOST), address(50)]);
    hosts.hosts[0].assert_pings(address(50), 1472);
}

#[test]
fn host_joins_a_clusters_network_only_by_its_own_command() {
    let testbed = Testbed::empty();
    let hosts = Hosts::with_network(&testbed, Fabric::Cluster, 2, SUBNET);
    let create = "network create other --driver overlay --subnet 10.0.8.0/24 --host-member";
    for command in [create, "network update vms --host-member"] {
        assert_contains(&hosts.on(0).error_of(command), "--kind host");
    }
    let container = hosts.add_container(0, 20, "--network vms");
    hosts.on(1).run("endpoint create mgmt --network vms --kind host --address 10.0.9.200");
    serve(&hosts.hosts[1], ECHO_PORT, 0);
    assert_both_ways(&hosts.hosts[1], &container, [address(200), address(20)]);
}

#[test]
fn host_port_replaces_the_gateways_device_and_egress_and_published_ports_go_on() {
    let testbed = Testbed::empty();
    let hosts = Hosts::single(&testbed, SUBNET);
    let (host, client) = (&hosts.hosts[0], hosts.on(0));
    add_addresses(&hosts.lan, "br0", &[ip("192.0.2.1")]);
    [host, &hosts.lan].into_iter().for_each(|side| serve(side, ECHO_PORT, 0));
    let container = hosts.add_container(0, 20, "--network vms");
    client.run(&format!("service create web --network vms --port 8080:{ECHO_PORT} --backend c20"));
    for (command, device, own) in [
        ("endpoint create mgmt --network vms --kind host --address 10.0.9.200", "mgmt", 200),
        ("endpoint rm mgmt", "br-hd-vms", 1),
    ] {
        client.run(command);
        wait_until(device, || host.exec("ip route show 10.0.9.0/24").contains(device));
        assert_eq!(host.link("br-hd-vms").is_some(), own == 1);
        assert_both_ways(host, &container, [address(own), address(20)]);
        bulk_echo(&container, (ip("192.0.2.1"), ECHO_PORT));
        bulk_echo(&hosts.lan, (Site::address(0), 8080));
        assert_contains(&client.run("status"), "Nothing needs attention");
    }
}

#[test]
fn host_port_opens_its_network_neither_to_other_networks_nor_to_the_outside() {
    let testbed = Testbed::empty();
    let hosts = Hosts::single(&testbed, &format!("{SUBNET} --internal"));
    let (host, client) = (&hosts.hosts[0], hosts.on(0));
    host.set_sysctl("ipv4/ip_forward", "1");
    add_addresses(&hosts.lan, "br0", &[ip("192.0.2.1")]);
    hosts.lan.exec(&format!("ip route add 10.0.9.0/24 via {}", Site::address(0)));
    serve(&hosts.lan, ECHO_PORT, 0);
    let container = hosts.add_container(0, 20, "--network vms");
    let other = testbed.add_namespace("other");
    client.run("network create other --subnet 10.0.8.0/24");
    let netns = other.netns_name();
    client.run(&format!("endpoint create other --kind veth --netns {netns} --network other"));
    wait_for_server(&other, (ip("192.0.2.1"), ECHO_PORT));
    let explain = || client.command("explain tcp other 10.0.9.20:80").output().unwrap().stdout;
    assert_contains(&String::from_utf8(explain()).unwrap(), "keep networks from reaching");

    client.run("endpoint create mgmt --network vms --kind host --address 10.0.9.200");
    container.exec("ip route add default via 10.0.9.200");
    wait_for_server(host, (address(20), ECHO_PORT));
    [&other, &hosts.lan].into_iter().for_each(|side| assert_unreachable(side, address(20)));
    assert_unreachable(&container, ip("192.0.2.1"));
    assert_contains(&String::from_utf8(explain()).unwrap(), "keep networks from reaching");
}

#[test]
fn guests_use_the_leases_of_a_server_on_a_host_port_and_explain_knows_the_hosts_address() {
    let testbed = Testbed::empty();
    let hosts = Hosts::single(&testbed, "");
    let (host, client) = (&hosts.hosts[0], hosts.on(0));
    let create = "endpoint create mgmt --network vms --kind host";
    assert_contains(&client.error_of(&format!("{create} --anti-spoof")), "an `address`");
    client.run(create);
    add_addresses(host, "mgmt", &[address(1)]);
    let _server = start_dnsmasq(host, 100);
    hosts.create_port(0, 11, "--network vms");
    let guest = hosts.boot(0, 11);
    wait_until("it has a lease", || udhcpc_log(&guest).contains("lease of 10.0.9.100 obtained"));
    add_addresses(&guest, "eth0", &[address(100)]);
    guest.wait_for_pings(address(1));
    let explain = || client.try_run("explain tcp 10.0.9.1 vm11:80").unwrap_or_default();
    wait_until("the daemon has seen the guest's link", || explain().contains("forwarded to vm11"));
    assert_contains(&client.run("explain tcp vm11 10.0.9.1:80"), "this host has 10.0.9.1 on mgmt");
}

#[test]
fn status_names_a_port_with_the_mac_address_of_its_parent() {
    let testbed = Testbed::empty();
    let hosts = Hosts::with_network(&testbed, Fabric::Lan, 1, "");
    let mac = hosts.hosts[0].link("eth0").unwrap().mac;
    hosts.on(0).run(&format!("endpoint create mgmt --network vms --kind host --mac {mac}"));
    wait_for_status(&hosts.on(0), &["it has the MAC address of eth0"]);
}
