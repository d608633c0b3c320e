//! CNI with a DHCP server on the LAN, and on a full disk.

use tests::prelude::*;

fn cni_command(command: &str, container: &str, keys: &str) -> String {
    format!(
        "echo '{{\"cniVersion\": \"1.0.0\", \"name\": \"pods\", \"type\": \"heddle\", {keys}}}' | \
         CNI_COMMAND={command} CNI_CONTAINERID={container} CNI_NETNS=/run/netns/{container} \
         CNI_IFNAME=eth0 CNI_PATH=/usr/lib/cni heddle cni"
    )
}

#[test]
fn containers_lease_their_addresses_from_the_lan() {
    let testbed = Testbed::<Lan<2>>::lan();
    let [host, server] = &testbed.hosts;
    server.run(
        "printf '%s\\n' 'interface eth0' 'start 192.0.2.100' 'end 192.0.2.150' 'lease_file /tmp/leases' \
         'option subnet 255.255.255.0' 'option router 192.0.2.1' > /tmp/dhcp.conf && touch /tmp/leases",
    );
    server.spawn("dhcp", "busybox udhcpd -f -a 10 /tmp/dhcp.conf");
    host.spawn("dhcp", "/usr/lib/cni/dhcp daemon");
    host.retry("test -S /run/cni/dhcp.sock");
    host.start_heddle();
    let cni_keys = r#""parent": "eth0", "ipam": {"type": "dhcp"}"#;
    // The first container's ADD creates the network. The second ADD finds the network, which by
    // then has a subnet.
    for container in ["a", "b"] {
        host.run(&format!("ip netns add {container}"));
        let result = host.run(&cni_command("ADD", container, cni_keys));
        let address = host
            .run(&format!("ip -n {container} -4 -brief address show eth0 | awk '{{print $3 $4}}'"));
        let address = address.strip_suffix("/24").unwrap();
        assert_contains(&result, address);
        server.run(&format!(
            "grep 'ACK to {address}' /var/log/dhcp && busybox ping -c 1 -W 5 {address}"
        ));
        host.run(&format!("ip -n {container} route | grep 'default via 192.0.2.1'"));
    }
    for container in ["a", "b"] {
        host.run(&cni_command("DEL", container, cni_keys));
    }
    host.run("! heddle show ports | grep cni-");
}

#[test]
fn cni_del_succeeds_on_a_full_disk() {
    let testbed = Testbed::<Lan<2>>::lan();
    let host = &testbed.hosts[0];
    host.run("mkdir /var/lib/heddle && mount -t tmpfs -o size=16m tmpfs /var/lib/heddle");
    host.start_heddle();
    let cni_keys = r#""subnets": ["10.66.0.0/24"]"#;
    let containers: Vec<_> = (0..30).map(|number| format!("c{number}")).collect();
    let try_add = |container: &&String| {
        host.run(&format!("ip netns add {container}"));
        host.try_run(&cni_command("ADD", container, cni_keys)).status.success()
    };
    let fill_disk = || host.run("! cat /dev/zero >> /var/lib/heddle/filler");
    assert_eq!(containers[..3].iter().take_while(try_add).count(), 3);
    fill_disk();
    let added_count = 3 + containers[3..].iter().take_while(try_add).count();
    assert!(added_count < containers.len(), "the disk is not full");
    for container in &containers[..added_count] {
        fill_disk();
        host.run(&cni_command("DEL", container, cni_keys));
    }
    host.kill_and_wait("heddle", "KILL");
    host.run("rm /var/lib/heddle/filler");
    host.start_heddle();
    host.run("! heddle show ports | grep cni-");
}
