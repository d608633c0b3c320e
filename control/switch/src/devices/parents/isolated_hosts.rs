//! Tells the workers the host's addresses on the parents of isolated networks, so that they count
//! the frames which the [filters](super::macvlan) keep from the host.

use std::sync::Arc;

use config::ParentKind;
use dataplane::ids::SegmentId;
use model::Uplink;
use model::objects::{Model, Network};
use netdev::netlink::{self, Netlink};
use pipelines::tables::IsolatedHost;
use pipelines::tables::maps::Neighbor;

use crate::SwitchError;
use crate::part::Context;
use crate::plane::Port;

/// The workers search the list for each flooded frame of an isolated endpoint.
const MAX_ADDRESSES: usize = 256;

/// Publishes the addresses if they have changed. Call it about once a second.
pub(in crate::devices) fn update(context: &mut Context<'_>) -> Result<(), SwitchError> {
    let model = context.model();
    // With AF_XDP, no endpoint reaches the host anyway.
    let uplinks = model.uplinks.values().filter(|uplink| {
        uplink.has_device() && !context.ports.port(uplink.id).is_some_and(Port::uses_af_xdp)
    });
    let mut hosts = Vec::new();
    for (uplink, segment) in uplinks.filter_map(|it| Some((it, isolated_segment(model, it)?))) {
        match addresses_on(uplink, segment) {
            Ok(addresses) => hosts.extend(addresses),
            Err(error) => tracing::debug!(%error, "cannot list the addresses of a parent"),
        }
    }
    hosts.truncate(MAX_ADDRESSES);
    let tables = context.plane.tables();
    if hosts == *tables.isolated_hosts {
        return Ok(());
    }
    let mut tables = (*tables).clone();
    tables.isolated_hosts = Arc::new(hosts);
    Ok(context.plane.publish(tables)?)
}

/// A parent's untagged segment, if an isolated network has it and the host is no member.
fn isolated_segment(model: &Model, uplink: &Uplink) -> Option<SegmentId> {
    let segment = Some(uplink.trunk.segment(0)).filter(|segment| *segment != SegmentId::NONE)?;
    let networks = || model.networks.values().filter(|network| network.carries(segment));
    let is_isolated = |network: &Arc<Network>| {
        let is_macvlan =
            network.spec.parent.as_ref().is_some_and(|it| it.kind == ParentKind::Macvlan);
        network.spec.isolated && is_macvlan
    };
    (networks().any(is_isolated) && !networks().any(|it| it.spec.host_member)).then_some(segment)
}

/// The addresses of a parent and of the host's macvlan devices on it.
fn addresses_on(uplink: &Uplink, segment: SegmentId) -> Result<Vec<IsolatedHost>, netlink::Error> {
    let mut netlink = Netlink::open()?;
    let Some(parent) = netlink.link(&uplink.device)? else { return Ok(Vec::new()) };
    let mut macvlans = netlink.bridged_macvlans()?;
    macvlans.retain(|link| link.up && link.lower == Some(parent.index));
    let mut hosts = Vec::new();
    for link in macvlans.iter().chain([&parent]) {
        hosts.extend(netlink.addresses(link.index)?.into_iter().map(|(address, _)| IsolatedHost {
            neighbor: Neighbor { segment, address: address.into() },
            mac: link.mac,
            is_parent: link.index == parent.index,
        }));
    }
    Ok(hosts)
}
