//! Addresses and routes of a namespace's devices.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::{Duration, Instant};

use netlink_packet_core::{NLM_F_APPEND, NLM_F_CREATE, NLM_F_EXCL, NLM_F_REPLACE};
use netlink_packet_route::address::{
    AddressAttribute, AddressFlags, AddressHeaderFlags, AddressMessage, AddressProtocol,
};
use netlink_packet_route::route::{
    RouteAttribute, RouteHeader, RouteMessage, RouteProtocol, RouteScope, RouteType,
};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};
use rustix::io::Errno;

use super::{Context, Error, Netlink};

/// An address with the length of its prefix in bits, as in `10.0.9.65/24`.
pub type Prefix = (IpAddr, u8);

/// The mark of the addresses that heddle gives to endpoints (`IFA_PROTO`, Linux 5.18).
const HEDDLE_PROTOCOL: AddressProtocol = AddressProtocol::Other(104);

/// How long to wait for a new IPv6 address to become usable. That takes microseconds, or tens of
/// milliseconds while many devices of the machine change.
const ACTIVATION_TIMEOUT: Duration = Duration::from_secs(1);
const ACTIVATION_POLL_INTERVAL: Duration = Duration::from_micros(200);

impl Netlink {
    /// The addresses of a device, each with whether it has the mark of
    /// [`Netlink::add_address_with_broadcast`].
    pub fn marked_addresses(&mut self, index: u32) -> Result<Vec<(Prefix, bool)>, Error> {
        let with_mark = |message: RouteNetlinkMessage| {
            let RouteNetlinkMessage::NewAddress(new) = &message else { return None };
            let is_marked = new.attributes.contains(&AddressAttribute::Protocol(HEDDLE_PROTOCOL));
            let (device, address) = parse_address(message)?;
            (device == index).then_some((address, is_marked))
        };
        Ok(self.dump_addresses()?.into_iter().filter_map(with_mark).collect())
    }

    /// The addresses of a device, with their prefix lengths.
    pub fn addresses(&mut self, index: u32) -> Result<Vec<Prefix>, Error> {
        let addresses = self.all_addresses()?.into_iter();
        Ok(addresses.filter(|(device, _)| *device == index).map(|(_, address)| address).collect())
    }

    /// The addresses of all devices, each with its device index.
    pub fn all_addresses(&mut self) -> Result<Vec<(u32, Prefix)>, Error> {
        Ok(self.dump_addresses()?.into_iter().filter_map(parse_address).collect())
    }

    /// The addresses that an administrator or DHCP has assigned, each with its device index: all
    /// but link-local ones and those of SLAAC.
    pub fn configured_addresses(&mut self) -> Result<Vec<(u32, IpAddr)>, Error> {
        let if_configured = |message: RouteNetlinkMessage| {
            let RouteNetlinkMessage::NewAddress(new) = &message else { return None };
            let is_permanent = new.header.flags.contains(AddressHeaderFlags::Permanent);
            let (index, (address, prefix_len)) = parse_address(message)?;
            let is_automatic = match address {
                IpAddr::V4(address) => address.is_link_local(),
                // An address from DHCPv6 expires too, but has the length 128.
                IpAddr::V6(address) => {
                    address.is_unicast_link_local() || !is_permanent && prefix_len == 64
                }
            };
            (!is_automatic).then_some((index, address))
        };
        Ok(self.dump_addresses()?.into_iter().filter_map(if_configured).collect())
    }

    fn dump_addresses(&mut self) -> Result<Vec<RouteNetlinkMessage>, Error> {
        let context = Context { operation: "list the addresses of", device: "all devices" };
        self.dump(context, &RouteNetlinkMessage::GetAddress(AddressMessage::default()))
    }

    /// Adds an address to a device, unless it is already there. An IPv6 address is usable on
    /// return: duplicate address detection (RFC 4862, 5.4) is off, since heddle allocates the
    /// addresses.
    pub fn add_address(&mut self, index: u32, address: Prefix) -> Result<(), Error> {
        self.install_address(address.0, address_message(index, address))
    }

    /// Like [`Netlink::add_address`], with the broadcast address of an IPv4 subnet that has one. A
    /// new address is marked as heddle's.
    pub fn add_address_with_broadcast(&mut self, index: u32, address: Prefix) -> Result<(), Error> {
        let mut message = address_message(index, address);
        message.attributes.push(AddressAttribute::Protocol(HEDDLE_PROTOCOL));
        if let (IpAddr::V4(ip), length @ ..=30) = address {
            let broadcast = Ipv4Addr::from_bits(ip.to_bits() | u32::MAX >> length);
            message.attributes.push(AddressAttribute::Broadcast(broadcast));
        }
        self.install_address(address.0, message)
    }

