//! Rate limit benchmark: the TCP throughput that an endpoint reaches under its `limits`.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use super::Comparison;
use super::table::{Reading, Table};
use super::tcp::THROUGHPUT;
use crate::document::{Better, HEDDLE};
use crate::lab::Result;
use crate::lab::network::Kind;
use crate::lab::peers::{Heddle, Testbed};
use crate::lab::traffic::tcp::{self, Amount, Bulk, Direction};

/// The test cases: the kind of the rate-limited port, and its egress and ingress limits in Mbit/s.
const LIMIT_CASES: [(Kind, Option<[u32; 2]>); 5] = [
    (Kind::Tap, Some([100, 50])),
    (Kind::VethByPacketSockets, Some([100, 50])),
    (Kind::VethByAfXdp, Some([100, 50])),
    (Kind::Tap, Some([20, 200])),
    (Kind::Tap, None),
];

/// The fraction of a limit that TCP's payload has to reach. Headers take about 5 %.
const MIN_GOODPUT_RATIO: f64 = 0.75;
/// The rate that a port without limits has to reach, in Mbit/s: twice the highest limit.
const MIN_UNLIMITED_MBPS: f64 = 400.0;

const TRANSFER_TIME: Duration = Duration::from_secs(3);

pub(super) fn measure(context: &Comparison<'_>, table: &mut Table<'_>) -> Result<()> {
    table.add_note("Payload of two TCP streams while both send. Limits also count headers.");
    let time = if context.options.quick { context.budget.time } else { TRANSFER_TIME };
    for (kind, limits) in LIMIT_CASES {
        let testbed = context.new_testbed("limits")?;
        // These keys are appended to the configuration, whose last table is the server's
        // `[[port]]`, so they limit that port.
        let limits_toml = limits.map_or(String::new(), |[egress, ingress]| {
            format!(
                "limits.egress.rate = \"{egress}Mbps\"\nlimits.ingress.rate = \"{ingress}Mbps\"\n"
            )
        });
        let instance = Heddle { kind, pinned: false }.start(&testbed, &limits_toml)?;
        let directions = [("egress", Direction::ServerSends), ("ingress", Direction::ClientSends)];
        for (index, (name, direction)) in directions.into_iter().enumerate() {
            let limit_mbps = limits.map(|limits| f64::from(limits[index]));
            let label =
                limit_mbps.map_or("unlimited".to_owned(), |limit| format!("{limit} Mbit/s"));
            let workload = format!("{}, {name} {label}", kind.io_mode());
            context.show_progress(&workload);
            for _ in 0..context.budget.repeats {
                let rate = steady_rate(&testbed, direction, time)?;
                let reading = Reading::new(THROUGHPUT, "Mbit/s", Better::Higher, rate);
                table.add(&workload, HEDDLE, reading);
            }
            let min_mbps = limit_mbps.map_or(MIN_UNLIMITED_MBPS, |limit| limit * MIN_GOODPUT_RATIO);
            table.set_target(&workload, THROUGHPUT, HEDDLE, min_mbps);
        }
        instance.switch.stop()?;
    }
    Ok(())
}

/// The rate of two streams while both send, in Mbit/s. The tail is excluded, because the stream
/// that ends last does not speed up to use the whole limit.
fn steady_rate(testbed: &Testbed<'_>, direction: Direction, time: Duration) -> Result<f64> {
    let plan = Bulk { streams: 2, amount: Amount::Time(time), direction, verify: Some(67) };
    let (started, received) = (Instant::now(), [0, 0].map(AtomicU64::new));
    let record_bytes = |stream: usize, bytes| {
        if started.elapsed() < time {
            received[stream].store(bytes, Ordering::Relaxed);
        }
    };
    let watch = tcp::Watch { received: &record_bytes, ..tcp::Watch::none() };
    tcp::bulk_with(&testbed.pair(false), &plan, testbed.lab.cancel(), watch)?;
    let bytes: u64 = received.map(AtomicU64::into_inner).iter().sum();
    Ok(bytes as f64 * 8e-6 / time.as_secs_f64())
}
