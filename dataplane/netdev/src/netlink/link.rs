//! Lists, creates, configures and deletes the network devices (links) of a namespace.

use std::os::fd::{AsFd, AsRawFd};

use netlink_packet_core::{NLM_F_CREATE, NLM_F_EXCL};
use netlink_packet_route::RouteNetlinkMessage::{DelLink, GetLink, NewLink, SetLink};
use netlink_packet_route::link::{
    InfoBridge, InfoData, InfoKind, InfoMacVlan, InfoVeth, InfoVlan, LinkAttribute, LinkFlags,
    LinkInfo, LinkLayerType, LinkMessage, MacVlanMode, VlanProtocol,
};
use rustix::io::Errno;
use wire::big_tcp;
use wire::ids::MacAddr;
use wire::vlan::Vid;

use super::{Context, Error, Netlink, ignore_errnos};
use crate::netns_handle::Netns;

/// [`Netlink::delete_all`] takes the first unused group from here, far above those of administrators.
const FIRST_DELETION_GROUP: u32 = 0x6865_de00;

/// A snapshot of a network device's attributes.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Link {
    /// The interface index, unique in its namespace.
    pub index: u32,
    /// The name, unique in its namespace, at most 15 bytes.
    pub name: String,
    /// The MAC address; zero if it has none.
    pub mac: MacAddr,
    /// The largest layer 3 packet, in bytes.
    pub mtu: u32,
    /// Whether it is administratively up (`IFF_UP`).
    pub up: bool,
    /// Whether it has carrier (`IFF_LOWER_UP`).
    pub carrier: bool,
    /// Whether the device is operationally up (`IFF_RUNNING`, RFC 2863). The kernel sets this some
    /// time after the carrier comes up, and drops all packets until then.
    pub running: bool,
    /// The alias: up to 255 bytes of text that survive a move to another namespace.
    pub alias: Option<String>,
    /// The link kind (`veth`, `bridge`, `tun`); `None` for hardware.
    pub kind: Option<String>,
    /// The root qdisc (`mq`, `noqueue`).
    pub discipline: Option<String>,
    /// The number of allocated receive queues, including inactive ones.
    pub rx_queues: u32,
    /// The index of the bridge or bond that it is a port of.
    pub master: Option<u32>,
    /// Whether the device's frames have an Ethernet header; false for `lo`, TUN and WireGuard
    /// devices.
    pub is_ethernet: bool,
    /// The index of the lower device (`IFLA_LINK`), such as a VLAN's parent, if that is in the same
    /// namespace.
    pub lower: Option<u32>,
    /// Its VLAN, if it is an IEEE 802.1Q device.
    pub vlan: Option<Vid>,
    /// Whether it is a bridge with VLAN filtering.
    pub filters_vlans: bool,
    /// Its group (`IFLA_GROUP`); 0 by default.
    pub group: u32,
}

/// A device's counts of outgoing packets.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct TransmitCounts {
    /// `tx_packets`. A TAP has sent a packet when a program has read it.
    pub sent: u64,
    /// `tx_dropped`.
    pub dropped: u64,
}

#[derive(Debug, Default)]
pub(crate) struct ReceiveDrops {
    /// `rx_missed_errors` or `rx_fifo_errors`.
    pub(crate) missed: u64,
    /// `rx_dropped`.
    pub(crate) dropped: u64,
}

impl Netlink {
    /// The device called `name`, or `None` if the namespace has none.
    pub fn link(&mut self, name: &str) -> Result<Option<Link>, Error> {
        self.find_link(0, Some(name))
    }

    /// The device with this index, or `None` if the namespace has none.
    pub fn link_at(&mut self, index: u32) -> Result<Option<Link>, Error> {
        self.find_link(index, None)
    }

    /// The index of the device with this name, if there is one. Unlike a netlink query,
    /// `SIOCGIFINDEX` does not wait for the RTNL lock.
    pub fn index_of(&self, name: &str) -> Option<u32> {
        rustix::net::netdevice::name_to_index(&self.socket, name).ok()
    }

    /// The device's count of dropped outgoing packets (`tx_dropped`).
    pub fn transmit_drops(&mut self, name: &str) -> Result<u64, Error> {
        Ok(transmit_counts_of(&self.query_link_message(0, Some(name))?).dropped)
    }

    /// The device's counts of outgoing packets.
    pub fn transmit_counts(&mut self, index: u32) -> Result<TransmitCounts, Error> {
        Ok(transmit_counts_of(&self.query_link_message(index, None)?))
    }

