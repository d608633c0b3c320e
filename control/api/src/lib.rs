//! The daemon's API server: HTTP/1.1 and JSON on a Unix socket.
//!
//! | request | what it does |
//! |---|---|
//! | `GET /v1/ports`, `networks`, `fdb`, `neighbors`, `groups`, `peers`, `sas`, `keys`, `cluster`, `services`, `connections`, `duplicates`, `drops`, `counters`, `workers` | what [`show`](show) shows; `fdb`, `neighbors`, `groups` and `connections` take `?limit=N` |
//! | `POST /v1/networks`, `endpoints`, `peers`, `remotes`, `services` | creates an object with the keys of `[[network]]`, `[[port]]`, `[[peer]]`, `[[remote]]` or `[[service]]`; a remote needs a `name` here |
//! | `GET`, `PATCH`, `DELETE /v1/networks/NAME`, and so on | shows, changes (RFC 7396) or removes one; a remote moves by its `peer`; `backends` of a service may be a table of those that change, `{"web-1": {"weight": 2}, "web-2": null}` |
//! | `POST /v1/cluster/init`, `leave` | creates or leaves a cluster; `{"force": true}` leaves without the managers' consent |
//! | `POST /v1/cluster/token` | returns the join token for a `role`: `worker`, or `manager` (root only); `{"rotate": true}` generates a new one |
//! | `POST /v1/cluster/join` | joins with a `token`, at the address of a `manager` |
//! | `POST /v1/cluster/appoint`, `dismiss` | changes the `role` of a `host` (to `manager`: root only); removes a `host` |
//! | `POST /v1/cluster/rotate-keys` | rotates the gossip keys |
//! | `GET`, `POST /v1/cluster/pools` | returns pool usage (`taken` of `all`); replaces the subnet `pools`, each with a `base` prefix and a subnet `length` |
//! | `POST /v1/reload` | reloads the configuration file |
//! | `POST /v1/stop` | stops the daemon; `{"detach": true}` also removes its devices |
//! | `POST /v1/upgrade` | hot restart into `binary`, by default the path that the daemon was started from (root only) |
//! | `GET /v1/trace?filter=WORDS&count=N` | traces packets: one line of JSON each, with its `steps` and their `text` |
//! | `GET /v1/capture?port=NAME&filter=WORDS&count=N&snaplen=BYTES&buffer=BYTES` | captures frames of a port, or of `all`, as pcapng; one capture at a time |
//! | `POST /v1/explain` | simulates a `packet` that arrives `from` a port: a `flow` of a `protocol` from `source` to `destination`, or a `frame` in hex |
//! | `GET /v1/secrets` | returns the keys of all security associations (root only) |
//! | `DELETE /v1/capture` | ends the running capture; its client gets the queued frames and statistics |
//!
//! Each request is authorized by the client's peer credentials. An error response has a status and
//! `{"error": TEXT, "problems": [...]}`, each problem with its `kind`, `key`, `found`, `expected`
//! and `advice`.
//!
//! Requests are handled on the control thread, between its other work; each borrows the [`Daemon`]
//! once, without waiting. Unread output waits in the client's own task, so a slow client blocks
//! only itself, and for at most [`CLIENT_TIMEOUT`].
#![forbid(unsafe_code)]

mod allocation;
mod body;
mod capture;
mod cluster;
mod explain;
pub mod metrics;
mod openapi;
pub mod query;
mod response;
mod route;
pub mod secrets;
pub mod show;
#[cfg(test)]
mod tests;
mod trace;
mod upgrade;

use std::cell::{Cell, RefCell};
use std::convert::Infallible;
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
use tokio::sync::{Notify, Semaphore};
use tokio::task::JoinSet;

