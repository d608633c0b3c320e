//! Chooses and attaches the offload program of one port.

use std::os::fd::AsFd;
use std::sync::Arc;

use config::{OUTSIDE, Outside};
use dataplane::counters::PortCounters;
use dataplane::flows::{DeviceId, Hook};
use dataplane::ids::PortId;
use dataplane::port::tap::device as tap_device;
use netdev::netlink::Netlink;
use pipelines::offload;
use pipelines::tables::{Role, Tables};

use super::{AttachError, DEVICE_GONE, OffloadContext, attach_to_veth, parent, vxlan};
use crate::plane::host_device::HostDevice;
use crate::plane::io_backend::{BackendReason, IoBackend};
use crate::plane::port::{Device, Port, PortOwner};
use crate::plane::port_spec::PortSpec;

#[derive(Debug, Default)]
pub(in crate::plane) struct PortOffload {
    /// The port's [open count](Port::open_generation) when the tc program was attached, and the
    /// device that has the program. The device is `None` if attaching failed, or if an underlay has
    /// no VXLAN device.
    attachment: Option<(u32, Option<DeviceId>)>,
    /// Why attaching failed.
    pub(super) error: Option<String>,
    /// Whether a program has been attached, and another program may have removed it since.
    was_removed: bool,
    /// Counts offloaded packets. It is also in [`Port::counters`].
    counters: Option<Arc<PortCounters>>,
}

impl PortOffload {
    /// Makes the next update attach the program again.
    pub(in crate::plane) fn reset(&mut self) {
        self.attachment = None;
        self.error = None;
    }

    /// Like [`Self::reset`], after the device has lost a tc filter.
    pub(in crate::plane) fn note_removal(&mut self) {
        self.was_removed |= self.is_attached();
        self.reset();
    }

    /// Why a program that was removed cannot be attached again.
    pub(in crate::plane) fn repair_error(&self) -> Option<&str> {
        self.error.as_deref().filter(|_| self.was_removed)
    }

    pub(in crate::plane) fn is_attached(&self) -> bool {
        matches!(self.attachment, Some((_, Some(_))))
    }
}

pub(super) fn tc_hook(port: &Port) -> Option<Hook> {
    let has_packet_sockets = matches!(port.backend(), Some(IoBackend::Packet(_)));
    let is_host_link =
        || port.name() == OUTSIDE || Outside::is_host_port(port.name()) || is_of_kind_host(port);
    match &port.spec {
        PortSpec::Veth(_) | PortSpec::Engine(_) if has_packet_sockets => Some(Hook::Veth),
        PortSpec::Host(HostDevice::Parent { .. }) if has_packet_sockets => Some(Hook::Parent),
        PortSpec::Host(HostDevice::Existing { netns: None, .. }) | PortSpec::Guest(_)
            if has_packet_sockets =>
        {
            Some(Hook::Device)
        }
        _ if port.has_kernel_vxlan() => Some(Hook::Tunnel),
        _ if matches!(port.device, Device::Tap { .. }) && is_host_link() => Some(Hook::HostLink),
        _ => None,
    }
}

/// Whether a program would only slow a port down: it is the one end of an encrypted link on this
/// host, or is alone in its network.
pub(super) fn has_no_flows(port: &Port, tables: &Tables) -> bool {
    let is_link_end = is_of_kind_host(port) || port.spec.host_device().is_some();
    let Role::Endpoint(segment) = tables.port(port.id()).role else { return false };
    let is_other_end = |id: &PortId| *id != port.id() && !tables.port(*id).role.encrypts(segment);
    is_link_end
        && tables.lan(segment).is_none()
        && tables.segment(segment).is_none_or(|row| !row.members.iter().any(is_other_end))
}

fn is_of_kind_host(port: &Port) -> bool {
    matches!(port.owner(), PortOwner::Endpoint(endpoint) if endpoint.spec.is_host())
}

/// Whether the port is an underlay that can use a kernel VXLAN device: it uses UDP sockets, or
/// `auto` chose AF_XDP for tunnels only.
pub(super) fn can_have_vxlan_device(port: &Port) -> bool {
    port.spec.tunnels().zip(port.backend()).is_some_and(|(tunnels, backend)| {
        backend.has_kernel_vxlan()
            || *backend.reason() == BackendReason::Hardware && !tunnels.direct_return
    })
}

/// Attaches the tc program, unless that was done since the port was last opened. Returns the device
/// if the program is attached.
pub(super) fn attach(
    context: &OffloadContext<'_>,
    port: &mut Port,
    hook: Hook,
) -> Option<offload::Device> {
    let open_count = port.open_generation()?;
    if port.offload.attachment.is_none_or(|(count, _)| count != open_count) {
        let result = attach_program(context, port, hook).inspect_err(|error| {
            tracing::warn!(port = port.name(), %error, "workers forward all its flows");
        });
        port.offload.error = result.as_ref().err().map(ToString::to_string);
        port.offload.attachment = Some((open_count, result.ok().flatten()));
    }
    let id = port.id();
    let device = port.offload.attachment?.1?;
    let counters =
        port.offload.counters.get_or_insert_with(|| port.counters.push_mut(Arc::default()).clone());
    let counters = Arc::clone(counters);
    let generation = context.tables.port(id).generation;
    let is_open = !needs_workers(port);
    Some(offload::Device { port: id, generation, id: device, is_open, counters })
}

/// Whether the port's flows must not be offloaded: it is rate-limited or mirrored, or its device has
/// too small an MTU. The tables have the MTU of a LAN port's device.
fn needs_workers(port: &Port) -> bool {
    port.mirror.is_some()
        || match port.owner() {
            PortOwner::Endpoint(endpoint) => {
                endpoint.spec.limits.egress.is_some()
                    || endpoint.spec.limits.ingress.is_some()
                    || port.mtu_mismatch.is_some() && !endpoint.spec.lan
            }
            PortOwner::Uplink(_) => port.mtu_mismatch.is_some(),
            PortOwner::Underlay(_) => false,
        }
}

fn attach_program(
    context: &OffloadContext<'_>,
    port: &Port,
    hook: Hook,
) -> Result<Option<DeviceId>, AttachError> {
    let OffloadContext { resources, programs, .. } = *context;
    if let Some(tunnels) = port.spec.tunnels() {
        let device = vxlan::attach(resources, programs, tunnels.local_socket())?;
        if device.is_some()
            && context.has_big_tcp
            && let Err(error) = vxlan::enable_big_tcp(resources, tunnels.port)
        {
            tracing::info!(%error, "the kernel segments BIG TCP packets for peers in software");
        }
        return Ok(device);
    }
    match &port.device {
        Device::Socket { link, .. } if port.spec.is_guest() => {
            programs.attach_first(&mut Netlink::open()?, link.index, hook, 1)?;
            Ok(DeviceId::parent(link.index))
        }
        Device::Socket { link, .. } if hook != Hook::Veth => {
            parent::attach(context, port.id(), link, hook)
        }
        Device::Socket { link, .. } => {
            attach_to_veth(resources, programs, link)?;
            Ok(Some(DeviceId::private(link.index)))
        }
        Device::Tap { carrier, .. } => {
            let name = tap_device::name(carrier.as_fd()).ok_or(DEVICE_GONE)?;
            let mut netlink = Netlink::open()?;
            let index = netlink.link(&name)?.ok_or(DEVICE_GONE)?.index;
            programs.attach(&mut netlink, index, hook)?;
            Ok(Some(DeviceId::on_host(index)))
        }
        Device::Memory(_) | Device::Waiting { .. } => Err(DEVICE_GONE.into()),
    }
}
