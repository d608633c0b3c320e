//! Finds conntrack entries that a change has outdated. NAT is decided by a connection's first
//! packet, so a UDP flow that never pauses would otherwise keep the old decision for ever.

use std::collections::{BTreeSet, HashMap};
use std::net::{IpAddr, SocketAddr};

use config::GatewayMode;
use dataplane::wire::protocol;
use ipnet::IpNet;
use netdev::netlink::Netlink;
use netdev::netlink::conntrack::{Entry, Selection};
use netdev::netlink::nftables::status;
use netdev::netlink::route::NoRoute;

use crate::{Forward, HostSetup};

/// The configuration changes since the last conntrack clean-up, which determine the entries that
/// are stale.
#[derive(Debug, Clone, Default)]
pub(crate) struct Changes {
    /// The NAT rules were replaced.
    pub rules: bool,
    /// The placeholder addresses of the previous rules.
    pub old_dnat_ips: BTreeSet<IpAddr>,
    /// The published ports that were removed or have a new target.
    pub old_forwards: Vec<Forward>,
    /// The proxy ports to which the previous rules redirected clients.
    pub proxy_ports: BTreeSet<u16>,
    /// Addresses of removed endpoints. An endpoint that reuses one must not receive replies to the
    /// old connections.
    pub released_ips: BTreeSet<IpAddr>,
    /// Subnets whose route was removed, and may be given to another network.
    pub removed_subnets: Vec<IpNet>,
}

impl Changes {
    /// Records the DNAT targets and proxy ports of a setup.
    pub(crate) fn record_targets(&mut self, setup: &HostSetup) {
        self.old_dnat_ips.extend(setup.placeholders());
        self.proxy_ports.extend(setup.proxy_ports());
    }

    pub(crate) fn is_empty(&self) -> bool {
        !self.rules && self.released_ips.is_empty() && self.removed_subnets.is_empty()
    }

    /// Selections that together include every stale entry.
    pub(crate) fn selections(&self) -> Vec<Selection> {
        if self.rules || !self.removed_subnets.is_empty() {
            return vec![Selection::All];
        }
        let mut selections = Vec::new();
        for address in &self.released_ips {
            match *address {
                IpAddr::V4(ip) => {
                    selections.extend([Selection::Initiator(ip), Selection::Responder(ip)])
                }
                IpAddr::V6(_) => selections.push(Selection::Ipv6),
            }
        }
        selections.dedup();
        selections
    }
}

/// Decides which entries are stale during one dump of the conntrack table.
pub(crate) struct Filter<'a, F> {
    changes: &'a Changes,
    setup: &'a HostSetup,
    /// The subnets whose connections to external hosts are translated, sorted.
    snat_subnets: Vec<IpNet>,
    is_local: F,
    /// Indexed by port number: whether that port is published for any protocol or address.
    port_is_published: Vec<bool>,
    forward_cache: HashMap<(u8, SocketAddr), Option<&'a Forward>>,
}

impl<'a, F: FnMut(IpAddr) -> bool> Filter<'a, F> {
    pub(crate) fn new(changes: &'a Changes, setup: &'a HostSetup, is_local: F) -> Self {
        let mut port_is_published = vec![false; 1 << u16::BITS];
        for ports in setup.publications().map(|publication| &publication.ports) {
            port_is_published[usize::from(*ports.start())..=usize::from(*ports.end())].fill(true);
        }
        let subnets = setup.on_link().flat_map(|device| {
            let subnets = device.addresses.iter().map(IpNet::trunc);
            subnets.filter(|subnet| device.network.translates(subnet.addr().is_ipv4()))
        });
        let transit_ips = setup.transits.iter().map(|transit| transit.heddle.into());
        let mut snat_subnets: Vec<_> =
            setup.subnets.iter().map(|net| net.prefix).chain(subnets).chain(transit_ips).collect();
        snat_subnets.sort_unstable();
        let forward_cache = HashMap::new();
        Self { changes, setup, snat_subnets, is_local, port_is_published, forward_cache }
    }

    pub(crate) fn is_stale(&mut self, entry: &Entry) -> bool {
        let Changes { released_ips, removed_subnets, rules, .. } = self.changes;
        let source = entry.original[0].ip();
        let responder = entry.reply[0].ip();
        released_ips.contains(&source)
            || released_ips.contains(&responder)
            || removed_subnets.iter().any(|subnet| subnet.contains(&source))
                && !(self.is_local)(source)
            || *rules && self.is_translated_wrongly(entry)
    }

