//! The Docker network and IPAM plugin: an HTTP server that translates Docker's requests into API
//! requests.
//!
//! Docker posts JSON to a Unix socket (moby, `libnetwork/drivers/remote/api`) and holds its own
//! locks until the reply arrives. Handlers are therefore fast and idempotent. Docker announces each
//! network only once, so the networks are kept in a state file. `confirmation` and `aliases` ask
//! the engine for the rest.

mod activation;
mod aliases;
mod allocation_errors;
mod autolock;
mod builtin_options;
mod confirmation;
mod drained_nodes;
mod driver;
mod endpoints;
mod engine;
mod engine_objects;
mod engine_process;
mod enrolment;
mod error;
mod host_services;
mod identity;
mod ifname;
pub mod installed;
mod ipam;
pub mod managed;
mod manager_search;
mod membership;
mod message;
mod network_names;
mod node_files;
mod node_setup;
mod options;
mod orphans;
mod pacing;
mod ports;
mod problems;
mod remembered_rules;
mod reply;
mod sandboxes;
mod services;
mod shared_parent;
mod signals;
mod state;
mod swarm;
mod swarm_api;
mod swarm_networks;
mod swarm_objects;
mod swarm_options;
mod tasks;
mod translate;
mod unenforced_rules;
mod waiting_endpoints;

use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use crate::Error;
use base::systemd::tell_systemd;
use base::unix_socket::Socket;
use client::AsyncClient;
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::{Bytes, Incoming};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use sd_notify::NotifyState;
use serde_json::{Value, json};
use tokio::net::UnixStream;
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::{JoinSet, LocalSet};

use driver::Driver;
use engine_process::EngineProcess;
use error::{DriverError, Result};
use remembered_rules::RememberedRules;
use sandboxes::Sandboxes;
use state::StateFile;

pub use aliases::container_names;
pub use node_setup::NodeSetup;
pub use services::Watcher;
pub use swarm::Scope;

/// The maximum size of a request body. Docker sends about 120 bytes per published port, even for
/// the ports of a range.
const MAX_REQUEST_BYTES: usize = 16 << 20;
/// The delay after accept(2) fails, for example for lack of descriptors.
const ACCEPT_RETRY_INTERVAL: Duration = Duration::from_millis(100);
const CLEANUP_INTERVAL: Duration = Duration::from_secs(5);
/// How often to check whether Docker Engine has exited, while it has no connection to the plugin.
const ENGINE_IDLE_TIMEOUT: Duration = Duration::from_secs(5);

/// The HTTP server of the Docker network and IPAM plugin.
pub struct Plugin {
    driver: Rc<Driver>,
    socket: Socket,
}

impl Plugin {
    /// Creates the plugin's server on `socket` for the daemon at `api`. Its state file is loaded
    /// from the directory `state`. In swarm scope an unreadable file fails each request instead.
    pub fn open(api: &Path, socket: Socket, state: &Path, scope: Scope) -> Result<Self, Error> {
        let new_driver = |state| Driver::new(AsyncClient::at(api), state, scope);
        let mut driver = match StateFile::open(state) {
            // If a managed plugin exits, Docker delays its own start, and then disables the plugin.
            Err(error) if scope == Scope::Swarm => {
                tracing::error!(%error, "the plugin refuses all requests");
                new_driver(StateFile::default()).refusing(&error)
            }
            state => new_driver(state?),
        };
        if scope == Scope::Local {
            driver.remembered_rules = RememberedRules::open(state)?;
            driver.sandboxes = Some(Sandboxes::beside(api));
        }
        Ok(Self { driver: Rc::new(driver), socket })
    }

    /// Sets the socket of Docker Engine, from which a local-scope driver then reads the names of
    /// networks and containers.
    #[must_use]
    pub fn with_engine(self, engine: Option<&Path>) -> Self {
        if let Some(socket) = engine.filter(|_| self.driver.scope == Scope::Local) {
            self.driver.engine.get_or_init(|| engine::Engine::new(socket));
        }
        self
    }

    /// Declares that the plugin runs inside the daemon, so that it does not probe the API's socket
    /// before each request.
    #[must_use]
    pub fn in_daemon(self) -> Self {
        self.driver.is_in_daemon.set(true);
        self
    }

