//! The packet generator on two cards, with devices of known behaviour between their cables.

use netdev::netns::Netns;
use tests::impairment::Bench;

use crate::rig::Guest;

pub(crate) fn generator_counts(guest: &Guest) {
    guest.wire().run("for tap in tap0 tap1; do ip link set $tap nomaster mtu 1500; done");
    guest.host().run("mkdir -p /tmp/heddle; ip link set eth0 up; ip link set eth1 up");
    guest
        .host()
        .wait_for("grep -qx 1 /sys/class/net/eth0/carrier; grep -qx 1 /sys/class/net/eth1/carrier");
    let bench = Bench {
        shell: &|script| guest.host().run(script),
        command: "heddle perf gen --to eth0 --from eth1".to_owned(),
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
}
