//! TCP transfers whose every byte is verified.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use perf::lab::Cancel;
use perf::lab::traffic::Pair;
use perf::lab::traffic::tcp::{self, Amount, Bulk, Direction, Transfer, Watch};

use crate::{Family, Namespace, Repeater, TIMEOUT, Testbed, wait_until};

/// Sends `bytes` on each of `streams` connections. All must arrive, without a checksum error.
#[track_caller]
pub fn transfer(pair: &Pair<'_>, streams: u64, bytes: u64, direction: Direction) -> Transfer {
    let context = format!("{streams} streams to {}, {direction:?}", pair.address);
    let (amount, verify) = (Amount::BytesPerStream(bytes), Some(streams));
    let plan = Bulk { streams: streams.try_into().unwrap(), amount, direction, verify };
    let result = tcp::bulk(pair, &plan, &Cancel::new()).expect(&context);
    assert_eq!((result.bytes, result.checksum_errors()), (streams * bytes, 0), "{context}");
    result
}

/// A [`transfer`] from the client, and then one from the server.
#[track_caller]
pub fn transfer_both_ways(pair: &Pair<'_>, streams: u64, bytes: u64) {
    transfer(pair, streams, bytes, Direction::ClientSends);
    transfer(pair, streams, bytes, Direction::ServerSends);
}

/// Waits until the client can open a connection to the server.
#[track_caller]
pub fn wait_for_tcp(pair: &Pair<'_>) {
    wait_until("a first connection", || {
        tcp::reaches(pair, Duration::from_secs(1)).unwrap_or(false)
    });
}

/// Repeats short TCP transfers between two ports in the background; each result is a transfer's
/// byte count. Short transfers leave CPU time to other traffic and never stall.
pub fn tcp_load(testbed: &Testbed, client: &str, server: &str) -> Repeater<u64> {
    let address = testbed.address(server, Family::V4);
    let [client, server] = [client, server].map(|port| testbed.netns(port).reopen());
    Repeater::start(move || {
        let pair = Pair { client: &client, server: &server, address };
        transfer(&pair, 2, 256 << 10, Direction::ClientSends).bytes
    })
}

/// Three verified TCP streams that run in the background until [`Streams::stop`].
#[derive(Debug)]
pub struct Streams {
    received_bytes: Arc<[AtomicU64; 3]>,
    is_stopping: Arc<AtomicBool>,
    thread: JoinHandle<Transfer>,
}

impl Streams {
    /// Starts to send from client to server.
    pub fn start(pair: &Pair<'_>) -> Self {
        let (received_bytes, is_stopping) = <(Arc<[AtomicU64; 3]>, Arc<AtomicBool>)>::default();
        let (counters, stop) = (Arc::clone(&received_bytes), Arc::clone(&is_stopping));
        let (client, server, address) = (pair.client.reopen(), pair.server.reopen(), pair.address);
        let thread = thread::spawn(move || {
            let pair = Pair { client: &client, server: &server, address };
            // The duration is only an upper bound, which ends the streams if the test fails before
            // it stops them.
            let (amount, direction) = (Amount::Time(8 * TIMEOUT), Direction::ClientSends);
            let plan = Bulk { streams: counters.len(), amount, direction, verify: Some(67) };
            let record_bytes = |stream: usize, bytes| counters[stream].store(bytes, Relaxed);
            // The stall timeout is long: a 1 s outage plus one retransmission dropped at a full
            // receive queue stalls a stream for over 3 s.
            let watch = Watch { is_enough: &stop, received: &record_bytes, stall: TIMEOUT };
            tcp::bulk_with(&pair, &plan, &Cancel::new(), watch).unwrap()
        });
        Self { received_bytes, is_stopping, thread }
    }

    /// Waits until each stream has received another 128 KiB. Call it between outages, or TCP
    /// doubles its retransmission timeout at each.
    pub fn wait_for_progress(&self) {
        let read_counters = || self.received_bytes.each_ref().map(|stream| stream.load(Relaxed));
        let old_bytes = read_counters();
        wait_until("every stream makes progress", || {
            read_counters().into_iter().zip(old_bytes).all(|(now, before)| now > before + (1 << 17))
        });
    }

    /// Ends the streams. All that was sent must arrive, without a checksum error.
    pub fn stop(self) {
        self.is_stopping.store(true, Relaxed);
        assert_eq!(self.thread.join().unwrap().checksum_errors(), 0);
    }
}
