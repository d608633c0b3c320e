//! Tells the daemon Docker's names for its networks. A driver gets only their IDs.

use std::collections::BTreeMap;
use std::time::Duration;

use hyper::Method;
use serde_json::json;
use tokio::time::sleep;

use super::driver::{Driver, NAME_PREFIX, object_name};
use super::engine::Engine;
use super::engine_objects::Network;
use super::services::SyncError;

const RETRY_INTERVAL: Duration = Duration::from_secs(2);
const CONFIRMATION_POLL_INTERVAL: Duration = Duration::from_millis(50);

impl Driver {
    /// Runs until the future is dropped. Failures affect only what is displayed.
    pub(super) async fn report_network_names(&self, engine: &Engine) {
        loop {
            if let Err(error) = self.follow_network_names(engine).await {
                tracing::debug!(%error, "cannot read the names of Docker's networks; retrying");
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    async fn follow_network_names(&self, engine: &Engine) -> Result<(), SyncError> {
        let mut events =
            engine.events(&json!({ "type": ["network"], "event": ["create"] })).await?;
        loop {
            // An overlay gets another name in heddle if its confirmation makes it a shared one.
            while self.state.unconfirmed_ids().iter().any(|id| self.may_be_shared(id)) {
                sleep(CONFIRMATION_POLL_INTERVAL).await;
            }
            let mut names = BTreeMap::new();
            for Network { id, name, .. } in engine.get_json::<Vec<Network>>("/networks").await? {
                let generated =
                    self.state.find(&id).map_or_else(|| object_name(&id), |entry| entry.name);
                if generated.starts_with(NAME_PREFIX) {
                    // Networks with the same parent are one network in heddle.
                    let first = names.entry(generated).or_insert_with(|| name.clone());
                    *first = name.min(first.clone());
                }
            }
            self.api()
                .await
                .call(Method::PUT, "/v1/names", Some(&json!({ "networks": names })))
                .await?;
            if events.next_batch().await?.is_none() {
                return Ok(());
            }
        }
    }

    fn may_be_shared(&self, id: &str) -> bool {
        self.state.find(id).is_some_and(|entry| entry.shared_keys.is_some())
    }
}