    /// Replaces a device's IPv6 link-local addresses, if it has any, by the one of its new MAC
    /// address. The kernel derives it only once.
    pub fn renew_link_local(&mut self, index: u32, mac: wire::ids::MacAddr) -> Result<(), Error> {
        let mut old_addresses = self.addresses(index)?;
        old_addresses
            .retain(|(address, _)| matches!(address, IpAddr::V6(ip) if ip.is_unicast_link_local()));
        for address in &old_addresses {
            self.remove_address(index, *address)?;
        }
        if !old_addresses.is_empty() {
            self.add_address(index, (wire::ipv6::link_local(mac).into(), 64))?;
        }
        Ok(())
    }

    /// Like [`Netlink::add_address`], without the prefix route.
    pub fn add_address_without_route(&mut self, index: u32, address: Prefix) -> Result<(), Error> {
        let mut message = address_message(index, address);
        let flags = AddressFlags::NoDad | AddressFlags::NoPrefixRoute;
        message.attributes.push(AddressAttribute::Flags(flags));
        self.install_address(address.0, message)
    }

    fn install_address(&mut self, address: IpAddr, message: AddressMessage) -> Result<(), Error> {
        let index = message.header.index;
        let request = RouteNetlinkMessage::NewAddress(message);
        match self.modify_device("add an address to", index, request, NLM_F_CREATE | NLM_F_EXCL) {
            Err(error) if error.has_errno(Errno::EXIST) => Ok(()),
            Ok(()) if address.is_ipv6() => self.wait_for_activation(index, address),
            result => result,
        }
    }

    /// Waits until the kernel accepts packets for a new IPv6 address. Even without duplicate
    /// address detection, a work queue joins the solicited-node group and then adds the local route
    /// (`addrconf_dad_begin`, `net/ipv6/addrconf.c`). A neighbour solicitation that arrives earlier
    /// is repeated only after a second.
    ///
    /// A timeout is not an error, because a policy rule can hide the local route.
    fn wait_for_activation(&mut self, index: u32, address: IpAddr) -> Result<(), Error> {
        let deadline = Instant::now() + ACTIVATION_TIMEOUT;
        while !self.has_local_route(index, address)? && Instant::now() < deadline {
            std::thread::sleep(ACTIVATION_POLL_INTERVAL);
        }
        Ok(())
    }

    /// Removes an address from a device. A missing address is not an error.
    pub fn remove_address(&mut self, index: u32, address: Prefix) -> Result<(), Error> {
        let request = RouteNetlinkMessage::DelAddress(address_message(index, address));
        self.remove_if_present("remove an address from", index, request, &[Errno::ADDRNOTAVAIL])
    }

    /// Adds the route to the `subnet` of a device's `address` as the kernel does with a new address
    /// (`fib_magic`, `addrconf_prefix_route`), so that the kernel removes it with the address.
    pub fn add_prefix_route(
        &mut self,
        index: u32,
        subnet: Prefix,
        address: IpAddr,
    ) -> Result<(), Error> {
        /// `IP6_RT_PRIO_ADDRCONF`.
        const IPV6_METRIC: u32 = 256;
        let mut route = route_message(subnet, None, index);
        route.header.protocol = RouteProtocol::Kernel;
        route.attributes.push(match address {
            IpAddr::V4(_) => RouteAttribute::PrefSource(address.into()),
            IpAddr::V6(_) => RouteAttribute::Priority(IPV6_METRIC),
        });
        let (request, flags) = (RouteNetlinkMessage::NewRoute(route), NLM_F_CREATE | NLM_F_APPEND);
        let result = self.modify_device("add a route through", index, request, flags);
        super::ignore_errnos(&[Errno::EXIST], result)
    }

    /// Adds a default route via `gateway`: [`Netlink::add_route`] for the zero-length prefix.
    pub fn add_default_route(&mut self, gateway: IpAddr, index: u32) -> Result<(), Error> {
        self.add_route(default_prefix(gateway.is_ipv6()), Some(gateway), index)
    }

    /// Adds a default route for a container that may have several devices. The metric grows with
    /// the device index, so the oldest device wins unless another route has a lower metric.
    pub fn offer_default_route(&mut self, gateway: IpAddr, index: u32) -> Result<(), Error> {
        let mut route = route_message(default_prefix(gateway.is_ipv6()), Some(gateway), index);
        // IPv6 routes without a metric get 1,024 (`IP6_RT_PRIO_USER`, `include/net/ip6_fib.h`).
        route.attributes.push(RouteAttribute::Priority(BASE_METRIC.saturating_add(index)));
        let request = RouteNetlinkMessage::NewRoute(route);
        self.modify_device("add a route through", index, request, NLM_F_CREATE | NLM_F_REPLACE)
    }

