//! The options of `heddle gen --replay`.

use std::fs::File;
use std::io::{BufReader, Seek};
use std::path::{Path, PathBuf};

use ::perf::generator::replay::{Replay, Sides, Skipped};
use clap::Args;
use dataplane::ids::MacAddr;

use super::devices::DeviceArgs;
use super::hints::Traffic;
use super::stream::StreamArgs;
use crate::cli::Failure;

#[derive(Debug, Args)]
pub(super) struct ReplayArgs {
    /// Send the frames of this capture (pcap or pcapng) with their original timing, or at --rate.
    /// --source-mac and --destination-mac replace the addresses of all frames. With --both-ways,
    /// each side of a conversation is sent from its own device.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["reflector", "cores"])]
    pub(super) replay: Option<PathBuf>,
    /// Speed-up factor for the capture's timing.
    #[arg(long, value_name = "FACTOR", default_value_t = 1.0, requires = "replay")]
    speed: f64,
    /// How often the capture is sent; 0 repeats it until --time, --count or Ctrl-C ends the run.
    #[arg(long, value_name = "N", default_value_t = 1, requires = "replay")]
    loops: u64,
}

/// The options that describe generated frames.
const STREAM_OPTIONS: [&str; 21] = [
    "dscp",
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
        if let Skipped { count, first: Some(first), .. } = replay.skipped() {
            eprintln!(
                "warning: skipping {count} of the capture's records, which cannot be sent; the first: {first}"
            );
        }
        Ok(Some(replay))
    }
}

/// Sets the MAC addresses of a replay in one direction.
pub(super) fn address_one_way(
    replay: &mut Replay,
    devices: &DeviceArgs,
    stream: &StreamArgs,
) -> Result<Traffic, Failure> {
    let traffic =
        if replay.frames_to_sources() > 0 { Traffic::Conversation } else { Traffic::Replay };
    let given = given_macs(replay, devices, stream)?;
    rewrite_macs(replay, given, devices.macs()?);
    let count = replay.frames_to_sources();
    if count > 0 {
        eprintln!(
            "warning: {count} frames go to MAC addresses that also send, so a switch learns both ends on one \
             port and drops them: add --both-ways, or set --source-mac and --destination-mac"
        );
    }
    Ok(traffic)
}

/// Divides a replay between the two devices, and sets the MAC addresses of each side. `return_mac`
/// is the router at the receive device.
pub(super) fn address_both_ways(
    replay: Replay,
    devices: &DeviceArgs,
    stream: &StreamArgs,
    return_mac: Option<MacAddr>,
) -> Result<(Replay, Option<Replay>), Failure> {
    if devices.gateway.is_some() && return_mac.is_none() {
        return Err(Failure::wrong(
            "a replay with --both-ways and --gateway needs --return-gateway",
        ));
    }
    let Sides { mut first, mut second, within_side, .. } = replay.split();
    let ([source, destination], [sender, receiver]) =
        (given_macs(&first, devices, stream)?, devices.macs()?);
    rewrite_macs(&mut first, [source, destination], [sender, receiver]);
    let given = if return_mac.is_some() { [None, return_mac] } else { [destination, source] };
    match &mut second {
        Some(second) => rewrite_macs(second, given, [receiver, sender]),
        None => eprintln!("warning: --both-ways has no effect on a capture with only one side"),
    }
    if within_side > 0 && destination.is_none() {
        eprintln!(
            "warning: {within_side} frames are between hosts on the same side, which a switch drops: \
             set --source-mac and --destination-mac"
        );
    }
    Ok((first, second))
}

fn given_macs(
    replay: &Replay,
    devices: &DeviceArgs,
    stream: &StreamArgs,
) -> Result<[Option<MacAddr>; 2], Failure> {
    let Some((device, gateway)) = devices.sender()?.zip(devices.gateway) else {
        return Ok([stream.source_mac, stream.destination_mac]);
    };
    let source = devices
        .to_address
        .first()
        .ok_or_else(|| Failure::wrong("a replay with --gateway needs --to-address"))?;
    Ok([stream.source_mac, Some(device.resolve([*source, gateway], &replay.first_tags())?)])
}

/// A regular file is checked first, so that one over the limit takes no memory.
fn read(path: &Path, speed: f64) -> Result<Replay, Failure> {
    let load = || -> Result<_, Box<dyn std::error::Error>> {
        let mut file = File::open(path)?;
        if file.metadata()?.is_file() {
            Replay::check(BufReader::new(&file))?;
            file.rewind()?;
        }
        Ok(Replay::read(BufReader::new(file), speed)?)
    };
    load().map_err(|error| Failure::wrong(format!("{}: {error}", path.display())))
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
