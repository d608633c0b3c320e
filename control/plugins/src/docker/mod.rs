//! Networks of Docker Engine: what it asks of a network driver becomes objects of heddle's API.
//!
//! The engine posts JSON to a Unix socket, `NetworkDriver.CreateNetwork` and the like (moby, `libnetwork/drivers/remote/api`),
//! and waits for each answer with locks of its own: so answers are quick, come a second time as they did the first, and
//! never need anything of the engine. It does not tell a second time which networks there are, so they are
//! kept ([`Book`]).

mod book;
mod driver;
mod engine;
mod forgotten;
mod ipam;
pub mod managed;
mod message;
mod options;
mod services;
mod swarm;

use std::convert::Infallible;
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

use book::Book;
use driver::Driver;

pub use services::Watcher;

pub use swarm::Scope;

/// A longer request is refused.
const MOST_BYTES: usize = 1 << 20;
/// How long to wait when there is no descriptor for the engine.
const BREATH: Duration = Duration::from_millis(100);
/// When what was left behind is looked for again, and how long after its last connection an engine is gone.
const LATER: Duration = Duration::from_secs(5);

/// What the engine talks to.
pub struct Plugin {
    driver: Rc<Driver>,
    socket: Socket,
}

impl Plugin {
    /// Listens by `socket`, for the heddle whose API is at `api`. What has to be kept is in `state`.
    ///
    /// # Errors
    ///
    /// [`Error`] when what it has kept can't be read.
    pub fn open(api: &Path, socket: Socket, state: &Path, scope: Scope) -> Result<Self, Error> {
        let driver = Rc::new(Driver::new(AsyncClient::at(api), Book::open(state)?, scope));
        Ok(Self { driver, socket })
    }

    /// Answers the engine for as long as it is polled, in a [`LocalSet`].
    pub async fn serve(self) {
        let Self { driver, socket } = self;
        let (mut conversations, mut chores) = (JoinSet::new(), JoinSet::new());
        let own = Rc::clone(&driver);
        chores.spawn_local(async move {
            if own.scope == Scope::Local {
                return insist(async || own.let_all_go().await).await;
            }
            loop {
                insist(async || own.remove_freed(|_| true).await).await;
                tokio::time::sleep(LATER).await;
            }
        });
        let mut has_talked = false;
        loop {
            tokio::select! {
                Some(_) = conversations.join_next() => has_talked = true,
                Some(_) = chores.join_next() => {}
                () = driver.has_changed.notified() => {
                    let own = Rc::clone(&driver);
                    chores.spawn_local(insist(async move || own.forget_earlier().await));
                }
                // An engine keeps its connections for as long as it lives.
                () = tokio::time::sleep(LATER), if has_talked && conversations.is_empty() => {
                    has_talked = false;
                    driver.expect_another();
                }
                accepted = socket.accept() => match accepted {
                    Ok(stream) => {
                        conversations.spawn_local(converse(stream, Rc::clone(&driver)));
                    }
                    Err(error) => {
                        tracing::warn!(%error, "the engine was not accepted");
                        tokio::time::sleep(BREATH).await;
                    }
                },
            }
        }
    }
}

/// Answers the engine until it is told to end.
///
/// # Errors
///
/// Those of [`Plugin::open`], and when it can't listen at `socket`.
pub fn run(api: &Path, socket: &Path, state: &Path, scope: Scope) -> Result<(), Error> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime =
        runtime.map_err(|error| Error::System("starting the async runtime".into(), error))?;
    LocalSet::new().block_on(&runtime, async {
        let failed = |error| Error::System("installing signal handlers".into(), error);
        let mut terminate = signal(SignalKind::terminate()).map_err(failed)?;
        let mut interrupt = signal(SignalKind::interrupt()).map_err(failed)?;
        let socket = Socket::open(socket)?;
        let plugin = Plugin::open(api, socket, state, scope)?;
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

/// Has what was left behind be removed, however long there is no heddle.
async fn insist(remove: impl AsyncFn() -> Result<(), String>) {
    while let Err(why) = remove().await {
        tracing::debug!(why, "something may be held for nobody");
        tokio::time::sleep(LATER).await;
    }
}

async fn converse(stream: UnixStream, driver: Rc<Driver>) {
    let service = service_fn(|request| {
        let driver = Rc::clone(&driver);
        async move { Ok::<_, Infallible>(answer(&driver, request).await) }
    });
    if let Err(error) = http1::Builder::new().serve_connection(TokioIo::new(stream), service).await
    {
        tracing::debug!(%error, "the engine went away");
    }
}

/// The engine shows people the text in `Err`.
async fn answer(driver: &Driver, request: Request<Incoming>) -> Response<Full<Bytes>> {
    let method = request.uri().path().trim_start_matches('/').to_owned();
    let answer = match body(request).await {
        Ok(body) => driver.answer(&method, body).await,
        Err(why) => Err(why),
    };
    let (status, json) = match answer {
        Ok(Some(json)) => (StatusCode::OK, json),
        // By which the engine knows that a method is not there.
        Ok(None) => (StatusCode::NOT_FOUND, json!({ "Err": format!("heddle has no `{method}`") })),
        Err(why) => {
            tracing::warn!(method, why, "the engine was refused something");
            (StatusCode::INTERNAL_SERVER_ERROR, json!({ "Err": why }))
        }
    };
    let mut response = Response::new(Full::new(Bytes::from(json.to_string())));
    *response.status_mut() = status;
    response
}

/// Whatever its content type says; nothing is `null`.
async fn body(request: Request<Incoming>) -> Result<Value, String> {
    let collected = Limited::new(request.into_body(), MOST_BYTES).collect().await;
    read(&collected.map_err(|error| error.to_string())?.to_bytes())
}

fn read(bytes: &[u8]) -> Result<Value, String> {
    if bytes.trim_ascii().is_empty() {
        return Ok(Value::Null);
    }
    serde_json::from_slice(bytes).map_err(|error| format!("the request is not JSON: {error}"))
}

/// Answers an engine on a host that has no heddle.
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) fn answer_alone(method: &str, request: &str) -> Result<(), String> {
    let driver = Driver::new(AsyncClient::at(Path::new("/")), Book::default(), Scope::Local);
    driver.is_given_up.set(true);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let answer = driver.answer(method, read(request.as_bytes())?);
    runtime.map_err(|error| error.to_string())?.block_on(answer).map(drop)
}
