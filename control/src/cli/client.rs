//! HTTP client for the daemon's API socket, used by the commands and the container plug-ins.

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

use super::Failure;

/// Asynchronous client for the local daemon's API socket.
#[derive(Debug, Clone)]
pub(crate) struct Heddle {
    socket: PathBuf,
}

/// Blocking API client for commands.
#[derive(Debug)]
pub(crate) struct Client {
    heddle: Heddle,
    runtime: Runtime,
}

/// Timeout for a response; streams may pause for longer.
const PATIENCE: Duration = Duration::from_secs(30);
/// Polling interval while waiting for the daemon to exit.
const LOOK: Duration = Duration::from_millis(20);

impl Client {
    /// Will talk to the heddle at `socket`.
    pub(crate) fn new(socket: &Path) -> Result<Self, Failure> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(|error| Failure::failed(error.to_string()))?;
        Ok(Self { heddle: Heddle::at(socket), runtime })
    }

    /// Asks for `path`.
    pub(crate) fn fetch(&self, path: &str) -> Result<Value, Failure> {
        self.call(Method::GET, path, None)
    }

    /// Sends a request and waits for the whole answer.
    pub(crate) fn call(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<Value, Failure> {
        self.runtime.block_on(self.heddle.call(method, path, body))
    }

    /// Asks for `path` and hands over each line of the answer, until it ends or `take` fails.
    pub(super) fn lines(
        &self,
        path: &str,
        mut take: impl FnMut(&str) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        self.runtime.block_on(async {
            let mut lines = self.heddle.lines(path).await?;
            while let Some(line) = lines.next().await? {
                take(&line)?;
            }
            Ok(())
        })
    }

    /// The heddle that it talks to.
    pub(super) fn heddle(&self) -> &Heddle {
        &self.heddle
    }

    /// Does something that talks to it, and waits for the end.
    pub(super) fn block_on<T>(&self, work: impl Future<Output = T>) -> T {
        self.runtime.block_on(work)
    }

    /// Asks for `path` and hands over the answer piece by piece, until it ends or `take` fails.
    /// Ctrl-C, or SIGTERM, deletes `path`, so that the answer ends in good order; the second time
    /// it ends at once.
    pub(super) fn until_interrupted(
        &self,
        path: &str,
        query: &str,
        mut take: impl FnMut(&[u8]) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        self.runtime.block_on(async {
            let mut signals = Signals::listen()?;
            let mut body = self.heddle.open(&format!("{path}?{query}")).await?;
            let mut asked = false;
            loop {
                tokio::select! {
                    piece = self.heddle.piece(&mut body) => match piece? {
                        Some(piece) => take(&piece)?,
                        None => return Ok(()),
                    },
                    () = signals.next() => {
                        if std::mem::replace(&mut asked, true) {
                            return Ok(());
                        }
                        // If it has ended by itself meanwhile, so much the better.
                        let _ = self.heddle.send(Method::DELETE, path, None).await?;
                    }
                }
            }
        })
    }

    /// Waits until nobody listens at the socket any more.
    pub(super) fn wait_until_gone(&self) -> Result<(), Failure> {
        let gone = async {
            while self.heddle.is_there().await {
                tokio::time::sleep(LOOK).await;
            }
        };
        let late = |_| Failure::failed(format!("heddle did not stop within {PATIENCE:?}"));
        self.runtime.block_on(async { tokio::time::timeout(PATIENCE, gone).await.map_err(late) })
    }
}

impl Heddle {
    /// The one whose API is at `socket`.
    pub(crate) fn at(socket: &Path) -> Self {
        Self { socket: socket.to_owned() }
    }

    /// Whether somebody listens there.
    pub(crate) async fn is_there(&self) -> bool {
        UnixStream::connect(&self.socket).await.is_ok()
    }

