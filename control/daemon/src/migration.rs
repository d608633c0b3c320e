//! `heddle migrate-networks`: moves the networks of an upgraded host from `heddle-out` to devices
//! of their own.

use std::io;

use serde::{Deserialize, Serialize};

use crate::{Daemon, Error};

/// The result of moving the networks to devices of their own.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[non_exhaustive]
pub struct Migrated {
    /// The networks that have moved, sorted by name.
    pub networks: Vec<String>,
}

impl Daemon {
    /// Moves all networks to devices of their own. The inner error is that of the state directory;
    /// nothing has changed then.
    pub fn migrate_networks(&mut self) -> Result<io::Result<Migrated>, Error> {
        let result = self.local.switch.migrate_networks();
        let moved = self.local.exit_on_error(result)?;
        Ok(moved.map(|networks| {
            let networks = Vec::from_iter(networks);
            tracing::info!(networks = networks.join(", "), "networks now use their own devices");
            Migrated { networks }
        }))
    }
}
