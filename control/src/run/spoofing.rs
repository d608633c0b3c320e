//! Logs the endpoints whose packets anti-spoofing drops, once each.

use std::collections::HashMap;

use daemon::Daemon;
use doctor::SpoofingEndpoint;
use plugins::docker::container_names;

/// Logs the endpoints newly caught by anti-spoofing. That runs in a separate task, because it asks Docker for the containers' names.
pub(super) fn log_findings(daemon: &mut Daemon) {
    let findings = daemon.switch_mut().spoofing.take_unreported();
    if findings.is_empty() {
        return;
    }
    let engine = daemon.host().swarm.clone();
    tokio::task::spawn_local(async move {
        let mut names = match engine {
            Some(socket) => container_names(&socket).await,
            None => HashMap::new(),
        };
        for finding in findings {
            if let Some(name) = names.remove(&finding.endpoint.spec.name) {
                finding.container.get_or_init(|| name);
            }
            let description = SpoofingEndpoint::from(finding).description();
            tracing::warn!("{description}; {}", SpoofingEndpoint::FIX);
        }
    });
}
