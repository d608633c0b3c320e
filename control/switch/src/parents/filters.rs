//! Records which parents have tc filters of one kind, so that a later process can remove them.

use std::path::PathBuf;
use std::{fs, io};

use dataplane::device::ipvlan;
use dataplane::device::netlink::{self, Netlink};

/// One instance's filters of one kind.
#[derive(Debug)]
pub(super) struct Filters {
    /// Their tc handle. It is even, and those of offload are odd.
    pub(super) handle: u32,
    /// The directory with an empty file for each parent that has them, named like the device.
    pub(super) records: PathBuf,
}

#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    #[error(transparent)]
    Program(#[from] ipvlan::Error),
    #[error(transparent)]
    Netlink(#[from] netlink::Error),
    #[error(transparent)]
    Record(#[from] io::Error),
}

impl Filters {
    /// Records a parent. Call it before the filters are attached.
    pub(super) fn record(&self, parent: &str) -> io::Result<()> {
        fs::create_dir_all(&self.records)?;
        fs::write(self.records.join(parent), "")
    }

    /// Removes the filters of the recorded parents that are not wanted.
    pub(super) fn retain(&self, is_wanted: impl Fn(&str) -> bool) {
        for record in fs::read_dir(&self.records).into_iter().flatten().flatten() {
            let parent = record.file_name().to_string_lossy().into_owned();
            let remove = || -> Result<(), Error> {
                let mut netlink = Netlink::open()?;
                if let Some(link) = netlink.link(&parent)? {
                    netlink.remove_classifiers(link.index, self.handle)?;
                }
                Ok(fs::remove_file(record.path())?)
            };
            if !is_wanted(&parent)
                && let Err(error) = remove()
            {
                tracing::warn!(parent, %error, "cannot remove the tc filters of a parent");
            }
        }
    }
}
