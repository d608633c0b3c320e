//! The full planner: computes the next inventory from the whole desired state.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use config::{Family, Io, Outside};
use dataplane::ids::{PortId, SegmentId};
use ipnet::IpNet;
use pipelines::tables::trunk::{Trunk, TrunkError};

use super::inventory::{Inventory, Retired};
use super::macs::{Macs, default_mac};
use super::published::PublishedRecord;
use super::service;
use crate::id_table::Owner;
use crate::service::DrainRecord;
use crate::{
    Desired, Endpoint, IdError, Model, Network, Origin, PlanError, Uplink, VniRecord, ipam, uplink,
};

/// A plan in the making.
pub(crate) struct Planner<'a> {
    pub(crate) old: &'a Model,
    pub(crate) next: Inventory,
    pub(super) records: Vec<ipam::Record>,
    pub(crate) vnis: Vec<VniRecord>,
    pub(crate) drains: Vec<DrainRecord>,
    pub(crate) published: Vec<PublishedRecord>,
    /// The addresses of each endpoint and service, by the name that it has as their owner.
    pub(crate) addresses: HashMap<String, Vec<IpNet>>,
    /// The addresses that nobody has any more who had them, by network.
    given_up: HashSet<(String, IpAddr)>,
    /// Whether the underlay's MTU is known, not assumed.
    pub(crate) underlay_is_measured: bool,
    pub(crate) errors: Vec<PlanError>,
}

impl<'a> Planner<'a> {
    pub(super) fn new(current: &'a Inventory) -> Self {
        let Inventory { ids, ipam, vnis, drains, published, .. } = current.clone();
        let model = Model { avoided: Arc::clone(&current.model.avoided), ..Model::default() };
        let next = Inventory { model, ids, ipam, vnis, drains, published, ..Inventory::default() };
        let (records, vnis, drains, published, addresses) = Default::default();
        let (underlay_is_measured, errors, old) = (false, Vec::new(), &current.model);
        let given_up = HashSet::new();
        Self {
            old,
            next,
            records,
            vnis,
            drains,
            published,
            addresses,
            given_up,
            underlay_is_measured,
            errors,
        }
    }

    pub(super) fn place_uplinks(&mut self, desired: &Desired) {
        for (device, wish) in uplink::uplink_specs(desired) {
            let (network, mtu) = (wish.network, wish.mtu);
            // A device has one XDP program, which is left to the underlay.
            let (name, io) = match &desired.underlay {
                Some(own) if own.device == device => (format!("{device}:parent"), Io::AfPacket),
                _ => (device.to_owned(), wish.io),
            };
            let old = self.old.uplinks.get(device);
            let ids = &mut self.next.ids;
            let id = old.map_or_else(|| ids.port_of(Owner::Uplink(device)), |old| Ok(old.id));
            let Some(id) = self.number(network, id) else { continue };
            let (mut trunk, mut ageing) = (Trunk::default(), BTreeMap::new());
            for (tagging, interval) in wish.lans() {
                let kept = old.and_then(|old| uplink::kept(&old.trunk, tagging));
                let kept = kept.filter(|segment| !ageing.contains_key(segment));
                let owner = Owner::Vlan(device, tagging);
                let segment = kept.map_or_else(|| self.next.ids.segment_of(owner), Ok);
                let Some(segment) = self.number(network, segment) else { return };
                ageing.insert(segment, interval);
                let Some(more) = self.vlans(network, trunk.with(segment, tagging)) else { return };
                trunk = more;
            }
            let (generation, device) = (self.next.ids.generation(id), device.to_owned());
            let trunk = Arc::new(trunk);
            let uplink = Uplink { id, generation, device, name, io, mtu, trunk, ageing };
            self.next.model.uplinks.insert(uplink.device.clone(), Arc::new(uplink));
        }
    }

    pub(super) fn place_networks(&mut self, desired: &Desired) {
        let services = desired.services.iter().filter(|(_, service)| service.is_published());
        let publishing: HashSet<&str> = services.map(|(_, service)| &*service.network).collect();
        for (origin, spec) in &desired.networks {
            self.place_network(desired, (*origin, spec), publishing.contains(&*spec.name));
        }
        self.next.model.routings = Arc::new(desired.routings.clone());
        let models = &self.next.model.networks;
        let gone = self.next.ipam.networks().filter(|name| !models.contains_key(*name));
        for name in gone.map(str::to_owned).collect::<Vec<_>>() {
            self.records.extend(self.next.ipam.remove_network(&name));
        }
    }

