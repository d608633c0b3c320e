//! `heddle cluster backup`, `recover` and `rotate-ca`.

use std::fs;
use std::path::Path;

use base::files::write_private;
use client::Client;
use cluster::{Backup, Recovered, Rotated};
use hyper::Method;
use serde_json::json;

use super::{Failure, print};

pub(super) fn backup(client: &Client, file: &Path) -> Result<(), Failure> {
    let name = file.file_name().and_then(|name| name.to_str());
    let name = name.ok_or_else(|| Failure::of_file(file, "not a valid file name"))?;
    // The file is replaced by a rename, which must not hit a device such as /dev/stdout.
    if fs::symlink_metadata(file).is_ok_and(|metadata| !metadata.is_file()) {
        return Err(Failure::of_file(file, "exists and is not a regular file"));
    }
    let directory =
        file.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let backup = client.call(Method::POST, "/v1/cluster/backup", None)?;
    write_private(directory, name, &backup.to_string())
        .map_err(|error| Failure::of_file(file, error))
}

pub(super) fn recover(client: &Client, from: Option<&Path>) -> Result<(), Failure> {
    let body = json!({ "backup": from.map(read).transpose()? });
    let response = client.call(Method::POST, "/v1/cluster/recover", Some(&body))?;
    let Recovered { epoch, unreachable, .. } =
        serde_json::from_value(response).map_err(client::Error::from)?;
    print(format!("this host is the only manager of the cluster, in epoch {epoch}"))?;
    if unreachable.is_empty() {
        return Ok(());
    }
    print(format!(
        "not reachable: {}; remove those that are gone for good with `heddle cluster rm`",
        unreachable.join(", ")
    ))
}

pub(super) fn rotate_ca(client: &Client) -> Result<(), Failure> {
    let response = client.call(Method::POST, "/v1/cluster/rotate-ca", None)?;
    let Rotated { authority, pending, .. } =
        serde_json::from_value(response).map_err(client::Error::from)?;
    print(format!("the CA is now {authority}; earlier tokens and backups are invalid"))?;
    if pending.is_empty() {
        return Ok(());
    }
    print(format!(
        "these hosts trust the old CA until they reach a manager: {}",
        pending.join(", ")
    ))
}

fn read(file: &Path) -> Result<Backup, Failure> {
    let text = fs::read(file).map_err(|error| Failure::of_file(file, error))?;
    let bad_json =
        |error| Failure::of_file(file, format!("not a backup of a heddle cluster: {error}"));
    serde_json::from_slice(&text).map_err(bad_json)
}
