//! The kernel's neighbour table (ARP, RFC 826; neighbour discovery, RFC 4861).

use std::net::IpAddr;

use netlink_packet_core::{NLM_F_CREATE, NLM_F_EXCL, NLM_F_REPLACE};
use netlink_packet_route::AddressFamily;
use netlink_packet_route::RouteNetlinkMessage::{self, DelNeighbour, GetNeighbour, NewNeighbour};
use netlink_packet_route::neighbour::{
    NeighbourAddress, NeighbourAttribute, NeighbourExtFlags, NeighbourFlags, NeighbourMessage,
    NeighbourState,
};
use netlink_packet_route::route::RouteProtocol;
use rustix::io::Errno;
use wire::ids::{GROUP_BIT, MacAddr};

use super::address::address_family;
use super::{Context, Error, Netlink, ignore_errnos};

/// The `NDA_PROTOCOL` value that marks heddle's neighbour entries, so that those left by a killed
/// process can be found. `rtnetlink.h` does not assign this number.
const HEDDLE_PROTOCOL: RouteProtocol = RouteProtocol::Other(104);

/// The maximum number of attempts to update a neighbour entry, which may appear or expire between
/// the lookup and the update.
const MAX_ATTEMPTS: u32 = 3;

/// An entry of the neighbour table.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Neighbor {
    /// The state of address resolution.
    pub answer: Resolution,
    /// What keeps the entry up to date.
    pub keeper: Maintainer,
}

/// The result of resolving a neighbour.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Resolution {
    /// Resolution is in progress.
    Pending,
    /// Resolution has timed out.
    Silent,
    /// The neighbour is resolved to this MAC address. The entry may be stale or being probed, but
    /// the kernel still uses it.
    At(MacAddr),
}

/// What refreshes a neighbour entry: nothing, the kernel at heddle's request, or another program.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Maintainer {
    /// No one refreshes the entry: it expires when the kernel sends no traffic to the neighbour.
    Nobody,
    /// The kernel refreshes the entry, because heddle requested that with
    /// [`Netlink::keep_neighbor`].
    Ours,
    /// Another program owns the entry: it is permanent, learned by a routing daemon, or
    /// kernel-managed at that program's request.
    Other,
}

impl Netlink {
    /// The entry for a neighbour on a device, if there is one.
    pub fn neighbor(&mut self, index: u32, address: IpAddr) -> Result<Option<Neighbor>, Error> {
        let context = Context { operation: "look up neighbour", device: &label(index, address) };
        match self.query(context, GetNeighbour(neighbor_message(index, address))) {
            Ok(Some(NewNeighbour(entry))) => Ok(Some(parse(&entry))),
            Err(error) if error.has_errno(Errno::NOENT) => Ok(None),
            other => other.map(|_| None),
        }
    }

    /// Makes the kernel resolve a neighbour and refresh the entry even without traffic
    /// (`NTF_EXT_MANAGED`, Linux 5.16), and returns the current entry. Another program's entry is
    /// left unchanged.
    ///
    /// # Errors
    /// `ENODEV` if there is no such device.
    pub fn keep_neighbor(&mut self, index: u32, address: IpAddr) -> Result<Neighbor, Error> {
        let context = Context { operation: "keep neighbour", device: &label(index, address) };
        for _ in 0..MAX_ATTEMPTS {
            let flags = match self.neighbor(index, address)? {
                Some(Neighbor { keeper: Maintainer::Nobody, .. }) => 0,
                Some(entry) => return Ok(entry),
                None => NLM_F_CREATE | NLM_F_EXCL,
            };
            let managed = NeighbourAttribute::ExtFlags(NeighbourExtFlags::Managed);
            let request = ntf_use_request(index, address, HEDDLE_PROTOCOL, Some(managed));
            // The entry may have appeared or expired since the lookup.
            ignore_errnos(&[Errno::EXIST, Errno::NOENT], self.modify(context, request, flags))?;
        }
        let pending = Neighbor { answer: Resolution::Pending, keeper: Maintainer::Nobody };
        Ok(self.neighbor(index, address)?.unwrap_or(pending))
    }

