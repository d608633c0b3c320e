//! Queries and controls heddle's systemd units.

use std::path::Path;
use std::process::Command;

use super::Failure;

pub(super) const UNIT: &str = "heddle.service";
pub(super) const DOCKER_SOCKET_UNIT: &str = "heddle-docker.socket";
/// This directory exists only if systemd is the init system (sd_booted(3)).
const SYSTEMD_DIRECTORY: &str = "/run/systemd/system";

/// The unit's properties of the same names (org.freedesktop.systemd1(5)).
#[derive(Debug)]
pub(super) struct Service {
    unit_file_state: String,
    active_state: String,
    result: String,
}

pub(super) fn has_systemd() -> bool {
    Path::new(SYSTEMD_DIRECTORY).exists()
}

pub(super) fn systemctl(arguments: &[&str]) -> Result<(), Failure> {
    let status = Command::new("systemctl").args(arguments).status();
    if status.map_err(|error| Failure::of_file(Path::new("systemctl"), error))?.success() {
        return Ok(());
    }
    Err(Failure::failed(format!("`systemctl {}` failed", arguments.join(" "))))
}

/// Makes systemd read its unit files again, if it runs.
pub(super) fn reload_units() -> Result<(), Failure> {
    if has_systemd() { systemctl(&["daemon-reload"]) } else { Ok(()) }
}

pub(super) fn is_enabled(unit: &str) -> bool {
    output_of(&["is-enabled", unit]).is_some_and(|state| state.trim() == "enabled")
}

/// Stops a unit, unless it is inactive or unknown.
pub(super) fn stop(unit: &str) -> Result<(), Failure> {
    match output_of(&["is-active", unit]).as_deref().map(str::trim) {
        None | Some("" | "inactive" | "unknown") => Ok(()),
        Some("failed") => systemctl(&["reset-failed", unit]),
        Some(_) => systemctl(&["stop", unit]),
    }
}

/// The standard output of `systemctl`; `None` without systemd.
fn output_of(arguments: &[&str]) -> Option<String> {
    let output = has_systemd().then(|| Command::new("systemctl").args(arguments).output())?.ok()?;
    Some(String::from_utf8_lossy(&output.stdout).into_owned())
}

impl Service {
    /// Asks systemd. `None` if the host has none, or if it does not answer.
    pub(super) fn query() -> Option<Self> {
        Self::parse(&output_of(&["show", "--property=UnitFileState,ActiveState,Result", UNIT])?)
    }

    /// Whether the unit has no process, and is not about to start one.
    pub(super) fn is_stopped(&self) -> bool {
        matches!(&*self.active_state, "inactive" | "failed")
    }

    /// Why a daemon should be running, as a sentence about the unit. `None` if none should.
    pub(super) fn reason_to_run(&self) -> Option<String> {
        let state = match &*self.active_state {
            "active" | "reloading" => "is active".to_owned(),
            _ if self.result != "success" => format!("has failed ({})", self.result),
            "activating" => "has not finished starting".to_owned(),
            _ if self.unit_file_state.starts_with("enabled") => "is enabled".to_owned(),
            _ => return None,
        };
        Some(format!("{UNIT} {state}"))
    }

    fn parse(text: &str) -> Option<Self> {
        let property = |name: &str| {
            let mut pairs = text.lines().filter_map(|line| line.split_once('='));
            pairs.find(|(key, _)| *key == name).map(|(_, value)| value.to_owned())
        };
        Some(Self {
            unit_file_state: property("UnitFileState")?,
            active_state: property("ActiveState")?,
            result: property("Result")?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn daemon_should_run_if_the_unit_is_enabled_or_was_started() {
        for (file, active, result, expected) in [
            ("enabled", "inactive", "success", Some("is enabled")),
            ("enabled", "activating", "exit-code", Some("has failed (exit-code)")),
            ("disabled", "failed", "signal", Some("has failed (signal)")),
            ("disabled", "activating", "success", Some("has not finished starting")),
            ("disabled", "active", "success", Some("is active")),
            ("disabled", "inactive", "success", None),
            ("masked", "inactive", "success", None),
            // The unit is not installed.
            ("", "inactive", "success", None),
        ] {
            let text = format!("Result={result}\nActiveState={active}\nUnitFileState={file}\n");
            let reason = Service::parse(&text).unwrap().reason_to_run();
            assert_eq!(reason, expected.map(|state| format!("{UNIT} {state}")), "{text}");
        }
        assert!(Service::parse("").is_none());
    }
}
