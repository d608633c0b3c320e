//! Port mirroring: tells the workers which endpoints' packets to copy, and to which port.

use std::sync::Arc;

use dataplane::engine;
use dataplane::pipeline::Egress;
use dataplane::worker::WorkerError;
use model::objects::{Endpoint, Model};

use super::port::{Port, PortOwner};
use super::{Plane, Ports};

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct MirrorTarget {
    egress: Egress,
    spec: config::Mirror,
}

impl Ports {
    /// Updates the mirror target of every port from the model.
    pub fn update_mirrors(&mut self, plane: &Plane, model: &Model) -> Result<(), WorkerError> {
        self.ports.values_mut().try_for_each(|port| {
            let target = match port.owner() {
                PortOwner::Endpoint(endpoint) => mirror_target(endpoint, model),
                PortOwner::Uplink(_) | PortOwner::Underlay(_) => None,
            };
            if port.mirror == target {
                return Ok(());
            }
            port.mirror = target;
            install_mirror(plane, port)
        })
    }
}

/// The port to which an endpoint's packets are mirrored. `None` if that port is itself mirrored,
/// since copies could loop.
fn mirror_target(endpoint: &Arc<Endpoint>, model: &Model) -> Option<MirrorTarget> {
    let spec = endpoint.spec.mirror.clone()?;
    let destination = model.endpoints.get(&spec.port)?;
    let egress = Egress { port: destination.id, segment: destination.segment };
    destination.spec.mirror.is_none().then_some(MirrorTarget { egress, spec })
}

pub(super) fn install_mirror(plane: &Plane, port: &Port) -> Result<(), WorkerError> {
    let id = port.id();
    plane.workers().iter().try_for_each(|worker| {
        let mirror = port.mirror.as_ref().map(|MirrorTarget { egress, spec }| {
            let filter = spec.filter;
            let snaplen = spec.snaplen;
            let snaplen = snaplen.and_then(|bytes| usize::try_from(bytes).ok());
            engine::Mirror {
                to: *egress,
                snaplen: snaplen.unwrap_or(usize::MAX),
                pick: Box::new(move |packet| filter.pick(packet.data())),
            }
        });
        worker.ask(move |worker| worker.engine().mirror(id, mirror))
    })
}
