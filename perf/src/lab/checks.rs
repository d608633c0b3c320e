//! Runs and records the checks of a scenario, including interleaved comparisons with a baseline.

use std::thread;
use std::time::{Duration, Instant};

use indicatif::ProgressBar;

use super::cpu::{self, Meter};
use super::host::Lab;
use super::report::{Figure, Machine, Report, Row, Unit};
use super::switch::Switch;
use super::traffic::tcp::{self, Amount, Bulk, Direction};
use super::traffic::{Pair, RoundTrips, ping, udp};
use super::{Error, Result};
use crate::cancel::Cancel;
use crate::spread::Spread;

/// The names of the IP versions, in the order of every address pair.
pub(super) const FAMILY_NAMES: [&str; 2] = ["v4", "v6"];

/// Bytes in an integrity check, over all streams.
const INTEGRITY_CHECK_BYTES: u64 = 48 << 20;
/// Extra bytes, so that no stream ends on a page boundary.
const UNALIGNED_BYTES: u64 = 67;
/// The factor by which transfers are shortened in quick mode.
const QUICK_MODE_DIVISOR: u32 = 4;
const PING_COUNT: u16 = 5;
/// How long requests must succeed without a failure before a change counts as settled. It exceeds
/// the HTTP clients' timeout.
pub(super) const STABLE_PERIOD: Duration = Duration::from_millis(1200);

/// The report rows of a scenario's completed checks, and the progress spinner.
pub(super) struct Checks {
    pub(super) cancel: Cancel,
    rows: Vec<Row>,
    is_quick: bool,
    machine: Machine,
    started: Instant,
    progress: ProgressBar,
}

#[derive(Clone, Copy, Default)]
pub(super) struct Sample {
    value: f64,
    bytes: u64,
    retransmissions: u64,
}

impl Sample {
    pub(super) fn from_value(value: f64) -> Self {
        Self { value, ..Self::default() }
    }
}

impl Checks {
    pub(super) fn new(lab: &Lab) -> Self {
        let progress = crate::progress::spinner("{spinner} {elapsed} {pos} checks done: {msg}");
        let (machine, started) = (Machine::current(), Instant::now());
        let (cancel, is_quick) = (lab.cancel().clone(), lab.is_quick);
        Self { cancel, rows: Vec::new(), is_quick, machine, started, progress }
    }

    pub(super) fn finish(self, scenario: &'static str, baseline: &'static str) -> Report {
        let Self { machine, rows, started, .. } = self;
        let seconds = started.elapsed().as_secs_f64();
        Report { scenario, peer: baseline, machine, rows, seconds, kept: Vec::new() }
    }

    pub(super) fn show_progress(&self, check: &str) {
        self.progress.set_message(check.to_owned());
    }

