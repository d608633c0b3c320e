//! `heddle drain` and `activate`.

use std::thread::sleep;
use std::time::{Duration, Instant};

use client::Client;
use daemon::DrainProgress;
use hyper::Method;
use serde_json::{Value, json};

use super::{Failure, print};

const PATH: &str = "/v1/drain";
/// Each poll searches the conntrack table.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

pub(super) fn drain(client: &Client, timeout: Duration) -> Result<(), Failure> {
    let start = Instant::now();
    let mut progress = set_drained(client, true)?;
    let mut last_line = String::new();
    loop {
        let was_empty = progress.addresses.is_empty() && progress.connections == 0;
        sleep(POLL_INTERVAL);
        progress = parse(client.fetch(PATH)?)?;
        let DrainProgress { drained, ref addresses, connections, .. } = progress;
        let addresses = Vec::from_iter(addresses.iter().map(ToString::to_string)).join(", ");
        let line = match (&*addresses, start.elapsed() >= timeout) {
            _ if !drained => return Err(Failure::failed("this host has been activated meanwhile")),
            // The second poll covers the clients that have not learned of the move yet.
            ("", is_late) if connections == 0 && (was_empty || is_late) => {
                return print("this host is drained; `heddle activate` returns it to service");
            }
            ("", true) => {
                return print(format!(
                    "this host is drained, and still serves open connections: {connections}"
                ));
            }
            ("", false) => format!("open connections: {connections}"),
            (_, false) => format!("waiting for another host to take {addresses}"),
            (_, true) => {
                return Err(Failure::failed(format!(
                    "no other host has taken {addresses}, so this one holds on until one does: run \
                     `heddle status` on the others"
                )));
            }
        };
        if line != last_line {
            print(&line)?;
            last_line = line;
        }
    }
}

pub(super) fn activate(client: &Client) -> Result<(), Failure> {
    if set_drained(client, false)?.by_swarm {
        return Err(Failure::failed(
            "this host's swarm node is drained: run `docker node update --availability active` for it",
        ));
    }
    print("this host is in service")
}

fn set_drained(client: &Client, drained: bool) -> Result<DrainProgress, Failure> {
    parse(client.call(Method::PUT, PATH, Some(&json!({ "drained": drained })))?)
}

fn parse(body: Value) -> Result<DrainProgress, Failure> {
    serde_json::from_value(body).map_err(Failure::version_mismatch)
}
