//! Delays a new endpoint until nothing refers to the previous owners of its addresses. Other
//! requests are served meanwhile.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use cluster::ipam::allocator::{AllocRequest, Grant};
use cluster::{GrantError, HostId};
use hyper::StatusCode;
use model::ipam::Lease;
use serde_json::Value;
use tokio::time::{sleep, timeout};

use super::Api;
use super::response::ApiResponse;

const CONNTRACK_POLL_INTERVAL: Duration = Duration::from_millis(1);
const REPLICATION_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Longer than it takes to declare a silent host dead.
const REPLICATION_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the managers have to grant a block while a quarantined address could serve instead.
const GRANT_PATIENCE: Duration = Duration::from_secs(1);

impl Api {
    pub(crate) async fn await_released_addresses(&self, body: &Value) -> Result<(), ApiResponse> {
        let Ok(endpoint) = config::PortConfig::from_json(body.clone()) else { return Ok(()) };
        let addresses = Vec::from_iter(endpoint.addresses.iter().map(|address| address.ip));
        self.await_release(&endpoint.network, &addresses).await
    }

    /// Like [`Api::grant_or_error`]. If the managers do not answer a request for a block, this
    /// ends the oldest quarantine in the host's own blocks instead, and returns `None`.
    pub(crate) async fn grant_or_reuse(
        &self,
        request: AllocRequest,
    ) -> Result<Option<Grant>, ApiResponse> {
        if let AllocRequest::Lease { network, v6 } = &request
            && let leases = self.quarantined_addresses(network, *v6)
            && !leases.is_empty()
        {
            self.daemon.borrow().authorize(&request)?;
            match self.prompt_answer(request.clone()).await {
                Some(Ok(grant)) => return Ok(Some(grant)),
                Some(Err(GrantError::Refused(_))) => {}
                Some(Err(GrantError::Unanswered(_))) | None => {
                    let addresses = Vec::from_iter(leases.iter().map(|(address, _)| *address));
                    self.await_release(network, &addresses).await?;
                    self.daemon.borrow_mut().end_oldest_quarantine(network, &leases);
                    return Ok(None);
                }
            }
        }
        self.grant_or_error(request).await.map(Some)
    }

    /// A function of its own, so that the caller does not hold the borrow across an await.
    fn quarantined_addresses(&self, network: &str, is_v6: bool) -> Vec<(IpAddr, Lease)> {
        self.daemon.borrow().quarantined_addresses(network, is_v6)
    }

    async fn prompt_answer(&self, request: AllocRequest) -> Option<Result<Grant, GrantError>> {
        if self.daemon.borrow().lacks_quorum() {
            return None;
        }
        timeout(GRANT_PATIENCE, self.request_grant(request)).await.ok()
    }

    async fn await_release(&self, network: &str, addresses: &[IpAddr]) -> Result<(), ApiResponse> {
        for address in addresses {
            while self.daemon.borrow_mut().is_releasing(*address) {
                sleep(CONNTRACK_POLL_INTERVAL).await;
            }
        }
        let deadline = Instant::now() + REPLICATION_TIMEOUT;
        let mut informed = BTreeSet::new();
        loop {
            let affected = self.daemon.borrow().hosts_to_inform_of_reuse(network, addresses);
            let Some((vni, hosts)) = affected else { return Ok(()) };
            let reply = self.daemon.borrow().cluster().lagging_hosts(vni, &hosts - &informed);
            let lagging = reply.await.map_err(ApiResponse::internal)?;
            let Some(host) = lagging.first() else { return Ok(()) };
            if Instant::now() >= deadline {
                return Err(self.replication_error(*host));
            }
            informed.extend(&hosts - &lagging);
            sleep(REPLICATION_POLL_INTERVAL).await;
        }
    }

    fn replication_error(&self, host: HostId) -> ApiResponse {
        let daemon = self.daemon.borrow();
        let name = daemon.cluster_view().members.get(&host).map_or("", |member| &member.name);
        let reason = format!(
            "the address was just released, and the rules on host `{name}` may still treat it as \
             its previous owner's: check that `{name}` reaches this host's cluster port by TCP"
        );
        ApiResponse::error(StatusCode::SERVICE_UNAVAILABLE, reason)
    }
}