    /// Adds rows to the report. Fails if a heddle daemon has exited, because all further checks
    /// would fail too.
    pub(super) fn record<'a>(
        &mut self,
        rows: impl IntoIterator<Item = Row>,
        switches: impl IntoIterator<Item = &'a mut Switch>,
    ) -> Result<()> {
        self.cancel.check()?;
        switches.into_iter().try_for_each(Switch::check)?;
        self.rows.extend(rows);
        self.progress.set_position(self.rows.len() as u64);
        Ok(())
    }

    /// Pings with `bytes` of payload through heddle, and through the baseline if there is one.
    pub(super) fn ping(
        &self,
        check: String,
        bytes: usize,
        heddle: &Pair<'_>,
        peer: Option<&Pair<'_>>,
    ) -> Result<Row> {
        self.show_progress(&check);
        let run_pings = |pair: &Pair<'_>| {
            ping::ping(pair.client, pair.address, PING_COUNT, bytes, &self.cancel)
        };
        match (run_pings(heddle), peer.map(run_pings).transpose()) {
            (Ok(trips), Ok(baseline)) => {
                let (lost, sent) = (trips.lost(), trips.sent);
                let note = if lost == 0 { String::new() } else { format!("{lost} of {sent} lost") };
                let row = Row::plain(check, lost == 0, note);
                let baseline_figure = baseline.as_ref().and_then(latency_figure);
                Ok(Row { heddle: latency_figure(&trips), peer: baseline_figure, ..row })
            }
            (Err(error), _) | (_, Err(error)) => failed_row(check, error),
        }
    }

    /// Checks that TCP delivers every byte intact in both directions. The usual failure is a wrong
    /// checksum.
    pub(super) fn check_tcp_data(
        &self,
        check: String,
        streams: usize,
        pair: &Pair<'_>,
    ) -> Result<Row> {
        self.show_progress(&check);
        let bytes =
            INTEGRITY_CHECK_BYTES / if self.is_quick { QUICK_MODE_DIVISOR.into() } else { 1 };
        let results = [Direction::ClientSends, Direction::ServerSends].map(|direction| {
            let amount = Amount::BytesPerStream(bytes / streams as u64 + UNALIGNED_BYTES);
            let plan = Bulk { streams, amount, direction, verify: Some(7) };
            Ok(tcp::bulk(pair, &plan, &self.cancel)?.checksum_errors())
        });
        match results.into_iter().sum::<Result<u64>>() {
            Ok(0) => Ok(Row::plain(check, true, "")),
            Ok(errors) => Ok(Row::plain(check, false, format!("{errors} checksum errors"))),
            Err(error) => failed_row(check, error),
        }
    }

    /// Compares heddle's throughput with the baseline's, for one and for eight TCP streams. `sides`
    /// has heddle's client and server first.
    pub(super) fn compare_tcp(
        &self,
        label: &str,
        repeats: usize,
        time: Duration,
        mut sides: [Pair<'_>; 2],
    ) -> Result<[Row; 2]> {
        let time = if self.is_quick { time / QUICK_MODE_DIVISOR } else { time };
        let mut compare = |streams| {
            let check = format!("{label}, {}", streams_label(streams));
            self.compare(&check, repeats, Unit::GigabitsPerSecond, &mut sides, |pair| {
                let transfer = tcp::bulk(pair, &Bulk::throughput(streams, time), &self.cancel)?;
                let retransmissions = transfer.retransmissions();
                let gbps = transfer.bits_per_second() / 1e9;
                Ok(Sample { value: gbps, bytes: transfer.bytes, retransmissions })
            })
        };
        Ok([compare(1)?, compare(8)?])
    }

    /// Compares the median time of UDP round trips.
    pub(super) fn compare_rtt(
        &self,
        check: &str,
        repeats: usize,
        time: Duration,
        mut sides: [Pair<'_>; 2],
    ) -> Result<Row> {
        self.compare(check, repeats, Unit::Microseconds, &mut sides, |pair| {
            Ok(Sample::from_value(udp::round_trips(pair, 64, time, &self.cancel)?.p50_us))
        })
    }

    /// Polls `count` until it has not increased for [`STABLE_PERIOD`], or until `timeout` after
    /// `started`. Returns the time from `started` to its last increase.
    pub(super) fn wait_until_stable(
        &self,
        started: Instant,
        timeout: Duration,
        mut previous: u64,
        count: impl Fn() -> u64,
    ) -> Result<Duration> {
        let mut last_event = started;
        while last_event.elapsed() < STABLE_PERIOD && started.elapsed() < timeout {
            self.cancel.check()?;
            thread::sleep(Duration::from_millis(5));
            let event_count = count();
            if event_count > previous {
                (last_event, previous) = (Instant::now(), event_count);
            }
        }
        Ok(last_event - started)
    }

    /// Measures heddle (the first element of `sides`) and the baseline alternately, so that a
    /// disturbance affects both.
    pub(super) fn compare<Side>(
        &self,
        check: &str,
        repeats: usize,
        unit: Unit,
        sides: &mut [Side; 2],
        measure: impl FnMut(&mut Side) -> Result<Sample>,
    ) -> Result<Row> {
        self.show_progress(check);
        match measure_interleaved(if self.is_quick { 1 } else { repeats }, sides, measure) {
            Ok([heddle, baseline]) => Ok(heddle.comparison_row(&baseline, unit, check)),
            Err(error) => failed_row(check.to_owned(), error),
        }
    }
}

fn measure_interleaved<Side>(
    repeats: usize,
    sides: &mut [Side; 2],
    mut measure: impl FnMut(&mut Side) -> Result<Sample>,
) -> Result<[Series; 2]> {
    let mut measurements_by_system = [Series::default(), Series::default()];
    for _ in 0..repeats {
        for (series, side) in measurements_by_system.iter_mut().zip(sides.iter_mut()) {
            let meter = Meter::start(None);
            let sample = measure(side)?;
            series.busy_seconds += meter.read().busy_seconds;
            series.samples.push(sample);
        }
    }
    Ok(measurements_by_system)
}

/// The repeated measurements of one system: heddle or the baseline.
#[derive(Default)]
struct Series {
    samples: Vec<Sample>,
    busy_seconds: f64,
}

impl Series {
    /// A row with heddle's figure, the baseline's, and their ratio per repeat.
    fn comparison_row(&self, baseline: &Self, unit: Unit, check: &str) -> Row {
        let note = match (self.retransmissions(), baseline.retransmissions()) {
            (0, 0) => String::new(),
            (heddle, baseline) => format!("{heddle} / {baseline} retransmissions"),
        };
        let pairs = self.samples.iter().zip(&baseline.samples);
        let ratio = Spread::of(pairs.map(|(heddle, baseline)| heddle.value / baseline.value));
        let (heddle, peer) = (self.figure(unit), baseline.figure(unit));
        Row { heddle, peer, ratio, ..Row::plain(check, true, note) }
    }

    fn retransmissions(&self) -> u64 {
        self.samples.iter().map(|sample| sample.retransmissions).sum()
    }

    fn figure(&self, unit: Unit) -> Option<Figure> {
        let bytes: u64 = self.samples.iter().map(|sample| sample.bytes).sum();
        let is_throughput = unit == Unit::GigabitsPerSecond && bytes > 0;
        Some(Figure {
            unit,
            value: Spread::of(self.samples.iter().map(|sample| sample.value))?,
            cpu_seconds_per_gigabit: is_throughput
                .then(|| cpu::per_gigabit(self.busy_seconds, bytes)),
            retransmissions: is_throughput.then(|| self.retransmissions()),
        })
    }
}

/// Converts an error into a failed row of the report. A cancellation is returned as an error
/// instead.
pub(super) fn failed_row(check: String, error: impl Into<Error>) -> Result<Row> {
    match error.into() {
        Error::Cancelled => Err(Error::Cancelled),
        error => Ok(Row::plain(check, false, error.to_string())),
    }
}

fn latency_figure(trips: &RoundTrips) -> Option<Figure> {
    let value = Spread::of((trips.received > 0).then_some(trips.p50_us))?;
    let unit = Unit::Microseconds;
    Some(Figure { unit, value, cpu_seconds_per_gigabit: None, retransmissions: None })
}

pub(super) fn streams_label(streams: usize) -> String {
    if streams == 1 { "1 stream".to_owned() } else { format!("{streams} streams") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_measurements_sum_up_cpu_cost_and_retransmissions() {
        let sample = |value, bytes, retransmissions| Sample { value, bytes, retransmissions };
        let samples = vec![sample(2.0, 100_000_000, 3), sample(4.0, 25_000_000, 0)];
        let series = Series { samples, busy_seconds: 1.0 };
        let figure = series.figure(Unit::GigabitsPerSecond).unwrap();
        assert_eq!((figure.value.low, figure.value.high), (2.0, 4.0));
        assert!((figure.cpu_seconds_per_gigabit.unwrap() - 1.0).abs() < 1e-9);
        assert_eq!(figure.retransmissions, Some(3));
        assert_eq!(series.figure(Unit::PerSecond).unwrap().retransmissions, None);
        assert_eq!(Series::default().figure(Unit::PerSecond), None);
    }

    #[test]
    fn heddle_and_baseline_are_measured_alternately() {
        let mut order = Vec::new();
        let [heddle, baseline] = measure_interleaved(2, &mut [3.0, 2.0], |&mut value| {
            order.push(value);
            Ok(Sample::from_value(value))
        })
        .unwrap();
        assert_eq!(order, [3.0, 2.0, 3.0, 2.0]);
        let row = heddle.comparison_row(&baseline, Unit::PerSecond, "");
        assert!((row.ratio.unwrap().low - 1.5).abs() < 1e-9);
    }
}
