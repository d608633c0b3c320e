//! Tells the cluster which of the swarm's nodes are drained, so that their hosts are too.

use std::collections::BTreeSet;

use client::AsyncClient;
use serde_json::json;

use super::engine::Engine;
use super::engine_objects::Node;
use super::services::SyncError;
use super::{swarm_api, tasks};

/// Reports after each of a manager's node events, without waiting for the next poll of the services.
/// That poll repeats a report that has failed.
pub(super) async fn follow(engine: Engine, client: AsyncClient) {
    let report_change = async || match swarm_api::definitions(&client).await?.drained {
        Some(recorded) => report(&engine, &client, &recorded).await,
        None => Ok(()),
    };
    let follow = async || {
        let mut events = engine.events(&json!({ "type": ["node"] })).await?;
        while events.next_batch().await?.is_some() {
            if let Err(error) = report_change().await {
                tracing::debug!(%error, "cannot read the swarm's drained nodes");
            }
        }
        Ok(())
    };
    tasks::retry_event_stream("follow the swarm's nodes", follow).await;
}

/// Reports the drained nodes, unless they are the `recorded` ones.
pub(super) async fn report(
    engine: &Engine,
    client: &AsyncClient,
    recorded: &BTreeSet<String>,
) -> Result<(), SyncError> {
    let nodes = engine.list::<Node>("/nodes", &json!({})).await?.into_iter();
    let drained = nodes.filter(|node| node.spec.availability == "drain").map(|node| node.id);
    let drained = BTreeSet::from_iter(drained);
    if drained != *recorded
        && let Err(error) =
            swarm_api::put_swarm(client, "drained", &json!({ "nodes": drained })).await
    {
        tracing::debug!(%error, "cannot report the swarm's drained nodes");
    }
    Ok(())
}
