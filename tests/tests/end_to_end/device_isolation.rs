//! What is behind a port of kind `device` reaches only heddle, not the stack of the device's
//! namespace.

use tests::prelude::*;

/// Creates the device `vm0` with a guest behind it. Both ends have a link-local address.
const PLUG_GUEST: &str = "ip link add vm0 up type veth peer name eth0 address 02:00:00:00:00:67 netns guest &&
    ip address add fe80::1/64 dev vm0 nodad && ip -n guest link set eth0 up &&
    ip -n guest address add fe80::2/64 dev eth0 nodad && ip -n guest address add 10.240.0.67/16 dev eth0";
const CREATE_PORT: &str = "heddle endpoint create vm --network default --kind device --device vm0 \
                           --address 10.240.0.67 --mac 02:00:00:00:00:67";
/// Only the kernel answers these: heddle has neither address in the guest's network.
const PING_HOST: &str = "ip netns exec guest busybox ping -6 -c 1 -W 1 fe80::1%eth0";
const ARP_FOR_HOST: &str = "ip netns exec guest busybox arping -f -w 1 -I eth0 192.0.2.11";
const PING_GATEWAY: &str = "ip netns exec guest busybox ping -c 1 -W 1 10.240.0.1";

test_cases! {
    frames_reach_only_heddle_until_the_port_is_removed_with_af_packet: check_lifetime("af_packet"),
    frames_reach_only_heddle_until_the_port_is_removed_with_af_xdp: check_lifetime("af_xdp"),
}

fn check_lifetime(io: &str) {
    let testbed = start();
    let [host] = &testbed.hosts;
    wait_until_shared(host);
    host.run(&format!("{CREATE_PORT} --io {io}"));
    assert_isolated(host);
    host.retry(PING_GATEWAY);
    host.kill_and_wait("heddle", "KILL");
    assert_isolated(host);

    // A guest restarts while heddle is down, and gets a new device.
    host.run(&format!("ip link delete vm0 && {PLUG_GUEST}"));
    assert_isolated(host);
    // At a boot, `heddle-isolation.service` restores the tables.
    host.run("nft flush ruleset");
    wait_until_shared(host);
    host.run("nft -f /var/lib/heddle/isolated-by-name");
    assert_isolated(host);
    host.start_heddle();
    host.run("heddle upgrade");
    assert_isolated(host);
    host.retry(PING_GATEWAY);

    host.run("heddle endpoint rm vm");
    wait_until_shared(host);
    host.run("! tc qdisc show dev vm0 | grep clsact && ! nft list tables | grep heddle-ports");
}

#[test]
fn a_device_with_a_configured_address_stays_shared_with_a_warning() {
    let testbed = start();
    let [host] = &testbed.hosts;
    // An address from a router advertisement does not count: the guest may have sent that.
    host.run("ip address add 2001:db8::1/64 dev vm0 valid_lft 600 preferred_lft 600");
    host.run(CREATE_PORT);
    assert_isolated(host);
    host.run("! (heddle doctor; true) | grep -e isolation -e heddle-ports");
    for (add, remove) in [
        ("ip address add 198.51.100.1/24 dev vm0", "ip -4 address flush dev vm0"),
        (
            "ip link add upper link vm0 up type macvlan && ip address add 198.51.100.1/24 dev upper",
            "ip link delete upper",
        ),
    ] {
        host.run(add);
        wait_until_shared(host);
        host.retry("(heddle doctor; true) | grep '^warning *isolation vm .*198.51.100.1'");
        host.run(remove);
        host.retry("! (heddle doctor --all; true) | grep isolation");
        assert_isolated(host);
    }
    assert_eq!(host.run("grep -c 'WARN.*198.51.100.1 on `vm0`' /var/log/heddle"), "2");
    host.run("nft flush ruleset");
    host.retry("nft list ruleset | grep vm0");
    host.run("heddle stop --detach");
    wait_until_shared(host);
}

#[test]
fn a_device_in_another_namespace_is_released_if_its_port_is_removed_while_heddle_is_down() {
    let testbed = start();
    let [host] = &testbed.hosts;
    host.run(
        "ip netns add other && ip link set vm0 netns other up &&
         ip -n other address add fe80::1/64 dev vm0 nodad",
    );
    host.retry(PING_HOST);
    let port = r#"[[port]]\nnetwork = "default"\nname = "vm"\nkind = "device"\ndevice = "vm0"\nnetns = "other"\n"#;
    host.run(&format!(
        "cp /etc/heddle/heddle.toml /run/saved && printf '{port}' >> /etc/heddle/heddle.toml"
    ));
    host.run("heddle reload");
    host.kill_and_wait("heddle", "TERM");
    host.run(&format!("! {PING_HOST} && cp /run/saved /etc/heddle/heddle.toml"));
    host.start_heddle();
    host.retry(PING_HOST);
}

#[test]
fn a_removed_filter_is_attached_again_in_any_namespace() {
    let testbed = start();
    let [host] = &testbed.hosts;
    host.run("ip netns add other && ip -n other link add vm1 up type veth peer name far");
    host.run(CREATE_PORT);
    host.run(
        "heddle endpoint create vm1 --network default --kind device --device vm1 --netns other",
    );
    for (tc, device) in [("tc", "vm0"), ("tc -n other", "vm1")] {
        let has_filter = format!("{tc} filter show dev {device} ingress | grep 'pref 2 .*handle'");
        host.retry(&has_filter);
        host.run(&format!("{tc} qdisc delete dev {device} clsact"));
        host.retry(&has_filter);
    }
}

fn start() -> Testbed<Lan<1>> {
    let testbed = Testbed::lan();
    let [host] = &testbed.hosts;
    host.run("echo 0 | tee /proc/sys/net/ipv4/conf/{all,default}/rp_filter");
    host.run(&format!("heddle setup && ip netns add guest && {PLUG_GUEST}"));
    host.start_heddle();
    testbed
}

fn assert_isolated(host: &Machine) {
    concurrently([PING_HOST, ARP_FOR_HOST], |probe| _ = host.run(&format!("! {probe}")));
}

fn wait_until_shared(host: &Machine) {
    host.retry(PING_HOST);
    host.retry(ARP_FOR_HOST);
}
