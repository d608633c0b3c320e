//! Merges the input captures of a replay into one stream, in timestamp order.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::fs::File;
use std::path::{Path, PathBuf};

use dataplane::ids::PortId;
use dataplane::port::pcap::{Reader, Record};
use dataplane::time::Nanos;

use super::Error;

#[derive(Debug)]
pub(super) struct Frame {
    pub(super) time: Nanos,
    pub(super) port: PortId,
    /// The frame's zero-based position among the frames of its ingress port.
    pub(super) index: u64,
    /// The frame's bytes, starting at the Ethernet header.
    pub(super) bytes: Vec<u8>,
}

/// A merge of captures by timestamp. Frames with equal times come in the order in which their
/// captures were added. Each capture keeps its own order: a timestamp that steps back counts as
/// that of the previous frame.
#[derive(Default)]
pub(super) struct Merge {
    sources: Vec<InputCapture>,
    /// A min-heap of the timestamp of each capture's next frame, with that capture's index in
    /// `sources`.
    next_times: BinaryHeap<Reverse<(Nanos, usize)>>,
    /// The number of frames returned so far for each ingress port.
    frame_counts: BTreeMap<PortId, u64>,
}

struct InputCapture {
    port: PortId,
    file: PathBuf,
    reader: Reader<File>,
    /// The latest timestamp so far, which is a lower bound for the remaining frames.
    latest_time: Nanos,
    bytes: Vec<u8>,
}

impl Merge {
    pub(super) fn add(&mut self, port: PortId, path: &Path) -> Result<(), Error> {
        let file = File::open(path).map_err(|source| Error::File { file: path.into(), source })?;
        let reader =
            Reader::new(file).map_err(|source| Error::Capture { file: path.into(), source })?;
        let (latest_time, bytes) = Default::default();
        self.sources.push(InputCapture { port, file: path.into(), reader, latest_time, bytes });
        self.read_ahead(self.sources.len() - 1)
    }

    pub(super) fn next_frame(&mut self) -> Result<Option<Frame>, Error> {
        let Some(Reverse((time, index))) = self.next_times.pop() else { return Ok(None) };
        let source = &mut self.sources[index];
        let port = source.port;
        let bytes = std::mem::take(&mut source.bytes);
        self.read_ahead(index)?;
        let count = self.frame_counts.entry(port).or_default();
        *count += 1;
        Ok(Some(Frame { time, port, index: *count - 1, bytes }))
    }

    fn read_ahead(&mut self, index: usize) -> Result<(), Error> {
        let source = &mut self.sources[index];
        let record = source.reader.record();
        let record =
            record.map_err(|error| Error::Capture { file: source.file.clone(), source: error })?;
        if let Some(Record { time, bytes }) = record {
            source.latest_time = source.latest_time.max(time);
            source.bytes = bytes;
            self.next_times.push(Reverse((source.latest_time, index)));
        }
        Ok(())
    }
}
