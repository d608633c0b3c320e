//! A long-lived TCP connection that must lose no segment while heddle starts and stops.

use std::io::{Read, Write};
use std::net::{IpAddr, TcpStream};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, Receiver, Sender};
use std::thread::{self, JoinHandle};

use netdev::netns::Netns;

use crate::{Namespace, TIMEOUT, wait_until};

/// The minimum number of exchanges in a session.
const MIN_EXCHANGES: u64 = 101;

/// A connection between two hosts that continuously exchanges small messages, like an SSH session.
#[derive(Debug)]
pub struct Session {
    is_stopping: Arc<AtomicBool>,
    pauses: Sender<Pause>,
    client: JoinHandle<TcpStream>,
    /// The client's and the server's namespaces.
    namespaces: [Netns; 2],
}

/// A request to pause. The client confirms on `paused`, and continues when the sender of `resumed` is dropped.
#[derive(Debug)]
struct Pause {
    paused: Sender<()>,
    resumed: Receiver<()>,
}

impl Session {
    /// Connects from `client` to `address` in `server`.
    pub fn start(client: &Netns, server: &Netns, address: IpAddr) -> Self {
        let namespaces = [client, server].map(|netns| netns.reopen());
        let server = server.listen((address, 0));
        let server_address = server.local_addr().unwrap();
        thread::spawn(move || echo(server.accept().unwrap().0));
        let client = client.run(|| TcpStream::connect(server_address).unwrap()).unwrap();
        client.set_read_timeout(Some(TIMEOUT)).unwrap();
        client.set_nodelay(true).unwrap();
        let is_stopping = Arc::new(AtomicBool::new(false));
        let (pauses, pause_rx) = mpsc::channel();
        let stop = Arc::clone(&is_stopping);
        Self {
            is_stopping,
            pauses,
            namespaces,
            client: thread::spawn(move || exchange_messages(client, &pause_rx, &stop)),
        }
    }

    /// Pauses the exchanges during `work`, which would itself cause packet loss.
    pub fn while_paused<R>(&self, work: impl FnOnce() -> R) -> R {
        let ((paused_tx, paused), (_resume, resumed)) = (mpsc::channel(), mpsc::channel());
        self.pauses.send(Pause { paused: paused_tx, resumed }).expect("the session is intact");
        paused.recv_timeout(TIMEOUT).expect("the session pauses");
        work()
    }

    /// Stops the session. Panics if it broke, or if a data segment was lost in either direction.
    pub fn check(self) {
        self.is_stopping.store(true, Ordering::Relaxed);
        let stream = self.client.join().unwrap();
        let [client_port, server_port] =
            [stream.local_addr(), stream.peer_addr()].map(|address| address.unwrap().port());
        let [client, server] = &self.namespaces;
        // A retransmission after a mere delay is counted at both ends.
        wait_until("every segment of the session has arrived", || {
            let [sent, received] = data_segments(client, client_port, server_port);
            data_segments(server, server_port, client_port) == [received, sent]
        });
    }
}

/// The data segments that the socket with these ports has sent and received, with retransmissions.
fn data_segments(netns: &Netns, local: u16, remote: u16) -> [u64; 2] {
    let filter = format!("sport = :{local} and dport = :{remote}");
    let text = netns.stdout(Command::new("ss").args(["-tin", &filter]));
    ["data_segs_out:", "data_segs_in:"].map(|key| {
        let count = text.split_whitespace().find_map(|word| word.strip_prefix(key)?.parse().ok());
        count.unwrap_or_else(|| panic!("no {key} in {text}"))
    })
}

fn echo(mut stream: TcpStream) {
    let mut bytes = [0; 67];
    while stream.read_exact(&mut bytes).is_ok() && stream.write_all(&bytes).is_ok() {}
}

/// Exchanges messages until `is_stopping` is set, and returns the open stream.
fn exchange_messages(
    mut stream: TcpStream,
    pauses: &Receiver<Pause>,
    is_stopping: &AtomicBool,
) -> TcpStream {
    let mut exchanges = 0_u64;
    while exchanges < MIN_EXCHANGES || !is_stopping.load(Ordering::Relaxed) {
        if let Ok(Pause { paused, resumed }) = pauses.try_recv() {
            // The requesting thread may have panicked meanwhile.
            let _ = paused.send(());
            let _ = resumed.recv();
        }
        let sent = [exchanges.to_le_bytes()[0]; 67];
        let mut response = [0; 67];
        stream.write_all(&sent).unwrap();
        stream.read_exact(&mut response).expect("the session is intact");
        assert_eq!(response, sent);
        exchanges += 1;
    }
    stream
}
