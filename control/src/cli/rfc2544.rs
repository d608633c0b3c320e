//! `heddle perf rfc2544`: options and output of the RFC 2544 report.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use ::perf::document::Document;
use ::perf::generator::pace::line_rate;
use ::perf::generator::{Source, Stream, StreamSpec, Trials};
use ::perf::rfc2544::{FRAME_SIZES, Procedure, Report, stream_of};
use clap::{Arg, Args};
use config::units::PacketRate;

use super::Failure;
use super::generate::{DeviceArgs, StreamArgs, random_run_id};
use super::lab::cancel_on_signals;
use super::perf::Output;
use super::search::parse_trial;

#[derive(Debug, Args)]
#[command(mut_arg("size", as_frame_sizes))]
pub(super) struct Rfc2544Args {
    #[command(flatten)]
    devices: DeviceArgs,
    #[command(flatten)]
    stream: StreamArgs,
    /// Duration of the trials that give the results. RFC 2544 asks for 60s.
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = parse_trial)]
    trial: Duration,
    /// The lowest rate to try.
    #[arg(long, value_name = "RATE", default_value = "100pps")]
    from_rate: PacketRate,
    /// The highest rate to try. Default: the line rate.
    #[arg(long, value_name = "RATE")]
    to_rate: Option<PacketRate>,
    /// Precision of the throughput, as a fraction of it.
    #[arg(long, value_name = "RATIO", default_value_t = 0.01)]
    width: f64,
    #[command(flatten)]
    output: Output,
}

/// Turns the generator's `--size`, which is a mix without FCS, into a list of sizes with FCS.
fn as_frame_sizes(size: Arg) -> Arg {
    size.long("frame-sizes")
        .default_value("64,128,256,512,1024,1280,1518")
        .value_parser(parse_frame_sizes)
        .help("Frame sizes in bytes, including the FCS but no tunnel headers")
}

/// Returns the sizes in ascending order, in the type of `--size`.
fn parse_frame_sizes(text: &str) -> Result<Vec<(u16, f64)>, &'static str> {
    let parse = |size: &str| size.parse().ok().filter(|size| *size >= FRAME_SIZES[0]);
    let sizes: Option<BTreeSet<u16>> = text.split(',').map(parse).collect();
    let sizes = sizes.ok_or("expected sizes of 64 bytes or more, such as 64,512,1518")?;
    Ok(sizes.into_iter().map(|size| (size, 1.0)).collect())
}

pub(super) fn run(arguments: &Rfc2544Args) -> Result<(), Failure> {
    let cancel = cancel_on_signals()?;
    if let Some(obstacle) = arguments.devices.obstacle_to_trials() {
        return Err(Failure::wrong(obstacle));
    }
    let spec = arguments.stream.spec(&arguments.devices)?;
    let procedure = arguments.procedure(&spec)?;
    let streams = streams(&spec)?;
    arguments.output.create_directory()?;
    let started = Instant::now();
    let mut document = Document::new(std::env::args().skip(1));
    let mut report = Report::new(procedure.clone());
    for (size, stream) in streams {
        let line_rate = procedure.link_speed.map(|speed| line_rate(speed, stream.mean_len()));
        arguments.devices.with_bench(Source::Stream(Box::new(stream)), |bench| {
            let mut trials =
                Trials { bench, worker: None, burst: 1, cancel: &cancel, conditions: None };
            report.measure(size, line_rate, &mut trials)
        })??;
        if report.is_interrupted() {
            break;
        }
    }
    report.add_to(&mut document);
    document.seconds = started.elapsed().as_secs_f64();
    arguments.output.print_with_page(&document, &report, || report.html(&document))?;
    if report.is_interrupted() {
        return Err(Failure::failed("the tests were interrupted: the report is incomplete"));
    }
    Ok(())
}

impl Rfc2544Args {
    fn procedure(&self, spec: &StreamSpec) -> Result<Procedure, Failure> {
        let mut procedure = Procedure::new(spec, self.trial);
        procedure.width = self.width;
        procedure.min_load = self.from_rate.packets_per_second() as f64;
        procedure.max_load = self.to_rate.map(|rate| rate.packets_per_second() as f64);
        procedure.link_speed = self.devices.link_speed()?;
        Ok(procedure)
    }
}

/// Builds all streams before the first trial, so that a bad size fails at once.
fn streams(spec: &StreamSpec) -> Result<BTreeMap<u16, Stream>, Failure> {
    let build = |&(size, _): &(u16, f64)| {
        let stream = stream_of(spec, size, random_run_id());
        stream
            .map_err(|error| Failure::wrong(format!("frame size {size}: without the FCS, {error}")))
    };
    spec.sizes.iter().map(build).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frame_sizes_are_sorted_and_have_no_weights() {
        assert_eq!(parse_frame_sizes("1518,67,67"), Ok(vec![(67, 1.0), (1518, 1.0)]));
        for text in ["", "63", "imix", "64:7", "70000"] {
            assert!(parse_frame_sizes(text).is_err(), "{text}");
        }
    }
}
