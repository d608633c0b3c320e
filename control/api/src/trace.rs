//! `/v1/trace`: streams packet traces, one line of JSON per packet, while the client stays
//! connected.
//!
//! Each worker writes to its own bounded ring and never blocks: records that do not fit are lost.
//! The rings are drained on a timer, and only while there is a client.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use daemon::Daemon;
use diagnostics::containers::Labels;
use diagnostics::trace::{Names, TraceLine, parse_filter};
use hyper::body::Bytes;
use pipelines::observe::filter::Filter;
use pipelines::observe::trace::{TraceEvent, Tracer};
use rtrb::{Consumer, RingBuffer};
use serde_json::{Value, json};
use tokio::sync::OwnedSemaphorePermit;
use tokio::sync::mpsc::{Sender, channel};
use tokio::time::timeout;

use super::response::{ApiResponse, NDJSON_TYPE, Reply};
use super::{Api, CLIENT_TIMEOUT, query};

/// Capacity of each worker's ring, in records.
const RING_CAPACITY: usize = 8192;
const RING_POLL_INTERVAL: Duration = Duration::from_millis(5);
const LINE_QUEUE_LEN: usize = 64;
const NAME_CACHE_TTL: Duration = Duration::from_secs(1);

struct RingReader {
    worker: u8,
    ring: Consumer<TraceEvent>,
    /// The trace events read so far for the latest packet. More may follow.
    current_packet: Vec<TraceEvent>,
}

struct Trace {
    daemon: Rc<RefCell<Daemon>>,
    readers: Vec<RingReader>,
    /// The number of packets still to report; `None` is unlimited.
    remaining_packets: Option<u64>,
    line_sender: Sender<Bytes>,
    _permit: OwnedSemaphorePermit,
}

impl Api {
    /// Traces the packets that match `?filter`, at most `?count` of them.
    pub(crate) fn trace(&self, query_string: Option<&str>) -> Reply {
        let filter_text = query::param(query_string, "filter").unwrap_or_default();
        let count = query::param(query_string, "count").map(|count| count.parse()).transpose();
        let remaining_packets =
            count.map_err(|_| ApiResponse::bad_request("count: expected a number"))?;
        let filter =
            parse_filter(&[filter_text], self.daemon.borrow().switch().inventory.objects());
        let filter = filter.map_err(ApiResponse::bad_request)?;
        let permit = Arc::clone(&self.trace_slot).try_acquire_owned().map_err(|_| {
            ApiResponse::conflict("a trace is already running; only one can run at a time")
        })?;
        let readers = install_tracers(&self.daemon.borrow(), filter)?;
        let (line_sender, client) = channel(LINE_QUEUE_LEN);
        let daemon = Rc::clone(&self.daemon);
        let trace = Trace { daemon, readers, remaining_packets, line_sender, _permit: permit };
        tokio::task::spawn_local(trace.run());
        Ok(ApiResponse::stream(NDJSON_TYPE, client))
    }
}

fn install_tracers(daemon: &Daemon, filter: Filter) -> Result<Vec<RingReader>, ApiResponse> {
    let workers = daemon.switch().plane.workers().iter();
    let readers = workers.map(|worker| {
        let (producer, ring) = RingBuffer::new(RING_CAPACITY);
        let tracer = Tracer::new(filter, producer);
        worker
            .ask(move |worker| worker.engine().pipeline().set_tracer(Some(tracer)))
            .map_err(ApiResponse::internal)?;
        Ok(RingReader { worker: worker.id().0, ring, current_packet: Vec::new() })
    });
    readers.collect()
}

