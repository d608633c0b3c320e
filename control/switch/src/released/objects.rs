//! The items that take or hold the released objects of the model.
#![allow(missing_docs)]

use std::sync::Arc;

use config::service::BackendTarget;
use dataplane::drops::Reason;
use dataplane::ids::PortId;
use dataplane::worker::WorkerError;
use model::device_location::DeviceLocation;
use model::objects::Model;
use model::{BackendStatus, Change, Desired, Endpoint, Network, Plan, Service, Underlay, Uplink};
use pipelines::tables::Tables;
use protocols::host_stack::Counters;

use crate::adjacency::PeerPaths;
use crate::plane::{Plane, PortOwner, container_device, locate_device};
use crate::{Health, Switch, SwitchError, compile};

#[doc(hidden)]
#[deprecated = "use `PortOwner`"]
#[derive(Debug, Clone)]
pub enum Owner {
    Endpoint(Arc<Endpoint>),
    Uplink(Arc<Uplink>),
    Underlay(Arc<Underlay>),
}

impl Owner {
    pub fn id(&self) -> PortId {
        match self {
            Self::Endpoint(endpoint) => endpoint.id,
            Self::Uplink(uplink) => uplink.id,
            Self::Underlay(underlay) => underlay.id,
        }
    }

    pub fn name(&self) -> &str {
        match self {
            Self::Endpoint(endpoint) => &endpoint.spec.name,
            Self::Uplink(uplink) => &uplink.name,
            Self::Underlay(underlay) => underlay.spec.named_device().unwrap_or("underlay"),
        }
    }
}

impl From<&PortOwner> for Owner {
    fn from(owner: &PortOwner) -> Self {
        match owner {
            PortOwner::Endpoint(endpoint) => Self::Endpoint(Arc::new(endpoint.as_ref().into())),
            PortOwner::Uplink(uplink) => Self::Uplink(Arc::clone(uplink)),
            PortOwner::Underlay(underlay) => Self::Underlay(Arc::clone(underlay)),
        }
    }
}

#[doc(hidden)]
#[deprecated = "use `apply_changes`"]
pub fn apply(tables: &Tables, changes: &[Change], model: &Model, paths: &PeerPaths) -> Tables {
    let changes = Vec::from_iter(changes.iter().map(|change| change.complete(model, model)));
    compile::apply_changes(tables, &changes, model, paths)
}

#[doc(hidden)]
#[deprecated = "use `locate_device`"]
pub fn site(instance: &str, endpoint: &Endpoint) -> Option<DeviceLocation> {
    container_device(instance, &endpoint.into())
}

#[doc(hidden)]
#[deprecated = "use `locate_device`"]
pub fn device_location(
    instance: &str,
    model: &Model,
    endpoint: &Endpoint,
) -> Option<DeviceLocation> {
    locate_device(instance, model, &endpoint.complete(model))
}

#[doc(hidden)]
impl Switch {
    #[deprecated = "use `plan_all`"]
    pub fn plan(&self, desired: &Desired) -> Result<Plan, SwitchError> {
        self.plan_all(desired).map(Plan::from)
    }

    #[deprecated = "use `execute_plan`"]
    pub fn apply_plan(&mut self, plan: Plan) -> Result<(), SwitchError> {
        self.execute_plan(plan.complete(self.inventory.objects()))
    }

    #[deprecated = "use `health_of`"]
    pub fn backend_health(
        &self,
        service: &Service,
        backend: &BackendTarget,
        status: BackendStatus,
    ) -> Option<Health> {
        self.health_of(&service.complete(self.inventory.objects()), backend, status)
    }
}

#[doc(hidden)]
impl Plane {
    #[deprecated = "use `attach_gateway`"]
    pub fn attach_host_stack(&mut self, network: &Network) -> Result<(), WorkerError> {
        self.attach_gateway(&network.into())
    }

    #[deprecated = "use `update_gateway`"]
    pub fn update_host_stack(&mut self, network: &Network) {
        self.update_gateway(&network.into());
    }

    #[deprecated = "use `detach_gateway`"]
    pub fn detach_host_stack(&mut self, network: &Network) -> Result<(), WorkerError> {
        self.detach_gateway(&network.into())
    }

    #[deprecated = "use `host_stack_counters`"]
    pub fn host_counters(&self, network: &Network) -> Option<&Arc<Counters>> {
        self.host_stack_counters(&network.into())
    }

    #[deprecated = "use `drops_at_gateway`"]
    pub fn gateway_drops(&self, network: &Network, reason: Reason) -> u64 {
        self.drops_at_gateway(&network.into(), reason)
    }
}
