//! Keeps the results of health checks through a restart.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use base::state_files::HEALTH;
use model::InheritedHealth;
use model::objects::Model;

#[derive(Debug, Default)]
pub(crate) struct StoredHealth {
    state_dir: Option<PathBuf>,
    /// The file's contents.
    passing: BTreeSet<(String, String)>,
    pub(crate) inherited: Option<Arc<InheritedHealth>>,
}

impl StoredHealth {
    /// `failing` is from the old process of a hot restart.
    pub(crate) fn load(state_dir: &Path, failing: Option<BTreeSet<(String, String)>>) -> Self {
        let passing: BTreeSet<_> = HEALTH.load(state_dir).unwrap_or_default();
        let inherited = failing
            .map_or_else(|| InheritedHealth::Passing(passing.clone()), InheritedHealth::Failing);
        Self {
            state_dir: Some(state_dir.to_owned()),
            passing,
            inherited: Some(Arc::new(inherited)),
        }
    }

    pub(crate) fn store(&mut self, model: &Model) {
        let mut passing = BTreeSet::new();
        for service in model.services.values().filter(|service| service.spec.health.is_some()) {
            let with_failing_port =
                BTreeSet::from_iter(service.failing_ports.iter().map(|(it, _)| it));
            for (backend, status) in service.spec.backends.iter().zip(&service.backend_statuses) {
                if !status.is_failing && !with_failing_port.contains(&backend.target) {
                    passing.insert((service.spec.name.clone(), backend.target.to_string()));
                }
            }
        }
        if let Some(directory) = self.state_dir.as_deref().filter(|_| passing != self.passing) {
            HEALTH.store_or_log(directory, &passing);
            self.passing = passing;
        }
    }
}