    fn is_translated_wrongly(&mut self, entry: &Entry) -> bool {
        let [source, destination] = entry.original;
        let responder = entry.reply[0].ip();
        let redirect_port = self.setup.redirect_port(entry.protocol, destination);
        if entry.status & status::DNAT != 0 && responder == destination.ip() {
            let port = entry.reply[0].port();
            return self.changes.proxy_ports.contains(&port) && redirect_port != Some(port);
        }
        if entry.status & status::DNAT != 0 {
            return self.has_old_target(entry);
        }
        if entry.status & status::SNAT != 0 {
            return false;
        }
        // An egress connection that lacks SNAT is stale: it began while the NAT rules were missing.
        if self.is_masqueraded(source.ip())
            && self.setup.device_of(destination.ip()).is_none()
            && !self.is_reachable_without_nat(source.ip())
            && !(self.is_local)(source.ip())
            && !(self.is_local)(destination.ip())
        {
            return true;
        }
        // Connections to `::1` go to the userland proxy and are never DNATed.
        let is_proxied = destination.is_ipv6() && destination.ip().is_loopback();
        entry.protocol == protocol::UDP
            && (redirect_port.is_some()
                || !is_proxied
                    && self
                        .find_forward(entry)
                        .is_some_and(|forward| forward.dnat_target(destination).is_some()))
            && (self.is_local)(destination.ip())
    }

    /// Whether an entry was DNATed by heddle to an outdated target. A connection keeps its target
    /// while its port is published, but a UDP flow must move when the port passes to another
    /// container.
    fn has_old_target(&mut self, entry: &Entry) -> bool {
        let destination = entry.original[1];
        let responder = entry.reply[0];
        let forward = self.find_forward(entry);
        if self.changes.old_dnat_ips.contains(&responder.ip()) {
            return !forward
                .is_some_and(|forward| forward.publication.targets.contains(&responder.ip()));
        }
        let has_created_entry = |old: &Forward| {
            old.publication.contains(entry.protocol, destination)
                && old.may_choose(destination, responder)
        };
        let old = self.changes.old_forwards.iter().filter(|old| has_created_entry(old));
        let is_floating = old.map(|old| old.is_floating).max();
        is_floating.is_some_and(|is_floating| is_floating || (self.is_local)(destination.ip()))
            && forward.is_none_or(|forward| {
                entry.protocol == protocol::UDP && !forward.may_choose(destination, responder)
            })
    }

    fn find_forward(&mut self, entry: &Entry) -> Option<&'a Forward> {
        let key @ (protocol, to) = (entry.protocol, entry.original[1]);
        if !self.port_is_published[usize::from(to.port())] {
            return None;
        }
        let setup = self.setup;
        *self.forward_cache.entry(key).or_insert_with(|| setup.forward(protocol, to))
    }

    fn is_masqueraded(&self, address: IpAddr) -> bool {
        let preceding = &self.snat_subnets
            [..self.snat_subnets.partition_point(|subnet| subnet.addr() <= address)];
        preceding.last().is_some_and(|subnet| subnet.contains(&address))
    }

    /// Whether external hosts reach `address` without NAT. Conntrack may then have mistaken a reply
    /// for the first packet of a flow.
    fn is_reachable_without_nat(&self, address: IpAddr) -> bool {
        let device = self.setup.device_of(address);
        device.is_some_and(|device| {
            device.network.mode(address.is_ipv4()) != GatewayMode::Nat
                || device.network.admits_direct_connections()
        })
    }
}

/// Returns a predicate for the host's own addresses. It looks up their routes, and caches the
/// result.
pub(crate) fn local_address_test() -> impl FnMut(IpAddr) -> bool {
    let mut cache = HashMap::new();
    move |address| *cache.entry(address).or_insert_with(|| is_local(address))
}