    /// The `tx_dropped` of a veth's peer, in any namespace: the frames that the veth did not accept.
    pub fn peer_transmit_drops(&mut self, index: u32) -> Result<u64, Error> {
        let mut request = link_message(index, Vec::new());
        for attribute in self.query_link_message(index, None)?.attributes {
            match attribute {
                LinkAttribute::Link(peer) => request.header.index = peer,
                LinkAttribute::LinkNetNsId(id) => {
                    request.attributes.push(LinkAttribute::IfNetNsId(id))
                }
                _ => {}
            }
        }
        let context =
            Context { operation: "look up the peer of", device: &format!("device {index}") };
        match self.query(context, GetLink(request))? {
            Some(NewLink(peer)) => Ok(transmit_counts_of(&peer).dropped),
            _ => Err(context.decode_error("the reply contains no device")),
        }
    }

    /// The received frames that the device or the kernel dropped.
    pub(crate) fn receive_drops(&mut self, index: u32) -> Result<ReceiveDrops, Error> {
        let attributes = self.query_link_message(index, None)?.attributes;
        let drops = attributes.iter().find_map(|attribute| match attribute {
            LinkAttribute::Stats64(counters) => Some(ReceiveDrops {
                // Some drivers count a frame in both.
                missed: counters.rx_missed_errors.max(counters.rx_fifo_errors),
                dropped: counters.rx_dropped,
            }),
            _ => None,
        });
        Ok(drops.unwrap_or_default())
    }

    /// How often the device has lost its carrier. The count wraps.
    pub fn carrier_losses(&mut self, index: u32) -> Result<u32, Error> {
        let attributes = self.query_link_message(index, None)?.attributes;
        let losses = attributes.iter().find_map(|attribute| match attribute {
            LinkAttribute::CarrierDownCount(count) => Some(*count),
            _ => None,
        });
        Ok(losses.unwrap_or(0))
    }

    /// All devices of the namespace.
    pub fn links(&mut self) -> Result<Vec<Link>, Error> {
        Ok(self.dump_links("devices", vec![])?.map(parse_link).collect())
    }

    /// The namespace's macvlan devices in bridge mode.
    pub fn bridged_macvlans(&mut self) -> Result<Vec<Link>, Error> {
        self.macvlans_in(&[MacVlanMode::Bridge])
    }

    /// The namespace's macvlan devices in private or VEPA mode, which the kernel does not bridge.
    pub fn unbridged_macvlans(&mut self) -> Result<Vec<Link>, Error> {
        self.macvlans_in(&[MacVlanMode::Private, MacVlanMode::Vepa])
    }

    fn macvlans_in(&mut self, modes: &[MacVlanMode]) -> Result<Vec<Link>, Error> {
        // The kernel filters the dump by link kind, but only if the macvlan module is loaded.
        let kind = LinkAttribute::LinkInfo(vec![LinkInfo::Kind(InfoKind::MacVlan)]);
        let links = self.dump_links("macvlan devices", vec![kind])?;
        Ok(links.filter(|link| is_macvlan_in(link, modes)).map(parse_link).collect())
    }

    /// Brings a device up.
    pub fn set_up(&mut self, index: u32) -> Result<(), Error> {
        self.set_flag("set up", index, LinkFlags::Up, true)
    }

    /// Brings a device down, which also deletes its routes.
    pub fn set_down(&mut self, index: u32) -> Result<(), Error> {
        self.set_flag("set down", index, LinkFlags::Up, false)
    }

    /// Sets or clears `IFF_PROMISC`. This does not affect the promiscuity that packet sockets and
    /// bridges request.
    pub fn set_promiscuous(&mut self, index: u32, is_on: bool) -> Result<(), Error> {
        self.set_flag("set the promiscuous mode of", index, LinkFlags::Promisc, is_on)
    }

    /// Whether `IFF_PROMISC` is set.
    pub fn is_promiscuous(&mut self, index: u32) -> Result<bool, Error> {
        Ok(self.query_link_message(index, None)?.header.flags.contains(LinkFlags::Promisc))
    }

    /// Lets TCP send GSO packets of up to [`big_tcp::MAX_LEN`] by a device.
    ///
    /// # Errors
    /// `EINVAL` before Linux 5.19. Before 6.3 it applies to IPv6 only.
    pub fn enable_big_tcp(&mut self, index: u32) -> Result<(), Error> {
        let bytes = u32::try_from(big_tcp::MAX_LEN).unwrap_or(u32::MAX);
        let limits = vec![LinkAttribute::GsoMaxSize(bytes), LinkAttribute::GsoIpv4MaxSize(bytes)];
        self.modify_device("enable BIG TCP on", index, SetLink(link_message(index, limits)), 0)
    }

