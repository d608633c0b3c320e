//! TCP transfers whose every byte is verified.

use std::time::Duration;

use perf::lab::Cancel;
use perf::lab::traffic::Pair;
use perf::lab::traffic::tcp::{self, Amount, Bulk, Direction, Transfer};

use crate::{Family, Namespace, Repeater, Testbed, wait_until};

/// Sends `bytes` on each of `streams` connections. All must arrive, without a checksum error.
#[track_caller]
pub fn transfer(pair: &Pair<'_>, streams: u64, bytes: u64, direction: Direction) -> Transfer {
    let case = format!("{streams} streams to {}, {direction:?}", pair.address);
    let (amount, verify) = (Amount::BytesPerStream(bytes), Some(streams));
    let plan = Bulk { streams: streams.try_into().unwrap(), amount, direction, verify };
    let result = tcp::bulk(pair, &plan, &Cancel::new()).expect(&case);
    assert_eq!((result.bytes, result.checksum_errors()), (streams * bytes, 0), "{case}");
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

/// Background load between two ports. Each result is a number of bytes. The transfers are short, so
/// they leave CPU time to other traffic and never stall.
pub fn tcp_load(bed: &Testbed, client: &str, server: &str) -> Repeater<u64> {
    let address = bed.address(server, Family::V4);
    let [client, server] = [client, server].map(|port| bed.netns(port).reopen());
    Repeater::start(move || {
        let pair = Pair { client: &client, server: &server, address };
        transfer(&pair, 2, 256 << 10, Direction::ClientSends).bytes
    })
}
