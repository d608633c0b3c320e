//! The format of `host.json`.
//!
//! Versions before 0.3.0 passed every network through the shared link, and versions up to 0.6.0
//! left them there until `heddle migrate-networks`. The file lists those networks.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;

use base::state_files::{HOST, Unreadable};
use serde::{Deserialize, Serialize};

use crate::record::Record;

#[derive(Serialize, Deserialize)]
struct File {
    #[serde(flatten)]
    record: Record,
    /// The networks on the shared link. Version 0.2.0 wrote no such key, and 0.3.0 wrote null until
    /// it had decided: then all routed networks are there.
    #[serde(default)]
    shared: Option<BTreeSet<String>>,
}

impl Record {
    pub(crate) fn load(directory: &Path) -> Result<Self, Unreadable> {
        Ok(Self::for_this_boot(HOST.load(directory)?.map(|file: File| file.record)))
    }

    pub(crate) fn save(&self, directory: &Path) -> io::Result<()> {
        HOST.store(directory, &File { record: self.clone(), shared: Some(BTreeSet::new()) })
    }
}

/// The networks that an earlier version has left on the shared link; `None` if there is no file, as
/// after version 0.1.0.
pub fn networks_on_shared_link(directory: &Path) -> Result<Option<BTreeSet<String>>, Unreadable> {
    let networks = |file: File| file.shared.unwrap_or(file.record.routed.into_values().collect());
    Ok(HOST.load(directory)?.map(networks))
}

/// Records that no network is on the shared link.
pub fn leave_shared_link(directory: &Path) -> io::Result<()> {
    Record::load(directory).map_err(io::Error::other)?.save(directory)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_format_names_the_networks_on_the_shared_link_until_they_leave_it() {
        let directory = tempfile::tempdir().unwrap();
        let directory = directory.path();
        let networks = || networks_on_shared_link(directory).unwrap().map(Vec::from_iter);
        assert_eq!(networks(), None);
        for (keys, expected) in
            [("", "routed"), (r#","shared":null"#, "routed"), (r#","shared":["left"]"#, "left")]
        {
            let text = format!(r#"{{"guarded":null,"routed":{{"10.0.9.0/24":"routed"}}{keys}}}"#);
            std::fs::write(directory.join(HOST.name), text).unwrap();
            assert_eq!(networks().unwrap(), [expected]);
            leave_shared_link(directory).unwrap();
            assert_eq!(networks(), Some(Vec::new()));
        }
    }
}
