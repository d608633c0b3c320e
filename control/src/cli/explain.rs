//! `heddle explain`: builds the request, then runs it in the daemon or against a configuration
//! file.

use std::fs::File;
use std::path::Path;

use client::Client;
use dataplane::port::pcap::Reader;
use diagnostics::explain::{Error, Flow, Packet, Question, Simulator};
use hyper::Method;
use serde_json::json;

use super::args::Explain;
use super::{Failure, print, print_json};

/// Explains a packet in the running daemon or, with `--config`, offline without connecting to it.
pub(super) fn run(
    connect: impl FnOnce() -> Result<Client, Failure>,
    arguments: Explain,
) -> Result<(), Failure> {
    let json = arguments.json;
    let config = arguments.config.clone();
    let request = build_request(arguments)?;
    let explanation = match config {
        Some(file) => Simulator::planned(&file)?.explain(&request)?,
        None => {
            let response = connect()?.call(Method::POST, "/v1/explain", Some(&json!(request)))?;
            serde_json::from_value(response).map_err(Failure::version_mismatch)?
        }
    };
    if json { print_json(&json!(explanation)) } else { print(explanation.text) }
}

fn build_request(arguments: Explain) -> Result<Question, Failure> {
    let Explain { protocol, source, destination, from, payload, vlan, capture, frame, .. } =
        arguments;
    let flow = protocol.zip(source.zip(destination));
    let packet = match (capture, flow) {
        (Some(file), _) => Packet::Frame(read_frame(&file, frame)?),
        (None, Some((protocol, (source, destination)))) => {
            Packet::Flow(Flow { protocol, source, destination, payload, vlan })
        }
        (None, None) => return Err(Failure::wrong("expected PROTOCOL SOURCE DESTINATION")),
    };
    Ok(Question { from, packet })
}

/// Reads frame `number` of a capture file, counted from one, and returns it as hex digits.
fn read_frame(path: &Path, number: u64) -> Result<String, Failure> {
    let file = File::open(path).map_err(|error| Failure::of_file(path, error))?;
    let mut reader = Reader::new(file).map_err(|error| Failure::of_file(path, error))?;
    let mut frame_count = 0;
    while let Some(record) = reader.record().map_err(|error| Failure::of_file(path, error))? {
        frame_count += 1;
        if frame_count == number {
            return Ok(record.bytes.iter().map(|byte| format!("{byte:02x}")).collect());
        }
    }
    Err(Failure::of_file(path, format!("no frame {number}: the capture has {frame_count} frames")))
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        match error {
            Error::Config(report) => report.into(),
            Error::Refused(refusal) => Self::wrong(refusal.to_string()),
            other => Self::from_error(other),
        }
    }
}
