//! The backends of swarm services. Each host announces whether its tasks are ready, in a plugin
//! data table that is hidden from API clients. A service's definition lists a task only to give
//! notice that the swarm is about to stop it, which only swarm managers learn before the stop
//! signal, or if the task's host is not known to make announcements.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::net::IpAddr;

use base64::prelude::{BASE64_STANDARD, Engine};
use config::service::{Backend, BackendTarget, State};
use model::store::DataKey;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::ClusterSync;
use super::hosts::RemoteHosts;
use crate::Error;
use crate::kind::vni_of;
use crate::reconcile::records::TASK_TABLE;
use crate::reconcile::{ClusterHooks, LocalState};

/// A container of a swarm service on this host.
#[derive(Debug, Deserialize, JsonSchema)]
pub struct SwarmTask {
    /// The name of the task's endpoint.
    pub(super) endpoint: String,
    /// The ID of the task's service.
    pub(super) service: String,
    /// Whether the task accepts connections.
    pub(super) state: TaskState,
}

/// Whether a task accepts connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub(super) enum TaskState {
    /// The task has not passed its health check yet.
    Starting,
    /// The task accepts new connections.
    Ready,
    /// The task keeps its connections, and gets no new ones.
    Stopping,
}

#[derive(Debug, Serialize, Deserialize)]
struct Announcement {
    service: String,
    address: IpAddr,
    state: TaskState,
    /// The newest revision of any service that the host knew when it first announced the task.
    #[serde(default)]
    revision: u64,
}

#[derive(Debug, Default)]
pub(super) struct AnnouncedTasks {
    /// The announced tasks, by VNI and address.
    tasks: HashMap<(u32, IpAddr), Announcement>,
    /// The tasks' addresses, by VNI and service ID.
    addresses: HashMap<(u32, String), Vec<IpAddr>>,
    /// The VNI and address of every endpoint on the hosts that announce tasks. If such an endpoint
    /// has no announcement, its container has exited or not started yet.
    known_endpoints: HashSet<(u32, IpAddr)>,
}

impl ClusterSync {
    pub(crate) fn announce_tasks(
        &mut self,
        local: &mut LocalState,
        tasks: Vec<SwarmTask>,
    ) -> Result<(), Error> {
        let endpoints = &local.model().endpoints;
        let records = &local.plugin_data().records;
        let max_revision = self.state.shared.catalog.latest_revision();
        let to_record = |SwarmTask { endpoint: key, service, state }| {
            let endpoint = endpoints.get(&key).filter(|_| service.len() <= MAX_ID_BYTES)?;
            let network = endpoint.spec.network.clone();
            let address = endpoint.addresses.first()?;
            let id = DataKey { network, table: TASK_TABLE.to_owned(), key };
            let old_announcement =
                records.get(&id).and_then(|text| serde_json::from_str(text).ok());
            let revision = old_announcement.map_or(max_revision, |old: Announcement| old.revision);
            let announcement = Announcement { service, address: address.addr(), state, revision };
            Some((id, serde_json::to_string(&announcement).ok()))
        };
        let removals =
            records.keys().filter(|id| id.table == TASK_TABLE).map(|id| (id.clone(), None));
        let mut changes: BTreeMap<_, _> = removals.collect();
        changes.extend(tasks.into_iter().filter_map(to_record));
        changes.retain(|id, value| records.get(id) != value.as_ref());
        if changes.is_empty() {
            return Ok(());
        }
        local.edit_records(changes.into_iter().collect())?;
        // Apply the tasks locally before publishing them: otherwise other hosts could send clients
        // to a backend that this host does not know yet, and would refuse.
        self.services.force_resolve();
        self.services.apply(local, &mut self.state);
        self.state.publish_records(local);
        Ok(())
    }
}

/// Announces that no stored task is ready, as after a reboot. Without any announcement, the
/// services' definitions would count until Docker Engine runs again.
pub(crate) fn withdraw_all(local: &mut LocalState) -> Result<(), Error> {
    let tasks = local.plugin_data().records.iter().filter(|(id, _)| id.table == TASK_TABLE);
    let changes = Vec::from_iter(tasks.filter_map(|(id, text)| {
        let task = Announcement { state: TaskState::Starting, ..serde_json::from_str(text).ok()? };
        Some((id.clone(), serde_json::to_string(&task).ok()))
    }));
    if !changes.is_empty() {
        local.edit_records(changes)?;
    }
    Ok(())
}