    /// Removes the device's default route that [`Netlink::add_default_route`] or
    /// [`Netlink::offer_default_route`] added, if it exists.
    pub fn remove_default_route(&mut self, v6: bool, index: u32) -> Result<(), Error> {
        self.delete_default_route(route_message(default_prefix(v6), None, index), index)
    }

    /// Adds, replaces or removes a default route whose metric is above those of DHCP clients and
    /// network managers. The device's other default routes stay.
    pub fn set_fallback_route(
        &mut self,
        v6: bool,
        gateway: Option<IpAddr>,
        index: u32,
    ) -> Result<(), Error> {
        let mut route = route_message(default_prefix(v6), gateway, index);
        route.attributes.push(RouteAttribute::Priority(FALLBACK_METRIC.saturating_add(index)));
        if gateway.is_none() {
            return self.delete_default_route(route, index);
        }
        let request = RouteNetlinkMessage::NewRoute(route);
        self.modify_device("add a route through", index, request, NLM_F_CREATE | NLM_F_REPLACE)
    }

    pub(super) fn delete_default_route(
        &mut self,
        mut route: RouteMessage,
        index: u32,
    ) -> Result<(), Error> {
        // In a delete request, the scope `NoWhere` matches a route of any scope.
        route.header.scope = RouteScope::Nowhere;
        route.header.kind = RouteType::Unspec;
        let request = RouteNetlinkMessage::DelRoute(route);
        // These errors mean that the route does not exist, for example because IPv6 is disabled.
        let absent_errnos = [Errno::SRCH, Errno::OPNOTSUPP, Errno::AFNOSUPPORT];
        self.remove_if_present("remove the default route through", index, request, &absent_errnos)
    }

    /// Adds a route through a device, via a next hop or on-link. It replaces a route to the same
    /// prefix, so the call is idempotent.
    ///
    /// # Errors
    /// `ENETUNREACH` or `EHOSTUNREACH` if the next hop is not a neighbour, `ENETDOWN` if the device
    /// is down.
    pub fn add_route(
        &mut self,
        destination: Prefix,
        via: Option<IpAddr>,
        index: u32,
    ) -> Result<(), Error> {
        let request = RouteNetlinkMessage::NewRoute(route_message(destination, via, index));
        self.modify_device("add a route through", index, request, NLM_F_CREATE | NLM_F_REPLACE)
    }
}

/// The base metric of the default routes that [`Netlink::offer_default_route`] adds.
const BASE_METRIC: u32 = 1024;
/// That of [`Netlink::set_fallback_route`]. NetworkManager adds 20,000 to the metric of a device
/// that fails its connectivity check.
const FALLBACK_METRIC: u32 = 32_768;

/// The default route's prefix: `0.0.0.0/0` or `::/0`.
pub(super) fn default_prefix(v6: bool) -> Prefix {
    (if v6 { Ipv6Addr::UNSPECIFIED.into() } else { Ipv4Addr::UNSPECIFIED.into() }, 0)
}

pub(super) fn route_message(destination: Prefix, via: Option<IpAddr>, index: u32) -> RouteMessage {
    let mut route = RouteMessage::default();
    route.header.address_family = address_family(destination.0);
    route.header.destination_prefix_length = destination.1;
    route.header.table = RouteHeader::RT_TABLE_MAIN;
    route.header.protocol = RouteProtocol::Static;
    route.header.scope = if via.is_some() { RouteScope::Universe } else { RouteScope::Link };
    route.header.kind = RouteType::Unicast;
    route.attributes.push(RouteAttribute::Destination(destination.0.into()));
    route.attributes.push(RouteAttribute::Oif(index));
    route.attributes.extend(via.map(|hop| RouteAttribute::Gateway(hop.into())));
    route
}

/// The 4 or 16 bytes of an address, as in a packet.
pub fn octets(address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(address) => address.octets().into(),
        IpAddr::V6(address) => address.octets().into(),
    }
}

pub(super) fn address_family(address: IpAddr) -> AddressFamily {
    if address.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 }
}

fn address_message(index: u32, (address, prefix_len): Prefix) -> AddressMessage {
    let mut message = AddressMessage::default();
    message.header.index = index;
    message.header.family = address_family(address);
    message.header.prefix_len = prefix_len;
    message.header.flags = AddressHeaderFlags::NoDad;
    message.attributes = vec![AddressAttribute::Local(address), AddressAttribute::Address(address)];
    message
}

