//! Applies an endpoint's egress and ingress bandwidth limits to its port's queues.

use std::sync::Arc;

use config::Limits;
use dataplane::ids::{PortId, WorkerId};
use dataplane::port::limited::{self, Limited};
use dataplane::worker::WorkerError;

use super::PortOwner;
use crate::plane::Plane;

type BoxedQueue = Box<dyn dataplane::port::Port>;

/// The token buckets that a port's queues share; `None` until the endpoint first gets a rate limit.
#[derive(Default)]
pub(super) struct RateLimits(Option<Arc<limited::Limits>>);

impl RateLimits {
    /// Applies the endpoint's current rate limits. Returns true if it had none before, in which
    /// case open queues need a [limiter](Self::limiter).
    pub(super) fn update(&mut self, owner: &PortOwner) -> bool {
        let PortOwner::Endpoint(endpoint) = owner else { return false };
        let Limits { egress, ingress, .. } = endpoint.spec.limits;
        let is_first_limit = self.0.is_none() && (egress.is_some() || ingress.is_some());
        if is_first_limit {
            self.0 = Some(Arc::default());
        }
        if let Some(limits) = &self.0 {
            // Directions are reversed here: the endpoint's egress limit applies to what heddle
            // receives from its device.
            limits.received.set(egress.in_bytes());
            limits.transmitted.set(ingress.in_bytes());
        }
        is_first_limit
    }

    /// Whether the port's queues are wrapped in a [limiter](Self::limiter).
    pub(super) fn has_limiter(&self) -> bool {
        self.0.is_some()
    }

    /// Returns a function that wraps one worker's queue in a rate limiter, if the port has limits.
    pub(super) fn limiter(
        &self,
        plane: &Plane,
        worker: WorkerId,
        port: PortId,
    ) -> Result<Option<impl FnOnce(BoxedQueue) -> BoxedQueue + use<>>, WorkerError> {
        let Some(limits) = self.0.clone() else { return Ok(None) };
        let timer =
            limited::Timer::new().map_err(|error| WorkerError::Watch(worker, port, error))?;
        let origin = plane.workers.origin;
        Ok(Some(move |queue| Box::new(Limited::new(queue, limits, timer, origin)) as BoxedQueue))
    }
}
