//! Applies an endpoint's egress and ingress bandwidth limits to its port's queues.

use std::sync::Arc;

use config::Limits;
use dataplane::engine::Placement;
use dataplane::ids::WorkerId;
use dataplane::port::limited::{self, Limited};
use dataplane::worker::{Handle, WorkerError};
use pipelines::switch::Switch;

use super::Plane;
use super::port::{Device, Owner, Port};

/// Those of a port's endpoint, if it has any.
pub(super) fn of(owner: &Owner) -> Option<Arc<limited::Limits>> {
    let wanted = wanted(owner).filter(|limits| limits.egress.is_some() || limits.ingress.is_some());
    wanted.map(|wanted| {
        let limits = Arc::default();
        set(&limits, wanted);
        limits
    })
}

fn wanted(owner: &Owner) -> Option<Limits> {
    match owner {
        Owner::Endpoint(endpoint) => Some(endpoint.spec.limits),
        Owner::Uplink(_) | Owner::Underlay(_) => None,
    }
}

/// What an endpoint sends is what its device gives.
fn set(limits: &limited::Limits, Limits { egress, ingress, .. }: Limits) {
    limits.received.set(egress.in_bytes());
    limits.transmitted.set(ingress.in_bytes());
}

impl Port {
    /// Has the port keep to the limits that its endpoint has by now. What waits in its queues stays there.
    pub(super) fn restrain(&mut self, plane: &Plane) -> Result<(), WorkerError> {
        if let (Some(limits), Some(wanted)) = (&self.limits, wanted(&self.owner)) {
            set(limits, wanted);
            return Ok(());
        }
        self.limits = of(&self.owner);
        let Some(limits) = self.limits.clone() else { return Ok(()) };
        if matches!(self.device, Device::Waiting { .. }) {
            return Ok(());
        }
        let extended =
            plane.workers().iter().zip(&self.counters).try_for_each(|(worker, counters)| {
                let (limits, timer, origin) =
                    (Arc::clone(&limits), self.timer(worker.id())?, plane.origin);
                let limit = move |queue| Box::new(Limited::new(queue, limits, timer, origin)) as _;
                worker.extend(self.id(), Arc::clone(counters), limit)
            });
        self.lose_on_error(plane, extended)
    }

    /// A worker's place with the limits of the port.
    pub(super) fn limit(
        &self,
        plane: &Plane,
        worker: &Handle<Switch>,
        place: Placement,
    ) -> Result<Placement, WorkerError> {
        match (place, &self.limits) {
            (Placement::Here(queue), Some(limits)) => match self.timer(worker.id()) {
                Ok(timer) => {
                    let limited = Limited::new(queue, Arc::clone(limits), timer, plane.origin);
                    Ok(Placement::Here(Box::new(limited)))
                }
                Err(error) => {
                    worker.close(queue);
                    Err(error)
                }
            },
            (place, _) => Ok(place),
        }
    }

    fn timer(&self, worker: WorkerId) -> Result<limited::Timer, WorkerError> {
        limited::Timer::new().map_err(|error| WorkerError::Watch(worker, self.id(), error))
    }
}
