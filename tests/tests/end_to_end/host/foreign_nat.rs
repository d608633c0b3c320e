//! NAT rules of the administrator and of other programs.

use std::net::SocketAddr;

use tests::Plan;

use super::probe::Source::Address;
use super::probe::probe;
use super::site::{HOST, OUTSIDE, PORT, Site, address, on_link, plan};

#[test]
fn an_administrators_snat_rule_wins() {
    let mut site = Site::start(plan());
    let second @ [four, six] = on_link(1, 11);
    let script = format!(
        "ip address add {four}/24 dev wan; ip address add {six}/64 dev wan nodad preferred_lft 0
         iptables -w -t nat -A POSTROUTING -s 10.200.1.0/24 -o wan -j SNAT --to-source {four}
         ip6tables -w -t nat -A POSTROUTING -s fd00:200:1::/64 -o wan -j SNAT --to-source {six}"
    );
    site.run("host", &script);
    site.check(&[
        probe("a", OUTSIDE, PORT).reaches("outside", Address(second)),
        probe("c", OUTSIDE, PORT).reaches("outside", Address(HOST)),
    ]);
}

/// kube-proxy's rules for a ClusterIP are like these.
#[test]
fn dnat_between_containers_keeps_the_clients_address() {
    for kind in [tests::Kind::Tap, tests::Kind::VethPacket] {
        let mut site = Site::start(Plan::pair("").all_of(kind));
        let (service, [a, b]) = (on_link(9, 1), [address(1, 2), address(1, 3)]);
        for ((program, from), to) in ["iptables", "ip6tables"].into_iter().zip(service).zip(b) {
            let to = SocketAddr::new(to, PORT);
            let rule = |protocol| {
                format!(
                    "{program} -w -t nat -A PREROUTING -d {from} -p {protocol} --dport 80 \
                     -j DNAT --to-destination {to}\n"
                )
            };
            site.run("host", &["tcp", "udp"].map(rule).concat());
        }
        // The same source port leads to the backend both ways at once.
        let [translated, direct] = [probe("a", service, 80), probe("a", b, PORT)]
            .map(|probe| probe.source_port(40_067).reaches("b", Address(a)));
        site.check(&[translated]);
        site.check(&[direct]);
        let probes = [probe("a", service, 80), probe("a", b, PORT)];
        site.check(&probes.map(|probe| probe.reaches("b", Address(a))));
    }
}