    /// Renames a device.
    ///
    /// # Errors
    /// `EEXIST` if the name is taken.
    pub fn rename(&mut self, index: u32, name: &str) -> Result<(), Error> {
        self.set("rename", index, LinkAttribute::IfName(name.to_owned()))
    }

    /// Sets a device's MAC address.
    ///
    /// # Errors
    /// `EADDRNOTAVAIL` for a group address.
    pub fn set_mac(&mut self, index: u32, mac: MacAddr) -> Result<(), Error> {
        self.set("set the address of", index, LinkAttribute::Address(mac.0.to_vec()))
    }

    /// Sets a device's MTU, in bytes.
    ///
    /// # Errors
    /// `EINVAL` if the device does not support it.
    pub fn set_mtu(&mut self, index: u32, bytes: u32) -> Result<(), Error> {
        self.set("set the MTU of", index, LinkAttribute::Mtu(bytes))
    }

    /// Sets a device's group, which it keeps when it moves to another namespace.
    pub fn set_group(&mut self, index: u32, group: u32) -> Result<(), Error> {
        self.set("set the group of", index, LinkAttribute::Group(group))
    }

    /// Sets a device's alias.
    ///
    /// # Errors
    /// `EINVAL` above 255 bytes.
    pub fn set_alias(&mut self, index: u32, alias: &str) -> Result<(), Error> {
        self.set("set the alias of", index, LinkAttribute::IfAlias(alias.to_owned()))
    }

    /// Sets a device's transmit queue length (`txqlen`). A TAP drops packets beyond it.
    pub fn set_queue_length(&mut self, index: u32, packets: u32) -> Result<(), Error> {
        self.set("set the queue length of", index, LinkAttribute::TxQueueLen(packets))
    }

    /// Limits the size and the segment count of the GSO packets that the kernel passes to a device.
    ///
    /// # Errors
    /// `EINVAL` above the device's limits.
    pub fn set_gso_max(&mut self, index: u32, bytes: u32, segments: u32) -> Result<(), Error> {
        self.set("limit the GSO size of", index, LinkAttribute::GsoMaxSize(bytes))?;
        self.set("limit the GSO segments of", index, LinkAttribute::GsoMaxSegs(segments))
    }

    /// Attaches a device to a bridge, or detaches it.
    pub fn set_master(&mut self, index: u32, bridge: Option<u32>) -> Result<(), Error> {
        self.set("set the bridge of", index, LinkAttribute::Controller(bridge.unwrap_or(0)))
    }

    /// Moves a device into another namespace. It arrives down and without addresses, and may
    /// get another index there.
    ///
    /// # Errors
    /// `EEXIST` if its name is taken there.
    pub fn move_to(&mut self, index: u32, netns: &Netns) -> Result<(), Error> {
        self.set("move", index, LinkAttribute::NetNsFd(netns.as_fd().as_raw_fd()))
    }

    /// Deletes a device. Deleting a veth deletes its peer.
    ///
    /// # Errors
    /// `EOPNOTSUPP` for hardware.
    pub fn delete(&mut self, index: u32) -> Result<(), Error> {
        self.modify_device("delete", index, DelLink(link_message(index, vec![])), 0)
    }

    /// Deletes the devices that `is_selected` accepts. The kernel waits about 20 ms for RCU grace
    /// periods in each request, so several devices are deleted as one group.
    ///
    /// # Errors
    /// `EOPNOTSUPP` for hardware.
    pub fn delete_all(&mut self, is_selected: impl Fn(&Link) -> bool) -> Result<(), Error> {
        let mut links = self.links()?;
        let mut group = FIRST_DELETION_GROUP;
        while links.iter().any(|link| link.group == group) {
            group += 1;
        }
        links.retain(is_selected);
        if links.len() < 2 {
            return links.iter().try_for_each(|link| self.delete(link.index));
        }
        for link in &links {
            ignore_errnos(&[Errno::NODEV], self.set_group(link.index, group))?;
        }
        let request = DelLink(link_message(0, vec![LinkAttribute::Group(group)]));
        let context = Context { operation: "delete", device: "a group of devices" };
        ignore_errnos(&[Errno::NODEV], self.modify(context, request, 0))
    }

