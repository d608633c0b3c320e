//! Announces this node's swarm tasks as backends. It follows the local engine's container events,
//! so it needs no manager. While the engine is down, the last announcement stays in force.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use client::AsyncClient;
use serde::Deserialize;
use serde_json::json;
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout, timeout_at};

use super::driver::object_name;
use super::engine::{Engine, EngineError, Events};
use super::engine_objects::{Container, Event};
use super::services::SyncError;
use super::signals::is_stop_signal;
use super::swarm_api::{self, Task, TaskState};

const SERVICE_LABEL: &str = "com.docker.swarm.service.id";
const TASK_LABEL: &str = "com.docker.swarm.task.id";
/// The length of the swarm's IDs.
pub(super) const ID_LEN: usize = 25;
/// How long a task drains after its stop signal. If the swarm has sent the signal, its managers
/// have given notice by then. If an operator has and the task keeps running, it gets clients again.
const SIGNAL_DRAIN_TIME: Duration = Duration::from_secs(15);
/// The interval at which the containers are listed again even if no event has arrived.
const RESYNC_INTERVAL: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The containers that have exited or received their stop signal, by ID, with the time until which
/// that makes them drain.
type Stopping = BTreeMap<String, Instant>;

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Inspected {
    config: StopSettings,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct StopSettings {
    #[serde(default)]
    stop_signal: String,
}

/// Follows this node's tasks. Docker Engine answers slowly about a container that is stopping, so
/// events, lists and announcements do not wait for each other.
#[derive(Default)]
struct LocalTasks {
    known: watch::Sender<Known>,
    list_outdated: Notify,
}

#[derive(Default)]
struct Known {
    /// `None` until the engine has listed them.
    containers: Option<Vec<Container>>,
    /// The stop signal of each container, by ID.
    stop_signals: BTreeMap<String, String>,
    stopping: Stopping,
}

/// Reports this node's swarm tasks to the daemon whenever they change, until the future is dropped.
pub(super) async fn report_tasks(engine: Engine, client: AsyncClient) {
    let tasks = LocalTasks::default();
    let follow = async || tasks.follow(&engine, &client).await;
    retry_event_stream("announce this node's swarm tasks", follow).await;
}

/// Runs `follow` again whenever Docker Engine's event stream ends or fails. Logs each distinct
/// error once.
pub(super) async fn retry_event_stream(
    purpose: &str,
    mut follow: impl AsyncFnMut() -> Result<(), SyncError>,
) {
    let mut last_error = String::new();
    loop {
        match follow().await {
            // Docker is stopping, or may be installed later.
            Ok(()) | Err(SyncError::Engine(EngineError::Unreachable { .. })) => {}
            Err(error) if error.to_string() == last_error => {}
            Err(error) => {
                tracing::warn!(%error, "cannot {purpose}; retrying");
                last_error = error.to_string();
            }
        }
        sleep(RETRY_INTERVAL).await;
    }
}

impl LocalTasks {
    /// Runs until Docker Engine ends the event stream.
    async fn follow(&self, engine: &Engine, client: &AsyncClient) -> Result<(), SyncError> {
        let names = ["start", "health_status", "kill", "die", "pause", "unpause"];
        let filters = json!({ "type": ["container"], "label": [SERVICE_LABEL], "event": names });
        let events = engine.events(&filters).await?;
        self.known.send_modify(|known| known.containers = None);
        tokio::select! {
            result = self.follow_events(events) => result,
            result = self.follow_list(engine) => result,
            result = self.announce(client) => result,
        }
    }

    async fn follow_events(&self, mut events: Events) -> Result<(), SyncError> {
        while let Some(batch) = events.next_batch().await? {
            self.known.send_modify(|known| known.note_stops(batch));
            self.list_outdated.notify_one();
        }
        Ok(())
    }

    async fn follow_list(&self, engine: &Engine) -> Result<(), SyncError> {
        let filters = json!({ "label": [SERVICE_LABEL] });
        loop {
            let containers = engine.containers(&filters).await?;
            let mut new_ids: BTreeSet<_> = containers.iter().map(|item| item.id.clone()).collect();
            self.known.send_modify(|known| {
                known.containers = Some(containers);
                known.stop_signals.retain(|id, _| new_ids.remove(id));
            });
            for id in new_ids {
                self.learn_stop_signal(engine, id).await;
            }
            _ = timeout(RESYNC_INTERVAL, self.list_outdated.notified()).await;
        }
    }

    /// A failed request is repeated after the next list, unless the container is gone.
    async fn learn_stop_signal(&self, engine: &Engine, id: String) {
        let path = format!("/containers/{id}/json");
        if let Ok(Inspected { config }) = engine.get_json(&path).await {
            self.known.send_modify(|known| _ = known.stop_signals.insert(id, config.stop_signal));
        }
    }

    async fn announce(&self, client: &AsyncClient) -> Result<(), SyncError> {
        let mut changes = self.known.subscribe();
        let mut announced = None;
        loop {
            let now = Instant::now();
            self.known.send_modify(|known| known.stopping.retain(|_, until| *until > now));
            let tasks = changes.borrow_and_update().tasks();
            if tasks != announced {
                swarm_api::put_swarm(client, "tasks", &json!({ "tasks": tasks })).await?;
                announced = tasks;
            }
            let next_expiry = changes.borrow().stopping.values().min().copied();
            let deadline = next_expiry.unwrap_or(now + RESYNC_INTERVAL);
            _ = timeout_at(deadline.into(), changes.changed()).await;
        }
    }
}

impl Known {
    fn note_stops(&mut self, events: Vec<Event>) {
        for event in events {
            if self.is_stop_event(&event) {
                self.stopping.insert(event.actor.id, Instant::now() + SIGNAL_DRAIN_TIME);
            }
        }
    }

    fn is_stop_event(&self, event: &Event) -> bool {
        let signal = event.actor.attributes.get("signal").and_then(|number| number.parse().ok());
        let Some(signal) = signal.filter(|_| event.action == "kill") else {
            return event.action == "die";
        };
        is_stop_signal(signal, self.stop_signals.get(&event.actor.id).map_or("", String::as_str))
    }

    fn tasks(&self) -> Option<Vec<Task>> {
        let tasks_of = |container| container_tasks(container, &self.stopping);
        Some(self.containers.as_ref()?.iter().flat_map(tasks_of).collect())
    }
}

/// Returns once Docker Engine runs no swarm task, or cannot be queried.
pub(super) async fn wait_until_no_tasks(engine: &Engine) {
    let filters = json!({ "label": [SERVICE_LABEL] });
    let has_task = |list: Vec<Container>| list.iter().any(|item| service_of(item).is_some());
    while engine.containers(&filters).await.is_ok_and(has_task) {
        sleep(RETRY_INTERVAL / 10).await;
    }
}

/// The ID of the service whose task a container is. The swarm's labels alone prove nothing, because
/// an image passes them on, as after `docker commit`. An image cannot choose its container's name,
/// which the swarm ends with the task's ID.
fn service_of(container: &Container) -> Option<&String> {
    let labels = container.labels.as_ref()?;
    let task = labels.get(TASK_LABEL).filter(|id| id.len() == ID_LEN)?;
    let suffix = format!(".{task}");
    labels.get(SERVICE_LABEL).filter(|_| container.names.iter().any(|name| name.ends_with(&suffix)))
}

/// Describes a swarm task's container to the daemon, with one entry per network. The daemon ignores
/// entries for other drivers' networks.
fn container_tasks(container: &Container, stopping: &Stopping) -> Vec<Task> {
    let Some(service) = service_of(container) else { return Vec::new() };
    let status = &container.status;
    let state = if status.contains("(health: starting)") {
        TaskState::Starting
    } else if stopping.contains_key(&container.id)
        || status.contains("(unhealthy)")
        || container.state != "running"
    {
        TaskState::Stopping
    } else {
        TaskState::Ready
    };
    let endpoints = container.network_settings.networks.values();
    let task_of = |id: &str| Task { endpoint: object_name(id), service: service.clone(), state };
    endpoints.map(|endpoint| task_of(&endpoint.id)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const TASK_ID: &str = "uj7wn4jpdmbvrcsxmxl0ay8f1";

    fn states(name: &str, status: &str, stopping: &Stopping) -> Vec<TaskState> {
        let container = json!({
            "Id": "c1", "Names": [name], "State": "running", "Status": status,
            "Labels": { SERVICE_LABEL: "s1", TASK_LABEL: TASK_ID },
            "NetworkSettings": { "Networks": { "web": { "EndpointID": "e1" } } },
        });
        let tasks = container_tasks(&serde_json::from_value(container).unwrap(), stopping);
        tasks.iter().map(|task| task.state).collect()
    }

    #[test]
    fn swarm_task_is_ready_once_healthy_and_stopping_after_its_stop_signal() {
        let name = format!("/web.1.{TASK_ID}");
        let unsignalled = |status| states(&name, status, &Stopping::new());
        assert_eq!(unsignalled("Up 1 second (health: starting)"), [TaskState::Starting]);
        assert_eq!(unsignalled("Up 2 seconds (healthy)"), [TaskState::Ready]);
        assert_eq!(unsignalled("Up 2 seconds"), [TaskState::Ready]);
        assert_eq!(unsignalled("Up 2 seconds (unhealthy)"), [TaskState::Stopping]);
        let signalled = Stopping::from([("c1".to_owned(), Instant::now())]);
        assert_eq!(states(&name, "Up 2 seconds (healthy)", &signalled), [TaskState::Stopping]);
    }

    #[test]
    fn stop_events_are_recognised_without_a_request_to_the_engine() {
        let mut known = Known::default();
        known.stop_signals.insert("nginx".to_owned(), "SIGQUIT".to_owned());
        let stops = |id: &str, action: &str, signal: &str| {
            let actor = json!({ "ID": id, "Attributes": { "signal": signal } });
            let event = json!({ "Type": "container", "Action": action, "Actor": actor });
            known.is_stop_event(&serde_json::from_value(event).unwrap())
        };
        assert!(stops("nginx", "kill", "3") && !stops("nginx", "kill", "15"));
        assert!(stops("other", "kill", "15") && !stops("other", "kill", "3"));
        assert!(stops("nginx", "die", "") && !stops("nginx", "start", ""));
    }

    #[test]
    fn container_with_a_tasks_labels_from_its_image_is_no_task() {
        assert_eq!(states("/copy", "Up 2 seconds", &Stopping::new()), []);
    }
}
