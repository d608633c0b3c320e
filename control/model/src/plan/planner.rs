//! The planner, and its full plan: computes the next inventory from the whole desired state.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use config::{Io, NetworkConfig, Outside, PortConfig};
use dataplane::ids::{MacAddr, PortId, SegmentId};
use ipnet::IpNet;
use pipelines::tables::trunk::{Trunk, TrunkError};

use super::handoff::{port_owners, segment_owners};
use super::inventory::{Inventory, Plan, Retired};
use crate::id_table::Owner;
use crate::objects::{Endpoint, Model, Network};
use crate::{Desired, IdError, Origin, PlanError, Uplink, uplink};

pub(crate) struct Planner<'a> {
    pub(crate) old: &'a Model,
    pub(crate) next: Inventory,
    /// The plan built so far. `Plan::next` is set only by `finish`.
    pub(super) plan: Plan,
    pub(super) now: Duration,
    /// The addresses of each endpoint and service, by lease owner.
    pub(crate) leased_ips: HashMap<String, Vec<IpNet>>,
    /// The network and address of each lease that this plan releases.
    pub(super) released_addresses: HashSet<(String, IpAddr)>,
    /// Whether the underlay's MTU is configured or was read from the device, as opposed to assumed.
    pub(crate) is_underlay_mtu_known: bool,
    pub(crate) errors: Vec<PlanError>,
}

impl<'a> Planner<'a> {
    /// A planner for the transition from the model `old`. `next` is the starting state, which
    /// planning then modifies.
    pub(super) fn new(old: &'a Model, next: Inventory, now: Duration) -> Self {
        let (plan, leased_ips, released_addresses, is_underlay_mtu_known, errors) =
            Default::default();
        Self { old, next, plan, now, leased_ips, released_addresses, is_underlay_mtu_known, errors }
    }

    pub(super) fn finish(self) -> Result<Plan, Vec<PlanError>> {
        let Self { next, plan, errors, .. } = self;
        if errors.is_empty() { Ok(Plan { next, ..plan }) } else { Err(errors) }
    }

    pub(super) fn plan_uplinks(&mut self, desired: &Desired) {
        for (device, spec) in uplink::uplink_specs(desired) {
            let network = spec.network;
            let mtu = spec.mtu;
            // A device can have only one XDP program, so a parent that is also the underlay uses
            // AF_PACKET.
            let (name, io) = match &desired.underlay {
                Some(underlay) if underlay.device == device => {
                    (format!("{device}:parent"), Io::AfPacket)
                }
                _ => (device.to_owned(), spec.io),
            };
            let old = self.old.uplinks.get(device);
            let owner = Owner::Uplink(device);
            let Some(id) = self.assign_port_id(network, owner, old.map(|old| old.id)) else {
                continue;
            };
            let mut trunk = Trunk::default();
            let mut ageing = BTreeMap::new();
            for (tagging, interval) in spec.into_segments() {
                let old_segment = old.and_then(|old| uplink::existing_segment(&old.trunk, tagging));
                let old_segment = old_segment.filter(|segment| !ageing.contains_key(segment));
                let owner = Owner::Vlan(device, tagging);
                let Some(segment) = self.assign_segment_id(network, owner, old_segment) else {
                    return;
                };
                ageing.insert(segment, interval);
                let result = trunk.with(segment, tagging);
                let Some(new_trunk) = self.record_vlan_error(network, result) else { return };
                trunk = new_trunk;
            }
            let generation = self.next.ids.generation(id);
            let device = device.to_owned();
            let trunk = Arc::new(trunk);
            let uplink = Uplink { id, generation, device, name, io, mtu, trunk, ageing };
            self.next.model.uplinks.insert(uplink.device.clone(), Arc::new(uplink));
        }
    }

    pub(super) fn plan_networks(&mut self, desired: &Desired) {
        let services = desired.services().filter(|service| service.is_published());
        let publishing_networks: HashSet<&str> =
            services.map(|service| &*service.network).collect();
        for (origin, network) in &desired.networks {
            let publishes = publishing_networks.contains(&*network.name);
            self.plan_network(desired, *origin, network.clone(), publishes);
        }
        let networks = &self.next.model.networks;
        let removed_names = self.next.ipam.networks().filter(|name| !networks.contains_key(*name));
        for name in removed_names.map(str::to_owned).collect::<Vec<_>>() {
            self.plan.records.extend(self.next.ipam.remove_network(&name));
        }
    }

