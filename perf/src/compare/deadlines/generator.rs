//! Measures whether the packet generator sends its frames on schedule.

use std::time::Duration;

use super::host::{Host, Port};
use super::rig::{Rig, max_time};
use crate::generator::replay::{Replay, encode_pcap};
use crate::generator::{Amount, Bench, Plan, Run, SendBackend, Source};
use crate::lab::network::Kind;
use crate::lab::{Error, Result};
use crate::pipeline::measure::on_core;

/// The time of the last frame in the replayed capture.
const CAPTURE_DURATION: Duration = Duration::from_millis(300);

/// Measures how long the in-memory pipeline takes to forward 10,007 frames at 20 kpps.
pub(super) fn in_memory_transfer_time(rig: &Rig<'_>) -> Result<Duration> {
    let host = Host::start(rig, Port::Created(Kind::Tap), "")?;
    let source = Source::Stream(Box::new(host.testbed.udp_stream(67)?));
    time_to_receive(rig, &mut Bench::in_memory(rig.cores[1], source)?, 10_007, 1)
}

/// How late the last frame of a capture is sent, at the original speed or at four times that.
pub(super) fn replay_delay(rig: &Rig<'_>) -> Result<Duration> {
    let frames = [Duration::ZERO, CAPTURE_DURATION].map(|time| (time, [2; 64]));
    let capture =
        encode_pcap(frames.into_iter()).map_err(|error| Error::Shown(error.to_string()))?;
    max_time([1.0, 4.0], |speed| {
        let replay =
            Replay::read(&*capture, speed).map_err(|error| Error::Shown(error.to_string()))?;
        let mut bench = Bench::in_memory(rig.cores[1], Source::Replay(replay))?;
        let run =
            run_pinned(rig, &mut bench, Plan { rate: None, burst: 1, amount: Amount::Frames(2) })?;
        Ok(Duration::from_secs_f64(run.seconds).saturating_sub(CAPTURE_DURATION.div_f64(speed)))
    })
}

/// Measures how long a heddle daemon takes to forward 19,000 frames between two veths at 20 kpps.
pub(super) fn veth_transfer_time(
    rig: &Rig<'_>,
    backend: SendBackend,
    burst: u64,
) -> Result<Duration> {
    let host = Host::start(rig, Port::Created(Kind::VethByAfXdp), "")?;
    let mut tester = host.testbed.wire(67, backend)?;
    let transfer_time = time_to_receive(rig, &mut tester.bench, 19_000, burst)?;
    tester.close()?;
    Ok(transfer_time)
}

/// Sends at 20 kpps, and returns the time that `frames` frames take at the measured receive rate.
fn time_to_receive(rig: &Rig<'_>, bench: &mut Bench, frames: u64, burst: u64) -> Result<Duration> {
    let run =
        run_pinned(rig, bench, Plan { rate: Some(2e4), burst, amount: Amount::Frames(frames) })?;
    Duration::try_from_secs_f64(frames as f64 / run.received_per_second())
        .map_err(|_| Error::Shown("no frame arrived".to_owned()))
}

fn run_pinned(rig: &Rig<'_>, bench: &mut Bench, plan: Plan) -> Result<Run> {
    Ok(on_core(rig.cores[0], || bench.run(&plan, rig.lab.cancel()))?)
}