    /// Serves Docker until the future is dropped. It must run in a [`LocalSet`].
    pub async fn serve(self) {
        let Self { driver, socket } = self;
        let mut connections = JoinSet::new();
        let mut cleanups = JoinSet::new();
        cleanups.spawn_local(remove_leftovers(Rc::clone(&driver)));
        cleanups.spawn_local(watch_engine(Rc::clone(&driver)));
        let creator = Rc::clone(&driver);
        cleanups.spawn_local(async move { creator.create_deferred_networks().await });
        let mut was_connected = false;
        loop {
            tokio::select! {
                Some(_) = connections.join_next() => {
                    was_connected = true;
                    if connections.is_empty() && !driver.engine_process.get().is_running() {
                        driver.creation_times.take();
                    }
                }
                Some(_) = cleanups.join_next() => {}
                () = driver.cleanup_wakeup.notified() => {
                    let task_driver = Rc::clone(&driver);
                    cleanups.spawn_local(retry_cleanup(async move || task_driver.clean_up_once().await));
                }
                // Engine 29 also closes idle connections.
                () = tokio::time::sleep(ENGINE_IDLE_TIMEOUT), if was_connected && connections.is_empty() => {
                    if !driver.engine_process.get().is_running() {
                        was_connected = false;
                        driver.follow_engine(EngineProcess::default());
                        driver.schedule_orphan_cleanup();
                    }
                }
                accepted = socket.accept() => match accepted {
                    Ok(stream) => {
                        let peer = EngineProcess::of(&stream);
                        driver.engine_process.set(peer);
                        driver.follow_engine(peer);
                        connections.spawn_local(serve_connection(stream, peer, Rc::clone(&driver)));
                    }
                    Err(error) => {
                        tracing::warn!(%error, "cannot accept a connection from Docker");
                        tokio::time::sleep(ACCEPT_RETRY_INTERVAL).await;
                    }
                },
            }
        }
    }
}

/// Runs the plugin as its own process, until SIGINT or SIGTERM. `DOCKER_HOST` names its engine.
pub fn run(api: &Path, socket: &Path, state: &Path, scope: Scope) -> Result<(), Error> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime =
        runtime.map_err(|error| Error::System("starting the async runtime".into(), error))?;
    LocalSet::new().block_on(&runtime, async {
        let signal_error = |error| Error::System("installing signal handlers".into(), error);
        let mut terminate = signal(SignalKind::terminate()).map_err(signal_error)?;
        let mut interrupt = signal(SignalKind::interrupt()).map_err(signal_error)?;
        let socket = Socket::open(socket)?;
        let docker_host = std::env::var("DOCKER_HOST").unwrap_or_default();
        let engine = docker_host.strip_prefix("unix://").map(Path::new);
        let plugin = Plugin::open(api, socket, state, scope)?.with_engine(engine);
        tell_systemd(&[NotifyState::Ready]);
        tracing::info!("ready");
        tokio::select! {
            () = plugin.serve() => {}
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
        Ok(())
    })
}

/// Cleans up at start: removes the address reservations of a previous plugin process or, in a
/// swarm, networks marked for removal.
async fn remove_leftovers(driver: Rc<Driver>) {
    if driver.scope == Scope::Local {
        return retry_cleanup(async || driver.release_stale_reservations().await).await;
    }
    loop {
        retry_cleanup(async || driver.remove_freed_networks(|_| true).await).await;
        tokio::time::sleep(CLEANUP_INTERVAL).await;
    }
}

async fn watch_engine(driver: Rc<Driver>) {
    let Some(engine) = driver.engine.get() else { return };
    let sync_aliases = async || {
        if driver.sandboxes.as_ref().is_some_and(Sandboxes::has_links) {
            driver.follow_engine(engine.process().await);
        }
        let describer = aliases::Describer::of_driver(engine, driver.api().await, &driver);
        tokio::try_join!(describer.run(), driver.remove_unlisted_endpoints(engine)).map(drop)
    };
    let alias_task = tasks::retry_event_stream("read the names of containers", sync_aliases);
    tokio::join!(alias_task, driver.confirm_networks(), driver.report_network_names(engine));
}