    /// Undoes [`Netlink::keep_neighbor`]: a resolved entry becomes an ordinary one, and an
    /// unresolved one is deleted. Another program's entry is left unchanged.
    pub fn release_neighbor(&mut self, index: u32, address: IpAddr) -> Result<(), Error> {
        let context = Context { operation: "release neighbour", device: &label(index, address) };
        let request = match self.neighbor(index, address)? {
            Some(Neighbor { keeper: Maintainer::Ours, answer: Resolution::At(_) }) => {
                ntf_use_request(index, address, RouteProtocol::Kernel, None)
            }
            Some(Neighbor { keeper: Maintainer::Ours, .. }) => {
                DelNeighbour(neighbor_message(index, address))
            }
            _ => return Ok(()),
        };
        // The entry may have expired meanwhile.
        ignore_errnos(&[Errno::NOENT], self.modify(context, request, 0))
    }

    /// All neighbour entries of a device.
    pub fn known_neighbors(&mut self, index: u32) -> Result<Vec<(IpAddr, Neighbor)>, Error> {
        let entries = self.dump_neighbors(index)?;
        Ok(entries.iter().filter_map(|entry| Some((destination(entry)?, parse(entry)))).collect())
    }

    /// The neighbours whose entries the kernel keeps resolved (`NTF_EXT_MANAGED`) at the request of
    /// this or an earlier heddle process.
    pub fn kept_neighbors(&mut self, index: u32) -> Result<Vec<IpAddr>, Error> {
        let entries = self.known_neighbors(index)?.into_iter();
        let managed = entries.filter(|(_, neighbor)| neighbor.keeper == Maintainer::Ours);
        Ok(managed.map(|(address, _)| address).collect())
    }

    /// Deletes a device's unresolved entries, so that the next packet triggers a solicitation at
    /// once instead of after `retrans_time_ms`, up to a second. Returns their number.
    pub fn forget_unresolved_neighbors(&mut self, index: u32) -> Result<usize, Error> {
        let mut entries = self.dump_neighbors(index)?;
        entries.retain(|entry| {
            matches!(entry.header.state, NeighbourState::Incomplete | NeighbourState::Failed)
        });
        for entry in &entries {
            let request = DelNeighbour(entry.clone());
            // The entry may have expired meanwhile.
            self.remove_if_present("delete a neighbour of", index, request, &[Errno::NOENT])?;
        }
        Ok(entries.len())
    }

    /// Adds a permanent entry, which the kernel keeps while the device has no carrier.
    pub fn set_neighbor(&mut self, index: u32, address: IpAddr, mac: MacAddr) -> Result<(), Error> {
        let context = Context { operation: "set neighbour", device: &label(index, address) };
        let mut entry = neighbor_message(index, address);
        entry.header.state = NeighbourState::Permanent;
        entry.attributes.push(NeighbourAttribute::LinkLayerAddress(mac.0.to_vec()));
        self.modify(context, NewNeighbour(entry), NLM_F_CREATE | NLM_F_REPLACE)
    }

    /// Removes an entry, if there is one.
    pub fn remove_neighbor(&mut self, index: u32, address: IpAddr) -> Result<(), Error> {
        let context = Context { operation: "remove neighbour", device: &label(index, address) };
        let request = DelNeighbour(neighbor_message(index, address));
        ignore_errnos(&[Errno::NOENT], self.modify(context, request, 0))
    }

    /// The unicast addresses that a device receives besides its own: those of the macvlan and VLAN
    /// devices above it, in any namespace.
    pub fn secondary_macs(&mut self, index: u32) -> Result<Vec<MacAddr>, Error> {
        let mut filter = NeighbourMessage::default();
        filter.header.family = AddressFamily::Bridge;
        filter.header.ifindex = index;
        // Otherwise the kernel lists the forwarding tables of all devices.
        self.set_strict_check(true)?;
        let entries = self.dump_entries(index, filter);
        self.set_strict_check(false)?;
        let own = entries?.into_iter().filter(|it| it.header.flags.contains(NeighbourFlags::Own));
        let macs = own.flat_map(|entry| entry.attributes).filter_map(|attribute| match attribute {
            NeighbourAttribute::LinkLayerAddress(bytes) => bytes.try_into().ok().map(MacAddr),
            _ => None,
        });
        Ok(macs.filter(|mac| mac.to_u64() & GROUP_BIT == 0).collect())
    }

