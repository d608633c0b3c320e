//! Planning for overlay networks: the underlay, peers, remote endpoints, VNI allocation and MTUs.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::net::IpAddr;
use std::sync::Arc;

use config::{Family, overlay_mtu};
use dataplane::ids::{Mtu, PortId, SegmentId, Vni};

use super::inventory::Inventory;
use super::planner::Planner;
use crate::id_table::Owner;
use crate::overlay::{Link, Peer, Remote, Underlay, VniRecord};
use crate::{AddressIndex, Desired, Origin, PlanError};

/// Where numbers that nobody pins begin: those below are left to people.
const FIRST_VNI: u32 = 4096;

/// IPv6 is not sent over links of less (RFC 8200, 5).
const IPV6_MTU: u16 = 1280;

impl Inventory {
    /// The segments in which a peer has remotes.
    pub(crate) fn segments_of(&self, peer: PortId) -> BTreeSet<SegmentId> {
        let least = (peer, SegmentId::NONE);
        let from = self.crowds.from(&least);
        from.map(|(crowd, _)| *crowd).take_while(|(id, _)| *id == peer).map(|(_, s)| s).collect()
    }
}

impl Planner<'_> {
    pub(crate) fn place_underlay(&mut self, desired: &Desired, link: &Link) {
        let Some(spec) = &desired.underlay else { return };
        let device = &spec.device;
        let v4 = desired.peers.first().is_none_or(|(_, peer)| peer.address.is_ipv4());
        let of_family = |address: &IpAddr| address.is_ipv4() == v4;
        let same = self.old.underlay.as_ref().filter(|old| old.spec.device == *device);
        // The one in use comes first as long as it is there: peers know it.
        let in_use = same.map(|old| old.address).filter(|old| link.addresses.contains(old));
        let there = in_use.into_iter().chain(link.addresses.iter().copied());
        let mut there = there.filter(|address| !address.is_unspecified());
        let of_link = there.clone().find(of_family);
        // Without peers, either family will do.
        let any = || there.next().filter(|_| desired.peers.is_empty());
        let to_come = || link.addresses.iter().copied().find(of_family);
        let address = spec.address.or(of_link).or_else(any).or_else(to_come);
        let Some(address) = address else {
            let (device, family) = (device.clone(), if v4 { Family::V4 } else { Family::V6 });
            return self.errors.push(PlanError::NoUnderlayAddress { device, family });
        };
        if let Some((_, peer)) = desired.peers.iter().find(|(_, peer)| peer.address == address) {
            let peer = peer.name.clone();
            return self.errors.push(PlanError::PeerIsSelf { peer, address });
        }
        let of_before =
            same.map(|old| old.address).filter(|old| old.is_ipv4() == address.is_ipv4());
        // An address that is gone is likely to come back.
        let address =
            Some(address).filter(|a| !a.is_unspecified()).or(of_before).unwrap_or(address);
        let is_other = |other: &IpAddr| other.is_ipv4() != address.is_ipv4();
        let beside = same.and_then(|old| old.other).filter(|old| link.addresses.contains(old));
        let there = beside.into_iter().chain(link.addresses.iter().copied());
        let mut there = there.filter(|own| !own.is_unspecified() && is_other(own));
        let other = spec.other.or_else(|| there.next());
        let known = spec.mtu.or(link.mtu).or(same.map(|old| old.mtu));
        self.underlay_is_measured = spec.mtu.or(link.mtu).is_some();
        let owner = Owner::Underlay(device);
        let id = same.map_or_else(|| self.next.ids.port_of(owner), |old| Ok(old.id));
        let Some(id) = self.number(device, id) else { return };
        let underlay = Underlay {
            id,
            generation: self.next.ids.generation(id),
            address,
            other,
            mac: link.mac,
            mtu: known.unwrap_or(Mtu::ETHERNET),
            udp_checksum: spec.udp_checksum || address.is_ipv6(),
            spec: spec.clone(),
        };
        self.next.model.underlay = Some(Arc::new(underlay));
    }

    /// Gives each overlay network its number: the one that is pinned, or else the one that it had
    /// if that is not pinned for another now, or else the lowest that is free.
    pub(crate) fn number_overlays(&mut self, desired: &Desired) {
        let overlays = desired.networks.iter().filter_map(|(_, network)| {
            let overlay = network.overlay?;
            Some((&network.name, overlay.vni))
        });
        let (pinned, others): (Vec<_>, Vec<_>) = overlays.partition(|(_, vni)| vni.is_some());
        let mut taken: HashSet<Vni> = pinned.iter().filter_map(|(_, vni)| *vni).collect();
        let (kept, others): (Vec<_>, Vec<_>) = others
            .into_iter()
            .map(|(name, _)| (name, self.next.vnis.get(name).copied()))
            .partition(|(_, had)| had.is_some_and(|vni| taken.insert(vni)));
        let mut free = (FIRST_VNI..1 << 24).filter_map(Vni::new);
        let given = others.into_iter().map(|(name, _)| (name, free.find(|vni| taken.insert(*vni))));
        let all = pinned.into_iter().chain(kept).chain(given);
        let vnis: BTreeMap<String, Vni> =
            all.filter_map(|(name, vni)| Some((name.clone(), vni?))).collect();
        let old = std::mem::replace(&mut self.next.vnis, vnis);
        let vnis = &self.next.vnis;
        let record = |network: &String, vni| VniRecord { network: network.clone(), vni };
        let gone = old.keys().filter(|network| !vnis.contains_key(*network));
        self.vnis.extend(gone.map(|network| record(network, None)));
        let new = vnis.iter().filter(|(network, vni)| old.get(*network) != Some(vni));
        self.vnis.extend(new.map(|(network, vni)| record(network, Some(*vni))));
    }

    /// The network's MTU: the one that is given, or all that the underlay leaves. `None` if that
    /// is too little.
    ///
    /// What a network has it keeps when the device's MTU falls: its endpoints have connections that
    /// count on it, and are told by ICMP. Of a device that is not there yet nothing is too much.
    pub(crate) fn fit_mtu(&mut self, spec: &config::Network, desired: &Desired) -> Option<Mtu> {
        let Some(overlay) = &spec.overlay else { return Some(spec.mtu) };
        let underlay = self.next.model.underlay.as_ref()?;
        let most = overlay_mtu(underlay.mtu, underlay.address.is_ipv6(), overlay.encrypted);
        let v6 = spec.subnets.iter().any(|subnet| !subnet.is_v4());
        let least = Mtu::new(if v6 { IPV6_MTU } else { 68 })?;
        let old = self.old.networks.get(&spec.name).map(|old| &old.spec);
        let had = old.filter(|_| underlay.spec.mtu.is_none());
        // Whoever has it encrypted from now on wants it to be as small as that takes.
        let had = had.filter(|old| {
            old.overlay.is_some_and(|old| {
                (old.derives_mtu, old.encrypted) == (overlay.derives_mtu, overlay.encrypted)
            })
        });
        let had = had.map(|old| old.mtu);
        // Tunnel mode repeats the outer IP header. An explicit MTU may ignore that, and rely on ICMP.
        let repeated = match underlay.address {
            _ if !(overlay.encrypted && desired.has_tunnel_sa) => 0,
            IpAddr::V4(_) => 20,
            IpAddr::V6(_) => 40,
        };
        let derived = most.and_then(|most| Mtu::new(most.bytes().checked_sub(repeated)?));
        let wanted = match overlay.derives_mtu {
            true => least.max(derived.unwrap_or(least)).max(had.unwrap_or(least)),
            false => spec.mtu,
        };
        let fits = most.is_some_and(|most| wanted <= most);
        if fits || had == Some(wanted) || !self.underlay_is_measured {
            return Some(wanted);
        }
        self.errors.push(PlanError::Mtu {
            network: spec.name.clone(),
            mtu: wanted,
            most: most.map_or(0, Mtu::bytes),
            underlay: underlay.mtu,
        });
        None
    }

    /// Keeps addresses of endpoints on other hosts from being given to those of this one.
    pub(crate) fn leave_out_remotes(&mut self, desired: &Desired) {
        let overlays = desired.networks.iter().filter(|(_, network)| network.overlay.is_some());
        let mut elsewhere: HashMap<&str, Vec<IpAddr>> =
            overlays.map(|(_, network)| (&*network.name, Vec::new())).collect();
        for (_, remote) in &desired.remotes {
            if let Some(addresses) = elsewhere.get_mut(&*remote.network) {
                addresses.extend(remote.addresses.iter().map(|address| address.ip));
            }
        }
        for (_, service) in desired.services.iter().filter(|(_, one)| one.host.is_some()) {
            if let Some(addresses) = elsewhere.get_mut(&*service.network) {
                addresses.extend(&service.vips);
            }
        }
        for (network, addresses) in elsewhere {
            self.next.ipam.set_elsewhere(network, addresses);
        }
    }

    /// Refuses remotes, and services of other hosts, with an address that an endpoint of this host keeps.
    pub(crate) fn refuse_held(&mut self, desired: &Desired) {
        for (network, address, owner) in self.next.ipam.held_elsewhere() {
            let has = |remote: &config::Remote| {
                remote.network == network && remote.addresses.iter().any(|a| a.ip == address)
            };
            let asks = |one: &config::Service| {
                one.host.is_some() && one.network == network && one.vips.contains(&address)
            };
            let remote = desired.remotes.iter().find(|(_, remote)| has(remote));
            let service = || desired.services.iter().find(|(_, service)| asks(service));
            let remote = remote.map(|(_, remote)| remote.to_string());
            let Some(remote) = remote.or_else(|| service().map(|(_, one)| one.title())) else {
                continue;
            };
            self.errors.push(PlanError::RemoteAddress {
                remote,
                network: network.to_owned(),
                address,
                owner: owner.to_owned(),
            });
        }
    }

    /// Places the peers and all that is on them.
    pub(crate) fn place_peers(&mut self, desired: &Desired) {
        let mut ids = HashMap::with_capacity(desired.peers.len());
        for (_, peer) in &desired.peers {
            let old = self.old.peers.get(&peer.name);
            let owner = Owner::Peer(&peer.name);
            let id = old.map_or_else(|| self.next.ids.port_of(owner), |old| Ok(old.id));
            let Some(id) = self.number(&peer.name, id) else { continue };
            ids.insert(&*peer.name, id);
        }
        self.place_remotes(desired, &ids);
        let mut crowds: HashMap<(PortId, SegmentId), usize> = HashMap::new();
        for remote in self.next.model.remotes.values() {
            *crowds.entry((remote.peer, remote.segment)).or_default() += 1;
        }
        self.next.crowds = crowds.into_iter().collect();
        for (origin, spec) in &desired.peers {
            let Some(&id) = ids.get(&*spec.name) else { continue };
            let segments = self.next.segments_of(id);
            let generation = self.next.ids.generation(id);
            let peer = Peer { id, generation, origin: *origin, spec: spec.clone(), segments };
            self.next.model.peers.insert(spec.name.clone(), Arc::new(peer));
        }
    }

    /// What is as it was is shared with the model before.
    fn place_remotes(&mut self, desired: &Desired, peers: &HashMap<&str, PortId>) {
        let networks = &self.next.model.networks;
        let place = |(origin, spec): &(Origin, Arc<config::Remote>)| {
            let network = networks.get(&spec.network)?;
            let remote = Remote::place(*origin, spec, network, *peers.get(&*spec.peer)?);
            let station = remote.station();
            let old = self.old.remotes.get(&station).filter(|old| ***old == remote);
            Some((station, old.cloned().unwrap_or_else(|| Arc::new(remote))))
        };
        self.next.model.remotes = desired.remotes.iter().filter_map(place).collect();
        self.next.model.whereabouts = AddressIndex::of(&self.next.model.remotes);
    }
}

#[cfg(test)]
mod tests;
