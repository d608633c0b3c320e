//! Veths: recovery of one that was only partly configured, and VLAN offload with AF_XDP.

use netdev::ethtool::TAG_INSERTION;
use tests::prelude::*;

#[test]
fn a_partly_configured_veth_is_recreated_after_a_crash() {
    for kind in [Kind::VethPacket, Kind::VethXdp] {
        let mut bed = Testbed::start(Plan::pair("").all_of(kind));
        bed.stop(Exit::Killed);
        // Simulates a crash after heddle created the veth, and before it set the aliases of its ends.
        let container_end = bed.link("b").expect("heddle's device");
        let private = Netns::open(bed.host().own_netns()).unwrap();
        let links = private.with_netlink(Netlink::links);
        let switch_end = links.iter().find(|link| link.alias == container_end.alias).unwrap();
        private.with_netlink(|netlink| netlink.set_alias(switch_end.index, ""));
        bed.netlink("b", |netlink| netlink.set_alias(container_end.index, ""));
        bed.launch();
        bed.wait_until_running();
        let recreated = bed.link("b").expect("a device");
        assert_eq!(recreated.mac, container_end.mac, "{kind:?}");
        assert_eq!(recreated.alias, container_end.alias, "{kind:?}");
        assert_eq!(bed.ping("a", "b", Family::V4).lost(), 0, "{kind:?}");
    }
}

/// XDP cannot see an out-of-band VLAN tag, so such a frame would be taken for one of another VLAN.
#[test]
fn vlan_tag_offload_is_disabled_on_af_xdp_veths() {
    let bed = Testbed::start(Plan::pair("").all_of(Kind::VethXdp));
    for port in ["a", "b"] {
        assert!(TAG_INSERTION.iter().all(|name| !bed.netns(port).has_feature(DEVICE, name)));
    }
}
