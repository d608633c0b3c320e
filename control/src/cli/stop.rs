//! `heddle stop`. With `--detach`, it also cleans up after a daemon that is not running.

use std::io::ErrorKind;
use std::os::unix::net::UnixStream;
use std::path::Path;

use client::Client;
use config::{Configuration, HostConfig};
use hyper::Method;
use model::store::{self, Store};
use netdev::xdp::Pins;
use serde_json::json;
use switch::Switch;

use super::args::CONFIG_PATH;
use super::{Failure, log, print};

pub(super) fn run(api: &Path, detach: bool, config: Option<&Path>) -> Result<(), Failure> {
    let client = Client::new(api)?;
    match client.call(Method::POST, "/v1/stop", Some(&json!({ "detach": detach }))) {
        Ok(_) => Ok(client.wait_until_gone()?),
        Err(error) if detach && is_not_running(&error) => {
            let host = host_settings(config)?;
            // The file may describe another instance than the socket, or one that has never run.
            let is_described = config.is_some() || host.api == api;
            if is_described && host.state.exists() {
                remove_leftovers(host)
            } else {
                Err(error.into())
            }
        }
        Err(error) => Err(error.into()),
    }
}

/// Whether a daemon listens at `api`.
pub(super) fn is_running(api: &Path) -> bool {
    UnixStream::connect(api).is_ok()
}

fn is_not_running(error: &client::Error) -> bool {
    matches!(error, client::Error::Unreachable { source, .. }
        if matches!(source.kind(), ErrorKind::NotFound | ErrorKind::ConnectionRefused))
}

/// A file that kept the daemon from starting must not keep its devices from being removed.
pub(super) fn host_settings(config: Option<&Path>) -> Result<HostConfig, Failure> {
    let path = config.unwrap_or(Path::new(CONFIG_PATH));
    match Configuration::load_host(path) {
        Ok(host) => Ok(host),
        Err(report) if config.is_some() && !path.exists() => Err(report.into()),
        Err(_) => {
            if path.exists() {
                eprintln!(
                    "warning: the file's [host] is invalid; using the default `state` and `netns`"
                );
            }
            Ok(HostConfig::default())
        }
    }
}

fn remove_leftovers(host: HostConfig) -> Result<(), Failure> {
    log::start();
    // The open store keeps a daemon from starting meanwhile.
    let store = match Store::open(&host.state) {
        Err(error @ (store::Error::InUse { .. } | store::Error::Directory { .. })) => {
            return Err(Failure::from_error(error));
        }
        store => store,
    };
    if Pins::are_in_use(&host.netns) {
        let netns = &host.netns;
        return Err(Failure::failed(format!(
            "a running heddle has `host.netns = \"{netns}\"`: name its socket with --api"
        )));
    }
    let stored = store.as_ref().ok().and_then(|store| store.load().ok());
    if stored.is_none() {
        tracing::warn!("the state cannot be read, so containers keep their disconnected devices");
    }
    let mut config = Configuration::default();
    config.host = host;
    let devices = stored.unwrap_or_default().sites;
    Switch::remove_leftovers(&config, &devices).map_err(Failure::from_error)?;
    print("heddle was not running; its devices are removed")
}
