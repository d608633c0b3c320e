//! HTTP requests to several servers at a fixed rate. A request that hangs does not delay the next.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::thread;
use std::time::{Duration, SystemTime};

use netdev::netns::Netns;

use crate::lab::Result;
use crate::lab::traffic::http;

/// The time between two requests to one server.
const REQUEST_INTERVAL: Duration = Duration::from_millis(20);
/// The request timeout. It is shorter than TCP's first SYN retransmission, so a lost SYN is a
/// failure.
pub(super) const TIMEOUT: Duration = Duration::from_millis(900);

/// A completed request, with wall-clock times as in Docker's events.
#[derive(Clone)]
pub(super) struct Request {
    pub(super) server: SocketAddr,
    pub(super) start: SystemTime,
    pub(super) end: SystemTime,
    /// The last line of the response; `None` for a failure.
    pub(super) response: Option<String>,
}

type Log = Mutex<Vec<Request>>;

/// A running request generator, which stops on drop.
pub(super) struct Requests(Arc<Log>);

impl Requests {
    pub(super) fn start(client: &Netns, servers: Vec<SocketAddr>) -> Result<Self> {
        let log = Arc::default();
        let weak_log = Arc::downgrade(&log);
        // Spawn the thread inside the client's network namespace, which it inherits.
        client.run(|| thread::spawn(move || send_requests(&servers, &weak_log)))?;
        Ok(Self(log))
    }

    pub(super) fn completed_since(&self, moment: SystemTime) -> Vec<Request> {
        let log = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        log.iter().filter(|request| request.end >= moment).cloned().collect()
    }
}

fn send_requests(servers: &[SocketAddr], log: &Weak<Log>) {
    for &server in servers.iter().cycle().take_while(|_| log.strong_count() > 0) {
        let log = log.clone();
        thread::spawn(move || {
            let start = SystemTime::now();
            let http_reply =
                http::exchange(server, "GET / HTTP/1.0\r\n\r\n", TIMEOUT).unwrap_or_default();
            let response = http_reply.lines().last().map(str::to_owned);
            let request = Request { server, start, end: SystemTime::now(), response };
            if let Some(log) = log.upgrade() {
                log.lock().unwrap_or_else(PoisonError::into_inner).push(request);
            }
        });
        thread::sleep(REQUEST_INTERVAL.div_f64(servers.len() as f64));
    }
}
