//! Installs tc filters that let the host reach heddle's endpoints on a parent device: all of them
//! from its macvlan devices, and from the parent itself the guests, the VIPs that a routed link lists,
//! and the networks with `host_member`.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use config::ParentKind;
use model::Uplink;
use model::objects::Model;
use netdev::macvlan::{HostVlan, Locations, Members};
use netdev::netlink::{self, Netlink};
use pipelines::tables::trunk::Tagging;

use super::filters::Filters;
use super::learning::ParentFdb;
use crate::plane::{Port, Ports};

#[derive(Debug)]
pub(super) struct Macvlans {
    pub(super) filters: Filters<Members>,
    /// What the filters have learned, by the parent's index.
    locations: BTreeMap<u32, Locations>,
    /// The parent devices for which the warning that AF_XDP bypasses these filters has been logged.
    warned_parents: BTreeSet<String>,
}

impl Macvlans {
    pub(super) const fn new(filters: Filters<Members>) -> Self {
        Self { filters, locations: BTreeMap::new(), warned_parents: BTreeSet::new() }
    }

    pub(super) fn update(&mut self, model: &Model, ports: &Ports) {
        let mut desired = match desired_filters(model) {
            Ok(desired) => desired,
            Err(error) => return tracing::warn!(%error, "cannot list the host's macvlan devices"),
        };
        let uses_xdp = |parent: &String, _: &mut Members| {
            model
                .uplinks
                .get(parent)
                .and_then(|uplink| ports.port(uplink.id))
                .is_some_and(Port::uses_af_xdp)
        };
        let xdp_parents = desired.extract_if(.., uses_xdp).map(|(parent, _)| parent);
        let old_warned = std::mem::replace(&mut self.warned_parents, xdp_parents.collect());
        for parent in self.warned_parents.difference(&old_warned) {
            tracing::warn!(
                parent,
                "the host's macvlan devices do not reach endpoints while the parent uses AF_XDP, and the host reaches no guest; \
                 set io = \"af_packet\" in its networks"
            );
        }
        let failure_effect = "the host does not reach the endpoints on its parent";
        self.locations.retain(|index, _| desired.values().any(|members| members.parent == *index));
        self.filters.apply(desired, failure_effect, |netlink, handle, members| {
            let locations = match self.locations.entry(members.parent) {
                Entry::Occupied(entry) => entry.into_mut(),
                Entry::Vacant(entry) => entry.insert(Locations::new()?),
            };
            members.attach(netlink, handle, locations)
        });
    }

    /// Exchanges learned addresses between the FDB and a parent's filters, if it has any.
    pub(super) fn share_learned_macs(&mut self, fdb: &ParentFdb<'_>) {
        let parent = &fdb.uplink.device;
        let members = self.filters.applied.as_ref().and_then(|applied| applied.get(parent));
        let Some(members) = members else { return };
        fdb.learn_card(members);
        if let Some(locations) = self.locations.get_mut(&members.parent)
            && let Err(error) =
                locations.reconcile(|vlan, mac, heard| fdb.resolve(vlan, mac, heard))
        {
            tracing::warn!(parent, %error, "cannot update the MAC addresses of the parent's tc filters");
        }
    }
}

/// The parents that have guests, listed VIPs or a network with `host_member`, or both endpoints and macvlan
/// devices.
fn desired_filters(model: &Model) -> Result<BTreeMap<String, Members>, netlink::Error> {
    let mut desired = BTreeMap::new();
    if model.uplinks.is_empty() {
        return Ok(desired);
    }
    let mut netlink = Netlink::open()?;
    let macvlans = netlink.bridged_macvlans()?;
    let has_member = model.networks.values().any(|network| network.spec.has_host_on_parent());
    let has_guests_or_links = model.guests().next().is_some() || !model.routed_links().is_empty();
    if macvlans.is_empty() && !has_guests_or_links && !has_member {
        return Ok(desired);
    }
    let unbridged = if has_member { netlink.unbridged_macvlans()? } else { Vec::new() };
    for uplink in model.uplinks.values().filter(|uplink| uplink.has_device()) {
        let Some(parent) = netlink.link(&uplink.device)? else { continue };
        let mut members = heddle_members(model, &uplink.device);
        members.host_vlans = host_vlans(model, uplink);
        // A member of the untagged VLAN is there with all of its devices, such as a VRRP router's.
        let is_member = members.host_vlans.iter().any(HostVlan::is_untagged);
        let devices = macvlans.iter().chain(unbridged.iter().filter(|_| is_member));
        let devices = devices.filter(|link| link.up && link.lower == Some(parent.index));
        members.parent = parent.index;
        members.parent_mac = parent.mac;
        members.devices = devices.map(|link| (link.index, link.mac)).collect();
        if !members.guests.is_empty()
            || !members.host_vlans.is_empty()
            || !members.devices.is_empty() && !members.endpoints.is_empty()
        {
            desired.insert(uplink.device.clone(), members);
        }
    }
    Ok(desired)
}

/// The MAC addresses of the gateways and endpoints on a parent. Isolated networks are left out, as
/// in macvlan's private mode.
fn heddle_members(model: &Model, device: &str) -> Members {
    let mut members = Members::default();
    let mut has_isolated = false;
    let mut has_ipvlan = false;
    for network in model.networks.values() {
        let Some(parent) = network.spec.parent.as_ref().filter(|parent| parent.device == device)
        else {
            continue;
        };
        has_isolated |= network.spec.isolated;
        has_ipvlan |= parent.kind == ParentKind::Ipvlan;
        if network.spec.isolated || parent.kind != ParentKind::Macvlan {
            continue;
        }
        members.has_learned |= model.learns_macs(network);
        // The host forwards the link's packets for a VIP as it does those for a guest.
        let has_listed_vips =
            model.is_listed(network) && model.services_of(network.id).next().is_some();
        if has_listed_vips { &mut members.guests } else { &mut members.endpoints }
            .push(network.gateway_mac);
        for endpoint in model.endpoints_of(&network.spec.name) {
            match model.guest(&endpoint.spec.name) {
                Some(_) => members.guests.push(endpoint.mac),
                None => members.endpoints.push(endpoint.mac),
            }
        }
    }
    // The endpoints that are left out must not pass for learned ones, nor those of ipvlan for the
    // host, whose address they share.
    members.has_learned &= !has_isolated && !has_ipvlan;
    if has_ipvlan {
        members.endpoints.append(&mut members.guests);
    }
    members
}

/// The parent's VLANs that a network with `host_member` carries.
fn host_vlans(model: &Model, uplink: &Uplink) -> Vec<HostVlan> {
    let networks = Vec::from_iter(model.networks.values().filter(|network| {
        network.spec.parent.as_ref().is_some_and(|parent| parent.device == uplink.device)
    }));
    let members = Vec::from_iter(networks.iter().filter(|network| network.spec.host_member));
    let mut vlans = Vec::new();
    for (segment, tagging) in uplink.trunk.segments() {
        if members.iter().any(|network| network.carries(segment)) {
            // The endpoints of an isolated network are not listed, so they count as unknown.
            let has_unknown = networks.iter().any(|network| {
                network.carries(segment) && (model.learns_macs(network) || network.spec.isolated)
            });
            let tag = if let Tagging::Tagged(vid) = tagging { Some(vid) } else { None };
            vlans.push(HostVlan::new(tag, has_unknown));
        }
    }
    vlans
}
