//! Opens, changes and closes the ports of a plan's objects.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use base::systemd::feed_watchdog;
use dataplane::ids::PortId;
use dataplane::worker::WorkerError;
use model::objects::{Change, Endpoint, Model};
use netdev::netlink::{self, Netlink};

use crate::drift::{Drift, rename};
use crate::host_network::publishes_locally;
use crate::part::Context;
use crate::plane::{HOST_NETNS, Plane, Ports, created_name, locate_device, share_frames};

/// Closes the ports of removed objects, to which the tables no longer refer.
pub(super) fn remove(
    removals: &[Change],
    next: &Model,
    Context { plane, ports, instance, .. }: &mut Context<'_>,
) -> Result<(), WorkerError> {
    // Stop mirroring to removed ports before their numbers are reused.
    ports.update_mirrors(plane, next)?;
    let mut removed_ports = Vec::new();
    for change in removals {
        feed_watchdog();
        match change {
            Change::EndpointRemoved(endpoint) => {
                ports.release_if_moving(plane, instance, next, endpoint)?;
                removed_ports.push(endpoint.id);
            }
            Change::NetworkRemoved(network) => plane.detach_gateway(network)?,
            Change::UplinkRemoved(uplink) => removed_ports.push(uplink.id),
            Change::PeerRemoved(peer) => plane.detach_tunnel(peer.id)?,
            Change::UnderlayRemoved(underlay) => removed_ports.push(underlay.id),
            _ => {}
        }
    }
    ports.detach(plane, &removed_ports)?;
    update_shared_devices(ports, plane, instance, removals, next)
}

/// Opens or updates the ports of added and changed objects.
pub(super) fn add(
    additions: &[Change],
    next: &Model,
    context: &mut Context<'_>,
) -> Result<(), WorkerError> {
    Ports::begin_batch(context.plane);
    for change in additions {
        feed_watchdog();
        add_one(change, next, context)?;
    }
    context.ports.finish_batch(context.plane)?;
    update_shared_devices(context.ports, context.plane, context.instance, additions, next)
}

/// Gives the devices in the host's namespace their names back, if they were renamed while heddle was
/// down. The ports find them by name, and would otherwise create second ones.
pub(super) fn restore_names(instance: &str, model: &Model) -> Result<(), netlink::Error> {
    let mut netlink = Netlink::open()?;
    for link in netlink.links()? {
        let endpoint = created_name(&link, instance).and_then(|name| model.endpoints.get(name));
        if let Some(device) = endpoint.and_then(|it| locate_device(instance, model, it))
            && device.netns == Path::new(HOST_NETNS)
            && device.name != link.name
        {
            rename(&mut netlink, link.index, &device.name)?;
            tracing::warn!(
                device = device.name,
                "restored a device that {}",
                Drift::Name(link.name)
            );
        }
    }
    Ok(())
}

/// Lets the added ports pass packets, once the tables have them.
pub(super) fn activate(
    additions: &[Change],
    next: &Model,
    Context { plane, ports, .. }: &mut Context<'_>,
) -> Result<(), WorkerError> {
    let added_port = |change: &Change| match change {
        Change::EndpointAdded(endpoint) => Some(endpoint.id),
        _ => None,
    };
    ports.update_mirrors(plane, next)?;
    ports.raise_carriers(plane, &Vec::from_iter(additions.iter().filter_map(added_port)));
    Ok(())
}

