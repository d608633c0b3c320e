//! The RPC client and server between cluster hosts: HTTP/1.1 and JSON over mutual TLS, one request
//! at a time per connection, on the cluster thread.
//!
//! A member presents its cluster certificate, a joining host a self-signed one. Unauthenticated
//! connections have tight limits, and the oldest is closed when there are too many.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use http_body_util::{BodyExt, Full, Limited};
use hyper::body::{Bytes, Incoming};
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper::header::HOST;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use rustix::net::sockopt::{
    set_socket_keepalive, set_tcp_keepcnt, set_tcp_keepidle, set_tcp_keepintvl,
};
use rustls::client::ClientConfig;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::server::ServerConfig;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use thiserror::Error;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{AbortHandle, spawn_local};
use tokio::time::{Instant, sleep, timeout};
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::rate_limit::ConnectionLimiter;
use crate::pki::certificate::HostClaims;
use crate::pki::verifiers::is_worker_error;
use crate::rpc::limits::MAX_RESPONSE_BYTES;
use crate::{HostId, Role};

/// The protocol in a connection (RFC 7301).
pub(crate) const PROTOCOL: &[u8] = b"heddle-cluster/1";
/// The timeout for connecting, including the TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a member's connection may be idle.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
/// How long a connection may be silent until it is tried, and then until it ends.
const KEEPALIVE: Duration = Duration::from_secs(3);
/// The timeout for reading a request, and the lifetime of an unauthenticated connection.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum concurrent connections of non-members and unfinished handshakes.
pub(crate) const MAX_UNAUTHENTICATED: usize = 128;
/// Maximum concurrent connections of one member.
const MAX_CONNECTIONS_PER_MEMBER: usize = 32;
/// The request size limits: of a non-member; of a worker, which may list all its record sets; and
/// of a manager, which may send a snapshot.
const MAX_REQUEST_BYTES: [usize; 3] = [16 << 10, 16 << 20, 256 << 20];
/// After this many rejected connections, accepting pauses for this long.
const REJECT_BACKOFF: (u64, Duration) = (32, Duration::from_millis(2));
/// The delay after an `accept` error, which is likely to recur.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Why a request to another cluster host failed.
#[derive(Debug, Error)]
pub enum RpcError {
    /// No connection could be made.
    #[error("cannot connect to {0}: {1}")]
    Unreachable(SocketAddr, io::Error),
    /// It can't let anybody join.
    #[error("{0} is a worker of its cluster: specify a manager")]
    Worker(SocketAddr),
    /// It said nothing in time.
    #[error("connection to {0} timed out")]
    Silent(SocketAddr),
    /// The connection ended too early.
    #[error("connection to {0} lost: {1}")]
    Broken(SocketAddr, hyper::Error),
    /// It does not lead the managers: somebody else does, if there is anybody.
    #[error("{}", elsewhere(*.0))]
    Elsewhere(Option<SocketAddr>),
    /// This host does not belong to the cluster any more.
    #[error("this host was removed from the cluster")]
    Dismissed,
    /// It won't.
    #[error("{0}")]
    Refused(String),
    /// It speaks another language.
    #[error("invalid message, possibly from another version of heddle: {0}")]
    Nonsense(#[from] serde_json::Error),
}

impl RpcError {
    /// Whether another manager, or the same one later, may do it.
    pub(crate) fn is_passing(&self) -> bool {
        matches!(
            self,
            Self::Unreachable(..)
                | Self::Worker(_)
                | Self::Silent(_)
                | Self::Broken(..)
                | Self::Elsewhere(_)
        )
    }
}

fn elsewhere(leader: Option<SocketAddr>) -> String {
    match leader {
        Some(leader) => format!("the leader is the manager at {leader}"),
        None => "the cluster has no leader: no majority of its managers is reachable".to_owned(),
    }
}

/// The body of an error response.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum ErrorResponse {
    Refused(String),
    Elsewhere(Option<SocketAddr>),
    Dismissed,
}

/// The RPC client for one host. It connects on demand and keeps the connection.
pub(crate) struct RpcClient {
    to: SocketAddr,
    tls: Arc<ClientConfig>,
    open: Option<SendRequest<Full<Bytes>>>,
    is_alert: bool,
}

impl RpcClient {
    pub(crate) fn new(to: SocketAddr, tls: Arc<ClientConfig>) -> Self {
        Self { to, tls, open: None, is_alert: false }
    }

    /// Notices within seconds that nobody is there any more, also while it waits for an answer.
    pub(crate) fn alert(self) -> Self {
        Self { is_alert: true, ..self }
    }

