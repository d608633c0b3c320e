//! A background UDP flow at a constant rate, which records every loss.
//!
//! The sender limits the datagrams in flight, so no queue overflows while a worker waits for a CPU.

use std::collections::HashSet;
use std::io;
use std::net::UdpSocket;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use perf::lab::traffic::Pair;
use rustix::net::sockopt::set_socket_recv_buffer_size_force;

use crate::{Namespace, TIMEOUT, wait_until};

/// How long to wait for missing datagrams after the last one has arrived.
const REORDER_TIMEOUT: Duration = Duration::from_secs(1);

/// The size of the receive buffer: large enough that the socket drops nothing while the receiving
/// thread waits for a CPU.
const RECEIVE_BUFFER_BYTES: usize = 64 << 20;

/// The maximum number of datagrams in flight. It is well below the shortest queue on the path: 256
/// frames, in a veth with XDP.
const MAX_IN_FLIGHT: u64 = 48;

/// The send interval while the in-flight window is full. Sending must continue, because the
/// outstanding datagrams may have been dropped.
const PROBE_INTERVAL: Duration = Duration::from_millis(50);

/// The largest burst of datagrams that a delayed sender uses to catch up.
const MAX_BURST: u32 = 128;

/// A flow that runs until [`Paced::stop`].
#[derive(Debug)]
pub struct Paced {
    progress: StopOnDrop,
    sender: JoinHandle<()>,
    receiver: JoinHandle<Vec<u64>>,
}

/// The result of a flow.
#[derive(Clone, Debug)]
pub struct Arrivals {
    /// Datagrams sent.
    pub sent: u64,
    /// The sequence number of each received datagram, in the order of arrival.
    pub received: Vec<u64>,
}

impl Paced {
    /// Starts to send a datagram from client to server every `interval`.
    pub fn start(pair: &Pair<'_>, interval: Duration) -> Self {
        Self::with_window(pair, interval, MAX_IN_FLIGHT)
    }

    /// Like [`Paced::start`], without a limit on the datagrams in flight. It is loss-free only on
    /// an idle machine.
    pub fn start_open_loop(pair: &Pair<'_>, interval: Duration) -> Self {
        Self::with_window(pair, interval, u64::MAX)
    }

    fn with_window(pair: &Pair<'_>, interval: Duration, window: u64) -> Self {
        let server = pair.server.udp_receiver((pair.address, 0), Duration::from_millis(20));
        set_socket_recv_buffer_size_force(&server, RECEIVE_BUFFER_BYTES).unwrap();
        let client = pair.client.connect_udp(server.local_addr().unwrap(), TIMEOUT);
        let progress = Arc::<Progress>::default();
        let (send_progress, receive_progress) = (Arc::clone(&progress), Arc::clone(&progress));
        let sender = thread::spawn(move || send(&client, interval, window, &send_progress));
        let receiver = thread::spawn(move || receive(&server, &receive_progress));
        Self { progress: StopOnDrop(progress), sender, receiver }
    }

    /// Waits for the arrival of a datagram that is sent after this call.
    pub fn wait_for_arrival(&self) {
        let Progress { sent, next_expected, .. } = &*self.progress.0;
        let sent_before = sent.load(SeqCst);
        wait_until("a datagram of the flow arrives", || next_expected.load(SeqCst) > sent_before);
    }

    /// Sends a last datagram, and waits for those in flight.
    pub fn stop(self) -> Arrivals {
        self.progress.0.is_stopping.store(true, SeqCst);
        self.sender.join().unwrap();
        let sent = self.progress.0.sent.load(SeqCst);
        Arrivals { sent, received: self.receiver.join().unwrap() }
    }

    /// Waits until more than `count` datagrams have been sent, and then calls [`Paced::stop`].
    pub fn stop_after(self, count: u64) -> Arrivals {
        wait_until("the flow sends enough datagrams", || self.progress.0.sent.load(SeqCst) > count);
        self.stop()
    }
}

impl Arrivals {
    /// The sequence numbers of the datagrams that never arrived.
    pub fn lost(&self) -> Vec<u64> {
        let arrived = HashSet::<&u64>::from_iter(&self.received);
        (0..self.sent).filter(|number| !arrived.contains(number)).collect()
    }

    /// Asserts that every datagram has arrived.
    #[track_caller]
    pub fn assert_no_loss(&self) {
        assert_eq!(self.lost(), [0; 0], "of {}", self.sent);
    }

    /// Asserts that every datagram has arrived, in the order of sending.
    #[track_caller]
    pub fn assert_in_order(&self) {
        self.assert_no_loss();
        assert_eq!(self.received.windows(2).find(|pair| pair[0] > pair[1]), None);
    }
}

/// The state that the sender and the receiver share.
#[derive(Default, Debug)]
struct Progress {
    sent: AtomicU64,
    /// One more than the highest sequence number that has arrived.
    next_expected: AtomicU64,
    is_stopping: AtomicBool,
    /// Whether the sender has sent its last datagram.
    has_stopped: AtomicBool,
}

impl Progress {
    fn in_flight(&self) -> u64 {
        self.sent.load(SeqCst).saturating_sub(self.next_expected.load(SeqCst))
    }
}

/// Tells the sender and receiver threads to stop when it is dropped, even if the test panics.
#[derive(Debug)]
struct StopOnDrop(Arc<Progress>);

impl Drop for StopOnDrop {
    fn drop(&mut self) {
        self.0.is_stopping.store(true, SeqCst);
    }
}

/// Sends a datagram every `interval`, and catches up after a short scheduling delay. A failed
/// `send` counts as a lost datagram.
fn send(client: &UdpSocket, interval: Duration, window: u64, progress: &Progress) {
    let started = Instant::now();
    let mut next_send = Duration::ZERO;
    let mut is_last = false;
    while !is_last {
        is_last = progress.is_stopping.load(SeqCst);
        let probe_at = Instant::now() + PROBE_INTERVAL;
        while progress.in_flight() >= window && Instant::now() < probe_at {
            thread::sleep(Duration::from_millis(1));
        }
        let now = started.elapsed();
        thread::sleep(next_send.saturating_sub(now));
        next_send = next_send.max(now.saturating_sub(interval * MAX_BURST));
        let _ = client.send(&progress.sent.fetch_add(1, SeqCst).to_be_bytes());
        next_send += interval;
    }
    progress.has_stopped.store(true, SeqCst);
}

fn receive(server: &UdpSocket, progress: &Progress) -> Vec<u64> {
    let mut received = Vec::new();
    let mut quiet_since = Instant::now();
    loop {
        // The timeout is checked before the socket is read, so that a scheduling delay of this
        // thread is not counted as packet loss.
        let timeout = if progress.in_flight() == 0 { REORDER_TIMEOUT } else { TIMEOUT };
        let has_timed_out = progress.has_stopped.load(SeqCst)
            && (received.len() as u64 == progress.sent.load(SeqCst)
                || quiet_since.elapsed() > timeout);
        let mut number = [0; 8];
        match server.recv(&mut number) {
            Ok(8) => {
                let number = u64::from_be_bytes(number);
                quiet_since = Instant::now();
                received.push(number);
                progress.next_expected.fetch_max(number + 1, SeqCst);
            }
            Ok(length) => panic!("a datagram of {length} bytes"),
            Err(error) if error.kind() != io::ErrorKind::WouldBlock => panic!("{error}"),
            Err(_) if has_timed_out => return received,
            Err(_) => {}
        }
    }
}
