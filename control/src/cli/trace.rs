//! `heddle trace`: prints the packet traces that the API streams.

use api::query;
use client::Client;
use serde_json::Value;

use super::args::Trace;
use super::{Failure, print};

pub(super) fn run(client: &Client, arguments: &Trace) -> Result<(), Failure> {
    let mut path = trace_path(&arguments.filter.join(" "));
    path.extend(arguments.count.map(|count| format!("&count={count}")));
    client.lines(&path, |line| {
        let text = if arguments.json { None } else { trace_text(line) };
        print(text.as_deref().unwrap_or(line))
    })
}

/// The API request path for tracing the packets that match `filter`.
pub(super) fn trace_path(filter: &str) -> String {
    format!("/v1/trace?filter={}", query::encode(filter))
}

/// Extracts the human-readable packet trace from one JSON line of the API's stream.
pub(super) fn trace_text(line: &str) -> Option<String> {
    Some(serde_json::from_str::<Value>(line).ok()?["text"].as_str()?.to_owned())
}
