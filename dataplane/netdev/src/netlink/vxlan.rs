//! Kernel VXLAN devices (`linux/if_link.h`, RFC 7348): for flow offload, for overlay peers that do
//! not run heddle, and as the baseline of benchmarks.

use std::net::IpAddr;
use std::os::fd::{AsFd, AsRawFd};

use netlink_packet_core::{NLM_F_APPEND, NLM_F_CREATE};
use netlink_packet_route::link::{InfoData, InfoKind, InfoVxlan, LinkAttribute, VxlanPortRange};
use netlink_packet_route::neighbour::{
    NeighbourAddress, NeighbourAttribute, NeighbourFlags, NeighbourMessage, NeighbourState,
};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};
use wire::ids::{MacAddr, Vni};

use super::{Error, Netlink};
use crate::netns_handle::Netns;

impl Netlink {
    /// Creates a VXLAN device for one VNI, with the source address `local` and the UDP port `port`.
    /// Learning is off: [`Netlink::add_remote_station`] adds FDB entries.
    ///
    /// # Errors
    /// `EEXIST` if the name, or the VNI on this port, is taken.
    pub fn add_vxlan(
        &mut self,
        name: &str,
        vni: Vni,
        local: IpAddr,
        port: u16,
    ) -> Result<(), Error> {
        let local = match local {
            IpAddr::V4(address) => InfoVxlan::Local(address),
            IpAddr::V6(address) => InfoVxlan::Local6(address),
        };
        let vxlan_attrs = vec![
            InfoVxlan::Id(vni.to_u32()),
            local,
            InfoVxlan::Port(port),
            InfoVxlan::Learning(false),
        ];
        let data = Some(InfoData::Vxlan(vxlan_attrs));
        self.create_link("add VXLAN device", name, InfoKind::Vxlan, data, vec![])
    }

    /// Creates a collect-metadata VXLAN device in `netns`, which serves all VNIs and peers. Its UDP
    /// socket opens in this netlink connection's namespace when the device comes up. Its GRO size
    /// limit leaves room for the outer headers within the maximum IP packet length.
    pub fn add_external_vxlan(
        &mut self,
        name: &str,
        port: u16,
        netns: &Netns,
    ) -> Result<(), Error> {
        let vxlan_attrs = vec![
            InfoVxlan::CollectMetadata(true),
            // The source port range is small, because each source port needs one entry per peer in
            // the host's conntrack table.
            InfoVxlan::PortRange(VxlanPortRange::new(49_152, 49_152 + 64)),
            InfoVxlan::Port(port),
            InfoVxlan::Learning(false),
        ];
        let attributes = vec![
            LinkAttribute::NetNsFd(netns.as_fd().as_raw_fd()),
            LinkAttribute::GroMaxSize(65_000),
        ];
        let data = Some(InfoData::Vxlan(vxlan_attrs));
        self.create_link("add VXLAN device", name, InfoKind::Vxlan, data, attributes)
    }

    /// Appends `host` to the remotes of a VXLAN device's FDB entry for `mac`. Without `mac`, it is
    /// the default entry, for broadcast, multicast and unknown unicast.
    ///
    /// # Errors
    /// `EOPNOTSUPP` if it is no VXLAN device.
    pub fn add_remote_station(
        &mut self,
        index: u32,
        mac: Option<MacAddr>,
        host: IpAddr,
    ) -> Result<(), Error> {
        let mut entry = NeighbourMessage::default();
        entry.header.family = AddressFamily::Bridge;
        entry.header.ifindex = index;
        entry.header.state = NeighbourState::Permanent;
        entry.header.flags = NeighbourFlags::Own;
        entry.attributes = vec![
            NeighbourAttribute::LinkLayerAddress(mac.unwrap_or_default().0.to_vec()),
            NeighbourAttribute::Destination(NeighbourAddress::from(host)),
        ];
        let request = RouteNetlinkMessage::NewNeighbour(entry);
        self.modify_device("add an FDB entry to", index, request, NLM_F_CREATE | NLM_F_APPEND)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::TempNetns;
    use rustix::io::Errno;

    #[test]
    fn vxlan_device_is_created_and_gets_fdb_entries() {
        crate::require_root!();
        TempNetns::create().with_netlink(|nl| {
            for (name, number, local) in [("x4", 4097, "192.0.2.11"), ("x6", 257, "2001:db8::11")] {
                let (vni, local): (_, IpAddr) = (Vni::new(number).unwrap(), local.parse().unwrap());
                nl.add_vxlan(name, vni, local, 4789).unwrap();
                let link = nl.expect_link(name);
                assert_eq!(link.kind.as_deref(), Some("vxlan"));
                let mac = MacAddr([2, 0x42, 10, 200, 1, 3]);
                for mac in [Some(mac), None, None] {
                    nl.add_remote_station(link.index, mac, local).unwrap();
                }
                let exists_error = nl.add_vxlan("y", vni, local, 4789).unwrap_err();
                assert!(exists_error.has_errno(Errno::EXIST), "{exists_error}");
            }
            nl.add_bridge("br0").unwrap();
            let bridge = nl.expect_link("br0").index;
            let remote_ip = "192.0.2.12".parse().unwrap();
            let error = nl.add_remote_station(bridge, None, remote_ip).unwrap_err();
            assert!(error.to_string().starts_with("cannot add an FDB entry to br0: "));
        });
    }
}