/// Timeout for a client to send its request and to read a response.
pub const CLIENT_TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum number of concurrent clients; others wait.
const MAX_CLIENTS: usize = 128;
/// Time allowed for pending responses at shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(500);
/// Retry interval after a failed accept, as when file descriptors run out.
const ACCEPT_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// What requests are answered from.
pub struct Api {
    daemon: Rc<RefCell<Daemon>>,
    /// For those who may only look, so that they hold up nobody who may do more.
    places: Semaphore,
    /// Whether somebody follows packets.
    followed: Rc<Cell<bool>>,
    /// Whether somebody captures.
    capturing: Rc<Cell<capture::CaptureState>>,
    /// Who has another heddle take over.
    upgrades: Option<UnboundedSender<UpgradeRequest>>,
}

impl Api {
    /// Answers from `daemon`.
    pub fn new(daemon: Rc<RefCell<Daemon>>) -> Self {
        Self {
            daemon,
            places: Semaphore::new(MAX_CLIENTS / 2),
            followed: Rc::default(),
            capturing: Rc::default(),
            upgrades: None,
        }
    }

    /// The same, which passes on that another heddle is to take over.
    pub fn with_upgrades(self, upgrades: UnboundedSender<UpgradeRequest>) -> Self {
        Self { upgrades: Some(upgrades), ..self }
    }

    /// Serves clients until `end` is told; then lets answers that are under way be taken, and gives the socket back. It
    /// runs in a [`LocalSet`](tokio::task::LocalSet).
    pub async fn serve(self, socket: Socket, end: Rc<Notify>) -> Socket {
        let this = Rc::new(self);
        let places = Arc::new(Semaphore::new(MAX_CLIENTS));
        let mut clients = JoinSet::new();
        loop {
            let accepted = async {
                let place = Arc::clone(&places).acquire_owned().await;
                (socket.accept().await, place)
            };
            tokio::select! {
                biased;
                // First: who comes later is another heddle's client.
                () = end.notified() => break,
                Some(_) = clients.join_next() => {}
                (accepted, place) = accepted => match accepted {
                    Ok(stream) => {
                        let this = Rc::clone(&this);
                        clients.spawn_local(async move {
                            this.converse(stream).await;
                            drop(place);
                        });
                    }
                    Err(error) => {
                        tracing::warn!(%error, "cannot accept an API connection");
                        tokio::time::sleep(ACCEPT_RETRY_INTERVAL).await;
                    }
                },
            }
        }
        // Its client gets the end of the file.
        this.capturing.set(this.capturing.get().ending());
        let farewell = async { while clients.join_next().await.is_some() {} };
        let _ = tokio::time::timeout(SHUTDOWN_TIMEOUT, farewell).await;
        socket
    }

    /// One connection, which carries one request.
    async fn converse(self: Rc<Self>, stream: UnixStream) {
        let role = role(&stream, &self.daemon.borrow().host().viewers);
        let place = (role < Role::Admin).then(|| self.places.try_acquire());
        if let Some(Err(_)) = place {
            return;
        }
        let streaming = Rc::new(Cell::new(false));
        let service = service_fn(|request: Request<Incoming>| {
            let (this, streaming) = (Rc::clone(&self), Rc::clone(&streaming));
            async move {
                let answer = this.answer(request, role).await;
                streaming.set(answer.is_stream());
                Ok::<_, Infallible>(answer.into_response())
            }
        });
        let mut http = http1::Builder::new();
        http.timer(TokioTimer::new()).header_read_timeout(CLIENT_TIMEOUT).keep_alive(false);
        let mut connection = std::pin::pin!(http.serve_connection(TokioIo::new(stream), service));
        loop {
            tokio::select! {
                ended = connection.as_mut() => {
                    if let Err(error) = ended {
                        tracing::debug!(%error, "API client disconnected");
                    }
                    return;
                }
                () = tokio::time::sleep(CLIENT_TIMEOUT) => {
                    // A stream ends by itself when nobody takes from it.
                    if !streaming.get() {
                        return;
                    }
                }
            }
        }
    }
}