    /// Leads to another address from now on, if the host is there by now.
    pub(crate) fn turn(&mut self, to: SocketAddr) {
        if self.to != to {
            (self.to, self.open) = (to, None);
        }
    }

    /// Asks for something and waits for the answer, however long that takes. If this is given up before its end, so is
    /// the connection.
    pub(crate) async fn ask<T: DeserializeOwned>(
        &mut self,
        path: &str,
        body: &impl Serialize,
    ) -> Result<T, RpcError> {
        let body = Full::new(Bytes::from(serde_json::to_vec(body)?));
        let request = Request::post(path).header(HOST, "heddle").body(body);
        let request = request.map_err(|error| RpcError::Refused(error.to_string()))?;
        let open = self.open.take().filter(SendRequest::is_ready);
        let mut open = match open {
            Some(open) => open,
            None => timeout(CONNECT_TIMEOUT, self.connect())
                .await
                .map_err(|_| RpcError::Silent(self.to))??,
        };
        let broken = |error| RpcError::Broken(self.to, error);
        let response = open.send_request(request).await.map_err(broken)?;
        let status = response.status();
        let body = Limited::new(response.into_body(), MAX_RESPONSE_BYTES).collect().await;
        let body = body.map_err(|error| RpcError::Refused(error.to_string()))?.to_bytes();
        self.open = Some(open);
        if status.is_success() {
            return Ok(serde_json::from_slice(&body)?);
        }
        Err(match serde_json::from_slice(&body)? {
            ErrorResponse::Refused(why) => RpcError::Refused(why),
            ErrorResponse::Elsewhere(leader) => RpcError::Elsewhere(leader),
            ErrorResponse::Dismissed => RpcError::Dismissed,
        })
    }

    async fn connect(&self) -> Result<SendRequest<Full<Bytes>>, RpcError> {
        let unreachable = |error| RpcError::Unreachable(self.to, error);
        let stream = TcpStream::connect(self.to).await.map_err(unreachable)?;
        stream.set_nodelay(true).map_err(unreachable)?;
        if self.is_alert {
            keep_alive(&stream).map_err(unreachable)?;
        }
        let connector = TlsConnector::from(Arc::clone(&self.tls));
        let stream = connector.connect(ServerName::from(self.to.ip()), stream).await;
        let stream = match stream {
            Err(error) if is_worker_error(&error) => return Err(RpcError::Worker(self.to)),
            stream => TokioIo::new(stream.map_err(unreachable)?),
        };
        let broken = |error| RpcError::Broken(self.to, error);
        let (open, connection) = handshake(stream).await.map_err(broken)?;
        // It ends with what sends by it.
        spawn_local(connection);
        Ok(open)
    }
}

/// Who has lost its address, or its power, can't even end a connection.
fn keep_alive(stream: &TcpStream) -> io::Result<()> {
    set_socket_keepalive(stream, true)?;
    set_tcp_keepidle(stream, KEEPALIVE)?;
    set_tcp_keepintvl(stream, KEEPALIVE / 3)?;
    Ok(set_tcp_keepcnt(stream, 3)?)
}

/// Who asks.
#[derive(Debug, Clone)]
pub(crate) struct Caller {
    /// A member's, if the cluster stands for its certificate.
    pub(crate) pass: Option<HostClaims>,
    /// What was shown.
    pub(crate) certificate: CertificateDer<'static>,
}

/// Authenticates callers and serves their requests.
pub(crate) trait RpcHandler: 'static {
    /// Whom a certificate is for.
    fn pass(&self, shown: &CertificateDer<'_>) -> Option<HostClaims>;

    /// Whether a member is at an address.
    fn expects(&self, from: IpAddr) -> bool;

    /// Answers a request.
    async fn answer(&self, caller: &Caller, path: &str, body: &[u8]) -> Result<Vec<u8>, RpcError>;
}

/// The server's connections, oldest first, each with the handle that aborts it.
#[derive(Default)]
struct OpenConnections(RefCell<BTreeMap<Option<HostId>, BTreeMap<u64, AbortHandle>>>);

impl OpenConnections {
    /// Has one more of a member, or of a stranger. The oldest one ends if there are too many.
    fn add(&self, host: Option<HostId>, number: u64, task: AbortHandle) {
        let mut all = self.0.borrow_mut();
        let open = all.entry(host).or_default();
        open.insert(number, task);
        let most = if host.is_some() { MAX_CONNECTIONS_PER_MEMBER } else { MAX_UNAUTHENTICATED };
        if open.len() > most
            && let Some((_, oldest)) = open.pop_first()
        {
            oldest.abort();
        }
    }

