//! The daemon's API server: HTTP/1.1 and JSON on a Unix socket, and the Prometheus exporter.
//!
//! | module | contents |
//! |---|---|
//! | `route` | the list of routes, their handlers and the roles that they require |
//! | `body`, [`query`], `response` | request parsing; responses and error statuses |
//! | `redact` | hides container labels from read-only clients and from the metrics |
//! | `allocation` | gets the addresses and ports that an object needs from the cluster's managers before it is created |
//! | `objects`, `swarm` | changes of objects, through the managers if they belong to the cluster; what the swarm watcher reports |
//! | `cluster`, `upgrade`, [`secrets`] | cluster administration, hot restart, SA keys |
//! | `trace`, `capture`, `explain`, `observe` | serve the tools of the `diagnostics` crate |
//! | `records` | plugin data |
//! | `doctor` | the setup and the path probes for `heddle doctor` |
//! | `port_checks` | the checks of ports that `heddle status` and `heddle doctor` share |
//! | [`show`] | the views of `heddle show`, as JSON and as tables |
//! | [`metrics`] | the exporter; it reads objects with the same code as `show`, and `families` names the metrics |
//! | `openapi` | the OpenAPI document; a test compares it with `control/contracts/openapi.json` |
//!
//! Each request is authorized by the client's peer credentials. An error response has a status and
//! `{"error": TEXT, "problems": [...]}`, each problem with its `kind`, `key`, `found`, `expected`
//! and `advice`.
//!
//! Requests are handled on the control thread, between its other work; each borrows the [`Daemon`]
//! once, without waiting. Unread output waits in the client's own task, so a slow client blocks
//! only itself, and for at most [`CLIENT_TIMEOUT`].
//!
//! This crate is internal to heddle, and its items can change in any version.
#![forbid(unsafe_code)]

mod address_reuse;
mod allocation;
mod body;
mod capture;
mod cluster;
mod dhcp_checks;
mod doctor;
mod explain;
mod lan_checks;
pub mod metrics;
mod names;
mod objects;
mod observe;
mod openapi;
mod port_checks;
pub mod query;
mod records;
mod redact;
mod reload;
mod response;
mod route;
pub mod secrets;
pub mod show;
pub mod sites;
pub mod status;
mod swarm;
#[cfg(test)]
mod tests;
mod trace;
mod unenforced_rules;
mod upgrade;

use std::cell::{Cell, RefCell};
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use base::unix_socket::Socket;
use base::unix_socket::access::{Role, role};
use daemon::Daemon;
use daemon::hot_restart::UpgradeRequest;
use hyper::Request;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
pub use openapi::document as openapi;
use tokio::net::UnixStream;
use tokio::sync::mpsc::UnboundedSender;
use tokio::sync::{Mutex, Notify, Semaphore};
use tokio::task::JoinSet;

pub use self::doctor::{DoctorInput, ProbedPaths};

/// Timeout for a client to send its request and to read a response.
pub const CLIENT_TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum number of concurrent clients; others wait.
const MAX_CLIENTS: usize = 128;
/// Time allowed for pending responses at shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(500);
/// Retry interval after a failed accept, as when file descriptors run out.
const ACCEPT_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// How often a request handler checks whether a cluster change has reached this host.
const CHANGE_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// The API server.
pub struct Api {
    daemon: Rc<RefCell<Daemon>>,
    /// Limits the number of read-only clients, so that they cannot lock out administrators.
    viewer_slots: Semaphore,
    /// Limits the number of clients that stream changes of plugin records.
    watcher_slots: Arc<Semaphore>,
    /// A semaphore that the running packet trace holds, so that only one runs at a time.
    trace_slot: Arc<Semaphore>,
    observer_slots: Arc<Semaphore>,
    capture_state: Rc<Cell<capture::CaptureState>>,
    /// Lets only one of the expensive checks of `heddle doctor` (port conflicts, cluster health)
    /// run at a time.
    health_check_lock: Mutex<()>,
    /// Lets only one request probe the tunnels to the peers at a time.
    probe_lock: Mutex<()>,
    /// What the swarm watcher last reported that it cannot serve, for `heddle doctor`.
    swarm_problems: RefCell<Vec<::doctor::Check>>,
    plugin_setup: RefCell<::doctor::PluginSetup>,
    upgrade_sender: Option<UnboundedSender<UpgradeRequest>>,
}

