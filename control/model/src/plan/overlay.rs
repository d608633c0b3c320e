//! Planning for overlay networks: the underlay, peers, remote endpoints, VNI allocation and MTUs.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use config::{Family, MIN_IPV6_MTU, PeerAddress, PeerConfig, overlay_mtu};
use dataplane::ids::{Mtu, PortId, SegmentId, Vni};

use super::inventory::Inventory;
use super::planner::{Planner, map_changes};
use crate::id_table::Owner;
use crate::ipam::Ipam;
use crate::objects::{Change, Network, Plan};
use crate::overlay::{Link, Peer, Remote, Underlay, VniRecord};
use crate::{AddressIndex, Desired, Origin, PlanError};

/// The first automatic VNI. Lower ones are left for explicit configuration.
const FIRST_VNI: u32 = 4096;
/// The longest outer packet that is fragmented. It leaves room for the inner frame's VLAN tags.
const MAX_FRAGMENTED_LEN: u16 = 65_000;

impl Inventory {
    /// Whether a plan removes or reconfigures a network or a peer that has remotes, so that those
    /// must be validated and planned again.
    pub fn invalidates_remotes(&self, plan: &Plan) -> bool {
        let has_remotes =
            |network: &Network| self.remote_counts.keys().any(|(_, id)| *id == network.id);
        plan.changes.iter().any(|change| match change {
            Change::NetworkRemoved(old) => has_remotes(old),
            Change::NetworkChanged { old, new } => old.spec != new.spec && has_remotes(old),
            Change::PeerRemoved(old) | Change::PeerChanged { old, .. } => !old.segments.is_empty(),
            _ => false,
        })
    }

    /// Gives this inventory's empty model the remotes of `from`, without visiting them.
    pub(crate) fn copy_remotes(&mut self, from: &Self) {
        self.remote_counts = from.remote_counts.clone();
        self.model.remotes = from.model.remotes.clone();
        self.model.access_index.remotes = from.model.access_index.remotes.clone();
        self.model.address_index = from.model.address_index.clone();
        for (key, endpoint) in from.model.endpoints_by_mac.iter() {
            self.model.address_index.remove_endpoint(*key, endpoint);
        }
    }

    /// The networks in which a peer has remotes, and those whose key `peers` names it.
    pub(crate) fn peer_segments(&self, peer: PortId, name: &str) -> BTreeSet<SegmentId> {
        let entries = self.remote_counts.from(&(peer, SegmentId::NONE)).map(|(key, _)| *key);
        let with_remotes = entries.take_while(|(id, _)| *id == peer).map(|(_, segment)| segment);
        let listed = self.model.networks_listing(name);
        with_remotes.chain(listed.map(|network| network.id)).collect()
    }
}

