//! Whether the configuration file on the disk is the one that runs.

use config::Configuration;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{Daemon, Error, Kind};

/// The configuration file, compared with what runs. It has none of the file's contents, which
/// read-only clients must not see.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct FileStatus {
    /// The file's path.
    pub path: String,
    /// What a reload would do.
    pub state: FileState,
    /// Keys of `[host]` that were reloaded, and take effect after a restart.
    pub needs_restart: Vec<String>,
    /// The time that is left for `heddle confirm`; null if no confirmation is awaited.
    pub confirm_seconds: Option<u64>,
    /// Whether the rollback of an unconfirmed reload fails.
    pub rollback_fails: bool,
}

/// What a reload would do with the file.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum FileState {
    /// It would change nothing.
    #[default]
    Applied,
    /// It would change something.
    Differs,
    /// It would repeat a reload that was not confirmed.
    RolledBack,
    /// It would fail.
    Refused,
}

impl Daemon {
    /// Compares the file with what runs. It plans the file only if its text has changed.
    pub fn file_status(&self) -> FileStatus {
        FileStatus {
            path: self.config_path.display().to_string(),
            state: self.file_state().unwrap_or(FileState::Refused),
            needs_restart: self.local.host().keys_needing_restart(&self.local.config().host),
            confirm_seconds: self.rollback.seconds_left(),
            rollback_fails: self.rollback.has_failed(),
        }
    }

    /// Fails if the file has an edit that a reload refuses for what it would disconnect. A hot
    /// restart would apply that. Other errors are left to the new version.
    pub(crate) fn refuse_disconnecting_edit(&self) -> Result<(), Error> {
        match self.file_state() {
            Err(
                error @ (Error::InUse { .. }
                | Error::Disconnects { .. }
                | Error::Invalid { kind: Kind::Peer, .. }),
            ) => Err(error),
            _ => Ok(()),
        }
    }

    fn file_state(&self) -> Result<FileState, Error> {
        // Reading a pipe again would block the control thread.
        if self.config_path.metadata().is_ok_and(|metadata| !metadata.is_file()) {
            return Ok(FileState::Applied);
        }
        let text = Configuration::read(&self.config_path)?;
        if text == self.local.config().text() {
            return Ok(FileState::Applied);
        }
        let file = Configuration::load_text(&text, "")?.refusing_flaws()?;
        if file != *self.local.config() && self.rollback.has_rejected(&file) {
            return Ok(FileState::RolledBack);
        }
        let is_applied = self.report(&self.plan_reload(file)?).changes.is_empty();
        Ok(if is_applied { FileState::Applied } else { FileState::Differs })
    }
}
