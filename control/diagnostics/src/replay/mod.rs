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
use std::fs::{self, File};
use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::sync::Arc;

use base::clock::since_epoch;
use config::Report;
use dataplane::ids::PortId;
use dataplane::port::pcap::{Capture, CaptureError, ReplayClock};
use dataplane::time::Nanos;
use model::Model;
use switch::adjacency::PeerPaths;
use switch::plane::PlaneError;
use switch::sa::static_keys::{self, StaticSa};
use thiserror::Error as ThisError;

use engine::OfflineEngine;
use merge::Merge;
use report::Line;

pub use report::Summary;

/// What to replay, and where to.
#[derive(Debug, Clone)]
pub struct Options {
    /// The configuration.
    pub config: PathBuf,
    /// What comes in by which ports. Several captures of one port are put together.
    pub inputs: Vec<Input>,
    /// The directory that `PORT.pcap` is written to for each port; made if it is not there.
    pub out: PathBuf,
    /// Whether to write one line of JSON per frame.
    pub json: bool,
}

/// One capture and the port that its frames come in by.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Input {
    /// The port's name, or that of a parent's device.
    pub port: String,
    /// The capture, in pcap or pcapng.
    pub file: PathBuf,
}

/// A text that is not a port and a file.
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

/// Why a replay can't be.
#[derive(Debug, ThisError)]
pub enum Error {
    /// The configuration is wrong.
    #[error(transparent)]
    Config(#[from] Report),
    /// A capture is for a port that there is not.
    #[error("the configuration has no port `{port}`{}", known(.ports))]
    NoPort {
        /// The port's name.
        port: String,
        /// Those that there are.
        ports: Vec<String>,
    },
    /// A capture is where the frames that leave by a port are to be written.
    #[error("{} would be overwritten: choose another directory with --out", .0.display())]
    Overwritten(PathBuf),
    /// A file can't be opened, made or written.
    #[error("{}: {source}", .file.display())]
    File {
        /// Which file.
        file: PathBuf,
        /// What the system said.
        source: io::Error,
    },
    /// A capture is unreadable.
    #[error("{}: {source}", .file.display())]
    Capture {
        /// Which capture.
        file: PathBuf,
        /// Which record, and what is wrong with it.
        source: CaptureError,
    },
    /// The keys of its `[[sa]]` tables can't be used.
    #[error(transparent)]
    Keys(#[from] static_keys::Error),
    /// No memory for the data plane.
    #[error(transparent)]
    Plane(#[from] PlaneError),
    /// The verdicts can't be written.
    #[error("writing verdicts: {0}")]
    Lines(io::Error),
}

/// Replays captures. With [`Options::json`], `lines` gets one line per frame that came in: its
/// time in nanoseconds since 1970, the port and the frame's index there, the verdict, the reason if
/// anything of it was dropped, and the ports that its copies left by.
///
/// # Errors
///
/// [`Error`] when something can't be read or written; what was written until then stays.
pub fn run(options: &Options, lines: &mut dyn Write) -> Result<Summary, Error> {
    let model::check::Summary { config, model, .. } = model::check::check(&options.config)?;
    let names = names(&model);
    let mut merge = open_inputs(options, &model)?;
    let tape = Arc::new(ReplayClock::default());
    let memory = usize::try_from(config.host.memory.0).unwrap_or(usize::MAX);
    let mut ways = PeerPaths::default();
    // By the clock, as a running heddle: a key that is in use never sees a vector twice.
    ways.secure(&model, &StaticSa::load(&config, 1)?, since_epoch());
    let mut stage = OfflineEngine::new(&model, &ways, memory)?;
    for (port, name) in captures(&model) {
        let file = create_output(options, name)?;
        let capture = Capture::new(port, BufWriter::new(file), Arc::clone(&tape));
        let failed = |source| Error::File { file: output(options, name), source };
        stage.attach(port, Box::new(capture.map_err(failed)?));
    }
    let mut summary = Summary::new(&names);
    let release = |stage: &mut OfflineEngine, summary: &mut Summary, limit| {
        while let Some((out, dropped)) = stage.release(limit, |time| tape.set(time)) {
            summary.count_results(&out, dropped);
        }
    };
    while let Some(mut frame) = merge.next_frame()? {
        release(&mut stage, &mut summary, frame.time);
        crate::addresses::complete(&model, Some(frame.port), &mut frame.bytes);
        tape.set(frame.time);
        let fate = stage.take(&model, &frame);
        check_written(options, &names, &tape)?;
        if options.json {
            Line::new(&names, &frame, &fate).write_to(lines).map_err(Error::Lines)?;
        }
        summary.count(&frame, &fate);
    }
    release(&mut stage, &mut summary, Nanos(u64::MAX));
    stage.close();
    check_written(options, &names, &tape)?;
    lines.flush().map_err(Error::Lines)?;
    Ok(summary)
}

/// The names of all ports that frames come in by, and of peers, by number.
type Names = BTreeMap<PortId, String>;

fn names(model: &Model) -> Names {
    model.ports().map(|(port, name)| (port, name.to_owned())).collect()
}

/// The ports that are captures. What peers send and get is in that of the underlay.
fn captures(model: &Model) -> impl Iterator<Item = (PortId, &str)> {
    model.ports().filter(|(_, name)| !model.peers.contains_key(*name))
}

fn open_inputs(options: &Options, model: &Model) -> Result<Merge, Error> {
    let mut merge = Merge::default();
    for Input { port, file } in &options.inputs {
        let id = captures(model).find(|(_, name)| name == port).map(|(id, _)| id);
        let id = id.ok_or_else(|| Error::NoPort {
            port: port.clone(),
            ports: captures(model).map(|(_, name)| name.to_owned()).collect(),
        })?;
        if captures(model).any(|(_, name)| is_same(file, &output(options, name))) {
            return Err(Error::Overwritten(file.clone()));
        }
        let opened = File::open(file);
        let opened = opened.map_err(|source| Error::File { file: file.clone(), source })?;
        merge.add(id, file, opened)?;
    }
    Ok(merge)
}

fn create_output(options: &Options, port: &str) -> Result<File, Error> {
    let file = output(options, port);
    fs::create_dir_all(&options.out)
        .and_then(|()| File::create(&file))
        .map_err(|source| Error::File { file, source })
}

fn output(options: &Options, port: &str) -> PathBuf {
    options.out.join(format!("{port}.pcap"))
}

/// Whether both paths lead to one file that exists.
fn is_same(one: &Path, other: &Path) -> bool {
    matches!((one.canonicalize(), other.canonicalize()), (Ok(one), Ok(other)) if one == other)
}

fn check_written(options: &Options, names: &Names, tape: &ReplayClock) -> Result<(), Error> {
    let Some((port, source)) = tape.failure() else { return Ok(()) };
    let name = names.get(&port).map_or("", String::as_str);
    Err(Error::File { file: output(options, name), source })
}

fn known(ports: &[String]) -> String {
    const SHOWN: usize = 8;
    match ports.len() {
        0 => "; it has none".to_owned(),
        more if more > SHOWN => format!("; it has {}, ...", ports[..SHOWN].join(", ")),
        _ => format!("; it has {}", ports.join(", ")),
    }
}