impl Planner<'_> {
    pub(crate) fn plan_underlay(&mut self, desired: &Desired) {
        let Some(spec) = &desired.underlay else { return };
        let device = &spec.device;
        let link = self.next.link.clone();
        let peer_address = desired.peers.iter().find_map(|(_, peer)| peer.address.ip());
        let is_ipv4 = peer_address.is_none_or(|address| address.is_ipv4());
        let is_peer_family = |address: &IpAddr| address.is_ipv4() == is_ipv4;
        let old_underlay = self.old.underlay.as_ref().filter(|old| old.spec.device == *device);
        let link_ips = || assigned_addresses(&link, old_underlay.map(|old| old.address));
        let link_address = link_ips().find(is_peer_family);
        // Without an address of a peer, one of either IP version is acceptable.
        let address_of_any_family = || link_ips().next().filter(|_| peer_address.is_none());
        let placeholder_address = || link.addresses.iter().copied().find(is_peer_family);
        let address = spec
            .address
            .or(link_address)
            .or_else(address_of_any_family)
            .or_else(placeholder_address);
        let Some(address) = address else {
            let device = device.clone();
            let family = if is_ipv4 { Family::V4 } else { Family::V6 };
            return self.errors.push(PlanError::NoUnderlayAddress { device, family });
        };
        if let Some((_, peer)) =
            desired.peers.iter().find(|(_, peer)| peer.address.ip() == Some(address))
        {
            let peer = peer.name.clone();
            return self.errors.push(PlanError::PeerIsSelf { peer, address });
        }
        let old_address =
            old_underlay.map(|old| old.address).filter(|old| old.is_ipv4() == address.is_ipv4());
        // If the device has lost its address, the previous one stays in use, because it is likely
        // to return.
        let address =
            Some(address).filter(|a| !a.is_unspecified()).or(old_address).unwrap_or(address);
        let is_other_family = |other: &IpAddr| other.is_ipv4() != address.is_ipv4();
        let old_second_ip = old_underlay.and_then(|old| old.other);
        let other =
            spec.other.or_else(|| assigned_addresses(&link, old_second_ip).find(is_other_family));
        let mtu = spec.mtu.or(link.mtu).or(old_underlay.map(|old| old.mtu));
        self.is_underlay_mtu_known = spec.mtu.or(link.mtu).is_some();
        let old_id = old_underlay.map(|old| old.id);
        let Some(id) = self.assign_port_id(device, Owner::Underlay(device), old_id) else { return };
        let underlay = Underlay {
            id,
            generation: self.next.ids.generation(id),
            address,
            other,
            mac: link.mac,
            mtu: mtu.unwrap_or(Mtu::ETHERNET),
            udp_checksum: spec.udp_checksum || address.is_ipv6(),
            spec: spec.clone(),
        };
        self.next.model.underlay = Some(Arc::new(underlay));
        // A cluster's members have addresses, and are not in the file. AF_XDP serves one address.
        let is_static = |(origin, peer): &(Origin, PeerConfig)| {
            peer.fingerprint.is_some() && (*origin == Origin::File || peer.address.ip().is_none())
        };
        self.next.model.answers_any_address = desired.answers_any_address
            && spec.address.is_none()
            && spec.io != config::Transport::AfXdp
            && !spec.direct_return
            && desired.peers.iter().any(is_static);
    }

    /// Assigns VNIs. An overlay gets its explicit VNI, or keeps its previous one if no other
    /// network requests that, or gets the lowest free one.
    pub(crate) fn assign_vnis(&mut self, desired: &Desired) {
        let overlays =
            || desired.network_configs().filter_map(|net| Some((&net.name, net.overlay?.vni)));
        let old_vnis = std::mem::take(&mut self.next.vnis);
        let mut taken: HashSet<Vni> = overlays().filter_map(|(_, explicit)| explicit).collect();
        let mut reuse_vni = |name| old_vnis.get(name).copied().filter(|vni| taken.insert(*vni));
        let known_vnis: Vec<_> =
            overlays().map(|(name, vni)| (name, vni.or_else(|| reuse_vni(name)))).collect();
        let mut unused =
            (FIRST_VNI..1 << 24).filter_map(Vni::new).filter(|vni| !taken.contains(vni));
        for (name, vni) in known_vnis {
            self.next.vnis.extend(vni.or_else(|| unused.next()).map(|vni| (name.clone(), vni)));
        }
        let changes = map_changes(&old_vnis, &self.next.vnis).into_iter();
        self.plan.vnis.extend(changes.map(|(network, vni)| VniRecord { network, vni }));
    }

    /// The network's MTU: the explicit one, or the maximum that the underlay allows. `None` if the
    /// underlay's MTU is too small.
    ///
    /// A network keeps its MTU when the device's MTU falls, because its endpoints' connections rely
    /// on it; they get ICMP errors instead. On another device or IP version, a derived MTU is
    /// derived again. While the device is missing, any MTU is accepted.
    pub(crate) fn resolve_mtu(
        &mut self,
        spec: &config::NetworkConfig,
        desired: &Desired,
    ) -> Option<Mtu> {
        let Some(overlay) = &spec.overlay else { return Some(spec.mtu) };
        let underlay = self.next.model.underlay.as_ref()?;
        let inner_mtu = |outer| overlay_mtu(outer, underlay.address.is_ipv6(), overlay.encrypted);
        let max_mtu = inner_mtu(underlay.mtu);
        if spec.fragment {
            let default_mtu = max_mtu.unwrap_or(Mtu::ETHERNET).max(Mtu::ETHERNET);
            let mtu = if overlay.derives_mtu { default_mtu } else { spec.mtu };
            let outer = Mtu::new(MAX_FRAGMENTED_LEN)?;
            let most = inner_mtu(outer)?.max(default_mtu);
            if mtu > most {
                let network = spec.name.clone();
                self.errors.push(PlanError::Mtu {
                    network,
                    mtu,
                    most: most.bytes(),
                    underlay: outer,
                });
            }
            return (mtu <= most).then_some(mtu);
        }
        let has_ipv6 = spec.subnets.iter().any(|subnet| !subnet.is_v4());
        let min_mtu = Mtu::new(if has_ipv6 { MIN_IPV6_MTU } else { 68 })?;
        let old = self.old.networks.get(&spec.name).map(|old| &old.spec);
        let has_fragmented = old.is_some_and(|old| old.fragment);
        let old = old.filter(|_| underlay.spec.mtu.is_none() && !has_fragmented);
        // The previous MTU is kept only if these settings are unchanged: enabling encryption, for
        // example, must lower it.
        let mtu_settings = |overlay: config::Overlay| (overlay.derives_mtu, overlay.encrypted);
        let old = old.filter(|old| old.overlay.map(mtu_settings) == spec.overlay.map(mtu_settings));
        let old_mtu = old.map(|old| old.mtu);
        // ESP tunnel mode adds a second IP header. It is subtracted only from a derived MTU; with
        // an explicit MTU, senders get ICMP errors instead.
        let tunnel_overhead = match underlay.address {
            _ if !(overlay.encrypted && desired.has_tunnel_sa) => 0,
            IpAddr::V4(_) => 20,
            IpAddr::V6(_) => 40,
        };
        let derived_mtu =
            max_mtu.and_then(|max_mtu| Mtu::new(max_mtu.bytes().checked_sub(tunnel_overhead)?));
        let has_moved = self.old.underlay.as_ref().is_some_and(|old| {
            old.id != underlay.id || old.address.is_ipv4() != underlay.address.is_ipv4()
        });
        let derived_mtu = derived_mtu.filter(|mtu| *mtu >= min_mtu);
        let kept_mtu = old_mtu.filter(|_| !has_moved || derived_mtu.is_none());
        let mtu = match overlay.derives_mtu {
            true => derived_mtu.unwrap_or(min_mtu).max(kept_mtu.unwrap_or(min_mtu)),
            false => spec.mtu,
        };
        let fits_underlay = max_mtu.is_some_and(|max_mtu| mtu <= max_mtu);
        if fits_underlay || old_mtu == Some(mtu) || !self.is_underlay_mtu_known {
            return Some(mtu);
        }
        let network = spec.name.clone();
        let most = max_mtu.map_or(0, Mtu::bytes);
        self.errors.push(PlanError::Mtu { network, mtu, most, underlay: underlay.mtu });
        None
    }

    /// Excludes the addresses of other hosts' endpoints and services from local allocation.
    pub(crate) fn exclude_remote_addresses(&mut self, desired: &Desired) {
        let ipam = &mut self.next.ipam;
        let mark_vips = |service: &config::ServiceConfig, is_remote, ipam: &mut Ipam| {
            for vip in service.vips.iter().filter(|_| service.host.is_some()) {
                ipam.mark_remote_address(&service.network, *vip, is_remote);
            }
        };
        if desired.keeps_remotes {
            for service in self.old.services.values() {
                mark_vips(&service.spec, false, ipam);
            }
        } else {
            let mut remote_ips: HashMap<&str, Vec<IpAddr>> = HashMap::new();
            for (_, remote) in &desired.remotes {
                let addresses = remote.addresses.iter().map(|address| address.ip);
                remote_ips.entry(&remote.network).or_default().extend(addresses);
            }
            for network in desired.network_configs() {
                let addresses = remote_ips.remove(&*network.name).unwrap_or_default();
                ipam.set_remote_addresses(&network.name, addresses);
            }
        }
        for service in desired.services() {
            mark_vips(service, true, ipam);
        }
    }

    /// Rejects remotes and other hosts' services whose addresses are leased locally.
    pub(crate) fn reject_remote_conflicts(&mut self, desired: &Desired) {
        for (network, address, owner) in self.next.ipam.conflicting_leases() {
            let remote_has_ip = |remote: &config::Remote| {
                remote.network == network && remote.addresses.iter().any(|a| a.ip == address)
            };
            let service_has_ip = |spec: &config::ServiceConfig| {
                // The validator has checked that two services can share it.
                let is_vip = super::service::service_of_owner(owner).is_some();
                !is_vip
                    && spec.host.is_some()
                    && spec.network == network
                    && spec.vips.contains(&address)
            };
            let kept_remotes = self.next.model.remotes.values().map(|remote| &remote.spec);
            let mut remotes = desired.remotes.iter().map(|(_, remote)| remote).chain(kept_remotes);
            let remote = remotes.find(|remote| remote_has_ip(remote));
            let find_service =
                || desired.services().find(|spec| service_has_ip(spec)).map(|spec| spec.title());
            if let Some(remote) = remote.map(ToString::to_string).or_else(find_service) {
                let network = network.to_owned();
                let owner = owner.to_owned();
                self.errors.push(PlanError::RemoteAddress { remote, network, address, owner });
            }
        }
    }

    pub(crate) fn plan_peers(&mut self, desired: &Desired) {
        let mut peer_ids = HashMap::with_capacity(desired.peers.len());
        for (_, peer) in &desired.peers {
            let old_id = self.old.peers.get(&peer.name).map(|old| old.id);
            let id = self.assign_port_id(&peer.name, Owner::Peer(&peer.name), old_id);
            peer_ids.extend(id.map(|id| (&*peer.name, id)));
        }
        if !desired.keeps_remotes {
            self.plan_remotes(desired, &peer_ids);
        }
        let mut used_addresses: HashSet<_> =
            desired.peers.iter().flat_map(|(_, peer)| peer.addresses()).collect();
        for (origin, config) in &desired.peers {
            let name = &config.name;
            let Some(&id) = peer_ids.get(&**name) else { continue };
            let address = config
                .address
                .ip()
                .unwrap_or_else(|| self.dynamic_address(desired, config, &mut used_addresses));
            let segments = self.next.peer_segments(id, name);
            let generation = self.next.ids.generation(id);
            let peer =
                Peer { id, generation, origin: *origin, spec: config.clone(), address, segments };
            self.next.model.insert_peer(Arc::new(peer));
        }
    }

    /// An address of a peer's host name that has the underlay's IP version and belongs to no other
    /// host, or else the unspecified address. The one in use stays while the name has it.
    fn dynamic_address(
        &self,
        desired: &Desired,
        peer: &PeerConfig,
        used_addresses: &mut HashSet<IpAddr>,
    ) -> IpAddr {
        let underlay = self.next.model.underlay.as_ref();
        let own = underlay.map_or(Ipv4Addr::UNSPECIFIED.into(), |underlay| underlay.address);
        let candidates = match &peer.address {
            PeerAddress::Name(name) => {
                desired.resolved_names.get(name).map_or(&[][..], Vec::as_slice)
            }
            _ => &[],
        };
        let old_address = self.old.peers.get(&peer.name).map(|old| old.address);
        let old_address = old_address.filter(|address| candidates.contains(address));
        let address = old_address.into_iter().chain(candidates.iter().copied()).find(|address| {
            address.is_ipv4() == own.is_ipv4() && *address != own && used_addresses.insert(*address)
        });
        let unspecified =
            if own.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
        address.unwrap_or(unspecified)
    }

    /// Plans the remote endpoints. Unchanged ones reuse the `Arc` of the previous model.
    fn plan_remotes(&mut self, desired: &Desired, peers: &HashMap<&str, PortId>) {
        let networks = &self.next.model.networks;
        let plan_remote = |(origin, spec): &(Origin, Arc<config::Remote>)| {
            let network = networks.get(&spec.network)?;
            let remote = Remote::new(*origin, spec, network, *peers.get(&*spec.peer)?);
            let key = remote.mac_key();
            let old = self.old.remotes.get(&key).filter(|old| ***old == remote);
            Some((key, old.cloned().unwrap_or_else(|| Arc::new(remote))))
        };
        self.next.model.remotes = desired.remotes.iter().filter_map(plan_remote).collect();
        self.next.model.access_index.remotes = desired.identities.iter().cloned().collect();
        self.next.model.address_index = AddressIndex::from_remotes(&self.next.model.remotes);
        let mut remote_counts: HashMap<(PortId, SegmentId), usize> = HashMap::new();
        for remote in self.next.model.remotes.values() {
            *remote_counts.entry((remote.peer, remote.segment)).or_default() += 1;
        }
        self.next.remote_counts = remote_counts.into_iter().collect();
    }
}

/// The device's addresses. The current tunnel address comes first while the device still has it,
/// because peers send to it.
fn assigned_addresses(link: &Link, in_use: Option<IpAddr>) -> impl Iterator<Item = IpAddr> {
    let in_use = in_use.filter(|address| link.addresses.contains(address));
    in_use.into_iter().chain(link.addresses.clone()).filter(|address| !address.is_unspecified())
}

#[cfg(test)]
mod tests;
