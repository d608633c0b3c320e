//! MAC addresses that are learned from tunnels, and virtual MAC addresses that move.

use tests::raw::test_frame;

use super::*;

/// Replaces a host's heddle with the kernel's VXLAN, whose device `vx` has the addresses of
/// guest 12.
fn use_kernel_vxlan(hosts: &mut Hosts<'_>, host: usize) {
    hosts.site.switches[host].take().unwrap().stop().unwrap();
    let tunnel = format!("type vxlan id 5000 remote {} dstport 4789", Site::address(0));
    hosts.hosts[host].exec(&format!("ip link add vx address {} up {tunnel}", mac(12)));
    add_addresses(&hosts.hosts[host], "vx", &[address(12)]);
}

#[test]
fn static_peers_are_learned_from_only_with_the_key_and_up_to_the_limit() {
    let testbed = Testbed::empty();
    let mut hosts = Hosts::start(&testbed, Fabric::StaticOverlay, 2);
    use_kernel_vxlan(&mut hosts, 1);
    let (client, peer) = (hosts.on(0), &hosts.hosts[1]);
    let flags = "--driver overlay --vni 5000 --anti-spoof=false --mac-limit 8 --peer host-2";
    client.run(&format!("network create vms {SUBNET} {flags}"));
    let guest = hosts.add_guest(0, 11);
    guest.wait_for_ping(address(1));
    assert!(!peer.can_ping(address(11)));

    client.run("network update vms --learning");
    peer.wait_for_pings(address(11));
    bulk_echo(peer, (address(11), ECHO_PORT));
    let raw = Raw::open(peer, "vx");
    for number in 100..150 {
        raw.send(&test_frame([BROADCAST, mac(number).0], 0, &[]), Offload::default());
    }
    let learned = || client.rows("fdb").iter().filter(|row| row["port"] == "host-2").count();
    wait_for_eq("the limit is reached", &8, learned);
    peer.assert_pings(address(11), 56);
    assert_eq!(learned(), 8);

    client.run("network update vms --learning=false");
    assert!(!peer.can_ping(address(11)));
}

#[test]
fn keepalived_with_a_virtual_mac_address_elects_one_master_in_an_encrypted_network() {
    let testbed = Testbed::empty();
    let flags = format!("{SUBNET} --anti-spoof=false --encrypted");
    let hosts = Hosts::with_network(&testbed, Fabric::Cluster, 3, &flags);
    let [mut first, second, client] =
        [0, 1, 2].map(|host: u8| hosts.add_guest(host.into(), 11 + host));
    first.wait_for_ping(address(12));
    let _routers = [(&first, 200), (&second, 100)].map(|(guest, priority)| {
        let config = format!(
            "vrrp_instance one {{\nversion 3\ninterface eth0\nuse_vmac\nvirtual_router_id 7\n\
             priority {priority}\nadvert_int 0.3\nvirtual_ipaddress {{\n10.0.9.100/32\n}}\n}}"
        );
        // Otherwise the ARP requests of `eth0` would name the virtual IP address.
        guest.set_sysctl("ipv4/conf/all/arp_announce", "2");
        let command = "keepalived --vrrp -nl -f /var/lib/conf -p /var/lib/pid -r /var/lib/vrrp-pid";
        Program::start(guest, &format!("echo '{config}' > /var/lib/conf; {command}"))
    });
    let is_master = |guest: &Container| guest.exec("ip address").contains("10.0.9.100");
    wait_until("there is one master", || is_master(&first) && !is_master(&second));
    client.wait_for_pings(address(100));
    assert_contains(&client.exec("ip neighbour show 10.0.9.100"), "00:00:5e:00:01:07");
    first.detach();
    client.wait_for_pings(address(100));
    first.attach(&hosts.hosts[0], 1).unwrap();
    wait_until("the second router yields", || !is_master(&second));
    client.wait_for_pings(address(100));

    // Cleartext VXLAN from a member's address adds no entry.
    let drops = || hosts.on(2).drops("cleartext");
    let drops_before = drops();
    let vxlan =
        [&[8, 0, 0, 0, 0, 0x13, 0x88, 0][..], &test_frame([BROADCAST, mac(99).0], 0, &[])].concat();
    hosts.hosts[0].bind_udp("0.0.0.0:0").send_to(&vxlan, (Site::address(2), 4789)).unwrap();
    wait_until("the packet is dropped", || drops() > drops_before);
    assert_eq!(hosts.on(2).row("fdb", "mac", &mac(99).to_string()), None);
}

#[test]
fn each_of_many_failovers_takes_effect_with_its_first_frame() {
    let testbed = Testbed::empty();
    let hosts = Hosts::single(&testbed, "--anti-spoof=false");
    let [client, routers @ ..] =
        [11, 12, 13].map(|number| hosts.add_tap(0, number, "--network vms"));
    for (failover, router) in routers.iter().cycle().take(8).enumerate() {
        let announcement = test_frame([BROADCAST, mac(99).0], failover, &[]);
        router.send(&announcement).unwrap();
        wait_for_frame(&client, &announcement);
        let request = test_frame([mac(99).0, mac(11).0], failover, &[]);
        client.send(&request).unwrap();
        wait_for_frame(router, &request);
        thread::sleep(Duration::from_secs(1));
    }
}
