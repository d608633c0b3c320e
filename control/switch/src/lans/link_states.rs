//! Publishes what is behind the ports: which devices are cards, absent or part of a loop, and their
//! MTUs.

use dataplane::ids::Mtu;
use model::objects::{Endpoint, Model};

use super::loops::Loops;
use crate::adjacency::{LinkState, LinkStates};
use crate::part::Context;
use crate::plane::{Device, Port, PortOwner};
use crate::{SwitchError, compile};

pub(super) fn update(
    loops: &Loops,
    model: &Model,
    Context { plane, ports, paths, .. }: &mut Context<'_>,
) -> Result<(), SwitchError> {
    let mut states = LinkStates::new();
    for (_, port) in ports.iter() {
        let PortOwner::Endpoint(endpoint) = port.owner() else { continue };
        let is_blocked = loops.is_blocked(&endpoint.spec.name);
        let state =
            LinkState { is_blocked, ..device_state(model, endpoint, port).unwrap_or_default() };
        if state != LinkState::default() {
            states.insert(endpoint.spec.name.clone(), state);
        }
    }
    if states != paths.links {
        let mut changes = std::mem::replace(&mut paths.links, states.clone());
        for state in changes.values_mut() {
            *state = LinkState::default();
        }
        changes.extend(states);
        let mut tables = (*plane.tables()).clone();
        compile::mark_links(&mut tables, model, &changes);
        plane.publish(tables)?;
    }
    if plane.mac_table.has_pending_flush() {
        plane.sweep()?;
    }
    Ok(())
}

/// The state of a port of kind `device`. It counts as a card if it is hardware or a device above
/// that. A veth counts only if the port has no addresses, since it may lead to a container.
fn device_state(model: &Model, endpoint: &Endpoint, port: &Port) -> Option<LinkState> {
    let config::PortDevice::Existing { netns, .. } = &endpoint.spec.device else { return None };
    if model.guest(&endpoint.spec.name).is_some() {
        return None;
    }
    let network = &model.networks.get(&endpoint.spec.network)?.spec;
    let leads_to_lan = match &port.device {
        Device::Socket { link, .. } => match link.kind.as_deref() {
            None | Some("bond" | "team" | "vlan") => true,
            Some("veth") => endpoint.addresses.is_empty() && endpoint.spec.mac.is_none(),
            Some(_) => false,
        },
        _ => false,
    };
    let is_lan_port = model.is_lan_port(&endpoint.spec.name);
    let is_card = leads_to_lan && netns.is_none() && !model.has_anti_spoof(endpoint);
    Some(LinkState {
        is_card,
        is_absent: network.is_on_lan() && !port.has_carrier(),
        is_blocked: false,
        is_stalled: (is_card || is_lan_port) && port.uses_af_xdp() && !port.has_carrier(),
        mtu: lan_mtu(port, network).filter(|mtu| is_lan_port && *mtu != network.mtu),
    })
}

/// As in a Linux bridge, a frame may leave by a LAN port if it fits the card. An overlay's MTU also
/// limits the MSS of TCP through its tunnels, so there it is never exceeded.
fn lan_mtu(port: &Port, network: &config::NetworkConfig) -> Option<Mtu> {
    let Device::Socket { link, .. } = &port.device else { return None };
    let mtu = Mtu::new(u16::try_from(link.mtu).unwrap_or(u16::MAX))?;
    Some(if network.overlay.is_some() { mtu.min(network.mtu) } else { mtu })
}
