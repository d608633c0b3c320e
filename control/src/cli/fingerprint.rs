//! `heddle fingerprint`: prints the fingerprint that static peers pin, or replaces its key. It
//! needs no daemon.

use std::fs;
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use api::show::keys::View;
use client::Client;
use config::{Configuration, Fingerprint, HostConfig};
use keys::{Identity, LinkIdentity};

use super::args::CONFIG_PATH;
use super::{Failure, print};

/// An announcement may wait for 4 s after the last key exchange on either host.
const ANNOUNCEMENT_TIMEOUT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

pub(super) fn run(config: Option<&Path>, replaces: bool) -> Result<(), Failure> {
    let installed = || fs::symlink_metadata(CONFIG_PATH).is_ok().then(|| Path::new(CONFIG_PATH));
    let HostConfig { state, api, .. } = match config.or_else(installed) {
        Some(path) => Configuration::load_host(path)?,
        None => HostConfig::default(),
    };
    fs::create_dir_all(&state).map_err(|error| Failure::of_file(&state, error))?;
    let host = Identity::open(&state).map_err(Failure::from_error)?;
    let identity = LinkIdentity::load(&state, &host).map_err(Failure::from_error)?;
    if !replaces {
        return print(identity.fingerprint());
    }
    let fingerprint = LinkIdentity::begin_replacement(&state).map_err(Failure::from_error)?;
    let untold = wait_for_announcements(&api, fingerprint);
    if !untold.is_empty() {
        let untold = untold.join(", ");
        eprintln!(
            "warning: the new fingerprint has not reached {untold}; an edit there interrupts the link briefly"
        );
    }
    print(fingerprint)
}

/// Waits until a running daemon has told its peers, so that they keep their SAs when their files
/// change. Returns those that have not been told.
fn wait_for_announcements(api: &Path, fingerprint: Fingerprint) -> Vec<String> {
    let (started, fingerprint) = (Instant::now(), fingerprint.to_string());
    let fetch = || serde_json::from_value(Client::new(api).ok()?.fetch("/v1/keys").ok()?).ok();
    while let Some(View { fingerprint: newest, mut peers }) = fetch() {
        peers.retain(|peer| peer.announced.as_ref().is_some_and(|told| *told != fingerprint));
        if newest == fingerprint && peers.is_empty() || started.elapsed() > ANNOUNCEMENT_TIMEOUT {
            return peers.into_iter().map(|peer| peer.name).collect();
        }
        sleep(POLL_INTERVAL);
    }
    Vec::new()
}
