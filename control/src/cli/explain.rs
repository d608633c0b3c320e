//! `heddle explain`: builds the request, then runs it in the daemon or against a configuration
//! file.

use std::fs::File;
use std::path::Path;

use super::Failure;
use super::print;
use client::Client;
use dataplane::port::pcap::Reader;
use diagnostics::explain::{Error, Explanation, Flow, Packet, Question, Simulator};
use hyper::Method;
use serde_json::json;

use super::args::Explain;
use super::show::pretty;

/// Says what becomes of a packet: by the running heddle, which is only asked for if it is needed, or by a configuration.
pub(super) fn run(
    heddle: impl FnOnce() -> Result<Client, Failure>,
    arguments: Explain,
) -> Result<(), Failure> {
    let (json, config) = (arguments.json, arguments.config.clone());
    let question = question(arguments)?;
    let explanation = match config {
        Some(file) => Simulator::planned(&file)?.explain(&question)?,
        None => ask(&heddle()?, &question)?,
    };
    if json { print(pretty(&json!(explanation))?) } else { print(explanation.text) }
}

fn ask(client: &Client, question: &Question) -> Result<Explanation, Failure> {
    let answer = client.call(Method::POST, "/v1/explain", Some(&json!(question)))?;
    serde_json::from_value(answer).map_err(Failure::version_mismatch)
}

fn question(arguments: Explain) -> Result<Question, Failure> {
    let Explain { protocol, source, destination, from, payload, vlan, capture, frame, .. } =
        arguments;
    let flow = protocol.zip(source.zip(destination));
    let packet = match (capture, flow) {
        (Some(file), _) => Packet::Frame(read(&file, frame)?),
        (None, Some((protocol, (source, destination)))) => {
            Packet::Flow(Flow { protocol, source, destination, payload, vlan })
        }
        (None, None) => return Err(Failure::wrong("expected PROTOCOL SOURCE DESTINATION")),
    };
    Ok(Question { from, packet })
}

/// A frame of a capture in hex, counted from one.
fn read(path: &Path, number: u64) -> Result<String, Failure> {
    let failed =
        |error: &dyn std::fmt::Display| Failure::failed(format!("{}: {error}", path.display()));
    let file = File::open(path).map_err(|error| failed(&error))?;
    let mut reader = Reader::new(file).map_err(|error| failed(&error))?;
    let mut count = 0;
    while let Some(record) = reader.record().map_err(|error| failed(&error))? {
        count += 1;
        if count == number {
            return Ok(record.bytes.iter().map(|byte| format!("{byte:02x}")).collect());
        }
    }
    Err(failed(&format!("no frame {number}: the capture has {count} frames")))
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        match error {
            Error::Config(report) => report.into(),
            Error::Refused(refusal) => Self::wrong(refusal.to_string()),
            other => Self::failed(other.to_string()),
        }
    }
}