    fn place_network(
        &mut self,
        desired: &Desired,
        (origin, spec): (Origin, &config::Network),
        publishes: bool,
    ) {
        let old = self.old.networks.get(&spec.name);
        let (mut vlan, mut trunk) = (None, None);
        let id = if let Some(parent) = spec.parent.as_ref().filter(|_| spec.is_on_lan()) {
            let Some(uplink) = self.next.model.uplinks.get(&parent.device) else { return };
            let id = uplink.segment(&parent.lan);
            vlan = uplink.vlan(id);
            let segments = uplink.trunk_of(&parent.lan);
            let Some(segments) = self.vlans(&spec.name, segments) else { return };
            trunk = segments;
            id
        } else {
            let same = old.filter(|old| !old.spec.is_on_lan());
            let owner = Owner::of_segment(spec);
            let id = same.map_or_else(|| self.next.ids.segment_of(owner), |old| Ok(old.id));
            let Some(id) = self.number(&spec.name, id) else { return };
            id
        };
        let Some(mtu) = self.fit_mtu(spec, desired) else { return };
        let same = old.filter(|old| old.id == id);
        let owner = Owner::Gateway(&spec.name);
        let host = same.map_or_else(|| self.next.ids.port_of(owner), |old| Ok(old.host));
        let Some(host) = self.number(&spec.name, host) else { return };
        self.records.extend(self.next.ipam.set_network(spec));
        let network = Network {
            id,
            vlan,
            vni: self.next.vnis.get(&spec.name).copied(),
            trunk,
            origin,
            spec: config::Network { mtu, ..spec.clone() },
            host,
            host_generation: self.next.ids.generation(host),
            gateway_mac: config::gateway_mac(spec),
            publishes,
        };
        self.next.model.networks.insert(spec.name.clone(), Arc::new(network));
    }

    /// Lets go of what no endpoint and no service wants any more.
    pub(super) fn release_unwanted(&mut self, desired: &Desired, now: Duration) {
        let ports: HashMap<&str, &config::Port> =
            desired.ports.iter().map(|(_, port)| (&*port.name, port)).collect();
        let services: HashMap<&str, &config::Service> =
            desired.services.iter().map(|(_, service)| (&*service.name, &**service)).collect();
        let Inventory { model, ipam, .. } = &self.next;
        let mut unwanted = Vec::new();
        for (network, address, lease) in ipam.leases().filter(|(.., l)| l.rests_until.is_none()) {
            let spec = model.networks.get(network).map(|network| &network.spec);
            let kept = self.addresses.entry(lease.owner.clone()).or_default();
            let is_yielded = ipam.is_yielded(network, address);
            let is_kept = if let Some(name) = service::named(&lease.owner) {
                let service = services.get(name).filter(|service| service.network == network);
                let service = service.filter(|service| !is_yielded || !service.is_allocated());
                service.zip(spec).is_some_and(|(s, spec)| service::keep(s, spec, address, kept))
            } else {
                let port = ports.get(&*lease.owner).filter(|port| port.network == network);
                let asks = |port: &config::Port| port.addresses.iter().any(|a| a.ip == address);
                let port = port.filter(|port| !is_yielded || asks(port));
                port.zip(spec).is_some_and(|(port, spec)| keep(port, spec, address, kept))
            };
            if !is_kept {
                unwanted.push((network.to_owned(), address, lease.owner.clone()));
            }
        }
        for (network, address, owner) in unwanted {
            let released = self.next.ipam.release(&network, address, &owner, now);
            self.records.extend(released);
            self.given_up.insert((network, address));
        }
        self.next.ipam.forget_yielded();
    }

    pub(super) fn claim_fixed(&mut self, desired: &Desired, now: Duration) {
        for (_, port) in &desired.ports {
            for address in &port.addresses {
                if port.reuse {
                    self.next.ipam.wake(&port.network, address.ip);
                }
                self.claim(&port.network, address.ip, &port.name, now);
            }
        }
        for (_, service) in desired.services.iter().filter(|(_, one)| one.host.is_none()) {
            for vip in &service.vips {
                self.claim(&service.network, *vip, &service::owner(&service.name), now);
            }
        }
    }

