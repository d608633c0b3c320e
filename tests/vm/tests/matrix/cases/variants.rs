//! The basic cases with an explicit I/O mode, IPv6, jumbo frames or VLAN tags.

use super::basic::{run_overlay, run_parent, run_published, run_without_af_xdp};
use crate::rig::{Family, Guest, Heddle, Lan};

cases! { |guest|
    overlay_udp: run_overlay(&Lan { io: Some("udp"), ..Lan::new(guest) }.bring_up()),
    overlay_af_xdp: run_overlay(&Lan { io: Some("af_xdp"), ..Lan::new(guest) }.bring_up()),
    parent_af_xdp: run_parent(&Lan { io: Some("af_xdp"), ..Lan::new(guest) }.bring_up()),
    published_af_xdp: run_published(&Lan::new(guest).with_af_xdp().bring_up()),
    ipv6_published: run_without_af_xdp(&Lan { family: Family::V6, ..Lan::new(guest) }.bring_up()),
    ipv6_published_af_xdp:
        run_published(&Lan { family: Family::V6, ..Lan::new(guest) }.with_af_xdp().bring_up()),
    ipv6_overlay_af_xdp:
        run_overlay(&Lan { family: Family::V6, io: Some("af_xdp"), ..Lan::new(guest) }.bring_up()),
    ipv6_parent: run_parent(&Lan { family: Family::V6, ..Lan::new(guest) }.bring_up()),
    /// Jumbo frames with a published port. This uses no AF_XDP, so it also works before Linux 6.6,
    /// where AF_XDP is limited to one page per frame.
    jumbo_published: run_without_af_xdp(&Lan { mtu: 9000, ..Lan::new(guest) }.bring_up()),
    jumbo_published_af_xdp: run_published(&Lan { mtu: 9000, ..Lan::new(guest) }.with_af_xdp().bring_up()),
    jumbo_parent: run_parent(&Lan { mtu: 9000, ..Lan::new(guest) }.bring_up()),
    /// AF_XDP can't receive the merged frames of a NIC whose hardware GRO is fixed on, so even
    /// `direct_return` must not select it.
    af_xdp_refused: run_without_af_xdp(&Lan { direct_return: true, ..Lan::new(guest) }.bring_up()),
    /// Before Linux 6.6, AF_XDP cannot receive frames larger than a page, so it must not be
    /// selected.
    jumbo_af_xdp_refused:
        run_without_af_xdp(&Lan { mtu: 9000, direct_return: true, ..Lan::new(guest) }.bring_up()),
}

/// With `direct_return`, publishing a port changes the underlay's mode to AF_XDP, which must not
/// break the overlay.
pub(crate) fn service_added(guest: &Guest) {
    let lan = Lan { direct_return: true, ..Lan::new(guest) }.bring_up();
    let heddle = super::stacked::start_af_xdp(&lan);
    lan.check_published_and_overlay(&heddle);
    lan.check_mode(&heddle);
    heddle.stop();
}

/// The container is in VLAN 100, and the host stays reachable without a tag.
pub(crate) fn vlan_parent(guest: &Guest) {
    let lan = Lan::with_peer_in_guest(guest).bring_up();
    let heddle = Heddle::start(guest, &set_up_vlan(&lan));
    lan.check_parent();
    lan.check_mode(&heddle);
    heddle.stop();
}

/// Puts the peer into VLAN 100, and returns the configuration of a network there.
pub(super) fn set_up_vlan(lan: &Lan) -> String {
    // Strict reverse path filtering makes the peer drop untagged frames from the container.
    lan.peer.run(&format!(
        "ip link add link eth2 name tagged up type vlan id 100
         ip address add {} dev tagged
         ip route add {} dev tagged
         echo 1 >/proc/sys/net/ipv4/conf/all/rp_filter",
        lan.peer_address(),
        lan.container_address(),
    ));
    lan.parent_toml(r#"driver = "vlan", parent = "eth0", vlan = 100"#)
}
