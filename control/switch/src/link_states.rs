//! Publishes what is behind the ports: which devices are cards, absent or part of a loop, their
//! MTUs, and which peers belong to the cluster.

use std::collections::BTreeSet;

use dataplane::ids::Mtu;
use model::objects::{Endpoint, Model};

use crate::adjacency::{LinkState, LinkStates, Rerouted};
use crate::plane::{Device, Port, PortOwner};
use crate::{Switch, SwitchError, compile};

impl Switch {
    /// Names the peers that are members of this host's cluster. MAC addresses are learned from
    /// those in every network without anti-spoofing.
    pub fn set_cluster_peers(&mut self, names: BTreeSet<String>) -> Result<(), SwitchError> {
        let model = self.inventory.objects();
        let changed = self.peers.paths.cluster_peers.symmetric_difference(&names);
        let changed =
            Rerouted::Peers(changed.filter_map(|name| Some(model.peers.get(name)?.id)).collect());
        self.peers.paths.cluster_peers = names;
        if !changed.is_empty() {
            self.plane.publish(compile::reroute(
                &self.plane.tables(),
                &changed,
                model,
                &self.peers.paths,
            ))?;
        }
        Ok(())
    }

    pub(crate) fn update_link_states(&mut self) -> Result<(), SwitchError> {
        let model = self.inventory.objects();
        let mut states = LinkStates::new();
        for (_, port) in self.ports.iter() {
            let PortOwner::Endpoint(endpoint) = port.owner() else { continue };
            let is_blocked = self.loops.is_blocked(&endpoint.spec.name);
            let state =
                LinkState { is_blocked, ..device_state(model, endpoint, port).unwrap_or_default() };
            if state != LinkState::default() {
                states.insert(endpoint.spec.name.clone(), state);
            }
        }
        if states != self.peers.paths.links {
            let mut changes = std::mem::replace(&mut self.peers.paths.links, states.clone());
            for state in changes.values_mut() {
                *state = LinkState::default();
            }
            changes.extend(states);
            let mut tables = (*self.plane.tables()).clone();
            compile::mark_links(&mut tables, model, &changes);
            self.plane.publish(tables)?;
        }
        if self.plane.mac_table.has_pending_flush() {
            self.plane.sweep()?;
        }
        Ok(())
    }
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
        Device::Driven { link, .. } => match link.kind.as_deref() {
            None | Some("bond" | "team" | "vlan") => true,
            Some("veth") => endpoint.addresses.is_empty() && endpoint.spec.mac.is_none(),
            Some(_) => false,
        },
        _ => false,
    };
    let is_lan_port = model.is_lan_port(&endpoint.spec.name);
    let is_card = leads_to_lan && netns.is_none() && !network.anti_spoof;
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
    let Device::Driven { link, .. } = &port.device else { return None };
    let mtu = Mtu::new(u16::try_from(link.mtu).unwrap_or(u16::MAX))?;
    Some(if network.overlay.is_some() { mtu.min(network.mtu) } else { mtu })
}
