//! Compiles the [`Features`] of networks, guests and LAN ports, and those that follow from the
//! state of a link.

use dataplane::ids::Mtu;
use model::objects::{Endpoint, Model, Network};
use pipelines::tables::fdb::Key;
use pipelines::tables::{Features, Port, Role, SegmentFlags, Tables};

use super::{LAN_MESSAGE_SHARES, snooping};
use crate::adjacency::{LinkState, LinkStates};

/// The flags of a network's segment.
pub(super) fn of_network(model: &Model, network: &Network) -> SegmentFlags {
    let has_lan = model.bridges_lans(network);
    let is_hub = model.relays_frames(network);
    SegmentFlags::NONE
        .with(SegmentFlags::LEARNS_FROM_PEERS, has_lan || network.spec.learning)
        .with(SegmentFlags::OVERLAY, network.spec.overlay.is_some())
        .with(SegmentFlags::HUB, is_hub)
        .with(SegmentFlags::FILTERS_RELAYED, is_hub && network.spec.policy.is_audit != Some(true))
        .with(SegmentFlags::FRAGMENTS, network.spec.fragment)
        .with(SegmentFlags::PROTECTS_ADDRESSES, has_lan && network.spec.anti_spoof)
        .with(SegmentFlags::COPIES_DISCOVERY, model.learns_guest_addresses(network))
}

/// Completes the row of a LAN port, which learns and limits messages as a parent does.
pub(super) fn mark_lan(row: &mut Port, model: &Model, network: &Network, endpoint: &Endpoint) {
    if !model.is_lan_port(&endpoint.spec.name) {
        return;
    }
    // The gateway, NAT and a parent's native VLAN need untagged frames.
    let only_bridges = network.spec.subnets.is_empty() && network.spec.parent.is_none();
    row.features =
        row.features.with(Features::CARD, true).with(Features::KEEPS_PRIORITY_TAG, only_bridges);
    row.features = row.features.with(Features::ROUTES_LAN, endpoint.spec.route_lan);
    // The fast path leaves DHCP to the slow path only for a port with this feature.
    if model.snoops_dhcp_on_lan_ports(&network.spec.name) {
        row.features = row.features.with(Features::TRUSTED_DHCP, true);
    }
    row.mac_limit = u32::MAX;
    row.messages = Some(snooping::message_limiter(LAN_MESSAGE_SHARES));
}

/// Completes the row of a guest's endpoint, or of one that serves guests.
pub(super) fn mark_guest(row: &mut Port, model: &Model, network: &Network, endpoint: &Endpoint) {
    row.features = row.features.with(Features::TRUSTED_DHCP, endpoint.spec.serves_dhcp());
    let Some(guest) = model.guest(&endpoint.spec.name) else { return };
    let has_address = |is_v4| {
        let mut addresses = endpoint.addresses.iter().map(|net| net.addr());
        addresses.any(|ip| ip.is_ipv4() == is_v4 && network.spec.subnet_of(ip).is_some())
    };
    row.features = row
        .features
        .with(Features::GUEST, true)
        .with(Features::DHCP_SERVER, has_address(true) && !guest.uses_lan_dhcp)
        .with(Features::DHCP_SNOOPING, guest.uses_lan_dhcp)
        .with(Features::IPV6_SERVER, has_address(false))
        .with(Features::LEARNS_ADDRESSES, model.learns_guest_addresses(network))
        .with(Features::MOVABLE, guest.config.is_movable())
        .with(Features::STANDBY, guest.is_standby);
}

/// Applies link states to the rows of their endpoints.
pub(crate) fn mark_links(tables: &mut Tables, model: &Model, states: &LinkStates) {
    for (name, state) in states {
        if let Some(endpoint) = model.endpoints.get(name)
            && tables.port(endpoint.id).role != Role::Vacant
        {
            let is_card = state.is_card || model.is_lan_port(name);
            mark_link(tables, endpoint, LinkState { is_card, ..*state });
            if model.is_lan_port(name)
                && let Some(network) = model.networks.get(&endpoint.spec.network)
            {
                set_mtu(tables, endpoint, state.mtu.unwrap_or(network.spec.mtu));
            }
        }
    }
}

fn set_mtu(tables: &mut Tables, endpoint: &Endpoint, mtu: Mtu) {
    if tables.port(endpoint.id).mtu != mtu {
        tables.ports.row_mut(endpoint.id.index()).mtu = mtu;
    }
}

fn mark_link(tables: &mut Tables, endpoint: &Endpoint, state: LinkState) {
    let old_features = tables.port(endpoint.id).features;
    let features = old_features
        .with(Features::CARD, state.is_card)
        .with(Features::BLOCKED, state.is_blocked)
        .with(Features::NO_CARRIER, state.is_stalled);
    if features != old_features {
        tables.ports.row_mut(endpoint.id.index()).features = features;
    }
    let Some(key) = Key::new(endpoint.segment, endpoint.mac) else { return };
    match tables.static_macs.find(key) {
        Some(port) if state.is_absent && port == endpoint.id => _ = tables.static_macs.remove(key),
        None if !state.is_absent => tables.static_macs.insert(key, endpoint.id),
        _ => {}
    }
}
