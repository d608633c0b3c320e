//! What systemd knows of `heddle.service`.

use std::path::Path;
use std::process::Command;

pub(super) const UNIT: &str = "heddle.service";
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

impl Service {
    /// Asks systemd. `None` if the host has none, or if it does not answer.
    pub(super) fn query() -> Option<Self> {
        if !has_systemd() {
            return None;
        }
        let arguments = ["show", "--property=UnitFileState,ActiveState,Result", UNIT];
        let output = Command::new("systemctl").args(arguments).output().ok()?;
        Self::parse(&String::from_utf8_lossy(&output.stdout))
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
