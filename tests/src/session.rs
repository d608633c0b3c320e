//! A long-lived TCP connection that must lose no segment while heddle starts and stops.

use std::io::{Read, Write};
use std::net::{IpAddr, TcpStream};
use std::process::Command;
use std::sync::{Arc, Mutex};

use netdev::netns::Netns;

use crate::{Namespace, Repeater, TIMEOUT, serve_tcp, wait_until};

const MIN_EXCHANGES: usize = 101;

/// A connection between two hosts that continuously exchanges small messages, like an SSH session.
#[derive(Debug)]
pub struct Session {
    connection: Arc<Connection>,
    client: Repeater<()>,
    /// The client's and the server's namespaces.
    namespaces: [Netns; 2],
}

#[derive(Debug)]
struct Connection {
    /// Locked during each exchange.
    stream: Mutex<TcpStream>,
    /// Held during a pause. Mutexes are not fair, so without this one the client thread would keep
    /// re-locking `stream`.
    pause_lock: Mutex<()>,
}

impl Session {
    /// Connects from `client` to `address` in `server`.
    pub fn start(client: &Netns, server: &Netns, address: IpAddr) -> Self {
        let namespaces = [client, server].map(|netns| netns.reopen());
        let server = server.listen((address, 0));
        let server_address = server.local_addr().unwrap();
        serve_tcp(server, |mut stream, _| {
            loop {
                let mut bytes = [0; 67];
                stream.read_exact(&mut bytes)?;
                stream.write_all(&bytes)?;
            }
        });
        let stream = client.connect_tcp(server_address, TIMEOUT).unwrap();
        stream.set_nodelay(true).unwrap();
        let connection =
            Arc::new(Connection { stream: stream.into(), pause_lock: Mutex::default() });
        let (shared, mut count) = (Arc::clone(&connection), 0);
        let client = Repeater::start(move || {
            shared.exchange(count);
            count += 1;
        });
        Self { connection, client, namespaces }
    }

    /// Runs `work` with the session's traffic paused, for operations that are expected to drop
    /// packets.
    pub fn while_paused<R>(&self, work: impl FnOnce() -> R) -> R {
        let _pause = self.connection.pause_lock.lock().unwrap();
        let _stream = self.connection.stream.lock().expect("the session is intact");
        work()
    }

    /// Stops the session. Panics if it broke, or if a data segment was lost in either direction.
    pub fn stop_and_check(self) {
        (self.client.stop().len()..MIN_EXCHANGES)
            .for_each(|number| self.connection.exchange(number));
        let stream = self.connection.stream.lock().unwrap();
        let [client_port, server_port] =
            [stream.local_addr(), stream.peer_addr()].map(|address| address.unwrap().port());
        let [client, server] = &self.namespaces;
        // Sender and receiver both count a spurious retransmission, so their segment counts differ
        // only if a segment was lost.
        wait_until("every segment of the session has arrived", || {
            let [sent, received] = data_segments(client, client_port, server_port);
            data_segments(server, server_port, client_port) == [received, sent]
        });
    }
}

/// The data segments that the socket with these ports has sent and received, with retransmissions.
fn data_segments(netns: &Netns, local: u16, remote: u16) -> [u64; 2] {
    let filter = format!("sport = :{local} and dport = :{remote}");
    let ss_output = netns.stdout(Command::new("ss").args(["-tin", &filter]));
    ["data_segs_out:", "data_segs_in:"].map(|key| {
        let count =
            ss_output.split_whitespace().find_map(|word| word.strip_prefix(key)?.parse().ok());
        count.unwrap_or_else(|| panic!("no {key} in {ss_output}"))
    })
}

impl Connection {
    fn exchange(&self, number: usize) {
        drop(self.pause_lock.lock());
        let (sent, mut response) = ([number.to_le_bytes()[0]; 67], [0; 67]);
        let mut stream = self.stream.lock().unwrap();
        stream.write_all(&sent).unwrap();
        stream.read_exact(&mut response).expect("the session is intact");
        assert_eq!(response, sent);
    }
}
