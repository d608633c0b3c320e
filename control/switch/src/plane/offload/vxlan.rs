//! The kernel VXLAN device through which offloaded flows reach peers. It is in heddle's namespace,
//! its UDP socket is in the host's, and it stays if heddle dies.
//!
//! The kernel applies GRO to VXLAN packets only on a UDP port that such a device owns. So the
//! device replaces the underlay's sockets on that port, and its tc program passes packets without
//! an offloaded flow to a TAP.

use std::net::SocketAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;

use dataplane::counters::PortCounters;
use dataplane::drops;
use dataplane::flows::{DeviceId, Hook, Programs};
use dataplane::port::tap::device as tap;
use model::objects::{Model, Network};
use netdev::netlink::{Link, Netlink};
use netdev::netns::Netns;

use super::{AttachError, DEVICE_GONE};
use crate::plane::derive_spec::can_offload;
use crate::plane::{PortResources, predict};

const MISS_TAP_NAME: &str = "vxlan-misses";
/// The length of the slow-path TAP's queues, in packets. It roughly matches what an underlay's UDP
/// socket can buffer.
const QUEUE_LENGTH: u32 = 8192;

/// Whether the VXLAN device is needed, because an endpoint's flows to peers could be offloaded, or
/// because the host only relays published ports.
/// False with direct server return, where the device would cause packet loss whenever the underlay
/// switches to or from AF_XDP.
pub(super) fn needs_device(model: &Model) -> bool {
    let is_cleartext = |network: &Network| network.vni.is_some() && !network.spec.is_encrypted();
    let endpoints = || {
        model.members().filter(|endpoint| {
            model.networks.get(&endpoint.spec.network).is_some_and(|network| is_cleartext(network))
        })
    };
    let has_sockets = |endpoint| predict::has_packet_sockets(model, endpoint);
    let only_relays = || {
        endpoints().next().is_none()
            && model.networks.values().any(|network| network.publishes && is_cleartext(network))
    };
    model.underlay.as_ref().is_some_and(|underlay| !underlay.spec.direct_return)
        && (endpoints().any(|endpoint| can_offload(model, endpoint) || has_sockets(endpoint))
            || only_relays())
}

/// Whether the heddle instance with this `host.netns` has a VXLAN device on a UDP port, whether or
/// not it is running.
pub fn has_vxlan_device(netns: &str, port: u16) -> bool {
    let find_link = || {
        Netns::open(netns).ok()?.within(|| Netlink::open()?.link(&device_name(port))).ok()?.ok()?
    };
    find_link().is_some()
}

/// Whether the VXLAN device or its slow-path TAP is missing or down.
pub(in crate::plane) fn is_broken(resources: &PortResources, port: u16) -> bool {
    let Ok(mut netlink) = resources.netlink() else { return true };
    let links = [&*device_name(port), MISS_TAP_NAME].map(|name| netlink.link(name));
    links.into_iter().flatten().any(|link| link.is_none_or(|link| !link.up))
}

/// Creates or adopts the VXLAN device, and returns the queues of its slow-path TAP. If it returns
/// `None`, sockets can bind the UDP port.
pub(in crate::plane) fn open(
    resources: &PortResources,
    local: SocketAddr,
    queues: usize,
) -> Option<Vec<OwnedFd>> {
    let programs = resources.offload().for_tunnels();
    let result = programs.map(|programs| try_open(resources, programs, local, queues));
    let error = result.as_ref().and_then(|result| result.as_ref().err());
    resources.offload().vxlan_error.replace(error.map(ToString::to_string));
    let warn = |error: &AttachError| tracing::warn!(%error, "workers forward all flows of peers");
    let queues = result.and_then(|result| result.inspect_err(warn).ok());
    if queues.is_none() {
        remove(resources);
    }
    queues
}

