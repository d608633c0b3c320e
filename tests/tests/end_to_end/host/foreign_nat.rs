//! NAT rules of the administrator and of other programs.

use super::*;

#[test]
fn an_administrators_snat_rule_takes_precedence_over_masquerading() {
    let mut setup = HostSetup::start(plan(""));
    let snat_ips @ [ipv4, ipv6] = link_ips(1, 11);
    let script = format!(
        "ip address add {ipv4}/24 dev wan; ip address add {ipv6}/64 dev wan nodad preferred_lft 0
         iptables -w -t nat -A POSTROUTING -s 10.200.1.0/24 -o wan -j SNAT --to-source {ipv4}
         ip6tables -w -t nat -A POSTROUTING -s fd00:200:1::/64 -o wan -j SNAT --to-source {ipv6}"
    );
    setup.run("host", &script);
    setup.netns("host").wait_for_nodad_addresses();
    setup.check(&[probe("a", OUTSIDE, PORT).reaches("outside", Address(snat_ips)), egress("c")]);
}

/// Another program's masquerade rule can choose a source port from the range that heddle's health
/// checks use.
#[test]
fn a_flow_masqueraded_to_a_health_check_source_port_gets_its_replies() {
    for kind in [Kind::Tap, Kind::VethPacket] {
        let mut setup = HostSetup::start(Plan::pair("").with_all_ports_as(kind));
        let options = format!("--network web --port {PORT} --backend a --health tcp");
        setup.testbed.run(&format!("service create checked {options}"));
        let [ipv4, ipv6] = address(1, 2);
        setup.nft(&format!(
            "table inet foreign {{
                 chain prerouting {{
                     type nat hook prerouting priority dstnat
                     meta l4proto {{ tcp, udp }} th dport 80 dnat ip to {ipv4}:{PORT}
                     meta l4proto {{ tcp, udp }} th dport 80 dnat ip6 to [{ipv6}]:{PORT}
                 }}
                 chain postrouting {{
                     type nat hook postrouting priority srcnat
                     ct status dnat meta l4proto {{ tcp, udp }} masquerade to :61440-65535
                 }}
             }}"
        ));
        setup.check(&[probe("outside", HOST, 80).reaches("a", Address(gateway(1)))]);
    }
}

#[test]
fn workers_see_only_the_syn_of_a_connection_that_the_kernel_translates() {
    const CONNECTIONS: u64 = 100;
    let setup = HostSetup::start(Plan::pair("").with_all_ports_as(Kind::VethPacket));
    let [service, _] = link_ips(9, 1);
    let [backend, _] = address(1, 3);
    setup.nft(&format!(
        "table ip foreign {{
             chain prerouting {{
                 type nat hook prerouting priority dstnat
                 ip daddr {service} dnat to {backend}
             }}
         }}"
    ));
    let testbed = &setup.testbed;
    serve(testbed.container("b"), 67, 0);
    let connect = || open(testbed.container("a"), (service, 67));
    let mut streams = vec![connect()];
    let old_packets = testbed.handled_packets();
    streams.extend((0..CONNECTIONS).map(|_| connect()));
    let packets = testbed.handled_packets() - old_packets;
    assert!(packets < CONNECTIONS * 3 / 2, "{packets} packets");
}

/// The DNAT rules in this test resemble those that kube-proxy installs for a ClusterIP.
#[test]
fn dnat_between_containers_keeps_the_clients_address() {
    for kind in [Kind::Tap, Kind::VethPacket] {
        let mut setup = HostSetup::start(Plan::pair("").with_all_ports_as(kind));
        let (service, [a, b]) = (link_ips(9, 1), [address(1, 2), address(1, 3)]);
        for ((program, from), to) in ["iptables", "ip6tables"].into_iter().zip(service).zip(b) {
            let to = SocketAddr::new(to, PORT);
            for protocol in ["tcp", "udp"] {
                let rule =
                    format!("-d {from} -p {protocol} --dport 80 -j DNAT --to-destination {to}");
                setup.run("host", &format!("{program} -w -t nat -A PREROUTING {rule}"));
            }
        }
        // The same source port reaches the backend both through DNAT and directly.
        let probes = [probe("a", service, 80), probe("a", b, PORT)];
        for port in [40_067, 20_067] {
            for probe in probes {
                setup.check(&[probe.source_port(port).reaches("b", Address(a))]);
            }
        }
        setup.check(&probes.map(|probe| probe.reaches("b", Address(a))));
    }
}