    fn plan_network(
        &mut self,
        desired: &Desired,
        origin: Origin,
        mut config: NetworkConfig,
        publishes: bool,
    ) -> Option<()> {
        let name = &config.name;
        let old = self.old.networks.get(name);
        let mut vlan = None;
        let mut trunk = None;
        let id = if let Some(parent) = config.parent.as_ref().filter(|_| config.is_on_lan()) {
            let uplink = self.next.model.uplinks.get(&parent.device)?;
            let id = uplink.segment(&parent.lan);
            vlan = uplink.vlan(id);
            trunk = self.record_vlan_error(name, uplink.network_trunk(&parent.lan))?;
            id
        } else {
            let old_id = old.filter(|old| !old.spec.is_on_lan()).map(|old| old.id);
            self.assign_segment_id(name, Owner::of_network_segment(&config), old_id)?
        };
        config.mtu = self.resolve_mtu(&config, desired)?;
        let old_gateway_port = old.filter(|old| old.id == id).map(|old| old.host);
        let gateway_port = self.assign_port_id(name, Owner::Gateway(name), old_gateway_port)?;
        let network = Network {
            id,
            vlan,
            vni: self.next.vnis.get(name).copied(),
            trunk,
            origin,
            host: gateway_port,
            host_generation: self.next.ids.generation(gateway_port),
            gateway_mac: config.gateway_mac(),
            publishes,
            is_closed: desired.closed_networks.contains(name),
            spec: Arc::new(config),
        };
        self.plan.records.extend(self.next.ipam.configure_network(&network.spec));
        self.next.model.insert_network(network);
        Some(())
    }

    pub(super) fn plan_endpoints(&mut self, desired: &Desired) {
        let networks = self.next.model.networks.values();
        let mut used_macs = networks.map(|network| (network.host, network.gateway_mac)).collect();
        // Explicit MAC addresses are claimed first, and then those that guests keep, so that no
        // other endpoint gets one as its default.
        let (with_mac, mut without_mac): (Vec<_>, Vec<_>) =
            desired.ports.iter().partition(|(_, port)| port.mac.is_some());
        without_mac.sort_by_key(|(_, port)| desired.guest_macs.kept_by(port).is_none());
        self.reject_macs_in_use(&with_mac, &without_mac);
        for (origin, port) in with_mac.into_iter().chain(without_mac) {
            self.plan_endpoint(*origin, port, desired, &mut used_macs);
        }
    }

    /// Rejects a new explicit MAC address if an existing endpoint already uses it as its default,
    /// because neighbours have cached that mapping.
    fn reject_macs_in_use(
        &mut self,
        with_mac: &[&(Origin, Arc<PortConfig>)],
        without_mac: &[&(Origin, Arc<PortConfig>)],
    ) {
        if with_mac.is_empty() {
            return;
        }
        let mut default_mac_owners = HashMap::new();
        for (_, port) in without_mac {
            let old = self.old.endpoints.get(&port.name);
            if let Some(old) = old.filter(|old| old.spec.network == port.network) {
                default_mac_owners.insert((&*port.network, old.mac), &port.name);
            }
        }
        for (_, port) in with_mac {
            let Some(mac) = port.mac else { continue };
            let is_new = self.old.endpoints.get(&port.name).is_none_or(|old| old.mac != mac);
            if let Some(owner) = default_mac_owners.get(&(&*port.network, mac)).filter(|_| is_new) {
                let endpoint = port.name.clone();
                let network = port.network.clone();
                let owner = (*owner).clone();
                self.errors.push(PlanError::TakenMac { endpoint, network, mac, owner });
            }
        }
    }

