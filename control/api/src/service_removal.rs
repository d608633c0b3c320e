//! Removes a service of this host. Other requests are handled while its connections are reset.

use std::rc::Rc;
use std::sync::Arc;

use daemon::Kind;
use switch::AbortedConnections;
use tokio::task::spawn_local;
use tokio::time::sleep;

use super::Api;
use super::response::ApiResponse;

impl Api {
    pub(crate) async fn remove_local_service(&self, name: &str) -> Result<(), ApiResponse> {
        let guard = Arc::clone(&self.service_removal_lock).lock_owned().await;
        let (daemon, name) = (Rc::clone(&self.daemon), name.to_owned());
        // A task of its own completes the removal even if the client disconnects.
        let removal = spawn_local(async move {
            let _guard = guard;
            let aborted = daemon.borrow_mut().close_service(&name)?;
            for delay in AbortedConnections::PROBE_DELAYS {
                if daemon.borrow_mut().switch_mut().probe_aborted(&aborted) {
                    sleep(delay).await;
                }
            }
            let daemon = &mut *daemon.borrow_mut();
            daemon.remove(Kind::Service, &name).and(daemon.reopen_service(&name))
        });
        Ok(removal.await.map_err(ApiResponse::internal)??)
    }
}
