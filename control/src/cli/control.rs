//! `heddle upgrade`: asks the daemon for a hot restart.

use std::path::{PathBuf, absolute};

use client::Client;
use daemon::hot_restart::{self, Report};
use hyper::Method;
use serde_json::json;

use super::{Failure, print, print_json};

pub(super) fn upgrade(client: &Client, binary: Option<PathBuf>, json: bool) -> Result<(), Failure> {
    // Make the path absolute, because the daemon may have another working directory.
    let binary = binary.map(absolute).transpose();
    let binary = binary.map_err(|error| Failure::wrong(format!("--binary: {error}")))?;
    // The handoff has no version number, so the new process cannot tell every old one.
    let status = client.fetch("/v1/status").unwrap_or_default();
    if status["version"].as_str().is_some_and(is_too_old) {
        return Err(Failure::failed(hot_restart::Error::TooOld.to_string()));
    }
    let body = client.call(Method::POST, "/v1/upgrade", Some(&json!({ "binary": binary })))?;
    if json {
        return print_json(&body);
    }
    let report: Report = serde_json::from_value(body).map_err(Failure::version_mismatch)?;
    print(upgrade_summary(&report))
}

fn is_too_old(version: &str) -> bool {
    let numbers = version.split('.').map_while(|number| number.parse::<u32>().ok());
    numbers.take(2).lt([0, 6])
}

fn upgrade_summary(report: &Report) -> String {
    let Report { version, pid, pause_us, took_ms, .. } = report;
    let headline = format!(
        "heddle {version} has taken over as process {pid} after {took_ms} ms; forwarding \
         paused for {pause_us} µs"
    );
    let notes = report.anew.iter().map(|message| format!("note: {message}"));
    [headline].into_iter().chain(notes).collect::<Vec<_>>().join("\n")
}
