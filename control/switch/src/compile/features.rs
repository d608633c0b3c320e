//! Compiles the [`Features`] of endpoints: those of guests, and those that follow from the state of
//! a link.

use model::{Endpoint, Model};
use pipelines::tables::fdb::Key;
use pipelines::tables::{Features, Port, Role, Tables};

use crate::adjacency::{LinkState, LinkStates};

/// Completes the row of a guest's endpoint.
pub(super) fn mark_guest(row: &mut Port, model: &Model, endpoint: &Endpoint) {
    let Some(guest) = model.guest(&endpoint.spec.name) else { return };
    let has_address = |is_v4| endpoint.addresses.iter().any(|net| net.addr().is_ipv4() == is_v4);
    row.bars = row
        .bars
        .with(Features::GUEST, true)
        .with(Features::DHCP_SERVER, has_address(true) && !guest.uses_lan_dhcp)
        .with(Features::DHCP_SNOOPING, guest.uses_lan_dhcp)
        .with(Features::IPV6_SERVER, has_address(false))
        .with(Features::MOVABLE, guest.spec.is_movable())
        .with(Features::STANDBY, guest.is_standby);
}

/// Applies link states to the rows of their endpoints.
pub(crate) fn mark_links(tables: &mut Tables, model: &Model, states: &LinkStates) {
    for (name, state) in states {
        if let Some(endpoint) = model.endpoints.get(name)
            && tables.port(endpoint.id).role != Role::Vacant
        {
            mark_link(tables, endpoint, *state);
        }
    }
}

fn mark_link(tables: &mut Tables, endpoint: &Endpoint, state: LinkState) {
    let old_bars = tables.port(endpoint.id).bars;
    let bars =
        old_bars.with(Features::CARD, state.is_card).with(Features::BLOCKED, state.is_blocked);
    if bars != old_bars {
        tables.ports.row_mut(endpoint.id.index()).bars = bars;
    }
    let Some(key) = Key::new(endpoint.segment, endpoint.mac) else { return };
    match tables.stations.find(key) {
        Some(port) if state.is_absent && port == endpoint.id => _ = tables.stations.remove(key),
        None if !state.is_absent => tables.stations.insert(key, endpoint.id),
        _ => {}
    }
}