impl Api {
    /// Creates an API server for `daemon`.
    pub fn new(daemon: Rc<RefCell<Daemon>>) -> Self {
        Self {
            daemon,
            viewer_slots: Semaphore::new(MAX_CLIENTS / 2),
            watcher_slots: Arc::new(Semaphore::new(records::MAX_WATCHERS)),
            trace_slot: Arc::new(Semaphore::new(1)),
            observer_slots: Arc::new(Semaphore::new(observe::MAX_OBSERVERS)),
            capture_state: Rc::default(),
            health_check_lock: Mutex::default(),
            swarm_problems: RefCell::default(),
            probe_lock: Mutex::default(),
            plugin_setup: RefCell::new(::doctor::PluginSetup::Running),
            upgrade_sender: None,
        }
    }

    /// Enables `/v1/upgrade`, whose requests are sent to `upgrades`.
    pub fn with_upgrades(self, upgrades: UnboundedSender<UpgradeRequest>) -> Self {
        Self { upgrade_sender: Some(upgrades), ..self }
    }

    /// Serves clients until `shutdown` is notified, lets pending responses finish and returns the
    /// socket. Must run in a [`LocalSet`](tokio::task::LocalSet).
    pub async fn serve(self, socket: Socket, shutdown: Rc<Notify>) -> Socket {
        let api = Rc::new(self);
        let client_slots = Arc::new(Semaphore::new(MAX_CLIENTS));
        let mut clients = JoinSet::new();
        loop {
            let next_client = async {
                let permit = Arc::clone(&client_slots).acquire_owned().await;
                (socket.accept().await, permit)
            };
            tokio::select! {
                biased;
                // Check for shutdown before accepting: after a hot restart, the new process must
                // get all further clients.
                () = shutdown.notified() => break,
                Some(_) = clients.join_next() => {}
                (next_client, permit) = next_client => match next_client {
                    Ok(stream) => {
                        let api = Rc::clone(&api);
                        clients.spawn_local(async move {
                            api.serve_connection(stream).await;
                            drop(permit);
                        });
                    }
                    Err(error) => {
                        tracing::warn!(%error, "cannot accept an API connection");
                        tokio::time::sleep(ACCEPT_RETRY_INTERVAL).await;
                    }
                },
            }
        }
        // End a running capture cleanly, so that its client gets a complete pcapng file.
        api.capture_state.set(api.capture_state.get().after_stop());
        let wait_for_clients = async { while clients.join_next().await.is_some() {} };
        let _ = tokio::time::timeout(SHUTDOWN_TIMEOUT, wait_for_clients).await;
        socket
    }

    /// Serves one connection, which carries one request.
    async fn serve_connection(&self, stream: UnixStream) {
        let role = role(&stream, &self.daemon.borrow().configuration().host.viewers);
        let permit = (role < Role::Admin).then(|| self.viewer_slots.try_acquire());
        if let Some(Err(_)) = permit {
            return;
        }
        let is_streaming = Cell::new(false);
        let service = service_fn(|request: Request<Incoming>| async {
            let response = self.handle(request, role).await;
            is_streaming.set(response.is_stream());
            Ok::<_, !>(response.into_response())
        });
        let mut connection = pin!(http_server().serve_connection(TokioIo::new(stream), service));
        let result = match tokio::time::timeout(CLIENT_TIMEOUT, &mut connection).await {
            Ok(result) => result,
            // Streamed responses are exempt from this timeout: they have their own for a client
            // that stops reading.
            Err(_) if is_streaming.get() => connection.await,
            Err(_) => return,
        };
        if let Err(error) = result {
            tracing::debug!(%error, "API client disconnected");
        }
    }
}

/// The HTTP settings of the API and of the exporter: one request per connection.
fn http_server() -> http1::Builder {
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new()).header_read_timeout(CLIENT_TIMEOUT).keep_alive(false);
    http
}

/// Waits while `is_pending`, for at most `limit`. Returns false on a timeout.
async fn wait_while(limit: Duration, is_pending: impl Fn() -> bool) -> bool {
    let poll_loop = async {
        while is_pending() {
            tokio::time::sleep(CHANGE_POLL_INTERVAL).await;
        }
    };
    tokio::time::timeout(limit, poll_loop).await.is_ok()
}
