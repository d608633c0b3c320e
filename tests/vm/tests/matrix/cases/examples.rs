//! The files in `examples`, unchanged but for fingerprints, on cards with zero-copy AF_XDP. The
//! README shows the first. Each file's LAN on `eth1` is the wire's `tap1`.

use std::net::IpAddr;

use vm::echo;

use crate::rig::{Guest, Heddle};

/// The hosts on the LAN of `eth1`, and on the other LAN.
const NEAR_HOST: [u8; 4] = [198, 51, 100, 10];
const FAR_HOST: [u8; 4] = [198, 51, 100, 20];

/// The second LAN is the wire's bridge, and its host a namespace behind the guest's third card.
pub(crate) fn example_two_cards(guest: &Guest) {
    connect_near_host(guest);
    guest.host().run(&format!(
        "ip link set eth2 netns container; ip link set eth0 name eth2
         ip -n container address add {}/24 dev eth2; ip -n container link set eth2 up",
        IpAddr::from(FAR_HOST)
    ));
    let heddle = Heddle::start(guest, example!("two-cards.toml"));
    check_tcp_between_lans(guest);
    heddle.expect_zero_copy("left");
    heddle.expect_zero_copy("right");
    heddle.stop();
}

/// Host B is a namespace behind the guest's third card, with its own `/run` and state.
pub(crate) fn example_link(guest: &Guest) {
    const ON_HOST_B: &str = "mkdir -p /tmp/heddle/b /var/lib/heddle; cd /tmp/heddle/b
        mount --bind . /var/lib/heddle; mount -t tmpfs run /run";
    connect_near_host(guest);
    guest.host().run(&format!(
        "ip address add 192.0.2.11/24 dev eth0; ip link set eth0 up
         ip netns add b; ip link set eth2 netns b name eth0
         ip -n b address add 192.0.2.12/24 dev eth0; ip -n b link set eth0 up
         ip -n b link set lo up; ip -n b link add eth1 type veth peer name eth0 netns container
         ip -n container address add {}/24 dev eth0; ip -n container link set eth0 up",
        IpAddr::from(FAR_HOST)
    ));
    let host_b = guest.namespace("b");
    let fingerprint_a = guest.host().run("heddle fingerprint");
    let fingerprint_b = host_b.run(&format!("{ON_HOST_B}; heddle fingerprint"));
    host_b.run(&format!(
        "{ON_HOST_B}; cat >heddle.toml <<'END'\n{}\nEND
         heddle run --config heddle.toml >log 2>&1 &",
        with_fingerprint(example!("link-b.toml"), &fingerprint_a)
    ));
    let heddle = Heddle::start(guest, &with_fingerprint(example!("link-a.toml"), &fingerprint_b));
    check_tcp_between_lans(guest);
    heddle.expect_zero_copy("lan");
    heddle.expect_zero_copy("eth0");
    heddle.stop();
}

pub(crate) fn example_vip(guest: &Guest) {
    const GET: &str = "curl --silent --fail --noproxy '*' --max-time 40 http://198.51.100.100";
    connect_near_host(guest);
    guest.host().run(
        "for name in web-1 web-2; do
             ip netns add $name; mkdir -p /tmp/heddle/$name; cd /tmp/heddle/$name
             echo $name >index.html; seq 200000 >large; ip netns exec $name httpd
         done",
    );
    let heddle = Heddle::start(guest, example!("vip.toml"));
    for backend in ["web-1", "web-2"] {
        guest.wire().wait_for(&format!("{GET}/ | grep -x {backend}"));
    }
    let checksum = |command: &str| guest.wire().run(&format!("{command} | cksum"));
    assert_eq!(checksum(&format!("{GET}/large")), checksum("seq 200000"));
    heddle.expect_zero_copy("clients");
    heddle.stop();
}

fn connect_near_host(guest: &Guest) {
    let address = IpAddr::from(NEAR_HOST);
    guest
        .wire()
        .run(&format!("ip link set tap1 nomaster mtu 1500; ip address add {address}/24 dev tap1"));
}

/// Both hosts have an MTU of 1500, and open connections.
fn check_tcp_between_lans(guest: &Guest) {
    guest.wire().wait_for_ping(FAR_HOST.into(), 1280);
    guest.wire().check_tcp(FAR_HOST.into(), echo::PORT);
    guest.namespace("container").check_tcp(NEAR_HOST.into(), echo::PORT);
}

fn with_fingerprint(example: &str, fingerprint: &str) -> String {
    let placeholder = format!("sha256:{}", "0".repeat(64));
    assert!(example.contains(&placeholder), "{example}");
    // An example leaves this table to the file of `heddle setup`.
    example.replace(&placeholder, fingerprint) + "[underlay]\ndevice = \"eth0\"\n"
}
