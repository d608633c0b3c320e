//! Predicts the I/O backends of the host's own devices, without changing them.

use model::objects::{Endpoint, Model};
use netdev::netlink::Netlink;

use super::derive_spec::{parent_spec, spec_in, underlay_spec};
use super::host_device::HostDevice;
use super::io_backend;
use super::port_spec::PortSpec;

/// The predicted I/O backend of a host device.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Prediction {
    /// The device's name.
    pub device: String,
    /// The kind of its port, as in `show ports`: `underlay`, `uplink` or `device`.
    pub kind: &'static str,
    /// The I/O backend and the reason for it, or why the port would wait.
    pub io: Result<String, String>,
    /// The problem, if the device's MTU is too small for its networks.
    pub mtu_mismatch: Option<String>,
}

/// Whether an endpoint is a port of kind `device` in the calling thread's namespace that would get
/// packet sockets.
pub(super) fn has_packet_sockets(model: &Model, endpoint: &Endpoint) -> bool {
    let Some(PortSpec::Host(device @ HostDevice::Existing { netns: None, .. })) =
        spec_in("", model, endpoint)
    else {
        return false;
    };
    let link = Netlink::open().and_then(|mut netlink| netlink.link(device.name()));
    link.ok()
        .flatten()
        .is_some_and(|link| io_backend::uses_sockets(&link, &device.matched_frames()))
}

/// Predicts the I/O backends of the underlay, the parent devices and the ports of kind `device` in
/// the calling thread's namespace.
pub fn predict(model: &Model) -> Vec<Prediction> {
    // The underlay's backend can depend on the published ports.
    let listeners = model.services.values().flat_map(|service| &service.ports);
    let ports = listeners.filter_map(|port| Some((port.protocol, port.published?.port?))).collect();
    let underlay =
        model.underlay.iter().map(|underlay| ("underlay", underlay_spec(underlay, model, &ports)));
    let parents = model.uplinks.values().filter(|uplink| uplink.has_device());
    let parents = parents.map(|uplink| ("uplink", parent_spec(uplink, model)));
    let devices = model.endpoints.values().filter_map(|endpoint| {
        let spec = spec_in("", model, endpoint)?;
        matches!(spec, PortSpec::Host(HostDevice::Existing { netns: None, .. }))
            .then_some(("device", spec))
    });
    let links = Netlink::open().and_then(|mut netlink| netlink.links());
    let predict = |(kind, spec): (_, PortSpec)| {
        let host_device = spec.host_device()?;
        let frame_match = spec.frame_match()?;
        let device = host_device.name();
        let link = links.iter().flatten().find(|link| link.name == device);
        let backend = match (&links, link) {
            (Ok(links), Some(link)) => io_backend::predict(link, links, &frame_match),
            (Ok(_), None) => Err("the device does not exist".to_owned()),
            (Err(error), _) => Err(error.to_string()),
        };
        let mtu_mismatch =
            link.and_then(|link| Some(host_device.mtu_mismatch(link.mtu)?.to_string()));
        Some(Prediction { device: device.to_owned(), kind, io: backend, mtu_mismatch })
    };
    underlay.chain(parents).chain(devices).filter_map(predict).collect()
}
