//! HTTP client for the daemon's API socket, used by the commands and the container plugins.

use std::path::{Path, PathBuf};
use std::time::Duration;

use http_body_util::{BodyExt, Full};
use hyper::body::{Bytes, Incoming};
use hyper::client::conn::http1;
use hyper::{Method, Request, Response};
use hyper_util::rt::TokioIo;
use serde_json::Value;
use tokio::net::UnixStream;
use tokio::runtime::Runtime;
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::Error;

/// Asynchronous client for the local daemon's API socket.
#[derive(Debug, Clone)]
pub struct AsyncClient {
    socket_path: PathBuf,
}

/// Blocking API client for commands.
#[derive(Debug)]
pub struct Client {
    async_client: AsyncClient,
    runtime: Runtime,
}

/// The timeout for an API response. It does not apply to streamed responses.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(20);

impl Client {
    /// Creates a client for the API at `socket`.
    pub fn new(socket: &Path) -> Result<Self, Error> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(|error| Error::System("start the async runtime", error))?;
        Ok(Self { async_client: AsyncClient::at(socket), runtime })
    }

    /// Sends a GET request.
    pub fn fetch(&self, path: &str) -> Result<Value, Error> {
        self.call(Method::GET, path, None)
    }

    /// Sends a request and returns the response body.
    pub fn call(&self, method: Method, path: &str, body: Option<&Value>) -> Result<Value, Error> {
        self.runtime.block_on(self.async_client.call(method, path, body))
    }

    /// Passes each line of a streamed response to `consume`, until the stream ends or `consume`
    /// fails.
    pub fn lines<E: From<Error>>(
        &self,
        path: &str,
        mut consume: impl FnMut(&str) -> Result<(), E>,
    ) -> Result<(), E> {
        self.runtime.block_on(async {
            let mut lines = self.async_client.lines(path).await?;
            while let Some(line) = lines.next().await? {
                consume(&line)?;
            }
            Ok(())
        })
    }

    /// The underlying [`AsyncClient`], for use with [`block_on`](Self::block_on).
    pub fn heddle(&self) -> &AsyncClient {
        &self.async_client
    }

    /// Runs a future on the client's runtime.
    pub fn block_on<T>(&self, work: impl Future<Output = T>) -> T {
        self.runtime.block_on(work)
    }

    /// Passes each chunk of a streamed response to `consume`, until the stream ends or `consume`
    /// fails. The first SIGINT or SIGTERM deletes `path`, which ends the stream cleanly; the second
    /// returns at once.
    pub fn until_interrupted<E: From<Error>>(
        &self,
        path: &str,
        query: &str,
        mut consume: impl FnMut(&[u8]) -> Result<(), E>,
    ) -> Result<(), E> {
        self.runtime.block_on(async {
            let mut signals = Signals::listen()?;
            let mut body = self.async_client.open_stream(&format!("{path}?{query}")).await?;
            let mut was_interrupted = false;
            loop {
                tokio::select! {
                    chunk = self.async_client.next_chunk(&mut body) => match chunk? {
                        Some(chunk) => consume(&chunk)?,
                        None => return Ok(()),
                    },
                    () = signals.next() => {
                        if std::mem::replace(&mut was_interrupted, true) {
                            return Ok(());
                        }
                        // The response status of the DELETE request is ignored, because the stream
                        // may have ended already.
                        let _ = self.async_client.send(Method::DELETE, path, None).await?;
                    }
                }
            }
        })
    }

    /// Waits until the socket no longer accepts connections.
    pub fn wait_until_gone(&self) -> Result<(), Error> {
        let wait_for_exit = async {
            while self.async_client.is_listening().await {
                tokio::time::sleep(EXIT_POLL_INTERVAL).await;
            }
        };
        let to_timeout_error = |_| Error::StillRunning(RESPONSE_TIMEOUT);
        self.runtime.block_on(async {
            tokio::time::timeout(RESPONSE_TIMEOUT, wait_for_exit).await.map_err(to_timeout_error)
        })
    }
}

impl AsyncClient {
    /// Creates a client for the API at `socket`.
    pub fn at(socket: &Path) -> Self {
        Self { socket_path: socket.to_owned() }
    }

    /// Whether the socket accepts connections.
    pub async fn is_listening(&self) -> bool {
        UnixStream::connect(&self.socket_path).await.is_ok()
    }

