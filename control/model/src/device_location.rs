//! The location of a device that heddle created. It is stored, so that leftover devices can be
//! removed after a crash.

use std::path::PathBuf;

/// The namespace, name and alias of a device that heddle created.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct DeviceLocation {
    /// The name or path of its namespace.
    pub netns: PathBuf,
    /// Its name in that namespace.
    pub name: String,
    /// The device's interface alias (`ifalias`), which distinguishes it from another program's
    /// device of the same name.
    pub alias: String,
}
