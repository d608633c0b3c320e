//! `heddle replay`: runs the pipeline offline, from input captures to output captures and verdicts.
//!
//! Every configured port is backed by a capture, whatever its kind, and no device is opened. The
//! uplink of networks with a parent is the port named after that device. Capture timestamps drive
//! the clock: learned MAC addresses age by it and are swept once per second, as in the running
//! switch. One engine processes one frame at a time on the calling thread, with fixed seeds, so the
//! same input gives the same output. The exception is traffic encrypted with `[[sa]]` tables,
//! because an IV must never repeat.
//!
//! Endpoints without a static address get the addresses that a first start would allocate.

pub(crate) mod engine;
mod merge;
mod report;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::sync::Arc;

use base::clock::since_epoch;
use config::Report;
use dataplane::ids::PortId;
use dataplane::port::pcap::{Capture, CaptureError, ReplayClock};
use dataplane::time::Nanos;
use model::objects::Model;
use switch::adjacency::PeerPaths;
use switch::plane::PlaneError;
use switch::sa::static_keys::{self, StaticSa};
use thiserror::Error as ThisError;

use engine::OfflineEngine;
use merge::Merge;
use report::{port_name, write_json_line};

pub use report::Summary;

/// The inputs and outputs of a replay.
#[derive(Debug, Clone)]
pub struct Options {
    /// The configuration file.
    pub config: PathBuf,
    /// The input captures. Several captures for one port are merged.
    pub inputs: Vec<Input>,
    /// The directory that gets a `PORT.pcap` for each port. It is created if necessary.
    pub out: PathBuf,
    /// Whether to write one line of JSON per frame.
    pub json: bool,
}

/// An input capture and its ingress port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Input {
    /// The name of the ingress port, or of a network's parent device.
    pub port: String,
    /// The capture, in pcap or pcapng.
    pub file: PathBuf,
}

/// The error for an argument that is not `PORT=FILE`.
#[derive(Debug, Clone, PartialEq, Eq, ThisError)]
#[error("`{0}` is not PORT=FILE, such as web-1=web-1.pcap")]
pub struct BadInput(pub String);

impl FromStr for Input {
    type Err = BadInput;

    fn from_str(text: &str) -> Result<Self, BadInput> {
        match text.split_once('=') {
            Some((port, file)) if !port.is_empty() && !file.is_empty() => {
                Ok(Self { port: port.to_owned(), file: PathBuf::from(file) })
            }
            _ => Err(BadInput(text.to_owned())),
        }
    }
}