    /// Sends a request and returns the response body.
    pub async fn call(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<Value, Error> {
        let round_trip = async {
            let response = self.send(method, path, body).await?;
            self.read_json(self.check_status(response).await?).await
        };
        let result = tokio::time::timeout(RESPONSE_TIMEOUT, round_trip).await;
        result.map_err(|_| Error::Timeout(RESPONSE_TIMEOUT))?
    }

    /// Opens a streamed response for reading by line.
    pub async fn lines(&self, path: &str) -> Result<Lines<'_>, Error> {
        Ok(Lines { client: self, body: self.open_stream(path).await?, buffer: Vec::new() })
    }

    async fn open_stream(&self, path: &str) -> Result<Incoming, Error> {
        self.check_status(self.send(Method::GET, path, None).await?).await
    }

    async fn next_chunk(&self, body: &mut Incoming) -> Result<Option<Bytes>, Error> {
        let Some(frame) = body.frame().await else { return Ok(None) };
        let frame = frame.map_err(|error| self.disconnect_error(error))?;
        Ok(Some(frame.into_data().unwrap_or_default()))
    }

    async fn send(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<Response<Incoming>, Error> {
        let stream = UnixStream::connect(&self.socket_path)
            .await
            .map_err(|source| Error::Unreachable { socket: self.socket_path.clone(), source })?;
        let (mut sender, connection) =
            http1::handshake(TokioIo::new(stream)).await.map_err(|e| self.disconnect_error(e))?;
        tokio::spawn(connection);
        let body = body.map(Value::to_string).unwrap_or_default();
        let request = Request::builder().method(method).uri(path).header("host", "heddle");
        let request = request.body(Full::new(Bytes::from(body)))?;
        sender.send_request(request).await.map_err(|e| self.disconnect_error(e))
    }

    /// The body of a successful response, or the error that an unsuccessful one reports.
    async fn check_status(&self, response: Response<Incoming>) -> Result<Incoming, Error> {
        let status = response.status();
        let body = response.into_body();
        if status.is_success() {
            return Ok(body);
        }
        let api_error = self.read_json(body).await?["error"].as_str().map(str::to_owned);
        let message = api_error.unwrap_or_else(|| format!("heddle returned HTTP {status}"));
        Err(Error::Rejected { status, message })
    }

    /// The whole body of a response; null if it is not JSON.
    async fn read_json(&self, body: Incoming) -> Result<Value, Error> {
        let body = body.collect().await.map_err(|error| self.disconnect_error(error))?;
        Ok(serde_json::from_slice(&body.to_bytes()).unwrap_or(Value::Null))
    }

    fn disconnect_error(&self, source: hyper::Error) -> Error {
        Error::Disconnected { socket: self.socket_path.clone(), source }
    }
}

/// The lines of a streamed response.
pub struct Lines<'h> {
    client: &'h AsyncClient,
    body: Incoming,
    buffer: Vec<u8>,
}

impl Lines<'_> {
    /// The next line; `None` after the last.
    pub async fn next(&mut self) -> Result<Option<String>, Error> {
        self.read_until(|buffer| buffer.iter().position(|&byte| byte == b'\n')).await
    }

    /// All complete lines that have arrived, and at least one; `None` after the last.
    pub async fn next_batch(&mut self) -> Result<Option<String>, Error> {
        self.read_until(|buffer| buffer.iter().rposition(|&byte| byte == b'\n')).await
    }

    async fn read_until(
        &mut self,
        find_end: fn(&[u8]) -> Option<usize>,
    ) -> Result<Option<String>, Error> {
        loop {
            if let Some(end) = find_end(&self.buffer) {
                let text = String::from_utf8_lossy(&self.buffer[..end]).trim_end().to_owned();
                self.buffer.drain(..=end);
                return Ok(Some(text));
            }
            match self.client.next_chunk(&mut self.body).await? {
                Some(chunk) => self.buffer.extend_from_slice(&chunk),
                None => return Ok(None),
            }
        }
    }
}

/// Listens for the signals that end a command: SIGINT and SIGTERM.
pub struct Signals {
    interrupt: Signal,
    terminate: Signal,
}

impl Signals {
    /// Installs handlers for SIGINT and SIGTERM.
    pub fn listen() -> Result<Self, Error> {
        let signal_error = |error| Error::System("install signal handlers", error);
        let install_handler = |kind| signal(kind).map_err(signal_error);
        let interrupt = install_handler(SignalKind::interrupt())?;
        Ok(Self { interrupt, terminate: install_handler(SignalKind::terminate())? })
    }

    /// Waits for the next signal.
    pub async fn next(&mut self) {
        tokio::select! {
            _ = self.interrupt.recv() => {}
            _ = self.terminate.recv() => {}
        }
    }
}
