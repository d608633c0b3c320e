//! The HTTP/1.1 server for `/metrics`, on the metrics thread. One request per connection.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use http_body_util::Full;
use hyper::body::{Bytes, Incoming};
use hyper::header::{ALLOW, CONTENT_TYPE, HeaderValue};
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc::UnboundedSender;
use tokio::sync::{Mutex, Semaphore, oneshot};
use tokio::time::{Instant, sleep, timeout};

use super::{ScrapeRequest, families};
use crate::{CLIENT_TIMEOUT, http_server};

const PAGE_CONTENT_TYPE: HeaderValue =
    HeaderValue::from_static("text/plain; version=0.0.4; charset=utf-8");
const PAGE_TTL: Duration = Duration::from_secs(1);
/// Maximum number of concurrent clients; others wait.
const MAX_CLIENTS: usize = 16;
/// Retry interval after a failed bind or accept.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// Caches the rendered metrics, with the time at which their snapshot was requested.
struct PageCache {
    scrape_requests: UnboundedSender<ScrapeRequest>,
    cached_page: Mutex<Option<(Instant, Bytes)>>,
}

/// Serves metrics on `address`. `first_attempt` is the result of the caller's `bind`; if that
/// failed, binding is retried.
pub(super) async fn serve(
    address: SocketAddr,
    first_attempt: io::Result<std::net::TcpListener>,
    scrape_requests: UnboundedSender<ScrapeRequest>,
) {
    let listener = bind_with_retry(address, first_attempt).await;
    let page_cache = Rc::new(PageCache { scrape_requests, cached_page: Mutex::default() });
    let client_slots = Arc::new(Semaphore::new(MAX_CLIENTS));
    loop {
        let permit = Arc::clone(&client_slots).acquire_owned().await;
        match listener.accept().await {
            Ok((stream, _)) => {
                let page_cache = Rc::clone(&page_cache);
                tokio::task::spawn_local(async move {
                    serve_client(&page_cache, stream).await;
                    drop(permit);
                });
            }
            Err(error) => {
                tracing::warn!(%error, "cannot accept a metrics connection");
                sleep(RETRY_INTERVAL).await;
            }
        }
    }
}

/// Retries until the bind succeeds: another process may have the port, or the address may not be
/// assigned yet.
async fn bind_with_retry(
    address: SocketAddr,
    first_attempt: io::Result<std::net::TcpListener>,
) -> TcpListener {
    let error = match first_attempt.and_then(TcpListener::from_std) {
        Ok(listener) => return listener,
        Err(error) => error,
    };
    let advice = match error.kind() {
        ErrorKind::AddrInUse => {
            "the port is in use: set `metrics` in [host] to another address, or to \"off\""
        }
        _ => "retrying: check `metrics` in [host], or set it to \"off\"",
    };
    tracing::warn!(%address, %error, advice, "cannot bind the metrics listener");
    loop {
        sleep(RETRY_INTERVAL).await;
        if let Ok(listener) = TcpListener::bind(address).await {
            return listener;
        }
    }
}

async fn serve_client(pages: &PageCache, stream: TcpStream) {
    let service = service_fn(|request: Request<Incoming>| async move {
        Ok::<_, !>(pages.respond(request.method(), request.uri().path()).await)
    });
    let connection = http_server().serve_connection(TokioIo::new(stream), service);
    if let Ok(Err(error)) = timeout(CLIENT_TIMEOUT, connection).await {
        tracing::debug!(%error, "metrics client disconnected");
    }
}

impl PageCache {
    async fn respond(&self, method: &Method, path: &str) -> Response<Full<Bytes>> {
        if path != "/metrics" {
            return error_response(StatusCode::NOT_FOUND, "the metrics are at /metrics\n");
        }
        if ![Method::GET, Method::HEAD].contains(method) {
            let mut response = error_response(StatusCode::METHOD_NOT_ALLOWED, "use GET or HEAD\n");
            response.headers_mut().insert(ALLOW, HeaderValue::from_static("GET, HEAD"));
            return response;
        }
        let Some(page) = self.current_page().await else {
            return error_response(StatusCode::SERVICE_UNAVAILABLE, "heddle is shutting down\n");
        };
        let mut response = Response::new(Full::new(page));
        response.headers_mut().insert(CONTENT_TYPE, PAGE_CONTENT_TYPE);
        response
    }

    /// The cached page, or a new one if it has expired; `None` if the control thread has exited.
    /// Concurrent requests wait for the same page.
    async fn current_page(&self) -> Option<Bytes> {
        let mut cached_page = self.cached_page.lock().await;
        if let Some((created, page)) = &*cached_page
            && created.elapsed() < PAGE_TTL
        {
            return Some(page.clone());
        }
        let (sender, receiver) = oneshot::channel();
        let now = Instant::now();
        self.scrape_requests.send(ScrapeRequest(sender)).ok()?;
        let (mut snapshot, deferred) = receiver.await.ok()?;
        snapshot.read_deferred(deferred).await;
        let page = Bytes::from(families::render_page(&snapshot));
        *cached_page = Some((now, page.clone()));
        Some(page)
    }
}

fn error_response(status: StatusCode, message: &'static str) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::new(Bytes::from_static(message.as_bytes())));
    *response.status_mut() = status;
    response
}
