//! Veths: recovery of one that was only partly configured, and VLAN offload with AF_XDP.

use netdev::ethtool::{self, TAG_INSERTION};
use netdev::netlink::Netlink;
use netdev::netns::Netns;
use tests::{DEVICE, Exit, Family, Kind, Plan, Testbed};

#[test]
fn a_partly_configured_veth_is_recreated_after_a_crash() {
    for kind in [Kind::VethPacket, Kind::VethXdp] {
        let mut bed = Testbed::start(Plan::pair("").all_of(kind));
        bed.stop(Exit::Killed);
        // Simulates a crash after heddle created the veth, and before it set the aliases of its ends.
        let container_end = bed.link("b").expect("heddle's device");
        let private = Netns::open(bed.host().own_netns()).unwrap();
        let unmark = |netlink: &mut Netlink| {
            let links = netlink.links()?;
            let switch_end =
                links.iter().find(|link| link.alias == container_end.alias).expect("the near end");
            netlink.set_alias(switch_end.index, "")
        };
        private.run(|| unmark(&mut Netlink::open()?)).unwrap().unwrap();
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
        let features = bed.netns(port).run(|| ethtool::features(DEVICE)).unwrap().unwrap();
        let tag_offloads = features.iter().filter(|f| TAG_INSERTION.contains(&&*f.name));
        assert_eq!(tag_offloads.clone().count(), TAG_INSERTION.len());
        assert!(tag_offloads.clone().all(|f| !f.active));
    }
}
