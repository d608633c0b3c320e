//! HTTP servers that return their name and the client's address, and clients that send requests
//! continuously, one connection per request.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{IpAddr, Ipv6Addr, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use netdev::netns::Netns;

use super::{Error, Result, peer_timeout, set_poll_timeouts, socket_error};

/// The client's timeout for connecting, and again for the response.
pub const HTTP_TIMEOUT: Duration = Duration::from_secs(1);
const MAX_REQUEST_LEN: usize = 1024;
const STATUS_LINE: &str = "HTTP/1.1 200 OK";

/// A server in a container. It closes its port when it is dropped.
#[derive(Debug)]
pub struct Server {
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Server {
    /// Starts a server on `port`, over IPv4 and IPv6, that identifies itself as `name`.
    pub fn start(netns: &Netns, port: u16, name: &str) -> Result<Self> {
        let address = SocketAddr::from((Ipv6Addr::UNSPECIFIED, port));
        let listener = netns.run(|| TcpListener::bind(address))?;
        let listener =
            listener.and_then(|listener| set_poll_timeouts(&listener).map(|()| listener));
        let listener = listener.map_err(socket_error("listen at", address))?;
        let (stop, name) = (Arc::new(AtomicBool::new(false)), name.to_owned());
        let should_stop = Arc::clone(&stop);
        let serve = move || {
            while !should_stop.load(Ordering::Relaxed) {
                if let Ok((client, address)) = listener.accept() {
                    // A failure on one connection must not stop the server.
                    let _ = respond(client, &format!("{name} {}\n", address.ip().to_canonical()));
                }
            }
        };
        Ok(Self { stop, thread: Some(thread::spawn(serve)) })
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        // The panic hook has already printed a panic of the thread.
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

fn respond(mut client: TcpStream, body: &str) -> io::Result<()> {
    client.set_read_timeout(Some(peer_timeout(HTTP_TIMEOUT)))?;
    let mut request = Vec::new();
    while !request.ends_with(b"\r\n\r\n") {
        let mut bytes = [0; MAX_REQUEST_LEN];
        match client.read(&mut bytes)? {
            0 => return Ok(()),
            read => request.extend_from_slice(&bytes[..read]),
        }
        if request.len() > MAX_REQUEST_LEN {
            return Ok(());
        }
    }
    let length = body.len();
    let head = format!("{STATUS_LINE}\r\nContent-Length: {length}\r\nConnection: close\r\n\r\n");
    client.write_all(format!("{head}{body}").as_bytes())
}

/// The counters of the clients' requests.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Outcome {
    /// The number of responses from each server, by name.
    pub served: BTreeMap<String, u64>,
    /// Responses in which the server reported a source address other than the client's.
    pub mistaken: u64,
    /// Requests without a valid response.
    pub failed: u64,
}

impl Outcome {
    /// The number of requests sent: those answered plus those that failed.
    pub fn sent(&self) -> u64 {
        self.served.values().sum::<u64>() + self.failed
    }

    /// The counts since the earlier snapshot `before`.
    #[must_use]
    pub fn since(&self, before: &Self) -> Self {
        let served = self.served.iter().map(|(name, count)| {
            (name.clone(), count - before.served.get(name).copied().unwrap_or_default())
        });
        Self {
            served: served.filter(|(_, count)| *count > 0).collect(),
            mistaken: self.mistaken - before.mistaken,
            failed: self.failed - before.failed,
        }
    }
}

/// Clients that send requests continuously until they are dropped.
#[derive(Debug)]
pub struct Clients {
    stop: Arc<AtomicBool>,
    outcome: Arc<Mutex<Outcome>>,
    threads: Vec<JoinHandle<()>>,
}

impl Clients {
    /// Starts `count` clients of `server` in a container whose address is `client`.
    pub fn start(netns: &Netns, client: IpAddr, server: SocketAddr, count: usize) -> Result<Self> {
        Self::paced(netns, client, server, (count, Duration::ZERO))
    }

    /// As [`Self::start`], with one request per client in each `interval`. A client that falls
    /// behind catches up.
    pub fn paced(
        netns: &Netns,
        client: IpAddr,
        server: SocketAddr,
        (count, interval): (usize, Duration),
    ) -> Result<Self> {
        let (stop, outcome) = <(Arc<AtomicBool>, Arc<Mutex<Outcome>>)>::default();
        let start_client = |_| {
            let (should_stop, outcome) = (Arc::clone(&stop), Arc::clone(&outcome));
            let netns = Netns::open(netns.path())?;
            Ok(thread::spawn(move || {
                // If the thread cannot enter the namespace, all its requests count as failed.
                let enter_result = netns.enter();
                let mut next_send = Instant::now();
                while !should_stop.load(Ordering::Relaxed) {
                    thread::sleep(next_send.saturating_duration_since(Instant::now()));
                    next_send += interval;
                    let response = enter_result.as_ref().ok().and_then(|()| fetch(server).ok());
                    let mut outcome = outcome.lock().unwrap_or_else(PoisonError::into_inner);
                    match response {
                        Some((name, source)) => {
                            *outcome.served.entry(name).or_default() += 1;
                            outcome.mistaken += u64::from(source != client);
                        }
                        None => outcome.failed += 1,
                    }
                }
            }))
        };
        let threads = (0..count).map(start_client).collect::<Result<_, Error>>()?;
        Ok(Self { stop, outcome, threads })
    }

    /// A snapshot of the request counters.
    pub fn outcome(&self) -> Outcome {
        self.outcome.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

impl Drop for Clients {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        // The panic hook has already printed a panic of a thread.
        self.threads.drain(..).for_each(|thread| _ = thread.join());
    }
}

/// Sends one request, and returns the server's name and the source address that it saw.
fn fetch(server: SocketAddr) -> io::Result<(String, IpAddr)> {
    let request = format!("GET / HTTP/1.1\r\nHost: {server}\r\n\r\n");
    let response = exchange(server, &request, peer_timeout(HTTP_TIMEOUT))?;
    parse_response(&response).ok_or_else(|| ErrorKind::InvalidData.into())
}

/// Sends `request` on a new connection, and reads the response until the server closes it.
pub(crate) fn exchange(server: SocketAddr, request: &str, timeout: Duration) -> io::Result<String> {
    let mut stream = TcpStream::connect_timeout(&server, timeout)?;
    stream.set_read_timeout(Some(timeout))?;
    stream.write_all(request.as_bytes())?;
    io::read_to_string(stream)
}

fn parse_response(response: &str) -> Option<(String, IpAddr)> {
    let (head, body) = response.split_once("\r\n\r\n")?;
    let (name, source) =
        body.trim_end().split_once(' ').filter(|_| head.starts_with(STATUS_LINE))?;
    Some((name.to_owned(), source.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;
    use crate::lab::Cancel;
    use crate::lab::host::Lab;

    #[test]
    fn clients_count_responses_per_server_and_failures() {
        netdev::require_root!();
        let lab = Lab::new(Cancel::new()).unwrap();
        let container = lab.container("http").unwrap();
        let (netns, port) = (container.netns(), 80);
        let loopback = IpAddr::from(Ipv4Addr::LOCALHOST);
        let server = Server::start(netns, port, "a").unwrap();
        let clients = Clients::start(netns, loopback, (loopback, port).into(), 2).unwrap();
        let wait_until = |condition: fn(&Outcome) -> bool| {
            while !condition(&clients.outcome()) {
                thread::sleep(Duration::from_millis(1));
            }
        };
        wait_until(|outcome| outcome.served.get("a") > Some(&67));
        let outcome_before = clients.outcome();
        assert_eq!((outcome_before.failed, outcome_before.mistaken), (0, 0));
        drop(server);
        wait_until(|outcome| outcome.failed > 2);
        let delta = clients.outcome().since(&outcome_before);
        assert!(delta.failed > 2 && delta.sent() >= delta.failed, "{delta:?}");
    }
}
