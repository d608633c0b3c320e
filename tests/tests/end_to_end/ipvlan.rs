//! ipvlan networks: on the wire, endpoints have the parent's MAC address.

use tests::prelude::*;

/// The LAN host drops frames with any source MAC but the parent's, as cloud networks do.
const MAC_FILTER: &str = "nft add table netdev cloud && \
    nft add chain netdev cloud in '{ type filter hook ingress device eth0 priority 0; }' && \
    nft add rule netdev cloud in ether saddr != MAC ether saddr != 02:00:00:00:00:01 drop";

#[test]
fn endpoints_and_the_host_share_one_mac_address() {
    let testbed = Testbed::<Lan<2>>::lan();
    let [host, lan_host] = &testbed.hosts;
    let set_allowed_mac = |mac: &str| {
        host.run(&format!("ip link set eth0 address {mac}"));
        let rules = MAC_FILTER.replace("MAC", mac);
        lan_host.run(&format!("nft flush ruleset; ip neighbour flush all; {rules}"));
    };
    set_allowed_mac("02:00:00:00:00:11");
    lan_host.run("ip address add 2001:db8::12/64 dev eth0 nodad");
    lan_host.run("head -c 4M /dev/urandom > /tmp/file && busybox httpd -h /tmp");
    host.run("echo 1 > /proc/sys/net/ipv4/ip_forward");
    host.start_heddle();
    host.run("heddle network create lan --parent eth0 --ipvlan --subnet 192.0.2.0/24 --subnet 2001:db8::/64");
    for (kind, number) in [("tap", 21), ("veth", 22)] {
        host.run(&format!(
            "ip netns add {kind} && heddle endpoint create {kind} --network lan --kind {kind} --netns {kind} \
             --address 192.0.2.{number} --address 2001:db8::{number}"
        ));
    }
    let file_hash = lan_host.run("sha256sum < /tmp/file");
    let check = || {
        // The LAN host sends first, so that the endpoints' ARP and ND replies are tested too.
        for address in ["192.0.2.21", "192.0.2.22", "2001:db8::21", "2001:db8::22", "192.0.2.11"] {
            lan_host.retry(&format!("busybox ping -c 1 -W 1 {address}"));
        }
        lan_host.run("ip neighbour flush all");
        for client in ["ip netns exec tap", "ip netns exec veth"] {
            host.run(&format!("{client} ip neighbour flush all"));
            for server in ["192.0.2.12", "[2001:db8::12]"] {
                let fetch = format!("{client} timeout 30 busybox wget -qO- http://{server}/file");
                assert_eq!(host.run(&format!("{fetch} | sha256sum")), file_hash, "{fetch}");
            }
        }
    };
    check();
    host.run("heddle show flows | grep '^eth0:parent  *veth'");
    let read_forwarded = "awk '$1 == \"Ip:\" && $7 ~ /^[0-9]/ { print $7 }' /proc/net/snmp";
    assert_eq!(host.run(read_forwarded), "0", "the host routes none of the endpoints' packets");

    set_allowed_mac("02:00:00:00:00:12");
    check();
    host.run("tc qdisc delete dev eth0 clsact");
    check();
    host.kill_and_wait("heddle", "KILL");
    host.start_heddle();
    check();
    host.run("heddle stop --detach");
    assert_eq!(host.run("tc filter show dev eth0 ingress; tc filter show dev eth0 egress"), "");
}
