//! Packet capture: collects received, transmitted and dropped frames as pcapng, for the API.
//!
//! Each worker copies matching frames into its own rings and never blocks. The control thread
//! drains the rings here and labels the records with port names from the model.

mod pcapng;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use base::clock::since_epoch;
use config::FilterError;
use dataplane::drops::{OVERSIZED, PORT_FAILED, PORT_FULL, Reason};
use dataplane::ids::PortId;
use dataplane::worker::WorkerError;
use model::objects::Model;
use pipelines::observe::capture::{CaptureSpec, Recording};
use pipelines::tables::fdb::PortGeneration;
use pipelines::tables::{Segment, Tables};
use switch::Switch;
use switch::plane::sum;
use thiserror::Error;

use crate::containers;
use crate::trace::{describe_drop, parse_filter};
use pcapng::{Pcapng, Statistics};

/// The parameters of a capture.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Request {
    /// The port to capture: an endpoint, a network's parent device, the underlay device or a tunnel
    /// peer; or `all` for every port, including the ports of heddle's internal IP stack.
    pub port: String,
    /// A filter expression, as for `heddle trace`.
    pub filter: String,
    /// The maximum number of bytes per frame.
    pub snaplen: u32,
    /// The size of each worker's ring in bytes, within [`BUFFER_RANGE`].
    pub buffer: usize,
    /// The number of frames after which the capture ends.
    pub count: Option<u64>,
}

