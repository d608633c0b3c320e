//! HTTP servers that return their name and the client's address, and clients that send requests
//! continuously, one connection per request.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{IpAddr, Ipv6Addr, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use dataplane::device::netns::Netns;

use super::{Error, set_poll_timeouts, socket_error};
#[doc(hidden)]
pub use crate::released::lab::traffic::http::*;

/// The client's timeout for connecting, and again for the response.
pub const HTTP_TIMEOUT: Duration = Duration::from_secs(1);
/// Longer than any request or response.
const BUFFER: usize = 1024;
const STATUS: &str = "HTTP/1.1 200 OK";

/// A server in a container. It closes its port when it is dropped.
#[derive(Debug)]
pub struct Server {
    ends: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Server {
    /// Listens at a port, over IPv4 and IPv6, as `name`.
    ///
    /// # Errors
    /// [`Error::Socket`], [`Error::Netns`].
    pub fn start(netns: &Netns, port: u16, name: &str) -> Result<Self, Error> {
        let address = SocketAddr::from((Ipv6Addr::UNSPECIFIED, port));
        let listener = netns.run(|| TcpListener::bind(address))?;
        let listener =
            listener.and_then(|listener| set_poll_timeouts(&listener).map(|()| listener));
        let listener = listener.map_err(socket_error("listen at", address))?;
        let (ends, name) = (Arc::new(AtomicBool::new(false)), name.to_owned());
        let ended = Arc::clone(&ends);
        let serve = move || {
            while !ended.load(Ordering::Relaxed) {
                if let Ok((client, address)) = listener.accept() {
                    // A client that has gone is no matter of the others.
                    let _ = answer(client, &format!("{name} {}\n", address.ip().to_canonical()));
                }
            }
        };
        Ok(Self { ends, thread: Some(thread::spawn(serve)) })
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.ends.store(true, Ordering::Relaxed);
        // A panic in it was printed.
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

fn answer(mut client: TcpStream, body: &str) -> io::Result<()> {
    client.set_read_timeout(Some(HTTP_TIMEOUT))?;
    let mut request = Vec::new();
    while !request.ends_with(b"\r\n\r\n") {
        let mut bytes = [0; BUFFER];
        match client.read(&mut bytes)? {
            0 => return Ok(()),
            read => request.extend_from_slice(&bytes[..read]),
        }
        if request.len() > BUFFER {
            return Ok(());
        }
    }
    let length = body.len();
    let head = format!("{STATUS}\r\nContent-Length: {length}\r\nConnection: close\r\n\r\n");
    client.write_all(format!("{head}{body}").as_bytes())
}

/// What came of requests.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Outcome {
    /// How many each server has answered, by name.
    pub served: BTreeMap<String, u64>,
    /// Answers of servers that took the client for somebody else.
    pub mistaken: u64,
    /// Requests without a right answer.
    pub failed: u64,
}

impl Outcome {
    /// All requests.
    pub fn sent(&self) -> u64 {
        self.served.values().sum::<u64>() + self.failed
    }

    /// What has come since `before`.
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

/// Clients that ask all the time, until they are dropped.
#[derive(Debug)]
pub struct Clients {
    ends: Arc<AtomicBool>,
    outcome: Arc<Mutex<Outcome>>,
    threads: Vec<JoinHandle<()>>,
}

impl Clients {
    /// Has `count` clients of a container, which has the address `own`, ask `server`.
    ///
    /// # Errors
    /// [`Error::Netns`].
    pub fn start(
        netns: &Netns,
        own: IpAddr,
        server: SocketAddr,
        count: usize,
    ) -> Result<Self, Error> {
        Self::paced(netns, own, server, (count, Duration::ZERO))
    }

    /// The same, where each of them asks once in `every` so much time. Who is late asks the sooner.
    ///
    /// # Errors
    /// [`Error::Netns`].
    pub fn paced(
        netns: &Netns,
        own: IpAddr,
        server: SocketAddr,
        (count, every): (usize, Duration),
    ) -> Result<Self, Error> {
        let (ends, outcome) = <(Arc<AtomicBool>, Arc<Mutex<Outcome>>)>::default();
        let client = |_| {
            let (ended, outcome) = (Arc::clone(&ends), Arc::clone(&outcome));
            let netns = Netns::open(netns.path())?;
            Ok(thread::spawn(move || {
                // Whoever can't enter has no right answers.
                let entered = netns.enter();
                let mut due = Instant::now();
                while !ended.load(Ordering::Relaxed) {
                    thread::sleep(due.saturating_duration_since(Instant::now()));
                    due += every;
                    let answer = entered.as_ref().ok().and_then(|()| ask(server).ok());
                    let mut outcome = outcome.lock().unwrap_or_else(PoisonError::into_inner);
                    match answer {
                        Some((name, seen)) => {
                            *outcome.served.entry(name).or_default() += 1;
                            outcome.mistaken += u64::from(seen != own);
                        }
                        None => outcome.failed += 1,
                    }
                }
            }))
        };
        let threads = (0..count).map(client).collect::<Result<_, Error>>()?;
        Ok(Self { ends, outcome, threads })
    }

    /// What has come of their requests so far.
    pub fn outcome(&self) -> Outcome {
        self.outcome.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

impl Drop for Clients {
    fn drop(&mut self) {
        self.ends.store(true, Ordering::Relaxed);
        // A panic in one of them was printed.
        self.threads.drain(..).for_each(|thread| _ = thread.join());
    }
}

/// One request: who has answered, and whom it sees.
fn ask(server: SocketAddr) -> io::Result<(String, IpAddr)> {
    let mut stream = TcpStream::connect_timeout(&server, HTTP_TIMEOUT)?;
    stream.set_read_timeout(Some(HTTP_TIMEOUT))?;
    stream.write_all(format!("GET / HTTP/1.1\r\nHost: {server}\r\n\r\n").as_bytes())?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    read(&response).ok_or_else(|| ErrorKind::InvalidData.into())
}

fn read(response: &str) -> Option<(String, IpAddr)> {
    let (head, body) = response.split_once("\r\n\r\n")?;
    let (name, seen) = body.trim_end().split_once(' ').filter(|_| head.starts_with(STATUS))?;
    Some((name.to_owned(), seen.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;
    use crate::lab::Cancel;
    use crate::lab::host::Lab;

    #[test]
    fn clients_count_who_answers() {
        let lab = Lab::new(Cancel::new()).unwrap();
        let container = lab.container("http").unwrap();
        let (here, port) = (container.netns(), 80);
        let own = IpAddr::from(Ipv4Addr::LOCALHOST);
        let server = Server::start(here, port, "a").unwrap();
        let clients = Clients::start(here, own, (own, port).into(), 2).unwrap();
        let wait = |is_it: fn(&Outcome) -> bool| {
            while !is_it(&clients.outcome()) {
                thread::sleep(Duration::from_millis(1));
            }
        };
        wait(|outcome| outcome.served.get("a") > Some(&67));
        let before = clients.outcome();
        assert_eq!((before.failed, before.mistaken), (0, 0));
        drop(server);
        wait(|outcome| outcome.failed > 2);
        let since = clients.outcome().since(&before);
        assert!(since.failed > 2 && since.sent() >= since.failed, "{since:?}");
    }
}
