//! The RPC client: one connection to one host, with one request at a time.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use http_body_util::{BodyExt, Full, Limited};
use hyper::Request;
use hyper::body::Bytes;
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper::header::HOST;
use hyper_util::rt::TokioIo;
use rustix::net::sockopt;
use rustls::client::ClientConfig;
use rustls::pki_types::ServerName;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::net::TcpStream;
use tokio::task::spawn_local;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use super::{CONNECT_TIMEOUT, ErrorResponse, MAX_RESPONSE_BYTES, RpcError};
use crate::pki::verifiers::Rejection;

/// The RPC client for one host. It connects on demand and keeps the connection.
pub(crate) struct RpcClient {
    to: SocketAddr,
    tls: Arc<ClientConfig>,
    connection: Option<SendRequest<Full<Bytes>>>,
    /// Whether `connection` was just opened and has not carried a request yet.
    is_unused: bool,
    keepalive: Option<Duration>,
    pub(super) handshake_timeout: Duration,
}

impl RpcClient {
    pub(crate) fn new(to: SocketAddr, tls: Arc<ClientConfig>) -> Self {
        let handshake_timeout = CONNECT_TIMEOUT;
        Self { to, tls, connection: None, is_unused: false, keepalive: None, handshake_timeout }
    }

    /// Enables TCP keepalive: probes start after `idle_time` without traffic, and the connection
    /// fails after twice that time.
    pub(crate) fn with_keepalive(self, idle_time: Duration) -> Self {
        Self { keepalive: Some(idle_time), ..self }
    }

    /// Changes the host's address, and closes the connection to the old one.
    pub(crate) fn set_address(&mut self, to: SocketAddr) {
        if self.to != to {
            self.to = to;
            self.connection = None;
        }
    }

    /// Ends the connection. The next request opens another.
    pub(crate) fn close(&mut self) {
        self.connection = None;
    }

    /// Opens the connection ahead of a request, so that the caller can tell a connect error from an
    /// error after the request was sent.
    pub(crate) async fn open(&mut self) -> Result<(), RpcError> {
        self.connection = Some(self.connect_in_time().await?);
        self.is_unused = true;
        Ok(())
    }

    /// Sends a request and waits for the response, without a timeout. Cancelling the future closes
    /// the connection.
    pub(crate) async fn call<T: DeserializeOwned>(
        &mut self,
        path: &str,
        body: &impl Serialize,
    ) -> Result<T, RpcError> {
        let is_fresh = std::mem::take(&mut self.is_unused);
        let body = Full::new(Bytes::from(serde_json::to_vec(body)?));
        let request = Request::post(path).header(HOST, "heddle").body(body);
        let request = request.map_err(RpcError::refused)?;
        let is_usable = |connection: &SendRequest<_>| {
            connection.is_ready() || is_fresh && !connection.is_closed()
        };
        let mut connection = match self.connection.take().filter(is_usable) {
            Some(connection) => connection,
            None => self.connect_in_time().await?,
        };
        let broken_error = |error| RpcError::Broken(self.to, error);
        let response = connection.send_request(request).await.map_err(broken_error)?;
        let status = response.status();
        let body = Limited::new(response.into_body(), MAX_RESPONSE_BYTES).collect().await;
        let body = body.map_err(RpcError::refused)?.to_bytes();
        self.connection = Some(connection);
        if status.is_success() {
            return Ok(serde_json::from_slice(&body)?);
        }
        Err(match serde_json::from_slice(&body)? {
            ErrorResponse::Refused(reason) => RpcError::Refused(reason),
            ErrorResponse::Elsewhere(leader) => RpcError::Elsewhere(leader),
            ErrorResponse::Dismissed => RpcError::Dismissed,
        })
    }

    async fn connect_in_time(&self) -> Result<SendRequest<Full<Bytes>>, RpcError> {
        timeout(CONNECT_TIMEOUT, self.connect()).await.map_err(|_| RpcError::Silent(self.to))?
    }

    async fn connect(&self) -> Result<SendRequest<Full<Bytes>>, RpcError> {
        let connect_error = |error| RpcError::Unreachable(self.to, error);
        let stream = timeout(self.handshake_timeout, TcpStream::connect(self.to)).await;
        let stream = stream.map_err(|_| RpcError::Silent(self.to))?.map_err(connect_error)?;
        stream.set_nodelay(true).map_err(connect_error)?;
        if let Some(idle_time) = self.keepalive {
            enable_keepalive(&stream, idle_time).map_err(connect_error)?;
        }
        let connector = TlsConnector::from(Arc::clone(&self.tls));
        let stream = connector.connect(ServerName::from(self.to.ip()), stream).await;
        let stream =
            TokioIo::new(stream.map_err(|error| match Rejection::from_io_error(&error) {
                Some(Rejection::Worker) => RpcError::Worker(self.to),
                Some(reason @ (Rejection::Certificate(_) | Rejection::OtherToken)) => {
                    RpcError::Untrusted(self.to, reason.to_string())
                }
                Some(rejection) => connect_error(io::Error::other(rejection.to_string())),
                None => connect_error(error),
            })?);
        let broken_error = |error| RpcError::Broken(self.to, error);
        let (sender, connection) = handshake(stream).await.map_err(broken_error)?;
        // The connection's I/O task ends when its request sender is dropped.
        spawn_local(connection);
        Ok(sender)
    }
}

/// Enables TCP keepalive, to detect a peer that has lost its address or its power without closing
/// the connection.
fn enable_keepalive(stream: &TcpStream, idle_time: Duration) -> io::Result<()> {
    sockopt::set_socket_keepalive(stream, true)?;
    sockopt::set_tcp_keepidle(stream, idle_time)?;
    sockopt::set_tcp_keepintvl(stream, idle_time / 3)?;
    Ok(sockopt::set_tcp_keepcnt(stream, 3)?)
}