/// Why a capture cannot start.
#[derive(Debug, Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum Error {
    #[error(transparent)]
    Filter(#[from] FilterError),
    #[error("invalid buffer size {found}: expected {} to {}", BUFFER_RANGE.start(), BUFFER_RANGE.end())]
    Buffer { found: usize },
    #[error(transparent)]
    Worker(#[from] WorkerError),
    #[error("cannot start the capture: {0}")]
    Write(#[from] pcap_file::pcapng::PcapNgWriteError),
}

/// A snap length that never truncates a frame.
pub const FULL_SNAPLEN: u32 = 256 << 10;
/// Default buffer size per worker: 4 ms at 16 Gbit/s.
pub const DEFAULT_BUFFER_BYTES: usize = 8 << 20;
/// Allowed buffer sizes. The smallest holds the longest frame.
pub const BUFFER_RANGE: std::ops::RangeInclusive<usize> = 128 << 10..=1 << 30;
/// The port name that selects every port.
pub const ALL_PORTS: &str = "all";

/// A running packet capture, which lasts until [`Capture::stop`].
pub struct Capture {
    /// The port that is captured; `None` if all ports are.
    selected_port: Option<SelectedPort>,
    recordings: Vec<Recording>,
    pcapng: Pcapng,
    interfaces: HashMap<PortId, Interface>,
    /// The forwarding tables as of the last update of the pcapng interfaces. New tables may have
    /// new or renamed ports.
    last_tables: Option<Arc<Tables>>,
    remaining_frames: Option<u64>,
    start_time: Duration,
    frame_buffer: Vec<u8>,
}

#[derive(PartialEq)]
struct SelectedPort {
    name: String,
    id: PortId,
    generation: PortGeneration,
}

struct Interface {
    pcapng_id: u32,
    name: String,
    written_frames: u64,
    /// The port's count of frames lost to full capture rings, at the time when its pcapng interface
    /// was created.
    missed_at_start: u64,
    /// The port's counters for [`PORT_DROP_REASONS`] when the pcapng interface was created.
    drops_at_start: DeviceDrops,
}

/// The reasons for which a port's I/O back-end drops frames. A capture does not see those frames.
const PORT_DROP_REASONS: [Reason; 3] = [PORT_FULL, PORT_FAILED, OVERSIZED];
type DeviceDrops = [u64; PORT_DROP_REASONS.len()];

impl Capture {
    /// Starts the capture on every worker.
    pub fn start(switch: &Switch, request: &Request) -> Result<Self, Error> {
        let model = switch.inventory.objects();
        let filter = parse_filter(&[&request.filter], model)?;
        let selected_port = match request.port.as_str() {
            ALL_PORTS => None,
            name => {
                let port = find_port(switch, containers::port_name(model, name));
                Some(port.ok_or(FilterError::NoPort(name.to_owned()))?)
            }
        };
        if !BUFFER_RANGE.contains(&request.buffer) {
            return Err(Error::Buffer { found: request.buffer });
        }
        let start_time = since_epoch();
        let clock_origin = start_time.saturating_sub(switch.plane.now().into());
        let mut capture = Self {
            selected_port,
            recordings: Vec::new(),
            pcapng: Pcapng::new(clock_origin, request.snaplen)?,
            interfaces: HashMap::new(),
            last_tables: None,
            remaining_frames: request.count,
            start_time,
            frame_buffer: Vec::new(),
        };
        capture.describe_new_ports(switch);
        let snaplen = usize::try_from(request.snaplen).unwrap_or(usize::MAX);
        let port = capture.selected_port.as_ref().map(|selected| selected.id);
        for worker in switch.plane.workers() {
            let (recorder, recording) =
                CaptureSpec { port, filter, snaplen }.recorder(request.buffer);
            let result = worker.ask(|worker| worker.engine().pipeline().record(Some(recorder)));
            result.inspect_err(|_| capture.stop(switch))?;
            capture.recordings.push(recording);
        }
        Ok(capture)
    }

    /// Drains the workers' rings, and returns up to about `max_bytes` of pcapng blocks.
    pub fn look(&mut self, switch: &Switch, max_bytes: usize) -> Vec<u8> {
        let is_removed = |port: &SelectedPort| find_port(switch, &port.name).as_ref() != Some(port);
        if self.selected_port.as_ref().is_some_and(is_removed) {
            // The captured port was removed. Frames that are still on the rings may belong to a new
            // port with the same number.
            self.remaining_frames = Some(0);
        }
        self.describe_new_ports(switch);
        while self.remaining_frames != Some(0)
            && self.pcapng.buffered_len() < max_bytes
            && self.write_next_record(switch)
        {}
        self.pcapng.take_bytes()
    }

    /// Whether the capture has ended, because it has reached its frame limit or the captured port
    /// was removed.
    pub fn is_over(&self) -> bool {
        self.remaining_frames == Some(0)
    }

    /// Stops the workers' recorders at once. Frames that are already on the rings can still be
    /// read.
    pub fn stop(&self, switch: &Switch) {
        for worker in switch.plane.workers() {
            // The worker returns its old recorder, so that it is freed on this thread. An error
            // means that the worker has stopped.
            drop(worker.ask(|worker| worker.engine().pipeline().record(None)));
        }
    }

    /// Ends the capture, and returns the last pcapng blocks: the statistics of each interface.
    pub fn finish(mut self, switch: &Switch) -> Vec<u8> {
        let time_span = [self.start_time, since_epoch()];
        let mut ports: Vec<_> = self.interfaces.iter().collect();
        ports.sort_by_key(|(_, interface)| interface.pcapng_id);
        for (&port, interface) in ports {
            let missed = missed_frames(&self.recordings, port) - interface.missed_at_start;
            let comment = device_drop_comment(interface.drops_at_start, device_drops(switch, port));
            let statistics =
                Statistics { time_span, written: interface.written_frames, missed, comment };
            self.pcapng.write_statistics(interface.pcapng_id, &statistics);
        }
        self.pcapng.take_bytes()
    }

    /// Adds pcapng interface descriptions for new and renamed ports.
    fn describe_new_ports(&mut self, switch: &Switch) {
        let tables = switch.plane.tables();
        if self.last_tables.as_ref().is_some_and(|last| Arc::ptr_eq(last, &tables)) {
            return;
        }
        let model = switch.inventory.objects();
        let selected = self.selected_port.as_ref().map(|selected| selected.name.clone());
        let is_selected = |name: &str| selected.as_deref().is_none_or(|selected| selected == name);
        for (port, name, description) in named_ports(model).filter(|port| is_selected(port.1)) {
            self.describe_port(switch, port, name, &description);
        }
        // A network without a gateway needs an interface too if it has multicast snooping, since
        // heddle sends IGMP and MLD queries.
        let has_host_port = |row: &Segment| row.host.is_some() || row.snooping.is_some();
        let needs_interface =
            |id| selected.is_none() && tables.segment(id).is_some_and(has_host_port);
        for network in model.networks.values().filter(|network| needs_interface(network.id)) {
            let name = format!("gateway of {}", network.spec.name);
            self.describe_port(switch, network.host, &name, "heddle's own host stack");
        }
        self.last_tables = Some(tables);
    }

    fn describe_port(&mut self, switch: &Switch, port: PortId, name: &str, description: &str) {
        if self.interfaces.get(&port).is_some_and(|interface| interface.name == name) {
            return;
        }
        let interface = Interface {
            pcapng_id: self.pcapng.add_interface(name, description),
            name: name.to_owned(),
            written_frames: 0,
            missed_at_start: missed_frames(&self.recordings, port),
            drops_at_start: device_drops(switch, port),
        };
        self.interfaces.insert(port, interface);
    }

    /// Writes the oldest pending record. Returns whether there was one.
    fn write_next_record(&mut self, switch: &Switch) -> bool {
        let recordings = self.recordings.iter_mut();
        let next_records =
            recordings.filter_map(|recording| Some((recording.next_at()?, recording)));
        let Some((_, recording)) = next_records.min_by_key(|(time, _)| *time) else { return false };
        let Some(record) = recording.take(&mut self.frame_buffer) else { return false };
        if !self.interfaces.contains_key(&record.port) {
            let name = format!("port {}", record.port);
            self.describe_port(switch, record.port, &name, "removed during the capture");
        }
        if let Some(interface) = self.interfaces.get_mut(&record.port) {
            interface.written_frames += 1;
            self.remaining_frames = self.remaining_frames.map(|count| count - 1);
            self.pcapng.write_frame(interface.pcapng_id, &record, &self.frame_buffer);
        }
        true
    }
}

fn find_port(switch: &Switch, name: &str) -> Option<SelectedPort> {
    let id = switch.inventory.objects().port(name)?;
    let generation = switch.plane.tables().port(id).generation;
    Some(SelectedPort { name: name.to_owned(), id, generation })
}

fn named_ports(model: &Model) -> impl Iterator<Item = (PortId, &str, String)> {
    let endpoints = model.endpoints.values().map(|endpoint| {
        (endpoint.id, model.port_name(endpoint), format!("network {}", endpoint.spec.network))
    });
    let uplinks = model.uplinks.values();
    let uplinks = uplinks.map(|uplink| (uplink.id, &*uplink.name, "parent of networks".into()));
    let underlay = model.underlay.iter();
    let underlay = underlay.map(|port| (port.id, &*port.spec.device, "underlay".into()));
    let peers = model.peers.values();
    let peers = peers.map(|peer| (peer.id, &*peer.spec.name, "tunnel to another host".into()));
    endpoints.chain(uplinks).chain(underlay).chain(peers)
}

fn missed_frames(recordings: &[Recording], port: PortId) -> u64 {
    recordings.iter().map(|recording| recording.missed(port)).sum()
}

fn device_drops(switch: &Switch, port: PortId) -> DeviceDrops {
    let port_entry = switch.ports.port(port);
    PORT_DROP_REASONS.map(|reason| {
        port_entry
            .map_or(0, |port| sum(&port.counters, |counters| counters.drops.of(reason).read()))
    })
}

/// A pcapng comment that lists the frames which the port's I/O backend dropped during the capture;
/// `None` if it dropped none.
fn device_drop_comment(before: DeviceDrops, after: DeviceDrops) -> Option<String> {
    let describe = |((&reason, before), after): ((&Reason, u64), u64)| {
        let (symbol, sentence) = describe_drop(reason);
        (after > before).then(|| format!("{symbol} ({}): {sentence}", after - before))
    };
    let descriptions =
        Vec::from_iter(PORT_DROP_REASONS.iter().zip(before).zip(after).filter_map(describe));
    (!descriptions.is_empty())
        .then(|| format!("dropped inside the port, {}", descriptions.join(" ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn device_drops_are_reported_in_the_statistics_comment() {
        assert_eq!(device_drop_comment([1, 2, 3], [1, 2, 3]), None);
        let comment = device_drop_comment([1, 2, 3], [1, 69, 3]);
        let expected = "dropped inside the port, port_failed (67): The device rejected the frame: \
                        it is down or removed, or its MTU is too small.";
        assert_eq!(comment.as_deref(), Some(expected));
    }
}
