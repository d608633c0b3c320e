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

use super::HostId;
use super::certificate::Pass;
use super::library::MOST_ANSWERED;
use super::roster::Role;
use super::trust::has_met_worker;
use super::turnstile::Turnstiles;

/// The protocol in a connection (RFC 7301).
pub(super) const PROTOCOL: &[u8] = b"heddle-cluster/1";
/// The timeout for connecting, including the TLS handshake.
const GREETING: Duration = Duration::from_secs(5);
/// How long a member's connection may be idle.
const IDLE: Duration = Duration::from_secs(120);
/// How long a connection may be silent until it is tried, and then until it ends.
const KEEPALIVE: Duration = Duration::from_secs(3);
/// The timeout for reading a request, and the lifetime of an unauthenticated connection.
const PATIENCE: Duration = Duration::from_secs(30);
/// Maximum concurrent connections of non-members and unfinished handshakes.
pub(super) const STRANGERS: usize = 128;
/// Maximum concurrent connections of one member.
const OF_MEMBER: usize = 32;
/// The request size limits: of a non-member; of a worker, which may list all its record sets; and
/// of a manager, which may send a snapshot.
const MOST: [usize; 3] = [16 << 10, 16 << 20, 256 << 20];
/// After this many rejected connections, accepting pauses for this long.
const TURNED_AWAY: (u64, Duration) = (32, Duration::from_millis(2));
/// The delay after an `accept` error, which is likely to recur.
const PAUSE: Duration = Duration::from_millis(100);