    /// Creates a veth pair: `name` here, and `peer` here or in `peer_netns`, each with `queues`
    /// receive and transmit queues.
    ///
    /// # Errors
    /// `EEXIST` if a name is taken.
    pub fn add_veth(
        &mut self,
        name: &str,
        peer: &str,
        queues: u32,
        peer_netns: Option<&Netns>,
    ) -> Result<(), Error> {
        self.add_veth_at(0, name, peer, queues, peer_netns)
    }

    /// Like [`Netlink::add_veth`], with this index for the end `name`, unless it is 0.
    pub fn add_veth_at(
        &mut self,
        index: u32,
        name: &str,
        peer: &str,
        queues: u32,
        peer_netns: Option<&Netns>,
    ) -> Result<(), Error> {
        let mut peer_attrs = queue_attributes(queues);
        peer_attrs.push(LinkAttribute::IfName(peer.to_owned()));
        peer_attrs.extend(peer_netns.map(|n| LinkAttribute::NetNsFd(n.as_fd().as_raw_fd())));
        let data = InfoData::Veth(vec![InfoVeth::Peer(link_message(0, peer_attrs))]);
        let request =
            new_link_request(index, name, InfoKind::Veth, Some(data), queue_attributes(queues));
        self.modify(
            Context { operation: "add veth", device: name },
            request,
            NLM_F_CREATE | NLM_F_EXCL,
        )
    }

    /// Creates an IFB device with this index, unless it is 0.
    pub fn add_ifb_at(&mut self, index: u32, name: &str) -> Result<(), Error> {
        let request = new_link_request(index, name, InfoKind::Ifb, None, Vec::new());
        self.modify(
            Context { operation: "add IFB device", device: name },
            request,
            NLM_F_CREATE | NLM_F_EXCL,
        )
    }

    /// The index of a veth's other end, in the namespace of that end.
    pub fn peer_index(&mut self, index: u32) -> Result<Option<u32>, Error> {
        let attributes = self.query_link_message(index, None)?.attributes;
        Ok(attributes.into_iter().find_map(|attribute| match attribute {
            LinkAttribute::Link(peer) => Some(peer),
            _ => None,
        }))
    }

    /// Creates a bridge without STP.
    ///
    /// # Errors
    /// `EEXIST` if the name is taken.
    pub fn add_bridge(&mut self, name: &str) -> Result<(), Error> {
        self.create_link("add bridge", name, InfoKind::Bridge, None, vec![])
    }

    fn find_link(&mut self, index: u32, name: Option<&str>) -> Result<Option<Link>, Error> {
        match self.query_link_message(index, name) {
            Err(error) if error.has_errno(Errno::NODEV) => Ok(None),
            result => result.map(parse_link).map(Some),
        }
    }

    /// Requests a link's netlink message by `name`, or by `index` if no name is given.
    pub(super) fn query_link_message(
        &mut self,
        index: u32,
        name: Option<&str>,
    ) -> Result<LinkMessage, Error> {
        let device = name.map_or_else(|| format!("device {index}"), str::to_owned);
        let context = Context { operation: "look up", device: &device };
        let name = name.map(|name| LinkAttribute::IfName(name.to_owned()));
        match self.query(context, GetLink(link_message(index, Vec::from_iter(name))))? {
            Some(NewLink(link)) => Ok(link),
            _ => Err(context.decode_error("the reply contains no device")),
        }
    }

    fn dump_links(
        &mut self,
        device: &str,
        filter: Vec<LinkAttribute>,
    ) -> Result<impl Iterator<Item = LinkMessage> + use<>, Error> {
        let request = GetLink(link_message(0, filter));
        let messages = self.dump(Context { operation: "list", device }, &request)?;
        Ok(messages.into_iter().filter_map(|message| match message {
            NewLink(link) => Some(link),
            _ => None,
        }))
    }

    pub(super) fn create_link(
        &mut self,
        operation: &'static str,
        device: &str,
        kind: InfoKind,
        data: Option<InfoData>,
        attributes: Vec<LinkAttribute>,
    ) -> Result<(), Error> {
        let request = new_link_request(0, device, kind, data, attributes);
        self.modify(Context { operation, device }, request, NLM_F_CREATE | NLM_F_EXCL)
    }

    fn set(
        &mut self,
        operation: &'static str,
        index: u32,
        attribute: LinkAttribute,
    ) -> Result<(), Error> {
        self.modify_device(operation, index, SetLink(link_message(index, vec![attribute])), 0)
    }

