//! The HTTP/1.1 server for `/metrics`, on the metrics thread. One request per connection.

use std::convert::Infallible;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use http_body_util::Full;
use hyper::body::{Bytes, Incoming};
use hyper::header::{ALLOW, CONTENT_TYPE, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc::UnboundedSender;
use tokio::sync::{Mutex, Semaphore, oneshot};
use tokio::time::{Instant, sleep, timeout};

use super::page::CONTENT_TYPE as TEXT;
use super::{ScrapeRequest, families};

/// Where the metrics are.
const PATH: &str = "/metrics";
/// How long a page is served from the cache.
const PAGE_TTL: Duration = Duration::from_secs(1);
/// Timeout for a client to send its request and read the page.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of concurrent clients; others wait.
const MAX_CLIENTS: usize = 16;
/// Retry interval after a failed bind or accept.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// The cached page and the time it was requested.
struct PageCache {
    wish: UnboundedSender<ScrapeRequest>,
    latest: Mutex<Option<(Instant, Bytes)>>,
}

/// Serves clients at an address, as soon as that can be had. Whoever started this has tried it once.
pub(super) async fn serve(
    address: SocketAddr,
    tried: io::Result<std::net::TcpListener>,
    wish: UnboundedSender<ScrapeRequest>,
) {
    let listener = listen(address, tried).await;
    let pages = Rc::new(PageCache { wish, latest: Mutex::default() });
    let places = Arc::new(Semaphore::new(MAX_CLIENTS));
    loop {
        let place = Arc::clone(&places).acquire_owned().await;
        match listener.accept().await {
            Ok((stream, _)) => {
                let pages = Rc::clone(&pages);
                tokio::task::spawn_local(async move {
                    serve_client(&pages, stream).await;
                    drop(place);
                });
            }
            Err(error) => {
                tracing::warn!(%error, "cannot accept a metrics connection");
                sleep(RETRY_INTERVAL).await;
            }
        }
    }
}

/// Another heddle may have the address, or the host not yet.
async fn listen(address: SocketAddr, tried: io::Result<std::net::TcpListener>) -> TcpListener {
    let mut is_told = false;
    let mut tried = tried.and_then(TcpListener::from_std);
    loop {
        let error = match tried {
            Ok(listener) => return listener,
            Err(error) => error,
        };
        if !std::mem::replace(&mut is_told, true) {
            let advice = match error.kind() {
                ErrorKind::AddrInUse => {
                    "the port is in use: set `metrics` in [host] to another address, or to \"off\""
                }
                _ => "retrying: check `metrics` in [host], or set it to \"off\"",
            };
            tracing::warn!(%address, %error, advice, "cannot bind the metrics listener");
        }
        sleep(RETRY_INTERVAL).await;
        tried = TcpListener::bind(address).await;
    }
}

async fn serve_client(pages: &PageCache, stream: TcpStream) {
    let service = service_fn(|request: Request<Incoming>| async move {
        Ok::<_, Infallible>(pages.answer(request.method(), request.uri().path()).await)
    });
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new()).header_read_timeout(CLIENT_TIMEOUT).keep_alive(false);
    let served = timeout(CLIENT_TIMEOUT, http.serve_connection(TokioIo::new(stream), service));
    if let Ok(Err(error)) = served.await {
        tracing::debug!(%error, "metrics client disconnected");
    }
}

impl PageCache {
    async fn answer(&self, method: &Method, path: &str) -> Response<Full<Bytes>> {
        if path != PATH {
            return error_response(StatusCode::NOT_FOUND, "the metrics are at /metrics\n");
        }
        if ![Method::GET, Method::HEAD].contains(method) {
            let mut refusal = error_response(StatusCode::METHOD_NOT_ALLOWED, "use GET or HEAD\n");
            refusal.headers_mut().insert(ALLOW, HeaderValue::from_static("GET, HEAD"));
            return refusal;
        }
        match self.latest().await {
            Some(page) => {
                let mut response = Response::new(Full::new(page));
                response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(TEXT));
                response
            }
            None => error_response(StatusCode::SERVICE_UNAVAILABLE, "heddle is shutting down\n"),
        }
    }

    /// A page that is fresh enough; nothing when control is gone. Who comes while one is made waits for it.
    async fn latest(&self) -> Option<Bytes> {
        let mut latest = self.latest.lock().await;
        if let Some((at, page)) = &*latest
            && at.elapsed() < PAGE_TTL
        {
            return Some(page.clone());
        }
        let (client, numbers) = oneshot::channel();
        let now = Instant::now();
        self.wish.send(ScrapeRequest(client)).ok()?;
        let (mut reading, rest) = numbers.await.ok()?;
        reading.complete(rest).await;
        let page = Bytes::from(families::page(&reading));
        *latest = Some((now, page.clone()));
        Some(page)
    }
}

fn error_response(status: StatusCode, sentence: &'static str) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::new(Bytes::from_static(sentence.as_bytes())));
    *response.status_mut() = status;
    response
}