/// Parses the device index and the local address. With IPv4 that is `IFA_LOCAL`, and `IFA_ADDRESS`
/// is the peer of a point-to-point link; IPv6 gives only `IFA_ADDRESS` unless there is a peer.
fn parse_address(message: RouteNetlinkMessage) -> Option<(u32, Prefix)> {
    let RouteNetlinkMessage::NewAddress(message) = message else { return None };
    let mut local_address = None;
    for attribute in message.attributes {
        match attribute {
            AddressAttribute::Local(address) => local_address = Some(address),
            AddressAttribute::Address(address) => local_address = local_address.or(Some(address)),
            _ => {}
        }
    }
    Some((message.header.index, (local_address?, message.header.prefix_len)))
}

#[cfg(test)]
mod tests {
    use crate::testing::{TempNetns, parse_ip};
    use std::net::UdpSocket;

    #[test]
    fn added_address_is_usable_at_once_and_add_and_remove_are_idempotent() {
        crate::require_root!();
        let (near, far) = (TempNetns::create(), TempNetns::create());
        let [ipv4, ipv6] = ["192.0.2.7", "2001:db8::7"].map(parse_ip);
        near.with_netlink(|nl| {
            nl.add_veth("a0", "b0", 1, Some(&far.netns)).unwrap();
            let index = nl.expect_link("a0").index;
            nl.set_up(index).unwrap();
            for prefix in [(ipv4, 24), (ipv6, 64)] {
                nl.add_address(index, prefix).unwrap();
                nl.add_address(index, prefix).unwrap();
                assert!(nl.addresses(index).unwrap().contains(&prefix));
                UdpSocket::bind((prefix.0, 0)).unwrap();
            }
            let addresses = nl.addresses(index).unwrap();
            assert_eq!(addresses.iter().filter(|(a, _)| *a == ipv4 || *a == ipv6).count(), 2);
            nl.remove_address(index, (ipv4, 24)).unwrap();
            nl.remove_address(index, (ipv4, 24)).unwrap();
            assert!(UdpSocket::bind((ipv4, 0)).is_err());
        });
    }

    #[test]
    fn added_ipv6_address_has_its_local_route_and_its_multicast_group() {
        crate::require_root!();
        let read = |file| std::fs::read_to_string(format!("/proc/thread-self/net/{file}")).unwrap();
        TempNetns::create().with_netlink(|nl| {
            nl.add_veth("a0", "b0", 1, None).unwrap();
            let [first, second] = ["a0", "b0"].map(|name| nl.expect_link(name).index);
            let mut number = 0;
            // The device is down, then up without a carrier, then running.
            for next_device in [first, second, second] {
                for prefix in ["2001:db8", "fe80"].repeat(20) {
                    number += 1;
                    let address = parse_ip(&format!("{prefix}::67:{number:x}"));
                    nl.add_address(first, (address, 64)).unwrap();
                    assert!(nl.has_local_route(first, address).unwrap(), "{address}");
                    assert!(!nl.has_local_route(second, address).unwrap(), "{address}");
                    assert!(read("ipv6_route").contains(&format!("0067{number:04x} 80 ")));
                    assert!(read("igmp6").contains(&format!("0001ff67{number:04x}")));
                }
                nl.set_up(next_device).unwrap();
            }
        });
    }

    #[test]
    fn default_route_gives_reachability_and_can_be_replaced() {
        crate::require_root!();
        TempNetns::create().with_netlink(|nl| {
            let index = nl.add_running_pair();
            for (local, gateway, remote) in [
                ("192.0.2.7", "192.0.2.1", "198.51.100.1"),
                ("2001:db8::7", "2001:db8::1", "2001:db8:1::1"),
            ] {
                let [local, gateway, remote] = [local, gateway, remote].map(parse_ip);
                let prefix_len = if local.is_ipv4() { 24 } else { 64 };
                nl.add_address(index, (local, prefix_len)).unwrap();
                let is_reachable =
                    || UdpSocket::bind((local, 0)).unwrap().connect((remote, 9)).is_ok();
                assert!(!is_reachable());
                nl.add_default_route(gateway, index).unwrap();
                nl.add_default_route(gateway, index).unwrap();
                assert!(is_reachable());
                let host_len = if remote.is_ipv4() { 32 } else { 128 };
                nl.add_route((remote, host_len), None, index).unwrap();
                let off_link_result = nl.add_default_route("203.0.113.1".parse().unwrap(), index);
                assert!(off_link_result.unwrap_err().to_string().contains("route through a0"));
            }
        });
    }
}