    fn set_flag(
        &mut self,
        operation: &'static str,
        index: u32,
        flag: LinkFlags,
        is_on: bool,
    ) -> Result<(), Error> {
        let mut request = link_message(index, vec![]);
        request.header.change_mask = flag;
        request.header.flags.set(flag, is_on);
        self.modify_device(operation, index, SetLink(request), 0)
    }
}

fn new_link_request(
    index: u32,
    name: &str,
    kind: InfoKind,
    data: Option<InfoData>,
    mut attributes: Vec<LinkAttribute>,
) -> netlink_packet_route::RouteNetlinkMessage {
    let info = [LinkInfo::Kind(kind)].into_iter().chain(data.map(LinkInfo::Data)).collect();
    attributes.extend([LinkAttribute::IfName(name.to_owned()), LinkAttribute::LinkInfo(info)]);
    NewLink(link_message(index, attributes))
}

fn link_message(index: u32, attributes: Vec<LinkAttribute>) -> LinkMessage {
    let mut message = LinkMessage::default();
    message.header.index = index;
    message.attributes = attributes;
    message
}

fn queue_attributes(queues: u32) -> Vec<LinkAttribute> {
    vec![LinkAttribute::NumTxQueues(queues), LinkAttribute::NumRxQueues(queues)]
}

fn parse_link(message: LinkMessage) -> Link {
    let flags = message.header.flags;
    let mut link = Link {
        index: message.header.index,
        up: flags.contains(LinkFlags::Up),
        carrier: flags.contains(LinkFlags::LowerUp),
        running: flags.contains(LinkFlags::Running),
        is_ethernet: message.header.link_layer_type == LinkLayerType::Ether,
        ..Link::default()
    };
    let has_netns_id =
        |attribute: &LinkAttribute| matches!(attribute, LinkAttribute::LinkNetNsId(_));
    let is_same_netns = !message.attributes.iter().any(has_netns_id);
    for attribute in message.attributes {
        match attribute {
            LinkAttribute::IfName(name) => link.name = name,
            LinkAttribute::Address(octets) => {
                link.mac = octets.try_into().map_or(link.mac, MacAddr);
            }
            LinkAttribute::Mtu(bytes) => link.mtu = bytes,
            LinkAttribute::Qdisc(name) => link.discipline = Some(name),
            LinkAttribute::NumRxQueues(queues) => link.rx_queues = queues,
            LinkAttribute::IfAlias(alias) => link.alias = Some(alias),
            LinkAttribute::Group(group) => link.group = group,
            LinkAttribute::Controller(index) => link.master = Some(index),
            LinkAttribute::Link(index) if is_same_netns => link.lower = Some(index),
            LinkAttribute::LinkInfo(infos) => {
                infos.iter().for_each(|info| read_link_info(&mut link, info))
            }
            _ => {}
        }
    }
    link
}

fn transmit_counts_of(message: &LinkMessage) -> TransmitCounts {
    let counts = message.attributes.iter().find_map(|attribute| match attribute {
        LinkAttribute::Stats64(counters) => {
            Some(TransmitCounts { sent: counters.tx_packets, dropped: counters.tx_dropped })
        }
        _ => None,
    });
    counts.unwrap_or_default()
}

fn is_macvlan_in(message: &LinkMessage, modes: &[MacVlanMode]) -> bool {
    let has_mode = |info: &LinkInfo| {
        matches!(info, LinkInfo::Data(InfoData::MacVlan(settings))
            if modes.iter().any(|mode| settings.contains(&InfoMacVlan::Mode(*mode))))
    };
    message.attributes.iter().any(
        |attribute| matches!(attribute, LinkAttribute::LinkInfo(infos) if infos.iter().any(has_mode)),
    )
}