/// Why a request to another cluster host failed.
#[derive(Debug, Error)]
pub enum Failure {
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

impl Failure {
    /// Whether another manager, or the same one later, may do it.
    pub(super) fn is_passing(&self) -> bool {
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
pub(super) enum No {
    Refused(String),
    Elsewhere(Option<SocketAddr>),
    Dismissed,
}

/// The RPC client for one host. It connects on demand and keeps the connection.
pub(super) struct Line {
    to: SocketAddr,
    tls: Arc<ClientConfig>,
    open: Option<SendRequest<Full<Bytes>>>,
    is_alert: bool,
}

impl Line {
    pub(super) fn new(to: SocketAddr, tls: Arc<ClientConfig>) -> Self {
        Self { to, tls, open: None, is_alert: false }
    }

    /// Notices within seconds that nobody is there any more, also while it waits for an answer.
    pub(super) fn alert(self) -> Self {
        Self { is_alert: true, ..self }
    }

    /// Leads to another address from now on, if the host is there by now.
    pub(super) fn turn(&mut self, to: SocketAddr) {
        if self.to != to {
            (self.to, self.open) = (to, None);
        }
    }

    /// Asks for something and waits for the answer, however long that takes. If this is given up before its end, so is
    /// the connection.
    pub(super) async fn ask<T: DeserializeOwned>(
        &mut self,
        path: &str,
        body: &impl Serialize,
    ) -> Result<T, Failure> {
        let body = Full::new(Bytes::from(serde_json::to_vec(body)?));
        let request = Request::post(path).header(HOST, "heddle").body(body);
        let request = request.map_err(|error| Failure::Refused(error.to_string()))?;
        let open = self.open.take().filter(SendRequest::is_ready);
        let mut open = match open {
            Some(open) => open,
            None => {
                timeout(GREETING, self.connect()).await.map_err(|_| Failure::Silent(self.to))??
            }
        };
        let broken = |error| Failure::Broken(self.to, error);
        let response = open.send_request(request).await.map_err(broken)?;
        let status = response.status();
        let body = Limited::new(response.into_body(), MOST_ANSWERED).collect().await;
        let body = body.map_err(|error| Failure::Refused(error.to_string()))?.to_bytes();
        self.open = Some(open);
        if status.is_success() {
            return Ok(serde_json::from_slice(&body)?);
        }
        Err(match serde_json::from_slice(&body)? {
            No::Refused(why) => Failure::Refused(why),
            No::Elsewhere(leader) => Failure::Elsewhere(leader),
            No::Dismissed => Failure::Dismissed,
        })
    }

    async fn connect(&self) -> Result<SendRequest<Full<Bytes>>, Failure> {
        let unreachable = |error| Failure::Unreachable(self.to, error);
        let stream = TcpStream::connect(self.to).await.map_err(unreachable)?;
        stream.set_nodelay(true).map_err(unreachable)?;
        if self.is_alert {
            keep_alive(&stream).map_err(unreachable)?;
        }
        let connector = TlsConnector::from(Arc::clone(&self.tls));
        let stream = connector.connect(ServerName::from(self.to.ip()), stream).await;
        let stream = match stream {
            Err(error) if has_met_worker(&error) => return Err(Failure::Worker(self.to)),
            stream => TokioIo::new(stream.map_err(unreachable)?),
        };
        let broken = |error| Failure::Broken(self.to, error);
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
pub(super) struct Caller {
    /// A member's, if the cluster stands for its certificate.
    pub(super) pass: Option<Pass>,
    /// What was shown.
    pub(super) certificate: CertificateDer<'static>,
}

/// Authenticates callers and serves their requests.
pub(super) trait Desk: 'static {
    /// Whom a certificate is for.
    fn pass(&self, shown: &CertificateDer<'_>) -> Option<Pass>;

    /// Whether a member is at an address.
    fn expects(&self, from: IpAddr) -> bool;

    /// Answers a request.
    async fn answer(&self, caller: &Caller, path: &str, body: &[u8]) -> Result<Vec<u8>, Failure>;
}

/// The server's connections, oldest first, each with the handle that aborts it.
#[derive(Default)]
struct Open(RefCell<BTreeMap<Option<HostId>, BTreeMap<u64, AbortHandle>>>);

impl Open {
    /// Has one more of a member, or of a stranger. The oldest one ends if there are too many.
    fn add(&self, host: Option<HostId>, number: u64, task: AbortHandle) {
        let mut all = self.0.borrow_mut();
        let open = all.entry(host).or_default();
        open.insert(number, task);
        let most = if host.is_some() { OF_MEMBER } else { STRANGERS };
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
pub(super) async fn serve(listener: TcpListener, tls: Arc<ServerConfig>, desk: Rc<impl Desk>) {
    let open = Rc::new(Open::default());
    let mut tasks = tokio::task::JoinSet::new();
    let turnstiles = Rc::new(RefCell::new(Turnstiles::new(Instant::now())));
    for number in 0.. {
        let (stream, from) = loop {
            tokio::select! {
                Some(_) = tasks.join_next() => {}
                accepted = listener.accept() => match accepted {
                    Ok((stream, from)) => break (stream, from.ip()),
                    Err(_) => sleep(PAUSE).await,
                }
            }
        };
        let is_counted = !desk.expects(from);
        if is_counted && !turnstiles.borrow_mut().admit(from, Instant::now()) {
            drop(stream);
            if number % TURNED_AWAY.0 == 0 {
                sleep(TURNED_AWAY.1).await;
            }
            continue;
        }
        let counted = is_counted.then(|| Rc::clone(&turnstiles));
        let (tls, desk, all) = (Arc::clone(&tls), Rc::clone(&desk), Rc::clone(&open));
        let task = tasks.spawn_local(async move {
            let mut host = None;
            if let Ok(Ok((stream, caller))) = timeout(GREETING, greet(stream, tls, &*desk)).await {
                host = caller.pass.map(|pass| pass.host);
                if let Some(member) = host {
                    counted.inspect(|turnstiles| turnstiles.borrow_mut().pardon(member, from));
                    let task = all.remove(None, number);
                    task.into_iter().for_each(|task| all.add(host, number, task));
                    converse(stream, caller, desk).await;
                } else {
                    let _ = timeout(PATIENCE, converse(stream, caller, desk)).await;
                }
            }
            all.remove(host, number);
        });
        open.add(None, number, task);
    }
}

type Stream = tokio_rustls::server::TlsStream<TcpStream>;

async fn greet(
    stream: TcpStream,
    tls: Arc<ServerConfig>,
    desk: &impl Desk,
) -> io::Result<(Stream, Caller)> {
    stream.set_nodelay(true)?;
    let stream = TlsAcceptor::from(tls).accept(stream).await?;
    let shown = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
    let certificate = shown.ok_or(io::ErrorKind::PermissionDenied)?.clone().into_owned();
    let pass = desk.pass(&certificate);
    Ok((stream, Caller { pass, certificate }))
}

async fn converse(stream: Stream, caller: Caller, desk: Rc<impl Desk>) {
    let service = service_fn(|request| respond(request, &caller, &*desk));
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new()).header_read_timeout(IDLE);
    // A stranger asks once.
    http.keep_alive(caller.pass.is_some());
    if let Err(error) = http.serve_connection(TokioIo::new(stream), service).await {
        tracing::debug!(%error, "cluster connection closed with an error");
    }
}

async fn respond(
    request: Request<Incoming>,
    caller: &Caller,
    desk: &impl Desk,
) -> Result<Response<Full<Bytes>>, hyper::http::Error> {
    let (head, body) = request.into_parts();
    let [of_stranger, of_worker, of_manager] = MOST;
    let most = caller.pass.map_or(of_stranger, |pass| match pass.role {
        Role::Worker => of_worker,
        Role::Manager => of_manager,
    });
    let body = timeout(PATIENCE, Limited::new(body, most).collect()).await;
    let answer = match body {
        Ok(Ok(body)) => desk.answer(caller, head.uri.path(), &body.to_bytes()).await,
        Ok(Err(error)) => Err(Failure::Refused(error.to_string())),
        Err(_) => Err(Failure::Refused("timed out reading the request".to_owned())),
    };
    let (status, body) = match answer {
        Ok(answer) => (StatusCode::OK, answer),
        Err(failure) => {
            let no = match failure {
                Failure::Elsewhere(leader) => No::Elsewhere(leader),
                Failure::Dismissed => No::Dismissed,
                failure => No::Refused(failure.to_string()),
            };
            (StatusCode::CONFLICT, serde_json::to_vec(&no).unwrap_or_default())
        }
    };
    Response::builder().status(status).body(Full::new(Bytes::from(body)))
}