impl RemoteHosts {
    pub(super) fn announced_tasks(&self, local: &LocalState) -> AnnouncedTasks {
        let mut tasks = AnnouncedTasks::default();
        // If a task's address was reused, the last announcement read wins, so the unreachable hosts
        // come first.
        let mut hosts: Vec<_> = self.records.iter().collect();
        let is_kept = |host| self.is_in_grace(host) || self.is_silent(host);
        hosts.retain(|(host, _)| !self.is_dead(**host) || is_kept(**host));
        hosts.sort_by_key(|(host, _)| !is_kept(**host));
        for (_, records) in hosts {
            for record in records.data(TASK_TABLE) {
                let value = BASE64_STANDARD.decode(&record.value).unwrap_or_default();
                tasks.add_announcement(record.vni, &value);
            }
            if records.data(TASK_TABLE).next().is_some() {
                for record in records.endpoints() {
                    tasks.add_endpoint(record.vni, &record.addresses);
                }
            }
        }
        let model = local.model();
        let records = &local.plugin_data().records;
        let local_tasks = || records.iter().filter(|(id, _)| id.table == TASK_TABLE);
        for (id, value) in local_tasks() {
            let Some(vni) = vni_of(model, &id.network) else { continue };
            tasks.add_announcement(vni, value.as_bytes());
        }
        if local_tasks().next().is_some() {
            for endpoint in model.endpoints.values() {
                let Some(vni) = vni_of(model, &endpoint.spec.network) else { continue };
                tasks.add_endpoint(vni, &endpoint.addresses);
            }
        }
        tasks
    }
}

impl AnnouncedTasks {
    /// The backends of a swarm service: the tasks that hosts have announced, and the
    /// `defined_backends` that no announcement contradicts. A task drains if either source says so,
    /// unless the definition's `revision` predates the task: swarm reuses addresses, and the
    /// definition is not updated while the swarm has no leader.
    pub(super) fn backends(
        &self,
        vni: u32,
        service: &str,
        revision: u64,
        defined_backends: Vec<Backend>,
    ) -> Vec<Backend> {
        let is_backend =
            |task: &Announcement| task.service == service && task.state != TaskState::Starting;
        let is_confirmed = |backend: &Backend| match backend.target {
            _ if backend.is_backup => true,
            BackendTarget::Address(address, _) => {
                let is_stale = |task: &Announcement| {
                    backend.state == State::Draining && task.revision >= revision
                };
                match self.tasks.get(&(vni, address)) {
                    Some(task) => is_backend(task) && !is_stale(task),
                    None => !self.known_endpoints.contains(&(vni, address)),
                }
            }
            BackendTarget::Endpoint(_) => true,
        };
        let defined_backends = defined_backends.into_iter().filter(is_confirmed);
        let mut backends: BTreeMap<_, _> =
            defined_backends.map(|backend| (backend.target.clone(), backend)).collect();
        let addresses = self.addresses.get(&(vni, service.to_owned())).into_iter().flatten();
        let tasks = addresses.filter_map(|address| self.tasks.get(&(vni, *address)));
        for task in tasks.filter(|task| is_backend(task)) {
            let target = BackendTarget::Address(task.address, None);
            let new_backend = Backend::new(target.clone());
            let backend = backends.entry(target).or_insert(new_backend);
            if task.state == TaskState::Stopping && backend.state == State::Active {
                backend.state = State::Draining;
            }
        }
        backends.into_values().take(config::service::MAX_BACKENDS).collect()
    }

    fn add_endpoint(&mut self, vni: u32, addresses: &[ipnet::IpNet]) {
        self.known_endpoints.extend(addresses.iter().map(|net| (vni, net.addr())));
    }

    /// Parses and stores one task announcement. A value that this version cannot parse is ignored.
    fn add_announcement(&mut self, vni: u32, value: &[u8]) {
        let Ok(task) = serde_json::from_slice::<Announcement>(value) else { return };
        self.addresses.entry((vni, task.service.clone())).or_default().push(task.address);
        self.tasks.insert((vni, task.address), task);
    }
}

const MAX_ID_BYTES: usize = 64;
