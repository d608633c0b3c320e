//! Announces this node's swarm tasks as backends. It follows the local engine's container events, so
//! it needs no manager. While the engine is down, the last announcement stays in force.

use std::collections::BTreeSet;
use std::time::Duration;

use client::AsyncClient;
use serde_json::json;
use tokio::time::{sleep, timeout};

use super::driver::object_name;
use super::engine::{Engine, EngineError};
use super::engine_objects::{Container, Event};
use super::services::SyncError;
use super::swarm_api::{self, Task, TaskState};

const SERVICE_LABEL: &str = "com.docker.swarm.service.id";
/// SIGINT, SIGQUIT, SIGKILL and SIGTERM. Other signals usually make a server reload.
const STOP_SIGNALS: [&str; 4] = ["2", "3", "9", "15"];
/// The interval at which the containers are listed again even if no event has arrived.
const RESYNC_INTERVAL: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Reports this node's swarm tasks to the daemon whenever they change, until the future is dropped.
pub(super) async fn report_tasks(engine: Engine, client: AsyncClient) {
    let mut stopping_ids = BTreeSet::new();
    let announce_tasks = async || announce_on_events(&engine, &client, &mut stopping_ids).await;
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

/// Reports this node's swarm tasks to the daemon after each event, until Docker Engine ends the stream. `stopping` has the IDs of
/// containers that received a stop signal but are still listed as running.
async fn announce_on_events(
    engine: &Engine,
    client: &AsyncClient,
    stopping: &mut BTreeSet<String>,
) -> Result<(), SyncError> {
    let event_names = ["start", "health_status", "kill", "die", "pause", "unpause"];
    let filters = json!({ "type": ["container"], "label": [SERVICE_LABEL], "event": event_names });
    let mut events = engine.events(&filters).await?;
    let (filters, mut last_tasks) = (json!({ "label": [SERVICE_LABEL] }), None);
    loop {
        let containers = engine.containers(&filters).await?;
        stopping.retain(|id| containers.iter().any(|container| container.id == *id));
        let tasks: Vec<_> =
            containers.iter().flat_map(|container| container_tasks(container, stopping)).collect();
        if last_tasks.as_ref() != Some(&tasks) {
            swarm_api::put_swarm(client, "tasks", &json!({ "tasks": tasks })).await?;
            last_tasks = Some(tasks);
        }
        if let Ok(batch) = timeout(RESYNC_INTERVAL, events.next_batch()).await {
            let Some(batch) = batch? else { return Ok(()) };
            stopping.extend(batch.into_iter().filter(is_stop_event).map(|event| event.actor.id));
        }
    }
}

/// Returns once Docker Engine runs no swarm task, or cannot be queried.
pub(super) async fn wait_until_no_tasks(engine: &Engine) {
    let filters = json!({ "label": [SERVICE_LABEL] });
    while engine.containers(&filters).await.is_ok_and(|containers| !containers.is_empty()) {
        sleep(RETRY_INTERVAL / 10).await;
    }
}

fn is_stop_event(event: &Event) -> bool {
    let signal = event.actor.attributes.get("signal");
    event.action == "die" || signal.is_some_and(|signal| STOP_SIGNALS.contains(&signal.as_str()))
}

/// Describes a swarm task's container to the daemon, with one entry per network. The daemon ignores entries for other drivers' networks.
fn container_tasks(container: &Container, stopping: &BTreeSet<String>) -> Vec<Task> {
    let service = container.labels.as_ref().and_then(|labels| labels.get(SERVICE_LABEL));
    let Some(service) = service else { return Vec::new() };
    let status = &container.status;
    let state = if status.contains("(health: starting)") {
        TaskState::Starting
    } else if stopping.contains(&container.id)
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

    #[test]
    fn swarm_task_is_ready_once_healthy_and_stopping_after_a_stop_signal() {
        let task_state = |status: &str, signal: &str| {
            let container = json!({
                "Id": "c1", "Names": [], "State": "running", "Status": status,
                "Labels": { SERVICE_LABEL: "s1" },
                "NetworkSettings": { "Networks": { "web": { "EndpointID": "e1" } } },
            });
            let actor = json!({ "ID": "c1", "Attributes": { "signal": signal } });
            let event =
                serde_json::from_value(json!({ "Action": "kill", "Actor": actor })).unwrap();
            let stopping =
                [event].into_iter().filter(is_stop_event).map(|event| event.actor.id).collect();
            container_tasks(&serde_json::from_value(container).unwrap(), &stopping)[0].state
        };
        assert_eq!(task_state("Up 1 second (health: starting)", "1"), TaskState::Starting);
        assert_eq!(task_state("Up 2 seconds (healthy)", "1"), TaskState::Ready);
        assert_eq!(task_state("Up 2 seconds", "1"), TaskState::Ready);
        assert_eq!(task_state("Up 2 seconds (healthy)", "15"), TaskState::Stopping);
        assert_eq!(task_state("Up 2 seconds (unhealthy)", "1"), TaskState::Stopping);
    }
}