    fn dump_neighbors(&mut self, index: u32) -> Result<Vec<NeighbourMessage>, Error> {
        let mut filter = NeighbourMessage::default();
        filter.attributes.push(NeighbourAttribute::IfIndex(index));
        self.dump_entries(index, filter)
    }

    fn dump_entries(
        &mut self,
        index: u32,
        filter: NeighbourMessage,
    ) -> Result<Vec<NeighbourMessage>, Error> {
        let device = format!("device {index}");
        let context = Context { operation: "list the neighbours of", device: &device };
        let request = GetNeighbour(filter);
        let entry_on_device = |message| match message {
            NewNeighbour(entry) if entry.header.ifindex == index => Some(entry),
            _ => None,
        };
        Ok(self.dump(context, &request)?.into_iter().filter_map(entry_on_device).collect())
    }
}

/// Names a neighbour in error messages.
fn label(index: u32, address: IpAddr) -> String {
    format!("{address} on device {index}")
}

fn neighbor_message(index: u32, address: IpAddr) -> NeighbourMessage {
    let mut message = NeighbourMessage::default();
    message.header.family = address_family(address);
    message.header.ifindex = index;
    message.attributes.push(NeighbourAttribute::Destination(address.into()));
    message
}

/// Builds an `NTF_USE` request, which changes a neighbour entry's protocol and flags and leaves its
/// NUD state to the kernel.
fn ntf_use_request(
    index: u32,
    address: IpAddr,
    protocol: RouteProtocol,
    flags: Option<NeighbourAttribute>,
) -> RouteNetlinkMessage {
    let mut message = neighbor_message(index, address);
    message.header.flags = NeighbourFlags::Use;
    message.attributes.push(NeighbourAttribute::Protocol(protocol));
    message.attributes.extend(flags);
    NewNeighbour(message)
}

fn parse(message: &NeighbourMessage) -> Neighbor {
    let mut mac = None;
    let mut is_managed = false;
    let mut is_ours = false;
    for attribute in &message.attributes {
        match attribute {
            NeighbourAttribute::LinkLayerAddress(octets) => {
                mac = <[u8; 6]>::try_from(&octets[..]).ok().map(MacAddr);
            }
            NeighbourAttribute::ExtFlags(flags) => {
                is_managed = flags.contains(NeighbourExtFlags::Managed);
            }
            NeighbourAttribute::Protocol(protocol) => is_ours = *protocol == HEDDLE_PROTOCOL,
            _ => {}
        }
    }
    let state = message.header.state;
    let is_static = matches!(state, NeighbourState::Permanent | NeighbourState::NoArp)
        || message.header.flags.contains(NeighbourFlags::ExtLearned);
    let resolution = match (state, mac) {
        (NeighbourState::Failed, _) => Resolution::Silent,
        (NeighbourState::None | NeighbourState::Incomplete, _) | (_, None) => Resolution::Pending,
        (_, Some(mac)) => Resolution::At(mac),
    };
    let maintainer = match (is_static, is_managed) {
        (false, false) => Maintainer::Nobody,
        (false, true) if is_ours => Maintainer::Ours,
        _ => Maintainer::Other,
    };
    Neighbor { answer: resolution, keeper: maintainer }
}

