//! Logs one warning for each endpoint whose packets are dropped by anti-spoofing.

use std::collections::HashMap;

use daemon::Daemon;
use doctor::SpoofingEndpoint;
use plugins::docker::container_names;

/// Logs endpoints whose packets anti-spoofing has begun to drop. A separate task does this, as it
/// asks Docker for container names.
pub(super) fn log_spoofing(daemon: &mut Daemon) {
    let endpoints = daemon.switch_mut().spoofing.take_unreported();
    if endpoints.is_empty() {
        return;
    }
    let docker_socket = daemon.host_config().swarm.clone();
    tokio::task::spawn_local(async move {
        let mut names = match docker_socket {
            Some(socket) => container_names(&socket).await,
            None => HashMap::new(),
        };
        for finding in endpoints {
            if let Some(name) = names.remove(&finding.endpoint().spec.name) {
                finding.container.get_or_init(|| name);
            }
            let endpoint = SpoofingEndpoint::from(finding);
            tracing::warn!("{}; {}", endpoint.description(), endpoint.fix());
        }
    });
}