/// Why a replay fails.
#[derive(Debug, ThisError)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum Error {
    #[error(transparent)]
    Config(#[from] Report),
    #[error("the configuration has no port `{port}`{}", ports_hint(.ports))]
    NoPort { port: String, ports: Vec<String> },
    #[error("{} would be overwritten: choose another directory with --out", .0.display())]
    Overwritten(PathBuf),
    #[error("{}: {source}", .file.display())]
    File { file: PathBuf, source: io::Error },
    #[error("{}: {source}", .file.display())]
    Capture { file: PathBuf, source: CaptureError },
    #[error(transparent)]
    Keys(#[from] static_keys::Error),
    #[error(transparent)]
    Plane(#[from] PlaneError),
    #[error("writing verdicts: {0}")]
    Lines(io::Error),
}

/// Replays captures. With [`Options::json`], `lines` gets one line per input frame: its time in
/// nanoseconds since 1970, its port and index on that port, the verdict, the drop reason if any,
/// and the egress ports. After an error, output that was already written stays.
pub fn run(options: &Options, lines: &mut dyn Write) -> Result<Summary, Error> {
    let config = config::Configuration::load(&options.config)?;
    let model = model::check::check_file(&config, &options.config)?.model;
    let names: Names = model.ports().map(|(port, name)| (port, name.to_owned())).collect();
    let mut merged_inputs = open_inputs(options, &model)?;
    let clock = Arc::new(ReplayClock::default());
    let memory = usize::try_from(config.host.memory.0).unwrap_or(usize::MAX);
    let mut paths = PeerPaths::default();
    // Derive the ESP IVs from the clock, so that replaying with a production key cannot reuse an
    // IV. Those of the daemon are all higher.
    paths.install_static_sas(&model, &StaticSa::load_all(&config, 1)?, since_epoch());
    let mut engine = OfflineEngine::new(&model, &paths, memory)?;
    for (port, name) in ports_with_captures(&model) {
        let path = output_path(options, name);
        let capture = fs::create_dir_all(&options.out).and_then(|()| {
            Capture::new(
                port,
                BufWriter::new(base::files::create_output(&path)?),
                Arc::clone(&clock),
            )
        });
        let capture = capture.map_err(|source| Error::File { file: path, source })?;
        engine.attach(port, Box::new(capture));
    }
    let mut summary = Summary::new(&names);
    let release_held_fragments = |engine: &mut OfflineEngine, summary: &mut Summary, limit| {
        while let Some((ports, drops)) =
            engine.release_held_fragments(limit, |time| clock.set(time))
        {
            summary.count_egress_and_drops(&ports, &drops);
        }
    };
    while let Some(mut frame) = merged_inputs.next_frame()? {
        release_held_fragments(&mut engine, &mut summary, frame.time);
        crate::addresses::fill_missing_macs(&model, Some(frame.port), &mut frame.bytes);
        clock.set(frame.time);
        let trace = engine.process_frame(&model, &frame);
        check_write_errors(options, &names, &clock)?;
        if options.json {
            write_json_line(lines, &names, &frame, &trace).map_err(Error::Lines)?;
        }
        summary.count_frame(&frame, &trace);
    }
    release_held_fragments(&mut engine, &mut summary, Nanos(u64::MAX));
    engine.close();
    check_write_errors(options, &names, &clock)?;
    lines.flush().map_err(Error::Lines)?;
    Ok(summary)
}

/// The names of all ports and peers, by number.
type Names = BTreeMap<PortId, String>;

/// The ports that have capture files. Tunnel peers have none, because their traffic is in the
/// underlay port's file.
fn ports_with_captures(model: &Model) -> impl Iterator<Item = (PortId, &str)> {
    model.ports().filter(|(_, name)| !model.peers.contains_key(*name))
}

fn open_inputs(options: &Options, model: &Model) -> Result<Merge, Error> {
    let mut merge = Merge::default();
    for Input { port, file } in &options.inputs {
        let id = ports_with_captures(model).find(|(_, name)| name == port).map(|(id, _)| id);
        let id = id.ok_or_else(|| Error::NoPort {
            port: port.clone(),
            ports: ports_with_captures(model).map(|(_, name)| name.to_owned()).collect(),
        })?;
        if ports_with_captures(model)
            .any(|(_, name)| is_same_file(file, &output_path(options, name)))
        {
            return Err(Error::Overwritten(file.clone()));
        }
        merge.add(id, file)?;
    }
    Ok(merge)
}

fn output_path(options: &Options, port: &str) -> PathBuf {
    options.out.join(format!("{port}.pcap"))
}

fn is_same_file(path: &Path, other: &Path) -> bool {
    matches!((path.canonicalize(), other.canonicalize()), (Ok(path), Ok(other)) if path == other)
}

fn check_write_errors(options: &Options, names: &Names, clock: &ReplayClock) -> Result<(), Error> {
    let Some((port, source)) = clock.failure() else { return Ok(()) };
    Err(Error::File { file: output_path(options, port_name(names, port)), source })
}

fn ports_hint(ports: &[String]) -> String {
    const MAX_LISTED: usize = 8;
    match ports.len() {
        0 => "; it has none".to_owned(),
        count if count > MAX_LISTED => format!("; it has {}, ...", ports[..MAX_LISTED].join(", ")),
        _ => format!("; it has {}", ports.join(", ")),
    }
}