fn is_local(address: IpAddr) -> bool {
    let route = Netlink::open().and_then(|mut netlink| netlink.route(address, None));
    matches!(route, Ok(Err(NoRoute::Local | NoRoute::Group)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Publication, RoutedSubnet};

    const DNAT_IP: [u8; 4] = [240, 0, 0, 0];

    #[test]
    fn foreign_address_is_not_local_where_programs_may_bind_it() {
        netdev::require_root!();
        let check = || {
            Netlink::open().unwrap().set_up(1).unwrap();
            std::fs::write("/proc/sys/net/ipv4/ip_nonlocal_bind", "1").unwrap();
            ["127.0.0.1", "192.0.2.7"].map(|address| is_local(address.parse().unwrap()))
        };
        assert_eq!(netdev::netns::isolated(check).unwrap(), [true, false]);
    }

    fn publication(ports: std::ops::RangeInclusive<u16>) -> Publication {
        Publication { protocol: protocol::UDP, ports, address: None, targets: vec![DNAT_IP.into()] }
    }

    fn is_stale(changes: &Changes, protocol: u8, status: u32, sockets: [&str; 3]) -> bool {
        let (prefix, gateway) = ("10.0.9.0/24".parse().unwrap(), [10, 0, 9, 1].into());
        let setup = HostSetup {
            subnets: vec![RoutedSubnet { prefix, gateway, is_internal: false }],
            forwards: vec![Forward::to_placeholders(publication(53..=53))],
            ..HostSetup::default()
        };
        let [from, to, responder] = sockets.map(|socket| socket.parse().unwrap());
        let entry = Entry { protocol, original: [from, to], reply: [responder, from], status };
        let host_ips = ["192.0.2.1", "10.0.9.1"].map(|address| address.parse::<IpAddr>().unwrap());
        Filter::new(changes, &setup, |address| host_ips.contains(&address)).is_stale(&entry)
    }

    #[test]
    fn only_entries_that_new_rules_would_translate_differently_are_stale() {
        let changes =
            Changes { rules: true, old_dnat_ips: [DNAT_IP.into()].into(), ..Changes::default() };
        for (status, sockets, expected) in [
            (0, ["192.0.2.7:9", "192.0.2.1:53", "192.0.2.1:53"], true),
            (0, ["192.0.2.1:9", "192.0.2.7:53", "192.0.2.7:53"], false),
            (status::DNAT, ["192.0.2.7:9", "192.0.2.1:53", "240.0.0.0:53"], false),
            (status::DNAT, ["192.0.2.7:9", "192.0.2.1:54", "240.0.0.0:54"], true),
            (status::DNAT, ["192.0.2.7:9", "192.0.2.1:54", "172.17.0.2:54"], false),
            (0, ["10.0.9.5:9", "192.0.2.7:80", "192.0.2.7:80"], true),
            (status::SNAT, ["10.0.9.5:9", "192.0.2.7:80", "192.0.2.7:80"], false),
            (0, ["10.0.9.5:9", "10.0.9.1:80", "10.0.9.1:80"], false),
            (0, ["10.0.9.1:9", "10.0.9.5:80", "10.0.9.5:80"], false),
        ] {
            assert_eq!(is_stale(&changes, protocol::UDP, status, sockets), expected, "{sockets:?}");
        }
    }

    #[test]
    fn unpublishing_a_port_makes_only_its_own_dnat_entries_stale() {
        let mut forward = Forward::to_placeholders(publication(60..=61));
        forward.sockets = vec!["10.0.9.5:80".parse().unwrap()];
        let changes = Changes { rules: true, old_forwards: vec![forward], ..Changes::default() };
        for (sockets, expected) in [
            (["192.0.2.7:9", "192.0.2.1:61", "10.0.9.5:81"], true),
            (["192.0.2.7:9", "192.0.2.1:61", "10.0.9.6:81"], false),
            (["10.0.9.7:9", "10.96.0.1:61", "10.0.9.5:81"], false),
        ] {
            let actual = is_stale(&changes, protocol::UDP, status::DNAT, sockets);
            assert_eq!(actual, expected, "{sockets:?}");
        }
    }

    #[test]
    fn connections_of_a_removed_endpoint_are_stale() {
        let changes = Changes { released_ips: [[10, 0, 9, 5].into()].into(), ..Changes::default() };
        let is_snat_stale = |from| {
            is_stale(&changes, protocol::TCP, status::SNAT, [from, "192.0.2.7:80", "192.0.2.7:80"])
        };
        assert!(is_snat_stale("10.0.9.5:9") && !is_snat_stale("10.0.9.6:9"));
    }
}
