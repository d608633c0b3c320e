//! Announces this node's swarm tasks as backends. It follows the local engine's container events, so
//! it needs no manager. While the engine is down, the last announcement stays in force.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use client::AsyncClient;
use serde::Deserialize;
use serde_json::json;
use tokio::time::{sleep, timeout};

use super::driver::object_name;
use super::engine::{Engine, EngineError};
use super::engine_objects::{Container, Event};
use super::services::SyncError;
use super::signals::is_stop_signal;
use super::swarm_api::{self, Task, TaskState};

const SERVICE_LABEL: &str = "com.docker.swarm.service.id";
const TASK_LABEL: &str = "com.docker.swarm.task.id";
/// The length of the swarm's IDs.
const ID_LEN: usize = 25;
/// How long a task drains after its stop signal. If the swarm has sent the signal, its managers have given notice by then. If an operator
/// has and the task keeps running, it gets clients again.
const SIGNAL_DRAIN_TIME: Duration = Duration::from_secs(15);
/// The interval at which the containers are listed again even if no event has arrived.
const RESYNC_INTERVAL: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The containers that have exited or received their stop signal, by ID, with the time until which that makes them drain.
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

/// Reports this node's swarm tasks to the daemon whenever they change, until the future is dropped.
pub(super) async fn report_tasks(engine: Engine, client: AsyncClient) {
    let mut stopping = Stopping::new();
    let announce_tasks = async || announce_on_events(&engine, &client, &mut stopping).await;
    retry_event_stream("announce this node's swarm tasks", announce_tasks).await;
}

/// Runs `follow` again whenever Docker Engine's event stream ends or fails. Logs each distinct error once.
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

/// Reports this node's swarm tasks to the daemon after each event, until Docker Engine ends the stream.
async fn announce_on_events(
    engine: &Engine,
    client: &AsyncClient,
    stopping: &mut Stopping,
) -> Result<(), SyncError> {
    let event_names = ["start", "health_status", "kill", "die", "pause", "unpause"];
    let filters = json!({ "type": ["container"], "label": [SERVICE_LABEL], "event": event_names });
    let mut events = engine.events(&filters).await?;
    let (filters, mut last_tasks) = (json!({ "label": [SERVICE_LABEL] }), None);
    loop {
        let containers = engine.containers(&filters).await?;
        let now = Instant::now();
        stopping.retain(|_, until| *until > now);
        let tasks: Vec<_> =
            containers.iter().flat_map(|container| container_tasks(container, stopping)).collect();
        if last_tasks.as_ref() != Some(&tasks) {
            swarm_api::put_swarm(client, "tasks", &json!({ "tasks": tasks })).await?;
            last_tasks = Some(tasks);
        }
        let next_expiry = stopping.values().map(|until| *until - now).min();
        let wait = next_expiry.map_or(RESYNC_INTERVAL, |expiry| expiry.min(RESYNC_INTERVAL));
        let Ok(batch) = timeout(wait, events.next_batch()).await else { continue };
        let Some(batch) = batch? else { return Ok(()) };
        for event in batch {
            if is_stop_event(engine, &event).await {
                stopping.insert(event.actor.id, Instant::now() + SIGNAL_DRAIN_TIME);
            }
        }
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

async fn is_stop_event(engine: &Engine, event: &Event) -> bool {
    let signal = event.actor.attributes.get("signal").and_then(|number| number.parse().ok());
    let Some(signal) = signal.filter(|_| event.action == "kill") else {
        return event.action == "die";
    };
    let path = format!("/containers/{}/json", event.actor.id);
    match engine.get_json::<Inspected>(&path).await {
        Ok(container) => is_stop_signal(signal, &container.config.stop_signal),
        // The container is gone already.
        Err(_) => true,
    }
}

/// The ID of the service whose task a container is. The swarm's labels alone prove nothing, because an image passes them on, as after
/// `docker commit`. An image cannot choose its container's name, which the swarm ends with the task's ID.
fn service_of(container: &Container) -> Option<&String> {
    let labels = container.labels.as_ref()?;
    let task = labels.get(TASK_LABEL).filter(|id| id.len() == ID_LEN)?;
    let suffix = format!(".{task}");
    labels.get(SERVICE_LABEL).filter(|_| container.names.iter().any(|name| name.ends_with(&suffix)))
}

/// Describes a swarm task's container to the daemon, with one entry per network. The daemon ignores entries for other drivers' networks.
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
    fn container_with_a_tasks_labels_from_its_image_is_no_task() {
        assert_eq!(states("/copy", "Up 2 seconds", &Stopping::new()), []);
    }
}
