//! Which offloaded flows a table change can affect, so that only those are revalidated.
//!
//! For a unicast packet, the pipeline selects table rows by the packet's ports, networks, IP
//! addresses and MAC addresses, before or after translation, and by the endpoints that own those
//! addresses. Those are a flow's [`Dependencies`]. A [`Scope`] has the keys of the rows that differ
//! between two snapshots, and any other difference includes all flows. Keys are hashed, so a scope
//! can include more flows than necessary, but not fewer.
//!
//! Every table and row is destructured here, so a new field does not compile until it has a rule.

use std::sync::Arc;

use dataplane::flows::{Decision, Fields};
use dataplane::ids::{MacAddr, PortId, SegmentId};

use super::devices::{Device, Devices};
use crate::nat::published::RELAY_MAC;
use crate::packet::address::Address;
use crate::tables::fdb;
use crate::tables::host::HostLink;
use crate::tables::maglev::mix;
use crate::tables::maps::Neighbor;
use crate::tables::published::Published;
use crate::tables::services::{Lan, Services};
use crate::tables::{Identity, Port, Role, Segment, Tables};

/// The set of offloaded flows that a table change can affect.
#[derive(Debug, Clone)]
pub struct Scope {
    /// A bitmap indexed by the hash of each changed [`Key`]; `None` if the change affects all
    /// flows.
    changed_keys: Option<Box<[u64; KEY_HASHES / 64]>>,
}

/// The hashed keys of the table rows that a flow depends on, for its ingress and its egress.
pub(super) type Dependencies = [[u16; 12]; 2];

#[derive(Clone, Copy)]
enum Key {
    Port(PortId),
    Segment(SegmentId),
    /// The settings of a network that affect new connections, and so service flows. They include all
    /// its services, on which relayed flows depend: those lack the backend's address.
    NewConnections(SegmentId),
    Address(Address),
    Mac(MacAddr),
}

pub(super) const KEY_HASHES: usize = 1 << u16::BITS;

impl Scope {
    /// Every flow.
    pub const ALL: Self = Self { changed_keys: None };

    /// The flows that a change from `old` to `new` can affect. The cost is proportional to the
    /// number of table pages that differ.
    pub fn between(old: &Tables, new: &Tables) -> Self {
        let mut scope = Self::empty();
        scope.add_changed_rows(old, new);
        scope.add_changed_rows(new, old);
        scope
    }

    /// The flows of the devices that were added or removed, or whose offload was enabled or
    /// disabled.
    pub fn between_devices(old: &Devices, new: &Devices) -> Self {
        if old.validates_checksums() != new.validates_checksums() {
            return Self::ALL;
        }
        let mut scope = Self::empty();
        for (devices, other) in [(old, new), (new, old)] {
            let is_changed = |device: &&Device| other.of(device.port) != Some(device);
            for device in devices.rows().iter().filter(is_changed) {
                scope.add(Key::Port(device.port));
            }
        }
        scope
    }

    pub(super) fn includes(&self, dependencies: &Dependencies) -> bool {
        self.changed_keys.as_ref().is_none_or(|keys| {
            let bit_for = |hash: &u16| keys[usize::from(*hash) / 64] >> (hash % 64);
            dependencies.as_flattened().iter().fold(0, |bits, hash| bits | bit_for(hash)) & 1 != 0
        })
    }

    /// Whether the scope has a key whose hash `is_used` accepts.
    pub(super) fn includes_any(&self, is_used: impl Fn(usize) -> bool) -> bool {
        self.changed_keys.as_ref().is_none_or(|keys| {
            let mut words = keys.iter().enumerate().filter(|(_, word)| **word != 0);
            words.any(|(index, word)| {
                (0..64).any(|bit| word >> bit & 1 != 0 && is_used(index * 64 + bit))
            })
        })
    }

    fn empty() -> Self {
        Self { changed_keys: Some(Box::new([0; _])) }
    }

    fn add(&mut self, key: Key) {
        if let Some(keys) = &mut self.changed_keys {
            let hash = key.hash();
            keys[usize::from(hash) / 64] |= 1 << (hash % 64);
        }
    }

