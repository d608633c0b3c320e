//! Finds the cluster's managers through the swarm when none answers at its known address. That
//! happens when the underlays of all hosts move at once, as after an operator has deleted
//! `underlay.device` everywhere.

use std::error::Error;
use std::time::Duration;

use client::AsyncClient;
use client::objects::ClusterRole;
use tokio::time::sleep;

use super::engine::Engine;
use super::engine_objects::{Info, Manager};
use super::enrolment::Credentials;
use super::swarm_api;

const INTERVAL: Duration = Duration::from_secs(5);

/// Runs until the future is dropped.
pub(super) async fn run(engine: Engine, client: AsyncClient) {
    loop {
        sleep(INTERVAL).await;
        if let Err(error) = search(&engine, &client).await {
            tracing::debug!(%error, "cannot look for the cluster's managers");
        }
    }
}

async fn search(engine: &Engine, client: &AsyncClient) -> Result<(), Box<dyn Error>> {
    let mut managers = swarm_api::status(client).await?.members;
    managers.retain(|member| member.role == ClusterRole::Manager && !member.own);
    if managers.is_empty() || managers.iter().any(|manager| manager.alive) {
        return Ok(());
    }
    let Info { swarm, docker_root_dir } = engine.get_json("/info").await?;
    let credentials = Credentials::read(engine, &docker_root_dir).await?;
    let others = swarm.remote_managers.iter().flatten().filter(|manager| manager.id != swarm.node);
    let mut addresses = Vec::new();
    for manager in others.filter_map(Manager::address) {
        addresses.extend(credentials.fetch_cluster_address(manager).await.ok());
    }
    Ok(swarm_api::set_managers(client, &addresses).await?)
}