impl Trace {
    /// Streams traces until the client disconnects or the count is reached. Dropping the ring
    /// readers then stops tracing in the workers.
    async fn run(mut self) {
        let (mut names, mut labels) = Default::default();
        let mut names_read_at: Option<Instant> = None;
        while self.remaining_packets != Some(0) {
            if timeout(RING_POLL_INTERVAL, self.line_sender.closed()).await.is_ok() {
                return;
            }
            if names_read_at.is_none_or(|time| time.elapsed() > NAME_CACHE_TTL) {
                let daemon = self.daemon.borrow();
                let model = daemon.switch().inventory.objects();
                names = Names::of(model);
                labels = crate::names::local(&daemon);
                names_read_at = Some(Instant::now());
            }
            for packet in self.poll_packets(&names, &labels) {
                if !self.send_packet(packet).await {
                    return;
                }
            }
        }
    }

    fn poll_packets(&mut self, names: &Names, labels: &Labels) -> Vec<Value> {
        let packets = self.readers.iter_mut().flat_map(|reader| {
            let worker = reader.worker;
            reader.poll().into_iter().map(move |packet| to_json(worker, &packet, names, labels))
        });
        packets.collect()
    }

    /// Sends one packet's trace. Returns false if the packet count is reached or the client is
    /// gone.
    async fn send_packet(&mut self, packet: Value) -> bool {
        if self.remaining_packets == Some(0) {
            return false;
        }
        self.remaining_packets = self.remaining_packets.map(|count| count - 1);
        let line = Bytes::from(format!("{packet}\n"));
        // A client that stops reading for this long is disconnected.
        self.line_sender.send_timeout(line, CLIENT_TIMEOUT).await.is_ok()
    }
}

impl RingReader {
    /// Returns the complete packets. A packet is complete when the next one starts, or when no
    /// event has arrived since the last poll.
    fn poll(&mut self) -> Vec<Vec<TraceEvent>> {
        let mut packets = Vec::new();
        let queued_events = self.ring.slots();
        if queued_events == 0 && !self.current_packet.is_empty() {
            packets.push(std::mem::take(&mut self.current_packet));
        }
        for _ in 0..queued_events {
            let Ok(event) = self.ring.pop() else { break };
            if matches!(event, TraceEvent::Entered { .. }) && !self.current_packet.is_empty() {
                packets.push(std::mem::take(&mut self.current_packet));
            }
            self.current_packet.push(event);
        }
        packets
    }
}

fn to_json(worker: u8, packet: &[TraceEvent], names: &Names, labels: &Labels) -> Value {
    let lines = || packet.iter().map(|event| TraceLine { told: event, names });
    let text: Vec<String> = lines().map(|line| line.to_string()).collect();
    let steps: Vec<Value> = lines().map(|line| line.to_json()).collect();
    json!({ "worker": worker, "steps": steps, "text": labels.replace(&text.join("\n")) })
}

#[cfg(test)]
mod tests {
    use dataplane::ids::{MacAddr, PortId};
    use dataplane::memory::Layers;
    use dataplane::time::Nanos;
    use pipelines::observe::trace::HEAD;

    use super::*;

    #[test]
    fn trace_reader_returns_a_packet_only_after_its_last_event() {
        let (mut producer, ring) = RingBuffer::new(67);
        let mut reader = RingReader { worker: 0, ring, current_packet: Vec::new() };
        let (at, port) = (Nanos(7), PortId(1));
        let ingress_event =
            TraceEvent::Entered { at, port, len: 60, layers: Layers::default(), head: [0; HEAD] };
        let unknown_event = TraceEvent::Unknown(MacAddr([2; 6]));
        for record in [ingress_event, TraceEvent::Admitted, unknown_event, ingress_event] {
            producer.push(record).unwrap();
        }
        assert_eq!(reader.poll(), [[ingress_event, TraceEvent::Admitted, unknown_event]]);
        // The second packet is not returned while its events are still arriving.
        producer.push(TraceEvent::Admitted).unwrap();
        assert!(reader.poll().is_empty());
        assert_eq!(reader.poll(), [[ingress_event, TraceEvent::Admitted]]);
        assert!(reader.poll().is_empty());
    }
}
