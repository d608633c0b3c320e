//! Chooses and attaches the offload program of one port.

use std::os::fd::AsFd;
use std::sync::Arc;

use config::{OUTSIDE, Outside};
use dataplane::counters::PortCounters;
use dataplane::flows::{DeviceId, Hook};
use dataplane::port::tap::device as tap_device;
use netdev::netlink::Netlink;
use pipelines::offload;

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
    /// Counts offloaded packets. It is also in [`Port::counters`].
    counters: Option<Arc<PortCounters>>,
}

impl PortOffload {
    /// Makes the next update attach the program again.
    pub(in crate::plane) fn reset(&mut self) {
        self.attachment = None;
        self.error = None;
    }

    pub(in crate::plane) fn is_attached(&self) -> bool {
        matches!(self.attachment, Some((_, Some(_))))
    }
}

pub(super) fn tc_hook(port: &Port) -> Option<Hook> {
    let has_packet_sockets = matches!(port.backend(), Some(IoBackend::Packet(_)));
    let is_host_link = || port.name() == OUTSIDE || Outside::is_host_port(port.name());
    match &port.spec {
        PortSpec::Veth(_) | PortSpec::Engine(_) if has_packet_sockets => Some(Hook::Veth),
        PortSpec::Host(HostDevice::Parent { .. }) | PortSpec::Guest(_) if has_packet_sockets => {
            Some(Hook::Parent)
        }
        _ if port.has_kernel_vxlan() => Some(Hook::Tunnel),
        _ if matches!(port.device, Device::Tap { .. }) && is_host_link() => Some(Hook::HostLink),
        _ => None,
    }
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

/// Whether the port's flows must not be offloaded: it is rate-limited or mirrored, or it is a
/// parent whose MTU is too small.
fn needs_workers(port: &Port) -> bool {
    port.mirror.is_some()
        || match port.owner() {
            PortOwner::Endpoint(endpoint) => {
                endpoint.spec.limits.egress.is_some() || endpoint.spec.limits.ingress.is_some()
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
            programs.attach_guest(&mut Netlink::open()?, link.index)?;
            Ok(DeviceId::parent(link.index))
        }
        Device::Socket { link, .. } if hook == Hook::Parent => {
            parent::attach_parent(context, port.id(), link)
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
