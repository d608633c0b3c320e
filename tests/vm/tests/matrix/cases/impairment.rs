//! The packet generator on two cards, with devices of known behaviour between their cables.

use netdev::netns::Netns;
use tests::impairment::Bench;

use vm::echo;

use crate::rig::{Guest, eventually};

pub(crate) fn generator_counts(guest: &Guest) {
    guest.wire().run("for tap in tap0 tap1; do ip link set $tap nomaster mtu 1500; done");
    start_cards(guest);
    let bench = Bench {
        shell: &|script| guest.host().run(script),
        command: "heddle gen --to eth0 --from eth1".to_owned(),
        directory: "/tmp/heddle".to_owned(),
        rate: 1_000,
        device: &Netns::current().unwrap(),
        ports: ["tap0", "tap1"],
    };
    bench.check_mixed_faults();
    bench.check_reordering();
    bench.check_shaper();
    bench.check_delay();
    bench.check_late_frames();
    bench.check_interruption();
    bench.check_nat_router();
    bench.check_answers_through_nat();
    bench.check_connections();
    bench.check_next_hops();
    bench.check_conversation();
}

/// The guest's host traffic passes on both cards during a run, and nothing remains afterwards.
pub(crate) fn generator_modes(guest: &Guest) {
    guest.wire().run(
        "for tap in tap0 tap1; do ip link set $tap mtu 1500; ip link set $tap type bridge_slave isolated off; done
         ip address add 198.51.100.1/24 dev wire; ip address add 203.0.113.1/24 dev wire",
    );
    guest.host().run(
        "mkdir -p /tmp/heddle; echo 1 >/proc/sys/net/ipv4/conf/all/arp_ignore
         ip address add 198.51.100.2/24 dev eth0; ip address add 203.0.113.2/24 dev eth1",
    );
    start_cards(guest);
    let state = || {
        guest
            .host()
            .run("ip -d link show eth0; ip -d link show eth1; ethtool -k eth0; ethtool -k eth1")
    };
    let before = state();
    for (flag, mode) in [("", "zero-copy mode"), ("--copy", "copy mode (as requested)")] {
        let received = || {
            guest
                .wire()
                .run("grep tap0: /proc/net/dev")
                .split_whitespace()
                .nth(2)
                .unwrap()
                .parse::<u64>()
                .unwrap()
        };
        let old_count = received();
        guest.host().run(&format!(
            "cd /tmp/heddle; rm -f ended
             (heddle gen --to eth0 --from eth1 --rate 200pps --time 10m {flag} >report & echo $! >pid
              wait $! || true; touch ended) >log 2>&1 &"
        ));
        eventually(
            || if received() > old_count + 257 { Ok(()) } else { Err("no frames".to_owned()) },
        );
        for address in [[198, 51, 100, 2], [203, 0, 113, 2]] {
            guest.wire().check_tcp(address.into(), echo::PORT);
        }
        let report = guest.host().run(
            "cd /tmp/heddle; kill -INT $(cat pid); until [ -e ended ]; do sleep 0.1; done; cat log report",
        );
        let expected = [
            "lost 0 ".to_owned(),
            format!("eth0 uses AF_XDP in {mode}"),
            format!("eth1 uses AF_XDP in {mode}"),
        ];
        assert!(expected.iter().all(|text| report.contains(text)), "{report}");
        eventually(|| Some(state()).filter(|now| *now != before).map_or(Ok(()), Err));
    }
    guest.host().run("echo 0 >/proc/sys/net/ipv4/conf/all/arp_ignore");
}

fn start_cards(guest: &Guest) {
    guest.host().run("mkdir -p /tmp/heddle; ip link set eth0 up; ip link set eth1 up");
    guest
        .host()
        .wait_for("grep -qx 1 /sys/class/net/eth0/carrier; grep -qx 1 /sys/class/net/eth1/carrier");
}