    fn remove(&self, host: Option<HostId>, number: u64) -> Option<AbortHandle> {
        let mut all = self.0.borrow_mut();
        let open = all.get_mut(&host)?;
        let task = open.remove(&number);
        if open.is_empty() {
            all.remove(&host);
        }
        task
    }
}

/// Lets others ask, until it is dropped.
pub(crate) async fn serve(
    listener: TcpListener,
    tls: Arc<ServerConfig>,
    desk: Rc<impl RpcHandler>,
) {
    let open = Rc::new(OpenConnections::default());
    let mut tasks = tokio::task::JoinSet::new();
    let turnstiles = Rc::new(RefCell::new(ConnectionLimiter::new(Instant::now())));
    for number in 0.. {
        let (stream, from) = loop {
            tokio::select! {
                Some(_) = tasks.join_next() => {}
                accepted = listener.accept() => match accepted {
                    Ok((stream, from)) => break (stream, from.ip()),
                    Err(_) => sleep(ACCEPT_RETRY_DELAY).await,
                }
            }
        };
        let is_counted = !desk.expects(from);
        if is_counted && !turnstiles.borrow_mut().admit(from, Instant::now()) {
            drop(stream);
            if number % REJECT_BACKOFF.0 == 0 {
                sleep(REJECT_BACKOFF.1).await;
            }
            continue;
        }
        let counted = is_counted.then(|| Rc::clone(&turnstiles));
        let (tls, desk, all) = (Arc::clone(&tls), Rc::clone(&desk), Rc::clone(&open));
        let task = tasks.spawn_local(async move {
            let mut host = None;
            if let Ok(Ok((stream, caller))) =
                timeout(CONNECT_TIMEOUT, accept_tls(stream, tls, &*desk)).await
            {
                host = caller.pass.map(|pass| pass.host);
                if let Some(member) = host {
                    counted.inspect(|turnstiles| turnstiles.borrow_mut().pardon(member, from));
                    let task = all.remove(None, number);
                    task.into_iter().for_each(|task| all.add(host, number, task));
                    serve_http(stream, caller, desk).await;
                } else {
                    let _ = timeout(REQUEST_TIMEOUT, serve_http(stream, caller, desk)).await;
                }
            }
            all.remove(host, number);
        });
        open.add(None, number, task);
    }
}

type Stream = tokio_rustls::server::TlsStream<TcpStream>;

async fn accept_tls(
    stream: TcpStream,
    tls: Arc<ServerConfig>,
    desk: &impl RpcHandler,
) -> io::Result<(Stream, Caller)> {
    stream.set_nodelay(true)?;
    let stream = TlsAcceptor::from(tls).accept(stream).await?;
    let shown = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
    let certificate = shown.ok_or(io::ErrorKind::PermissionDenied)?.clone().into_owned();
    let pass = desk.pass(&certificate);
    Ok((stream, Caller { pass, certificate }))
}

async fn serve_http(stream: Stream, caller: Caller, desk: Rc<impl RpcHandler>) {
    let service = service_fn(|request| respond(request, &caller, &*desk));
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new()).header_read_timeout(IDLE_TIMEOUT);
    // A stranger asks once.
    http.keep_alive(caller.pass.is_some());
    if let Err(error) = http.serve_connection(TokioIo::new(stream), service).await {
        tracing::debug!(%error, "cluster connection closed with an error");
    }
}

async fn respond(
    request: Request<Incoming>,
    caller: &Caller,
    desk: &impl RpcHandler,
) -> Result<Response<Full<Bytes>>, hyper::http::Error> {
    let (head, body) = request.into_parts();
    let [of_stranger, of_worker, of_manager] = MAX_REQUEST_BYTES;
    let most = caller.pass.map_or(of_stranger, |pass| match pass.role {
        Role::Worker => of_worker,
        Role::Manager => of_manager,
    });
    let body = timeout(REQUEST_TIMEOUT, Limited::new(body, most).collect()).await;
    let answer = match body {
        Ok(Ok(body)) => desk.answer(caller, head.uri.path(), &body.to_bytes()).await,
        Ok(Err(error)) => Err(RpcError::Refused(error.to_string())),
        Err(_) => Err(RpcError::Refused("timed out reading the request".to_owned())),
    };
    let (status, body) = match answer {
        Ok(answer) => (StatusCode::OK, answer),
        Err(failure) => {
            let no = match failure {
                RpcError::Elsewhere(leader) => ErrorResponse::Elsewhere(leader),
                RpcError::Dismissed => ErrorResponse::Dismissed,
                failure => ErrorResponse::Refused(failure.to_string()),
            };
            (StatusCode::CONFLICT, serde_json::to_vec(&no).unwrap_or_default())
        }
    };
    Response::builder().status(status).body(Full::new(Bytes::from(body)))
}
