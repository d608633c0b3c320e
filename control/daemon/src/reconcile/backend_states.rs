//! The states that `heddle service drain` and `activate` give to backends of the file's services.
//! Such a state lasts until the file gives the backend another, or no longer lists it.

use base::state_files::BACKEND_STATES;
use config::Configuration;
use config::service::{BackendTarget, State};
use model::Desired;
use serde::{Deserialize, Serialize};

use super::{ClusterHooks, LocalState};
use crate::Error;
use crate::backends::state_named;

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct BackendStates(Vec<Override>);

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct Override {
    service: String,
    backend: String,
    state: String,
    /// The state in the file that it replaces.
    file_state: String,
}

impl BackendStates {
    pub(super) fn apply(&self, file: &Configuration, desired: &mut Desired) {
        for entry in self.0.iter().filter(|entry| entry.applies_to(file)) {
            if let Some(state) = state_named(&entry.state) {
                desired.set_backend_state(
                    &entry.service,
                    &BackendTarget::named(&entry.backend),
                    state,
                );
            }
        }
    }
}

impl Override {
    fn applies_to(&self, file: &Configuration) -> bool {
        state_in(file, &self.service, &BackendTarget::named(&self.backend))
            .is_some_and(|state| state.name() == self.file_state)
    }
}

fn state_in(file: &Configuration, service: &str, backend: &BackendTarget) -> Option<State> {
    let service = file.services.iter().find(|it| it.name == service)?;
    Some(service.backends.iter().find(|it| it.target == *backend)?.state)
}

impl LocalState {
    /// Stores and applies new states for backends of the file's service.
    pub(crate) fn set_backend_states(
        &mut self,
        cluster: &mut impl ClusterHooks,
        service: &str,
        changes: Vec<(BackendTarget, State)>,
    ) -> Result<(), Error> {
        let mut states = self.backend_states.clone();
        for (target, state) in changes {
            let (service, backend) = (service.to_owned(), target.to_string());
            let Some(file_state) = state_in(&self.file, &service, &target) else {
                return Err(Error::NoBackend { service, backend });
            };
            states.0.retain(|entry| (&entry.service, &entry.backend) != (&service, &backend));
            if state != file_state {
                let [state, file_state] = [state, file_state].map(|it| it.name().to_owned());
                states.0.push(Override { service, backend, state, file_state });
            }
        }
        let old_states = std::mem::replace(&mut self.backend_states, states);
        let result = self.store_backend_states().and_then(|()| {
            let full_plan = self.plan_all(cluster, &self.file, self.objects.values())?;
            self.commit(cluster, full_plan.plan, &[])
        });
        if result.is_err() {
            self.backend_states = old_states;
            self.store_backend_states()?;
        }
        result
    }

    /// Forgets the states that the file has replaced.
    pub(super) fn prune_backend_states(&mut self) {
        let count = self.backend_states.0.len();
        self.backend_states.0.retain(|entry| entry.applies_to(&self.file));
        if self.backend_states.0.len() < count {
            BACKEND_STATES.store_or_log(&self.host.state, &self.backend_states);
        }
    }

    fn store_backend_states(&self) -> Result<(), Error> {
        let result = BACKEND_STATES.store(&self.host.state, &self.backend_states);
        let path = self.host.state.join(BACKEND_STATES.name);
        result.map_err(|source| model::store::Error::Directory { path, source }.into())
    }
}
