//! Incremental planning of a [`Step`], whose endpoints lack some keys until the plan is completed.

use std::sync::Arc;
use std::time::Duration;

use config::{Access, PortConfig, Selectors, Step, Update};

use crate::{Change, Inventory, Plan, PlanError, objects};

#[doc(hidden)]
impl Inventory {
    #[deprecated = "use `plan_update`"]
    pub fn plan_incremental(
        &self,
        step: &Step,
        now: Duration,
    ) -> Result<Option<Plan>, Vec<PlanError>> {
        let mut update = Update::from(step);
        if let Update::Endpoint { old, new } = &mut update {
            for port in old.iter_mut().chain(new).map(Arc::make_mut) {
                let Some(current) = self.model.endpoints.get(&port.name) else { continue };
                port.selectors = current.spec.selectors.clone();
                port.lan = current.spec.lan;
                port.is_guest = current.spec.is_guest;
            }
        }
        Ok(self.plan_update(&update, now)?.map(Plan::from))
    }
}

#[doc(hidden)]
impl Plan {
    #[deprecated = "use `Inventory::plan_update` and `with_identity`"]
    pub fn with_body(self, step: &Step, body: &serde_json::Value) -> Option<Self> {
        match step {
            Step::Endpoint { new: Some(_), .. } if body["lan"] == true => None,
            Step::Endpoint { new: Some(port), .. } => {
                let current = PortConfig::clone(&self.next.model.endpoints.get(&port.name)?.spec);
                let mut config = Access::from_json(body).with_rest(current);
                config.selectors = Selectors::from_json(body);
                self.with_port_config(config)
            }
            Step::Remote { new: Some(remote), .. } => {
                let before = self.next.model.clone();
                self.complete(&before).with_identity(remote, body).map(Self::from)
            }
            _ => Some(self),
        }
    }

    #[deprecated = "use `Inventory::plan_update`"]
    pub fn with_selectors(self, endpoint: &str, selectors: Selectors) -> Option<Self> {
        if self.next.model.selectors_of(endpoint) == selectors.as_slice() {
            return Some(self);
        }
        let mut config = PortConfig::clone(&self.next.model.endpoints.get(endpoint)?.spec);
        config.selectors = selectors;
        self.with_port_config(config)
    }

    /// Replaces keys of a planned endpoint that are not in its `spec`. Returns `None` if a full
    /// plan is needed, because a service lists one of its selectors.
    fn with_port_config(mut self, config: PortConfig) -> Option<Self> {
        let model = &mut self.next.model;
        if *model.endpoints.get(&config.name)?.spec == config {
            return Some(self);
        }
        if model.has_alias_backend(&config.network, config.selectors.as_slice()) {
            return None;
        }
        let old = model.remove_endpoint(&config.name)?;
        let new = Arc::new(objects::Endpoint { spec: Arc::new(config), ..(*old).clone() });
        model.insert_endpoint(Arc::clone(&new));
        self.next.released.clear();
        if self.changes.is_empty() {
            let new = super::project(&new);
            self.changes.push(Change::EndpointChanged { old: Arc::clone(&new), new });
        }
        Some(self)
    }
}
