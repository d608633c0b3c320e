//! The released form of a plan, and the methods that return one.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use config::service::BackendTarget;

use super::change::Change;
use crate::objects::{self, Model};
use crate::{
    Avoidance, Desired, DrainRecord, Inventory, Link, PlanError, PublishedRecord, Retired,
    VniRecord, ipam,
};

#[doc(hidden)]
#[deprecated = "use `objects::Plan`"]
#[derive(Debug, Clone, Default)]
pub struct Plan {
    pub next: Inventory,
    pub changes: Vec<Change>,
    pub records: Vec<ipam::Record>,
    pub vnis: Vec<VniRecord>,
    pub drains: Vec<DrainRecord>,
    pub published: Vec<PublishedRecord>,
    pub retired: Retired,
}

impl Plan {
    /// The plan with all keys of its objects, given the model that it was planned for.
    pub fn complete(self, before: &Model) -> objects::Plan {
        let Self { next, changes, records, vnis, drains, published, retired } = self;
        let changes = changes.iter().map(|change| change.complete(before, &next.model)).collect();
        objects::Plan { next, changes, records, vnis, drains, published, retired }
    }

    pub fn merge(&mut self, later: Self) {
        let before = self.next.model.clone();
        let mut merged = std::mem::take(self).complete(&before);
        merged.merge(later.complete(&before));
        *self = merged.into();
    }
}

impl From<objects::Plan> for Plan {
    fn from(plan: objects::Plan) -> Self {
        let objects::Plan { next, changes, records, vnis, drains, published, retired } = plan;
        let changes = changes.iter().map(Change::from).collect();
        Self { next, changes, records, vnis, drains, published, retired }
    }
}

#[doc(hidden)]
impl Inventory {
    #[deprecated = "use `plan_all`"]
    pub fn plan(&self, desired: &Desired, now: Duration) -> Result<Plan, Vec<PlanError>> {
        self.plan_all(desired, now).map(Plan::from)
    }

    #[deprecated = "use `plan_all_with_link`"]
    pub fn plan_with_link(
        &self,
        desired: &Desired,
        link: &Link,
        now: Duration,
    ) -> Result<Plan, Vec<PlanError>> {
        self.plan_all_with_link(desired, link, now).map(Plan::from)
    }

    #[deprecated = "use `plan_expired_drains`"]
    pub fn plan_drain_timeouts(&self, now: Duration) -> Option<Plan> {
        self.plan_expired_drains(now).map(Plan::from)
    }

    #[deprecated = "use `plan_health`"]
    pub fn plan_backend_health(
        &self,
        services: &BTreeSet<String>,
        is_failing: impl Fn(&str, &BackendTarget) -> Option<bool>,
    ) -> Option<Plan> {
        self.plan_health(services, is_failing).map(Plan::from)
    }

    #[deprecated = "use `plan_failed_backends`"]
    pub fn fail_backends(&self, names: &BTreeSet<String>) -> Option<Plan> {
        self.plan_failed_backends(names).map(Plan::from)
    }

    #[deprecated = "use `plan_avoidance`"]
    pub fn avoid_peers(&self, peers: BTreeMap<String, Avoidance>) -> Option<Plan> {
        self.plan_avoidance(peers).map(Plan::from)
    }

    #[deprecated = "use `invalidates_remotes`"]
    pub fn affects_remotes(&self, plan: &Plan) -> bool {
        self.invalidates_remotes(&plan.clone().complete(&self.model))
    }
}
