//! The released methods of [`Ports`] that take the released objects of the model.
#![allow(deprecated)]

use std::sync::Arc;

use dataplane::worker::WorkerError;
use model::{Endpoint, Network};

use super::derive_spec::endpoint_spec;
use super::{Plane, PortOwner, Ports};

#[doc(hidden)]
impl Ports {
    #[deprecated = "use `Switch::execute_plan`"]
    pub fn attach(
        &mut self,
        plane: &Plane,
        instance: &str,
        endpoint: &Arc<Endpoint>,
        network: &Network,
    ) -> Result<(), WorkerError> {
        let endpoint = Arc::new(endpoint.as_ref().into());
        let spec = endpoint_spec(instance, &endpoint, &network.into());
        self.add(plane, PortOwner::Endpoint(endpoint), spec)
    }

    #[deprecated = "use `Switch::execute_plan`"]
    pub fn change(
        &mut self,
        plane: &Plane,
        instance: &str,
        endpoint: &Arc<Endpoint>,
        network: &Network,
    ) -> Result<(), WorkerError> {
        let endpoint = Arc::new(endpoint.as_ref().into());
        let spec = endpoint_spec(instance, &endpoint, &network.into());
        self.update(plane, PortOwner::Endpoint(endpoint), spec)
    }
}