/// Attaches this process's tc program to the kernel VXLAN device, if that device exists.
pub(super) fn attach(
    resources: &PortResources,
    programs: &Programs,
    local: SocketAddr,
) -> Result<Option<DeviceId>, AttachError> {
    let mut netlink = resources.netns()?.within(Netlink::open)??;
    let links = netlink.link(&device_name(local.port()))?.zip(netlink.link(MISS_TAP_NAME)?);
    let Some((device, miss_tap)) = links else { return Ok(None) };
    programs.table().set_underlay(local, miss_tap.index);
    programs.attach(&mut netlink, device.index, Hook::Tunnel)?;
    Ok(Some(DeviceId::private(device.index)))
}

/// Lets BIG TCP packets pass the VXLAN device whole. A kernel without BIG TCP for tunnels refuses
/// that. The card needs no check: if its limit is lower, the kernel segments the packets there
/// instead, which costs no more (`gso_features_check` in Linux's `net/core/dev.c`).
pub(super) fn enable_big_tcp(resources: &PortResources, port: u16) -> Result<(), AttachError> {
    let mut netlink = resources.netlink()?;
    let device = netlink.link(&device_name(port))?.ok_or(DEVICE_GONE)?;
    Ok(netlink.enable_big_tcp(device.index)?)
}

/// Counts the packets that match no offloaded flow and are dropped because the slow-path TAP's
/// queues are full. Only the kernel sees these drops.
pub(super) struct SlowPathDrops {
    netlink: Netlink,
    last_total: u64,
    counters: Arc<PortCounters>,
}

impl SlowPathDrops {
    /// Starts counting, into the underlay's `counters`.
    pub(super) fn open(
        resources: &PortResources,
        counters: Arc<PortCounters>,
    ) -> Result<Self, AttachError> {
        let mut netlink = resources.netns()?.within(Netlink::open)??;
        Ok(Self { last_total: netlink.transmit_drops(MISS_TAP_NAME)?, netlink, counters })
    }

    pub(super) fn poll(&mut self) {
        if let Ok(total) = self.netlink.transmit_drops(MISS_TAP_NAME) {
            let new_drops = total.saturating_sub(std::mem::replace(&mut self.last_total, total));
            self.counters.count_rx_drops(drops::QUEUE_FULL, new_drops);
        }
    }
}

pub(in crate::plane) fn remove(resources: &PortResources) {
    if let Ok(netns) = Netns::open(resources.offload().netns_name())
        && let Err(error) = retain_vxlan_links(&netns, |_| false)
    {
        tracing::warn!(%error, "cannot remove the VXLAN device");
    }
}

fn try_open(
    resources: &PortResources,
    programs: &Programs,
    local: SocketAddr,
    queues: usize,
) -> Result<Vec<OwnedFd>, AttachError> {
    if !programs.supports_tunnels()? {
        return Err("a tc program needs Linux 6.0 to check a tunnel's local address".into());
    }
    let netns = resources.netns()?;
    let name = device_name(local.port());
    retain_vxlan_links(netns, |link| link.name == name)?;
    let mut netlink = netns.run(Netlink::open)??;
    if netlink.link(&name)?.is_none() {
        Netlink::open()?.add_external_vxlan(&name, local.port(), netns)?;
    }
    let queues = netns.run(|| tap::open_unsteered(MISS_TAP_NAME, queues))??;
    let first_queue = queues.first().ok_or(DEVICE_GONE)?;
    tap::set_carrier(first_queue.as_fd(), true).map_err(|_| DEVICE_GONE)?;
    let miss_tap = netlink.link(MISS_TAP_NAME)?.ok_or(DEVICE_GONE)?.index;
    netlink.remove_queue(miss_tap)?;
    netlink.set_queue_length(miss_tap, QUEUE_LENGTH)?;
    netlink.set_up(miss_tap)?;
    attach(resources, programs, local)?;
    let device = netlink.link(&name)?.ok_or(DEVICE_GONE)?.index;
    netlink.set_up(device)?;
    Ok(queues)
}

fn retain_vxlan_links(netns: &Netns, keep: impl Fn(&Link) -> bool) -> Result<(), AttachError> {
    let is_stale = |link: &Link| link.kind.as_deref() == Some("vxlan") && !keep(link);
    Ok(netns.run(Netlink::open)??.delete_all(is_stale)?)
}

fn device_name(port: u16) -> String {
    format!("vxlan-{port}")
}
