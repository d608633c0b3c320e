//! The health of a service backend as the API reports it.

use config::service::BackendTarget;
use derive_more::Display;
use model::BackendStatus;
use model::objects::Service;
use protocols::health::CheckResult;
use serde::{Deserialize, Serialize};

use crate::Switch;

/// The health of a backend.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema, Display)]
#[display("{} ({last})", if *is_up { "up" } else { "down" })]
pub struct Health {
    /// Whether the backend is up, after the required number of consecutive check results.
    pub is_up: bool,
    /// The result of the last check: `answered`, or the failure.
    pub last: String,
}

impl Switch {
    /// The result of this host's check of a backend, or else the failure that the backend's own
    /// host reports. Hosts report failures only, so this is `None` for a healthy remote backend.
    pub fn health_of(
        &self,
        service: &Service,
        backend: &BackendTarget,
        status: BackendStatus,
    ) -> Option<Health> {
        self.check_result(&service.spec.name, backend).map(Health::from).or_else(|| {
            let host = self.inventory.objects().host(service.segment, backend);
            let host = host.filter(|_| status.is_failing)?;
            Some(Health { is_up: false, last: format!("reported by {host}") })
        })
    }
}

impl From<&CheckResult> for Health {
    fn from(result: &CheckResult) -> Self {
        let last_result =
            result.ailment.map_or("answered".to_owned(), |failure| failure.to_string());
        Self { is_up: result.is_up, last: last_result }
    }
}
