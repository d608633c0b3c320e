//! Port mirroring: tells the workers which endpoints' packets to copy, and to which port.

use std::sync::Arc;

use dataplane::engine;
use dataplane::ids::SegmentId;
use dataplane::pipeline::Egress;
use dataplane::worker::WorkerError;
use model::{Endpoint, Model};

use super::port::{Owner, Port};
use super::{Plane, Ports, Switch};

/// Where a port's packets are mirrored to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct MirrorTarget {
    to: Egress,
    mirror: config::Mirror,
}

impl Ports {
    /// Has copies go to those ports that there are by now.
    ///
    /// # Errors
    ///
    /// [`WorkerError`] when a worker is gone.
    pub fn aim(&mut self, plane: &Plane, model: &Model) -> Result<(), WorkerError> {
        self.ports.values_mut().try_for_each(|port| {
            let aim = match &port.owner {
                Owner::Endpoint(endpoint) => aim(endpoint, model),
                Owner::Uplink(_) | Owner::Underlay(_) => None,
            };
            if port.aim == aim {
                return Ok(());
            }
            port.aim = aim;
            port.reflect(plane)
        })
    }
}

/// A port that is copied itself takes no copies: they could go round for ever.
fn aim(endpoint: &Arc<Endpoint>, model: &Model) -> Option<MirrorTarget> {
    let mirror = endpoint.spec.mirror.clone()?;
    let probe = model.endpoints.get(&mirror.port)?;
    let takes = probe.spec.mirror.is_none() && probe.segment != SegmentId::NONE;
    takes.then(|| MirrorTarget { to: Egress { port: probe.id, segment: probe.segment }, mirror })
}

impl Port {
    /// Has the port's queues make the copies that are wanted.
    pub(super) fn reflect(&self, plane: &Plane) -> Result<(), WorkerError> {
        let port = self.id();
        plane.workers().iter().try_for_each(|worker| {
            let mirror = self.aim.as_ref().map(MirrorTarget::mirror);
            worker.ask(move |worker: &mut dataplane::worker::Worker<Switch>| {
                worker.engine().mirror(port, mirror);
            })
        })
    }
}

impl MirrorTarget {
    fn mirror(&self) -> engine::Mirror {
        let (filter, snaplen) = (self.mirror.filter, self.mirror.snaplen);
        engine::Mirror {
            to: self.to,
            snaplen: snaplen.and_then(|bytes| usize::try_from(bytes).ok()).unwrap_or(usize::MAX),
            pick: Box::new(move |packet| filter.pick(packet.data())),
        }
    }
}