/// Retries a clean-up until it succeeds, however long the daemon is down.
async fn retry_cleanup(remove: impl AsyncFn() -> Result<()>) {
    while let Err(error) = remove().await {
        tracing::debug!(%error, "clean-up failed; retrying");
        tokio::time::sleep(CLEANUP_INTERVAL).await;
    }
}

async fn serve_connection(stream: UnixStream, peer: EngineProcess, driver: Rc<Driver>) {
    let service = service_fn(|request| async { Ok::<_, !>(respond(&driver, peer, request).await) });
    if let Err(error) = http1::Builder::new().serve_connection(TokioIo::new(stream), service).await
    {
        tracing::debug!(%error, "connection to Docker lost");
    }
}

/// Handles one HTTP request from Docker. An error is returned in the JSON field `Err`, which Docker
/// shows to the user.
async fn respond(
    driver: &Driver,
    peer: EngineProcess,
    request: Request<Incoming>,
) -> Response<Full<Bytes>> {
    let method = request.uri().path().trim_start_matches('/').to_owned();
    let result = async {
        // The body is JSON, whatever its content type.
        let body = Limited::new(request.into_body(), MAX_REQUEST_BYTES).collect().await;
        let mut body = parse_body(&body.map_err(DriverError::Body)?.to_bytes())?;
        // The key is a path in the mount namespace of the connection's peer.
        if let (Some(sandboxes), Some(Value::String(key))) =
            (&driver.sandboxes, body.get_mut("SandboxKey"))
        {
            let path = sandboxes.locate(peer, Path::new(key)).map_err(DriverError::Sandbox)?;
            *key = path.to_string_lossy().into_owned();
        }
        driver.handle(&method, body).await
    };
    let error_reply = |status, message: String| (status, json!({ "Err": message }));
    let (status, json) = match result.await {
        Ok(Some(json)) => (StatusCode::OK, json),
        // Docker recognizes an unimplemented method by this status.
        Ok(None) => {
            error_reply(StatusCode::NOT_FOUND, format!("method `{method}` is not implemented"))
        }
        Err(error) => {
            tracing::warn!(method, %error, "Docker request failed");
            error_reply(StatusCode::INTERNAL_SERVER_ERROR, error.to_string())
        }
    };
    let mut response = Response::new(Full::new(Bytes::from(json.to_string())));
    *response.status_mut() = status;
    response
}

/// Parses a JSON request body. An empty body gives `null`.
fn parse_body(bytes: &[u8]) -> Result<Value> {
    if bytes.trim_ascii().is_empty() {
        return Ok(Value::Null);
    }
    Ok(serde_json::from_slice(bytes)?)
}

/// For fuzzing: handles one Docker plugin request while no heddle daemon is reachable.
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) fn dry_run(method: &str, request: &str) -> Result<(), Box<dyn std::error::Error>> {
    let driver = Driver::new(AsyncClient::at(Path::new("/")), StateFile::default(), Scope::Local);
    driver.daemon_is_down.set(true);
    FuzzDriver(driver).call(method, request).map(drop)
}

/// A Docker driver without its HTTP server, for fuzzing.
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) struct FuzzDriver(Driver);

#[cfg(any(test, feature = "fuzzing"))]
impl FuzzDriver {
    pub(crate) fn open(api: &Path, state: &Path) -> Result<Self, Error> {
        Ok(Self(Driver::new(AsyncClient::at(api), StateFile::open(state)?, Scope::Local)))
    }

    pub(crate) fn call(&self, method: &str, request: &str) -> crate::fuzz::Outcome {
        use crate::fuzz::Effect;

        let body = parse_body(request.as_bytes())?;
        let endpoint = driver::object_name(body["EndpointID"].as_str().unwrap_or_default());
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let is_object = body.is_object();
        runtime.block_on(self.0.handle(method, body))?;
        Ok(match method {
            "NetworkDriver.CreateEndpoint" if is_object => Effect::Attached(endpoint),
            "NetworkDriver.DeleteEndpoint" if is_object => Effect::Detached(endpoint),
            _ => Effect::Other,
        })
    }
}
