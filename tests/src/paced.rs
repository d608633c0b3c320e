//! A UDP flow at a steady pace that runs beside a test and shows every loss and gap.

use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use perf::lab::traffic::Pair;
use rustix::net::sockopt::set_socket_recv_buffer_size_force;

use crate::{PATIENCE, eventually};

/// How long the last datagram may be on its way.
const LAST: Duration = Duration::from_millis(300);

/// Bytes that may wait while the receiver has no core: what does not fit there was not lost on its way.
const BUFFER: usize = 64 << 20;

/// Datagrams that are sent at once, at most, by a sender that had no core. What all of a long pause comes to is more than
/// the queues on its way hold, and no steady flow.
const BURST: u32 = 128;

/// A flow that runs until [`Paced::stop`].
#[derive(Debug)]
pub struct Paced {
    stop: Stop,
    sent: Arc<AtomicU64>,
    sender: JoinHandle<()>,
    receiver: JoinHandle<Vec<(u64, Instant)>>,
}

/// What became of a flow.
#[derive(Clone, Debug)]
pub struct Arrivals {
    /// Datagrams sent.
    pub sent: u64,
    /// The number and time of each that arrived, in the order of arrival.
    pub received: Vec<(u64, Instant)>,
}

impl Paced {
    /// Starts a datagram every `interval` from client to server.
    pub fn start(pair: &Pair<'_>, interval: Duration) -> Self {
        let server = pair.server.run(|| UdpSocket::bind((pair.address, 0)).unwrap()).unwrap();
        server.set_read_timeout(Some(Duration::from_millis(20))).unwrap();
        set_socket_recv_buffer_size_force(&server, BUFFER).unwrap();
        let address = server.local_addr().unwrap();
        let client = pair.client.run(|| connected(address)).unwrap();
        let stop = Stop::default();
        let (ends, ended) = (stop.0.clone(), stop.0.clone());
        let sent = Arc::<AtomicU64>::default();
        let counter = Arc::clone(&sent);
        let sender = thread::spawn(move || send(&client, interval, &counter, &ends));
        let receiver = thread::spawn(move || receive(&server, &ended));
        Self { stop, sent, sender, receiver }
    }

    /// Sends a last datagram, and waits for those in flight.
    pub fn stop(self) -> Arrivals {
        self.stop.0.set();
        self.sender.join().unwrap();
        let sent = self.sent.load(Ordering::Relaxed);
        Arrivals { sent, received: self.receiver.join().unwrap() }
    }

    /// As [`Paced::stop`], once more than `count` datagrams have been sent, however fast the test was.
    pub fn stop_after(self, count: u64) -> Arrivals {
        eventually("the flow sends enough datagrams", PATIENCE, || {
            (self.sent.load(Ordering::Relaxed) > count).then_some(())
        });
        self.stop()
    }
}

impl Arrivals {
    /// The numbers of datagrams that never arrived.
    pub fn lost(&self) -> Vec<u64> {
        let mut arrived = vec![false; usize::try_from(self.sent).unwrap()];
        for &(number, _) in &self.received {
            arrived[usize::try_from(number).unwrap()] = true;
        }
        (0..).zip(arrived).filter(|(_, arrived)| !arrived).map(|(number, _)| number).collect()
    }

    /// The longest time between two arrivals that has a part in this one.
    pub fn longest_gap(&self, from: Instant, to: Instant) -> Option<Duration> {
        let gaps = self.received.windows(2).map(|pair| (pair[0].1, pair[1].1));
        let within = gaps.filter(|&(before, after)| before < to && after > from);
        within.map(|(before, after)| after - before).max()
    }

    /// The time from a moment to the next arrival after it.
    pub fn first_after(&self, moment: Instant) -> Option<Duration> {
        let mut times = self.received.iter().map(|&(_, at)| at);
        times.find(|at| *at > moment).map(|at| at - moment)
    }
}

/// Ends the threads, also when a test has failed meanwhile.
#[derive(Default, Debug)]
struct Stop(Flag);

impl Drop for Stop {
    fn drop(&mut self) {
        self.0.set();
    }
}

/// Set once.
#[derive(Clone, Default, Debug)]
struct Flag(Arc<AtomicBool>);

impl Flag {
    fn set(&self) {
        self.0.store(true, Ordering::Relaxed);
    }

    fn is_set(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

fn connected(address: SocketAddr) -> UdpSocket {
    let any = if address.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
    let socket = UdpSocket::bind(any).unwrap();
    socket.connect(address).unwrap();
    socket
}

/// Sends at the pace, catching up after a short delay. What the own kernel refuses counts as sent: it
/// is a loss that the flow is to show.
fn send(client: &UdpSocket, interval: Duration, sent: &AtomicU64, stop: &Flag) {
    let started = Instant::now();
    let mut due = Duration::ZERO;
    let mut is_last = false;
    while !is_last {
        is_last = stop.is_set();
        let now = started.elapsed();
        if let Some(early) = due.checked_sub(now) {
            thread::sleep(early);
        }
        due = due.max(now.saturating_sub(interval * BURST));
        let _ = client.send(&sent.fetch_add(1, Ordering::Relaxed).to_be_bytes());
        due += interval;
    }
}

fn receive(server: &UdpSocket, stop: &Flag) -> Vec<(u64, Instant)> {
    let mut received = Vec::new();
    let mut quiet_since = Instant::now();
    loop {
        let mut number = [0; 8];
        match server.recv(&mut number) {
            Ok(8) => {
                quiet_since = Instant::now();
                received.push((u64::from_be_bytes(number), quiet_since));
            }
            Ok(length) => panic!("a datagram of {length} bytes"),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                if stop.is_set() && quiet_since.elapsed() > LAST {
                    return received;
                }
            }
            Err(error) => panic!("{error}"),
        }
    }
}
