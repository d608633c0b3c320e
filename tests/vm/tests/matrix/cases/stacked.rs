//! Underlays on a virtual device, `upper`, that is stacked on the NIC.

use super::basic::run_without_af_xdp;
use crate::rig::{Guest, Heddle, Lan};

const UPPER_MAC: &str = "02:00:00:00:00:0c";

cases! { |guest|
    bond_published: run_without_af_xdp(&bond_lan(guest, "mode active-backup")),
    vlan_published: run_without_af_xdp(&vlan_lan(guest)),
    vlan_device: run_with_af_xdp(vlan_lan(guest)),
    bridge_published: run_without_af_xdp(&bridge_lan(guest)),
    bridge_one_port: run_with_af_xdp(bridge_lan(guest)),
}

pub(crate) fn bond_active_backup(guest: &Guest) {
    let lan = bond_lan(guest, "mode active-backup").with_af_xdp();
    let heddle = start_af_xdp(&lan);
    for (failed, active) in [("eth0", "eth1"), ("eth1", "eth0")] {
        guest.set_carrier(failed, false);
        guest.host().wait_for(&format!(
            "grep -x down /sys/class/net/{failed}/bonding_slave/mii_status
             grep -x {active} /sys/class/net/upper/bonding/active_slave"
        ));
        lan.check_published_and_overlay(&heddle);
        guest.set_carrier(failed, true);
        wait_for_slaves(guest);
    }
    heddle.stop();
}

pub(crate) fn bond_balance_xor(guest: &Guest) {
    let lan = bond_lan(guest, "mode balance-xor xmit_hash_policy layer3+4").with_af_xdp();
    let heddle = start_af_xdp(&lan);
    // A physical switch may deliver a flow to either slave of the bond, regardless of which one the
    // host sends on, so both are tested.
    for tap in ["tap0", "tap1"] {
        guest.wire().run(&format!("bridge fdb replace {UPPER_MAC} dev {tap} master static sticky"));
        lan.check_published_and_overlay(&heddle);
    }
    heddle.stop();
}

/// AF_XDP would lose frames on a bridge with two ports, so even `direct_return` must not select it.
pub(crate) fn bridge_two_ports(guest: &Guest) {
    let lan = Lan { direct_return: true, ..bridge_lan(guest) };
    guest.host().run(
        "ip link add second master upper up type veth peer name eth9 netns container
         ip -netns container link set eth9 up",
    );
    run_without_af_xdp(&lan);
    guest.host().run("ip link delete second");
}

/// An IPIP tunnel has no Ethernet header, so even `direct_return` must not select AF_XDP.
pub(crate) fn ipip_device(guest: &Guest) {
    let lan = Lan { direct_return: true, ..Lan::with_peer_in_guest(guest) };
    for (shell, device, local, remote) in [(guest.host(), "eth0", 1, 2), (lan.peer, "eth2", 2, 1)] {
        shell.run(&format!(
            "ip link set {device} up
             ip address add 198.51.100.{local}/24 dev {device}
             ip link add upper type ipip local 198.51.100.{local} remote 198.51.100.{remote}"
        ));
    }
    run_without_af_xdp(&Lan { device: "upper", peer_device: "upper", mtu: 1480, ..lan }.bring_up());
}

fn bond_lan<'a>(guest: &'a Guest, options: &str) -> Lan<'a> {
    guest.host().run(&format!(
        "ip link add upper address {UPPER_MAC} type bond miimon 100 {options}
         for slave in eth0 eth1; do ip link set $slave master upper; done"
    ));
    let lan = Lan { device: "upper", ..Lan::new(guest) }.bring_up();
    wait_for_slaves(guest);
    lan
}

fn wait_for_slaves(guest: &Guest) {
    guest.host().wait_for(
        "for slave in eth0 eth1; do grep -x up /sys/class/net/$slave/bonding_slave/mii_status; done",
    );
}

fn vlan_lan(guest: &Guest) -> Lan<'_> {
    let lan = Lan { device: "upper", peer_device: "upper", ..Lan::with_peer_in_guest(guest) };
    guest.host().run("ip link set eth0 up; ip link add link eth0 name upper type vlan id 100");
    lan.peer.run("ip link add link eth2 name upper type vlan id 100");
    lan.bring_up()
}

fn bridge_lan(guest: &Guest) -> Lan<'_> {
    guest.host().run(&format!(
        "ip link add upper address {UPPER_MAC} type bridge; ip link set eth0 master upper up"
    ));
    Lan { device: "upper", ..Lan::new(guest) }.bring_up()
}

fn run_with_af_xdp(lan: Lan) {
    let lan = lan.with_af_xdp();
    let heddle = start_af_xdp(&lan);
    lan.check_published_and_overlay(&heddle);
    heddle.stop();
}

pub(super) fn start_af_xdp<'a>(lan: &Lan<'a>) -> Heddle<'a> {
    let heddle = lan.start_overlay_then_publish();
    lan.expect_mode(&heddle, |mode| mode.starts_with("af_xdp"));
    heddle
}