pub(super) fn destination(message: &NeighbourMessage) -> Option<IpAddr> {
    message.attributes.iter().find_map(|attribute| match attribute {
        NeighbourAttribute::Destination(NeighbourAddress::Inet(ip)) => Some((*ip).into()),
        NeighbourAttribute::Destination(NeighbourAddress::Inet6(ip)) => Some((*ip).into()),
        _ => None,
    })
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, UdpSocket};

    use super::*;
    use crate::testing::{TempNetns, host_with_veth, parse_ip, wait_until};

    #[test]
    fn only_unresolved_neighbours_are_flushed() {
        crate::require_root!();
        let (near, far) = (TempNetns::create(), TempNetns::create());
        let addresses_of = |host: u8| {
            [format!("192.0.2.{host}"), format!("2001:db8::{host}")].map(|a| parse_ip(&a))
        };
        let configure_link = |nl: &mut Netlink, name: &str, host: u8| {
            let index = nl.expect_link(name).index;
            for (address, length) in addresses_of(host).into_iter().zip([24, 64]) {
                nl.add_address(index, (address, length)).unwrap();
            }
            nl.set_up(index).unwrap();
            index
        };
        near.with_netlink(|nl| nl.add_veth("a0", "b0", 1, Some(&far.netns)).unwrap());
        far.with_netlink(|nl| configure_link(nl, "b0", 2));
        near.with_netlink(|nl| {
            let index = configure_link(nl, "a0", 1);
            for (source, to) in addresses_of(1).iter().zip(addresses_of(3)) {
                UdpSocket::bind((*source, 0)).unwrap().send_to(b"67", (to, 9)).unwrap();
            }
            assert_eq!(nl.forget_unresolved_neighbors(index + 1).unwrap(), 0);
            assert_eq!(nl.forget_unresolved_neighbors(index).unwrap(), 2);
            // Retry, because an ICMP error to this host's own, newly added address may create
            // another unresolved entry.
            let mut flush_counts = (0..3).map(|_| nl.forget_unresolved_neighbors(index).unwrap());
            assert!(flush_counts.any(|count| count == 0));
        });
    }

    /// Creates two namespaces joined by a veth pair: `192.0.2.1` on `a0`, with neighbour timers
    /// shortened to a fraction of a second, and its peer `192.0.2.2`.
    fn linked_hosts() -> (TempNetns, TempNetns, u32) {
        let (near, index) = host_with_veth();
        let peer_netns = TempNetns::create();
        near.ip(&format!("link set b0 netns {}", peer_netns.name));
        peer_netns.ip("address add 192.0.2.2/24 dev b0");
        peer_netns.ip("link set b0 address 02:00:00:00:00:02");
        peer_netns.ip("link set b0 up");
        for (timer, value) in [
            ("base_reachable_time_ms", "200"),
            ("delay_first_probe_time", "0"),
            ("retrans_time_ms", "100"),
        ] {
            near.sysctl(&format!("ipv4/neigh/a0/{timer}"), value);
        }
        near.wait_until_running(index);
        (near, peer_netns, index)
    }

    const PEER_IP: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 2));
    const PEER_MAC: Resolution = Resolution::At(MacAddr([2, 0, 0, 0, 0, 2]));

    fn nud_state(nl: &mut Netlink, index: u32) -> NeighbourState {
        let entries = nl.dump_neighbors(index).unwrap();
        let entry = entries.iter().find(|entry| destination(entry) == Some(PEER_IP));
        entry.unwrap().header.state
    }

    fn wait_until_resolved(nl: &mut Netlink, index: u32) {
        wait_until("the neighbour is resolved", || {
            nl.neighbor(index, PEER_IP).unwrap().is_some_and(|entry| entry.answer == PEER_MAC)
        });
    }

    #[test]
    fn managed_neighbour_is_probed_periodically_without_traffic() {
        crate::require_root!();
        let (near, far, index) = linked_hosts();
        let mut peer = far.run(Netlink::open).unwrap();
        let (peer_index, near_ip) = (peer.expect_link("b0").index, parse_ip("192.0.2.1"));
        near.with_netlink(|nl| {
            assert_eq!(nl.neighbor(index, PEER_IP).unwrap(), None);
            let entry = nl.keep_neighbor(index, PEER_IP).unwrap();
            assert_eq!(entry.keeper, Maintainer::Ours);
            assert_eq!(nl.kept_neighbors(index).unwrap(), [PEER_IP]);
            wait_until_resolved(nl, index);
            // The kernel probes every 5 s, whatever the device's `interval_probe_time_ms`. Each
            // probe creates an entry at the peer, which polling cannot miss, unlike the short
            // `Reachable` state.
            for _ in 0..3 {
                wait_until("the peer is probed", || {
                    peer.neighbor(peer_index, near_ip).unwrap().is_some()
                });
                peer.remove_neighbor(peer_index, near_ip).unwrap();
                wait_until("the entry is stale", || nud_state(nl, index) == NeighbourState::Stale);
                assert_eq!(nl.keep_neighbor(index, PEER_IP).unwrap().answer, PEER_MAC);
            }
            nl.release_neighbor(index, PEER_IP).unwrap();
            nl.release_neighbor(index, PEER_IP).unwrap();
            let released = Neighbor { answer: PEER_MAC, keeper: Maintainer::Nobody };
            assert_eq!(nl.neighbor(index, PEER_IP).unwrap(), Some(released));
            wait_until("the released entry is stale", || {
                nud_state(nl, index) == NeighbourState::Stale
            });
            assert!(nl.kept_neighbors(index).unwrap().is_empty());
        });
    }

    #[test]
    fn managing_a_neighbour_keeps_its_mac_and_release_deletes_it_if_unresolved() {
        crate::require_root!();
        let (near, _far, index) = linked_hosts();
        near.with_netlink(|nl| {
            // Traffic makes the kernel resolve this neighbour.
            UdpSocket::bind("192.0.2.1:0").unwrap().send_to(b"67", "192.0.2.2:9").unwrap();
            wait_until_resolved(nl, index);
            let managed = Neighbor { answer: PEER_MAC, keeper: Maintainer::Ours };
            assert_eq!(nl.keep_neighbor(index, PEER_IP).unwrap(), managed);
            let absent_host = parse_ip("192.0.2.3");
            // Resolution stays pending until the limit on ARP requests is lowered again.
            near.sysctl("ipv4/neigh/a0/mcast_solicit", "10000");
            assert_eq!(nl.keep_neighbor(index, absent_host).unwrap().answer, Resolution::Pending);
            near.sysctl("ipv4/neigh/a0/mcast_solicit", "3");
            let resolve = |nl: &mut Netlink| nl.keep_neighbor(index, absent_host).unwrap().answer;
            wait_until("resolution fails", || resolve(nl) == Resolution::Silent);
            nl.release_neighbor(index, absent_host).unwrap();
            assert_eq!(nl.neighbor(index, absent_host).unwrap(), None);
            let error = nl.keep_neighbor(67, PEER_IP).unwrap_err();
            assert_eq!(error.errno(), Some(Errno::NODEV.raw_os_error()));
        });
    }

    #[test]
    fn managing_or_releasing_leaves_foreign_neighbour_entries_unchanged() {
        crate::require_root!();
        let (near, _far, index) = linked_hosts();
        let lladdr = "lladdr 02:00:00:00:00:43 dev a0";
        near.ip(&format!("neigh add 192.0.2.2 {lladdr} nud permanent"));
        near.ip(&format!("neigh add 192.0.2.3 {lladdr} nud reachable extern_learn"));
        near.ip("neigh add 192.0.2.4 dev a0 managed");
        near.with_netlink(|nl| {
            let foreign_ips = ["192.0.2.2", "192.0.2.3", "192.0.2.4"].map(parse_ip);
            // The kernel adds entries of its own at any time, such as `ff02::16` for an MLD report.
            let foreign_entries = |nl: &mut Netlink| {
                let entries = nl.dump_neighbors(index).unwrap();
                foreign_ips.map(|ip| {
                    let entry =
                        entries.iter().find(|entry| destination(entry) == Some(ip)).unwrap();
                    (entry.header.flags, parse(entry).keeper)
                })
            };
            let old_entries = foreign_entries(nl);
            for to in foreign_ips {
                assert_eq!(nl.keep_neighbor(index, to).unwrap().keeper, Maintainer::Other, "{to}");
                nl.release_neighbor(index, to).unwrap();
            }
            assert_eq!(foreign_entries(nl), old_entries);
            assert_eq!(nud_state(nl, index), NeighbourState::Permanent);
        });
    }
}
