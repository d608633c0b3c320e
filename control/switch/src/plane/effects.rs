//! Predicts what a plan does to the devices of the current ports.

use model::objects::Model;

use super::derive_spec::{parent_spec, spec_in, underlay_spec};
use super::port::{Port, PortOwner};
use super::port_spec::PortSpec;
use super::ports::Ports;

/// An interruption of a port's traffic.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PortEffect {
    /// The port ends, and the device that heddle has created is deleted.
    Deleted,
    /// The port ends. It has no device, or one that heddle has not created.
    Released,
    /// The device is deleted, and another one takes its place.
    Recreated,
    /// The port's queues are closed and opened again, and no device is deleted.
    Reopened,
}

/// The ports that a plan which results in `next` interrupts.
pub fn port_effects<'p>(
    instance: &'p str,
    ports: &'p Ports,
    next: &'p Model,
) -> impl Iterator<Item = (&'p PortOwner, PortEffect)> {
    ports.iter().filter_map(move |(&id, port)| {
        let successor = match port.owner() {
            PortOwner::Endpoint(old) => (next.endpoints.get(&old.spec.name))
                .and_then(|new| Some((new.id, spec_in(instance, next, new)?))),
            PortOwner::Uplink(old) => {
                next.uplinks.get(&old.device).map(|new| (new.id, parent_spec(new, next)))
            }
            PortOwner::Underlay(_) => (next.underlay.as_ref())
                .map(|new| (new.id, underlay_spec(new, next, &ports.xdp_ports))),
        };
        let owns_device = !matches!(port.spec, PortSpec::Host(_) | PortSpec::Memory);
        let effect = match successor {
            None if owns_device => PortEffect::Deleted,
            None => PortEffect::Released,
            Some((new_id, spec)) if new_id == id => {
                port.must_reopen(&port.spec, &spec).then_some(PortEffect::Reopened)?
            }
            Some(_) if owns_device && !keeps_device(instance, next, port) => PortEffect::Recreated,
            Some(_) => PortEffect::Reopened,
        };
        Some((port.owner(), effect))
    })
}

/// Whether the device of a removed port passes to the guest's or the host's next port.
pub(super) fn keeps_device(instance: &str, next: &Model, port: &Port) -> bool {
    let successor =
        next.endpoints.get(port.name()).filter(|new| new.spec.is_guest || new.spec.is_host());
    let next_key = successor.and_then(|new| spec_in(instance, next, new)?.queue_key());
    next_key.is_some() && port.spec.queue_key() == next_key
}
