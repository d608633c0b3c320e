//! The run-time bindings of heddle's devices to firewalld's zone `trusted`.
//!
//! firewalld does not record which program made a binding, so a marker file in the state directory
//! does. `firewall-cmd` runs only if firewalld's rules are in this network namespace: the system
//! bus may lead to the firewalld of another one.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use super::Error;
use super::program::{Program, ProgramError};
use super::ruleset::Ruleset;

/// Binds each of `desired_devices` that has no zone to firewalld's zone `trusted`, and removes
/// heddle's other bindings, including that of the shared link `link` if it is not desired. A
/// trailing `+` in a name is a wildcard. Returns whether anything had to change.
pub(super) fn reconcile(
    ruleset: &Ruleset,
    link: &str,
    desired_devices: &BTreeSet<String>,
    state: Option<&Path>,
) -> Result<bool, Error> {
    let files = state.and_then(|state| fs::read_dir(state).ok()).into_iter().flatten().flatten();
    let marked_devices = files.filter_map(|file| {
        Some(file.file_name().to_str()?.strip_prefix(MARKER_PREFIX)?.to_owned())
    });
    let devices: BTreeSet<_> =
        marked_devices.chain(desired_devices.iter().cloned()).chain([link.to_owned()]).collect();
    let reconcile = |device: &String| {
        reconcile_device(ruleset, device, desired_devices.contains(device), state)
    };
    devices.iter().map(reconcile).try_fold(false, |has_changed, result| Ok(has_changed | result?))
}

fn reconcile_device(
    ruleset: &Ruleset,
    device: &str,
    is_needed: bool,
    state: Option<&Path>,
) -> Result<bool, Error> {
    let tables: Vec<_> = ruleset.tables.iter().filter(|table| table.is_firewalld()).collect();
    let has_zone = tables.iter().any(|table| table.has_zone(&device.replace('+', "~")));
    let marker_path = state.map(|state| state.join(format!("{MARKER_PREFIX}{device}")));
    let set_marker = |is_own: bool| {
        let Some(path) = &marker_path else { return Ok(()) };
        let result = if is_own { fs::write(path, "") } else { fs::remove_file(path) };
        result.map_err(|source| Error::Marker { path: path.clone(), source })
    };
    if is_needed && !tables.is_empty() && !has_zone {
        set_marker(true)?;
        if !bind_to_zone(device)? {
            set_marker(false)?;
        }
        return Ok(true);
    }
    if !is_needed && marker_path.as_deref().is_some_and(Path::exists) {
        if has_zone {
            unbind_from_zone(device)?;
        }
        set_marker(false)?;
        return Ok(true);
    }
    Ok(false)
}

/// Binds the device to firewalld's zone `trusted`. Returns false if the device is already in
/// another zone.
fn bind_to_zone(device: &str) -> Result<bool, ProgramError> {
    let program = Program::find("firewall-cmd")?;
    let arguments = ["--zone=trusted", &format!("--add-interface={device}")];
    match program.run(&arguments) {
        Err(error) if error.exit_code() == Some(EXIT_ZONE_CONFLICT) => return Ok(false),
        result => result?,
    };
    let command = program.command_line(&arguments);
    tracing::info!(command, "firewall: device added to the firewalld zone trusted");
    Ok(true)
}

/// Removes the device from the zone `trusted`, unless the administrator has changed the binding or
/// made it permanent.
fn unbind_from_zone(device: &str) -> Result<(), ProgramError> {
    let program = Program::find("firewall-cmd")?;
    let query_zone = |arguments: &[&str]| match program.run(arguments) {
        Err(error) if error.exit_code() == Some(EXIT_NO_ZONE) => Ok(None),
        result => result.map(|zone| Some(zone.trim().to_owned())),
    };
    let zone_option = format!("--get-zone-of-interface={device}");
    if query_zone(&[&zone_option])?.as_deref() == Some("trusted")
        && query_zone(&["--permanent", &zone_option])?.is_none()
    {
        let arguments = ["--zone=trusted", &format!("--remove-interface={device}")];
        program.run(&arguments)?;
        let command = program.command_line(&arguments);
        tracing::info!(command, "firewall: device removed from the firewalld zone trusted");
    }
    Ok(())
}

const MARKER_PREFIX: &str = "firewalld-";
/// Exit codes of `firewall-cmd`.
const EXIT_NO_ZONE: i32 = 2;
const EXIT_ZONE_CONFLICT: i32 = 18;
