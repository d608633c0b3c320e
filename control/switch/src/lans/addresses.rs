//! Probes for the gateway addresses and VIPs of the networks that have a LAN, and stores which of
//! them this host has taken, so that it keeps them through a restart.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::Path;
use std::time::Instant;

use base::state_files::LAN_ADDRESSES;
use dataplane::ids::{MacAddr, SegmentId};
use model::objects::{Model, Network, Service};
use model::{AddressState, LanAddresses, NetworkAddresses};
use pipelines::tables::duplicates::DuplicateLog;
use protocols::address_conflict::{Detector, Link};
use protocols::lan_neighbors::OwnAddress;
use protocols::snooping::Outgoing;

use super::cards::{cards, copies, host_device_with, open_cards};
use crate::plane::{Plane, Ports};

/// What [`LAN_ADDRESSES`] has. Null stands for a host that has taken all of its addresses without
/// probes, and so does a missing file.
#[derive(serde::Deserialize)]
struct Stored(Option<LanAddresses>);

impl Default for Stored {
    fn default() -> Self {
        Self(Some(LanAddresses::new()))
    }
}

/// Records that this host has taken no address yet. Call it for a new state directory.
pub fn init_state(state_dir: &Path) {
    store(state_dir, Stored::default().0.as_ref());
}

pub(crate) fn load(state_dir: &Path) -> Option<LanAddresses> {
    LAN_ADDRESSES.load::<Stored>(state_dir)?.0
}

pub(crate) fn store(state_dir: &Path, addresses: Option<&LanAddresses>) {
    LAN_ADDRESSES.store_or_log(state_dir, &addresses);
}

/// The detectors of all addresses. What they have concluded is in the model.
#[derive(Debug, Default)]
pub(crate) struct Detectors(BTreeMap<(SegmentId, IpAddr), Detector>);

impl Detectors {
    pub(crate) fn deadlines(&self) -> impl Iterator<Item = Instant> {
        self.0.values().filter_map(Detector::deadline)
    }

    /// Whether a network has an address that must not be sent to its LAN yet.
    pub(crate) fn has_unverified(&self, segment: SegmentId) -> bool {
        self.0.iter().any(|((other, _), detector)| *other == segment && detector.is_unverified())
    }

    /// Reads the claims that workers have recorded. Returns the new states and the probes to send.
    pub(crate) fn poll(
        &mut self,
        model: &Model,
        plane: &Plane,
        ports: &Ports,
        now: Instant,
    ) -> (LanAddresses, Vec<Outgoing>) {
        for claim in plane.duplicates().flat_map(DuplicateLog::take_ip_claims) {
            if let Some(detector) = self.0.get_mut(&(claim.segment, claim.address)) {
                detector.on_claim(claim.mac, now);
            }
        }
        let tables = plane.tables();
        let old_detectors = std::mem::take(&mut self.0);
        let mut states = LanAddresses::new();
        let mut probes = Vec::new();
        for network in model.networks.values().filter(|network| model.can_have_lan(network)) {
            let old_states = model.address_states(network);
            // Without anti-spoofing, only its device shows that a port is a card.
            let has_lan = model.has_lan(network)
                || old_states.is_some()
                || cards(network, &tables).next().is_some();
            if !has_lan {
                continue;
            }
            let cards = open_cards(network, &tables, ports);
            let mut addresses = BTreeMap::new();
            for (own, is_standby) in own_addresses(model, network) {
                let key = (network.id, own.address);
                let old_state = old_states.and_then(|states| states.get(&own.address));
                let detector = old_state.and(old_detectors.get(&key).copied());
                let detector =
                    detector.unwrap_or_else(|| new_detector(model, network, own, old_state, now));
                let detector = self.0.entry(key).or_insert(detector);
                let link = match (cards.is_empty(), is_standby) {
                    (true, _) => Link::Down,
                    (false, true) => Link::Standby,
                    (false, false) => Link::Up,
                };
                if detector.poll(link, now) {
                    probes.extend(copies(network, &cards, &own.probe()));
                    if let Some(mac) = host_device_with(network, own.address) {
                        detector.on_claim(mac, now);
                    }
                }
                let state = AddressState {
                    is_held: detector.is_held(),
                    owner: detector.owner().map(|mac| mac.0),
                    is_probing: detector.is_probing() && link != Link::Down,
                };
                log_change(network, own.address, old_state, &state);
                addresses.insert(own.address, state);
            }
            if !addresses.is_empty() {
                let lan = network.lan_name();
                states.insert(network.spec.name.clone(), NetworkAddresses { lan, addresses });
            }
        }
        (states, probes)
    }
}

/// A VIP as the LAN sees it. All hosts of an overlay or of a failover have the same VIPs.
pub(crate) fn own_vip(network: &Network, service: &Service, address: IpAddr) -> OwnAddress {
    let is_shared = service.spec.failover.is_some() || network.spec.overlay.is_some();
    OwnAddress { mac: network.vip_mac(), address, is_shared }
}

/// The addresses to probe for, each with whether another host holds it by failover. Routed VIPs
/// are not among them.
fn own_addresses(model: &Model, network: &Network) -> Vec<(OwnAddress, bool)> {
    let gateways = network.spec.subnets.iter().filter_map(|subnet| subnet.gateway);
    let mac = network.vip_mac();
    let mut addresses = Vec::from_iter(
        gateways.map(|address| (OwnAddress { mac, address, is_shared: true }, false)),
    );
    let mut seen = BTreeSet::new();
    for service in model.services_of(network.id).filter(|it| it.spec.route_table.is_none()) {
        let is_standby = !model.holds_vips(&service.spec.name);
        let vips = service.vips.iter().filter(|vip| seen.insert(**vip));
        addresses.extend(vips.map(|vip| (own_vip(network, service, *vip), is_standby)));
    }
    addresses
}

fn new_detector(
    model: &Model,
    network: &Network,
    own: OwnAddress,
    stored: Option<&AddressState>,
    now: Instant,
) -> Detector {
    let owner = stored.and_then(|state| state.owner).map(MacAddr);
    let is_held = stored.map_or(model.lan_state().addresses.is_none(), |state| state.is_held);
    if is_held || network.is_bridge_address(own.address) {
        Detector::held(owner, now)
    } else {
        Detector::tentative(owner, now)
    }
}

fn log_change(network: &Network, address: IpAddr, old: Option<&AddressState>, new: &AddressState) {
    let network = &network.spec.name;
    let had_owner = old.is_some_and(|old| old.owner.is_some());
    match new.owner.map(MacAddr) {
        Some(owner) if !had_owner && new.is_held => {
            tracing::warn!(network, %address, %owner, "another device has this host's address too");
        }
        Some(owner) if !had_owner => {
            tracing::warn!(network, %address, %owner, "another device has the address, so this host leaves it");
        }
        None if had_owner => tracing::info!(network, %address, "the address conflict has ended"),
        _ => {}
    }
}
