//! An underlay that names no device follows the swarm's data path, or else the default route. These
//! tests report the data path as the Docker integration does; `swarm_faults` has real engines.

use tests::prelude::*;

const CONFIG: &str = "/etc/heddle/heddle.toml";
/// Adds a second card, whose other end is not connected.
const ADD_CARD: &str = "ip link add eth1 up mtu 1400 type veth peer name wire1 && \
                        ip link set wire1 up && ip address add 198.51.100.11/24 dev eth1";

#[test]
fn the_underlay_follows_the_default_route_and_then_the_data_path() {
    let testbed = Testbed::<Lan<1>>::lan();
    let [host] = &testbed.hosts;
    host.run(&format!("ip route delete default && heddle setup && ! grep device {CONFIG}"));
    host.start_heddle();
    host.run("heddle show ports --all | grep 'no default route'");
    host.run("(heddle doctor; true) | grep '^warning *device underlay'");
    host.run("heddle network create far --driver overlay --subnet 10.0.9.0/24");
    host.run(&format!("{ADD_CARD} && ip route add default via 198.51.100.1"));
    wait_for_underlay(host, "eth1", "198.51.100.11");
    host.run("heddle network inspect far | grep '\"mtu\": 1350'");
    host.run("ip route replace default via 192.0.2.1");
    wait_for_underlay(host, "eth0", "192.0.2.11");

    report_data_path(host, "198.51.100.11", "192.0.2.11");
    wait_for_underlay(host, "eth1", "198.51.100.11");
    // At a boot, the device may be missing when heddle starts and when the engine reports.
    host.kill_and_wait("heddle", "TERM");
    host.run("ip link delete eth1");
    host.start_heddle();
    report_data_path(host, "198.51.100.11", "192.0.2.11");
    host.run("heddle show ports --all | grep 'there is no device `eth1`'");
    host.run(ADD_CARD);
    wait_for_underlay(host, "eth1", "198.51.100.11");
    host.run("ip -4 address flush dev eth1 && ip address add 198.51.100.67/24 dev eth1");
    wait_for_underlay(host, "eth1", "198.51.100.67");

    // No other host can reach a loopback address.
    report_data_path(host, "127.0.0.1", "127.0.0.1");
    wait_for_underlay(host, "eth0", "192.0.2.11");

    // Behind NAT, the host has only the bound address.
    report_data_path(host, "203.0.113.67", "198.51.100.67");
    wait_for_underlay(host, "eth1", "198.51.100.67");
    host.run("heddle cluster init && heddle cluster status | grep 203.0.113.67");

    put_swarm(host, "data-path", &json!({ "address": null }));
    wait_for_underlay(host, "eth0", "192.0.2.11");
}

#[test]
fn a_named_device_wins_and_the_log_and_doctor_name_its_line() {
    let testbed = Testbed::<Lan<1>>::lan();
    let [host] = &testbed.hosts;
    host.run(&format!(
        "{ADD_CARD} && heddle setup --underlay eth0 && heddle setup --underlay eth0"
    ));
    assert_contains(&host.error_of("heddle setup --underlay eth1"), "has another [underlay]");
    host.start_heddle();
    report_data_path(host, "192.0.2.11", "192.0.2.11");
    host.run("! (heddle doctor --all; true) | grep 'data path'");

    report_data_path(host, "198.51.100.11", "192.0.2.11");
    let advice = format!("'delete `device = \"eth0\"` from \\[underlay\\] in {CONFIG}'");
    host.run(&format!("(heddle doctor; true) | grep {advice}"));
    host.retry(&format!("grep {advice} /var/log/heddle"));
    wait_for_underlay(host, "eth0", "192.0.2.11");

    host.run(&format!("sed -i '/^device/d' {CONFIG} && heddle reload"));
    wait_for_underlay(host, "eth1", "198.51.100.11");
    host.run("! (heddle doctor --all; true) | grep 'data path'");
}

/// The cluster is formed over IPv4 on the LAN, and then moves to IPv6 on a device without Ethernet.
#[test]
fn a_running_cluster_moves_to_a_vpn() {
    let testbed = Testbed::<Lan<2>>::lan();
    let [first, second] = &testbed.hosts;
    for (host, number) in testbed.hosts.iter().zip(1..) {
        let peer = format!("192.0.2.{}:51820", 13 - number);
        let tun = "TUN,tun-name=vpn0,iff-no-pi,iff-up";
        host.spawn("vpn", &format!("socat UDP-DATAGRAM:{peer},bind=:51820 {tun}"));
        host.retry(&format!(
            "ip link set vpn0 mtu 1420 && ip address add fd00:67::{number}/64 dev vpn0 nodad"
        ));
        host.run("heddle setup");
        host.start_heddle();
    }
    first.run("heddle cluster init");
    second.run(&format!("heddle cluster join {} 192.0.2.11", first.run("heddle cluster token")));
    let networks = [("clear", 9, "", 1350), ("secret", 10, "--encrypted", 1310)];
    for (name, subnet, flag, _) in networks {
        first.run(&format!(
            "heddle network create {name} --driver overlay --subnet 10.0.{subnet}.0/24 {flag}"
        ));
        for (host, number) in testbed.hosts.iter().zip(1..) {
            host.run(&format!("ip netns add {name}"));
            host.retry(&format!(
                "heddle endpoint create {name}-{number} --network {name} --kind veth --netns {name}"
            ));
        }
    }
    for (host, number) in testbed.hosts.iter().zip(1..) {
        report_data_path(host, &format!("fd00:67::{number}"), "192.0.2.11");
        host.run(
            "nft 'table inet f { chain in { type filter hook input priority 0; \
             iif eth0 meta l4proto { tcp, udp } th dport != 51820 drop; }; }'",
        );
    }
    put_swarm(second, "managers", &json!({ "addresses": ["[fd00:67::1]:7950"] }));
    for (name, _, _, max_mtu) in networks {
        let in_container = format!("ip netns exec {name}");
        let mtu = first.run(&format!("{in_container} cat /sys/class/net/eth0/mtu"));
        assert!((max_mtu - 20..=max_mtu).contains(&mtu.parse().unwrap()), "{name}: {mtu}");
        let server =
            second.run(&format!("ip -n {name} -brief -4 address | grep -o '10\\.[0-9.]*'"));
        second.spawn(name, &format!("{in_container} socat TCP-LISTEN:7,fork EXEC:cat"));
        let client =
            format!("{in_container} timeout 10 socat -t 5 - TCP:{server}:7,connect-timeout=1");
        first.retry(&format!("head -c 1000000 /dev/zero | {client} | wc -c | grep -x 1000000"));
    }
}

fn report_data_path(host: &Machine, address: &str, bound: &str) {
    put_swarm(host, "data-path", &json!({ "address": address, "bound": bound }));
}

fn put_swarm(host: &Machine, part: &str, body: &Value) {
    let socket = config::HostConfig::default().api;
    host.run(&format!(
        "curl --fail-with-body --silent --unix-socket {} --request PUT --json '{body}' \
         http://heddle/v1/swarm/{part}",
        socket.display()
    ));
}

fn wait_for_underlay(host: &Machine, device: &str, address: &str) {
    wait_until(&format!("the underlay has {address} on {device}"), || {
        let view: api::show::ports::View =
            serde_json::from_str(&host.run("heddle show ports --json")).unwrap();
        let underlay = view.ports.iter().find(|port| port.kind == "underlay").unwrap();
        underlay.name == device
            && underlay.state == State::Serving
            && underlay.addresses[0] == address
    });
}