fn add_one(change: &Change, model: &Model, context: &mut Context<'_>) -> Result<(), WorkerError> {
    let old_model = context.model();
    let Context { plane, ports, instance, .. } = context;
    match change {
        Change::EndpointAdded(endpoint) => {
            ports.put_endpoint(plane, instance, model, endpoint)?;
            warn_if_waiting(ports, endpoint.id);
        }
        Change::EndpointChanged { old, new } => {
            ports.put_endpoint(plane, instance, model, new)?;
            // Not at an arrival: the flush is deferred, and would remove the addresses of the
            // guest's first frames.
            let name = &new.spec.name;
            let loses_lan = old_model.is_lan_port(name) && !model.is_lan_port(name);
            if old.mac != new.mac && model.is_standby(name) || loses_lan {
                plane.mac_table.schedule_flush(new.id);
            }
        }
        Change::NetworkAdded(network) => plane.attach_gateway(network)?,
        Change::NetworkChanged { new, .. } => {
            plane.update_gateway(new);
            let name = &new.spec.name;
            for endpoint in model.endpoints_of(name).chain(model.host_port(name)) {
                if ports.port(endpoint.id).is_some() {
                    ports.put_endpoint(plane, instance, model, endpoint)?;
                }
            }
        }
        Change::UplinkAdded(uplink) if !uplink.has_device() => {}
        Change::UplinkAdded(uplink) => {
            ports.add_uplink(plane, uplink, model)?;
            warn_if_waiting(ports, uplink.id);
        }
        Change::UplinkChanged { new, .. } => ports.update_uplink(plane, new, model)?,
        Change::UnderlayAdded(underlay) => {
            ports.add_underlay(plane, underlay, model)?;
            warn_if_waiting(ports, underlay.id);
            for peer in model.peers.values() {
                plane.attach_tunnel(peer.id, underlay.id)?;
            }
        }
        Change::UnderlayChanged { new, .. } => ports.update_underlay(plane, new, model)?,
        Change::PeerAdded(peer) => {
            if let Some(underlay) = &model.underlay {
                plane.attach_tunnel(peer.id, underlay.id)?;
            }
        }
        _ => {}
    }
    Ok(())
}

/// Updates the uplinks' MAC address filters, the I/O modes of LAN ports, and the underlay's list of networks.
fn update_shared_devices(
    ports: &mut Ports,
    plane: &Plane,
    instance: &str,
    changes: &[Change],
    model: &Model,
) -> Result<(), WorkerError> {
    let network_of = |endpoint: &Endpoint| model.networks.get(&endpoint.spec.network);
    let networks = changes.iter().filter_map(|change| match change {
        Change::EndpointAdded(endpoint)
        | Change::EndpointRemoved(endpoint)
        | Change::EndpointChanged { new: endpoint, .. } => network_of(endpoint),
        Change::NetworkAdded(network)
        | Change::NetworkRemoved(network)
        | Change::NetworkChanged { new: network, .. } => Some(network),
        _ => None,
    });
    let networks: BTreeMap<_, _> = networks.map(|network| (&network.spec.name, network)).collect();
    for network in networks.values().filter(|network| model.has_lan_port(&network.spec.name)) {
        for card in model.members().filter(|endpoint| endpoint.spec.lan) {
            if ports.port(card.id).is_some()
                && network_of(card).is_some_and(|own| share_frames(own, network))
            {
                ports.put_endpoint(plane, instance, model, card)?;
            }
        }
    }
    let parents = networks.values().filter_map(|network| network.spec.parent.as_ref());
    let devices: BTreeSet<&str> = parents.map(|parent| &*parent.device).collect();
    for uplink in devices.into_iter().filter_map(|device| model.uplinks.get(device)) {
        ports.update_uplink(plane, uplink, model)?;
    }
    if let Some(underlay) = model.underlay.as_ref().filter(|_| affects_underlay(changes, model)) {
        ports.update_underlay(plane, underlay, model)?;
    }
    Ok(())
}

fn warn_if_waiting(ports: &Ports, port: PortId) {
    if let Some(port) = ports.port(port)
        && let Some(reason) = port.reason()
    {
        tracing::warn!(port = port.name(), reason, "waiting for its device");
    }
}

/// Whether the set of networks and services that use the underlay may have changed.
fn affects_underlay(changes: &[Change], model: &Model) -> bool {
    let is_relevant = |change: &Change| match change {
        Change::NetworkAdded(_) | Change::NetworkRemoved(_) | Change::NetworkChanged { .. } => true,
        Change::EndpointAdded(_) | Change::EndpointRemoved(_) | Change::EndpointChanged { .. } => {
            model.services.values().any(|service| publishes_locally(service))
        }
        change => change.concerns_service(),
    };
    changes.iter().any(is_relevant)
}
