//! Queries a running heddle with `heddle show` or through its API.

use std::io::{self, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use serde_json::Value;

use super::{Error, Result, process};

/// Runs a heddle command, whose arguments have no spaces, and returns its output.
pub(crate) fn run(heddle: &Path, api: &Path, arguments: &str) -> Result<String> {
    process::stdout_of(Command::new(heddle).arg("--api").arg(api).args(arguments.split(' ')))
}

pub(crate) fn show_json(heddle: &Path, api: &Path, topic: &str) -> Result<Value> {
    let text = run(heddle, api, &format!("show {topic} --json"))?;
    serde_json::from_str(&text).map_err(|_| Error::Shown(text))
}

/// Sends a request to the API, and returns the HTTP status code and the body of the response.
///
/// # Errors
/// [`Error::File`] if the socket fails or is silent for 30 s, [`Error::Shown`] if the response is
/// malformed.
pub(crate) fn request(api: &Path, method: &str, path: &str, body: &str) -> Result<(u16, String)> {
    let request = format!(
        "{method} {path} HTTP/1.1\r\nhost: heddle\r\nconnection: close\r\n\
         content-length: {}\r\n\r\n{body}",
        body.len()
    );
    let response = exchange(api, &request).map_err(|e| Error::file_io("query", api, e))?;
    let parsed = response
        .split_once("\r\n\r\n")
        .and_then(|(head, body)| Some((head.split(' ').nth(1)?.parse().ok()?, body.to_owned())));
    parsed.ok_or(Error::Shown(response))
}

fn exchange(api: &Path, request: &str) -> io::Result<String> {
    let mut socket = UnixStream::connect(api)?;
    socket.set_read_timeout(Some(Duration::from_secs(30)))?;
    socket.write_all(request.as_bytes())?;
    io::read_to_string(socket)
}

/// The I/O mode of the port whose field `key` equals `value`, or the reason why it is not served.
pub(super) fn port_mode(report: &Value, key: &str, value: &str) -> String {
    let port = report["ports"].as_array().into_iter().flatten().find(|port| port[key] == value);
    let Some(port) = port else { return "no such port".to_owned() };
    let mode = ["reason", "io", "kind"].iter().find_map(|&key| port[key].as_str());
    mode.unwrap_or_default().to_owned()
}

pub(super) fn describe_modes([first, second]: &[String; 2]) -> String {
    if first == second { first.clone() } else { format!("{first}; {second}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn port_modes_are_read_from_show_ports() {
        let report = serde_json::json!({ "ports": [
            { "name": "a", "kind": "tap", "io": null, "reason": null },
            { "name": "b", "kind": "veth", "io": "af_packet", "reason": null },
            { "name": "c", "kind": "veth", "io": "af_xdp", "reason": "no memory" },
            { "name": "d", "kind": "underlay", "io": "udp", "reason": null },
        ]});
        let modes = ["a", "b", "c", "e"].map(|port| port_mode(&report, "name", port));
        assert_eq!(modes, ["tap", "af_packet", "no memory", "no such port"]);
        assert_eq!(port_mode(&report, "kind", "underlay"), "udp");
    }
}
