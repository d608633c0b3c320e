//! Output of a replay: one line of JSON per frame, and a text summary.

use std::collections::BTreeMap;
use std::fmt;
use std::io::{self, Write};
use std::time::Duration;

use dataplane::columns::{self, Column};
use dataplane::drops::Reason;
use dataplane::ids::PortId;
use dataplane::pipeline::Verdict;
use dataplane::time::Nanos;
use serde::Serialize;

use super::Names;
use super::engine::{FrameTrace, egress_ports};
use super::merge::Frame;
use crate::trace::{describe_drop, drop_text, verdict_name};

#[derive(Debug, Serialize)]
struct JsonLine<'a> {
    /// Nanoseconds since 1970.
    time: u64,
    port: &'a str,
    /// The number of earlier frames on the port.
    index: u64,
    verdict: &'static str,
    /// The drop reason of the frame or a copy.
    reason: Option<&'static str>,
    /// The egress ports.
    to: Vec<&'a str>,
}

pub(super) fn write_json_line(
    lines: &mut dyn Write,
    names: &Names,
    frame: &Frame,
    trace: &FrameTrace,
) -> io::Result<()> {
    let line = JsonLine {
        time: frame.time.0,
        port: port_name(names, frame.port),
        index: frame.index,
        verdict: verdict_name(trace.final_verdict()),
        reason: trace.drop_reason.map(|reason| describe_drop(reason).0),
        to: egress_ports(&trace.events).into_iter().map(|port| port_name(names, port)).collect(),
    };
    serde_json::to_writer(&mut *lines, &line)?;
    lines.write_all(b"\n")
}

/// The totals of a replay. `Display` formats them as a table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Summary {
    /// The times of the first and of the last frame.
    pub span: Option<(Nanos, Nanos)>,
    /// Every port of the configuration, by number.
    pub ports: BTreeMap<PortId, PortSummary>,
    /// The number of frames punted to heddle's host stack.
    pub punted: u64,
    /// The number of frames with a drop, by reason.
    pub dropped: BTreeMap<Reason, u64>,
}

/// The frame counts of one port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PortSummary {
    /// The port's name.
    pub name: String,
    /// Frames received.
    pub(crate) frames_in: u64,
    /// Frames transmitted.
    pub(crate) frames_out: u64,
}

impl Summary {
    pub(super) fn new(names: &Names) -> Self {
        let port_summary = |(&port, name): (&PortId, &String)| {
            (port, PortSummary { name: name.clone(), frames_in: 0, frames_out: 0 })
        };
        let ports = names.iter().map(port_summary).collect();
        Self { span: None, ports, punted: 0, dropped: BTreeMap::new() }
    }

    pub(super) fn count_frame(&mut self, frame: &Frame, trace: &FrameTrace) {
        let first_time = self.span.map_or(frame.time, |(first, _)| first);
        self.span = Some((first_time, frame.time));
        self.ports.entry(frame.port).and_modify(|port| port.frames_in += 1);
        self.punted += u64::from(matches!(trace.final_verdict(), Verdict::Punt(_)));
        let ports = [egress_ports(&trace.events), egress_ports(&trace.reply_events)].concat();
        self.count_egress_and_drops(&ports, trace.drop_reason.as_slice());
    }

    pub(super) fn count_egress_and_drops(&mut self, ports: &[PortId], dropped: &[Reason]) {
        for port in ports {
            self.ports.entry(*port).and_modify(|port| port.frames_out += 1);
        }
        for &reason in dropped {
            *self.dropped.entry(reason).or_default() += 1;
        }
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (first, last) = self.span.unwrap_or_default();
        let span = Duration::from(last.since(first));
        writeln!(f, "{}.{:09} s of frames", span.as_secs(), span.subsec_nanos())?;
        // Padded headings give the counters a minimum width.
        let count_column =
            |name: &str| Column { heading: format!("{name:>10}"), right_aligned: true };
        let port_column = Column { heading: "PORT".to_owned(), right_aligned: false };
        let to_row = |port: &PortSummary| {
            vec![port.name.clone(), port.frames_in.to_string(), port.frames_out.to_string()]
        };
        let rows: Vec<_> = self.ports.values().map(to_row).collect();
        columns::write(f, &[port_column, count_column("IN"), count_column("OUT")], " ", &rows)?;
        if self.punted > 0 {
            writeln!(f, "{} punted to the host stack", self.punted)?;
        }
        for (&reason, count) in &self.dropped {
            writeln!(f, "{count} dropped, {}", drop_text(reason))?;
        }
        Ok(())
    }
}

pub(super) fn port_name(names: &Names, port: PortId) -> &str {
    names.get(&port).map_or("", String::as_str)
}