    fn claim(&mut self, network: &str, address: IpAddr, owner: &str, now: Duration) {
        // What one gives up so that another has it need not rest.
        if self.given_up.contains(&(network.to_owned(), address)) {
            self.next.ipam.wake(network, address);
        }
        let before = self.next.ipam.lease(network, address).cloned();
        let claim = self.next.ipam.claim(network, address, owner, now);
        self.take(owner, before, claim);
    }

    pub(super) fn allocate_missing(&mut self, desired: &Desired, now: Duration) {
        for (_, port) in &desired.ports {
            for family in [Family::V4, Family::V6] {
                let has =
                    |addresses: &Vec<IpNet>| addresses.iter().any(|a| is_of(family, a.addr()));
                let served = self.addresses.get(&port.name).is_some_and(has);
                if port.is_given(family) && !served && self.has_subnet(&port.network, family) {
                    let given = self.next.ipam.allocate(&port.network, family, &port.name, now);
                    self.take(&port.name, None, given);
                }
            }
        }
        for (_, spec) in &desired.services {
            let Some(network) = self.next.model.networks.get(&spec.network) else { continue };
            let owner = service::owner(&spec.name);
            let kept = self.addresses.get(&owner).map_or(&[][..], Vec::as_slice);
            let ipam = &mut self.next.ipam;
            for given in service::allocate(ipam, spec, &network.spec, kept, now) {
                self.take(&owner, None, given);
            }
        }
    }

    fn has_subnet(&self, network: &str, family: Family) -> bool {
        let network = self.next.model.networks.get(network);
        network.is_some_and(|n| n.spec.subnets.iter().any(|s| is_of(family, s.prefix.network())))
    }

    /// Notes an address that an endpoint or service was given, or that it was not.
    fn take(
        &mut self,
        owner: &str,
        before: Option<ipam::Lease>,
        given: Result<(IpNet, ipam::Record), ipam::Error>,
    ) {
        match given {
            Ok((net, record)) => {
                self.addresses.entry(owner.to_owned()).or_default().push(net);
                self.records.extend((before != record.lease).then_some(record));
            }
            // What is wrong with the network is said already.
            Err(ipam::Error::NoNetwork(_)) if !self.errors.is_empty() => {}
            Err(source) => self.errors.push(PlanError::address(owner, source)),
        }
    }

    pub(super) fn place_endpoints(&mut self, desired: &Desired) {
        let mut macs = Macs::default();
        for network in self.next.model.networks.values() {
            macs.taken.insert((network.host, network.gateway_mac));
        }
        // Those that ask for an address come first, so that nobody is given it by default.
        let (asking, others): (Vec<_>, Vec<_>) =
            desired.ports.iter().partition(|(_, port)| port.mac.is_some());
        self.refuse_macs(&asking, &others);
        for (origin, port) in asking.into_iter().chain(others) {
            self.place_endpoint(*origin, port, &mut macs);
        }
    }

    /// Refuses to take the address away that somebody has by default, and that others know him by.
    fn refuse_macs(
        &mut self,
        asking: &[&(Origin, config::Port)],
        others: &[&(Origin, config::Port)],
    ) {
        if asking.is_empty() {
            return;
        }
        let mut had = HashMap::new();
        for (_, port) in others {
            let old = self.old.endpoints.get(&port.name);
            if let Some(old) = old.filter(|old| old.spec.network == port.network) {
                had.insert((&*port.network, old.mac), &port.name);
            }
        }
        for (_, port) in asking {
            let Some(mac) = port.mac else { continue };
            let is_new = self.old.endpoints.get(&port.name).is_none_or(|old| old.mac != mac);
            if let Some(owner) = had.get(&(&*port.network, mac)).filter(|_| is_new) {
                let (endpoint, network) = (port.name.clone(), port.network.clone());
                let owner = (*owner).clone();
                self.errors.push(PlanError::TakenMac { endpoint, network, mac, owner });
            }
        }
    }