    /// Adds the keys of the rows that are in `tables` and are missing or different in `other`.
    fn add_changed_rows(&mut self, tables: &Tables, other: &Tables) {
        let Tables {
            ports,
            segments,
            static_macs,
            neighbors,
            peers,
            aliases,
            vnis,
            rules,
            published,
            shared_link,
            host,
            direct,
            clients_over_limit,
            ports_over_limit,
            // These tables are ignored, since multicast, floods and ESP are never offloaded.
            isolated_hosts: _,
            groups: _,
            inbound: _,
            nat_generation: _,
        } = tables;
        if (shared_link, direct) != (&other.shared_link, &other.direct)
            || published.as_deref().map(ingress_path)
                != other.published.as_deref().map(ingress_path)
        {
            *self = Self::ALL;
            return;
        }
        self.add_host_link(tables, host, &other.host);
        if *clients_over_limit != other.clients_over_limit {
            for client in clients_over_limit.iter() {
                self.add(Key::NewConnections(client.segment));
            }
        }
        for port in ports_over_limit.iter().filter(|port| other.has_acl_flow_quota(**port)) {
            self.add(Key::NewConnections(tables.port(*port).role.segment()));
        }
        for (id, port) in ports.unshared(&other.ports).filter_map(with_id(PortId)) {
            self.add_port(id, port, other.port(id));
        }
        let empty_segment = Segment::default();
        for (id, segment) in segments.unshared(&other.segments).filter_map(with_id(SegmentId)) {
            self.add_segment(id, segment, other.segment(id).unwrap_or(&empty_segment));
        }
        for (id, acl) in rules.unshared(&other.rules).filter_map(with_id(SegmentId)) {
            if acl != other.rules.row_or(id.index(), &None) {
                self.add(Key::Segment(id));
            }
        }
        for (key, _) in static_macs.difference(&other.static_macs) {
            let gateway = tables.segment(key.segment()).and_then(|row| row.gateway.as_ref());
            let is_host_port = gateway.is_some_and(|gateway| gateway.mac == key.mac());
            self.add(if is_host_port { Key::Segment(key.segment()) } else { Key::Mac(key.mac()) });
        }
        for (neighbor, mac) in neighbors.difference(&other.neighbors) {
            self.add(Key::Address(neighbor.address));
            // A relayed request has only its backend's MAC address.
            self.add(Key::Mac(mac));
        }
        for (address, port) in
            peers.difference(&other.peers).chain(aliases.difference(&other.aliases))
        {
            self.add(Key::Address(address));
            self.add(Key::Port(port));
        }
        for (_, segment) in vnis.difference(&other.vnis) {
            self.add(Key::Segment(segment));
        }
    }

    /// Adds the networks whose host routes have changed and, if there are any, the link to the
    /// host's kernel that all networks share.
    fn add_host_link(&mut self, tables: &Tables, link: &HostLink, other: &HostLink) {
        let HostLink { routes, entries, takes_all_replies } = link;
        if (entries, takes_all_replies) != (&other.entries, &other.takes_all_replies) {
            *self = Self::ALL;
        } else if *routes != other.routes {
            for route @ (subnet, segment) in routes.iter() {
                if other.route(subnet.first()) != Some(route) {
                    self.add(Key::Segment(*segment));
                }
            }
            if let Some(shared_link) = &tables.shared_link {
                self.add(Key::Segment(shared_link.segment));
            }
        }
    }

    fn add_port(&mut self, id: PortId, port: &Port, other: &Port) {
        fn unicast_fields(port: &Port) -> impl PartialEq {
            let Port {
                role,
                generation,
                mtu,
                vlan,
                identity,
                learns,
                isolation,
                features,
                mac_limit,
                policy,
                storm: _,
                messages: _,
            } = port;
            (role, generation, mtu, vlan, identity, learns, isolation, features, mac_limit, policy)
        }
        if unicast_fields(port) == unicast_fields(other) {
            return;
        }
        match port.role {
            // A new VXLAN port can affect any flow, because SNAT drops packets to that port.
            Role::Underlay(_) => *self = Self::ALL,
            _ => self.add(Key::Port(id)),
        }
    }

