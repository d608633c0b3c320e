//! The owner of an object: the configuration file, the API or the cluster.

use serde::Serialize;

/// Where an object is defined.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Origin {
    /// In the configuration file. The object is added and removed by reloads.
    File,
    /// Created at run time. The object persists until it is removed.
    Api,
    /// On another host of the cluster.
    Cluster,
}
