//! Finds conntrack entries that a change has outdated. NAT is decided by a connection's first
//! packet, so a UDP flow that never pauses would otherwise keep the old decision for ever.

use std::collections::{BTreeSet, HashMap};
use std::net::{IpAddr, SocketAddr, UdpSocket};

use dataplane::device::netlink::conntrack::Entry;
use dataplane::device::netlink::nftables::status;
use dataplane::wire::protocol;
use ipnet::IpNet;

use crate::Setup;

/// What has changed since the table was last cleaned.
#[derive(Debug, Default)]
pub(crate) struct Changes {
    /// The NAT rules were replaced.
    pub rules: bool,
    /// The DNAT targets of the rules before.
    pub targets: BTreeSet<IpAddr>,
    /// The ports to which those redirected clients of the proxy.
    pub proxy_ports: BTreeSet<u16>,
    /// Addresses of endpoints that were removed. Their next owners must not get their replies.
    pub released: BTreeSet<IpAddr>,
    /// Whether one of those is about to get its next owner.
    pub is_reused: bool,
    /// Subnets whose network has lost their route, which another may get.
    pub subnets: Vec<IpNet>,
}

impl Changes {
    /// Notes where the rules of a setup lead.
    pub(crate) fn note(&mut self, setup: &Setup) {
        self.targets.extend(setup.targets());
        self.proxy_ports.extend(setup.proxy_ports());
    }

    pub(crate) fn is_empty(&self) -> bool {
        !self.rules && self.released.is_empty() && self.subnets.is_empty()
    }

    pub(crate) fn has_handover(&self) -> bool {
        self.is_reused || !self.subnets.is_empty()
    }
}

/// Judges the entries of one pass over the table.
pub(crate) struct Filter<'a, F> {
    changes: &'a Changes,
    setup: &'a Setup,
    /// Tells the host's own addresses.
    is_local: F,
    /// By port number: whether any protocol or address has it published.
    is_published: Vec<bool>,
    targets: HashMap<(u8, SocketAddr), Option<IpAddr>>,
}

impl<'a, F: FnMut(IpAddr) -> bool> Filter<'a, F> {
    pub(crate) fn new(changes: &'a Changes, setup: &'a Setup, is_local: F) -> Self {
        let mut is_published = vec![false; 1 << u16::BITS];
        for ports in setup.publications.iter().map(|one| &one.ports) {
            is_published[usize::from(*ports.start())..=usize::from(*ports.end())].fill(true);
        }
        Self { changes, setup, is_local, is_published, targets: HashMap::new() }
    }

    pub(crate) fn is_stale(&mut self, entry: &Entry) -> bool {
        let Changes { released, subnets, rules, .. } = self.changes;
        let (source, responder) = (entry.original[0].ip(), entry.reply[0].ip());
        released.contains(&source)
            || released.contains(&responder)
            || subnets.iter().any(|subnet| subnet.contains(&source)) && !(self.is_local)(source)
            || *rules && self.is_translated_wrongly(entry)
    }

    fn is_translated_wrongly(&mut self, entry: &Entry) -> bool {
        let ([source, destination], responder) = (entry.original, entry.reply[0].ip());
        let redirection = self.setup.redirection(entry.protocol, destination);
        if entry.status & status::DNAT != 0 && responder == destination.ip() {
            let port = entry.reply[0].port();
            return self.changes.proxy_ports.contains(&port) && redirection != Some(port);
        }
        if entry.status & status::DNAT != 0 {
            return self.changes.targets.contains(&responder)
                && self.target(entry) != Some(responder);
        }
        if entry.status & status::SNAT != 0 {
            return false;
        }
        // It began while the rules were missing.
        if self.is_inside(source.ip())
            && !(self.is_local)(source.ip())
            && !(self.is_local)(destination.ip())
        {
            return true;
        }
        // The proxy serves `::1`.
        let is_proxied = destination.is_ipv6() && destination.ip().is_loopback();
        entry.protocol == protocol::UDP
            && (redirection.is_some() || !is_proxied && self.target(entry).is_some())
            && (self.is_local)(destination.ip())
    }

    fn target(&mut self, entry: &Entry) -> Option<IpAddr> {
        let key @ (protocol, to) = (entry.protocol, entry.original[1]);
        self.is_published[usize::from(to.port())].then_some(())?;
        *self.targets.entry(key).or_insert_with(|| self.setup.target(protocol, to))
    }

    fn is_inside(&self, address: IpAddr) -> bool {
        let Setup { transits, subnets, .. } = self.setup;
        let before = &subnets[..subnets.partition_point(|subnet| subnet.prefix.addr() <= address)];
        before.last().is_some_and(|subnet| subnet.prefix.contains(&address))
            || transits.iter().any(|transit| transit.heddle == address)
    }
}

/// Tells the host's own addresses by binding to them, once for each.
pub(crate) fn local_addresses() -> impl FnMut(IpAddr) -> bool {
    let mut known = HashMap::new();
    move |address| *known.entry(address).or_insert_with(|| UdpSocket::bind((address, 0)).is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Publication, RoutedSubnet};

    const TARGET: [u8; 4] = [240, 0, 0, 0];

    fn is_stale(changes: &Changes, protocol: u8, status: u32, [from, to, by]: [&str; 3]) -> bool {
        let (prefix, gateway) = ("10.0.9.0/24".parse().unwrap(), [10, 0, 9, 1].into());
        let (ports, targets) = (53..=53, vec![TARGET.into()]);
        let setup = Setup {
            subnets: vec![RoutedSubnet { prefix, gateway, is_internal: false }],
            publications: vec![Publication {
                protocol: protocol::UDP,
                ports,
                address: None,
                targets,
            }],
            ..Setup::default()
        };
        let [from, to, by] = [from, to, by].map(|socket| socket.parse().unwrap());
        let entry = Entry { protocol, original: [from, to], reply: [by, from], status };
        let local = ["192.0.2.1", "10.0.9.1"].map(|address| address.parse::<IpAddr>().unwrap());
        Filter::new(changes, &setup, |address| local.contains(&address)).is_stale(&entry)
    }

    #[test]
    fn only_entries_that_new_rules_would_translate_differently_are_stale() {
        let changes =
            Changes { rules: true, targets: [TARGET.into()].into(), ..Changes::default() };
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
    fn connections_of_a_removed_endpoint_are_stale() {
        let changes = Changes { released: [[10, 0, 9, 5].into()].into(), ..Changes::default() };
        let egress = |from| {
            is_stale(&changes, protocol::TCP, status::SNAT, [from, "192.0.2.7:80", "192.0.2.7:80"])
        };
        assert!(egress("10.0.9.5:9") && !egress("10.0.9.6:9"));
    }
}