    /// Plans an endpoint. `used_macs` holds the MAC addresses taken so far, each with the gateway
    /// port ID of its network.
    fn plan_endpoint(
        &mut self,
        origin: Origin,
        port: &Arc<PortConfig>,
        desired: &Desired,
        used_macs: &mut HashSet<(PortId, MacAddr)>,
    ) {
        let Some(network) = self.next.model.networks.get(&port.network).cloned() else { return };
        let segment = network.id;
        let addresses = self.take_leased_ips(port);
        let remotes = &self.next.model.remotes;
        // The peers of a routed link derive the host's MAC address from its addresses.
        let is_linked = port.is_host() && network.spec.overlay.is_some();
        let unleased = || port.addresses.iter().map(|it| it.ip).filter(move |_| is_linked);
        let ips = || addresses.iter().map(IpNet::addr).chain(unleased());
        let kept_mac = desired.guest_macs.kept_by(port);
        // The hosts of a LAN often have the same file.
        let host_id = if port.is_host() || port.is_guest { &*desired.host_id } else { "" };
        let seed = network.spec.mac_seed(ips(), &[host_id, &port.name].concat());
        let derive_mac = |attempt| config::derive_mac(ips(), &seed, attempt);
        let is_remote = |mac| remotes.contains_key(&(segment, mac));
        let mut claim_mac = |mac| used_macs.insert((network.host, mac));
        let is_host_port = Outside::is_host_port(&port.name);
        let mac = match port.mac {
            _ if is_host_port => Some(network.gateway_mac),
            Some(mac) => claim_mac(mac).then_some(mac),
            None => {
                let mut defaults = kept_mac.into_iter().chain((0..=u32::MAX).map(derive_mac));
                defaults.find(|&mac| !is_remote(mac) && claim_mac(mac))
            }
        };
        let Some(mac) = mac else {
            let endpoint = port.name.clone();
            let network = port.network.clone();
            let mac = port.mac.unwrap_or_default();
            return self.errors.push(PlanError::GatewayMac { endpoint, network, mac });
        };
        let old = self.old.endpoints.get(&port.name);
        let keeps_port = |old: &&Arc<Endpoint>| {
            let is_same_network = segment != SegmentId::NONE || old.spec.network == port.network;
            let is_same_device = old.spec.device.is_as_good_as(&port.device)
                && self.old.guest(&port.name).is_some() == port.is_guest;
            old.segment == segment && is_same_network && is_same_device
        };
        let old_id = old.filter(keeps_port).map(|old| old.id);
        let owner = Owner::Endpoint(&port.name);
        let Some(id) = self.assign_port_id(&port.name, owner, old_id) else { return };
        let is_fallback = port.mac.is_none() && mac != derive_mac(0) && Some(mac) != kept_mac;
        self.next.has_fallback_mac |= is_fallback && !is_host_port;
        let generation = self.next.ids.generation(id);
        let spec = Arc::clone(port);
        let endpoint = Endpoint { id, generation, segment, origin, spec, addresses, mac };
        self.next.model.insert_endpoint(Arc::new(endpoint));
    }

    /// Retires every port and segment ID that the old model uses and the new one does not.
    pub(super) fn retire_unused_ids(&mut self) -> Retired {
        let Inventory { model, ids, .. } = &mut self.next;
        let (segments, ports) = used_ids(model);
        let (old_segments, old_ports) = used_ids(self.old);
        let segments = old_segments.difference(&segments).copied();
        let ports = old_ports.difference(&ports).copied();
        Retired {
            segments: segments.filter(|id| ids.retire_segment(*id).is_ok()).collect(),
            ports: ports.filter(|id| ids.retire_port(*id).is_ok()).collect(),
        }
    }

    fn record_vlan_error<T>(&mut self, network: &str, vlans: Result<T, TrunkError>) -> Option<T> {
        let network = || network.to_owned();
        let push_error = |source| self.errors.push(PlanError::Vlans { network: network(), source });
        vlans.map_err(push_error).ok()
    }

    /// Returns `old` if the object already has a port ID, or else assigns one to `owner`. Records
    /// an error against `name` if none is free.
    pub(super) fn assign_port_id(
        &mut self,
        name: &str,
        owner: Owner<'_>,
        old: Option<PortId>,
    ) -> Option<PortId> {
        let id = old.map_or_else(|| self.next.ids.assign_port(owner), Ok);
        self.record_id_error(name, id)
    }

    fn assign_segment_id(
        &mut self,
        name: &str,
        owner: Owner<'_>,
        old: Option<SegmentId>,
    ) -> Option<SegmentId> {
        let id = old.map_or_else(|| self.next.ids.assign_segment(owner), Ok);
        self.record_id_error(name, id)
    }

    fn record_id_error<T>(&mut self, name: &str, id: Result<T, IdError>) -> Option<T> {
        let push_error =
            |source| self.errors.push(PlanError::Number { name: name.to_owned(), source });
        id.map_err(push_error).ok()
    }
}

fn used_ids(model: &Model) -> (BTreeSet<SegmentId>, BTreeSet<PortId>) {
    let segments = segment_owners(model).map(|(_, id)| id).collect();
    (segments, port_owners(model).map(|(_, id)| id).collect())
}

/// The changes from `old` to `new`: first the removed keys with `None`, then the keys that have a
/// new value.
pub(super) fn map_changes<K: Ord + Clone, V: PartialEq + Copy>(
    old: &BTreeMap<K, V>,
    new: &BTreeMap<K, V>,
) -> Vec<(K, Option<V>)> {
    let removed = old.keys().filter(|key| !new.contains_key(key));
    let changed = new.keys().filter(|key| old.get(key) != new.get(key));
    removed.chain(changed).map(|key| (key.clone(), new.get(key).copied())).collect()
}
