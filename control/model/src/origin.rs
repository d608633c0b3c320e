//! The owner of an object: the configuration file, the API or the cluster.

use serde::Serialize;

/// Whom an object belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Origin {
    /// The configuration file names it: it comes and goes with the file.
    File,
    /// It was made at run time and persists until it is removed.
    Api,
    /// Another host of the cluster has it.
    Cluster,
}
