//! A connection that lives on beside whatever heddle does.

use std::io::{Read, Write};
use std::net::{IpAddr, TcpListener, TcpStream};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, Receiver, Sender};
use std::thread::{self, JoinHandle};

use dataplane::device::netns::Netns;

use crate::{PATIENCE, eventually};

/// The minimum number of exchanges in a session.
const MIN_EXCHANGES: u64 = 101;

/// TCP between a host and another, as SSH has it: a few bytes there and back, all the time.
#[derive(Debug)]
pub struct Session {
    ends: Arc<AtomicBool>,
    breaks: Sender<Break>,
    client: JoinHandle<TcpStream>,
    /// Of the client and of the server.
    namespaces: [Netns; 2],
}

/// A time without an exchange: from when it is told until nobody can tell of its end any more.
#[derive(Debug)]
struct Break {
    begun: Sender<()>,
    over: Receiver<()>,
}

impl Session {
    /// Connects a namespace with an address of another.
    ///
    /// # Panics
    /// If that can't be had.
    pub fn start(client: &Netns, server: &Netns, address: IpAddr) -> Self {
        let namespaces = [client, server].map(|netns| Netns::open(netns.path()).unwrap());
        let server = server.run(|| TcpListener::bind((address, 0)).unwrap()).unwrap();
        let to = server.local_addr().unwrap();
        thread::spawn(move || echo(server.accept().unwrap().0));
        let client = client.run(|| TcpStream::connect(to).unwrap()).unwrap();
        client.set_read_timeout(Some(PATIENCE)).unwrap();
        client.set_nodelay(true).unwrap();
        let ends = Arc::new(AtomicBool::new(false));
        let (breaks, taken) = mpsc::channel();
        let end = Arc::clone(&ends);
        Self { ends, breaks, namespaces, client: thread::spawn(move || talk(client, &taken, &end)) }
    }

    /// Does what would lose a packet by itself, between two exchanges.
    ///
    /// # Panics
    /// If the session is broken.
    pub fn between<R>(&self, work: impl FnOnce() -> R) -> R {
        let ((begin, begun), (_end, over)) = (mpsc::channel(), mpsc::channel());
        self.breaks.send(Break { begun: begin, over }).expect("the session lives");
        begun.recv_timeout(PATIENCE).expect("an exchange ends");
        work()
    }

    /// Ends it.
    ///
    /// # Panics
    /// If it was broken, or a data segment was lost in either direction.
    pub fn check(self) {
        self.ends.store(true, Ordering::Relaxed);
        let stream = self.client.join().unwrap();
        let [near, far] = [stream.local_addr(), stream.peer_addr()].map(|end| end.unwrap().port());
        let [client, server] = &self.namespaces;
        // A retransmission after a mere delay is counted at both ends.
        eventually("every segment of the session has arrived", PATIENCE, || {
            let [sent, received] = data_segments(client, near, far);
            (data_segments(server, far, near) == [received, sent]).then_some(())
        });
    }
}

/// The data segments that the socket with these ports has sent and received, with retransmissions.
fn data_segments(netns: &Netns, local: u16, remote: u16) -> [u64; 2] {
    let filter = format!("sport = :{local} and dport = :{remote}");
    let output = netns.run(|| Command::new("ss").args(["-tin", &filter]).output());
    let text = String::from_utf8(output.unwrap().unwrap().stdout).unwrap();
    ["data_segs_out:", "data_segs_in:"].map(|key| {
        let count = text.split_whitespace().find_map(|word| word.strip_prefix(key)?.parse().ok());
        count.unwrap_or_else(|| panic!("no {key} in {text}"))
    })
}

fn echo(mut stream: TcpStream) {
    let mut bytes = [0; 67];
    while stream.read_exact(&mut bytes).is_ok() && stream.write_all(&bytes).is_ok() {}
}

/// Exchanges messages until `ends` is set, and returns the open stream.
fn talk(mut stream: TcpStream, breaks: &Receiver<Break>, ends: &AtomicBool) -> TcpStream {
    let mut exchanges = 0_u64;
    while exchanges < MIN_EXCHANGES || !ends.load(Ordering::Relaxed) {
        if let Ok(Break { begun, over }) = breaks.try_recv() {
            // Whoever asked for it may have failed meanwhile.
            let _ = begun.send(());
            let _ = over.recv();
        }
        let sent = [exchanges.to_le_bytes()[0]; 67];
        let mut answer = [0; 67];
        stream.write_all(&sent).unwrap();
        stream.read_exact(&mut answer).expect("the session lives");
        assert_eq!(answer, sent);
        exchanges += 1;
    }
    stream
}
