//! The states that `heddle service drain` and `activate` give to backends of the file's services.
//! Such a state lasts until the file gives the backend another, or no longer lists it. For an
//! endpoint that the file selects by an alias or a label, that entry counts.

use base::state_files::BACKEND_STATES;
use config::Configuration;
use config::service::{Backend, BackendTarget, State};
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
    /// The file's entry that selects the backend, if the file does not list it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    selector: Option<String>,
    state: String,
    /// The state in the file that it replaces.
    file_state: String,
}

impl BackendStates {
    pub(super) fn apply(&self, file: &Configuration, desired: &mut Desired) {
        for entry in &self.0 {
            if let Some(backend) = entry.backend(file) {
                desired.put_backend(&entry.service, backend);
            }
        }
    }

    /// The state of one of the file's entries, after its override.
    fn state_of(&self, service: &str, listed: &Backend) -> State {
        let name = listed.target.to_string();
        let entry = self.0.iter().find(|entry| entry.service == service && entry.backend == name);
        entry.and_then(|entry| state_named(&entry.state)).unwrap_or(listed.state)
    }
}

impl Override {
    /// The backend with its new state; `None` if the file has replaced the override.
    fn backend(&self, file: &Configuration) -> Option<Backend> {
        let service = file.services.iter().find(|service| service.name == self.service)?;
        let target = BackendTarget::named(&self.backend);
        let selector = || service.backend(&BackendTarget::named(self.selector.as_ref()?));
        let listed = service.backend(&target).or_else(selector)?;
        let state = state_named(&self.state).filter(|_| listed.state.name() == self.file_state)?;
        Some(Backend { target, state, ..*listed })
    }
}

impl LocalState {
    /// Stores and applies new states for backends of the file's service, and forgets those of the
    /// `retired` backends.
    pub(crate) fn set_backend_states(
        &mut self,
        cluster: &mut impl ClusterHooks,
        service: &str,
        changes: Vec<(BackendTarget, State)>,
        retired: &[BackendTarget],
    ) -> Result<(), Error> {
        let mut states = self.backend_states.clone();
        let is_retired = |entry: &Override| retired.contains(&BackendTarget::named(&entry.backend));
        states.0.retain(|it| it.service != service || it.selector.is_none() || !is_retired(it));
        for (target, state) in changes {
            let (service, backend) = (service.to_owned(), target.to_string());
            let Some(listed) = self.entry_in_file(&service, &target) else {
                return Err(Error::NoBackend { service, backend });
            };
            states.0.retain(|entry| (&entry.service, &entry.backend) != (&service, &backend));
            if state != states.state_of(&service, listed) {
                let selector = (listed.target != target).then(|| listed.target.to_string());
                let [state, file_state] = [state, listed.state].map(|it| it.name().to_owned());
                states.0.push(Override { service, backend, selector, state, file_state });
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
    pub(crate) fn prune_backend_states(&mut self) {
        let count = self.backend_states.0.len();
        self.backend_states.0.retain(|entry| entry.backend(&self.file).is_some());
        if self.backend_states.0.len() < count
            && let Err(error) = self.store_backend_states()
        {
            tracing::warn!(%error, "cannot store the states of backends");
        }
    }

    /// The file's entry that lists a backend, or else selects it.
    fn entry_in_file(&self, service: &str, target: &BackendTarget) -> Option<&Backend> {
        let segment = self.model().services.get(service)?.segment;
        let spec = self.file.services.iter().find(|spec| spec.name == service)?;
        let selector = || self.model().selectors_in(segment, &spec.backends).remove(target);
        spec.backend(target).or_else(selector)
    }

    fn store_backend_states(&self) -> Result<(), Error> {
        let result = crate::stored::store_backend_states(&self.host.state, &self.backend_states);
        let path = self.host.state.join(BACKEND_STATES.name);
        result.map_err(|source| model::store::Error::Directory { path, source }.into())
    }
}