    /// Sends a request and waits for the whole answer.
    pub(crate) async fn call(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<Value, Failure> {
        let exchange = async { whole(self.send(method, path, body).await?).await };
        let late = || Failure::failed(format!("heddle did not respond within {PATIENCE:?}"));
        tokio::time::timeout(PATIENCE, exchange).await.map_err(|_| late())?
    }

    /// The same about something that may not be there: `None` then.
    pub(crate) async fn try_call(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<Option<Value>, Failure> {
        match self.call(method, path, body).await {
            Ok(answer) => Ok(Some(answer)),
            Err(failure) if failure.is_missing() => Ok(None),
            Err(failure) => Err(failure),
        }
    }

    /// Asks for `path`, whose answer is lines.
    pub(super) async fn lines(&self, path: &str) -> Result<Lines<'_>, Failure> {
        Ok(Lines { heddle: self, body: self.open(path).await?, text: Vec::new() })
    }

    /// Asks for `path`; the body of the answer, which may go on for long.
    async fn open(&self, path: &str) -> Result<Incoming, Failure> {
        let response = self.send(Method::GET, path, None).await?;
        if response.status().is_success() {
            return Ok(response.into_body());
        }
        let message = format!("heddle returned HTTP {}", response.status());
        Err(whole(response).await.err().unwrap_or_else(|| Failure::failed(message)))
    }

    /// The next piece of a body, unless it has ended.
    async fn piece(&self, body: &mut Incoming) -> Result<Option<Bytes>, Failure> {
        let Some(frame) = body.frame().await else { return Ok(None) };
        let frame = frame.map_err(|error| self.broken(&error))?;
        Ok(Some(frame.into_data().unwrap_or_default()))
    }

    async fn send(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<Response<Incoming>, Failure> {
        let stream = UnixStream::connect(&self.socket).await.map_err(|e| self.unreachable(&e))?;
        let (mut sender, connection) =
            http1::handshake(TokioIo::new(stream)).await.map_err(|e| self.broken(&e))?;
        tokio::spawn(connection);
        let body = body.map(Value::to_string).unwrap_or_default();
        let request = Request::builder().method(method).uri(path).header("host", "heddle");
        let request = request.body(Full::new(Bytes::from(body)));
        let request = request.map_err(|error| Failure::wrong(error.to_string()))?;
        sender.send_request(request).await.map_err(|e| self.broken(&e))
    }

    fn unreachable(&self, error: &std::io::Error) -> Failure {
        let socket = self.socket.display();
        let advice = match error.kind() {
            std::io::ErrorKind::NotFound | std::io::ErrorKind::ConnectionRefused => {
                "is heddle running? Use --api to specify its socket"
            }
            std::io::ErrorKind::PermissionDenied => {
                "access requires root or membership in the group heddle or heddle-view"
            }
            _ => "use --api to specify heddle's socket",
        };
        Failure::failed(format!("cannot connect to heddle at {socket}: {error}; {advice}"))
    }

    fn broken(&self, error: &hyper::Error) -> Failure {
        Failure::failed(format!("{}: API connection lost: {error}", self.socket.display()))
    }
}

/// The lines of an answer that goes on.
pub(super) struct Lines<'h> {
    heddle: &'h Heddle,
    body: Incoming,
    text: Vec<u8>,
}

impl Lines<'_> {
    /// The next one; `None` after the last.
    pub(super) async fn next(&mut self) -> Result<Option<String>, Failure> {
        loop {
            if let Some(end) = self.text.iter().position(|&byte| byte == b'\n') {
                let line: Vec<u8> = self.text.drain(..=end).collect();
                return Ok(Some(String::from_utf8_lossy(&line).trim_end().to_owned()));
            }
            match self.heddle.piece(&mut self.body).await? {
                Some(piece) => self.text.extend_from_slice(&piece),
                None => return Ok(None),
            }
        }
    }
}

/// The signals that end a command: SIGINT and SIGTERM.
pub(super) struct Signals {
    interrupt: Signal,
    terminate: Signal,
}

impl Signals {
    pub(super) fn listen() -> Result<Self, Failure> {
        let failed = |error| Failure::failed(format!("cannot install signal handlers: {error}"));
        let listen = |kind| signal(kind).map_err(failed);
        let interrupt = listen(SignalKind::interrupt())?;
        Ok(Self { interrupt, terminate: listen(SignalKind::terminate())? })
    }

    /// The next wish that it ends.
    pub(super) async fn next(&mut self) {
        tokio::select! {
            _ = self.interrupt.recv() => {}
            _ = self.terminate.recv() => {}
        }
    }
}

/// The contents of an answer, or the failure that it tells of.
async fn whole(response: Response<Incoming>) -> Result<Value, Failure> {
    let status = response.status();
    let body = response.into_body().collect().await;
    let bytes = body.map_err(|error| Failure::failed(error.to_string()))?.to_bytes();
    let json: Value = serde_json::from_slice(&bytes).unwrap_or(Value::Null);
    if status.is_success() {
        return Ok(json);
    }
    let said = json.get("error").and_then(Value::as_str);
    let message = said.map_or_else(|| format!("heddle returned HTTP {status}"), str::to_owned);
    if status == 404 {
        return Err(Failure::missing(message));
    }
    // What was asked is wrong in itself, as a command line may be.
    let wrong = status == 400 || status == 422;
    Err(if wrong { Failure::wrong(message) } else { Failure::failed(message) })
}