    fn place_endpoint(&mut self, origin: Origin, port: &config::Port, macs: &mut Macs) {
        let Some(network) = self.next.model.networks.get(&port.network).cloned() else { return };
        let segment = network.id;
        let addresses = in_order(port, self.addresses.remove(&port.name).unwrap_or_default());
        let remotes = &self.next.model.remotes;
        let is_remote = |mac| remotes.contains_key(&(segment, mac));
        let of_host = Outside::is_host_port(&port.name).then_some(network.gateway_mac);
        let Some(mac) = of_host.or_else(|| macs.choose(port, &network, &addresses, is_remote))
        else {
            let (endpoint, network) = (port.name.clone(), port.network.clone());
            let mac = port.mac.unwrap_or_default();
            return self.errors.push(PlanError::GatewayMac { endpoint, network, mac });
        };
        let old = self.old.endpoints.get(&port.name);
        let stays = |old: &&Arc<Endpoint>| {
            let same = segment != SegmentId::NONE || old.spec.network == port.network;
            old.segment == segment && same && old.spec.device.is_as_good_as(&port.device)
        };
        let same = old.filter(stays);
        let owner = Owner::Endpoint(&port.name);
        let id = same.map_or_else(|| self.next.ids.port_of(owner), |old| Ok(old.id));
        let Some(id) = self.number(&port.name, id) else { return };
        let generation = self.next.ids.generation(id);
        let spec = port.clone();
        self.next.is_evaded |=
            port.mac.or(of_host).is_none() && mac != default_mac(port, &network.spec, &addresses);
        let endpoint = Endpoint { id, generation, segment, origin, spec, addresses, mac };
        self.next.model.put_endpoint(Arc::new(endpoint));
    }

    /// Starts the grace period of every number that is not used any more.
    pub(super) fn retire_gone(&mut self) -> Retired {
        let Inventory { model, ids, .. } = &mut self.next;
        let ((segments, ports), (old_segments, old_ports)) = (numbers(model), numbers(self.old));
        let segments = old_segments.difference(&segments).copied();
        let ports = old_ports.difference(&ports).copied();
        Retired {
            segments: segments.filter(|id| ids.retire_segment(*id).is_ok()).collect(),
            ports: ports.filter(|id| ids.retire_port(*id).is_ok()).collect(),
        }
    }

    fn vlans<T>(&mut self, network: &str, vlans: Result<T, TrunkError>) -> Option<T> {
        let network = || network.to_owned();
        let note = |source| self.errors.push(PlanError::Vlans { network: network(), source });
        vlans.map_err(note).ok()
    }

    pub(crate) fn number<T>(&mut self, name: &str, id: Result<T, IdError>) -> Option<T> {
        let note = |source| self.errors.push(PlanError::Number { name: name.to_owned(), source });
        id.map_err(note).ok()
    }
}

/// Every number that a model uses.
fn numbers(model: &Model) -> (BTreeSet<SegmentId>, BTreeSet<PortId>) {
    let (mut segments, mut ports) = (BTreeSet::new(), BTreeSet::new());
    for network in model.networks.values() {
        segments.extend(Some(network.id).filter(|id| *id != SegmentId::NONE));
        ports.insert(network.host);
    }
    for uplink in model.uplinks.values() {
        segments.extend(uplink.ageing.keys());
        ports.insert(uplink.id);
    }
    ports.extend(model.endpoints.values().map(|endpoint| endpoint.id));
    ports.extend(model.peers.values().map(|peer| peer.id));
    ports.extend(model.underlay.iter().map(|underlay| underlay.id));
    (segments, ports)
}

/// Whether a port keeps an address that it has: one that it asks for, or of a family in which it
/// is given one, the first that is still an endpoint's. The latter is added to `kept`.
fn keep(
    port: &config::Port,
    network: &config::Network,
    address: IpAddr,
    kept: &mut Vec<IpNet>,
) -> bool {
    if port.addresses.iter().any(|asked| asked.ip == address) {
        return true;
    }
    let family = Family::of(address);
    let has = kept.iter().any(|net| is_of(family, net.addr()));
    let subnet =
        network.subnet_of(address).filter(|s| s.is_host(address) && s.gateway != Some(address));
    match subnet {
        Some(subnet) if port.is_given(family) && !has && network.reservation(address).is_none() => {
            kept.push(IpNet::new_assert(address, subnet.prefix.prefix_len()));
            true
        }
        _ => false,
    }
}

pub(crate) fn is_of(family: Family, address: IpAddr) -> bool {
    Family::of(address) == family
}

/// IPv4 before IPv6, and within a family as the port asks for them.
pub(crate) fn in_order(port: &config::Port, mut addresses: Vec<IpNet>) -> Vec<IpNet> {
    let asked = |net: &IpNet| port.addresses.iter().position(|a| a.ip == net.addr());
    addresses.sort_by_key(|net| (net.addr().is_ipv6(), asked(net)));
    addresses
}
