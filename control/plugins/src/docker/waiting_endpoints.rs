//! Driver calls do not name the container. So a new endpoint that may belong to one with
//! [remembered rules](super::remembered_rules) denies all traffic until the engine has described it.

use std::collections::BTreeMap;
use std::time::Duration;

use client::objects::Keys;
use hyper::Method;
use serde::Deserialize;

use super::driver::Driver;
use super::engine::with_timeout;
use super::error::{DriverError, Result};
use super::remembered_rules::{Attachment, RememberedRules, waiting_keys};
use super::swarm::Scope;

/// The engine does not answer while it restarts containers at its own start.
const NAME_TIMEOUT: Duration = Duration::from_secs(1);

/// The response of `GET /v1/names`.
#[derive(Deserialize)]
struct Names {
    /// The engine's names, by heddle's.
    networks: BTreeMap<String, String>,
}

impl Driver {
    /// The keys for a new endpoint without rules, in the engine's network `id` and heddle's network
    /// `name`. There are none unless it may belong to a container that has had rules there.
    pub(super) async fn waiting_keys(&self, id: &str, name: &str) -> Result<Keys> {
        let mut candidates = self.remembered_attachments()?;
        candidates.retain(|(_, attachment)| match attachment.network_id == id {
            true => !attachment.is_unstarted,
            false => self.state.find(&attachment.network_id).is_none(),
        });
        if candidates.iter().any(|(_, attachment)| attachment.network_id != id)
            && let Some(engine_name) = self.engine_name(id, name).await
        {
            candidates.retain(|(name, _)| *name == engine_name);
        }
        if candidates.iter().any(|(_, attachment)| attachment.endpoint.is_some()) {
            let endpoints = self.api().await.network(name).await?.unwrap_or_default().endpoints;
            candidates.retain(|(_, attachment)| {
                attachment.endpoint.as_ref().is_none_or(|name| !endpoints.contains(name))
            });
        }
        if candidates.is_empty() {
            return Ok(Keys::new());
        }
        Ok(waiting_keys(candidates.iter().any(|(_, attachment)| attachment.restricts_names())))
    }

    /// There are none if nothing would describe a waiting endpoint.
    fn remembered_attachments(&self) -> Result<Vec<(String, Attachment)>> {
        match self.scope {
            Scope::Local if self.engine.get().is_none() => Ok(Vec::new()),
            Scope::Local => Ok(self.remembered_rules.attachments()),
            Scope::Swarm => RememberedRules::read_shared(self.state.directory())
                .map(|rules| rules.attachments())
                .map_err(|error| DriverError::UnreadableState(error.to_string())),
        }
    }

    /// The engine's name for a network, if that can be found.
    async fn engine_name(&self, id: &str, name: &str) -> Option<String> {
        if let Some(engine) = self.engine.get() {
            return Some(with_timeout(NAME_TIMEOUT, engine.network(id)).await.ok()??.name);
        }
        let names = self.api().await.call(Method::GET, "/v1/names", None).await.ok()?;
        Names::deserialize(names).ok()?.networks.remove(name)
    }
}
