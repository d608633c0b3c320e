//! Requests cluster-wide allocations (networks, addresses, published ports) from the managers
//! before an API request creates or changes an object locally.

use std::time::{Duration, Instant};

use cluster::GrantError;
use cluster::ipam::allocator::{AllocError, AllocRequest, Grant};
use daemon::{Kind, publish};
use hyper::{Method, StatusCode};
use serde_json::{Value, json};
use tokio::time::sleep;

use super::Api;
use super::response::ApiResponse;

/// Maximum number of consecutive retries of the same request.
const MAX_RETRIES: usize = 8;
/// Maximum number of allocation requests per object: one for each address, and for each
/// published port, including those of ingress-mode ranges.
const MAX_REQUESTS: usize = 128;
/// How long hosts may take to leave an unused network, and the retry interval meanwhile.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(5);
const LEAVE_RETRY_INTERVAL: Duration = Duration::from_millis(200);

impl Api {
    /// Has managers make a network, or do without it, and give the addresses of endpoints and services. The answer, if
    /// that was all.
    pub(crate) async fn supply(
        &self,
        method: &Method,
        kind: Kind,
        name: Option<&str>,
        body: &mut Value,
    ) -> Result<Option<ApiResponse>, ApiResponse> {
        match (method, kind, name) {
            (&Method::POST, Kind::Network, None) => self.found(body).await,
            (&Method::DELETE, Kind::Network, Some(name)) => self.give_up(name).await,
            (&Method::PATCH, Kind::Network, Some(name)) => self.update_network(name, body).await,
            (&Method::POST, _, None) => self.provide(kind, body).await.map(|()| None),
            (&Method::PATCH, Kind::Endpoint | Kind::Service, Some(name)) => {
                let patched = self.daemon.borrow().patched(kind, name, body);
                if let Some(mut patched) = patched {
                    self.provide(kind, &mut patched).await?;
                }
                Ok(None)
            }
            _ => Ok(None),
        }
    }

    pub(crate) async fn provide(&self, kind: Kind, body: &mut Value) -> Result<(), ApiResponse> {
        let (mut last, mut times) = (None, 0);
        for _ in 0..MAX_REQUESTS {
            let Some(ask) = self.daemon.borrow().needs(kind, body) else { break };
            times = if last.as_ref() == Some(&ask) { times + 1 } else { 0 };
            // Others may have taken what was given, but not each time: it is no help.
            if times == MAX_RETRIES {
                break;
            }
            last = Some(ask.clone());
            let is_open = matches!(ask, AllocRequest::Publish { port: None, .. });
            if let Grant::Port { protocol, port, .. } = self.ask(ask).await?
                && is_open
                && let port = self.daemon.borrow().outside_ranges(protocol, port)
                && let Some(published) = publish(body, protocol, port)
            {
                *body = published;
            }
        }
        Ok(())
    }

    async fn found(&self, body: &Value) -> Result<Option<ApiResponse>, ApiResponse> {
        let ask = self.daemon.borrow().needs(Kind::Network, body);
        let Some(ask) = ask else { return Ok(None) };
        let Grant::Network(made) = self.ask(ask).await? else { return Ok(None) };
        let json = self.daemon.borrow().inspect(Kind::Network, &made.name)?;
        Ok(Some(ApiResponse::with(StatusCode::CREATED, json)))
    }

    async fn give_up(&self, name: &str) -> Result<Option<ApiResponse>, ApiResponse> {
        let own = self.daemon.borrow_mut().give_up(name)?;
        let Some(own) = own else { return Ok(None) };
        for slice in own {
            let ask = self.daemon.borrow_mut().give_back(slice);
            self.ask(ask).await?;
        }
        let (begun, ask) = (Instant::now(), AllocRequest::RemoveNetwork { name: name.to_owned() });
        // Hosts that have just removed their last endpoint there are about to say so.
        while let Err(denied) = self.request(ask.clone()).await {
            let is_in_use = matches!(denied, GrantError::Refused(AllocError::InUse { .. }));
            if !is_in_use || begun.elapsed() > LEAVE_TIMEOUT {
                return Err(self.refusal(&denied));
            }
            sleep(LEAVE_RETRY_INTERVAL).await;
        }
        Ok(Some(ApiResponse::ok(json!({}))))
    }

    async fn ask(&self, ask: AllocRequest) -> Result<Grant, ApiResponse> {
        self.request(ask).await.map_err(|denied| self.refusal(&denied))
    }

    /// Asks managers for something, and takes it up. Nobody else waits for the daemon meanwhile.
    pub(crate) async fn request(&self, ask: AllocRequest) -> Result<Grant, GrantError> {
        let waiting = self.daemon.borrow().wait();
        let answer = self.daemon.borrow().cluster().ask(ask);
        let ended = || GrantError::Unanswered("the cluster thread has exited".to_owned());
        let grant = answer.await.unwrap_or_else(|_| Err(ended()))?;
        self.daemon.borrow_mut().take(grant.clone(), &waiting);
        Ok(grant)
    }

    pub(crate) fn refusal(&self, denied: &GrantError) -> ApiResponse {
        match denied {
            GrantError::Refused(refusal) => {
                ApiResponse::refusal(StatusCode::CONFLICT, self.daemon.borrow().reason(refusal))
            }
            GrantError::Unanswered(why) => {
                ApiResponse::refusal(StatusCode::SERVICE_UNAVAILABLE, why)
            }
        }
    }
}
