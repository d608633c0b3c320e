//! A daemon with memory ports and a temporary state directory, for the tests of this crate and of
//! the crates that depend on it.

use std::fs;

use tempfile::TempDir;

use crate::{Daemon, Error};

/// A daemon and the directory of its configuration and state.
pub struct TestDaemon {
    /// The daemon under test.
    pub daemon: Daemon,
    /// The temporary directory, which is removed on drop.
    pub directory: TempDir,
}

impl TestDaemon {
    /// Starts a daemon whose configuration file has `objects` after its `[host]` table.
    ///
    /// # Panics
    ///
    /// If it does not start.
    pub fn new(objects: &str) -> Self {
        let directory = tempfile::tempdir().unwrap();
        Self::start(directory, objects).unwrap()
    }

    pub(crate) fn start(directory: TempDir, objects: &str) -> Result<Self, Error> {
        write_config(&directory, objects);
        let daemon = Daemon::start(&directory.path().join("heddle.toml"))?;
        Ok(Self { daemon, directory })
    }
}

/// Writes the test configuration. Tests run in the host's network namespace, which must stay
/// unchanged even if a port is published. Therefore `[outside]` names an existing device and has no
/// subnets.
pub(crate) fn write_config(directory: &TempDir, objects: &str) {
    let path = directory.path().display();
    let host_toml = format!(
        "[host]\nstate = \"{path}/state\"\napi = \"{path}/heddle.sock\"\nmemory = \"64MiB\"\n\
         [outside]\ndevice = \"lo\"\nsubnets = []\nmasquerade = false\n"
    );
    fs::write(directory.path().join("heddle.toml"), format!("{host_toml}{objects}")).unwrap();
}