    fn add_segment(&mut self, id: SegmentId, segment: &Segment, other: &Segment) {
        fn unicast_fields(segment: &Segment) -> impl PartialEq {
            let Segment {
                gateway,
                ageing,
                host,
                guarded,
                flags,
                services,
                routes,
                // These fields affect only floods, ARP and ND, which are never offloaded.
                members: _,
                unknown_neighbor: _,
                snooping: _,
            } = segment;
            // Clients are SNATed to the gateway's first addresses.
            let gateway = gateway
                .as_ref()
                .map(|own| (own.mac, own.first_address(true), own.first_address(false)));
            let host_stack = host.as_ref().map(|host| host.port);
            let services = services.as_ref().map(|services| {
                (services.has_no_health_checks, services.lan().map(Lan::bridge_mac))
            });
            (gateway, ageing, host_stack, guarded, flags, services, routes)
        }
        if unicast_fields(segment) != unicast_fields(other) {
            return self.add(Key::Segment(id));
        }
        if let Some((gateway, other)) = both_if_distinct(&segment.gateway, &other.gateway) {
            let mut other_ips: Vec<_> = addresses(other).collect();
            other_ips.sort_unstable();
            let removed_ips =
                addresses(gateway).filter(|address| other_ips.binary_search(address).is_err());
            for address in removed_ips {
                self.add(Key::Address(address));
            }
        }
        if let Some((services, other)) = both_if_distinct(&segment.services, &other.services) {
            if !services.is_same(other) {
                self.add(Key::NewConnections(id));
            }
            Services::visit_changed(services, other, |address| self.add(Key::Address(address)));
        }
    }
}

/// The keys of the table rows that the pipeline can read for a flow's packets.
pub(super) fn dependencies(
    tables: &Tables,
    devices: &Devices,
    decision: &Decision,
) -> Dependencies {
    let dependencies_of = |end: &Fields| {
        let device = devices.find(end.device).map_or(PortId(u16::MAX), |device| device.port);
        let network = || end.tunnel().and_then(|(_, vni)| tables.vnis.find(Some(vni)));
        let (port, segment) = devices
            .end(tables, end)
            .unwrap_or_else(|| (device, network().unwrap_or(SegmentId::NONE)));
        let [source, destination] = end.sockets().map(|socket| Address::from(socket.ip()));
        let [source_mac, destination_mac] = end.mac_addresses();
        // The endpoint that owns an address may have another MAC address and port than the flow, so
        // those are dependencies too.
        let owner_keys = |address| {
            let mac = tables.neighbors.find(Neighbor { segment, address });
            let port = mac.and_then(|mac| tables.static_macs.find(fdb::Key::new(segment, mac)?));
            [mac.map(Key::Mac), port.map(Key::Port)].map(|key| key.unwrap_or(Key::Address(address)))
        };
        let [[source_owner, source_port], [destination_owner, destination_port]] =
            [source, destination].map(owner_keys);
        let reads_services = end.is_template() || source_mac == RELAY_MAC && end.tunnel().is_some();
        [
            Key::Port(device),
            Key::Port(port),
            Key::Segment(segment),
            if reads_services { Key::NewConnections(segment) } else { Key::Segment(segment) },
            Key::Address(source),
            Key::Address(destination),
            Key::Mac(source_mac),
            Key::Mac(destination_mac),
            source_owner,
            source_port,
            destination_owner,
            destination_port,
        ]
    };
    [&decision.matched, &decision.result].map(|end| dependencies_of(end).map(Key::hash))
}

impl Key {
    fn hash(self) -> u16 {
        let (kind, word) = match self {
            Self::Port(port) => (1, port.0.into()),
            Self::Segment(segment) => (2, segment.0.into()),
            Self::Mac(mac) => (3, mac.to_u64()),
            Self::Address(Address { high, low }) => (4, mix(high) ^ low),
            Self::NewConnections(segment) => (5, segment.0.into()),
        };
        (mix(word ^ kind << 56) >> 48) as u16
    }
}

/// The fields that determine how published ports reach this host. The port-to-network map is
/// omitted, since it changes only with services.
fn ingress_path(published: &Published) -> impl PartialEq {
    let Published { underlay, mac, addresses, entrances: _ } = published;
    (underlay, mac, addresses)
}

fn addresses(identity: &Identity) -> impl Iterator<Item = Address> {
    let v4 = identity.v4.iter().map(|address| Address::v4(address.octets()));
    v4.chain(identity.v6.iter().map(|address| Address::v6(address.octets())))
}

fn with_id<Id, Row>(id: fn(u16) -> Id) -> impl Fn((usize, Row)) -> Option<(Id, Row)> {
    move |(index, row)| Some((id(index.try_into().ok()?), row))
}

fn both_if_distinct<'a, T>(
    first: &'a Option<Arc<T>>,
    second: &'a Option<Arc<T>>,
) -> Option<(&'a T, &'a T)> {
    let (first, second) = first.as_ref().zip(second.as_ref())?;
    (!Arc::ptr_eq(first, second)).then_some((first, second))
}