fn read_link_info(link: &mut Link, info: &LinkInfo) {
    match info {
        LinkInfo::Kind(kind) => link.kind = Some(kind.to_string()),
        LinkInfo::Data(InfoData::Bridge(settings)) => {
            link.filters_vlans = settings.contains(&InfoBridge::VlanFiltering(true));
        }
        LinkInfo::Data(InfoData::Vlan(settings))
            if settings.contains(&InfoVlan::Protocol(VlanProtocol::Ieee8021Q)) =>
        {
            link.vlan = settings.iter().find_map(|setting| match setting {
                InfoVlan::Id(id) => Vid::new(*id),
                _ => None,
            });
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::TempNetns;

    #[test]
    fn a_veth_across_namespaces_gets_carrier_when_both_ends_are_up() {
        crate::require_root!();
        let (near, far) = (TempNetns::create(), TempNetns::create());
        let index = near.with_netlink(|nl| {
            nl.add_veth("a0", "b0", 3, Some(&far.netns)).unwrap();
            let link = nl.expect_link("a0");
            nl.set_up(link.index).unwrap();
            let peer_down_link = nl.expect_link("a0");
            assert!(peer_down_link.up && !peer_down_link.carrier && !peer_down_link.running);
            link.index
        });
        far.with_netlink(|nl| {
            let link = nl.expect_link("b0");
            assert_eq!(link.kind.as_deref(), Some("veth"));
            nl.set_up(link.index).unwrap();
        });
        near.with_netlink(|nl| {
            let link = nl.link_at(index).unwrap().unwrap();
            assert!(link.up && link.carrier);
            nl.set_down(index).unwrap();
            assert!(!nl.expect_link("a0").up);
            nl.delete(index).unwrap();
            assert_eq!(nl.link("a0").unwrap(), None);
        });
        assert_eq!(far.with_netlink(|nl| nl.link("b0").unwrap()), None);
    }

    #[test]
    fn link_attributes_are_set_and_read_back() {
        crate::require_root!();
        TempNetns::create().with_netlink(|nl| {
            nl.add_bridge("br0").unwrap();
            let (index, bridge) = (nl.add_veth_pair(), nl.expect_link("br0"));
            let mac: MacAddr = "02:42:0a:00:09:41".parse().unwrap();
            nl.rename(index, "eth0").unwrap();
            nl.set_mac(index, mac).unwrap();
            nl.set_mtu(index, 9000).unwrap();
            nl.set_alias(index, "heddle:web-1").unwrap();
            nl.set_queue_length(index, 257).unwrap();
            nl.set_gso_max(index, 32_000, 44).unwrap();
            nl.set_master(index, Some(bridge.index)).unwrap();
            let link = nl.expect_link("eth0");
            assert_eq!((link.index, link.mac, link.mtu), (index, mac, 9000));
            assert_eq!(link.alias.as_deref(), Some("heddle:web-1"));
            assert_eq!(link.master, Some(bridge.index));
            assert_eq!(bridge.kind.as_deref(), Some("bridge"));
            nl.set_master(index, None).unwrap();
            assert_eq!(nl.expect_link("eth0").master, None);
            let names: Vec<_> = nl.links().unwrap().into_iter().map(|l| l.name).collect();
            assert!(["lo", "br0", "eth0", "b0"].iter().all(|n| names.iter().any(|m| m == n)));
        });
    }

    #[test]
    fn deleting_several_devices_leaves_the_others_whatever_their_group_is() {
        crate::require_root!();
        TempNetns::create().with_netlink(|nl| {
            for name in ["old0", "old1", "old2", "kept0", "kept1"] {
                nl.add_bridge(name).unwrap();
            }
            let index = nl.expect_link("kept0").index;
            nl.set_group(index, FIRST_DELETION_GROUP).unwrap();
            nl.delete_all(|link| link.name.starts_with("old")).unwrap();
            let bridges = nl.links().unwrap().into_iter().filter(|link| link.is_ethernet);
            assert_eq!(Vec::from_iter(bridges.map(|link| link.name)), ["kept0", "kept1"]);
        });
    }

    #[test]
    fn alias_survives_a_move_to_another_namespace() {
        crate::require_root!();
        let (from, to) = (TempNetns::create(), TempNetns::create());
        from.with_netlink(|nl| {
            let index = nl.add_veth_pair();
            nl.set_alias(index, "kept").unwrap();
            nl.move_to(index, &to.netns).unwrap();
            assert_eq!(nl.link("a0").unwrap(), None);
        });
        let moved_link = to.with_netlink(|nl| nl.expect_link("a0"));
        assert_eq!(moved_link.alias.as_deref(), Some("kept"));
    }

    #[test]
    fn errors_name_the_operation_and_the_device() {
        crate::require_root!();
        TempNetns::create().with_netlink(|nl| {
            nl.add_bridge("br0").unwrap();
            let exists_error = nl.add_bridge("br0").unwrap_err();
            assert!(exists_error.has_errno(Errno::EXIST));
            let index = nl.expect_link("br0").index;
            let multicast_error = nl.set_mac(index, MacAddr::BROADCAST).unwrap_err();
            assert!(multicast_error.to_string().starts_with("cannot set the address of br0: "));
            let missing_error = nl.set_up(4711).unwrap_err();
            assert!(missing_error.to_string().starts_with("cannot set up device 4711: "));
        });
    }
}
