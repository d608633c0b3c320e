//! The options of `heddle perf gen --replay`.

use std::fs::File;
use std::io::BufReader;
use std::path::{Path, PathBuf};

use ::perf::generator::replay::Replay;
use clap::Args;
use dataplane::ids::MacAddr;

use super::devices::DeviceArgs;
use super::stream::StreamArgs;
use crate::cli::Failure;

#[derive(Debug, Args)]
pub(super) struct ReplayArgs {
    /// Send the frames of this capture (pcap or pcapng) with their original timing, or at --rate.
    /// --source-mac and --destination-mac replace the addresses of all frames.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["both_ways", "reflector", "gateway", "cores"])]
    pub(super) replay: Option<PathBuf>,
    /// Speed-up factor for the capture's timing.
    #[arg(long, value_name = "FACTOR", default_value_t = 1.0, requires = "replay")]
    speed: f64,
    /// How often the capture is sent; 0 repeats it until --time, --count or Ctrl-C ends the run.
    #[arg(long, value_name = "N", default_value_t = 1, requires = "replay")]
    loops: u64,
}

/// The options that describe generated frames.
const STREAM_OPTIONS: [&str; 20] = [
    "size",
    "protocol",
    "source",
    "destination",
    "sources",
    "destinations",
    "routed",
    "port",
    "flows",
    "order",
    "connection",
    "vlan",
    "vxlan",
    "outer_source",
    "outer_destination",
    "outer_destination_mac",
    "outer_port",
    "outer_vlan",
    "seed",
    "no_arp",
];

impl ReplayArgs {
    /// Loads the capture, if there is one. With a rate, its own timing is dropped.
    pub(super) fn load(
        &self,
        devices: &DeviceArgs,
        stream: &StreamArgs,
        has_rate: bool,
    ) -> Result<Option<Replay>, Failure> {
        let Some(path) = &self.replay else { return Ok(None) };
        devices.given.warn_if(true, &STREAM_OPTIONS, "with --replay");
        devices.given.warn_if(has_rate, &["speed"], "with --rate");
        devices.given.warn_if(!has_rate, &["burst"], "on a replay without --rate");
        let is_speed_valid = self.speed > 0.0;
        devices.given.warn_if(!is_speed_valid, &["speed"], "unless it is above 0");
        let speed = if is_speed_valid { self.speed } else { 1.0 };
        let mut replay = read(path, if has_rate { f64::INFINITY } else { speed })?;
        replay.set_loops(if self.loops == 0 { u64::MAX } else { self.loops });
        rewrite_macs(&mut replay, [stream.source_mac, stream.destination_mac], devices.macs()?);
        Ok(Some(replay))
    }
}

fn read(path: &Path, speed: f64) -> Result<Replay, Failure> {
    let file_error = |error: String| Failure::wrong(format!("{}: {error}", path.display()));
    let file = File::open(path).map_err(|error| file_error(error.to_string()))?;
    Replay::read(BufReader::new(file), speed).map_err(|error| file_error(error.to_string()))
}

/// Writes the given source and destination addresses, and the devices' where the capture has none.
fn rewrite_macs(replay: &mut Replay, given: [Option<MacAddr>; 2], devices: [Option<MacAddr>; 2]) {
    let mut lacks_destination = false;
    replay.rewrite_macs(|captured| {
        let macs = [0, 1].map(|side| {
            let default = devices[side].filter(|_| captured[side].is_zero());
            given[side].or(default).unwrap_or(captured[side])
        });
        lacks_destination |= macs[1].is_zero();
        macs
    });
    if lacks_destination {
        eprintln!("warning: the capture has no destination MAC addresses: use --destination-mac");
    }
}
