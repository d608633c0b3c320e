//! The address blocks and published ports granted to this host, and the file that stores them.

use std::io;

use base::files::{Directory, write_private};
use serde::de::DeserializeOwned;
use tokio::sync::watch;

use crate::HeldGrants;

pub(super) const FILE_NAME: &str = "granted.json";

/// This host's grants, stored on disk and shared with the control thread.
pub(crate) struct GrantStore {
    directory: Box<dyn Directory + Send>,
    held_grants: watch::Sender<HeldGrants>,
}

impl GrantStore {
    pub(crate) fn open(directory: impl Directory + Send + 'static) -> io::Result<Self> {
        let grants = read_json(&directory, FILE_NAME)?.unwrap_or_default();
        Ok(Self { directory: Box::new(directory), held_grants: watch::Sender::new(grants) })
    }

    pub(crate) fn watch(&self) -> watch::Receiver<HeldGrants> {
        self.held_grants.subscribe()
    }

    /// Modifies the grants and writes them to disk. If the write fails, the grants stay unchanged.
    pub(crate) fn update(&self, change: impl FnOnce(&mut HeldGrants)) -> io::Result<()> {
        let mut grants = self.held_grants.borrow().clone();
        change(&mut grants);
        if grants != *self.held_grants.borrow() {
            write_private(&*self.directory, FILE_NAME, &serde_json::to_string(&grants)?)?;
            self.held_grants.send_replace(grants);
        }
        Ok(())
    }
}

/// Reads a file of the state directory; `None` if it does not exist.
pub(crate) fn read_json<T: DeserializeOwned>(
    directory: &impl Directory,
    name: &str,
) -> io::Result<Option<T>> {
    let text = match directory.read(name) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        text => text?,
    };
    serde_json::from_slice(&text).map(Some).map_err(|e| io::Error::other(format!("{name}: {e}")))
}
